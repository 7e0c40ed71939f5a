//! Reads cloud-init's `user-data`.
//!
//! A node has only the login `root`. Therefore an SSH key is imported only if the file gives its owner full
//! control, and has no restriction of access that would be lost.

use super::values::ImagerValues;
use super::yaml::{YamlMapping, YamlNode, parse_mapping};

const FILE: &str = "user-data";
/// A node has one keyboard layout, one language and no package manager. None of these keys restricts access.
const NEEDLESS_KEYS: [&str; 4] = ["keyboard", "locale", "package_update", "package_upgrade"];
/// Keys of a user that do not limit what the user may do.
const HARMLESS_USER_KEYS: [&str; 10] = [
    "gecos",
    "homedir",
    "uid",
    "primary_group",
    "create_groups",
    "no_user_group",
    "no_create_home",
    "no_log_init",
    "lock_passwd",
    "system",
];
const ADMINISTRATOR_GROUPS: [&str; 3] = ["sudo", "admin", "wheel"];
const INTERACTIVE_SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "zsh", "fish"];
/// A node starts SSH if it has a key, and does not block Wi-Fi.
const NEEDLESS_COMMANDS: [&str; 5] = [
    "systemctl enable --now ssh",
    "systemctl enable ssh",
    "systemctl start ssh",
    "rfkill unblock wifi",
    r#"sh -c for f in /var/lib/systemd/rfkill/*:wlan; do echo 0 > "$f"; done"#,
];
/// Commands and files with one of these words probably restrict who can log in.
const ACCESS_CONTROL_WORDS: [&str; 12] = [
    "ssh",
    "sshd",
    "pam",
    "deny",
    "ufw",
    "iptables",
    "ip6tables",
    "nft",
    "nftables",
    "firewall",
    "firewalld",
    "fail2ban",
];

pub fn read_user_data(text: &str, values: &mut ImagerValues) {
    if text.trim().is_empty() {
        return;
    }
    let first_line = text.split(['\r', '\n']).map(str::trim).find(|line| !["", "---"].contains(line));
    if first_line != Some("#cloud-config") {
        values.errors.push(format!("{FILE}: its first line is not #cloud-config; scripts are not run"));
        return;
    }
    let mut config = match parse_mapping(&requote_ssh_keys(text)) {
        Ok(config) => config,
        Err(error) => return values.errors.push(format!("{FILE}: {error}")),
    };
    let mut unused_keys = Vec::new();
    read_hostname(&mut config, values);
    values.timezone = values.timezone.take().or(config.take_text("timezone"));
    config.0.retain(|(key, _)| !NEEDLESS_KEYS.contains(&key.as_str()));
    read_interfaces(config.take_mapping("rpi"), values, &mut unused_keys);
    remove_defaults(&mut config);
    read_logins(&mut config, values, &mut unused_keys);
    unused_keys.extend(config.remaining_keys(""));
    values.report_unused_keys(FILE, &unused_keys);
}

/// Imager puts SSH keys in double quotes without escaping them, and a key from Windows can end in
/// `domain\user@host`. In single quotes, YAML has no escapes.
fn requote_ssh_keys(text: &str) -> String {
    let requote = |line: &str| {
        let (start, key) = line.trim_end().strip_suffix('"')?.split_once('"')?;
        let is_key =
            start.trim() == "-" && ["ssh-", "ecdsa-", "sk-"].iter().any(|kind| key.starts_with(kind));
        is_key.then(|| format!("{start}'{}'\n", key.replace('\'', "''")))
    };
    text.split_inclusive('\n').map(|line| requote(line).unwrap_or_else(|| line.to_owned())).collect()
}

fn read_hostname(config: &mut YamlMapping, values: &mut ImagerValues) {
    // A new node has no name to preserve. Imager 2.0.2 writes this setting beside the name that the user chose.
    config.take_bool("preserve_hostname");
    // A node has no domain, so `fqdn` stays among the reported keys.
    let name = config.take_text("hostname").or_else(|| config.get("fqdn")?.as_text().map(str::to_owned));
    let Some(name) = name.filter(|_| values.hostname.is_none()) else { return };
    let (label, domain) = name.split_once('.').unwrap_or((&name, ""));
    if !domain.is_empty() {
        values.errors.push(format!("{FILE}: the domain {domain:?}: the name of a node has no domain"));
    }
    values.hostname = Some(label.to_owned());
}

