//! The settings of one node: the last values of the cluster, combined with its `config.toml`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ObjectEvent};
use api_client::{ApiClient, ResourceApi};
use cluster_settings::{
    ANONYMOUS_FIELD, RECORD_NAME, SECRET_NAMESPACE, SettingValues, SettingsSpec, parse_settings_secret,
};
use k8s_openapi::api::core::v1::Secret;
use parking_lot::Mutex;
use problem_kinds::{FaultRegistry, ObjectFault};
use resources::rules::storage::VolumeDefaults;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::record::{RegistryLogin, SettingsRecord};
use crate::rules::faults::describe_start_failure;
use crate::rules::node_values::{NodeSettingsReport, is_node_field, is_read_at_start, resolve};

/// A write fails while the card is full.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// A cluster keeps its id when it is restored, and gets another incarnation.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterIncarnation {
    pub cluster_id: String,
    pub incarnation: u64,
}

/// What a node knows of the cluster's settings. It is saved on the card for a start without the API.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReceivedSettings {
    /// True until a new member gets its first answer. Its status pages are closed during that time.
    is_unknown: bool,
    /// True if the pages were closed, and the cluster has since been restored from a backup in which they are open.
    keeps_page_closed: bool,
    /// The cluster that has closed the pages. It outlives the membership, because a node leaves its cluster before a restore.
    closed_by: Option<ClusterIncarnation>,
    spec: SettingValues,
    logins: BTreeMap<String, RegistryLogin>,
    /// After a rollback, the agent of 25db34d3 cannot read a file without this field.
    #[serde(skip_deserializing)]
    trust_history: [String; 0],
}

impl ReceivedSettings {
    fn unknown() -> Self {
        Self { is_unknown: true, ..Self::default() }
    }

