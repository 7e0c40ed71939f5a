//! Chooses the directory of a new local volume, from the parameter `nodePath` of its class and the ConfigMap
//! `local-path-config`. Both have the format of Rancher's local-path-provisioner, which k3s contains.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path};

use api_client::{ApiClient, ApiEvent, ResourceApi};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{
    ConfigMap, LocalVolumeSource, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use kube_core::ResourceExt;
use resources::rules::storage::LOCAL_VOLUMES_DIR;
use serde::Deserialize;
use volume_rules::{
    CLASS_PARAMETERS, ENFORCE_SIZE_ANNOTATION, KEEP_DELETED_ANNOTATION, VolumeSettings, VolumeSettingsError,
};

use crate::cache::kind::TypedKind;
use crate::framework::write::{ApiWrite, ReconcileAction};
use crate::framework::write_error::ApiWriteError;

pub(super) const COMPONENT: &str = "persistentvolume-controller";
pub(super) const CONFIG_MAP_NAME: &str = "local-path-config";
const CONFIG_MAP_NAMESPACE: &str = "kube-system";
const OTHER_NODES: &str = "DEFAULT_PATH_FOR_NON_LISTED_NODES";
const NODE_PATH_PARAMETER: &str = "nodePath";
/// The provisioner also takes these parameters from the annotations of a class.
const PARAMETER_ANNOTATIONS: [&str; 3] = ["userPattern", "groupPattern", "permPattern"];
/// The commands of the default scripts `setup` and `teardown`, without quotes and braces. The kubelet does their work.
const DEFAULT_SCRIPT_LINES: [(&str, &[&str]); 2] = [
    ("setup", &["set -eu", "mkdir -m 0777 -p $VOL_DIR", "chmod 700 $VOL_DIR/.."]),
    ("teardown", &["set -eu", "rm -rf $VOL_DIR"]),
];
const MAX_FILE_NAME_BYTES: usize = 255;

/// Why a volume gets no directory. The text is shown in an event of the claim.
#[derive(Debug, thiserror::Error)]
enum LocalPathError {
    #[error("the StorageClass has {0}, which is not supported: the parameters are nodePath, {known}", known = CLASS_PARAMETERS.join(", "))]
    UnsupportedParameter(String),
    #[error(transparent)]
    InvalidSettings(#[from] VolumeSettingsError),
    #[error("the ConfigMap kube-system/local-path-config has {0}, which is not supported: remove it")]
    UnsupportedSetting(&'static str),
    #[error(
        "the ConfigMap kube-system/local-path-config has its own script {0}, but scripts are not run: remove it"
    )]
    CustomScript(&'static str),
    #[error("config.json of the ConfigMap kube-system/local-path-config is not valid: {0}")]
    InvalidConfig(#[source] serde_json::Error),
    #[error("the ConfigMap kube-system/local-path-config lists {0} twice")]
    Duplicate(String),
    #[error("the ConfigMap kube-system/local-path-config has no {0}")]
    NotConfigured(String),
    #[error("{0:?} cannot hold volumes: the path must be absolute, must not be /, and must not contain ..")]
    InvalidPath(String),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ProvisionerConfig {
    #[serde(default)]
    node_path_map: Vec<NodePaths>,
    #[serde(default)]
    storage_class_configs: BTreeMap<String, ProvisionerConfig>,
    #[serde(default, alias = "sharedFilesystemPath")]
    shared_file_system_path: String,
    #[serde(default)]
    setup_command: String,
    #[serde(default)]
    teardown_command: String,
    /// Limits the time of helper pods, and none are needed.
    #[serde(default, rename = "cmdTimeoutSeconds")]
    _helper_pod_timeout: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NodePaths {
    node: String,
    #[serde(default)]
    paths: Vec<String>,
}

/// Creates a volume with the path that the ConfigMap selects. The cache has only the metadata of ConfigMaps.
#[derive(Debug)]
pub(super) struct CreateLocalVolume {
    /// The complete volume, apart from its path.
    pub(super) volume: PersistentVolume,
    pub(super) claim: PersistentVolumeClaim,
    pub(super) class: StorageClass,
    pub(super) node: String,
}

impl ReconcileAction for CreateLocalVolume {
    fn perform<'a>(
        &'a self,
        client: &'a ApiClient,
    ) -> BoxFuture<'a, Result<Option<ApiWrite>, ApiWriteError>> {
        Box::pin(async move {
            let config_maps = ResourceApi::<ConfigMap>::namespaced(client.clone(), CONFIG_MAP_NAMESPACE);
            let config_map = config_maps.get_opt(CONFIG_MAP_NAME).await.map_err(ApiWriteError::Api)?;
            Ok(Some(self.to_write(config_map.as_ref())))
        })
    }

    #[cfg(test)]
    fn simulate(
        &self,
        api: &crate::testing::SimulatedApi,
    ) -> Result<Option<ApiWrite>, crate::testing::ApiStatusError> {
        let key = |kind| (kind, CONFIG_MAP_NAMESPACE.to_owned(), CONFIG_MAP_NAME.to_owned());
        let object = api.kinds.find("v1", "ConfigMap").and_then(|kind| api.objects.get(&key(kind)));
        let config_map = object.map(|object| serde_json::from_value(object.clone()).unwrap());
        Ok(Some(self.to_write(config_map.as_ref())))
    }
}

/// Returns why a new directory cannot satisfy the claim, and what to change.
pub(super) fn explain_unsupported_claim(spec: &PersistentVolumeClaimSpec) -> Option<&'static str> {
    let is_single_node_mode = |mode: &String| matches!(mode.as_str(), "ReadWriteOnce" | "ReadWriteOncePod");
    let selects_labels = spec.selector.as_ref().is_some_and(|selector| {
        selector.match_labels.iter().flatten().next().is_some()
            || selector.match_expressions.iter().flatten().next().is_some()
    });
    if !spec.access_modes.iter().flatten().all(is_single_node_mode)
        || spec.volume_mode.as_deref() == Some("Block")
    {
        Some(
            "volumes of this class are directories on one node: use the access mode ReadWriteOnce or ReadWriteOncePod, and the volume mode Filesystem",
        )
    } else if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        Some(
            "new volumes of this class are empty: remove dataSource and dataSourceRef, or use a class of a CSI driver",
        )
    } else if selects_labels {
        Some(
            "new volumes of this class have no labels: create a volume that matches the selector, or remove it",
        )
    } else if spec.volume_attributes_class_name.as_ref().is_some_and(|name| !name.is_empty()) {
        Some("volumes of this class have no attributes: remove volumeAttributesClassName")
    } else {
        None
    }
}

impl CreateLocalVolume {
    fn to_write(&self, config_map: Option<&ConfigMap>) -> ApiWrite {
        let failure_event =
            |message| ApiEvent::warning(COMPONENT, &self.claim, "ProvisioningFailed", message);
        let volume = match self.complete_volume(config_map) {
            Ok(volume) => volume,
            Err(error) => return ApiWrite::RecordEvent(failure_event(error.to_string())),
        };
        let message = format!("Successfully provisioned volume {}", volume.name_any());
        ApiWrite::Create {
            object: volume.wrap(),
            success_event: Some(ApiEvent::normal(COMPONENT, &self.claim, "ProvisioningSucceeded", message)),
            failure_event: Some(failure_event("Error creating the volume: ".to_owned())),
        }
    }

    fn complete_volume(&self, config_map: Option<&ConfigMap>) -> Result<PersistentVolume, LocalPathError> {
        let (mut volume, path) = (self.volume.clone(), self.choose_path(config_map)?);
        volume.spec.get_or_insert_default().local = Some(LocalVolumeSource { path, fs_type: None });
        let settings = VolumeSettings::parse(&self.claim, Some(&self.class), Default::default())?;
        if settings.is_erased_with_claim {
            volume.annotations_mut().insert(KEEP_DELETED_ANNOTATION.to_owned(), "false".to_owned());
        }
        if settings.enforces_size {
            volume.annotations_mut().insert(ENFORCE_SIZE_ANNOTATION.to_owned(), "true".to_owned());
        }
        Ok(volume)
    }

    fn choose_path(&self, config_map: Option<&ConfigMap>) -> Result<String, LocalPathError> {
        let name = self.volume.name_any();
        let parent = self.choose_parent_directory(config_map)?;
        let parent = parent.trim_end_matches('/');
        if Path::new(parent) == Path::new(LOCAL_VOLUMES_DIR) {
            return Ok(format!("{LOCAL_VOLUMES_DIR}/{name}"));
        }
        // The kubelet recognizes the directory of a volume by the first part of this name.
        let mut directory =
            format!("{name}_{}_{}", self.claim.namespace().unwrap_or_default(), self.claim.name_any());
        directory.truncate(MAX_FILE_NAME_BYTES);
        Ok(format!("{parent}/{directory}"))
    }

    fn choose_parent_directory(&self, config_map: Option<&ConfigMap>) -> Result<String, LocalPathError> {
        let node_path = node_path_of_class(&self.class)?;
        let Some(config_map) = config_map else {
            return Ok(node_path.unwrap_or(LOCAL_VOLUMES_DIR).to_owned());
        };
        let config = parse_config(config_map)?;
        let paths = config.paths_for(&self.class.name_any(), &self.node)?;
        let path = match node_path {
            Some(node_path) => paths.iter().find(|path| Path::new(path) == Path::new(node_path)),
            // The name has the claim's random UID, so volumes spread over the paths, and a retry chooses the same.
            None => {
                paths.get(self.volume.name_any().bytes().map(usize::from).sum::<usize>() % paths.len().max(1))
            }
        };
        let wanted_path = node_path.map(|path| format!(" {path}")).unwrap_or_default();
        path.cloned()
            .ok_or_else(|| LocalPathError::NotConfigured(format!("path{wanted_path} for node {}", self.node)))
    }
}

fn node_path_of_class(class: &StorageClass) -> Result<Option<&str>, LocalPathError> {
    let parameters = class.parameters.iter().flatten().map(|(name, _)| name.as_str());
    let annotations =
        PARAMETER_ANNOTATIONS.into_iter().filter(|name| class.annotations().contains_key(*name));
    if let Some(name) = parameters
        .chain(annotations)
        .find(|name| *name != NODE_PATH_PARAMETER && !CLASS_PARAMETERS.contains(name))
    {
        return Err(LocalPathError::UnsupportedParameter(name.to_owned()));
    }
    let path = class.parameters.as_ref().and_then(|parameters| parameters.get(NODE_PATH_PARAMETER));
    path.filter(|path| !path.is_empty()).map(|path| validate_path(path).map(|()| path.as_str())).transpose()
}

fn validate_path(text: &str) -> Result<(), LocalPathError> {
    let path = Path::new(text);
    let has_parent_reference = path.components().any(|component| component == Component::ParentDir);
    if path.is_absolute() && path.parent().is_some() && !has_parent_reference {
        return Ok(());
    }
    Err(LocalPathError::InvalidPath(text.to_owned()))
}

fn parse_config(config_map: &ConfigMap) -> Result<ProvisionerConfig, LocalPathError> {
    let value_of = |key: &str| config_map.data.as_ref()?.get(key);
    for (key, default_lines) in DEFAULT_SCRIPT_LINES {
        let script = value_of(key).map(|script| script.replace(['"', '{', '}'], "")).unwrap_or_default();
        let mut commands =
            script.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        if commands.any(|line| !default_lines.contains(&line)) {
            return Err(LocalPathError::CustomScript(key));
        }
    }
    let text =
        value_of("config.json").ok_or_else(|| LocalPathError::NotConfigured("config.json".to_owned()))?;
    let config: ProvisionerConfig =
        serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(LocalPathError::InvalidConfig)?;
    config.validate()?;
    Ok(config)
}

impl ProvisionerConfig {
    fn validate(&self) -> Result<(), LocalPathError> {
        let unsupported_settings = [
            ("sharedFileSystemPath", !self.shared_file_system_path.is_empty()),
            ("setupCommand", !self.setup_command.is_empty()),
            ("teardownCommand", !self.teardown_command.is_empty()),
            (
                "nodePathMap next to storageClassConfigs",
                !self.node_path_map.is_empty() && !self.storage_class_configs.is_empty(),
            ),
        ];
        if let Some((name, _)) = unsupported_settings.into_iter().find(|(_, is_set)| *is_set) {
            return Err(LocalPathError::UnsupportedSetting(name));
        }
        let mut nodes = BTreeSet::new();
        for NodePaths { node, paths } in &self.node_path_map {
            if !nodes.insert(node) {
                return Err(LocalPathError::Duplicate(format!("node {node}")));
            }
            let mut known_paths = BTreeSet::new();
            for path in paths {
                validate_path(path)?;
                if !known_paths.insert(Path::new(path)) {
                    return Err(LocalPathError::Duplicate(format!("path {path} of node {node}")));
                }
            }
        }
        Ok(())
    }

    fn paths_for(&self, class: &str, node: &str) -> Result<&[String], LocalPathError> {
        let config = match self.storage_class_configs.get(class) {
            Some(config) => config.validate().map(|()| config)?,
            None if self.storage_class_configs.is_empty() => self,
            None => {
                return Err(LocalPathError::NotConfigured(format!("entry {class} in storageClassConfigs")));
            }
        };
        let entry_of = |name: &str| config.node_path_map.iter().find(|entry| entry.node == name);
        Ok(entry_of(node).or_else(|| entry_of(OTHER_NODES)).map_or(&[], |entry| &entry.paths))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// Returns the path of a volume on a node, or the message of the error.
    fn choose(volume: &str, node: &str, parameters: Value, data: Option<Value>) -> String {
        let class = json!({"metadata": {"name": "ssd"}, "provisioner": "", "parameters": parameters});
        let action = CreateLocalVolume {
            volume: from_value(json!({"metadata": {"name": volume}})).unwrap(),
            claim: from_value(json!({"metadata": {"name": "db", "namespace": "shop"}})).unwrap(),
            class: from_value(class).unwrap(),
            node: node.to_owned(),
        };
        let config_map: Option<ConfigMap> = data.map(|data| from_value(json!({"data": data})).unwrap());
        action.choose_path(config_map.as_ref()).unwrap_or_else(|error| error.to_string())
    }

    fn with_config(config: Value) -> Option<Value> {
        Some(json!({"config.json": config.to_string()}))
    }

    #[test]
    fn node_path_needs_no_config_map() {
        assert_eq!(choose("pvc-1", "n1", json!({}), None), "/var/lib/bramble/volumes/pvc-1");
        assert_eq!(choose("pvc-1", "n1", json!({"nodePath": "/mnt/ssd/"}), None), "/mnt/ssd/pvc-1_shop_db");
        for path in ["/", "//", "/.", "ssd", "/mnt/../etc"] {
            let message = choose("pvc-1", "n1", json!({"nodePath": path}), None);
            assert!(message.contains("cannot hold volumes"), "{message}");
        }
    }

    #[test]
    fn config_map_selects_the_paths_of_each_node() {
        let data = with_config(json!({"nodePathMap": [{"node": OTHER_NODES, "paths": ["/srv"]},
            {"node": "n1", "paths": ["/a", "/b"]}, {"node": "n2", "paths": []}]}));
        assert_eq!(choose("pvc-1", "n3", json!({}), data.clone()), "/srv/pvc-1_shop_db");
        assert!(choose("pvc-1", "n2", json!({}), data.clone()).ends_with("has no path for node n2"));
        let parents =
            ["pvc-1", "pvc-2"].map(|name| choose(name, "n1", json!({}), data.clone())[..2].to_owned());
        assert_eq!(BTreeSet::from(parents), BTreeSet::from(["/a".to_owned(), "/b".to_owned()]));
        for name in ["pvc-1", "pvc-2"] {
            assert!(choose(name, "n1", json!({"nodePath": "/b"}), data.clone()).starts_with("/b/"));
        }
        assert!(
            choose("pvc-1", "n3", json!({"nodePath": "/b"}), data).ends_with("has no path /b for node n3")
        );
    }

    #[test]
    fn classes_have_their_own_paths() {
        let config = |class: &str| {
            with_config(
                json!({"storageClassConfigs": {class: {"nodePathMap": [{"node": "n1", "paths": ["/a"]}]}}}),
            )
        };
        assert_eq!(choose("pvc-1", "n1", json!({}), config("ssd")), "/a/pvc-1_shop_db");
        assert!(choose("pvc-1", "n1", json!({}), config("hdd")).contains("no entry ssd"));
    }

    #[test]
    fn only_the_default_scripts_are_accepted() {
        let mut data = with_config(json!({"nodePathMap": [{"node": "n1", "paths": ["/a"]}]})).unwrap();
        data["setup"] = json!("#!/bin/sh\r\nset -eu\r\nmkdir -m 0777 -p \"${VOL_DIR}\"\r\n");
        data["teardown"] = json!("rm -rf \"$VOL_DIR\"");
        assert_eq!(choose("pvc-1", "n1", json!({}), Some(data.clone())), "/a/pvc-1_shop_db");
        data["teardown"] = json!("mv \"$VOL_DIR\" /archive");
        assert!(choose("pvc-1", "n1", json!({}), Some(data)).contains("its own script teardown"));
    }

    #[test]
    fn unsupported_and_invalid_settings_are_reported() {
        assert!(choose("pvc-1", "n1", json!({"pathPattern": "x"}), None).contains("has pathPattern"));
        for (config, expected) in [
            (json!({"sharedFileSystemPath": "/nfs"}), "has sharedFileSystemPath"),
            (
                json!({"storageClassConfigs": {"ssd": {"sharedFilesystemPath": "/nfs"}}}),
                "has sharedFileSystemPath",
            ),
            (json!({"setupCommand": "/setup"}), "has setupCommand"),
            (json!({"nodePaths": []}), "unknown field `nodePaths`"),
            (json!({"nodePathMap": [{"node": "a"}, {"node": "a"}]}), "node a twice"),
            (json!({"nodePathMap": [{"node": "a", "paths": ["/a", "/a/"]}]}), "of node a twice"),
            (json!({"nodePathMap": [{"node": "a", "paths": ["a"]}]}), "cannot hold volumes"),
        ] {
            let message = choose("pvc-1", "n1", json!({}), with_config(config));
            assert!(message.contains(expected), "{message}");
        }
    }
}
