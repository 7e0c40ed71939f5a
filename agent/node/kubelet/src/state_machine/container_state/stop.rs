//! Stops a running container: its preStop hook, its stop signal, and SIGKILL after the grace period.

use std::time::Duration;

use super::{ContainerPhase, ContainerState};
use crate::state_machine::types::{KubeletClocks, StateMachineAction};

/// SIGKILL is repeated at this interval until the container has exited.
const SIGKILL_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Time that a process gets to exit after its preStop hook has used up the grace period. Upstream's value.
const MINIMUM_GRACE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopProgress {
    deadline: Duration,
    phase: StopPhase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StopPhase {
    PreStopHook,
    StopSignalSent,
    SigkillSent { repeat_at: Duration },
}

impl StopProgress {
    /// When the next signal is due, on the monotonic clock.
    pub(super) fn next_signal_time(&self) -> Duration {
        match self.phase {
            StopPhase::SigkillSent { repeat_at } => repeat_at,
            StopPhase::PreStopHook | StopPhase::StopSignalSent => self.deadline,
        }
    }
}

impl ContainerState {
    /// Begins to stop the container. If it is being stopped already, only shortens the deadline.
    pub(crate) fn begin_stop(
        &mut self,
        now: KubeletClocks,
        deadline: Duration,
        message: &str,
        actions: &mut Vec<StateMachineAction>,
    ) {
        let (container, pre_stop) = (self.settings.name.clone(), self.settings.has_pre_stop_hook);
        let ContainerPhase::Running { instance, stop, .. } = &mut self.phase else { return };
        if let Some(stop) = stop {
            stop.deadline = stop.deadline.min(deadline);
            return;
        }
        let id = instance.id.clone();
        let timeout = deadline.saturating_sub(now.monotonic);
        let phase =
            if pre_stop && !timeout.is_zero() { StopPhase::PreStopHook } else { StopPhase::StopSignalSent };
        *stop = Some(StopProgress { deadline, phase });
        actions.push(self.record_event_action(false, "Killing", message.to_owned()));
        actions.push(match phase {
            StopPhase::PreStopHook => StateMachineAction::RunPreStopHook { container, id, timeout },
            _ => StateMachineAction::SignalContainer { container, id, is_kill: false },
        });
    }

    pub(crate) fn handle_pre_stop_finished(
        &mut self,
        container_id: &str,
        actions: &mut Vec<StateMachineAction>,
    ) {
        let container = self.settings.name.clone();
        if let ContainerPhase::Running { instance, stop: Some(stop), .. } = &mut self.phase
            && instance.id == container_id
            && stop.phase == StopPhase::PreStopHook
        {
            stop.phase = StopPhase::StopSignalSent;
            actions.push(StateMachineAction::SignalContainer {
                container,
                id: instance.id.clone(),
                is_kill: false,
            });
        }
    }

    /// Sends SIGKILL once the grace period has passed, and repeats it until the container exits.
    pub(crate) fn advance_stop(&mut self, now: KubeletClocks, actions: &mut Vec<StateMachineAction>) {
        let container = self.settings.name.clone();
        let ContainerPhase::Running { instance, stop: Some(stop), .. } = &mut self.phase else { return };
        let id = instance.id.clone();
        let kill_time = match stop.phase {
            StopPhase::PreStopHook if now.monotonic >= stop.deadline => {
                // The preStop hook used up the grace period. The process still gets a minimum of time to
                // exit.
                stop.phase = StopPhase::StopSignalSent;
                stop.deadline = now.monotonic + MINIMUM_GRACE_PERIOD;
                actions.push(StateMachineAction::SignalContainer { container, id, is_kill: false });
                return;
            }
            StopPhase::PreStopHook => return,
            StopPhase::StopSignalSent => stop.deadline,
            StopPhase::SigkillSent { repeat_at } => repeat_at,
        };
        if now.monotonic >= kill_time {
            stop.phase = StopPhase::SigkillSent { repeat_at: now.monotonic + SIGKILL_RETRY_INTERVAL };
            actions.push(StateMachineAction::SignalContainer { container, id, is_kill: true });
        }
    }
}
