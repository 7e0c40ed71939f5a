//! Parses and validates `bramble.toml`, the file on a card that configures its node.
//!
//! Nodes, `image-builder flash` and the layers of an image ([`parse_settings_table`]) share this crate, so
//! that all of them accept the same settings. It does no file I/O.

mod imager;
mod invalid_toml;
mod node_role;
mod sections;
#[cfg(test)]
mod tests;
mod text_decoding;
mod toml_reader;

use std::collections::BTreeMap;
use std::ops::Range;

use ipnet::IpNet;

pub use imager::{IMAGER_FILES, ImagerSettings, import_imager_settings};
pub use invalid_toml::{blank_invalid_lines, erase_secret_values};
pub use node_role::{NodeRole, NodeRoleError};
pub use sections::data_disk::DataDiskSettings;
use sections::data_disk::read_data_disk;
use sections::hardware::read_hardware;
pub use sections::hardware::{HardwareDevice, HardwareSettings};
use sections::labels::read_labels;
pub use sections::network::{NetworkSettings, WifiSettings};
use sections::network::{read_network, read_wifi};
pub use sections::node::{HostnameError, MIN_CLUSTER_SECRET_LENGTH, validate_hostname};
use sections::node::{
    read_cluster_address, read_cluster_secret, read_hostname, read_timezone, read_token, read_update_index,
};
pub use sections::registries::ImageRegistrySettings;
use sections::registries::read_registries;
use sections::ssh::read_ssh_keys;
pub use sections::ssh::{SshKeyError, validate_ssh_key};
pub use text_decoding::decode_settings_file;
use toml_reader::{Diagnostics, TableReader, reject_value};
pub use toml_reader::{SettingsProblem, blank_secrets};

/// Maximum size in bytes of `bramble.toml`, and of each file that Raspberry Pi Imager writes.
pub const MAX_SETTINGS_FILE_SIZE: u64 = 64 * 1024;

/// The settings of a `bramble.toml`. What the file does not set is `None` or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CardNodeSettings {
    pub hostname: Option<String>,
    pub role: Option<NodeRole>,
    /// The join token of a worker, as `kube-config enable-master` prints it.
    pub token: Option<String>,
    /// A secret that all cards of a batch share. Their workers need no `token`.
    pub cluster_secret: Option<String>,
    /// A name of the time zone database, such as `Europe/Helsinki`.
    pub timezone: Option<String>,
    /// Whether the screen and the serial line have a root shell.
    pub console: Option<bool>,
    /// The floating address of the cluster. It is ignored if the cluster already has such an address.
    pub cluster_address: Option<std::net::IpAddr>,
    /// The address or path of the update index that the node checks.
    pub update_index: Option<String>,
    /// Whether the node asks its update index once a day.
    pub update_check: Option<bool>,
    /// Public keys, as lines of `authorized_keys`.
    pub ssh_keys: Vec<String>,
    pub wifi: Option<WifiSettings>,
    pub network: Option<NetworkSettings>,
    pub labels: BTreeMap<String, String>,
    /// Keyed by the host of the registry.
    pub registries: BTreeMap<String, ImageRegistrySettings>,
    pub hardware: HardwareSettings,
    pub data_disk: Option<DataDiskSettings>,
}

/// Files that first boot generates from the settings, relative to the root directory. An image must not
/// contain them, because they would be overwritten.
pub const FIRST_BOOT_FILES: [&str; 8] = [
    "etc/hostname",
    "etc/hosts",
    "etc/bramble/config.toml",
    "etc/ssh/authorized_keys/root",
    "etc/bramble/wifi.conf",
    "etc/systemd/network/10-bramble.network",
    "etc/bramble/no-console",
    "etc/bramble/console-password",
];

/// The result of parsing a `bramble.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedSettings {
    /// The settings are incomplete if there are `problems`.
    pub settings: CardNodeSettings,
    /// All problems of the file, sorted by line.
    pub problems: Vec<SettingsProblem>,
    /// Byte ranges of passwords and other secrets in the text, quotes included.
    pub secret_spans: Vec<Range<usize>>,
    /// The secrets by field, such as `wifi.password`, for [`parse_settings_with_secrets`].
    pub secret_values: BTreeMap<String, String>,
}

/// Parses and validates a `bramble.toml`. `is_time_zone` tells whether a time zone exists.
#[must_use]
pub fn parse_settings(text: &str, is_time_zone: &dyn Fn(&str) -> bool) -> ParsedSettings {
    parse_settings_with_secrets(text, is_time_zone, &BTreeMap::new())
}

/// Parses a `bramble.toml` from which [`blank_secrets`] may have removed the secrets. An empty secret gets
/// its value from `known_secrets`, the `secret_values` of an earlier result.
#[must_use]
pub fn parse_settings_with_secrets(
    text: &str,
    is_time_zone: &dyn Fn(&str) -> bool,
    known_secrets: &BTreeMap<String, String>,
) -> ParsedSettings {
    let (mut diagnostics, table) = Diagnostics::parse(text, known_secrets);
    let settings = read_settings(&mut diagnostics, TableReader::root(&table), is_time_zone);
    diagnostics.into_parsed_settings(settings)
}

