//! Collects the values of the imported files, and writes the valid ones as the text of a `bramble.toml`.

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use crate::parse_settings;
use crate::sections::network::WORLD_REGULATORY_DOMAIN;

/// The settings found in the files of [`IMAGER_FILES`](super::IMAGER_FILES).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagerSettings {
    /// Valid text of a `bramble.toml`.
    pub settings: String,
    /// Settings that cannot be used, each with the reason.
    pub skipped: Vec<String>,
    /// The user's password in the format of crypt(3). Only `/etc/shadow` stores it.
    #[serde(skip)]
    pub password_hash: Option<String>,
}

/// The values as the files have them, before validation.
#[derive(Debug, Default)]
pub struct ImagerValues {
    pub hostname: Option<String>,
    pub ssh_keys: Vec<String>,
    pub ssh_password_login: bool,
    pub user_password: Option<String>,
    pub country: Option<String>,
    pub ssid: Option<String>,
    pub password: Option<String>,
    pub timezone: Option<String>,
    pub disables_console: bool,
    pub spi: bool,
    pub one_wire: bool,
    pub wired_addresses: StaticAddresses,
    pub wifi_addresses: StaticAddresses,
    pub errors: Vec<String>,
}

/// The static configuration of one network interface.
#[derive(Debug, Default)]
pub struct StaticAddresses {
    pub addresses: Vec<String>,
    pub gateways: Vec<String>,
    pub dns: Vec<String>,
}

fn quote(text: &str) -> String {
    Value::String(text.to_owned()).to_string()
}

/// Accepts yescrypt, SHA-256, SHA-512 and bcrypt. With any other text in `/etc/shadow`, no password might log in.
fn is_password_hash(text: &str) -> bool {
    let is_field = |field: &&str| {
        !field.is_empty() && field.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./=".contains(&byte))
    };
    let fields: Vec<&str> = text.split('$').collect();
    matches!(fields[..], ["", "y" | "5" | "6" | "2a" | "2b" | "2y", _, _, ..])
        && fields[1..].iter().all(is_field)
}

fn quote_list(texts: &[String]) -> String {
    Value::from(texts.to_vec()).to_string()
}

