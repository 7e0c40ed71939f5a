//! The settings of one node: the last values of the cluster, combined with its `config.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ListWatchError, ObjectEvent};
use api_client::{ApiClient, ApiError, ResourceApi};
use cluster_settings::{
    ANONYMOUS_FIELD, SECRET_NAMESPACE, SettingValues, SettingsSpec, parse_settings_secret,
};
use k8s_openapi::api::core::v1::Secret;
use machine_monitor::{ObjectFault, ObjectFaultRegistry};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::record::{RECORD_NAME, RegistryLogin, SettingsRecord};
use crate::rules::faults::{StartFailure, find_node_faults};
use crate::rules::node_values::{
    NodeSettingsReport, extends_trust, is_node_field, is_read_at_start, resolve,
};

/// A write fails while the card is full.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// What a node knows of the cluster's settings. It is saved on the card for a start without the API.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReceivedSettings {
    /// True until a new member gets its first answer. Its status pages are closed during that time.
    is_unknown: bool,
    /// True if the pages were closed, and the cluster has since been restored from a backup that lacks this setting.
    keeps_page_closed: bool,
    spec: SettingValues,
    logins: BTreeMap<String, RegistryLogin>,
    /// Tells a key that the owner has removed from a key that a new card never had.
    trust_history: BTreeSet<String>,
}

impl ReceivedSettings {
    fn unknown() -> Self {
        Self { is_unknown: true, ..Self::default() }
    }

    fn replace_with(&mut self, record: SettingsRecord) {
        let was_closed = self.keeps_page_closed || self.spec.get(ANONYMOUS_FIELD) == Some(&json!(false));
        *self = Self {
            is_unknown: false,
            keeps_page_closed: was_closed && !record.spec.contains_key(ANONYMOUS_FIELD),
            spec: record.spec.select(is_node_field),
            logins: record.logins,
            trust_history: std::mem::take(&mut self.trust_history),
        };
    }
}

/// The values that a node has to use now.
#[derive(Clone, Default, PartialEq)]
pub struct ResolvedSettings {
    pub spec: SettingsSpec,
    /// By the host of the registry.
    pub logins: BTreeMap<String, RegistryLogin>,
    /// False until a new member has the cluster's values.
    pub is_known: bool,
}

#[derive(Default)]
struct NodeSettingsState {
    received: ReceivedSettings,
    saved: ReceivedSettings,
    /// The values with which the node's services have started.
    start_values: SettingValues,
    start_failure: Option<StartFailure>,
}

pub struct NodeSettings {
    path: PathBuf,
    file_values: SettingValues,
    state: Mutex<NodeSettingsState>,
    resolved: watch::Sender<ResolvedSettings>,
    allows_anonymous: watch::Sender<bool>,
}

impl NodeSettings {
    /// Without a saved file, only `config.toml` applies, as it did before the node was upgraded.
    pub fn load(data_dir: &Path, file_values: SettingValues) -> Arc<Self> {
        let path = data_dir.join("cluster-settings.json");
        let saved = state_file::load_json(&path).map(Option::unwrap_or_default).unwrap_or_else(|_| {
            // The error of the parser can quote a password.
            tracing::warn!(path = %path.display(), "cannot read saved settings, waiting for those of the cluster");
            ReceivedSettings::unknown()
        });
        let state = Mutex::new(NodeSettingsState { saved: saved.clone(), ..NodeSettingsState::default() });
        let (resolved, allows_anonymous) = Default::default();
        let settings = Self { path, file_values, state, resolved, allows_anonymous };
        settings.update(|received| *received = saved);
        Arc::new(settings)
    }

    /// Deletes the values of the cluster that this node has left, before it becomes a member of any other.
    pub fn forget(&self) -> std::io::Result<()> {
        sys::ignore_missing(std::fs::remove_file(&self.path))?;
        self.state.lock().saved = ReceivedSettings::default();
        self.update(|received| *received = ReceivedSettings::unknown());
        Ok(())
    }

