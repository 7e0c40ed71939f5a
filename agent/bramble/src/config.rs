//! The node's configuration, `/etc/bramble/config.toml`. Every setting has a default.

pub(crate) mod dns_settings;
mod shared_keys;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bramble_control_plane::audit_config::AuditLogConfig;
use bramble_control_plane::keys::serving_certificate::validate_tls_san;
use bramble_control_plane::membership::node_name::validate_node_name;
use bramble_control_plane::recovery::state_copies::StateCopiesConfig;
use bramble_control_plane::settings::ControlPlaneSettings;
use cluster::address_ranges::{DualStackCidr, Ipv6RangesError};
use cluster::join::{ClusterNetworks, JoinToken};
use serde::Deserialize;

use crate::config::dns_settings::DnsSettings;
use crate::networking::sites::ingress_process::IngressSettings;
use crate::ports::status_port::StatusPageSettings;

/// The shim of a container has the same limit, and needs some files of its own.
const MIN_POD_OPEN_FILES_LIMIT: u64 = 256;
/// The pod range of a node is a /24, of which a few addresses are not for pods.
const MAX_PODS_IN_POD_RANGE: usize = 250;

/// The content of the configuration file. `docs/reference/configuration.md` describes the keys.
#[derive(Clone, Debug, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(deny_unknown_fields, default)]
pub struct AgentConfig {
    /// The hostname if empty.
    pub node_name: String,
    /// The address that other nodes reach this node at. `None` selects the address of the default route.
    pub address: Option<IpAddr>,
    /// The directory for state that survives a reboot.
    pub data_dir: PathBuf,
    /// The directory of manifests that this node applies. `None` selects `manifests` in `data_dir` on the master,
    /// and no directory on others.
    pub manifests_dir: Option<PathBuf>,
    /// The directory for state that a reboot deletes.
    pub run_dir: PathBuf,
    /// The secret that the card images of a batch share. It allows a node to join without a token.
    pub cluster_secret: Option<String>,
    /// The parent cgroup of all pods.
    pub cgroup_root: String,
    /// Further DNS names and addresses for the certificate of the API.
    pub tls_san: Vec<String>,
    pub api_port: u16,
    pub kubelet_port: u16,
    pub status_port: u16,
    pub status_page: StatusPageSettings,
    /// The ranges of pod addresses. They are read when the cluster is created. An IPv6 range can be added later.
    pub cluster_cidr: DualStackCidr,
    /// The ranges of service addresses, like `cluster_cidr`.
    pub service_cidr: DualStackCidr,
    /// The cluster's DNS domain. It is only read when the cluster is created.
    pub domain: String,
    /// Seconds after the last heartbeat until a node is NotReady.
    pub node_monitor_grace_seconds: u64,
    /// Seconds after a node became NotReady until the pods that another node can take are evicted.
    pub pod_eviction_seconds: u64,
    /// Services of type LoadBalancer get the addresses of the nodes while this node leads.
    pub load_balancer: bool,
    /// Seconds for which a voter may be unhealthy before another node replaces it.
    pub voter_replacement_seconds: u64,
    /// The servers to which cluster DNS forwards names outside the cluster. If empty, it uses the node's own.
    pub upstream_dns: Vec<SocketAddr>,
    pub dns: DnsSettings,
    /// Pods connect to the endpoints of services directly where the kernel supports it.
    pub direct_service_connections: bool,
    /// All nodes encrypt the packets between their pods while one node has this setting.
    pub encrypt_pod_traffic: bool,
    /// Labels of this node's Node object.
    pub labels: BTreeMap<String, String>,
    pub audit: AuditLogConfig,
    pub eviction: kubelet::EvictionSettings,
    pub state_copies: StateCopiesConfig,
    pub ingress: IngressSettings,
    /// What the system and the agent need of this node's resources.
    pub reserved: kubelet::ReservedSettings,
    /// The most pods that this node runs.
    pub max_pods: usize,
    /// The most processes and threads of one pod, or -1 for no limit.
    pub pod_pids_limit: i64,
    /// The soft limit of open files of each process in a container.
    pub pod_open_files_limit: u64,
    /// Whether pods can use the node's swap. `None` allows it if all swap is compressed memory.
    pub pod_swap: Option<bool>,
    /// The sysctls that pods may set besides the safe ones: names, and prefixes that end with `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Seconds that all pods together get to stop before a reboot or power-off. With 0 they are not stopped first.
    pub shutdown_grace_seconds: u32,
    /// The directory of static pods. If empty, there are none.
    pub static_pod_path: PathBuf,
    /// The address or path of the update index. `None` selects the index of the image's publisher.
    pub update_index: Option<String>,
    /// Whether the node asks its update index once a day.
    pub update_check: bool,
    /// The kinds of devices that are resources of the node without a plugin.
    pub builtin_devices: Vec<kubelet::BuiltinDeviceKind>,
    /// USB devices that are resources of the node, by name.
    pub devices: BTreeMap<String, kubelet::NamedDevice>,
    /// Settings of image registries by host.
    pub registries: BTreeMap<String, ImageRegistryConfig>,
    /// The keys that the file sets and that the object ClusterSettings also has.
    #[serde(skip)]
    pub shared_values: cluster_settings::SettingValues,
    /// Where this configuration was read.
    #[serde(skip)]
    pub file: PathBuf,
}

