//! Derives the configuration files and the role of a node from its settings. It does no I/O.

use std::fmt::Write;

use agent_socket::AGENT_CONFIG_FILE;
use card_settings::{
    CardNodeSettings, DataDiskSettings, ImageRegistrySettings, NetworkSettings, NodeRole, WifiSettings,
};
use serde::{Deserialize, Serialize};

pub const HOSTNAME_FILE: &str = "etc/hostname";
pub const WIFI_CONFIG_FILE: &str = "etc/bramble/wifi.conf";
const NETWORK_CONFIG_FILE: &str = "etc/systemd/network/10-bramble.network";
const NO_CONSOLE_FILE: &str = "etc/bramble/no-console";

/// A configuration file to write or to remove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedFile {
    /// The path of the file, relative to the root directory.
    pub path: &'static str,
    /// `None` if the file has to be removed.
    pub content: Option<String>,
    pub mode: u32,
}

/// The part of the setup that needs the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingSetup {
    pub role: Option<NodeRole>,
    /// The join token of a worker.
    pub token: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_disk: Option<DataDiskSettings>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_address: Option<std::net::IpAddr>,
}

/// What first boot has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstBootPlan {
    pub hostname: String,
    pub files: Vec<PlannedFile>,
    /// The target of the link `/etc/localtime`.
    pub localtime: String,
    /// What `first-boot --finish` does later.
    pub setup: PendingSetup,
}

/// Derives the plan from the settings. `unique_suffix` is for the default hostname. The agent keeps
/// `kept_agent_settings` where `settings` have no value. Fails if its configuration cannot be written as TOML.
pub fn plan_first_boot(
    settings: &CardNodeSettings,
    unique_suffix: &str,
    kept_agent_settings: toml::Table,
) -> Result<FirstBootPlan, toml::ser::Error> {
    let hostname = hostname_or_default(settings.hostname.as_deref(), unique_suffix);
    let mut files = Vec::from(plan_hostname_files(&hostname));
    let content = Some(agent_config(settings, kept_agent_settings)?);
    files.push(PlannedFile { path: AGENT_CONFIG_FILE, content, mode: 0o600 });
    files.extend(plan_access_files(settings));
    let zone = settings.timezone.as_deref().unwrap_or("Etc/UTC");
    Ok(FirstBootPlan {
        hostname,
        files,
        localtime: format!("../usr/share/zoneinfo/{zone}"),
        setup: PendingSetup {
            role: settings.role,
            token: settings.token.clone(),
            data_disk: settings.data_disk.clone(),
            cluster_address: settings.cluster_address,
        },
    })
}

pub fn hostname_or_default(hostname: Option<&str>, unique_suffix: &str) -> String {
    hostname.map_or_else(|| format!("bramble-{unique_suffix}"), str::to_owned)
}

pub fn plan_hostname_files(hostname: &str) -> [PlannedFile; 2] {
    let hosts =
        format!("127.0.0.1 localhost\n127.0.1.1 {hostname}\n::1 localhost ip6-localhost ip6-loopback\n");
    let file = |path, content| PlannedFile { path, content: Some(content), mode: 0o644 };
    [file("etc/hosts", hosts), file(HOSTNAME_FILE, format!("{hostname}\n"))]
}

/// Returns the files for Wi-Fi, the static address and the console, always in the same order.
pub fn plan_access_files(settings: &CardNodeSettings) -> [PlannedFile; 3] {
    let network = settings.network.as_ref().map(|network| networkd_config(network, settings.wifi.is_some()));
    let file = |path, content, mode| PlannedFile { path, content, mode };
    [
        plan_wifi_file(settings),
        file(NETWORK_CONFIG_FILE, network, 0o644),
        file(NO_CONSOLE_FILE, (settings.console == Some(false)).then(String::new), 0o644),
    ]
}

pub fn plan_wifi_file(settings: &CardNodeSettings) -> PlannedFile {
    PlannedFile {
        path: WIFI_CONFIG_FILE,
        content: settings.wifi.as_ref().map(wpa_supplicant_config),
        mode: 0o600,
    }
}

