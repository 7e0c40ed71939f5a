//! The ConfigMap with the published window and the state of automatic updates. The next version of the agent finishes the
//! update that this version begins, so fields are only added, with defaults.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api_client::{ApiClient, ApiError, ResourceApi};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use kube_core::ObjectMeta;
use problem_kinds::{ObjectFault, Remedy, RemedyCommand, scale_problem_delay};
use serde::{Deserialize, Serialize};
use update_bundle::{ReleaseNotice, SystemVersion};

use super::result::{UpdateBackup, UpdateOutcome, UpdateResult, failing_window_fault};
use super::schedule::WeeklyWindow;

/// One failed request to the update index must not wake the owner.
const LOOKUP_FAULT_DELAY: SignedDuration = SignedDuration::from_mins(30);
/// An owner who sets up notifications is not told of an update that is older.
const MAX_ANNOUNCED_AGE: SignedDuration = SignedDuration::from_hours(72);
/// A timer until the window would miss that a time server sets the clock.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const RUNNING_STEP_INTERVAL: Duration = Duration::from_secs(10);
/// Each attempt to begin an update requests the update index, and can make a backup.
const RETRY_INTERVAL: Duration = Duration::from_secs(5 * 60);
const NAMESPACE: &str = "kube-system";
const NAME: &str = "bramble-update-window";
const SETTINGS_FIELD: &str = "settings.json";
const STATE_FIELD: &str = "state.json";
/// Where the store has the ConfigMap.
pub const UPDATE_WINDOW_STORE_KEY: &str = "/registry/core/configmaps/kube-system/bramble-update-window";

#[derive(Debug, thiserror::Error)]
pub enum UpdateWindowError {
    #[error("cannot read or store the state of automatic updates")]
    Api(#[from] ApiError),
    #[error(transparent)]
    NotPublished(#[from] cluster_settings::NotPublishedError),
    #[error("the ConfigMap {NAME} is invalid; run `kubectl -n {NAMESPACE} delete configmap {NAME}`")]
    Invalid(#[from] serde_json::Error),
    #[error(
        "any node can direct an automatic update, so the update index has to be an http(s) address instead of {0}"
    )]
    LocalIndex(String),
    #[error(
        "no automatic update waits for a notice of version {0}; `kube-config upgrade --window` shows the command to run"
    )]
    NoSuchNotice(String),
}

