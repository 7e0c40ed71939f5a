//! Parses and validates `bramble.toml`, the file on a card that configures its node at first boot.
//!
//! Nodes, `image-builder flash` and the layers of an image ([`parse_settings_table`]) share this crate, so
//! that all of them accept the same settings. It does no file I/O.

mod imager;
mod node_role;
#[cfg(test)]
mod tests;
mod text_decoding;
mod toml_reader;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;

use base64::Engine;
use ipnet::IpNet;
use serde::Serialize;

pub use imager::{IMAGER_FILES, ImagerSettings, import_imager_settings};
pub use node_role::{NodeRole, NodeRoleError};
pub use text_decoding::decode_settings_file;
use toml_reader::{Diagnostics, SettingValue, TableReader};
pub use toml_reader::{SettingsProblem, blank_secrets};

/// Maximum size in bytes of `bramble.toml`, and of each file that Raspberry Pi Imager writes.
pub const MAX_SETTINGS_FILE_SIZE: u64 = 64 * 1024;
/// Minimum number of characters of `cluster_secret`. An attacker could guess a shorter one offline from a
/// captured HMAC.
pub const MIN_CLUSTER_SECRET_LENGTH: usize = 26;

/// The settings of a `bramble.toml`. What the file does not set is `None` or empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeSettings {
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
    /// Public keys, as lines of `authorized_keys`.
    pub ssh_keys: Vec<String>,
    pub wifi: Option<WifiSettings>,
    pub network: Option<NetworkSettings>,
    pub labels: BTreeMap<String, String>,
    /// Keyed by the host of the registry.
    pub registries: BTreeMap<String, ImageRegistrySettings>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WifiSettings {
    /// The country whose channel rules apply, as two capital letters.
    pub country: String,
    pub ssid: String,
    /// The passphrase, or the key as 64 hexadecimal digits.
    pub password: String,
}

/// The static addresses of a node, which replace DHCP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkSettings {
    pub addresses: Vec<IpNet>,
    pub gateways: Vec<IpAddr>,
    pub dns: Vec<IpAddr>,
}

/// Files that first boot generates from the settings, relative to the root directory. An image must not
/// contain them, because they would be overwritten.
pub const FIRST_BOOT_FILES: [&str; 7] = [
    "etc/hostname",
    "etc/hosts",
    "etc/bramble/config.toml",
    "etc/ssh/authorized_keys/root",
    "etc/bramble/wifi.conf",
    "etc/systemd/network/10-bramble.network",
    "etc/bramble/no-console",
];

/// Settings of a registry, with the keys of the agent's `config.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ImageRegistrySettings {
    /// Allows plain HTTP.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub insecure: bool,
    /// Other registries, which are tried in this order before the registry itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

