//! Reads cloud-init's `network-config`: version 2, which is netplan's format, and version 1.

use std::net::IpAddr;

use super::values::{ImagerValues, StaticAddresses};
use super::yaml::{YamlMapping, YamlNode, parse_mapping};

const FILE: &str = "network-config";
/// The names that distributions give to the Pi's own Ethernet port.
const BUILT_IN_ETHERNET_NAMES: [&str; 2] = ["eth0", "end0"];
/// Settings with which netplan keeps an interface off a network. An interface that has one is not imported.
const RESTRICTING_INTERFACE_KEYS: [&str; 2] = ["auth", "activation-mode"];

pub fn read_network_config(text: &str, values: &mut ImagerValues) {
    let mut config = match parse_mapping(text) {
        Ok(config) => config,
        Err(error) => return values.errors.push(format!("{FILE}: {error}")),
    };
    let mut reader = NetworkConfigReader { values, unused_keys: Vec::new() };
    // The key `network` around the settings is optional.
    if let Some(network) = config.take_if("network", |network| network.clone().into_mapping()) {
        reader.unused_keys = config.remaining_keys("");
        config = network;
    }
    match config.take_text("version").as_deref() {
        Some("1") => reader.read_version_1(&mut config),
        Some("2") => reader.read_version_2(&mut config),
        _ if config.0.is_empty() => {}
        _ => return values.errors.push(format!("{FILE}: version must be 1 or 2")),
    }
    let unused_keys = [reader.unused_keys, config.remaining_keys("")].concat();
    values.report_unused_keys(FILE, &unused_keys);
}

struct NetworkConfigReader<'a> {
    values: &'a mut ImagerValues,
    unused_keys: Vec<String>,
}