/// The settings of one image registry.
#[derive(Clone, Debug, Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(deny_unknown_fields, default)]
pub struct ImageRegistryConfig {
    /// Use plain HTTP.
    pub insecure: bool,
    /// Registries to try first, in this order. `None` selects those of the host `*`.
    pub mirrors: Option<Vec<String>>,
    pub username: Option<String>,
    pub password: Option<String>,
    /// A PEM file of a certificate authority to trust as well.
    pub ca_file: Option<PathBuf>,
    /// Use HTTPS, but accept any certificate.
    pub insecure_skip_verify: bool,
}

impl Default for AgentConfig {
    fn default() -> Self {
        let settings = ClusterNetworks::default();
        Self {
            node_name: String::new(),
            address: None,
            data_dir: agent_socket::DEFAULT_DATA_DIR.into(),
            manifests_dir: None,
            run_dir: "/run/bramble".into(),
            cluster_secret: None,
            cgroup_root: "/bramble".into(),
            tls_san: Vec::new(),
            api_port: agent_socket::DEFAULT_API_PORT,
            kubelet_port: agent_socket::DEFAULT_KUBELET_PORT,
            status_port: agent_socket::DEFAULT_STATUS_PORT,
            status_page: StatusPageSettings::default(),
            cluster_cidr: settings.cluster_cidr.into(),
            service_cidr: settings.service_cidr.into(),
            domain: settings.domain,
            node_monitor_grace_seconds: 10,
            pod_eviction_seconds: 5,
            load_balancer: true,
            voter_replacement_seconds: cluster::members::DEFAULT_VOTER_REPLACEMENT_DELAY.as_secs(),
            upstream_dns: Vec::new(),
            dns: DnsSettings::default(),
            direct_service_connections: true,
            encrypt_pod_traffic: false,
            labels: BTreeMap::new(),
            audit: AuditLogConfig::default(),
            eviction: kubelet::EvictionSettings::default(),
            state_copies: StateCopiesConfig::default(),
            ingress: IngressSettings::default(),
            reserved: kubelet::ReservedSettings::default(),
            max_pods: kubelet::DEFAULT_MAX_PODS,
            pod_pids_limit: kubelet::DEFAULT_POD_PIDS_LIMIT.cast_signed(),
            pod_open_files_limit: kubelet::DEFAULT_POD_OPEN_FILES_LIMIT,
            pod_swap: None,
            allowed_unsafe_sysctls: kubelet::DEFAULT_ALLOWED_UNSAFE_SYSCTLS.map(String::from).into(),
            shutdown_grace_seconds: 120,
            static_pod_path: "/etc/bramble/static-pods".into(),
            update_index: None,
            update_check: true,
            builtin_devices: kubelet::BuiltinDeviceKind::ALL.into(),
            devices: BTreeMap::new(),
            registries: BTreeMap::new(),
            shared_values: cluster_settings::SettingValues::default(),
            file: agent_socket::AGENT_CONFIG_PATH.into(),
        }
    }
}

