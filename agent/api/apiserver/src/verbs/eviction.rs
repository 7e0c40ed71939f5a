//! Eviction: deletes a pod only if its PodDisruptionBudget allows that.

use jiff::Timestamp;
use resources::selectors::label_selector::Selector;
use resources::{DISRUPTION_TARGET, Disruption};
use serde_json::{Value, json};

use super::server_fields::ObjectPart;
use super::{DeleteOptions, ResourceVerbs};
use crate::admission::AdmissionOperation;
use crate::object::{self, array_at, map_field_mut, str_at};
use crate::request::{RequestContext, ResourceTarget};
use crate::status::{Result, Status};

/// Group, version and kind of the object that a client sends to evict a pod.
const EVICTION_GVK: [&str; 3] = ["policy", "v1", "Eviction"];
/// Maximum size of `status.disruptedPods`, which contains the evictions that the disruption controller has
/// not confirmed yet.
const MAX_DISRUPTED_PODS: usize = 2000;
const EVICTION_REFUSED_MESSAGE: &str = "Cannot evict pod as it would violate the pod's disruption budget.";

impl ResourceVerbs {
    /// Deletes a pod if the PodDisruptionBudgets of its namespace allow that. `eviction` is the object that
    /// the client sent.
    pub async fn evict(&self, context: &RequestContext, eviction: Value) -> Result<()> {
        let eviction = self
            .admit_subresource_object(context, AdmissionOperation::Create, EVICTION_GVK, eviction)
            .await?;
        let (kind, namespace) = (&context.target.kind, context.target.namespace.as_deref());
        let target = ResourceTarget::collection(kind, namespace).with_name(context.target.name());
        let mut context = context.for_target(target);
        let options = DeleteOptions::read(&eviction["deleteOptions"], &mut context)?;
        let pod = self.get(&context.target)?;
        let namespace = str_at(&pod, "/metadata/namespace");
        let budgets: Vec<Value> = self
            .storage
            .list_objects("policy", "poddisruptionbudgets", namespace)
            .into_iter()
            .filter(|b| budget_selects_pod(b, &pod))
            .collect();
        match budgets.as_slice() {
            _ if can_ignore_budget(&pod) => {}
            [] => {}
            [budget] if allows_unready_eviction(budget, &pod) => {}
            [budget] => self.consume_disruption(&context, namespace, budget).await?,
            _ => {
                let message = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
                return Err(Status::internal_error(message));
            }
        }
        if context.dry_run || ["Succeeded", "Failed"].contains(&str_at(&pod, "/status/phase")) {
            return self.delete(&context, &options).await.map(drop);
        }
        options.check_preconditions(kind, &pod)?;
        let updated_pod = self.set_disruption_target(&context.target).await?;
        self.delete(&context, &options.after_change(&updated_pod)).await.map(drop)
    }

    /// Sets the pod condition `DisruptionTarget`, so that a Job does not count the eviction as a failure.
    async fn set_disruption_target(&self, target: &ResourceTarget) -> Result<Value> {
        let context = RequestContext::internal(target.clone().with_subresource("status"));
        let make = |old: &Value| Ok(with_disruption_target(old, Timestamp::now()));
        self.guaranteed_update(&context, ObjectPart::Status, make).await
    }

    /// Uses up one of the disruptions that a PodDisruptionBudget allows.
    async fn consume_disruption(
        &self,
        eviction: &RequestContext,
        namespace: &str,
        budget: &Value,
    ) -> Result<()> {
        let budgets = ResourceTarget::builtin_collection("policy", "poddisruptionbudgets", Some(namespace))?;
        let target = budgets.with_name(object::object_name(budget)).with_subresource("status");
        let mut context = RequestContext::internal(target);
        context.dry_run = eviction.dry_run;
        let make = |old: &Value| check_and_decrement_budget(old, eviction.target.name());
        self.guaranteed_update(&context, ObjectPart::Status, make).await.map(drop)
    }
}

/// Returns a pod with the condition `DisruptionTarget`.
fn with_disruption_target(pod: &Value, now: Timestamp) -> Value {
    let generation = pod.pointer("/metadata/generation").and_then(Value::as_i64);
    let condition = Disruption::EvictionApi.to_pod_condition(generation, now);
    let old_conditions = array_at(pod, "/status/conditions");
    if old_conditions.iter().any(|c| c["type"] == DISRUPTION_TARGET && c["status"] == "True") {
        return pod.clone();
    }
    let other_conditions = old_conditions.iter().filter(|c| c["type"] != DISRUPTION_TARGET).cloned();
    let conditions: Vec<Value> = other_conditions.chain([json!(condition)]).collect();
    let mut next = pod.clone();
    map_field_mut(object::ensure_map(&mut next), "status").insert("conditions".into(), conditions.into());
    next
}

/// Reports whether a PodDisruptionBudget selects a pod. An empty selector selects all pods.
fn budget_selects_pod(budget: &Value, pod: &Value) -> bool {
    let selector = &budget["spec"]["selector"];
    selector.is_object()
        && Selector::from_label_selector(selector).is_ok_and(|s| s.matches(pod.pointer("/metadata/labels")))
}

/// Reports whether a pod can be evicted without a budget, because it is pending, finished or already being
/// deleted.
fn can_ignore_budget(pod: &Value) -> bool {
    object::is_deleting(pod) || ["Succeeded", "Failed", "Pending"].contains(&str_at(pod, "/status/phase"))
}

