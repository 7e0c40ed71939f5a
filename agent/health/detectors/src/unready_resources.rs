//! Finds the objects of any kind that report a failure, or whose deletion does not finish. Nodes may not read most kinds,
//! so the leader searches its replica. It reads an object only after a change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{OwnerReference, Time};
use memchr::memmem;
use problem_kinds::{FaultRegistry, ObjectFault, ProblemKind, Remedy, UpdateImpact, scale_problem_delay};
use serde::Deserialize;
use serde_json::Value;
use store::{Kv, Revision};

/// `GROUP/PLURAL/` follows.
const OBJECT_KEY_PREFIX: &str = "/registry/";
const SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// An installation, a deletion or the issuance of a certificate normally ends within this time.
const PROGRESS_DELAY: Duration = Duration::from_secs(300);
/// A controller gets this time to try again after it has reported a failure.
const FAILURE_DELAY: Duration = Duration::from_secs(60);
/// Conditions that are `True`, and phases, if something has failed. `ReconcileError` counts as `Error`.
const FAILURE_WORDS: [&str; 6] = ["Failed", "Failure", "Error", "Errored", "Stalled", "Degraded"];
/// Conditions that are `False` while an object does not work.
const WORKING_CONDITIONS: [&str; 8] =
    ["Ready", "Available", "Healthy", "Synced", "Reconciled", "Established", "AbleToScale", "ScalingActive"];
/// The `False` of a condition is intended with these reasons.
const HARMLESS_REASONS: [&str; 2] = ["ScalingDisabled", "ReconcilePaused"];
/// The status of these groups has its own rules, except that of PersistentVolumes.
const GROUPS_WITH_RULES: [&str; 5] = ["core", "apps", "batch", "certificates.k8s.io", "bramble.io"];