/// The result of parsing a `bramble.toml`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedSettings {
    /// The settings are incomplete if there are `problems`.
    pub settings: NodeSettings,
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
) -> NodeSettings {
    let mut settings = NodeSettings {
        hostname: root.read_string(diagnostics, "hostname").and_then(|name| read_hostname(diagnostics, name)),
        timezone: root
            .read_string(diagnostics, "timezone")
            .and_then(|name| read_timezone(diagnostics, name, is_time_zone)),
        console: root.read_bool(diagnostics, "console").map(|setting| setting.value),
        ..NodeSettings::default()
    };
    let role = root.read_string(diagnostics, "role").filter(|role| !role.value.trim().is_empty());
    settings.role = role.as_ref().and_then(|role| match role.value.parse::<NodeRole>() {
        Ok(node_role) => Some(node_role),
        Err(error) => reject_value(diagnostics, role, error.to_string()),
    });
    let is_worker = matches!(settings.role, Some(NodeRole::Worker(_)));
    // An empty token of a node that is not a worker is ignored. It remains from an earlier worker role: first
    // boot blanked it.
    let token_value =
        root.read_string(diagnostics, "token").filter(|token| is_worker || !token.value.is_empty());
    let token_value = token_value.map(|token| diagnostics.record_secret(token));
    settings.token = token_value.and_then(|value| read_token(diagnostics, value, is_worker));
    let secret =
        root.read_string(diagnostics, "cluster_secret").map(|secret| diagnostics.record_secret(secret));
    settings.cluster_secret = secret.and_then(|secret| read_cluster_secret(diagnostics, secret));
    settings.ssh_keys = root
        .read_table(diagnostics, "ssh")
        .map(|table| read_ssh_keys(diagnostics, table))
        .unwrap_or_default();
    settings.wifi = root.read_table(diagnostics, "wifi").and_then(|table| read_wifi(diagnostics, table));
    settings.network =
        root.read_table(diagnostics, "network").and_then(|table| read_network(diagnostics, table));
    settings.labels = root
        .read_table(diagnostics, "labels")
        .map(|table| read_labels(diagnostics, &table))
        .unwrap_or_default();
    settings.registries = root
        .read_table(diagnostics, "registries")
        .map(|table| read_registries(diagnostics, &table))
        .unwrap_or_default();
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

impl NodeSettings {
    /// Fills in `defaults` for what is not set. Labels and registries are merged.
    #[must_use]
    pub fn with_defaults(self, defaults: Self) -> Self {
        let keys = if self.ssh_keys.is_empty() { defaults.ssh_keys } else { self.ssh_keys };
        Self {
            hostname: self.hostname.or(defaults.hostname),
            role: self.role.or(defaults.role),
            token: self.token.or(defaults.token),
            cluster_secret: self.cluster_secret.or(defaults.cluster_secret),
            timezone: self.timezone.or(defaults.timezone),
            console: self.console.or(defaults.console),
            ssh_keys: keys,
            wifi: self.wifi.or(defaults.wifi),
            network: self.network.or(defaults.network),
            labels: defaults.labels.into_iter().chain(self.labels).collect(),
            registries: defaults.registries.into_iter().chain(self.registries).collect(),
        }
    }
}

/// Reports a problem with a value and returns `None`.
fn reject_value<T, U>(
    diagnostics: &mut Diagnostics<'_>,
    value: &SettingValue<T>,
    message: impl Into<String>,
) -> Option<U> {
    diagnostics.report(value, message);
    None
}

/// Why a text cannot be the name of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostnameError {
    #[error("use lower-case letters, digits and \"-\" (not first or last), at most 63 in all")]
    NotADnsLabel,
    #[error("is reserved; choose another name")]
    Reserved,
}

/// Checks that a node can have this name: a single DNS label as in RFC 1123, in lower case.
///
/// # Errors
/// If the text is not a DNS label in lower case, or is reserved.
pub fn validate_hostname(text: &str) -> Result<(), HostnameError> {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_valid_end = |byte: Option<u8>| byte.is_some_and(is_alphanumeric);
    let is_valid = text.len() <= 63
        && text.bytes().all(|byte| is_alphanumeric(byte) || byte == b'-')
        && is_valid_end(text.bytes().next())
        && is_valid_end(text.bytes().last());
    if !is_valid {
        return Err(HostnameError::NotADnsLabel);
    }
    if ["localhost", "kubernetes"].contains(&text) {
        return Err(HostnameError::Reserved);
    }
    Ok(())
}

fn read_hostname(diagnostics: &mut Diagnostics<'_>, name: SettingValue<String>) -> Option<String> {
    if name.value.is_empty() {
        return None;
    }
    match validate_hostname(&name.value) {
        Ok(()) => Some(name.value),
        Err(error) => reject_value(diagnostics, &name, error.to_string()),
    }
}