/// Reports whether a budget allows the eviction of this pod because it is not ready, and so does not count as
/// healthy.
fn allows_unready_eviction(budget: &Value, pod: &Value) -> bool {
    let is_ready =
        array_at(pod, "/status/conditions").iter().any(|c| c["type"] == "Ready" && c["status"] == "True");
    let status = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    let has_enough_healthy_pods =
        status("currentHealthy") >= status("desiredHealthy") && status("desiredHealthy") > 0;
    !is_ready
        && (str_at(budget, "/spec/unhealthyPodEvictionPolicy") == "AlwaysAllow" || has_enough_healthy_pods)
}

/// Returns a budget with one fewer allowed disruption, or an error if it allows none now.
fn check_and_decrement_budget(budget: &Value, pod: &str) -> Result<Value> {
    let name = object::object_name(budget);
    let status = |field: &str| budget["status"][field].as_i64().unwrap_or(0);
    let generation = budget.pointer("/metadata/generation").and_then(Value::as_i64).unwrap_or(0);
    if status("observedGeneration") < generation {
        let cause = format!("The disruption budget {name} is still being processed by the server.");
        return Err(Status::disruption_budget_exceeded(EVICTION_REFUSED_MESSAGE, &cause, Some(10)));
    }
    if status("disruptionsAllowed") < 1 {
        let failure = array_at(budget, "/status/conditions").iter().find(|c| c["reason"] == "SyncFailed");
        let cause = match failure.map(|condition| str_at(condition, "/message")) {
            Some(message) => format!("The disruption budget {name} cannot be computed: {message}"),
            None => format!(
                "The disruption budget {name} needs {} healthy pods and has {} currently",
                status("desiredHealthy"),
                status("currentHealthy")
            ),
        };
        return Err(Status::disruption_budget_exceeded(EVICTION_REFUSED_MESSAGE, &cause, None));
    }
    let mut next = budget.clone();
    let new_status = map_field_mut(object::ensure_map(&mut next), "status");
    let disrupted_pods = map_field_mut(new_status, "disruptedPods");
    if disrupted_pods.len() >= MAX_DISRUPTED_PODS {
        return Err(Status::forbidden(
            "policy",
            "poddisruptionbudgets",
            name,
            "DisruptedPods map too big - too many evictions not confirmed by PDB controller",
        ));
    }
    disrupted_pods.insert(pod.to_owned(), object::timestamp_after(0).into());
    new_status.insert("disruptionsAllowed".into(), json!(status("disruptionsAllowed") - 1));
    Ok(next)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disruption_budget(allowed_disruptions: i64, observed_generation: i64) -> Value {
        json!({"metadata": {"name": "b", "generation": 2}, "spec": {"selector": {"matchLabels": {"app": "web"}}},
            "status": {"disruptionsAllowed": allowed_disruptions, "observedGeneration": observed_generation, "desiredHealthy": 2, "currentHealthy": 2}})
    }

    #[test]
    fn exhausted_budget_refuses_eviction() {
        let next = check_and_decrement_budget(&disruption_budget(1, 2), "p").unwrap();
        assert_eq!(next["status"]["disruptionsAllowed"], 0);
        assert!(next["status"]["disruptedPods"]["p"].is_string());
        let budget_error = check_and_decrement_budget(&next, "q").unwrap_err();
        assert_eq!(
            (budget_error.code.as_u16(), budget_error.message.as_str()),
            (429, EVICTION_REFUSED_MESSAGE)
        );
        let cause = "The disruption budget b needs 2 healthy pods and has 2 currently";
        assert_eq!(budget_error.to_value()["details"]["causes"][0]["message"], cause);
        let pending_error = check_and_decrement_budget(&disruption_budget(1, 1), "p").unwrap_err();
        assert!(
            pending_error.to_value()["details"]["causes"][0]["message"]
                .as_str()
                .unwrap()
                .contains("still being processed")
        );
    }

    #[test]
    fn disruption_target_is_set_only_once() {
        let pod = json!({"metadata": {"generation": 3}, "status": {"conditions": [
            {"type": "Ready", "status": "True"}, {"type": "DisruptionTarget", "status": "False"}]}});
        let updated_pod = with_disruption_target(&pod, Timestamp::UNIX_EPOCH);
        let expected_conditions = json!([{"type": "Ready", "status": "True"}, {"type": "DisruptionTarget", "status": "True",
            "reason": "EvictionByEvictionAPI", "message": "Eviction API: evicting", "observedGeneration": 3,
            "lastTransitionTime": "1970-01-01T00:00:00Z"}]);
        assert_eq!(updated_pod["status"]["conditions"], expected_conditions);
        assert_eq!(
            with_disruption_target(&updated_pod, Timestamp::MAX),
            updated_pod,
            "a second eviction keeps the time"
        );
    }

    #[test]
    fn budget_applies_to_selected_running_pods() {
        let pod = |ready: &str| {
            json!({"metadata": {"labels": {"app": "web"}},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}})
        };
        assert!(budget_selects_pod(&disruption_budget(0, 2), &pod("True")));
        assert!(
            budget_selects_pod(&json!({"spec": {"selector": {}}}), &pod("True"))
                && !budget_selects_pod(&json!({"spec": {}}), &pod("True"))
        );
        assert!(
            allows_unready_eviction(&disruption_budget(0, 2), &pod("False"))
                && !allows_unready_eviction(&disruption_budget(0, 2), &pod("True"))
        );
        assert!(
            can_ignore_budget(&json!({"status": {"phase": "Pending"}})) && !can_ignore_budget(&pod("True"))
        );
    }
}