impl AgentConfig {
    /// Reads the configuration file. If it does not exist, all settings have their defaults.
    pub fn from_file(path: &Path) -> Result<Self> {
        let text = match text_file::read_text(path) {
            Ok(text) => text,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => String::new(),
            Err(e) => {
                return Err(e)
                    .with_context(|| format!("cannot read the configuration file {}", path.display()));
            }
        };
        let mut config: Self = toml::from_str(&text)
            .with_context(|| format!("the configuration file {} is not valid", path.display()))?;
        config.file = path.to_owned();
        let read_text = |path: &str| text_file::read_text(Path::new(path)).ok();
        config.shared_values = settings_sync::read_file_values(&toml::from_str(&text)?, read_text);
        validate_node_name(&config.node_name_or_hostname())?;
        config.baked_join_token()?;
        validate_tls_san(&config.tls_san).context("tls_san in /etc/bramble/config.toml")?;
        config.parse_eviction_settings(false)?;
        config.reserved_resources()?;
        config.device_settings()?;
        ensure!(
            config.pod_open_files_limit >= MIN_POD_OPEN_FILES_LIMIT,
            "pod_open_files_limit in /etc/bramble/config.toml must be at least {MIN_POD_OPEN_FILES_LIMIT}"
        );
        ensure!(
            (1..=MAX_PODS_IN_POD_RANGE).contains(&config.max_pods),
            "max_pods in /etc/bramble/config.toml must be between 1 and {MAX_PODS_IN_POD_RANGE}, because the pods of a \
             node get their addresses from a /24"
        );
        if let Some(location) = &config.update_index {
            update_bundle::validate_index_location(location)
                .context("update_index in /etc/bramble/config.toml")?;
        }
        config.cluster_settings().context("cluster_cidr and service_cidr in /etc/bramble/config.toml")?;
        Ok(config)
    }

    /// The default configuration, with the hostname as the node's name.
    pub fn default_with_hostname() -> Self {
        Self { node_name: agent_socket::node_name_or_hostname(""), ..Self::default() }
    }

    /// The configured name of the node, or else the hostname.
    pub fn node_name_or_hostname(&self) -> String {
        agent_socket::node_name_or_hostname(&self.node_name)
    }

    /// The token for the secret that was baked into the card image.
    pub fn baked_join_token(&self) -> Result<Option<JoinToken>> {
        let token = self.cluster_secret.as_deref().map(JoinToken::from_baked_secret).transpose();
        token.context("cluster_secret in /etc/bramble/config.toml")
    }

    /// When the node evicts pods because it runs out of resources. The defaults depend on the node's current swap.
    pub fn eviction_config(&self) -> Result<kubelet::EvictionConfig> {
        self.parse_eviction_settings(
            kubelet::detect_memory_compressor(self.pod_swap, &self.cgroup_root).is_some(),
        )
    }

    fn parse_eviction_settings(&self, has_memory_compression: bool) -> Result<kubelet::EvictionConfig> {
        kubelet::EvictionConfig::from_settings(&self.eviction, has_memory_compression)
            .context("[eviction] in /etc/bramble/config.toml")
    }

    /// What the system and the agent need of this node's resources.
    pub fn reserved_resources(&self) -> Result<kubelet::ReservedConfig> {
        kubelet::ReservedConfig::try_from(&self.reserved).context("[reserved] in /etc/bramble/config.toml")
    }

    pub fn device_settings(&self) -> Result<kubelet::DeviceSettings> {
        kubelet::DeviceSettings::new(&self.builtin_devices, &self.devices)
            .context("[devices] in /etc/bramble/config.toml")
    }

    /// The settings that all nodes of a new cluster share.
    pub fn cluster_settings(&self) -> Result<ClusterNetworks, Ipv6RangesError> {
        ClusterNetworks::new(self.cluster_cidr, self.service_cidr, self.domain.clone())
    }

    pub fn addon_settings(&self) -> manifests::AddonSettings {
        manifests::AddonSettings { status_port: self.status_port }
    }

    pub fn control_plane_settings(&self) -> ControlPlaneSettings {
        ControlPlaneSettings {
            api_port: self.api_port,
            kubelet_port: self.kubelet_port,
            status_port: self.status_port,
            tls_san: self.tls_san.clone(),
            ingress_ports: self.ingress.ports(),
            load_balancer: self.load_balancer,
            node_monitor_grace: Duration::from_secs(self.node_monitor_grace_seconds),
            pod_eviction_timeout: Duration::from_secs(self.pod_eviction_seconds),
            voter_replacement_delay: Duration::from_secs(self.voter_replacement_seconds),
            addons: self.addon_settings(),
            audit: self.audit.clone(),
        }
    }

    pub fn runtime_config(&self) -> runtime::RuntimeConfig {
        let wildcard = self.registries.get(runtime::ANY_REGISTRY);
        if wildcard.is_some_and(|r| r.insecure || r.username.is_some() || r.password.is_some()) {
            tracing::warn!(
                "ignored insecure, username and password of registries.\"*\" in config.toml: set them for each host"
            );
        }
        let hosts = self.registries.iter().map(|(host, r)| (host.clone(), r.into())).collect();
        runtime::RuntimeConfig {
            state_dir: self.data_dir.clone(),
            run_dir: self.run_dir.clone(),
            cgroup_root: self.cgroup_root.clone(),
            helper_program: "/proc/self/exe".into(),
            registries: runtime::RegistryConfigs { hosts },
        }
    }
}