    pub fn current(&self) -> SettingsSpec {
        self.resolved.borrow().spec.clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<ResolvedSettings> {
        self.resolved.subscribe()
    }

    pub fn watch_anonymous_access(&self) -> watch::Receiver<bool> {
        self.allows_anonymous.subscribe()
    }

    /// Returns the values with which the node's services start now.
    pub async fn begin_start(&self) -> SettingsSpec {
        self.save().await;
        let mut state = self.state.lock();
        state.start_values = self.resolve_values(&state.received).select(is_read_at_start);
        state.start_failure = None;
        self.current()
    }

    /// Records that the services start with only the file's values for a top-level field, such as `audit`.
    pub fn record_start_failure(&self, name: &'static str, error: String) {
        let mut state = self.state.lock();
        let usable_spec = state.received.spec.select(|field| cluster_settings::top_level_name(field) != name);
        state.start_values = resolve(&usable_spec, &self.file_values).select(is_read_at_start);
        tracing::warn!(settings = %name, error, "cannot apply settings");
        state.start_failure = Some(StartFailure { name, error });
    }

    pub fn needs_restart(&self) -> bool {
        let state = self.state.lock();
        state.start_values != self.resolve_values(&state.received).select(is_read_at_start)
    }

    pub fn report(&self) -> NodeSettingsReport {
        let state = self.state.lock();
        let mut in_effect = self.resolve_values(&state.received).select(|field| !is_read_at_start(field));
        in_effect.append(&mut state.start_values.clone());
        let mut file = self.file_values.clone();
        if state.received.keeps_page_closed {
            file.insert(ANONYMOUS_FIELD.to_owned(), json!(false));
        }
        NodeSettingsReport { file, in_effect, trust_history: state.received.trust_history.clone() }
    }

    /// Follows the cluster's values with the node's own client. The last values stay if the Secret is deleted or damaged.
    pub async fn follow(self: Arc<Self>, client: ApiClient, node: String, faults: ObjectFaultRegistry) {
        let settings = self.clone();
        let _finder = faults.add_finder(move || settings.list_faults(&node));
        let mut secrets = ListWatch::new(ResourceApi::<Secret>::namespaced(client, SECRET_NAMESPACE))
            .with_field_selector(&format!("metadata.name={RECORD_NAME}"))
            .optional();
        loop {
            let is_saved = self.save().await;
            let event = tokio::select! {
                event = secrets.next() => event,
                () = sleep(SAVE_RETRY_DELAY), if !is_saved => continue,
            };
            match event {
                Ok(ObjectEvent::InitApply(secret) | ObjectEvent::Apply(secret)) => {
                    let record = parse_settings_secret::<SettingsRecord>(&secret);
                    if let Some(record) = record.filter(|record| record.spec.to_spec().is_ok()) {
                        self.update(|received| received.replace_with(record));
                    }
                }
                // Nodes lack the permission in a cluster that has never had the object.
                Err(ListWatchError::InitialListFailed(ApiError::Status(status)))
                    if status.code == 403
                        && status.details.as_ref().is_some_and(|details| details.kind == "secrets") =>
                {
                    self.update(|received| received.is_unknown = false);
                }
                _ => {}
            }
        }
    }

    fn resolve_values(&self, received: &ReceivedSettings) -> SettingValues {
        let mut values = resolve(&received.spec, &self.file_values);
        if received.is_unknown || received.keeps_page_closed {
            values.insert(ANONYMOUS_FIELD.to_owned(), json!(false));
        }
        values
    }

    fn update(&self, change: impl FnOnce(&mut ReceivedSettings)) {
        let received = &mut self.state.lock().received;
        change(received);
        received.trust_history.extend(self.file_values.keys().filter(|field| extends_trust(field)).cloned());
        let values = self.resolve_values(received);
        let is_open = values.get(ANONYMOUS_FIELD) == Some(&json!(true));
        self.allows_anonymous.send_if_modified(|was_open| std::mem::replace(was_open, is_open) != is_open);
        // `config.toml` accepts larger numbers than the object does. The agent takes such a number from the file.
        let spec = values.select(|field| values.select(|other| other == field).to_spec().is_ok()).to_spec();
        let resolved = ResolvedSettings {
            spec: spec.unwrap_or_default(),
            logins: received.logins.clone(),
            is_known: !received.is_unknown,
        };
        self.resolved.send_if_modified(|current| std::mem::replace(current, resolved) != *current);
    }

    /// Returns whether the card has the current values.
    async fn save(&self) -> bool {
        let received = self.state.lock().received.clone();
        if received == self.state.lock().saved {
            return true;
        }
        let (path, content) = (self.path.clone(), received.clone());
        let result = sys::run_blocking(move || state_file::save_json(&path, &content, 0o600)).await;
        match &result {
            Ok(()) => self.state.lock().saved = received,
            Err(error) => tracing::warn!(%error, "cannot save settings of cluster"),
        }
        result.is_ok()
    }

    fn list_faults(&self, node: &str) -> Vec<ObjectFault> {
        let (report, state) = (self.report(), self.state.lock());
        if state.received.is_unknown {
            return Vec::new();
        }
        find_node_faults(node, &state.received.spec, &report, state.start_failure.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    async fn receive(settings: &NodeSettings, spec: Value) {
        let record = SettingsRecord { spec: SettingValues::from_json(&spec), ..SettingsRecord::default() };
        settings.update(|received| received.replace_with(record));
        assert!(settings.save().await);
    }

    #[tokio::test]
    async fn page_is_open_only_if_it_is_known_not_to_be_closed() {
        let directory = tempfile::tempdir().unwrap();
        let load = || NodeSettings::load(directory.path(), SettingValues::default());
        let is_open_after_reboot = || *load().watch_anonymous_access().borrow();
        assert!(is_open_after_reboot(), "an upgraded node");
        let settings = load();
        settings.forget().unwrap();
        settings.begin_start().await;
        assert!(!is_open_after_reboot(), "a new member");
        receive(&settings, json!({})).await;
        assert!(is_open_after_reboot());
        receive(&settings, json!({"statusPage": {"anonymous": false}})).await;
        receive(&settings, json!({})).await;
        assert!(!is_open_after_reboot(), "after the restore of an earlier backup");
        assert_eq!(settings.report().file[ANONYMOUS_FIELD], false);
        receive(&settings, json!({"statusPage": {"anonymous": true}})).await;
        assert!(is_open_after_reboot());
        std::fs::write(&settings.path, "{}").unwrap();
        assert!(!is_open_after_reboot(), "a damaged file");
    }

    #[tokio::test]
    async fn value_that_is_read_at_the_start_is_a_problem_until_the_restart() {
        let directory = tempfile::tempdir().unwrap();
        let settings = NodeSettings::load(directory.path(), SettingValues::default());
        let reasons = || Vec::from_iter(settings.list_faults("node1").into_iter().map(|fault| fault.reason));
        settings.begin_start().await;
        receive(&settings, json!({"podEvictionSeconds": 5, "volumes": {"keepDeleted": false}})).await;
        assert!(reasons().is_empty() && !settings.current().keeps_deleted_volumes());
        receive(&settings, json!({"podEvictionSeconds": 60, "audit": {"log": "/proc/log"}})).await;
        assert_eq!(reasons(), ["SettingsNeedRestart"]);
        assert_eq!(settings.report().in_effect["podEvictionSeconds"], 5);
        assert_eq!(settings.begin_start().await.pod_eviction_seconds, Some(60));
        settings.record_start_failure("audit", "cannot open".into());
        assert_eq!(reasons(), ["SettingsNotApplied"]);
        receive(&settings, json!({"podEvictionSeconds": 60})).await;
        assert!(reasons().is_empty());
    }
}
