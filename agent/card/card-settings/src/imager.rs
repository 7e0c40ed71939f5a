//! Translates the settings that Raspberry Pi Imager writes onto a card into those of `bramble.toml`.
//!
//! Imager 1.x writes `firstrun.sh`, a shell script for Raspberry Pi OS. The script is never run: only the
//! values of the commands that Imager is known to write are read. `custom.toml` has the same settings in a
//! file that Raspberry Pi OS reads directly. Users create `wpa_supplicant.conf` themselves. `user-data` and
//! `network-config` are for cloud-init; Imager 2 writes them.
//!
//! Imager always asks for a user, a password and a keyboard layout. The password protects the console. A node has no
//! use for the user's name and the layout, and does not report them.

#[cfg(test)]
mod cloud_init_tests;
mod network_config;
mod user_data;
mod values;
mod yaml;

use toml::{Table, Value};

pub use values::ImagerSettings;
use values::ImagerValues;

/// Files whose settings can be imported. If several have the same setting, the first file in this order wins.
pub const IMAGER_FILES: [&str; 5] =
    ["custom.toml", "firstrun.sh", "wpa_supplicant.conf", "user-data", "network-config"];

/// Translates files, each a name of [`IMAGER_FILES`] with its text. `is_time_zone` tells whether a time zone
/// exists.
#[must_use]
pub fn import_imager_settings(
    files: &[(&str, String)],
    is_time_zone: &dyn Fn(&str) -> bool,
) -> ImagerSettings {
    let mut values = ImagerValues::default();
    for (name, text) in files {
        match *name {
            "custom.toml" => values.read_custom_toml(text),
            "firstrun.sh" => values.read_firstrun_script(text),
            "user-data" => user_data::read_user_data(text, &mut values),
            "network-config" => network_config::read_network_config(text, &mut values),
            _ => text.lines().for_each(|line| values.read_wpa_line(line.trim())),
        }
    }
    values.into_imager_settings(is_time_zone)
}

impl ImagerValues {
    fn read_custom_toml(&mut self, text: &str) {
        let document: Table = match text.parse() {
            Ok(document) => document,
            Err(error) => {
                self.errors.push(format!("custom.toml: {}", error.to_string().trim().replace('\n', " ")));
                return;
            }
        };
        let value = |section: &str, key: &str| document.get(section).and_then(|section| section.get(key));
        let string = |section, key| value(section, key).and_then(Value::as_str).map(str::to_owned);
        self.hostname = string("system", "hostname");
        self.ssh_password_login =
            value("ssh", "password_authentication").and_then(Value::as_bool) == Some(true);
        self.ssh_keys = match value("ssh", "authorized_keys") {
            Some(Value::Array(keys)) => keys.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
            Some(Value::String(key)) => vec![key.clone()],
            _ => Vec::new(),
        };
        self.user_password = string("user", "password").filter(|password| !password.is_empty());
        self.country = string("wlan", "country");
        self.ssid = string("wlan", "ssid");
        self.password = string("wlan", "password");
        self.timezone = string("locale", "timezone");
    }

