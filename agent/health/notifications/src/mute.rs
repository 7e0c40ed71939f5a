//! The agent's part of `kube-config mute` and `unmute`, which change `spec.mutedProblems` of the object ClusterSettings.

use std::collections::BTreeSet;

use agent_socket::{MuteRequest, ProblemList};
use api_client::{ApiClient, ApiError};
use cluster_settings::{SettingsSpec, change_settings, read_settings};
use serde_json::Value;

#[derive(Debug, thiserror::Error)]
pub enum MuteError {
    #[error("cannot read or change the object ClusterSettings")]
    Api(#[from] ApiError),
    #[error("no current problem has the id {0:?}: `kube-config info` shows the ids")]
    UnknownProblem(String),
    #[error("the problem {0:?} is not muted: `kube-config mute` shows the muted problems")]
    NotMuted(String),
}

/// Takes the object ClusterSettings as the store has it. An unreadable object mutes nothing.
pub fn parse_muted_ids(stored_object: &[u8]) -> BTreeSet<String> {
    let object: Value = serde_json::from_slice(stored_object).unwrap_or_default();
    serde_json::from_value(object["spec"]["mutedProblems"].clone()).unwrap_or_default()
}

/// Returns the ids of the muted problems after the change.
pub async fn run_mute_command(
    client: &ApiClient,
    request: MuteRequest,
    problems: impl Future<Output = ProblemList>,
) -> Result<Vec<String>, MuteError> {
    let mut ids = read_settings(client).await?.muted_problems.unwrap_or_default();
    match request {
        MuteRequest::Mute(id) if !ids.contains(&id) => {
            if !problems.await.problems.iter().any(|problem| problem.id == id) {
                return Err(MuteError::UnknownProblem(id));
            }
            ids.push(id);
        }
        MuteRequest::List | MuteRequest::Mute(_) => return Ok(ids),
        MuteRequest::Unmute(id) if ids.contains(&id) => ids.retain(|muted| *muted != id),
        MuteRequest::Unmute(id) => return Err(MuteError::NotMuted(id)),
    }
    let changes = SettingsSpec { muted_problems: Some(ids.clone()), ..SettingsSpec::default() };
    change_settings(client, &changes).await?;
    Ok(ids)
}