fn read_token(
    diagnostics: &mut Diagnostics<'_>,
    token: SettingValue<String>,
    is_worker: bool,
) -> Option<String> {
    if token.value.is_empty() {
        return None;
    }
    let is_alphanumeric = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    let is_valid = token
        .value
        .split_once('.')
        .is_some_and(|(id, secret)| is_alphanumeric(id) && is_alphanumeric(secret));
    if !is_valid {
        return reject_value(
            diagnostics,
            &token,
            "must have the form that `kube-config token` prints: two words separated by a dot",
        );
    }
    if !is_worker {
        return reject_value(
            diagnostics,
            &token,
            "is for a worker: set role = \"worker <ip>\" as well, or remove the token",
        );
    }
    Some(token.value)
}

fn read_cluster_secret(diagnostics: &mut Diagnostics<'_>, secret: SettingValue<String>) -> Option<String> {
    match secret.value.trim().len() {
        0 => None,
        length if length < MIN_CLUSTER_SECRET_LENGTH => reject_value(
            diagnostics,
            &secret,
            format!("is too short: it needs at least {MIN_CLUSTER_SECRET_LENGTH} characters"),
        ),
        _ => Some(secret.value),
    }
}

fn read_timezone(
    diagnostics: &mut Diagnostics<'_>,
    name: SettingValue<String>,
    is_time_zone: &dyn Fn(&str) -> bool,
) -> Option<String> {
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_-+/".contains(&byte);
    let text = name.value.as_str();
    if text.is_empty() {
        return None;
    }
    if !text.bytes().all(is_valid_byte) || text.starts_with('/') || text.len() > 64 || !is_time_zone(text) {
        return reject_value(
            diagnostics,
            &name,
            "is not a time zone: use a name such as \"Europe/Helsinki\" or \"Etc/UTC\"",
        );
    }
    Some(name.value)
}

fn read_ssh_keys(diagnostics: &mut Diagnostics<'_>, mut table: TableReader<'_, '_>) -> Vec<String> {
    let keys = table
        .read_strings(diagnostics, "keys")
        .into_iter()
        .filter_map(|key| read_ssh_key(diagnostics, key))
        .collect();
    table.report_unknown_keys(diagnostics);
    keys
}

fn read_ssh_key(diagnostics: &mut Diagnostics<'_>, key: SettingValue<String>) -> Option<String> {
    let text = key.value.trim();
    let mut words = text.split(' ');
    let (kind, data) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    if text.contains("PRIVATE KEY") {
        return reject_value(
            diagnostics,
            &key,
            "is a private key: use the public key, which is the line in the .pub file",
        );
    }
    let key_types =
        ["ssh-ed25519", "ssh-rsa", "sk-ssh-ed25519@openssh.com", "sk-ecdsa-sha2-nistp256@openssh.com"];
    if !key_types.contains(&kind) && !kind.starts_with("ecdsa-sha2-nistp") {
        return reject_value(
            diagnostics,
            &key,
            "must be one line that begins with ssh-ed25519, ssh-rsa or ecdsa-sha2-nistp...",
        );
    }
    // The base64 data begins with the key type again. This detects a line that was truncated or wrapped.
    let is_complete = base64::engine::general_purpose::STANDARD.decode(data).is_ok_and(|bytes| {
        let length = u32::try_from(kind.len()).unwrap_or_default().to_be_bytes();
        bytes.len() > 4 + kind.len() + 16 && bytes[..4] == length && bytes[4..].starts_with(kind.as_bytes())
    });
    if !is_complete || text.chars().any(char::is_control) {
        return reject_value(diagnostics, &key, "is incomplete: copy the whole line from the .pub file");
    }
    Some(text.to_owned())
}