/// Removes the settings that ask for what a node does anyway.
fn remove_defaults(config: &mut YamlMapping) {
    config.accept_bool("manage_etc_hosts", true);
    config.accept_bool("manage_resolv_conf", false);
    config.accept_bool("disable_root", false);
    // A node answers mDNS without Avahi.
    config.take_if("packages", |packages| (packages.all_texts() == ["avahi-daemon"]).then_some(()));
    // Imager configures APT only to install Avahi.
    config.take_if("apt", |apt| {
        let mut apt = apt.clone().into_mapping()?;
        apt.accept_bool("preserve_sources_list", true);
        let options: String = apt.take_text("conf")?.split_whitespace().collect();
        (apt.0.is_empty() && options == r#"Acquire{Check-Date"false";};"#).then_some(())
    });
    // SSH runs if there is a key.
    config.accept_bool("enable_ssh", true);
    let mut commands = config.take("runcmd").into_list();
    commands.retain(|command| !is_needless_command(&command.all_texts().join(" ")));
    if !commands.is_empty() {
        config.0.push(("runcmd".to_owned(), YamlNode::List(commands)));
    }
}

/// Whether a command is one with which Imager turns on SSH, Wi-Fi or `sudo` without a password.
fn is_needless_command(line: &str) -> bool {
    // The versions of Imager differ in which commands they give to a shell, and in which words they quote.
    let command = line.strip_prefix("sh -c ").unwrap_or(line).replace('\'', "");
    let sudoers_path = command.rsplit([' ', '>']).next().unwrap_or_default();
    let user =
        sudoers_path.strip_prefix("/etc/sudoers.d/010_").and_then(|name| name.strip_suffix("-nopasswd"));
    NEEDLESS_COMMANDS.contains(&line)
        || user.is_some_and(|user| {
            command == format!("chmod 0440 {sudoers_path}")
                || command == format!("echo {user} ALL=(ALL) NOPASSWD:ALL >{sudoers_path}")
        })
}

/// Reads the settings of cloud-init's module for the Raspberry Pi.
fn read_interfaces(mut rpi: YamlMapping, values: &mut ImagerValues, unused_keys: &mut Vec<String>) {
    let mut interfaces = rpi.take_mapping("interfaces");
    values.spi = interfaces.take_bool("spi") == Some(true);
    values.one_wire = interfaces.take_bool("onewire") == Some(true);
    interfaces.accept_bool("i2c", true);
    let has_serial_console = interfaces.take_if("serial", |serial| match serial {
        YamlNode::Mapping(serial) => Some(serial.get("console").and_then(YamlNode::as_bool) == Some(true)),
        _ => serial.as_bool(),
    });
    if has_serial_console == Some(false) {
        values.disables_console = true;
        values.errors.push(format!(
            "{FILE}: rpi.interfaces.serial: the shell is off on the screen too, and the kernel still prints to \
             the serial line"
        ));
    }
    rpi.accept_bool("enable_usb_gadget", false);
    unused_keys.extend(interfaces.remaining_keys("rpi.interfaces."));
    unused_keys.extend(rpi.remaining_keys("rpi."));
}

fn read_logins(config: &mut YamlMapping, values: &mut ImagerValues, unused_keys: &mut Vec<String>) {
    values.ssh_password_login |= config.take_bool("ssh_pwauth") == Some(true);
    let mut default_user = CloudUser::read(config.take("user"), true, unused_keys);
    default_user.keys.extend(config.take_texts("ssh_authorized_keys"));
    let mut users = vec![default_user];
    for entry in config.take("users").into_list() {
        if entry.as_text() != Some("default") {
            users.push(CloudUser::read(entry, false, unused_keys));
        }
    }
    // The password of an administrator is preferred, because it opens a shell of root.
    let owner =
        users.iter().filter(|user| user.password.is_some()).min_by_key(|user| user.restriction.is_some());
    values.user_password = values.user_password.take().or(owner.and_then(|user| user.password.clone()));
    let file_restriction = find_access_restriction(config);
    for user in users {
        let restriction = user.restriction.as_ref().or(file_restriction.as_ref());
        match restriction.filter(|_| !user.keys.is_empty()) {
            Some(reason) => values.errors.push(format!(
                "{FILE}: the SSH keys of {} are refused, because they would log in as root, and {reason}; to \
                 allow this, add them to bramble.toml",
                user.name.as_ref().map_or_else(|| "the default user".to_owned(), |name| format!("{name:?}")),
            )),
            None => values.add_ssh_keys(user.keys.iter().map(String::as_str)),
        }
    }
}

/// Describes a setting that limits access to the whole machine, and that a node cannot follow.
fn find_access_restriction(config: &YamlMapping) -> Option<String> {
    // Keys with a harmless value were already removed from `config`, so each remaining key is a restriction.
    let keys = ["disable_root", "enable_ssh", "system_info"];
    if let Some(key) = keys.into_iter().find(|key| config.get(key).is_some()) {
        return Some(format!("the file has {key}"));
    }
    ["bootcmd", "runcmd", "write_files"].into_iter().find_map(|key| {
        let texts = config.get(key)?.all_texts();
        let mut words = texts.into_iter().flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric()));
        let word = words.find(|word| ACCESS_CONTROL_WORDS.contains(word))?;
        Some(format!("{key}, which is not applied, may restrict access ({word})"))
    })
}