impl NetworkConfigReader<'_> {
    fn refuse(&mut self, subject: &str, reason: &str) {
        self.values.errors.push(format!("{FILE}: {subject} is refused: {reason}"));
    }

    fn read_version_2(&mut self, config: &mut YamlMapping) {
        // The program that applies the settings does not change their meaning.
        config.take("renderer");
        let ethernets = config.take_mapping("ethernets");
        if let Some((path, interface)) =
            self.select_interface("ethernets", ethernets, &BUILT_IN_ETHERNET_NAMES)
        {
            self.values.wired_addresses = self.read_addresses(&path, interface);
        }
        if let Some((path, mut interface)) =
            self.select_interface("wifis", config.take_mapping("wifis"), &["wlan0"])
        {
            let country = interface.take_text("regulatory-domain").map(|code| code.to_ascii_uppercase());
            self.values.country = self.values.country.take().or(country);
            let is_used = self.read_access_points(interface.take_mapping("access-points"));
            let addresses = self.read_addresses(&path, interface);
            if is_used {
                self.values.wifi_addresses = addresses;
            } else if !addresses.addresses.is_empty() {
                self.unused_keys.push(format!("{path}.addresses"));
            }
        }
    }

    /// Returns the only interface of a kind, or else the built-in one, with its path in the file.
    fn select_interface(
        &mut self,
        kind: &str,
        mut interfaces: YamlMapping,
        built_in_names: &[&str],
    ) -> Option<(String, YamlMapping)> {
        interfaces.take("renderer");
        let is_only = interfaces.0.len() == 1;
        let mut names = interfaces.0.iter().map(|(name, _)| name);
        let name = names.find(|name| is_only || built_in_names.contains(&name.as_str())).cloned();
        let interface = name.as_ref().map(|name| interfaces.take_mapping(name));
        self.unused_keys.extend(interfaces.remaining_keys(&format!("{kind}.")));
        let (path, interface) = (format!("{kind}.{}", name?.escape_debug()), interface?);
        if let Some(key) = RESTRICTING_INTERFACE_KEYS.into_iter().find(|key| interface.get(key).is_some()) {
            let consequence = if kind == "ethernets" { "; the wired network uses DHCP" } else { "" };
            self.refuse(&path, &format!("Bramble does not support {key}{consequence}"));
            return None;
        }
        Some((path, interface))
    }

    /// Imports the first network that a node can join as the file describes it. Returns false if there is none.
    fn read_access_points(&mut self, access_points: YamlMapping) -> bool {
        let mut is_used = false;
        for (name, access_point) in access_points.0 {
            let ssid = decode_ssid(name);
            let subject = format!("Wi-Fi {ssid:?}");
            match read_wifi_password(access_point) {
                Err(reason) => self.refuse(&subject, &reason.to_string()),
                Ok(_) if self.values.ssid.is_some() => {
                    self.refuse(&subject, "a node has only one Wi-Fi network")
                }
                Ok(password) => {
                    (self.values.ssid, self.values.password) = (Some(ssid), Some(password));
                    is_used = true;
                }
            }
        }
        is_used
    }

    fn read_addresses(&mut self, path: &str, mut interface: YamlMapping) -> StaticAddresses {
        interface.take("renderer");
        // A node never waits for a certain interface.
        interface.take("optional");
        // A node has either DHCP or static addresses. If the file asks for both, its default route may come
        // from DHCP, so the addresses stay among the reported keys.
        let mut result = StaticAddresses::default();
        if interface.get("dhcp4").and_then(YamlNode::as_bool) != Some(true) {
            result.addresses = interface.take_texts("addresses");
        }
        let uses_dhcp = result.addresses.is_empty();
        interface.accept_bool("dhcp4", uses_dhcp);
        interface.accept_bool("dhcp6", uses_dhcp);
        interface.accept_bool("accept-ra", true);
        if !uses_dhcp {
            result
                .gateways
                .extend(["gateway4", "gateway6"].into_iter().filter_map(|key| interface.take_text(key)));
            for route in interface.take("routes").into_list() {
                match read_default_gateway(route) {
                    Some(gateway) => result.gateways.push(gateway),
                    None => self.unused_keys.push(format!("{path}.routes (all but plain default routes)")),
                }
            }
            let mut nameservers = interface.take_mapping("nameservers");
            result.dns = nameservers.take_texts("addresses");
            self.unused_keys.extend(nameservers.remaining_keys(&format!("{path}.nameservers.")));
        }
        self.unused_keys.extend(interface.remaining_keys(&format!("{path}.")));
        result
    }

    fn read_version_1(&mut self, config: &mut YamlMapping) {
        let entries = config.take("config").into_list().into_iter();
        let entries: Vec<YamlMapping> =
            entries.map(|entry| entry.into_mapping().unwrap_or_default()).collect();
        let is_physical =
            |entry: &&YamlMapping| entry.get("type").and_then(YamlNode::as_text) == Some("physical");
        let is_only = entries.iter().filter(is_physical).count() == 1;
        let mut result = StaticAddresses::default();
        let mut uses_dhcp = false;
        for (index, mut entry) in entries.into_iter().enumerate() {
            let path = format!("config[{index}]");
            let name = entry.take_text("name").unwrap_or_default();
            let is_wired =
                (is_only && !name.starts_with("wl")) || BUILT_IN_ETHERNET_NAMES.contains(&name.as_str());
            match entry.take_text("type").as_deref() {
                Some("physical") if is_wired => {
                    for subnet in entry.take("subnets").into_list() {
                        let mut subnet = subnet.into_mapping().unwrap_or_default();
                        let kind = subnet.get("type").and_then(YamlNode::as_text);
                        uses_dhcp |= matches!(kind, Some("dhcp" | "dhcp4"));
                        read_subnet(&mut subnet, &mut result);
                        self.unused_keys.extend(subnet.remaining_keys(&format!("{path}.subnets.")));
                    }
                }
                Some("nameserver") => result.dns.extend(entry.take_texts("address")),
                _ => {
                    self.unused_keys.push(path);
                    continue;
                }
            }
            self.unused_keys.extend(entry.remaining_keys(&format!("{path}.")));
        }
        if uses_dhcp && !std::mem::take(&mut result.addresses).is_empty() {
            self.unused_keys.push("static addresses beside DHCP".to_owned());
        }
        if result.addresses.is_empty() && !result.dns.is_empty() {
            self.unused_keys.push("name servers without a static address".to_owned());
        }
        self.values.wired_addresses = result;
    }
}

