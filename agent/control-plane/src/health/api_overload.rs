//! Reports the client because of which the API refuses requests or connections.

use std::time::Duration;

use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind, Remedy};
use tokio::sync::watch;

/// How long the fault stays after the last refusal, so that an administrator sees a client that retries rarely.
const FAULT_DURATION: Duration = Duration::from_secs(300);

/// `refusals` has the cause of the last refusal.
pub async fn record_api_overload(mut refusals: watch::Receiver<String>, faults: FaultRegistry) {
    let mut has_fault = false;
    loop {
        tokio::select! {
            result = refusals.changed() => {
                if result.is_err() {
                    return;
                }
                let message = format!("the API refuses requests because {}", *refusals.borrow_and_update());
                let remedy = Remedy::new().advise("Stop or repair this client, or let it send fewer requests at once.");
                faults.record(NodeFault::new(ProblemKind::ApiOverload, FaultImpact::Warning, message, remedy));
                has_fault = true;
            }
            () = tokio::time::sleep(FAULT_DURATION), if has_fault => {
                faults.clear(ProblemKind::ApiOverload);
                has_fault = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fault_names_the_client_and_ends_without_further_refusals() {
        let (refusals, registry) = (watch::Sender::default(), FaultRegistry::default());
        let mut faults = registry.subscribe();
        tokio::spawn(record_api_overload(refusals.subscribe(), registry));
        refusals.send_replace("alice has too many watches".to_owned());
        let fault = faults.wait_for(|faults| !faults.is_empty()).await.unwrap()[0].clone();
        assert!(fault.is_warning() && fault.message.ends_with("alice has too many watches"), "{fault}");
        faults.wait_for(Vec::is_empty).await.unwrap();
    }
}