impl From<&ImageRegistryConfig> for runtime::RegistryConfig {
    fn from(r: &ImageRegistryConfig) -> Self {
        let auth = r.username.clone().map(|username| runtime::RegistryAuth {
            username,
            password: r.password.clone().unwrap_or_default(),
        });
        Self {
            use_plain_http: r.insecure,
            mirrors: r.mirrors.clone(),
            auth,
            ca_file: r.ca_file.clone(),
            skip_tls_verification: r.insecure_skip_verify,
        }
    }
}

#[cfg(test)]
mod tests {
    use compatibility::{configuration_docs, recorded_interfaces};

    use super::*;

    #[test]
    fn config_file_is_parsed_and_mistakes_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        assert_eq!(AgentConfig::from_file(&path).unwrap().api_port, 6443);
        let text =
            "node_name = \"pi\"\n[registries.\"docker.io\"]\nmirrors = [\"http://192.168.1.1:5000\"]\n";
        std::fs::write(&path, text).unwrap();
        let config = AgentConfig::from_file(&path).unwrap();
        assert_eq!(
            config.runtime_config().registries.hosts["docker.io"].mirrors.clone().unwrap(),
            ["http://192.168.1.1:5000"]
        );
        let utf16 = "\u{feff}api_port = 1\r\n".encode_utf16().flat_map(u16::to_le_bytes);
        std::fs::write(&path, utf16.collect::<Vec<u8>>()).unwrap();
        assert_eq!(AgentConfig::from_file(&path).unwrap().api_port, 1);
        std::fs::write(&path, "node_nam = \"pi\"").unwrap();
        assert!(format!("{:#}", AgentConfig::from_file(&path).unwrap_err()).contains("node_nam"));
        for (text, expected) in [
            ("cluster_secret = \"short\"", "at least 26"),
            ("tls_san = [\"pi.example:6443\"]", "without a port"),
            ("pod_open_files_limit = 0", "at least 256"),
            ("max_pods = 0", "between 1 and 250"),
            ("max_pods = 251", "between 1 and 250"),
            ("devices.zigbee.usb_id = \"10c4\"", "[devices] in"),
            ("update_index = \"example.org\"", "update_index in"),
            ("cluster_cidr = \"10.1.0.0/16,10.2.0.0/16\"", "10.1.0.0/16,fd01::/48"),
            ("cluster_cidr = \"10.1.0.0/16,fd01::/56\"", "pods and services need one each"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = format!("{:#}", AgentConfig::from_file(&path).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn documentation_lists_every_config_key() {
        let mut defaults = AgentConfig::default();
        defaults.labels.insert("NAME".into(), String::new());
        defaults.dns.hosts.insert("NAME".into(), Vec::new());
        defaults.dns.stub_domains.insert("DOMAIN".into(), Vec::new());
        defaults.registries.insert("HOST".into(), ImageRegistryConfig::default());
        defaults.devices.insert("NAME".into(), kubelet::NamedDevice::default());
        let eviction = &mut defaults.eviction;
        for table in [
            &mut eviction.hard,
            &mut eviction.soft,
            &mut eviction.soft_grace_period,
            &mut eviction.minimum_reclaim,
        ] {
            table.insert("SIGNAL".into(), String::new());
        }
        let defaults = serde_json::to_value(&defaults).unwrap();
        configuration_docs::assert_documented(
            "`config.toml`",
            &configuration_docs::settings_of_file(&defaults),
        );
        let examples = configuration_docs::settings_in_section("`config.toml`")
            .into_iter()
            .map(|row| row.example + "\n");
        toml::from_str::<AgentConfig>(&examples.collect::<String>()).unwrap();
    }

    #[test]
    fn config_file_of_earlier_version_is_accepted() {
        let text = recorded_interfaces::recorded_examples("`config.toml`");
        let config = toml::from_str::<AgentConfig>(&text)
            .unwrap_or_else(|error| recorded_interfaces::fail_incompatible(error));
        let values: serde_json::Value = toml::from_str(&text).unwrap();
        recorded_interfaces::assert_recorded_values(&values, &serde_json::to_value(&config).unwrap());
    }
}