/// Returns the value of `address` in the agent's `config.toml`.
pub fn agent_address(settings: &CardNodeSettings) -> Option<std::net::IpAddr> {
    settings.network.as_ref()?.addresses.first().map(|net| net.addr())
}

/// The settings in the agent's `config.toml`.
#[derive(Serialize)]
struct AgentSettings<'a> {
    /// Without a default route, the agent cannot determine which address other nodes have to use.
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<std::net::IpAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster_secret: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    update_index: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    update_check: Option<bool>,
    labels: &'a std::collections::BTreeMap<String, String>,
    registries: &'a std::collections::BTreeMap<String, ImageRegistrySettings>,
}

/// Returns the settings that the user has added to the agent's `config.toml`, such as `data_dir`. `applied_text` is the
/// `bramble.toml` from which that file was written.
pub fn find_added_agent_settings(agent_config: &str, applied_text: &str) -> toml::Table {
    let mut settings: toml::Table = agent_config.parse().unwrap_or_default();
    for key in ["address", "cluster_secret", "labels", "registries"] {
        settings.remove(key);
    }
    for key in ["update_index", "update_check"] {
        if applied_text.parse::<toml::Table>().is_ok_and(|applied| applied.contains_key(key)) {
            settings.remove(key);
        }
    }
    settings
}

fn agent_config(settings: &CardNodeSettings, mut table: toml::Table) -> Result<String, toml::ser::Error> {
    let agent = AgentSettings {
        address: agent_address(settings),
        cluster_secret: settings.cluster_secret.as_deref(),
        update_index: settings.update_index.as_deref(),
        update_check: settings.update_check,
        labels: &settings.labels,
        registries: &settings.registries,
    };
    table.extend(toml::Table::try_from(agent)?);
    Ok(format!("# Written at first boot from bramble.toml; yours to edit.\n{}", toml::to_string(&table)?))
}

/// Returns the configuration of wpa_supplicant. The SSID is in hexadecimal digits, because it may contain any
/// bytes.
fn wpa_supplicant_config(wifi: &WifiSettings) -> String {
    let ssid = hex::encode(&wifi.ssid);
    // The card's options for brcmfmac disable WPA3. With SAE in `key_mgmt`, wpa_supplicant may still choose WPA3
    // on a router that offers WPA2 too, and never connect (raspberrypi/linux#7634).
    // wpa_supplicant has no escapes between the quotes.
    let secret = if wifi.password.len() == 64 {
        format!("psk={}\n  key_mgmt=WPA-PSK", wifi.password)
    } else {
        format!("psk=\"{}\"\n  key_mgmt=WPA-PSK\n  ieee80211w=1", wifi.password)
    };
    let country = &wifi.country;
    format!("country={country}\nnetwork={{\n  ssid={ssid}\n  scan_ssid=1\n  {secret}\n}}\n")
}

fn networkd_config(network: &NetworkSettings, is_wifi: bool) -> String {
    let name = if is_wifi { "wlan*" } else { "eth* en*" };
    let mut text =
        format!("[Match]\nName={name}\n\n[Network]\nMulticastDNS=yes\nLLMNR=no\nIPv6AcceptRA=yes\n");
    // A home router usually is a DNS server as well.
    let dns = if network.dns.is_empty() { &network.gateways } else { &network.dns };
    let lines = [
        ("Address", network.addresses.iter().map(ToString::to_string).collect::<Vec<_>>()),
        ("Gateway", network.gateways.iter().map(ToString::to_string).collect()),
        ("DNS", dns.iter().map(ToString::to_string).collect()),
    ];
    for (key, values) in lines {
        values.iter().for_each(|value| {
            let _ = writeln!(text, "{key}={value}");
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_builder_knows_all_planned_files() {
        let plan = plan_first_boot(&CardNodeSettings::default(), "x", toml::Table::new()).unwrap();
        assert!(plan.files.iter().all(|file| card_settings::FIRST_BOOT_FILES.contains(&file.path)));
    }
}