impl ImagerValues {
    pub fn add_ssh_keys<'a>(&mut self, keys: impl Iterator<Item = &'a str>) {
        for key in keys.map(str::trim).filter(|key| !key.is_empty()) {
            if !self.ssh_keys.iter().any(|existing_key| existing_key == key) {
                self.ssh_keys.push(key.to_owned());
            }
        }
    }

    /// Reports the keys of a file that have no equivalent.
    pub fn report_unused_keys(&mut self, file: &str, keys: &[String]) {
        if !keys.is_empty() {
            self.errors.push(format!("{file}: {}: unsupported setting or value", keys.join(", ")));
        }
    }

    pub fn into_imager_settings(mut self, is_time_zone: &dyn Fn(&str) -> bool) -> ImagerSettings {
        let mut result = ImagerSettings {
            settings: String::new(),
            skipped: std::mem::take(&mut self.errors),
            password_hash: None,
        };
        result.password_hash = self.user_password.clone().filter(|password| is_password_hash(password));
        if self.user_password.is_some() && result.password_hash.is_none() {
            let note = "the user's password: it does not protect the screen, because it is not a hash from `openssl passwd -6`";
            result.skipped.push(note.to_owned());
        }
        if let Some(name) = &self.hostname {
            // Hostnames are case-insensitive, and `bramble.toml` accepts only lower case.
            let line = format!("hostname = {}\n", quote(&name.to_ascii_lowercase()));
            result.add_if_valid("hostname", &line, is_time_zone);
        }
        if let Some(name) = &self.timezone {
            result.add_if_valid("time zone", &format!("timezone = {}\n", quote(name)), is_time_zone);
        }
        if self.disables_console {
            result.settings += "console = false\n";
        }
        let has_keys = self.add_ssh_section(&mut result, is_time_zone);
        self.add_network_sections(&mut result, is_time_zone);
        let devices = [("spi = true\n", self.spi), ("one_wire = true\n", self.one_wire)];
        let devices: String = devices.into_iter().filter_map(|(line, is_on)| is_on.then_some(line)).collect();
        if !devices.is_empty() {
            result.settings += &format!("[hardware]\n{devices}");
        }
        if self.ssh_password_login && !has_keys {
            result.skipped.push(
                "SSH with a password: add your SSH key to bramble.toml, or use the node's own keyboard"
                    .to_owned(),
            );
        }
        result
    }

    /// Returns whether there is a valid key.
    fn add_ssh_section(&self, result: &mut ImagerSettings, is_time_zone: &dyn Fn(&str) -> bool) -> bool {
        let section = |keys: &[String]| format!("[ssh]\nkeys = {}\n", quote_list(keys));
        let mut keys = self.ssh_keys.clone();
        keys.retain(|key| result.validate("SSH key", &section(std::slice::from_ref(key)), is_time_zone));
        if !keys.is_empty() {
            result.settings += &section(&keys);
        }
        !keys.is_empty()
    }

    fn add_network_sections(&self, result: &mut ImagerSettings, is_time_zone: &dyn Fn(&str) -> bool) {
        let has_wifi = self.ssid.as_ref().is_some_and(|ssid| {
            let country = self.country.as_deref().unwrap_or(WORLD_REGULATORY_DOMAIN);
            let mut section = format!("[wifi]\nssid = {}\ncountry = {}\n", quote(ssid), quote(country));
            if let Some(password) = &self.password {
                section += &format!("password = {}\n", quote(password));
            }
            result.add_if_valid(&format!("Wi-Fi {ssid:?}"), &section, is_time_zone)
        });
        if has_wifi && self.country.is_none() {
            let note = "some Wi-Fi channels: without a country, the node follows the rules of all countries";
            result.skipped.push(note.to_owned());
        }
        // `[network]` is for Wi-Fi if there is a `[wifi]`, and otherwise for the cable.
        let (used, unused, reason) = if has_wifi {
            (&self.wifi_addresses, &self.wired_addresses, "with Wi-Fi, the wired network uses DHCP")
        } else {
            (&self.wired_addresses, &self.wifi_addresses, "its Wi-Fi network is not used")
        };
        if !unused.addresses.is_empty() {
            result.skipped.push(format!("static address {}: {reason}", quote_list(&unused.addresses)));
        }
        if !used.addresses.is_empty() {
            let [addresses, gateways, dns] =
                [&used.addresses, &used.gateways, &used.dns].map(|list| quote_list(list));
            let section = format!("[network]\naddress = {addresses}\ngateway = {gateways}\ndns = {dns}\n");
            result.add_if_valid("static address", &section, is_time_zone);
        }
    }
}

impl ImagerSettings {
    /// Keeps the settings of an earlier import that this one lacks. A user may write only a new key, or a power
    /// cut may leave only one of the files. A static address belongs to its network, so both are replaced together.
    pub fn complete_from(&mut self, earlier: &Self) {
        let parse = |text: &str| text.parse::<Table>().unwrap_or_default();
        let is_network = |key: &str| ["wifi", "network"].contains(&key);
        let mut table = parse(&self.settings);
        let mut kept = parse(&earlier.settings);
        let has_network = table.keys().any(|key| is_network(key));
        kept.retain(|key, _| if is_network(key) { !has_network } else { !table.contains_key(key) });
        if !kept.is_empty() {
            table.extend(kept);
            self.settings = table.to_string();
        }
    }

    pub fn remove_ssh_keys(&mut self) {
        let mut table = self.settings.parse::<Table>().unwrap_or_default();
        if table.remove("ssh").is_some() {
            self.settings = table.to_string();
        }
    }

    /// Returns whether a part of a `bramble.toml` is valid. If it is not, adds the reason to `skipped`.
    fn validate(&mut self, name: &str, part: &str, is_time_zone: &dyn Fn(&str) -> bool) -> bool {
        let problems = parse_settings(part, is_time_zone).problems;
        self.skipped
            .extend(problems.first().map(|problem| format!("{name}: {}: {}", problem.field, problem.what)));
        problems.is_empty()
    }

    fn add_if_valid(&mut self, name: &str, part: &str, is_time_zone: &dyn Fn(&str) -> bool) -> bool {
        let is_valid = self.validate(name, part, is_time_zone);
        if is_valid {
            self.settings += part;
        }
        is_valid
    }
}
