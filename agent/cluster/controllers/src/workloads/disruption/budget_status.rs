//! Computes the status of a PodDisruptionBudget from the numbers of healthy and expected pods.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::policy::v1::PodDisruptionBudget,
    apimachinery::pkg::{
        apis::meta::v1::{Condition, Time},
        util::intstr::IntOrString,
    },
};

use super::owner_scale::OwnerScaleError;
use crate::framework::write::ApiWrite;
use crate::workloads::shared::ownership::scale_int_or_percent;

const DISRUPTION_ALLOWED: &str = "DisruptionAllowed";
const SYNC_FAILED_REASON: &str = "SyncFailed";

/// A budget with the state of its pods.
#[derive(Debug)]
pub(super) struct ObservedBudget {
    pub(super) budget: PodDisruptionBudget,
    pub(super) healthy_count: i32,
    pub(super) disrupted_pods: BTreeMap<String, Time>,
    pub(super) time: Time,
}

/// Whether the budget depends on how many replicas the controllers of its pods should have.
pub(super) fn is_relative_to_scale(budget: &PodDisruptionBudget) -> bool {
    budget.spec.as_ref().is_some_and(|spec| {
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
    })
}

pub(super) fn has_sync_failed(budget: &PodDisruptionBudget) -> bool {
    let mut conditions = budget.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.reason == SYNC_FAILED_REASON)
}

impl ObservedBudget {
    /// Returns `None` if the status is up to date. While the expected number is unknown, no pod may be evicted.
    pub(super) fn update_status(&self, expected_count: Result<i32, OwnerScaleError>) -> Option<ApiWrite> {
        let mut status = self.budget.status.clone().unwrap_or_default();
        let (allowed_count, reason, message) = match expected_count {
            Ok(expected_count) => {
                let desired_count = self.desired_healthy_count(expected_count);
                status.current_healthy = Some(self.healthy_count);
                status.desired_healthy = Some(desired_count);
                status.disrupted_pods = Some(self.disrupted_pods.clone()).filter(|pods| !pods.is_empty());
                status.expected_pods = Some(expected_count);
                status.observed_generation = self.budget.metadata.generation;
                if expected_count > 0 && self.healthy_count > desired_count {
                    (self.healthy_count - desired_count, "SufficientPods", String::new())
                } else {
                    (0, "InsufficientPods", String::new())
                }
            }
            Err(error) => (0, SYNC_FAILED_REASON, error.to_string()),
        };
        status.disruptions_allowed = Some(allowed_count);
        let condition = Condition {
            last_transition_time: self.time.clone(),
            message,
            observed_generation: status.observed_generation,
            reason: reason.to_owned(),
            status: if allowed_count > 0 { "True" } else { "False" }.to_owned(),
            type_: DISRUPTION_ALLOWED.to_owned(),
        };
        let conditions = status.conditions.get_or_insert_default();
        match conditions.iter_mut().find(|old| old.type_ == DISRUPTION_ALLOWED) {
            Some(old) if old.status == condition.status => {
                *old = Condition { last_transition_time: old.last_transition_time.clone(), ..condition };
            }
            Some(old) => *old = condition,
            None => conditions.push(condition),
        }
        (self.budget.status.as_ref() != Some(&status)).then(|| {
            ApiWrite::update_status(PodDisruptionBudget { status: Some(status), ..self.budget.clone() })
        })
    }

    fn desired_healthy_count(&self, expected_count: i32) -> i32 {
        let to_count = |limit: &IntOrString| scale_int_or_percent(limit, expected_count, true);
        match self.budget.spec.as_ref().map(|spec| (&spec.max_unavailable, &spec.min_available)) {
            Some((Some(max_unavailable), _)) => (expected_count - to_count(max_unavailable)).max(0),
            Some((None, Some(min_available))) => to_count(min_available),
            // Upstream allows no eviction for a budget without limits, which would block automatic updates.
            _ => 1,
        }
    }
}
