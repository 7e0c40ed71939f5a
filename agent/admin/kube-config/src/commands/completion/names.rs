//! Asks the cluster for the names that an argument can have.

use std::path::Path;
use std::time::Duration;

use agent_socket::{AddonQuery, MuteRequest, ProblemQuery, VolumeQuery, call_agent};
use anyhow::Result;
use api_client::ResourceApi;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kube_core::ResourceExt;
use kube_core::params::ListParams;
use tokio::time::timeout;

use crate::agent_request::connect_as_administrator;

/// The shell hangs during this time. The list of problems can wait a second for a silent node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum NameKind {
    Claim,
    DeletedClaim,
    Node,
    DisabledAddon,
    EnabledAddon,
    Problem,
    MutedProblem,
}

impl NameKind {
    pub(super) fn of_argument(command: &str, argument: &str) -> Option<Self> {
        Some(match (command, argument) {
            ("undelete", "claim" | "from") => Self::DeletedClaim,
            (_, "claim") | ("export", "copy") => Self::Claim,
            (_, "node") | ("revoke-node", "name") | ("recover", "from") => Self::Node,
            ("enable-addon", "names") => Self::DisabledAddon,
            ("disable-addon", "names") => Self::EnabledAddon,
            ("mute", "id") => Self::Problem,
            ("unmute", "id") => Self::MutedProblem,
            _ => return None,
        })
    }

    /// Returns no names after any failure, because a message would disturb the line that the user types.
    pub(super) async fn list_names(self, socket: &Path) -> Vec<String> {
        let names = timeout(RESPONSE_TIMEOUT, self.request_names(socket)).await;
        let mut names = names.ok().and_then(Result::ok).unwrap_or_default();
        // bash inserts a suggestion without quotes, and any node can choose the ids of the problems that it reports.
        names.retain(|name| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte)));
        names
    }

    async fn request_names(self, socket: &Path) -> Result<Vec<String>> {
        Ok(match self {
            Self::Claim => {
                let api = ResourceApi::<PersistentVolumeClaim>::all(connect_as_administrator(socket).await?);
                let claims = api.list(&ListParams::default()).await?.items.into_iter();
                claims
                    .map(|claim| format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any()))
                    .collect()
            }
            Self::DeletedClaim => {
                let volumes = call_agent(socket, &VolumeQuery::List, |_| {}).await?.deleted;
                volumes.into_iter().filter_map(|volume| volume.claim).collect()
            }
            Self::Node => {
                let api = ResourceApi::<Node>::all(connect_as_administrator(socket).await?);
                api.list(&ListParams::default()).await?.items.iter().map(ResourceExt::name_any).collect()
            }
            Self::DisabledAddon | Self::EnabledAddon => {
                let addons = call_agent(socket, &AddonQuery::List, |_| {}).await?.into_iter();
                addons
                    .filter(|addon| addon.enabled == (self == Self::EnabledAddon))
                    .map(|addon| addon.name)
                    .collect()
            }
            Self::Problem => {
                let problems = call_agent(socket, &ProblemQuery, |_| {}).await?.problems.into_iter();
                problems.filter(|problem| !problem.is_muted).map(|problem| problem.id).collect()
            }
            Self::MutedProblem => {
                // An entry can end with a severity, as in `ID@down`.
                let entries = call_agent(socket, &MuteRequest::List, |_| {}).await?;
                entries.iter().filter_map(|entry| entry.split('@').next()).map(str::to_owned).collect()
            }
        })
    }
}