fn read_wifi(diagnostics: &mut Diagnostics<'_>, mut table: TableReader<'_, '_>) -> Option<WifiSettings> {
    let (country, ssid) = (table.read_string(diagnostics, "country"), table.read_string(diagnostics, "ssid"));
    let password =
        table.read_string(diagnostics, "password").map(|password| diagnostics.record_secret(password));
    let required = [("country", &country), ("ssid", &ssid), ("password", &password)];
    for (key, value) in required {
        if value.is_none() && !table.keys().any(|table_key| table_key.value == key) {
            table.report_missing_key(diagnostics, key, "is missing: Wi-Fi needs country, ssid and password");
        }
    }
    table.report_unknown_keys(diagnostics);
    let country = country.and_then(|country| {
        let is_valid =
            country.value.len() == 2 && country.value.bytes().all(|byte| byte.is_ascii_uppercase());
        if is_valid {
            Some(country.value)
        } else {
            reject_value(diagnostics, &country, "must be two capital letters, as in \"FI\"")
        }
    });
    let ssid = ssid.and_then(|ssid| {
        let is_valid = (1..=32).contains(&ssid.value.len());
        if is_valid { Some(ssid.value) } else { reject_value(diagnostics, &ssid, "must have 1 to 32 bytes") }
    });
    let password = password.and_then(|password| {
        let text = &password.value;
        let is_passphrase =
            (8..=63).contains(&text.len()) && text.bytes().all(|byte| (32..127).contains(&byte));
        let is_key = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_passphrase || is_key {
            Some(password.value)
        } else {
            reject_value(
                diagnostics,
                &password,
                "must have 8 to 63 plain characters (or be the key as 64 hexadecimal digits)",
            )
        }
    });
    Some(WifiSettings { country: country?, ssid: ssid?, password: password? })
}

fn read_network(
    diagnostics: &mut Diagnostics<'_>,
    mut table: TableReader<'_, '_>,
) -> Option<NetworkSettings> {
    let address_values = table.read_strings(diagnostics, "address");
    let (gateway, dns) = (table.read_strings(diagnostics, "gateway"), table.read_strings(diagnostics, "dns"));
    if address_values.is_empty() {
        table.report_missing_key(
            diagnostics,
            "address",
            "is missing: write it with its prefix length, as in \"192.168.1.102/24\"",
        );
    }
    table.report_unknown_keys(diagnostics);
    let addresses: Vec<IpNet> =
        address_values.iter().filter_map(|address| read_node_address(diagnostics, address)).collect();
    let mut parse_addresses = |list: Vec<SettingValue<String>>| -> Vec<(SettingValue<String>, IpAddr)> {
        list.into_iter()
            .filter_map(|address| match address.value.parse() {
                Ok(ip) => Some((address, ip)),
                Err(_) => {
                    reject_value(diagnostics, &address, format!("{:?} is not an IP address", address.value))
                }
            })
            .collect()
    };
    let (gateways, dns) = (parse_addresses(gateway), parse_addresses(dns));
    for (address, ip) in &gateways {
        let link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        if !link_local && !addresses.is_empty() && !addresses.iter().any(|net| net.contains(ip)) {
            diagnostics.report(address, format!("{ip} is not in the network of network.address"));
        }
    }
    let to_ip_addresses =
        |list: Vec<(SettingValue<String>, IpAddr)>| list.into_iter().map(|(_, ip)| ip).collect();
    (!addresses.is_empty()).then(|| NetworkSettings {
        addresses,
        gateways: to_ip_addresses(gateways),
        dns: to_ip_addresses(dns),
    })
}

fn read_node_address(diagnostics: &mut Diagnostics<'_>, address: &SettingValue<String>) -> Option<IpNet> {
    let Ok(net) = address.value.parse::<IpNet>() else {
        let message = format!(
            "{:?} is not an address with a prefix length, such as \"192.168.1.102/24\"",
            address.value
        );
        return reject_value(diagnostics, address, message);
    };
    let is_point_to_point = net.prefix_len() + 1 >= net.max_prefix_len();
    let ip = net.addr();
    if ip.is_loopback() || ip.is_multicast() || ip.is_unspecified() {
        return reject_value(diagnostics, address, format!("{ip} cannot be a node's address"));
    }
    if !is_point_to_point && (ip == net.network() || (ip.is_ipv4() && ip == net.broadcast())) {
        return reject_value(
            diagnostics,
            address,
            format!("{ip} is the address of a network or a broadcast address: use the node's own address"),
        );
    }
    Some(net)
}

