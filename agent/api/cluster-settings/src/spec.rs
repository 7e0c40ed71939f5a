//! The spec of the object. `definition.yaml` describes each field.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use resources::rules::storage::{VolumeDefaults, parse_volume_duration};
use serde::{Deserialize, Serialize};

use crate::certificates::CertificatesSpec;

/// An empty text turns a setting off. Unknown fields are ignored, because a later agent may have stored them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SettingsSpec {
    pub cluster_address: Option<String>,
    pub address_pool: Option<String>,
    pub time_zone: Option<String>,
    pub addons: Option<Vec<String>>,
    pub backups: Option<BackupsSpec>,
    pub notifications: Option<NotificationsSpec>,
    pub muted_problems: Option<Vec<String>>,
    pub updates: UpdatesSpec,
    pub volumes: VolumesSpec,
    pub home_networks: Option<Vec<String>>,
    pub pod_network: PodNetworkSpec,
    pub status_page: StatusPageSpec,
    pub registries: BTreeMap<String, RegistrySpec>,
    pub node_monitor_grace_seconds: Option<u32>,
    pub pod_eviction_seconds: Option<u32>,
    pub voter_replacement_seconds: Option<u32>,
    pub load_balancer: Option<bool>,
    pub ingress: SharedIngressSpec,
    pub audit: AuditSpec,
    pub certificates: CertificatesSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupsSpec {
    pub enabled: bool,
    pub secret_name: Option<String>,
    pub node: Option<String>,
    pub time: Option<String>,
    pub time_zone: Option<String>,
    pub keep_daily: Option<u16>,
    pub keep_weekly: Option<u16>,
    pub keep_monthly: Option<u16>,
    pub images: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NotificationsSpec {
    pub enabled: bool,
    pub secret_name: Option<String>,
    pub advice: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UpdatesSpec {
    pub window: Option<String>,
    pub time_zone: Option<String>,
    pub index: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumesSpec {
    pub keep_deleted: Option<bool>,
    pub copy_interval: Option<String>,
    pub recover_after: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PodNetworkSpec {
    pub encryption: Option<bool>,
    pub routed_networks: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusPageSpec {
    pub anonymous: Option<bool>,
    pub host_names: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RegistrySpec {
    pub mirrors: Option<Vec<String>>,
    pub insecure: Option<bool>,
    pub insecure_skip_verify: Option<bool>,
    pub ca: Option<String>,
    pub secret_name: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SharedIngressSpec {
    pub http_port: Option<u16>,
    pub https_port: Option<u16>,
    pub trusted_proxies: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AuditSpec {
    pub log: Option<String>,
    pub policy: Option<String>,
    pub max_size_mib: Option<u16>,
    pub max_backups: Option<u16>,
}

impl SettingsSpec {
    pub fn lists_addon(&self, name: &str) -> bool {
        self.addons.iter().flatten().any(|listed| listed == name)
    }

    pub fn keeps_deleted_volumes(&self) -> bool {
        self.volumes.keep_deleted.unwrap_or(true)
    }

    pub fn volume_defaults(&self) -> VolumeDefaults {
        let parse = |text: &Option<String>| parse_volume_duration(text.as_deref()?);
        VolumeDefaults {
            copy_interval: parse(&self.volumes.copy_interval)
                .unwrap_or(VolumeDefaults::default().copy_interval),
            recover_after: parse(&self.volumes.recover_after).flatten(),
        }
    }

    pub fn home_networks(&self) -> Vec<IpNet> {
        self.home_networks.iter().flatten().filter_map(|text| parse_network(text)).collect()
    }

    pub fn routed_networks(&self) -> Vec<IpNet> {
        self.pod_network.routed_networks.iter().flatten().filter_map(|text| parse_network(text)).collect()
    }

    pub fn encrypts_pod_traffic(&self) -> bool {
        self.pod_network.encryption.unwrap_or(true)
    }

    pub fn allows_anonymous(&self) -> bool {
        self.status_page.anonymous.unwrap_or(true)
    }

    /// The zone of the schedules that name no zone of their own.
    pub fn default_time_zone(&self) -> &str {
        self.time_zone.as_deref().unwrap_or("UTC")
    }
}

/// Reads a network, or the address of a single machine.
pub(crate) fn parse_network(text: &str) -> Option<IpNet> {
    let text = text.trim();
    text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse()).ok().as_ref().map(IpNet::trunc)
}
