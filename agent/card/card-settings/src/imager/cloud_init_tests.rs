use proptest::prelude::*;

use crate::{CardNodeSettings, HardwareDevice, decode_settings_file, import_imager_settings, parse_settings};

const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me@laptop";

/// Has the keys that Raspberry Pi Imager 2 writes.
const IMAGER_USER_DATA: &str = r#"#cloud-config
manage_resolv_conf: false

hostname: Pi-Kitchen
manage_etc_hosts: true
packages:
- avahi-daemon
apt:
  preserve_sources_list: true
  conf: |
    Acquire {
      Check-Date "false";
    };
timezone: Europe/Oslo
keyboard:
  model: pc105
  layout: "no"
user:
  name: kari
  shell: /bin/bash
  lock_passwd: false
  passwd: "$y$jB5$SECRET"
  ssh_authorized_keys:
    - "KEY"
  sudo: null
ssh_pwauth: false
rpi:
  interfaces:
    i2c: true
    spi: true
    onewire: true
runcmd:
  - [ systemctl, enable, --now, ssh ]
"#;

const IMAGER_NETWORK_CONFIG: &str = r#"network:
  version: 2
  ethernets:
    eth0:
      dhcp4: true
      dhcp6: true
      optional: true
  wifis:
    wlan0:
      dhcp4: true
      regulatory-domain: "NO"
      access-points:
        "Bl\xc3\xa5b\xc3\xa6r \"5\"":
          hidden: true
          password: "PSK"
      optional: true
"#;

