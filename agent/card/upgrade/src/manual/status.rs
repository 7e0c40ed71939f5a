//! Describes the last `kube-config upgrade --cluster` on this node, after a closed connection or a reboot.

use std::fs;
use std::path::Path;
use std::time::Duration;

use api_client::{ApiClient, ResourceApi};
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};

use super::outcome::ClusterUpgradeOutcome;
use super::record::{ManualUpgrade, ManualUpgradeResult};
use crate::annotations::UpgradeProgress;
use crate::cluster_upgrade::upgrade_state_of;
use crate::host::print_warning;
use crate::window::HostError;

/// Relative to the root directory.
const DIRECTORY: &str = "var/log/bramble";
/// The login script of the recipe `upgrade-report` names this file, too.
const FILE_NAME: &str = "cluster-upgrade.json";
/// A login waits for the API, also while the cluster has no leader.
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// What the command knew last. The version before the reboot writes it, and the version after the reboot reads it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LastClusterUpgrade {
    /// The Node of this name has the progress and the result.
    DirectedBy(String),
    Failed {
        error: String,
    },
    Ended(ClusterUpgradeOutcome),
    /// Older commands directed the upgrade themselves, so their upgrade has ended with them.
    #[serde(alias = "running")]
    Interrupted {
        last_message: String,
    },
}

impl LastClusterUpgrade {
    /// A failure is only a warning, because the upgrade does not depend on the file.
    pub fn write(&self, root: &Path) {
        let path = root.join(DIRECTORY).join(FILE_NAME);
        let write = || {
            sys::create_private_directory(&root.join(DIRECTORY))?;
            sys::write_atomic(&path, &serde_json::to_vec(self)?)
        };
        if let Err(error) = write() {
            // The result of an earlier upgrade would be mistaken for the result of this one.
            let _ = fs::remove_file(&path);
            print_warning(format_args!("cannot record the upgrade in {}: {error}", path.display()));
        }
    }
}

#[derive(Debug, Serialize)]
pub struct ClusterUpgradeStatus {
    state: ClusterUpgradeState,
    pub description: String,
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
    /// Returns `None` if the command has not run below `root`. `client` is awaited only if the file has no result.
    pub async fn read(
        root: &Path,
        client: impl Future<Output = Result<ApiClient, HostError>>,
    ) -> Option<Self> {
        let bytes = sys::ignore_missing(fs::read(root.join(DIRECTORY).join(FILE_NAME))).transpose()?;
        let status = match bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Err(error) => Err(UnknownStatusError::UnreadableRecord { error: error.to_string() }),
            Ok(LastClusterUpgrade::DirectedBy(name)) => {
                read_node(&name, client).await.and_then(|node| Self::of_directing_node(&node))
            }
            Ok(LastClusterUpgrade::Failed { error }) => Ok(Self::failed(&error)),
            Ok(LastClusterUpgrade::Interrupted { last_message }) => Ok(Self::interrupted(&last_message)),
            Ok(LastClusterUpgrade::Ended(outcome)) => Self::of_outcome(outcome, client).await,
        };
        Some(status.unwrap_or_else(|cause| {
            Self::new(ClusterUpgradeState::Unknown, format!("unknown, because {cause}"))
        }))
    }

    fn new(state: ClusterUpgradeState, description: String) -> Self {
        Self { state, description }
    }

    fn failed(error: &str) -> Self {
        Self::new(ClusterUpgradeState::Failed, format!("failed: {error}"))
    }

    fn interrupted(last_message: &str) -> Self {
        let text = format!("interrupted after \"{last_message}\". Run the command again to continue.");
        Self::new(ClusterUpgradeState::Interrupted, text)
    }

    fn of_directing_node(node: &Node) -> Result<Self, UnknownStatusError> {
        let upgrade = ManualUpgrade::of_node(node).ok_or(UnknownStatusError::RequestRemoved)?;
        Ok(match &upgrade.result {
            None => Self::new(ClusterUpgradeState::Running, format!("running; {}", upgrade.last_message())),
            Some(ManualUpgradeResult::Done(outcome)) => {
                Self::new(ClusterUpgradeState::Done, outcome.to_string())
            }
            Some(ManualUpgradeResult::Interrupted) => Self::interrupted(upgrade.last_message()),
            Some(ManualUpgradeResult::Failed(error)) => Self::failed(error),
        })
    }

    async fn of_outcome(
        mut outcome: ClusterUpgradeOutcome,
        client: impl Future<Output = Result<ApiClient, HostError>>,
    ) -> Result<Self, UnknownStatusError> {
        let Some(pending) = &outcome.pending else {
            return Ok(Self::new(ClusterUpgradeState::Done, outcome.to_string()));
        };
        let node =
            upgrade_state_of(&read_node(&pending.node, client).await?, Some(&pending.request_id), &[], "");
        let (state, text) = match node.progress {
            Some(UpgradeProgress::Done) => {
                outcome.complete_pending();
                return Ok(Self::new(ClusterUpgradeState::Done, outcome.to_string()));
            }
            _ if !node.is_requested => return Err(UnknownStatusError::RequestReplaced),
            Some(UpgradeProgress::Failed(reason)) => {
                (ClusterUpgradeState::Failed, format!("failed: {reason}"))
            }
            _ => (
                ClusterUpgradeState::Running,
                "no result yet; `kube-config upgrade --status` shows it later".to_owned(),
            ),
        };
        Ok(Self::new(state, format!("{outcome}\n{}: {text}", node.name)))
    }
}

#[derive(Debug, thiserror::Error)]
enum UnknownStatusError {
    #[error("its record cannot be read: {error}")]
    UnreadableRecord { error: String },
    #[error("its request was removed")]
    RequestRemoved,
    #[error("its request was replaced or removed")]
    RequestReplaced,
    #[error("the Node {name} cannot be read ({error}); try `kube-config upgrade --status` later")]
    UnreadableNode { name: String, error: String },
}

async fn read_node(
    name: &str,
    client: impl Future<Output = Result<ApiClient, HostError>>,
) -> Result<Node, UnknownStatusError> {
    let request = async {
        let client = client.await.map_err(|error| sys::format_error_chain(&*error))?;
        ResourceApi::<Node>::all(client).get(name).await.map_err(|error| error.user_message())
    };
    let result =
        tokio::time::timeout(API_TIMEOUT, request).await.unwrap_or_else(|_| Err("no answer".to_owned()));
    result.map_err(|error| UnknownStatusError::UnreadableNode {
        name: name.to_string(),
        error: error.to_string(),
    })
}