    /// The script has each setting twice: for systems with Raspberry Pi's program `imager_custom`, and for
    /// older ones.
    fn read_firstrun_script(&mut self, text: &str) {
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.starts_with('/') && line.contains("/imager_custom ") {
                let Some(words) = split_shell_words(line) else {
                    self.errors.push(format!("firstrun.sh, line {}: unbalanced quotes", number + 1));
                    continue;
                };
                let words: Vec<&str> = words.iter().skip(1).map(String::as_str).collect();
                self.read_imager_custom_command(&words);
            } else if let Some(hash) = parse_password_command(line) {
                set_if_unset(&mut self.user_password, Some(&hash.as_str()));
            } else if let Some(name) = parse_echo_to_file(line, "/etc/hostname") {
                set_if_unset(&mut self.hostname, Some(&name.as_str()));
            } else if let Some(zone) = parse_echo_to_file(line, "/etc/timezone") {
                set_if_unset(&mut self.timezone, Some(&zone.as_str()));
            } else if let Some((_, rest)) = line.split_once("<(printf \"")
                && let Some((keys, _)) = rest.split_once("\")")
            {
                self.add_ssh_keys(keys.split("\\n"));
            } else {
                self.read_wpa_line(line);
            }
        }
    }

    /// Reads a command of the program `imager_custom`; `words` are its arguments.
    fn read_imager_custom_command(&mut self, words: &[&str]) {
        let Some((command, arguments)) = words.split_first() else { return };
        let values: Vec<&str> = arguments.iter().copied().filter(|word| !word.starts_with('-')).collect();
        match *command {
            "set_hostname" => set_if_unset(&mut self.hostname, values.first()),
            "set_timezone" => set_if_unset(&mut self.timezone, values.first()),
            "enable_ssh" => {
                self.ssh_password_login |= arguments.iter().any(|word| ["-p", "--pass-auth"].contains(word));
                self.add_ssh_keys(values.into_iter().flat_map(str::lines));
            }
            "set_wlan_country" => set_if_unset(&mut self.country, values.first()),
            // The SSID and the password may begin with a dash, so only the first words can be options.
            "set_wlan" => {
                let options = ["-h", "--hidden", "-p", "--plain"];
                let mut values = arguments.iter().skip_while(|word| options.contains(word));
                set_if_unset(&mut self.ssid, values.next());
                set_if_unset(&mut self.password, values.next());
                set_if_unset(&mut self.country, values.next());
            }
            _ => {}
        }
    }

    /// Reads a line of wpa_supplicant's configuration. If it has several networks, the first one is used.
    fn read_wpa_line(&mut self, line: &str) {
        let Some((key, value)) = line.split_once('=') else { return };
        let value = value.trim();
        let unquoted = value.strip_prefix('"').and_then(|value| value.strip_suffix('"')).unwrap_or(value);
        match key.trim() {
            "country" => set_if_unset(&mut self.country, Some(&unquoted)),
            "ssid" if unquoted.len() == value.len() => {
                let name = decode_hex_text(value.strip_prefix("hex:").unwrap_or(value));
                set_if_unset(&mut self.ssid, name.as_deref().as_ref());
            }
            "ssid" => set_if_unset(&mut self.ssid, Some(&unquoted)),
            "psk" => set_if_unset(&mut self.password, Some(&unquoted)),
            _ => {}
        }
    }
}

/// Sets a value that is not set yet.
fn set_if_unset(setting: &mut Option<String>, value: Option<&&str>) {
    let value = value.filter(|value| !value.is_empty());
    *setting = setting.take().or_else(|| value.map(|value| (*value).to_owned()));
}

/// Decodes text from hexadecimal digits. wpa_supplicant writes an SSID without quotes like this.
fn decode_hex_text(digits: &str) -> Option<String> {
    let bytes = digits.as_bytes().chunks(2).map(|pair| {
        let pair = std::str::from_utf8(pair).ok().filter(|pair| pair.len() == 2)?;
        u8::from_str_radix(pair, 16).ok()
    });
    String::from_utf8(bytes.collect::<Option<_>>()?).ok()
}

/// Returns HASH if the line is `/usr/lib/userconf-pi/userconf USER HASH` or `echo USER:HASH | chpasswd -e`.
fn parse_password_command(line: &str) -> Option<String> {
    let words = split_shell_words(line)?;
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["/usr/lib/userconf-pi/userconf", _, hash] => Some(hash.to_owned()),
        ["echo", account, "|", "chpasswd", "-e"] => Some(account.split_once(':')?.1.to_owned()),
        _ => None,
    }
}

/// Returns NAME if the line is `echo NAME >FILE`.
fn parse_echo_to_file(line: &str, file: &str) -> Option<String> {
    let command = line.strip_prefix("echo ")?.strip_suffix(file)?.trim_end().strip_suffix('>')?;
    split_shell_words(command)?.into_iter().next()
}

