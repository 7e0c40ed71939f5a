//! Holds new pods back until the services and DNS of a starting node work. Otherwise the first requests of a pod would be
//! refused after each boot.

use std::time::Duration;

use agent_socket::CatchUpReport;
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind, Remedy};
use sys::Backoff;
use tokio::sync::watch;
use tokio::time::timeout;

/// After this time pods start nevertheless. Many pods work without services, and one of them may repair the node.
const MAX_HOLD_TIME: Duration = Duration::from_secs(30);
/// Delays before the API is asked again while the cluster has no leader.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Opens once after each start of the node. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct PodStartGate(watch::Sender<bool>);

/// The fault of a node until its gate opens.
pub fn starting_fault() -> NodeFault {
    NodeFault::with_log_remedy(
        ProblemKind::ServicesBehind,
        FaultImpact::Starting,
        "services and DNS do not work yet",
    )
}

impl PodStartGate {
    pub fn is_open(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits at most [`MAX_HOLD_TIME`], because the gate stays closed if the node loses the API during its start.
    pub async fn wait_until_open(&self) {
        let _ = timeout(MAX_HOLD_TIME, self.0.subscribe().wait_for(|is_open| *is_open)).await;
    }

    /// Opens the gate after the first report of `catch_up`, which gets a timeout. Records a fault until a report has no part
    /// that is behind.
    pub async fn open_when_caught_up<F>(self, catch_up: impl Fn(Duration) -> F, faults: FaultRegistry)
    where
        F: Future<Output = anyhow::Result<CatchUpReport>>,
    {
        let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
        loop {
            match catch_up(MAX_HOLD_TIME).await {
                Ok(report) => {
                    let fault = report.describe_parts_behind().map(|parts| parts_behind_fault(&parts));
                    let has_caught_up = fault.is_none();
                    faults.set(ProblemKind::ServicesBehind, fault);
                    self.0.send_replace(true);
                    if has_caught_up {
                        return;
                    }
                }
                Err(error) => {
                    tracing::debug!(error = format_args!("{error:#}"), "cannot check services yet");
                    backoff.wait().await;
                }
            }
        }
    }
}

fn parts_behind_fault(parts: &str) -> NodeFault {
    let message = format!("pods start although services or DNS may not work ({parts})");
    let remedy = Remedy::new().inspect("Look for the cause", "kube-config check").inspect_agent_log();
    NodeFault::new(ProblemKind::ServicesBehind, FaultImpact::Pods, message, remedy)
}

#[cfg(test)]
mod tests {
    use agent_socket::PartProgress;
    use anyhow::Context;
    use futures::FutureExt;
    use tokio::time::sleep;

    use super::*;

    /// Runs a gate whose node has this progress of the proxy. `None` means that the cluster has no leader.
    fn start_gate(proxy: watch::Receiver<Option<PartProgress>>) -> (PodStartGate, FaultRegistry) {
        let (gate, faults) = (PodStartGate::default(), FaultRegistry::default());
        faults.record(starting_fault());
        let catch_up = move |timeout| {
            let proxy = proxy.borrow().clone();
            async move {
                let proxy = proxy.context("no leader")?;
                if matches!(proxy, PartProgress::Behind(_)) {
                    sleep(timeout).await;
                }
                Ok(CatchUpReport { revision: 7, parts: [("proxy".to_owned(), proxy)].into() })
            }
        };
        tokio::spawn(gate.clone().open_when_caught_up(catch_up, faults.clone()));
        (gate, faults)
    }

    #[tokio::test(start_paused = true)]
    async fn gate_stays_closed_without_a_leader() {
        let proxy = watch::Sender::new(None);
        let (gate, faults) = start_gate(proxy.subscribe());
        sleep(10 * MAX_HOLD_TIME).await;
        assert!(gate.wait_until_open().now_or_never().is_none());
        let pod_wait = timeout(2 * MAX_HOLD_TIME, gate.wait_until_open()).await;
        assert!(pod_wait.is_ok(), "a pod that the node already knows must not wait forever");
        assert_eq!(*faults.subscribe().borrow(), [starting_fault()]);
        proxy.send_replace(Some(PartProgress::Applied(7)));
        gate.wait_until_open().await;
        assert!(gate.is_open() && faults.subscribe().borrow().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn part_that_stays_behind_opens_the_gate_with_a_fault() {
        let proxy = watch::Sender::new(Some(PartProgress::Behind("no forwarder".to_owned())));
        let (gate, faults) = start_gate(proxy.subscribe());
        sleep(MAX_HOLD_TIME / 2).await;
        assert!(!gate.is_open());
        sleep(MAX_HOLD_TIME).await;
        assert!(gate.is_open());
        assert_eq!(*faults.subscribe().borrow(), [parts_behind_fault("proxy: no forwarder")]);
        proxy.send_replace(Some(PartProgress::Applied(7)));
        sleep(2 * MAX_HOLD_TIME).await;
        assert!(faults.subscribe().borrow().is_empty());
    }
}
