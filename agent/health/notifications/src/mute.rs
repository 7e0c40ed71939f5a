//! The agent's part of `kube-config mute` and `unmute`, which change `spec.mutedProblems` of the object ClusterSettings.

use agent_socket::{MuteRequest, ProblemList};
use api_client::{ApiClient, ApiError};
use cluster_settings::{SettingsSpec, change_settings, read_settings};
use problem_kinds::ProblemSeverity;
use problem_ledger::MutedProblems;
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

/// Which problems the owner wants to be told.
#[derive(Clone, Debug, Default)]
pub struct MessageFilter {
    pub mutes: MutedProblems,
    pub sends_advice: bool,
}

impl MessageFilter {
    /// Takes the object ClusterSettings as the store has it. An unreadable object mutes nothing.
    pub fn parse(stored_object: &[u8]) -> Self {
        let spec = serde_json::from_slice::<Value>(stored_object).unwrap_or_default()["spec"].take();
        Self {
            mutes: serde_json::from_value(spec["mutedProblems"].clone()).unwrap_or_default(),
            sends_advice: spec["notifications"]["advice"] == true,
        }
    }

    pub(crate) fn allows(&self, id: &str, severity: ProblemSeverity) -> bool {
        (self.sends_advice || severity != ProblemSeverity::Advice) && !self.mutes.covers(id, severity)
    }
}

/// Returns the entries of `mutedProblems` after the change. The id of merged advice stands for all its objects.
pub async fn run_mute_command(
    client: &ApiClient,
    request: MuteRequest,
    problems: impl Future<Output = ProblemList>,
) -> Result<MutedProblems, MuteError> {
    let stored = MutedProblems(read_settings(client).await?.muted_problems.into_iter().flatten().collect());
    let (MuteRequest::Mute(id) | MuteRequest::Unmute(id)) = &request else { return Ok(stored) };
    let (mut mutes, mut problems) = (stored.clone(), problems.await.problems.into_iter());
    let problem = problems.find(|problem| problem.id == *id || problem.merged_ids.contains(id));
    let merged_ids =
        problem.iter().filter(|problem| problem.id == *id).flat_map(|problem| &problem.merged_ids);
    for id in [id].into_iter().chain(merged_ids) {
        match (&request, &problem) {
            (MuteRequest::Unmute(_), _) if mutes.unmute(id) => {}
            (MuteRequest::Unmute(_), _) => return Err(MuteError::NotMuted(id.clone())),
            (_, Some(problem)) => mutes.mute(id, problem.severity),
            _ if mutes.covers(id, ProblemSeverity::Advice) => {}
            _ => return Err(MuteError::UnknownProblem(id.clone())),
        }
    }
    if mutes != stored {
        let muted_problems = Some(mutes.0.iter().cloned().collect());
        change_settings(client, &SettingsSpec { muted_problems, ..SettingsSpec::default() }).await?;
    }
    Ok(mutes)
}
