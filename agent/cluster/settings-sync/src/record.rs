//! The Secret with the settings that the leader has accepted last. It outlives the object and its definition.

use std::collections::BTreeMap;

use cluster_settings::SettingValues;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct SettingsRecord {
    pub spec: SettingValues,
    /// By the host of the registry.
    pub logins: BTreeMap<String, RegistryLogin>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryLogin {
    pub username: String,
    pub password: String,
}
