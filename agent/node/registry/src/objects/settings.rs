//! The settings of the registry, which all nodes read from a ConfigMap.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ApiError, ResourceApi};
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use tokio::sync::watch;

/// The ConfigMap in the namespace `kube-system`. If it does not exist, the registry is disabled.
pub const SETTINGS_CONFIG_MAP: &str = "bramble-registry";
pub(crate) const SETTINGS_NAMESPACE: &str = "kube-system";
pub(crate) const NODE_HOSTS_KEY: &str = "nodeHosts";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistrySettings {
    /// `enabled`: whether the registry runs.
    pub enabled: bool,
    /// `anonymousPull`: whether the home network can pull images without credentials.
    pub anonymous_pull: bool,
    /// `deleteUntaggedAfterDays`: how long an image is kept after its last tag was moved or deleted. `None`
    /// means forever.
    pub untagged_lifetime: Option<Duration>,
    /// `aliases`: further hosts that mean the registry in image references, separated by spaces or commas.
    pub aliases: Vec<String>,
    /// `nodeHosts`: the names and addresses that the nodes and the cluster have had. The leader adds to them.
    pub node_hosts: Vec<String>,
}

impl From<&BTreeMap<String, String>> for RegistrySettings {
    fn from(data: &BTreeMap<String, String>) -> Self {
        let value = |key: &str| data.get(key).map(|value| value.trim());
        let days = value("deleteUntaggedAfterDays").and_then(|days| days.parse::<u32>().ok());
        Self {
            enabled: value("enabled") == Some("true"),
            anonymous_pull: value("anonymousPull") == Some("true"),
            untagged_lifetime: days.map(|days| Duration::from_secs(u64::from(days) * 24 * 3600)),
            aliases: split_hosts(value("aliases").unwrap_or_default()),
            node_hosts: split_hosts(value(NODE_HOSTS_KEY).unwrap_or_default()),
        }
    }
}

pub(crate) fn split_hosts(text: &str) -> Vec<String> {
    text.replace(',', " ").split_whitespace().map(str::to_owned).collect()
}

/// Returns whether the registry is enabled now.
pub async fn is_registry_enabled(client: ApiClient) -> Result<bool, ApiError> {
    let config_maps = ResourceApi::<ConfigMap>::namespaced(client, SETTINGS_NAMESPACE);
    let data = config_maps.get_opt(SETTINGS_CONFIG_MAP).await?.and_then(|config_map| config_map.data);
    Ok(data.is_some_and(|data| RegistrySettings::from(&data).enabled))
}

/// Waits until the registry is enabled or disabled. `was_enabled` is its last known state.
pub async fn wait_for_registry_change(client: ApiClient, was_enabled: bool) {
    let settings =
        watch::Sender::new(RegistrySettings { enabled: was_enabled, ..RegistrySettings::default() });
    let mut changes = settings.subscribe();
    tokio::select! {
        () = follow_registry_settings(client, &settings) => {}
        _ = changes.wait_for(|settings| settings.enabled != was_enabled) => {}
    }
}

/// Publishes the settings after each change. Never returns.
pub async fn follow_registry_settings(client: ApiClient, settings: &watch::Sender<RegistrySettings>) {
    let store = ObjectStore::<ConfigMap>::default();
    let list_watch = ListWatch::new(ResourceApi::namespaced(client, SETTINGS_NAMESPACE))
        .with_field_selector(&format!("metadata.name={SETTINGS_CONFIG_MAP}"));
    let mut changes = std::pin::pin!(list_watch.store_in(&store));
    while changes.next().await.is_some() {
        let config_map = store.state().pop();
        let data = config_map.as_ref().and_then(|config_map| config_map.data.as_ref());
        let new_settings = data.map(RegistrySettings::from).unwrap_or_default();
        settings.send_if_modified(|current| {
            let is_changed = *current != new_settings;
            current.clone_from(&new_settings);
            is_changed
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_is_disabled_and_private_by_default() {
        let parse = |entries: &[(&str, &str)]| {
            let entries = entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
            RegistrySettings::from(&entries.collect::<BTreeMap<_, _>>())
        };
        assert_eq!(parse(&[]), RegistrySettings::default());
        assert_eq!(parse(&[("enabled", "true")]), RegistrySettings { enabled: true, ..Default::default() });
        assert!(!parse(&[]).anonymous_pull && !parse(&[("anonymousPull", "no")]).anonymous_pull);
        assert!(parse(&[("anonymousPull", "true")]).anonymous_pull);
        let lifetime = parse(&[("deleteUntaggedAfterDays", "7")]).untagged_lifetime;
        assert_eq!(lifetime, Some(Duration::from_secs(604_800)));
        assert_eq!(parse(&[("deleteUntaggedAfterDays", "soon")]).untagged_lifetime, None);
    }
}
