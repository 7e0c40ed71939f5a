//! `kube-config healthy`: checks that this node's agent works. A new system is only kept after an upgrade if
//! this succeeds.

use std::path::Path;
use std::time::Duration;

use agent_socket::AgentInfo;
use anyhow::Result;
use problem_kinds::NodeFault;
use tokio::time::{Instant, sleep};

use crate::agent_request::request_agent_info;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Why an agent that answers is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
struct UnhealthyAgent(Vec<NodeFault>);

/// Waits until the agent has no fault, apart from those with the `excluded` names. Fails after `seconds`.
pub(crate) async fn wait_until_healthy(socket: &Path, seconds: u64, excluded: &[String]) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        let Err(error) = check_agent(socket, excluded).await else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(error.context("the agent is not healthy"));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn check_agent(socket: &Path, excluded: &[String]) -> Result<()> {
    Ok(check_agent_info(&request_agent_info(socket).await?, excluded)?)
}

fn check_agent_info(info: &AgentInfo, excluded: &[String]) -> Result<(), UnhealthyAgent> {
    let mut faults = info.faults.clone();
    faults.retain(|fault| !fault.is_warning() && !excluded.contains(&fault.name));
    if faults.is_empty() { Ok(()) } else { Err(UnhealthyAgent(faults)) }
}

#[cfg(test)]
mod tests {
    use problem_kinds::{FaultImpact, ProblemKind, Remedy};
    use serde_json::json;

    use super::*;

    #[test]
    fn each_fault_counts_unless_it_is_a_warning_or_excluded() {
        let faults = vec![
            NodeFault::new(
                ProblemKind::StoreQuota,
                FaultImpact::Warning,
                "nearly full",
                Remedy::new().advise("delete objects"),
            ),
            NodeFault::new(
                ProblemKind::DiskFull,
                FaultImpact::Writes,
                "full",
                Remedy::new().advise("delete files"),
            ),
        ];
        let info = json!({"version": "", "kubernetes": "", "node": "a", "role": "worker", "voters": [], "faults": faults});
        let info: AgentInfo = serde_json::from_value(info).unwrap();
        assert_eq!(check_agent_info(&info, &[]).unwrap_err().to_string(), "full. Delete files.");
        assert_eq!(check_agent_info(&info, &["disk-full".to_owned()]), Ok(()));
    }

    #[tokio::test]
    async fn missing_agent_is_not_healthy() {
        let error = wait_until_healthy(Path::new("/nowhere/agent.sock"), 0, &[]).await.unwrap_err();
        let error = format!("{error:#}");
        assert!(error.contains("/nowhere/agent.sock"), "{error}");
    }
}