/// Splits a command into words. Some versions of Imager write a quote inside a quoted word as `\'`, which is
/// not valid in a shell.
fn split_shell_words(line: &str) -> Option<Vec<String>> {
    shlex::split(line).or_else(|| shlex::split(&line.replace("\\'", "'\\''")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_settings;

    const SSH_KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me@laptop";

    fn import_file(name: &'static str, text: &str) -> (crate::CardNodeSettings, Vec<String>) {
        let zone = |zone: &str| zone == "Europe/Helsinki";
        let imager_settings = import_imager_settings(&[(name, text.to_owned())], &zone);
        let parsed_settings = parse_settings(&imager_settings.settings, &zone);
        assert_eq!(parsed_settings.problems, [], "{}", imager_settings.settings);
        (parsed_settings.settings, imager_settings.skipped)
    }

    fn assert_imported_settings(settings: &crate::CardNodeSettings) {
        assert_eq!(settings.hostname.as_deref(), Some("pi-kitchen"));
        assert_eq!(settings.timezone.as_deref(), Some("Europe/Helsinki"));
        assert_eq!(settings.ssh_keys, [SSH_KEY]);
        let wifi = settings.wifi.as_ref().unwrap();
        assert_eq!((wifi.country.as_str(), wifi.ssid.as_str()), ("FI", "Bob's \"net\""));
        assert_eq!(wifi.password, "ab".repeat(32));
    }

    #[test]
    fn firstrun_script_with_imager_custom_is_read() {
        let psk = "ab".repeat(32);
        for ssid in ["Bob\\'s \"net\"", "Bob'\\''s \"net\"", "Bob'\"'\"'s \"net\""] {
            let text = format!(
                "#!/bin/bash\n\nset +e\n\nif [ -f /usr/lib/raspberrypi-sys-mods/imager_custom ]; then\n   \
                 /usr/lib/raspberrypi-sys-mods/imager_custom set_hostname Pi-Kitchen\nelse\n   \
                 echo other >/etc/hostname\nfi\n   \
                 /usr/lib/raspberrypi-sys-mods/imager_custom enable_ssh -k '{SSH_KEY}'\n   \
                 /usr/lib/userconf-pi/userconf 'pi' '$5$x$y'\n   \
                 /usr/lib/raspberrypi-sys-mods/imager_custom set_wlan -h '{ssid}' '{psk}' 'FI'\n   \
                 /usr/lib/raspberrypi-sys-mods/imager_custom set_keymap 'fi'\n   \
                 /usr/lib/raspberrypi-sys-mods/imager_custom set_timezone 'Europe/Helsinki'\n\
                 rm -f /boot/firstrun.sh\nexit 0\n"
            );
            let (settings, skipped) = import_file("firstrun.sh", &text);
            assert_imported_settings(&settings);
            assert_eq!(skipped, [""; 0]);
        }
    }

    #[test]
    fn firstrun_script_without_imager_custom_is_read() {
        let psk = "ab".repeat(32);
        let text = format!(
            "CURRENT_HOSTNAME=`cat /etc/hostname | tr -d \" \\t\\n\\r\"`\necho pi-kitchen >/etc/hostname\n\
             install -o \"$FIRSTUSER\" -m 600 <(printf \"{SSH_KEY}\\n\") \"$FIRSTUSERHOME/.ssh/authorized_keys\"\n\
             cat >/etc/wpa_supplicant/wpa_supplicant.conf <<'WPAEOF'\ncountry=FI\nap_scan=1\n\nnetwork={{\n\
             \tssid=\"Bob's \"net\"\"\n\tpsk={psk}\n}}\n\nWPAEOF\necho \"Europe/Helsinki\" >/etc/timezone\n\
             cat >/etc/default/keyboard <<'KBEOF'\nXKBLAYOUT=\"fi\"\nKBEOF\n"
        );
        let (settings, skipped) = import_file("firstrun.sh", &text);
        assert_imported_settings(&settings);
        assert_eq!(skipped, [""; 0]);
    }

    #[test]
    fn custom_toml_is_read() {
        let psk = "ab".repeat(32);
        let text = format!(
            "config_version = 1\n[system]\nhostname = \"pi-kitchen\"\n[user]\nname = \"pi\"\npassword = \"$5$x$y\"\n\
             [ssh]\nenabled = true\npassword_authentication = false\nauthorized_keys = [\"{SSH_KEY}\"]\n\
             [wlan]\nssid = 'Bob''s'\n"
        );
        let (settings, skipped) = import_file("custom.toml", &text);
        assert!(settings.hostname.is_none() && skipped[0].starts_with("custom.toml: "), "{skipped:?}");
        let text = text.replace("'Bob''s'", "\"Bob's \\\"net\\\"\"")
            + &format!("password = \"{psk}\"\ncountry = \"FI\"\n[locale]\ntimezone = \"Europe/Helsinki\"\n");
        let (settings, skipped) = import_file("custom.toml", &text);
        assert_imported_settings(&settings);
        assert_eq!(skipped, [""; 0]);
    }

    #[test]
    fn invalid_settings_are_skipped_with_a_reason() {
        let text = "[system]\nhostname = \"my_pi\"\n[ssh]\npassword_authentication = true\n\
                    [wlan]\nssid = \"Guests\"\ncountry = \"FI\"\n[locale]\ntimezone = \"Europe/Helsinki\"\n";
        let (settings, skipped) = import_file("custom.toml", text);
        assert_eq!(settings.timezone.as_deref(), Some("Europe/Helsinki"));
        assert!(settings.hostname.is_none() && settings.wifi.is_none());
        for (line, expected) in
            skipped.iter().zip(["hostname: ", "Wi-Fi \"Guests\": wifi.password", "SSH with a"])
        {
            assert!(line.starts_with(expected), "{skipped:?}");
        }
        assert_eq!(skipped.len(), 3, "{skipped:?}");
    }

    #[test]
    fn handwritten_wpa_supplicant_conf_is_read() {
        let text = "country=FI\nctrl_interface=DIR=/var/run/wpa_supplicant GROUP=netdev\r\nnetwork={\r\n \
                    ssid=\"Home\"\r\n    psk=\"a long phrase\"\r\n    key_mgmt=WPA-PSK\r\n}\n";
        let wifi = import_file("wpa_supplicant.conf", text).0.wifi.unwrap();
        assert_eq!((wifi.ssid.as_str(), wifi.password.as_str()), ("Home", "a long phrase"));
        for (ssid_value, expected) in [("4bc3a4666663", "Käffc"), ("hex:612262", "a\"b")] {
            let wifi =
                import_file("wpa_supplicant.conf", &text.replace("\"Home\"", ssid_value)).0.wifi.unwrap();
            assert_eq!(wifi.ssid, expected);
        }
    }

    #[test]
    fn password_is_imported_only_as_a_hash() {
        for (name, text) in [
            ("firstrun.sh", "   /usr/lib/userconf-pi/userconf 'pi' 'HASH'"),
            ("firstrun.sh", "   echo \"$FIRSTUSER:\"'HASH' | chpasswd -e"),
            ("custom.toml", "[user]\npassword = 'HASH'"),
            ("user-data", "#cloud-config\nuser: {name: pi, passwd: 'HASH'}"),
            (
                "user-data",
                "#cloud-config\nusers: [{name: a, passwd: $6$a$b}, {name: b, groups: sudo, passwd: 'HASH'}]",
            ),
        ] {
            let import = |hash| import_imager_settings(&[(name, text.replace("HASH", hash))], &|_| true);
            for hash in ["$y$jB5$a.b/$c", "$5$rounds=5000$salt$hash"] {
                assert_eq!(import(hash).password_hash.as_deref(), Some(hash), "{text}");
            }
            for password in ["hunter22", "$5$hunter22", "$5$a$hunter22:0", "$9$a$hunter22"] {
                let ImagerSettings { password_hash, skipped, .. } = import(password);
                assert_eq!((password_hash, skipped.len()), (None, 1), "{text}");
                assert!(!skipped[0].contains("hunter22"));
            }
        }
    }
}
