//! Collects the status and the events of an autoscaler while its target is scaled.

use api_client::ApiEvent;
use k8s_openapi::{
    api::autoscaling::v2::{
        HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

const COMPONENT: &str = "horizontal-pod-autoscaler";

pub(super) const ABLE_TO_SCALE: &str = "AbleToScale";
pub(super) const SCALING_ACTIVE: &str = "ScalingActive";
pub(super) const SCALING_LIMITED: &str = "ScalingLimited";

pub(super) struct SyncReport<'a> {
    pub(super) autoscaler: &'a HorizontalPodAutoscaler,
    time: Time,
    /// The conditions before this sync. A sync may set a condition twice, but it changes only once.
    last_conditions: Vec<HorizontalPodAutoscalerCondition>,
    pub(super) status: HorizontalPodAutoscalerStatus,
    /// The usage of each metric relative to its target. `None` for a metric that could not be read.
    pub(super) usage_ratios: Vec<Option<f64>>,
    pub(super) events: Vec<ApiEvent>,
}

impl<'a> SyncReport<'a> {
    /// Starts with the status of the last sync.
    pub(super) fn new(
        autoscaler: &'a HorizontalPodAutoscaler,
        last_status: HorizontalPodAutoscalerStatus,
        time: Time,
    ) -> Self {
        let last_conditions = last_status.conditions.clone().unwrap_or_default();
        let observed_generation = autoscaler.metadata.generation;
        let status =
            HorizontalPodAutoscalerStatus { observed_generation, current_metrics: None, ..last_status };
        Self { autoscaler, time, last_conditions, status, usage_ratios: Vec::new(), events: Vec::new() }
    }

    pub(super) fn set_condition(
        &mut self,
        type_: &str,
        is_true: bool,
        reason: &str,
        message: impl Into<String>,
    ) {
        let status = if is_true { "True" } else { "False" };
        let last_condition =
            self.last_conditions.iter().find(|last| last.type_ == type_ && last.status == status);
        let condition = HorizontalPodAutoscalerCondition {
            last_transition_time: last_condition
                .map_or_else(|| Some(self.time.clone()), |last| last.last_transition_time.clone()),
            message: Some(message.into()),
            reason: Some(reason.to_owned()),
            status: status.to_owned(),
            type_: type_.to_owned(),
        };
        let conditions = self.status.conditions.get_or_insert_default();
        match conditions.iter_mut().find(|old| old.type_ == type_) {
            Some(old) => *old = condition,
            None => conditions.push(condition),
        }
    }

    pub(super) fn record_warning(&mut self, reason: &'static str, message: String) {
        self.events.push(ApiEvent::warning(COMPONENT, self.autoscaler, reason, message));
    }

    /// Records that the target was scaled to `replicas`.
    pub(super) fn record_rescale(&mut self, replicas: i32, rescale_reason: &str) {
        let message = format!("the HPA controller was able to update the target scale to {replicas}");
        self.set_condition(ABLE_TO_SCALE, true, "SucceededRescale", message);
        let message = format!("New size: {replicas}; reason: {rescale_reason}");
        self.events.push(ApiEvent::normal(COMPONENT, self.autoscaler, "SuccessfulRescale", message));
        self.status.last_scale_time = Some(self.time.clone());
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[test]
    fn transition_time_changes_with_the_status() {
        let autoscaler = HorizontalPodAutoscaler::default();
        let mut status = HorizontalPodAutoscalerStatus::default();
        let mut transition_after = |second, states: &[bool]| {
            let time = Time(Timestamp::from_second(second).unwrap());
            let mut report = SyncReport::new(&autoscaler, status.clone(), time);
            states.iter().for_each(|is_true| report.set_condition(ABLE_TO_SCALE, *is_true, "A", "a"));
            status = report.status;
            let time = status.conditions.as_ref().unwrap()[0].last_transition_time.clone();
            time.map(|time| time.0.as_second())
        };
        assert_eq!(transition_after(10, &[true]), Some(10));
        assert_eq!(transition_after(20, &[true, false]), Some(20));
        assert_eq!(transition_after(30, &[true, false]), Some(20), "the condition was False all the time");
        assert_eq!(transition_after(40, &[true]), Some(40));
    }
}
