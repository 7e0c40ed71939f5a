//! `[wifi]` and `[network]`.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::toml_reader::{Diagnostics, SettingValue, TableReader, reject_value};

/// The code of Linux for the Wi-Fi rules that are valid in every country.
pub const WORLD_REGULATORY_DOMAIN: &str = "00";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WifiSettings {
    /// The country whose channel rules apply, as two capital letters, or `00` for any country.
    pub country: String,
    pub ssid: String,
    /// The passphrase, or the key as 64 hexadecimal digits.
    pub password: String,
}

/// The static addresses of a node, which replace DHCP.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSettings {
    pub addresses: Vec<IpNet>,
    pub gateways: Vec<IpAddr>,
    pub dns: Vec<IpAddr>,
}

pub fn read_wifi(diagnostics: &mut Diagnostics<'_>, mut table: TableReader<'_, '_>) -> Option<WifiSettings> {
    let (country, ssid) = (table.read_string(diagnostics, "country"), table.read_string(diagnostics, "ssid"));
    let password =
        table.read_secret_string(diagnostics, "password").map(|password| diagnostics.record_secret(password));
    let required = [("country", &country), ("ssid", &ssid), ("password", &password)];
    for (key, value) in required {
        if value.is_none() && !table.has_key(key) {
            table.report_missing_key(diagnostics, key, "is missing: Wi-Fi needs country, ssid and password");
        }
    }
    table.report_unknown_keys(diagnostics);
    let country = country.and_then(|country| {
        let is_valid =
            country.value.len() == 2 && country.value.bytes().all(|byte| byte.is_ascii_uppercase());
        if is_valid || country.value == WORLD_REGULATORY_DOMAIN {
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

pub fn read_network(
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
