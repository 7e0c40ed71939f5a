//! Decides from the results of a container's probes whether it has started, is ready, or has to restart.

use std::time::Duration;

use super::ContainerState;
use crate::error_message::ErrorMessage;
use crate::state_machine::types::{KubeletClocks, ProbeThresholds, ProbeType, StateMachineAction};

#[derive(Clone, Debug, Default)]
pub(super) struct ProbeCounter {
    successes: u32,
    failures: u32,
}

impl ProbeCounter {
    /// Counts a probe's result. Returns whether the probe has passed or failed, once a threshold is reached.
    fn record_result(&mut self, is_success: bool, threshold: ProbeThresholds) -> Option<bool> {
        if is_success {
            (self.successes, self.failures) = (self.successes + 1, 0);
            (self.successes >= threshold.success_threshold).then_some(true)
        } else {
            (self.successes, self.failures) = (0, self.failures + 1);
            (self.failures >= threshold.failure_threshold).then_some(false)
        }
    }
}

impl ContainerState {
    pub(crate) fn handle_minimum_run_time(&mut self, container_id: &str) {
        if self.running_id() == Some(container_id) && self.settings.readiness_probe.is_none() {
            self.has_passed_readiness_probe = true;
        }
    }

    pub(crate) fn handle_probe_result(
        &mut self,
        now: KubeletClocks,
        container_id: &str,
        probe: ProbeType,
        result: Result<(), ErrorMessage>,
        grace: Duration,
        actions: &mut Vec<StateMachineAction>,
    ) {
        if self.running_id() != Some(container_id) {
            return;
        }
        let (threshold, name) = match probe {
            ProbeType::Startup => (self.settings.startup_probe, "Startup"),
            ProbeType::Liveness => (self.settings.liveness_probe, "Liveness"),
            ProbeType::Readiness => (self.settings.readiness_probe, "Readiness"),
        };
        let Some(threshold) = threshold else { return };
        let outcome = self.probe_counters[probe as usize].record_result(result.is_ok(), threshold);
        if let Err(message) = &result {
            actions.push(self.record_event_action(
                true,
                "Unhealthy",
                format!("{name} probe failed: {message}"),
            ));
        }
        match (probe, outcome) {
            (ProbeType::Startup, Some(true)) => self.has_passed_startup_probe = true,
            (ProbeType::Readiness, Some(is_ready)) => self.has_passed_readiness_probe = is_ready,
            (ProbeType::Liveness | ProbeType::Startup, Some(false)) => {
                let message = resources::rules::failure_texts::describe_probe_restart(
                    &self.settings.name,
                    &name.to_lowercase(),
                );
                self.begin_stop(
                    now,
                    now.monotonic + threshold.termination_grace_period.unwrap_or(grace),
                    &message,
                    actions,
                );
            }
            _ => {}
        }
    }
}