/// The fields that matter. Objects with another structure are skipped.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ScannedObject {
    kind: String,
    metadata: ScannedMetadata,
    spec: ScannedSpec,
    status: ScannedStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ScannedMetadata {
    namespace: String,
    name: String,
    creation_timestamp: Option<Time>,
    deletion_timestamp: Option<Time>,
    deletion_grace_period_seconds: Option<i64>,
    finalizers: Vec<String>,
    owner_references: Vec<OwnerReference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ScannedSpec {
    suspend: Value,
    paused: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ScannedStatus {
    conditions: Value,
    phase: Value,
    state: Value,
    /// Argo CD reports its Applications here.
    health: Value,
    message: Value,
}

/// A fault that counts if the object stays as it is.
struct PendingFault {
    fault: ObjectFault,
    due_at: Timestamp,
    /// False if the object does not say when its state began.
    is_dated: bool,
}

#[derive(Default)]
struct ObjectScan {
    revision: Revision,
    faults: BTreeMap<Arc<str>, PendingFault>,
}

/// Runs until the future is dropped. `decrypted_store` has the same keys as `store`, but listing it decrypts all Secrets.
pub async fn report_unready_resources(
    store: Arc<dyn Kv>,
    decrypted_store: Arc<dyn Kv>,
    registry: FaultRegistry,
) {
    let kinds = &[ProblemKind::ResourceNotReady, ProblemKind::StaysTerminating];
    let (dated, undated) =
        (registry.add_reporter(Duration::ZERO).judging(kinds), registry.add_reporter(FAILURE_DELAY));
    let mut scan = ObjectScan::default();
    loop {
        tokio::time::sleep(scale_problem_delay(SCAN_INTERVAL)).await;
        if scan.revision != store.revision() {
            let (store, decrypted_store) = (store.clone(), decrypted_store.clone());
            scan = sys::run_blocking(move || scan.updated(&*store, &*decrypted_store)).await;
        }
        undated.set(scan.due_faults(Timestamp::now(), false));
        dated.set(scan.due_faults(Timestamp::now(), true));
    }
}

impl ObjectScan {
    fn updated(mut self, store: &dyn Kv, decrypted_store: &dyn Kv) -> Self {
        let page = store.list(OBJECT_KEY_PREFIX, None, 0);
        let faults = page.records.into_iter().filter_map(|record| {
            if record.mod_revision <= self.revision {
                return self.faults.remove_entry(&record.key);
            }
            let fault = find_fault(&record.key, &decrypted_store.get(&record.key)?.value)?;
            Some((record.key, fault))
        });
        Self { revision: page.revision, faults: faults.collect() }
    }

    fn due_faults(&self, now: Timestamp, is_dated: bool) -> Vec<ObjectFault> {
        let due =
            self.faults.values().filter(|pending| pending.is_dated == is_dated && pending.due_at <= now);
        due.map(|pending| pending.fault.clone()).collect()
    }
}

fn find_fault(key: &str, json: &[u8]) -> Option<PendingFault> {
    let mut segments = key.strip_prefix(OBJECT_KEY_PREFIX)?.split('/');
    let (group, plural) = (segments.next()?, segments.next()?);
    let is_status_judged = !GROUPS_WITH_RULES.contains(&group) || plural == "persistentvolumes";
    if !is_status_judged {
        memmem::find(json, br#""deletionTimestamp""#)?;
    }
    let object: ScannedObject = serde_json::from_slice(json).ok()?;
    let resource = if group == "core" { plural.to_owned() } else { format!("{plural}.{group}") };
    match &object.metadata.deletion_timestamp {
        Some(deleted_at) => Some(PendingFault {
            fault: object.describe_deletion(&resource)?,
            due_at: deleted_at.0.checked_add(scale_problem_delay(PROGRESS_DELAY)).ok()?,
            is_dated: true,
        }),
        None => object.find_failure(&resource, group).filter(|_| is_status_judged),
    }
}

/// Returns the agent's own word, because the text of an object is not shown without a sign-in.
fn find_failure_word(text: &Value) -> Option<&'static str> {
    let text = text.as_str().filter(|text| !text.starts_with("No"))?;
    FAILURE_WORDS.into_iter().find(|word| text.ends_with(word) || text.eq_ignore_ascii_case(word))
}

impl ScannedObject {
    fn conditions(&self) -> impl Iterator<Item = &Value> {
        self.status.conditions.as_array().into_iter().flatten()
    }

    fn find_failure(&self, resource: &str, group: &str) -> Option<PendingFault> {
        let Self { kind, metadata, spec, status } = self;
        // The owner shows the result. For example, a Certificate keeps its failed CertificateRequests after a success.
        let is_part_of_owner = metadata.owner_references.iter().any(|owner| {
            owner.controller == Some(true)
                && owner
                    .api_version
                    .split_once('/')
                    .is_some_and(|(owner_group, _)| group.ends_with(owner_group))
        });
        if is_part_of_owner || spec.suspend == true || spec.paused == true {
            return None;
        }
        let failed_conditions = self.conditions().filter(|condition| condition["status"] == "True");
        let phases = [&status.phase, &status.state, &status.health["status"]];
        let states = failed_conditions.map(|condition| (&condition["type"], condition));
        let failure =
            states.chain(phases.map(|phase| (phase, &Value::Null))).find_map(|(state, condition)| {
                Some((format!("reports the state {}", find_failure_word(state)?), condition, FAILURE_DELAY))
            });
        let (fact, condition, delay) = failure.or_else(|| {
            self.conditions().find_map(|condition| {
                let name = WORKING_CONDITIONS.into_iter().find(|name| condition["type"] == *name)?;
                let is_harmless = HARMLESS_REASONS.iter().any(|reason| condition["reason"] == *reason);
                let fact =
                    format!("has not been ready for more than five minutes: its condition {name} is False");
                (condition["status"] == "False" && !is_harmless).then_some((fact, condition, PROGRESS_DELAY))
            })
        })?;
        let transition =
            condition["lastTransitionTime"].as_str().and_then(|text| text.parse::<Timestamp>().ok());
        let since = transition.or(metadata.creation_timestamp.as_ref().map(|time| time.0))?;
        let texts = [&condition["reason"], &condition["message"], &status.message];
        let ScannedMetadata { namespace, name, .. } = metadata;
        let fault = ObjectFault::new(ProblemKind::ResourceNotReady, kind, namespace, name);
        let remedy = Remedy::new()
            .inspect("See the cause", fault.kubectl_command("describe", resource))
            .correct_object(
                format!("Correct the {kind} {name}, or what its status names"),
                kind,
                namespace,
                name,
            );
        // A phase often belongs to the record of one run, such as a backup that a reboot has interrupted.
        let (remedy, impact) = if condition.is_null() && group != "core" {
            (
                remedy.advise("If the object only records a past run, mute this problem"),
                UpdateImpact::Harmless,
            )
        } else {
            (remedy, UpdateImpact::BlocksIfNew)
        };
        let fault = fault
            .with_update_impact(impact)
            .with_explanation(format!("The {kind} {name} {fact}."))
            .with_remedy(remedy)
            .with_detail(texts.into_iter().filter_map(Value::as_str).collect::<Vec<_>>().join(": "));
        let due_at = since.checked_add(scale_problem_delay(delay)).ok()?;
        Some(PendingFault { fault, due_at, is_dated: transition.is_some() })
    }

    fn describe_deletion(&self, resource: &str) -> Option<ObjectFault> {
        let (kind, ScannedMetadata { namespace, name, finalizers, .. }) = (&self.kind, &self.metadata);
        let foreign_finalizer = finalizers.iter().find(|finalizer| !is_own_finalizer(finalizer));
        // A pod that waits for its node, and a claim that waits for its pod, have their own problems.
        if self.metadata.deletion_grace_period_seconds > Some(0)
            || (resource == "persistentvolumeclaims" && foreign_finalizer.is_none())
        {
            return None;
        }
        let fault = ObjectFault::new(ProblemKind::StaysTerminating, kind, namespace, name);
        let remedy = Remedy::new()
            .inspect("See what the deletion waits for", fault.kubectl_command("describe", resource));
        let remedy = match foreign_finalizer {
            Some(_) => {
                let removal = format!(
                    "Only if you have uninstalled that controller, remove the finalizer from the {kind} {name}. This \
                     completes the deletion without the controller's cleanup"
                );
                let remedy = remedy.advise("Start or repair the controller that has set the finalizer");
                remedy.correct_object(removal, kind, namespace, name)
            }
            None => remedy.advise(
                "The deletion continues when no other object depends on this object. Do not remove the finalizer, \
                 because it protects those objects",
            ),
        };
        let obstacle = match foreign_finalizer.or(finalizers.first()) {
            Some(finalizer) => format!("the finalizer {finalizer}"),
            None => "the objects that it contains".to_owned(),
        };
        let conditions = self.conditions().filter(|condition| condition["status"] == "True");
        let messages: Vec<&str> = conditions.filter_map(|condition| condition["message"].as_str()).collect();
        let explanation = format!(
            "The {kind} {name} was deleted more than five minutes ago, and still waits for {obstacle}."
        );
        Some(fault.with_explanation(explanation).with_remedy(remedy).with_detail(messages.join("; ")))
    }
}

/// Whether the agent's own controllers remove the finalizer as soon as that is safe.
fn is_own_finalizer(finalizer: &str) -> bool {
    let domain = finalizer.split_once('/').map_or(finalizer, |(domain, _)| domain);
    [
        "kubernetes.io",
        "bramble.io",
        "foregroundDeletion",
        "orphan",
        "customresourcecleanup.apiextensions.k8s.io",
    ]
    .contains(&domain)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store::{InMemoryKv, KvWrite, Precondition, Txn};

    use super::*;

    const START: &str = "2026-01-01T00:00:00Z";
    const SITE_KEY: &str = "/registry/example.com/sites/d/a";

    fn with_condition(name: &str, status: &str, reason: &str) -> Value {
        json!({"status": {"conditions": [
            {"type": name, "status": status, "reason": reason, "message": "hunter2", "lastTransitionTime": START}]}})
    }

    fn judge(resource: &str, mut object: Value) -> Option<PendingFault> {
        object["metadata"]["creationTimestamp"] = START.into();
        find_fault(&format!("/registry/{resource}/d/a"), object.to_string().as_bytes())
    }

    #[test]
    fn failures_count_sooner_than_slow_starts() {
        let owners =
            json!([{"apiVersion": "a.io/v1", "kind": "O", "name": "o", "uid": "u", "controller": true}]);
        for (resource, object, minutes) in [
            ("a.io/sites", with_condition("Ready", "False", ""), Some(5)),
            ("a.io/sites", with_condition("Ready", "True", ""), None),
            ("a.io/sites", with_condition("ReconcileError", "True", ""), Some(1)),
            ("a.io/sites", with_condition("NotDegraded", "True", ""), None),
            ("a.io/sites", with_condition("Stalled", "False", ""), None),
            ("a.io/sites", json!({"status": {"state": "error"}}), Some(1)),
            ("a.io/sites", json!({"status": {"state": "error"}, "spec": {"suspend": true}}), None),
            (
                "a.io/sites",
                json!({"status": {"state": "error"}, "metadata": {"ownerReferences": owners}}),
                None,
            ),
            ("autoscaling/horizontalpodautoscalers", with_condition("ScalingActive", "False", ""), Some(5)),
            (
                "autoscaling/horizontalpodautoscalers",
                with_condition("ScalingActive", "False", "ScalingDisabled"),
                None,
            ),
            ("core/persistentvolumes", json!({"status": {"phase": "Failed"}}), Some(1)),
            ("core/pods", json!({"status": {"phase": "Failed"}}), None),
        ] {
            let due_at = judge(resource, object.clone()).map(|pending| pending.due_at);
            assert_eq!(
                due_at.map(|time| time.duration_since(START.parse().unwrap()).as_mins()),
                minutes,
                "{object}"
            );
        }
    }

    #[test]
    fn finalizer_that_protects_data_is_never_to_be_removed() {
        let delete = |resource, finalizer: &str| {
            let object = json!({"metadata": {"deletionTimestamp": START, "finalizers": [finalizer]}});
            judge(resource, object).map(|pending| pending.fault)
        };
        assert!(delete("core/secrets", "a.io/hold").unwrap().explanation.contains("finalizer a.io/hold"));
        let volume = delete("core/persistentvolumes", "kubernetes.io/pv-protection").unwrap();
        assert_eq!(volume.remedy().steps.last().unwrap().action, None);
        assert_eq!(delete("core/persistentvolumeclaims", "kubernetes.io/pvc-protection"), None);
    }

    #[tokio::test]
    async fn fault_lasts_until_its_object_changes() {
        let (store, mut scan) = (InMemoryKv::default(), ObjectScan::default());
        for (key, ready, count) in [
            (SITE_KEY, Some("False"), 1),
            ("/registry/example.com/sites/d/b", Some("True"), 1),
            (SITE_KEY, Some("True"), 0),
            (SITE_KEY, Some("False"), 1),
            (SITE_KEY, None, 0),
        ] {
            let value = ready.map(|status| with_condition("Ready", status, "Late").to_string().into());
            let writes = vec![KvWrite { key: key.into(), precondition: Precondition::Any, value }];
            store.commit(Txn { writes }).await.unwrap();
            scan = scan.updated(&store, &store);
            assert_eq!(scan.due_faults(START.parse().unwrap(), true), []);
            let faults = scan.due_faults(Timestamp::MAX, true);
            assert_eq!(faults.len(), count);
            assert!(
                faults
                    .iter()
                    .all(|fault| fault.detail == "Late: hunter2" && !fault.explanation.contains("hunter2"))
            );
        }
    }
}