/// The value of `user`, or an entry of `users`.
struct CloudUser {
    name: Option<String>,
    keys: Vec<String>,
    password: Option<String>,
    /// Why the user must not become root.
    restriction: Option<String>,
}

impl CloudUser {
    /// The default user is an administrator unless the file says otherwise.
    fn read(entry: YamlNode, is_default: bool, unused_keys: &mut Vec<String>) -> Self {
        let mut user = match entry {
            YamlNode::Mapping(user) => user,
            other => YamlMapping(vec![("name".to_owned(), other)]),
        };
        // Older versions of cloud-init spell the keys with hyphens.
        user.0.iter_mut().for_each(|(key, _)| *key = key.replace('-', "_"));
        let name = user.take("name").as_text().map(str::to_owned);
        let keys = user.take_texts("ssh_authorized_keys");
        let passwords = ["hashed_passwd", "passwd", "plain_text_passwd"].map(|key| user.take(key));
        let password =
            passwords.iter().filter_map(YamlNode::as_text).find(|text| !text.is_empty()).map(str::to_owned);
        if user.take("ssh_import_id") != YamlNode::Null {
            unused_keys.push("ssh_import_id".to_owned());
        }
        let has_administrator_group = user.take_if("groups", |groups| {
            let mut names = groups.all_texts().into_iter().flat_map(|names| names.split(','));
            Some(names.any(|name| ADMINISTRATOR_GROUPS.contains(&name.trim())))
        });
        // `sudo: null` adds no rule, so the groups decide. Other values stay and count as a restriction.
        let has_full_sudo = user.take_if("sudo", |rules| {
            let rules = rules.all_texts();
            rules.iter().all(|rule| allows_all_commands(rule)).then_some(!rules.is_empty())
        });
        user.take_if("shell", |shell| {
            INTERACTIVE_SHELLS.contains(&shell.as_text()?.rsplit('/').next()?).then_some(())
        });
        user.accept_bool("inactive", false);
        user.accept_bool("ssh_redirect_user", false);
        user.0.retain(|(key, _)| !HARMLESS_USER_KEYS.contains(&key.as_str()));
        // The default user inherits a rule for sudo and the group `sudo`. The file can replace each.
        let is_administrator = name.as_deref() == Some("root")
            || has_full_sudo.unwrap_or(is_default)
            || has_administrator_group.unwrap_or(is_default);
        if keys.is_empty() {
            // A user without SSH keys causes no refusal that would name the remaining settings, so they are reported as
            // unused.
            unused_keys.extend(user.remaining_keys(if is_default { "user." } else { "users." }));
        }
        let restriction = match user.remaining_keys("").first() {
            Some(key) => Some(format!("the user has the setting {key}")),
            None => (!is_administrator).then(|| "the user is not an administrator".to_owned()),
        };
        Self { name, keys, password, restriction }
    }
}

/// Whether a rule of sudo allows every command as every user.
fn allows_all_commands(rule: &str) -> bool {
    let rule = rule.replace(' ', "").replace("NOPASSWD:", "");
    ["ALL=(ALL)ALL", "ALL=(ALL:ALL)ALL"].contains(&rule.as_str())
}