/// Takes the keys of a subnet of version 1 that `bramble.toml` can express.
fn read_subnet(subnet: &mut YamlMapping, result: &mut StaticAddresses) {
    // A subnet with another value is not brought up at boot.
    subnet.take_if("control", |control| ["auto", "hotplug"].contains(&control.as_text()?).then_some(()));
    if subnet.get("control").is_some() {
        return;
    }
    let is_static = subnet.take_if("type", |kind| match kind.as_text()? {
        "static" | "static6" => Some(true),
        "dhcp" | "dhcp4" | "dhcp6" | "ipv6_slaac" => Some(false),
        _ => None,
    });
    if is_static != Some(true) {
        return;
    }
    let Some(mut address) = subnet.take_text("address") else { return };
    if !address.contains('/') {
        let to_length = |mask: &YamlNode| {
            let mask = mask.as_text()?;
            mask.parse::<u8>().ok().or_else(|| ipnet::ip_mask_to_prefix(mask.parse::<IpAddr>().ok()?).ok())
        };
        if let Some(length) = subnet.take_if("netmask", to_length) {
            address = format!("{address}/{length}");
        }
    }
    result.addresses.push(address);
    result.gateways.extend(subnet.take_text("gateway"));
    result.dns.extend(subnet.take_texts("dns_nameservers"));
}

/// Returns the gateway if the route is a default route without further options.
fn read_default_gateway(route: YamlNode) -> Option<String> {
    let mut route = route.into_mapping()?;
    let is_default = ["default", "0.0.0.0/0", "::/0"].contains(&route.take_text("to")?.as_str());
    // A metric only orders routes, and a node has one interface with static routes.
    route.take("metric");
    route.take_text("via").filter(|_| is_default && route.0.is_empty())
}

#[derive(Debug, thiserror::Error)]
enum AccessPointError {
    #[error("a node only joins networks with WPA2 and a password")]
    NoWpa,
    #[error("Bramble does not support {0}")]
    UnknownKey(String),
    #[error("it has no password")]
    NoPassword,
}

/// Returns the password of an access point, or the reason why a node must not join it. Every unknown key
/// counts, because it may limit to which access points the node connects, or how.
fn read_wifi_password(access_point: YamlNode) -> Result<String, AccessPointError> {
    let mut access_point = access_point.into_mapping().unwrap_or_default();
    // A node also finds hidden networks.
    access_point.take("hidden");
    access_point.take_if("mode", |mode| (mode.as_text()? == "infrastructure").then_some(()));
    let mut auth = access_point.take_mapping("auth");
    if auth.take_text("key-management").is_some_and(|method| method != "psk") {
        return Err(AccessPointError::NoWpa);
    }
    let password = auth.take_text("password").or(access_point.take_text("password"));
    match [access_point.remaining_keys(""), auth.remaining_keys("auth.")].concat().first() {
        Some(key) => Err(AccessPointError::UnknownKey(key.clone())),
        None => password.ok_or(AccessPointError::NoPassword),
    }
}

/// Imager escapes each byte of an SSID as `\xHH`, which YAML reads as one character for each byte. A name
/// that was typed in is rarely valid UTF-8 when it is read like this.
fn decode_ssid(name: String) -> String {
    let bytes: Option<Vec<u8>> = name.chars().map(|c| u8::try_from(c).ok()).collect();
    bytes.and_then(|bytes| String::from_utf8(bytes).ok()).unwrap_or(name)
}