/// Returns the problem of a ConfigMap that cannot be parsed.
pub fn invalid_record_fault(detail: String) -> ObjectFault {
    let fault = failing_window_fault(detail);
    let delete = RemedyCommand::kubectl(NAMESPACE, "delete configmap").arg(NAME);
    fault.with_remedy(Remedy::new().run("Delete the invalid state", delete))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateWindowSettings {
    pub window: WeeklyWindow,
    /// Without an address, the leader uses the index of its card's publisher, which a release can replace.
    pub index: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UpdateWindowState {
    /// The start of the last window in which no further update may begin.
    pub used_window: Option<Timestamp>,
    pub running: Option<RunningUpdate>,
    pub last_result: Option<UpdateResult>,
    pub stopped: Option<StoppedUpdate>,
    /// The versions whose notices the owner has accepted.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub agreed_notices: BTreeSet<String>,
}

/// An update that has reached only some nodes. A later window must not give a release that has done harm to the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoppedUpdate {
    pub versions: BTreeSet<String>,
    pub earlier_problems: BTreeSet<String>,
    /// The node that has rolled back or has not returned. The owner may have deleted its Node since.
    pub failed_node: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RunningUpdate {
    /// The bundles are selected once, so that a new leader neither retries a failure nor takes a still newer release.
    pub nodes: BTreeMap<String, NodeUpdate>,
    /// Only a manual upgrade can lack a backup.
    pub backup: Option<UpdateBackup>,
    /// The ids of the problems that existed before the update.
    pub earlier_problems: BTreeSet<String>,
    /// The ids of the earlier problems with the severity "down". If a stored update lacks them, all earlier problems count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_outages: Option<BTreeSet<String>>,
    /// The node whose drain began last.
    pub current_node: Option<String>,
    /// No further node is drained after this time. Otherwise, nodes could reboot at noon after a long power cut.
    pub deadline: Timestamp,
    /// The nodes that have got their request. A node gets no second request, which could undo a later upgrade.
    #[serde(default)]
    pub requested_nodes: BTreeSet<String>,
    #[serde(default)]
    pub allow_older: bool,
    /// Is set while the nodes return to their previous systems. It is a whole sentence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fall_back_cause: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeUpdate {
    pub old_version: String,
    pub new_version: String,
    pub location: String,
    pub request_id: String,
    /// They matter only before an update begins, so they are not stored.
    #[serde(skip)]
    pub notices: Vec<ReleaseNotice>,
}

/// Returns each notice of these updates once, the oldest first.
pub(crate) fn list_notices(updates: &BTreeMap<String, NodeUpdate>) -> Vec<&ReleaseNotice> {
    let mut notices: Vec<_> = updates.values().flat_map(|update| &update.notices).collect();
    notices.sort_by_cached_key(|notice| SystemVersion::parse(&notice.version).sort_key());
    notices.dedup();
    notices
}

#[derive(Clone, Debug, Default, Serialize)]
pub struct UpdateWindowRecord {
    /// `None` while automatic updates are off.
    pub settings: Option<UpdateWindowSettings>,
    #[serde(flatten)]
    pub state: UpdateWindowState,
    /// `None` if the ConfigMap does not exist.
    #[serde(skip)]
    metadata: Option<ObjectMeta>,
}

impl UpdateWindowRecord {
    pub async fn read(client: &ApiClient) -> Result<Self, UpdateWindowError> {
        let object = ResourceApi::namespaced(client.clone(), NAMESPACE).get_opt(NAME).await?;
        object.map_or_else(|| Ok(Self::default()), Self::from_config_map)
    }

    /// Parses the value of [`UPDATE_WINDOW_STORE_KEY`].
    pub fn from_stored_value(value: &[u8]) -> Result<Self, UpdateWindowError> {
        Self::from_config_map(serde_json::from_slice(value)?)
    }

    fn from_config_map(object: ConfigMap) -> Result<Self, UpdateWindowError> {
        let data = object.data.unwrap_or_default();
        Ok(Self {
            settings: serde_json::from_str(data.get(SETTINGS_FIELD).map_or("null", String::as_str))?,
            state: serde_json::from_str(data.get(STATE_FIELD).map_or("{}", String::as_str))?,
            metadata: Some(object.metadata),
        })
    }

    /// Fails if a command or another leader has changed the ConfigMap since it was read.
    pub async fn write(&mut self, client: &ApiClient) -> Result<(), UpdateWindowError> {
        let data = [
            (SETTINGS_FIELD.to_owned(), serde_json::to_string(&self.settings)?),
            (STATE_FIELD.to_owned(), serde_json::to_string(&self.state)?),
        ];
        let metadata =
            ObjectMeta { name: Some(NAME.to_owned()), ..self.metadata.clone().unwrap_or_default() };
        let object = ConfigMap { metadata, data: Some(data.into()), ..ConfigMap::default() };
        let api = ResourceApi::namespaced(client.clone(), NAMESPACE);
        let stored = if self.metadata.is_some() {
            api.replace(NAME, &object).await
        } else {
            api.create(&object).await
        };
        self.metadata = Some(stored?.metadata);
        Ok(())
    }

    /// Also dismisses the problem of the last update, and allows another attempt in a window that is open.
    pub fn change_settings(
        &mut self,
        settings: Option<UpdateWindowSettings>,
    ) -> Result<(), UpdateWindowError> {
        let index = settings.as_ref().and_then(|settings| settings.index.clone());
        if let Some(index) = index.filter(|index| !crate::source::is_web_address(index)) {
            return Err(UpdateWindowError::LocalIndex(index));
        }
        (self.settings, self.state.used_window, self.state.stopped) = (settings, None, None);
        self.dismiss_failure();
        Ok(())
    }

    /// Accepts the notices that hold the update back. `version` names the newest, so that a command that the owner has copied
    /// earlier accepts no later notice.
    pub fn agree_to_notices(&mut self, version: &str) -> Result<(), UpdateWindowError> {
        let result = self
            .state
            .last_result
            .take_if(|result| result.notices.last().is_some_and(|last| last == version));
        if result.is_none() && !self.state.agreed_notices.contains(version) {
            return Err(UpdateWindowError::NoSuchNotice(version.to_owned()));
        }
        self.state.agreed_notices.extend(result.into_iter().flat_map(|result| result.notices));
        Ok(())
    }

    pub(super) fn dismiss_failure(&mut self) {
        self.state.last_result.take_if(|result| result.to_fault().is_some());
    }

    /// Returns the problem of the last update.
    pub fn find_fault(&self, now: Timestamp) -> Option<ObjectFault> {
        let result = self.state.last_result.as_ref()?;
        let is_hidden = match result.outcome {
            UpdateOutcome::HeldBack => self.is_off(),
            _ => result.old_versions.is_empty() && now.duration_since(result.time).abs() < LOOKUP_FAULT_DELAY,
        };
        result.to_fault().filter(|_| !is_hidden)
    }

    /// Whether the leader has nothing to do until the ConfigMap changes.
    pub fn is_off(&self) -> bool {
        self.settings.is_none() && self.state.running.is_none()
    }

    /// Whether an update may begin or continue, or the problem of the last update may have ended.
    pub fn needs_step(&self, now: Timestamp) -> bool {
        let has_fault =
            !self.is_off() && self.state.last_result.as_ref().and_then(UpdateResult::to_fault).is_some();
        has_fault || self.state.running.is_some() || self.unused_window(now).is_some()
    }

    /// Returns the pause after a step that began with `before`, or `None` if only a change of the ConfigMap needs a step.
    pub fn next_step_delay(&self, before: &Self, now: Timestamp) -> Option<Duration> {
        if self.settings != before.settings || self.state.running.is_some() {
            return Some(RUNNING_STEP_INTERVAL);
        }
        (!self.is_off()).then(|| {
            if self.needs_step(now) { scale_problem_delay(RETRY_INTERVAL) } else { CLOCK_CHECK_INTERVAL }
        })
    }

    /// Returns the last update if it has succeeded recently. A failure reaches the owner as a problem.
    pub fn into_recent_success(self, now: Timestamp) -> Option<UpdateResult> {
        self.state.last_result.filter(|result| {
            result.outcome == UpdateOutcome::Installed && now.duration_since(result.time) < MAX_ANNOUNCED_AGE
        })
    }

    /// Whether the leader may still drain a node, so that a manual upgrade has to wait.
    pub fn is_updating(&self, now: Timestamp) -> bool {
        self.state.running.as_ref().is_some_and(|update| now <= update.deadline)
    }

    /// Returns the start of the window in which an update may begin now.
    pub fn unused_window(&self, now: Timestamp) -> Option<Timestamp> {
        self.settings.as_ref()?.window.open_since(now).filter(|start| Some(*start) != self.state.used_window)
    }
}