/// Like [`parse_settings`], for a file that has the settings in its table `key`. Without that table nothing
/// is set.
#[must_use]
pub fn parse_settings_table(
    text: &str,
    key: &'static str,
    is_time_zone: &dyn Fn(&str) -> bool,
) -> ParsedSettings {
    let no_secrets = BTreeMap::new();
    let (mut diagnostics, table) = Diagnostics::parse(text, &no_secrets);
    let part = TableReader::root(&table).read_table(&mut diagnostics, key);
    let settings = part.map(|part| read_settings(&mut diagnostics, part, is_time_zone)).unwrap_or_default();
    diagnostics.into_parsed_settings(settings)
}

fn read_settings(
    diagnostics: &mut Diagnostics<'_>,
    mut root: TableReader<'_, '_>,
    is_time_zone: &dyn Fn(&str) -> bool,
) -> CardNodeSettings {
    let mut settings = CardNodeSettings {
        hostname: root.read_string(diagnostics, "hostname").and_then(|name| read_hostname(diagnostics, name)),
        timezone: root
            .read_string(diagnostics, "timezone")
            .and_then(|name| read_timezone(diagnostics, name, is_time_zone)),
        console: root.read_bool(diagnostics, "console").map(|setting| setting.value),
        update_index: root
            .read_string(diagnostics, "update_index")
            .and_then(|location| read_update_index(diagnostics, location)),
        update_check: root.read_bool(diagnostics, "update_check").map(|setting| setting.value),
        ..CardNodeSettings::default()
    };
    let role = root.read_string(diagnostics, "role").filter(|role| !role.value.trim().is_empty());
    settings.role = role.as_ref().and_then(|role| match role.value.parse::<NodeRole>() {
        Ok(node_role) => Some(node_role),
        Err(error) => reject_value(diagnostics, role, error.to_string()),
    });
    settings.cluster_address = root
        .read_string(diagnostics, "cluster_address")
        .and_then(|address| read_cluster_address(diagnostics, &address, role.is_some()));
    let is_worker = matches!(settings.role, Some(NodeRole::Worker(_)));
    // An empty token of a node that is not a worker is ignored. It remains from an earlier worker role: first
    // boot blanked it.
    let token_value =
        root.read_secret_string(diagnostics, "token").filter(|token| is_worker || !token.value.is_empty());
    let token_value = token_value.map(|token| diagnostics.record_secret(token));
    settings.token = token_value.and_then(|value| read_token(diagnostics, value, is_worker));
    let secret = root
        .read_secret_string(diagnostics, "cluster_secret")
        .map(|secret| diagnostics.record_secret(secret));
    settings.cluster_secret = secret.and_then(|secret| read_cluster_secret(diagnostics, secret));
    settings.ssh_keys = root
        .read_table(diagnostics, "ssh")
        .map(|table| read_ssh_keys(diagnostics, table))
        .unwrap_or_default();
    settings.wifi =
        root.read_table_with_secrets(diagnostics, "wifi").and_then(|table| read_wifi(diagnostics, table));
    settings.network =
        root.read_table(diagnostics, "network").and_then(|table| read_network(diagnostics, table));
    settings.labels = root
        .read_table(diagnostics, "labels")
        .map(|table| read_labels(diagnostics, &table))
        .unwrap_or_default();
    settings.registries = root
        .read_table_with_secrets(diagnostics, "registries")
        .map(|table| read_registries(diagnostics, &table))
        .unwrap_or_default();
    settings.hardware = root
        .read_table(diagnostics, "hardware")
        .map(|table| read_hardware(diagnostics, table))
        .unwrap_or_default();
    settings.data_disk =
        root.read_table(diagnostics, "data_disk").and_then(|table| read_data_disk(diagnostics, table));
    root.report_unknown_keys(diagnostics);
    let own_addresses = settings.network.iter().flat_map(|network| &network.addresses).map(IpNet::addr);
    if let (Some(role), Some(NodeRole::Worker(master))) = (&role, settings.role)
        && own_addresses.into_iter().any(|address| address == master)
    {
        diagnostics.report(
            role,
            format!("{master} is this node's own address (network.address): use the address of another node"),
        );
    }
    settings
}

impl CardNodeSettings {
    /// Fills in `defaults` for what is not set. Labels and registries are merged.
    #[must_use]
    pub fn with_defaults(self, defaults: Self) -> Self {
        let keys = if self.ssh_keys.is_empty() { defaults.ssh_keys } else { self.ssh_keys };
        Self {
            hostname: self.hostname.or(defaults.hostname),
            role: self.role.or(defaults.role),
            token: self.token.or(defaults.token),
            cluster_secret: self.cluster_secret.or(defaults.cluster_secret),
            cluster_address: self.cluster_address.or(defaults.cluster_address),
            timezone: self.timezone.or(defaults.timezone),
            console: self.console.or(defaults.console),
            update_index: self.update_index.or(defaults.update_index),
            update_check: self.update_check.or(defaults.update_check),
            ssh_keys: keys,
            wifi: self.wifi.or(defaults.wifi),
            network: self.network.or(defaults.network),
            labels: defaults.labels.into_iter().chain(self.labels).collect(),
            registries: defaults.registries.into_iter().chain(self.registries).collect(),
            hardware: self.hardware.with_defaults(defaults.hardware),
            data_disk: self.data_disk.or(defaults.data_disk),
        }
    }
}