fn read_labels(diagnostics: &mut Diagnostics<'_>, table: &TableReader<'_, '_>) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for key in table.keys() {
        let Some(value) = table.read_string_of_user_key(diagnostics, &key.value) else { continue };
        let (prefix, name) = key.value.rsplit_once('/').unwrap_or(("x", &key.value));
        let is_valid_byte =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-".contains(&byte);
        if name.is_empty()
            || !is_valid_label_part(name)
            || prefix.is_empty()
            || prefix.len() > 253
            || !prefix.bytes().all(is_valid_byte)
        {
            diagnostics.report(&key, "is not a valid label name: use at most 63 letters, digits, \"-\", \"_\" and \".\", as in \"example.org/disk\"");
        } else if !is_valid_label_part(&value.value) {
            diagnostics.report(
                &value,
                "is not a valid label value: use at most 63 letters, digits, \"-\", \"_\" and \".\"",
            );
        } else {
            labels.insert(key.value, value.value);
        }
    }
    labels
}

/// Whether the name or value of a label is valid. It begins and ends with a letter or digit, or is empty.
fn is_valid_label_part(text: &str) -> bool {
    let is_valid_end = |byte: Option<u8>| byte.is_none_or(|byte| byte.is_ascii_alphanumeric());
    text.len() <= 63
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && is_valid_end(text.bytes().next())
        && is_valid_end(text.bytes().last())
}

fn read_registries(
    diagnostics: &mut Diagnostics<'_>,
    table: &TableReader<'_, '_>,
) -> BTreeMap<String, ImageRegistrySettings> {
    let mut registries = BTreeMap::new();
    for host in table.keys() {
        if !is_registry_host(&host.value) {
            diagnostics.report(
                &host,
                "is not a registry: write host or host:port, in quotes, as in [registries.\"10.0.0.5:5000\"]",
            );
            continue;
        }
        let Some(mut registry_table) = table.read_table_of_user_key(diagnostics, &host.value) else {
            continue;
        };
        let (insecure, mirrors) = (
            registry_table.read_bool(diagnostics, "insecure"),
            registry_table.read_strings(diagnostics, "mirrors"),
        );
        let username = registry_table.read_string(diagnostics, "username");
        let password = registry_table
            .read_string(diagnostics, "password")
            .map(|password| diagnostics.record_secret(password));
        if username.is_none()
            && let Some(password) = &password
        {
            diagnostics.report(password, "needs a username as well");
        }
        for mirror in mirrors.iter().filter(|mirror| !is_mirror_url(&mirror.value)) {
            diagnostics.report(
                mirror,
                "is not a registry: write host or host:port, with http:// in front for plain HTTP",
            );
        }
        registry_table.report_unknown_keys(diagnostics);
        let non_empty = |setting: Option<SettingValue<String>>| {
            setting.map(|setting| setting.value).filter(|text| !text.is_empty())
        };
        let registry = ImageRegistrySettings {
            insecure: insecure.is_some_and(|setting| setting.value),
            mirrors: mirrors.into_iter().map(|setting| setting.value).collect(),
            username: non_empty(username),
            password: non_empty(password),
        };
        registries.insert(host.value, registry);
    }
    registries
}

/// Whether a text is valid as the mirror of a registry: a host, with or without a scheme.
fn is_mirror_url(url: &str) -> bool {
    match url.split_once("://") {
        Some((scheme, host)) => ["http", "https"].contains(&scheme) && is_registry_host(host),
        None => is_registry_host(url),
    }
}

fn is_registry_host(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= 255
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-:[]".contains(&byte))
}