    fn replace_with(&mut self, record: SettingsRecord, cluster: &ClusterIncarnation) {
        let is_closed = |spec: &SettingValues| spec.get(ANONYMOUS_FIELD) == Some(&json!(false));
        // The leader never removes the field, so only an earlier state lacks it.
        let has_lost_field =
            (self.keeps_page_closed || is_closed(&self.spec)) && !record.spec.contains_key(ANONYMOUS_FIELD);
        let closed_by = self.closed_by.take().filter(|closer| closer.cluster_id == cluster.cluster_id);
        let closed_before_restore = closed_by.filter(|closer| closer != cluster);
        *self = Self {
            keeps_page_closed: !is_closed(&record.spec)
                && (has_lost_field || closed_before_restore.is_some()),
            closed_by: is_closed(&record.spec).then(|| cluster.clone()).or(closed_before_restore),
            spec: record.spec.select(is_node_field),
            logins: record.logins,
            ..Self::default()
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
    /// The values that the node's services should have started with. A value that has failed causes no further restart.
    attempted_values: SettingValues,
    /// The values with which the node's services have started.
    start_values: SettingValues,
    start_failure: Option<StartFailure>,
}

/// Why the services of a node have started without the cluster's values for a top-level field.
struct StartFailure {
    name: &'static str,
    error: String,
}

pub struct NodeSettings {
    path: PathBuf,
    file_values: SettingValues,
    state: Mutex<NodeSettingsState>,
    resolved: watch::Sender<ResolvedSettings>,
    allows_anonymous: watch::Sender<bool>,
    volume_defaults: watch::Sender<VolumeDefaults>,
}

impl NodeSettings {
    /// Without a saved file, only `config.toml` applies.
    pub fn load(data_dir: &Path, file_values: SettingValues) -> Arc<Self> {
        let path = data_dir.join("cluster-settings.json");
        let saved = state_file::load_json(&path).map(Option::unwrap_or_default).unwrap_or_else(|_| {
            // The error of the parser can quote a password.
            tracing::warn!(path = %path.display(), "cannot read saved settings, waiting for those of the cluster");
            ReceivedSettings::unknown()
        });
        let state = Mutex::new(NodeSettingsState { saved: saved.clone(), ..NodeSettingsState::default() });
        let (resolved, allows_anonymous, volume_defaults) = Default::default();
        let settings = Self { path, file_values, state, resolved, allows_anonymous, volume_defaults };
        settings.update(|received| *received = saved);
        Arc::new(settings)
    }

    /// Deletes the values of the cluster that this node has left, before it becomes a member of any other.
    pub fn forget(&self) -> std::io::Result<()> {
        let closed_by = self.state.lock().received.closed_by.clone();
        let remaining = ReceivedSettings { closed_by, ..ReceivedSettings::unknown() };
        self.state.lock().saved = if remaining.closed_by.is_some() {
            state_file::save_json(&self.path, &remaining, 0o600).map_err(std::io::Error::other)?;
            remaining.clone()
        } else {
            sys::ignore_missing(std::fs::remove_file(&self.path))?;
            ReceivedSettings::default()
        };
        self.update(|received| *received = remaining);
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

    pub fn watch_volume_defaults(&self) -> watch::Receiver<VolumeDefaults> {
        self.volume_defaults.subscribe()
    }

    /// Returns the values with which the node's services start now.
    pub async fn begin_start(&self) -> SettingsSpec {
        self.save().await;
        let mut state = self.state.lock();
        state.start_values = self.resolve_values(&state.received).select(is_read_at_start);
        (state.attempted_values, state.start_failure) = (state.start_values.clone(), None);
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
        state.attempted_values != self.resolve_values(&state.received).select(is_read_at_start)
    }

    pub fn report(&self) -> NodeSettingsReport {
        let state = self.state.lock();
        let mut in_effect = self.resolve_values(&state.received).select(|field| !is_read_at_start(field));
        in_effect.append(&mut state.start_values.clone());
        let keeps_page_closed = state.received.keeps_page_closed;
        NodeSettingsReport { file: self.file_values.clone(), in_effect, keeps_page_closed }
    }

    /// Follows the cluster's values with the node's own client. The last values stay if the Secret is deleted or damaged.
    pub async fn follow(
        self: Arc<Self>,
        client: ApiClient,
        cluster: ClusterIncarnation,
        node: String,
        faults: FaultRegistry,
    ) {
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
            if let Ok(ObjectEvent::InitApply(secret) | ObjectEvent::Apply(secret)) = event
                && let Some(record) = parse_settings_secret::<SettingsRecord>(&secret)
                && record.spec.to_spec().is_ok()
            {
                self.update(|received| received.replace_with(record, &cluster));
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
        let defaults = resolved.spec.volume_defaults();
        self.volume_defaults.send_if_modified(|current| std::mem::replace(current, defaults) != defaults);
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
        let state = self.state.lock();
        state
            .start_failure
            .iter()
            .map(|failure| describe_start_failure(node, failure.name, &failure.error))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    async fn receive_from(settings: &NodeSettings, cluster_id: &str, incarnation: u64, spec: Value) {
        let record = SettingsRecord { spec: SettingValues::from_json(&spec), ..SettingsRecord::default() };
        let cluster = ClusterIncarnation { cluster_id: cluster_id.to_owned(), incarnation };
        settings.update(|received| received.replace_with(record, &cluster));
        assert!(settings.save().await);
    }

    async fn receive(settings: &NodeSettings, spec: Value) {
        receive_from(settings, "home", 0, spec).await;
    }

    #[tokio::test]
    async fn page_stays_closed_after_a_restore_until_the_owner_opens_it() {
        let directory = tempfile::tempdir().unwrap();
        let load = || NodeSettings::load(directory.path(), SettingValues::default());
        let page = |anonymous: bool| json!({"statusPage": {"anonymous": anonymous}});
        for (cluster_id, backup, stays_closed) in
            [("home", json!({}), true), ("home", page(true), true), ("other", json!({}), false)]
        {
            receive(&load(), page(false)).await;
            load().forget().unwrap();
            // The second record has another change, which the leader has written before it has asked this node.
            for _ in 0..2 {
                receive_from(&load(), cluster_id, 1, backup.clone()).await;
                assert_eq!(*load().watch_anonymous_access().borrow(), !stays_closed, "{cluster_id} {backup}");
                assert_eq!(load().report().keeps_page_closed, stays_closed);
            }
            receive_from(&load(), cluster_id, 1, page(false)).await;
            assert!(!load().report().keeps_page_closed);
            receive_from(&load(), cluster_id, 1, page(true)).await;
            assert!(*load().watch_anonymous_access().borrow());
        }
    }

    #[tokio::test]
    async fn saved_file_has_the_fields_that_25db34d3_requires() {
        let directory = tempfile::tempdir().unwrap();
        let stored = json!({"isUnknown": false, "keepsPageClosed": false, "spec": {"loadBalancer": false},
            "logins": {}, "trustHistory": ["registries/nas/insecure"]});
        std::fs::write(directory.path().join("cluster-settings.json"), stored.to_string()).unwrap();
        let settings = NodeSettings::load(directory.path(), SettingValues::default());
        assert_eq!(settings.current().load_balancer, Some(false));
        receive(&settings, json!({})).await;
        let saved: Value = serde_json::from_slice(&std::fs::read(&settings.path).unwrap()).unwrap();
        assert!(stored.as_object().unwrap().keys().all(|field| !saved[field].is_null()), "{saved}");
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
        assert!(settings.report().keeps_page_closed);
        receive(&settings, json!({"statusPage": {"anonymous": true}})).await;
        assert!(is_open_after_reboot());
        std::fs::write(&settings.path, "{}").unwrap();
        assert!(!is_open_after_reboot(), "a damaged file");
    }

    #[tokio::test]
    async fn value_that_is_read_at_the_start_causes_one_restart() {
        let directory = tempfile::tempdir().unwrap();
        let settings = NodeSettings::load(directory.path(), SettingValues::default());
        let reasons = || Vec::from_iter(settings.list_faults("node1").into_iter().map(|fault| fault.reason));
        settings.begin_start().await;
        receive(&settings, json!({"podEvictionSeconds": 5, "volumes": {"keepDeleted": false}})).await;
        assert!(!settings.needs_restart() && !settings.current().keeps_deleted_volumes());
        receive(&settings, json!({"podEvictionSeconds": 60, "audit": {"log": "/proc/log"}})).await;
        assert!(settings.needs_restart() && reasons().is_empty());
        assert_eq!(settings.report().in_effect["podEvictionSeconds"], 5);
        assert_eq!(settings.begin_start().await.pod_eviction_seconds, Some(60));
        settings.record_start_failure("audit", "cannot open".into());
        assert_eq!(reasons(), ["SettingsNotApplied"]);
        assert!(!settings.needs_restart(), "a value that fails");
        receive(&settings, json!({"podEvictionSeconds": 60})).await;
        assert!(settings.needs_restart());
        settings.begin_start().await;
        assert!(reasons().is_empty());
    }
}