/// Returns the imported settings and the report. `KEY` in a file is replaced by a valid key.
fn import(files: &[(&'static str, &str)]) -> (CardNodeSettings, String) {
    let files: Vec<_> = files.iter().map(|(name, text)| (*name, text.replace("KEY", SSH_KEY))).collect();
    let imported = import_imager_settings(&files, &|_| true);
    let parsed = parse_settings(&imported.settings, &|_| true);
    assert_eq!(parsed.problems, [], "{}", imported.settings);
    let report = imported.skipped.join("\n");
    assert!(!report.contains("SECRET"), "{report}");
    (parsed.settings, report)
}

fn import_user_data(lines: &str) -> (CardNodeSettings, String) {
    import(&[("user-data", &format!("#cloud-config\n{lines}\n"))])
}

fn import_network(lines: &str) -> (CardNodeSettings, String) {
    import(&[("network-config", &format!("version: 2\n{lines}\n"))])
}

fn import_access_points(access_points: &str) -> (CardNodeSettings, String) {
    import_network(&format!(
        "wifis: {{wlan0: {{regulatory-domain: NO, access-points: {{{access_points}}}}}}}"
    ))
}

#[test]
fn files_of_imager_are_imported() {
    let network_config = IMAGER_NETWORK_CONFIG.replace("PSK", &"ab".repeat(32));
    let (settings, report) = import(&[("user-data", IMAGER_USER_DATA), ("network-config", &network_config)]);
    assert_eq!(settings.hostname.as_deref(), Some("pi-kitchen"));
    assert_eq!(settings.timezone.as_deref(), Some("Europe/Oslo"));
    assert_eq!(settings.ssh_keys, [SSH_KEY]);
    assert_eq!(settings.hardware.devices(), [HardwareDevice::Spi, HardwareDevice::OneWire]);
    assert_eq!((settings.network, settings.console), (None, None));
    let wifi = settings.wifi.unwrap();
    assert_eq!((wifi.country.as_str(), wifi.ssid.as_str()), ("NO", "Blåbær \"5\""));
    assert_eq!(wifi.password, "ab".repeat(32));
    assert_eq!(report, "");
}

#[test]
fn user_and_keyboard_are_not_reported_but_a_missing_key_is() {
    let lines = "keyboard: {model: pc105, layout: fi}\nlocale: fi_FI.UTF-8\n\
                 user: {name: owner, shell: /bin/bash, lock_passwd: false, passwd: $y$jB5$SECRET, sudo: null}";
    assert_eq!(import_user_data(lines).1, "");
    assert!(import_user_data(&format!("{lines}\nssh_pwauth: true")).1.starts_with("SSH with a password"));
}

#[test]
fn settings_of_other_versions_of_imager_are_imported() {
    let (settings, report) = import_user_data(
        r#"hostname: pi
preserve_hostname: true
users:
- name: pam
  groups: users,adm,sudo
  passwd: $y$jB5$SECRET
  ssh_authorized_keys:
    - KEY
  sudo: ALL=(ALL) NOPASSWD:ALL
enable_ssh: true
runcmd:
  - [ sh, -c, "echo 'pam ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers.d/010_pam-nopasswd" ]
  - [ chmod, '0440', '/etc/sudoers.d/010_pam-nopasswd' ]
  - [ sh, -c, "echo 'pam ALL=(ALL) NOPASSWD:ALL' >'/etc/sudoers.d/010_pam-nopasswd'" ]
  - [ sh, -c, "chmod 0440 '/etc/sudoers.d/010_pam-nopasswd'" ]
  - [ rfkill, unblock, wifi ]
  - [ sh, -c, "for f in /var/lib/systemd/rfkill/*:wlan; do echo 0 > \"$f\"; done" ]"#,
    );
    assert_eq!(settings.hostname.as_deref(), Some("pi"));
    assert_eq!(settings.ssh_keys, [SSH_KEY]);
    assert_eq!(report, "");
}

#[test]
fn comments_of_keys_are_read_as_imager_writes_them() {
    for comment in [r" corp\jane@pc", r" corp\nina@pc", r#" Al's "old" key"#] {
        let (settings, report) = import_user_data(&format!("ssh_authorized_keys:\n  - \"KEY{comment}\""));
        assert_eq!(settings.ssh_keys, [format!("{SSH_KEY}{comment}")], "{report}");
    }
}

#[test]
fn key_that_yaml_reads_as_a_mapping_is_reported() {
    let (settings, report) = import_user_data("user:\n  ssh_authorized_keys:\n    - KEY: work");
    assert!(settings.ssh_keys.is_empty() && report.contains("user.ssh_authorized_keys"), "{report}");
}

#[test]
fn wifi_without_a_country_follows_the_rules_of_all_countries() {
    let (settings, report) = import_network("wifis: {wlan0: {access-points: {a: {password: SECRET123}}}}");
    assert_eq!(settings.wifi.unwrap().country, "00");
    assert!(report.contains("without a country"), "{report}");
}

#[test]
fn further_address_does_not_turn_off_dhcp() {
    for text in [
        "version: 2\nethernets: {eth0: {dhcp4: true, addresses: ['fd00::2/64']}}",
        "version: 1\nconfig: [{type: physical, subnets: [{type: dhcp}, {type: static, address: 10.0.1.2/24}]}]",
    ] {
        let (settings, report) = import(&[("network-config", text)]);
        assert!(settings.network.is_none() && report.contains("addresses"), "{text}: {report}");
    }
}

#[test]
fn file_saved_by_other_editors_gives_the_same_settings() {
    let text = format!("\u{feff}{}", IMAGER_USER_DATA.replace('\n', "\r\n"));
    for bytes in [
        text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.into_bytes(),
        IMAGER_USER_DATA.replace('\n', "\r").into_bytes(),
        format!("---\n{IMAGER_USER_DATA}").into_bytes(),
    ] {
        let decoded = decode_settings_file(bytes).unwrap();
        assert_eq!(import(&[("user-data", &decoded)]), import(&[("user-data", IMAGER_USER_DATA)]));
    }
}

#[test]
fn keys_of_administrators_are_imported() {
    for lines in [
        "ssh_authorized_keys: [KEY]",
        "users: [default, {name: a, groups: 'users, sudo', ssh-authorized-keys: [KEY]}]",
        "users: [{name: a, sudo: ['ALL=(ALL) NOPASSWD: ALL'], ssh_authorized_keys: KEY}]",
        "disable_root: false\nusers: [{name: root, ssh_authorized_keys: [KEY]}]",
        "ssh_authorized_keys: [KEY] # mine\nruncmd: [[rfkill, unblock, wifi]]",
    ] {
        assert_eq!(import_user_data(lines).0.ssh_keys, [SSH_KEY], "{lines}");
    }
}

#[test]
fn restricted_keys_do_not_become_keys_of_root() {
    let user = |settings: &str| format!("user: {{name: a, {settings}}}\nssh_authorized_keys: [KEY]");
    let file = |settings: &str| format!("ssh_authorized_keys: [KEY]\n{settings}");
    for (lines, reason) in [
        ("users: [{name: guest, ssh_authorized_keys: [KEY]}]".to_owned(), "not an administrator"),
        ("ssh_authorized_keys: ['from=\"10.0.0.1\" KEY']".to_owned(), "SSH key: ssh.keys: must be"),
        (user("sudo: null, groups: users"), "not an administrator"),
        (user("sudo: false"), "the setting sudo"),
        (user("sudo: 'ALL=(ALL) /bin/ls'"), "the setting sudo"),
        (user("shell: /usr/sbin/nologin"), "the setting shell"),
        (user("expiredate: 2030-01-01"), "the setting expiredate"),
        (user("inactive: true"), "the setting inactive"),
        (file("disable_root: true"), "disable_root"),
        (file("enable_ssh: false"), "enable_ssh"),
        (file("runcmd: [ufw enable]"), "(ufw)"),
        (file("runcmd: [[systemctl, disable, ssh]]"), "(ssh)"),
        (file("write_files: [{path: /etc/ssh/sshd_config.d/a.conf, content: SECRET}]"), "write_files"),
    ] {
        let (settings, report) = import_user_data(&lines);
        assert!(settings.ssh_keys.is_empty() && report.contains(reason), "{lines}: {report}");
    }
}

#[test]
fn other_settings_of_user_data_are_reported() {
    let (settings, report) = import_user_data(
        "fqdn: pi.example.org\npassword: SECRET\npackages: [vim]\nrpi: {interfaces: {serial: {hardware: true}}}",
    );
    assert_eq!((settings.hostname.as_deref(), settings.console), (Some("pi"), Some(false)));
    assert!(report.contains("fqdn, password, packages: "), "{report}");
}

#[test]
fn files_that_cannot_be_read_set_nothing() {
    for (name, text, expected) in [
        ("user-data", "#!/bin/sh\nhostname: pi\n", "not #cloud-config"),
        ("user-data", "#cloud-config\nhostname: pi\npassword: \"SECRET\n", "user-data: line "),
        ("user-data", "#cloud-config\nhostname: pi\nhostname: b\n", "line 3: a key is repeated"),
        ("user-data", "#cloud-config\nhostname: &a pi\nb: *a\n", "aliases"),
        ("user-data", "#cloud-config\nhostname: pi\n---\ndisable_root: true\n", "more than one document"),
        ("user-data", &format!("#cloud-config\na: {}{}\n", "[".repeat(50), "]".repeat(50)), "too deeply"),
        ("network-config", "network: {config: disabled}\n", "version must be"),
    ] {
        let (settings, report) = import(&[(name, text)]);
        assert!(settings == CardNodeSettings::default() && report.contains(expected), "{text}: {report}");
    }
    let only_comments = [("user-data", "#cloud-config\n# a\n"), ("network-config", "# a\n")];
    assert_eq!(import(&only_comments), (CardNodeSettings::default(), String::new()));
}

#[test]
fn handwritten_wifi_values_stay_text() {
    let (settings, report) = import_access_points("Käffchen: {password: 00123456}, b: {password: SECRET123}");
    let wifi = settings.wifi.unwrap();
    assert_eq!([wifi.country, wifi.ssid, wifi.password], ["NO", "Käffchen", "00123456"]);
    assert!(report.contains("\"b\" is refused: a node has only one"), "{report}");
}

#[test]
fn wifi_with_other_security_is_refused() {
    for access_point in [
        "{auth: {key-management: none}}",
        "{auth: {key-management: sae, password: SECRET123}}",
        "{auth: {key-management: eap, method: peap, password: SECRET123}}",
        "{password: SECRET123, bssid: '02:00:00:00:00:01'}",
        "{password: SECRET123, mode: ap}",
        "{}",
    ] {
        let (settings, report) = import_access_points(&format!("a: {access_point}"));
        assert!(settings.wifi.is_none() && report.contains("is refused"), "{access_point}: {report}");
    }
}

#[test]
fn static_addresses_of_both_versions_are_imported() {
    let expected = "[network]\naddress = '10.0.1.2/24'\ngateway = '10.0.1.1'\ndns = '10.0.1.9'";
    let expected = parse_settings(expected, &|_| true).settings.network.unwrap();
    let (settings, report) = import_network(
        "ethernets:\n  eth1: {dhcp4: true}\n  eth0:\n    dhcp4: no\n    mtu: 9000\n    addresses: [10.0.1.2/24]\n    \
         routes: [{to: default, via: 10.0.1.1}, {to: 10.9.0.0/16, via: 10.0.1.7}]\n    \
         nameservers: {addresses: [10.0.1.9], search: [lan]}\nvlans: {}",
    );
    assert_eq!(settings.network.as_ref(), Some(&expected));
    for key in ["ethernets.eth1", "eth0.routes", "nameservers.search", "eth0.mtu", "vlans"] {
        assert!(report.contains(key), "{key}: {report}");
    }
    let version_1 = "version: 1\nconfig:\n- type: physical\n  name: eth0\n  subnets:\n  \
                     - {type: static, address: 10.0.1.2, netmask: 255.255.255.0, gateway: 10.0.1.1}\n\
                     - {type: nameserver, address: [10.0.1.9]}\n";
    let (settings, report) = import(&[("network-config", version_1)]);
    assert_eq!((settings.network, report), (Some(expected), String::new()));
}

#[test]
fn static_address_does_not_move_to_another_interface() {
    let wifi = "wifis: {wlan0: {regulatory-domain: FI, access-points: {a: {password: SECRET123}}}}";
    let (settings, report) =
        import_network(&format!("ethernets: {{eth0: {{addresses: [10.0.1.2/24]}}}}\n{wifi}"));
    assert!(settings.wifi.is_some() && settings.network.is_none() && report.contains("10.0.1.2"), "{report}");
    let static_wifi = wifi.replace("FI,", "FI, addresses: [10.0.1.2/24],");
    assert!(import_network(&static_wifi).0.network.is_some());
    let (settings, report) = import_network(&static_wifi.replace("SECRET123", "short"));
    assert!(settings.network.is_none() && report.contains("10.0.1.2"), "{report}");
}

proptest! {
    #[test]
    fn any_text_gives_valid_settings(
        text in "(user: |users: |hostname: |version: [12]\n|wifis: |config: |[-\\[\\]{}:,\n \"a&*]|\\PC){0,30}"
    ) {
        import(&[("user-data", &format!("#cloud-config\n{text}")), ("network-config", &text)]);
    }
}
