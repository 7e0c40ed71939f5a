//! The part of `kube-config upgrade --status` that describes the last cluster upgrade that ran on this node.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use upgrade::{ClusterUpgradeOutcome, ClusterUpgradeRecord, PendingUpgrade, UpgradeProgress};

use crate::kubectl::NODE_KUBECONFIG;

/// A login waits for this request, also while the cluster has no leader.
const API_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize)]
pub(super) struct ClusterUpgradeStatus {
    state: ClusterUpgradeState,
    pub(super) description: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
enum ClusterUpgradeState {
    Running,
    Interrupted,
    Failed,
    Done,
    Unknown,
}

impl ClusterUpgradeStatus {
    /// Returns `None` if no cluster upgrade has run on this node.
    pub(super) async fn read() -> Option<Self> {
        match ClusterUpgradeRecord::read(Path::new("/")).transpose()? {
            Ok(record) => Some(Self::from_record(record, read_progress).await),
            Err(error) => Some(Self {
                state: ClusterUpgradeState::Unknown,
                description: format!("unknown, because its record cannot be read: {error}"),
            }),
        }
    }

    async fn from_record(
        record: ClusterUpgradeRecord,
        read_progress: impl AsyncFnOnce(&PendingUpgrade) -> Result<Option<UpgradeProgress>>,
    ) -> Self {
        let (state, description) = match record {
            ClusterUpgradeRecord::Running { last_message } => {
                (ClusterUpgradeState::Running, format!("running; {last_message}"))
            }
            ClusterUpgradeRecord::Interrupted { last_message } => (
                ClusterUpgradeState::Interrupted,
                format!("interrupted after \"{last_message}\". Run the command again to continue."),
            ),
            ClusterUpgradeRecord::Failed { error } => {
                (ClusterUpgradeState::Failed, format!("failed: {error}"))
            }
            ClusterUpgradeRecord::Ended(outcome) => match outcome.pending.clone() {
                None => (ClusterUpgradeState::Done, outcome.to_string()),
                Some(pending) => describe_last_node(outcome, &pending.node, read_progress(&pending).await),
            },
        };
        Self { state, description }
    }
}

fn describe_last_node(
    mut outcome: ClusterUpgradeOutcome,
    node: &str,
    progress: Result<Option<UpgradeProgress>>,
) -> (ClusterUpgradeState, String) {
    let (state, text) = match progress {
        Ok(Some(UpgradeProgress::Done)) => {
            outcome.complete_pending();
            return (ClusterUpgradeState::Done, outcome.to_string());
        }
        Ok(Some(UpgradeProgress::Running)) => (
            ClusterUpgradeState::Running,
            "no result yet; `kube-config upgrade --status` shows it later".to_owned(),
        ),
        Ok(Some(UpgradeProgress::Failed(reason))) => {
            (ClusterUpgradeState::Failed, format!("failed: {reason}"))
        }
        Ok(None) => {
            (ClusterUpgradeState::Unknown, "unknown, because its request was replaced or removed".to_owned())
        }
        Err(error) => (
            ClusterUpgradeState::Unknown,
            format!("unknown ({error:#}); try `kube-config upgrade --status` later"),
        ),
    };
    (state, format!("{outcome}\n{node}: {text}"))
}

async fn read_progress(pending: &PendingUpgrade) -> Result<Option<UpgradeProgress>> {
    let client = api_client::client_from_kubeconfig(Path::new(NODE_KUBECONFIG))?;
    let result = tokio::time::timeout(API_TIMEOUT, pending.read_progress(&client)).await;
    Ok(result.ok().context("the API does not answer")??)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn status_after_reboot(progress: Result<Option<UpgradeProgress>>) -> ClusterUpgradeStatus {
        let record = ClusterUpgradeRecord::Ended(ClusterUpgradeOutcome {
            done: vec!["n2".into()],
            pending: Some(PendingUpgrade { node: "n1".into(), request_id: "2-ab#1".into() }),
            ..ClusterUpgradeOutcome::default()
        });
        ClusterUpgradeStatus::from_record(record, async move |_: &PendingUpgrade| progress).await
    }

    #[tokio::test]
    async fn upgrade_is_done_only_after_the_last_node_reports_it() {
        assert_eq!(
            serde_json::to_value(status_after_reboot(Ok(Some(UpgradeProgress::Done))).await).unwrap(),
            serde_json::json!({"state": "done", "description": "All 2 nodes are done."})
        );
        for (progress, state, text) in [
            (Ok(Some(UpgradeProgress::Running)), ClusterUpgradeState::Running, "n1: no result yet"),
            (
                Ok(Some(UpgradeProgress::Failed("full".into()))),
                ClusterUpgradeState::Failed,
                "n1: failed: full",
            ),
            (Ok(None), ClusterUpgradeState::Unknown, "replaced"),
            (Err(anyhow::anyhow!("no leader")), ClusterUpgradeState::Unknown, "no leader"),
        ] {
            let status = status_after_reboot(progress).await;
            assert_eq!(status.state, state);
            assert!(
                status.description.starts_with("1 of 2 nodes") && status.description.contains(text),
                "{status:?}"
            );
        }
    }
}
