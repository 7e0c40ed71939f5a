//! The owner edits the card of a node that is in a cluster.

use std::os::unix::fs::MetadataExt;

use super::*;

const KEYS_FILE: &str = "root/etc/ssh/authorized_keys/root";
const WIFI_FILE: &str = "root/etc/bramble/wifi.conf";
const NETWORK_FILE: &str = "root/etc/systemd/network/10-bramble.network";
const AGENT_FILE: &str = "root/etc/bramble/config.toml";
const ERRORS_FILE: &str = "boot/bramble-errors.txt";
const SETUP_FILE: &str = "root/var/lib/bramble-first-boot/setup.json";
const RECORD_FILE: &str = "root/var/lib/bramble-first-boot/access.json";

/// Returns a public key whose comment is the letter.
fn key(letter: char) -> String {
    format!(
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJ{letter} {letter}"
    )
}

fn settings(key_letters: &str, password: &str) -> String {
    let keys: Vec<String> = key_letters.chars().map(key).collect();
    format!(
        "hostname = 'node1'\nrole = 'master'\nconsole = false\n[ssh]\nkeys = {keys:?}\n\
         [wifi]\ncountry = 'FI'\nssid = 'home'\npassword = '{password}'\n"
    )
}

fn member_card(text: &str) -> FirstBootTestCard {
    let card = FirstBootTestCard::new(Some(text));
    card.join_cluster();
    card
}

impl FirstBootTestCard {
    pub(super) fn join_cluster(&self) {
        self.run_first_boot().unwrap();
        replace_file(&self.root_path().join(NODE_STATE_FILE), b"{}", 0o600).unwrap();
        self.remove(SETUP_FILE);
    }

    pub(super) fn write(&self, path: &str, text: &str) {
        replace_file(&self.0.path().join(path), text.as_bytes(), 0o600).unwrap();
    }

    fn remove(&self, path: &str) {
        fs::remove_file(self.0.path().join(path)).unwrap();
    }

    fn boot_with(&self, text: &str) {
        self.write("boot/bramble.toml", text);
        assert_eq!(self.run_first_boot().unwrap(), None);
    }

    fn key_letters(&self) -> String {
        self.read_text(KEYS_FILE).lines().filter_map(|line| line.chars().last()).collect()
    }

    pub(super) fn assert_boot_writes_nothing(&self) {
        fn list_files(directory: &Path, files: &mut BTreeMap<PathBuf, (u64, i64, i64)>) {
            for entry in fs::read_dir(directory).unwrap().map(Result::unwrap) {
                let metadata = entry.metadata().unwrap();
                files.insert(entry.path(), (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()));
                if metadata.is_dir() {
                    list_files(&entry.path(), files);
                }
            }
        }
        let (mut before, mut after) = (BTreeMap::new(), BTreeMap::new());
        list_files(self.0.path(), &mut before);
        self.run_first_boot().unwrap();
        list_files(self.0.path(), &mut after);
        assert_eq!(before, after);
    }
}

#[test]
fn new_key_password_and_console_are_applied_without_a_new_setup() {
    let card = member_card(&settings("a", "old password"));
    card.boot_with(&settings("b", "new password").replace("false", "true"));
    assert_eq!(card.key_letters(), "b");
    assert!(card.read_text(WIFI_FILE).contains("new password") && !card.read_text(WIFI_FILE).contains("SAE"));
    assert!(!card.read_text("boot/bramble.toml").contains("new password"));
    assert!(!card.exists("root/etc/bramble/no-console") && !card.exists(ERRORS_FILE));
    card.assert_boot_writes_nothing();
    // After `disable-node`, the edit must not bring the role back.
    card.remove(&format!("root/{NODE_STATE_FILE}"));
    card.assert_boot_writes_nothing();
    assert!(!card.exists(SETUP_FILE));
}

#[test]
fn changes_on_the_node_stay_until_the_same_setting_is_edited() {
    let card = member_card(&settings("abc", "old password"));
    card.write(KEYS_FILE, &format!("from=\"10.0.0.1\" {}\n{}\n{}", key('a'), key('b'), key('x')));
    card.write(WIFI_FILE, "by hand");
    card.assert_boot_writes_nothing();
    card.boot_with(&settings("bcd", ""));
    assert_eq!((card.key_letters().as_str(), card.read_text(WIFI_FILE).as_str()), ("bxd", "by hand"));
    card.boot_with(&settings("", "old password"));
    assert_eq!(card.key_letters(), "x");
    assert!(card.read_text(WIFI_FILE).contains("old password"));
    apply_card_settings(&card.boot_path(), &card.root_path(), true).unwrap();
    assert_eq!(card.key_letters(), "x");
}

#[test]
fn removed_sections_turn_off_ssh_and_wifi_but_an_empty_file_does_not() {
    let card = member_card(&settings("a", "old password"));
    card.boot_with("");
    assert!(card.exists(KEYS_FILE) && card.exists(WIFI_FILE));
    card.boot_with("hostname = 'node1'\nrole = 'master'\n");
    assert!(!card.exists(KEYS_FILE) && !card.exists(WIFI_FILE));
}

#[test]
fn mistake_keeps_the_working_settings_and_the_stored_password() {
    let card = member_card(&settings("a", "old password"));
    let good_text = card.read_text("boot/bramble.toml");
    let renamed = settings("b", "old password").replace("node1", "node2").replace("[ssh]", "[shh]");
    let with_broken_key = settings("b", "short").replace("keys = [", "keys = ['ssh-rsa', ");
    for (text, keys) in [
        (settings("b", "new password").replace("[ssh]", "[ssh"), "a"),
        (renamed, "a"),
        (with_broken_key, "ab"),
        (settings("b", "short").replace("console = false", ""), "b"),
    ] {
        card.write("boot/bramble.toml", &text);
        card.run_first_boot().unwrap_err();
        assert!(card.read_text(ERRORS_FILE).contains("has mistakes"));
        assert_eq!(card.key_letters(), keys, "{text}");
        assert!(
            card.read_text(WIFI_FILE).contains("old password") && card.exists("root/etc/bramble/no-console")
        );
        assert_eq!(card.read_text("root/etc/hostname"), "node1\n");
    }
    card.boot_with(&good_text);
    assert!(card.read_text(WIFI_FILE).contains("old password") && !card.exists(ERRORS_FILE));
}

#[test]
fn mistake_moves_no_static_address_between_the_cable_and_the_wifi() {
    let (network, wifi) = (
        "[network]\naddress = '192.168.1.7/24'\n",
        "country = 'FI'\nssid = 'home'\npassword = 'a password'\n",
    );
    let new_card = FirstBootTestCard::new(Some(&format!("{network}[wlan]\n{wifi}")));
    new_card.run_first_boot().unwrap_err();
    assert!(!new_card.exists(NETWORK_FILE));

    let card = member_card(network);
    card.write("boot/bramble.toml", &format!("{}[wifi]\n{wifi}", network.replace("/24", "/99")));
    card.run_first_boot().unwrap_err();
    assert!(card.read_text(NETWORK_FILE).contains("eth*") && !card.exists(WIFI_FILE));
}

#[test]
fn broken_key_removes_no_key_of_the_image() {
    let card = FirstBootTestCard::new(Some("role = 'master'\n"));
    card.write("root/usr/share/bramble/defaults.toml", &format!("[ssh]\nkeys = ['{}']\n", key('a')));
    card.join_cluster();
    card.write("boot/bramble.toml", &format!("role = 'master'\n[ssh]\nkeys = ['ssh-rsa', '{}']\n", key('b')));
    card.run_first_boot().unwrap_err();
    assert_eq!(card.key_letters(), "ab");
}

#[test]
fn only_the_own_file_is_checked_with_the_stored_password() {
    let card = member_card(&settings("a", "old password"));
    card.write("copy.toml", &card.read_text("boot/bramble.toml"));
    let check =
        |path: &str| check_settings_file(&card.0.path().join(path), &card.boot_path(), &card.root_path());
    check("boot/bramble.toml").unwrap();
    assert!(check("copy.toml").unwrap_err().to_string().contains("wifi.password"));
}

#[test]
fn other_changes_are_named_and_do_not_delay_a_new_key() {
    let card = member_card(&settings("a", "old password"));
    card.boot_with(&settings("b", "").replace("node1", "node2").replace("master", "worker 10.0.0.2"));
    assert_eq!((card.key_letters().as_str(), card.read_text("root/etc/hostname").as_str()), ("b", "node1\n"));
    assert!(card.read_text(ERRORS_FILE).contains("cluster: hostname, role\r\n"));
    assert!(!card.exists(SETUP_FILE));
    card.assert_boot_writes_nothing();
    card.boot_with(&settings("b", ""));
    assert!(!card.exists(ERRORS_FILE));
}

#[test]
fn agent_follows_the_static_address_unless_it_has_its_own() {
    let with_address = |address: &str| format!("[network]\naddress = '{address}/24'\n");
    let card = member_card("# DHCP\n");
    card.write(AGENT_FILE, "status_port = 80 # mine\n[labels]\n");
    for address in ["10.0.0.2", "10.0.1.2"] {
        card.boot_with(&with_address(address));
        assert!(card.read_text(NETWORK_FILE).contains(address));
        assert_eq!(
            card.read_text(AGENT_FILE),
            format!("status_port = 80 # mine\naddress = \"{address}\"\n[labels]\n")
        );
    }
    card.boot_with("# DHCP\n");
    assert!(!card.exists(NETWORK_FILE) && !card.read_text(AGENT_FILE).contains("address"));
    card.write(AGENT_FILE, "address = '100.64.0.1'\n");
    card.boot_with(&with_address("10.0.0.2"));
    assert_eq!(card.read_text(AGENT_FILE), "address = '100.64.0.1'\n");
}

#[test]
fn interrupted_change_is_completed_or_undone() {
    // A directory in place of a temporary file stops the boot at that write, as a power cut does.
    let temporary_files = [
        "etc/ssh/authorized_keys/.root.new",
        "etc/bramble/.wifi.conf.new",
        "var/lib/bramble-first-boot/.access.json.new",
        "var/lib/bramble-first-boot/.secrets.json.new",
        "var/lib/bramble-first-boot/.applied.toml.new",
    ];
    for temporary_file in temporary_files {
        for (letter, password) in [("b", "new password"), ("a", "old password")] {
            let card = member_card(&settings("a", "old password"));
            let obstacle = card.root_path().join(temporary_file);
            fs::create_dir(&obstacle).unwrap();
            card.write("boot/bramble.toml", &settings("b", "new password"));
            card.run_first_boot().expect_err(temporary_file);
            assert!(card.read_text("boot/bramble.toml").contains("new password"), "{temporary_file}");
            fs::remove_dir(&obstacle).unwrap();
            card.boot_with(&settings(letter, password));
            assert_eq!(card.key_letters(), letter, "{temporary_file}");
            assert!(card.read_text(WIFI_FILE).contains(password), "{temporary_file}");
            card.assert_boot_writes_nothing();
        }
    }
}

#[test]
fn edits_that_the_record_lists_as_ignored_wait_for_the_next_edit() {
    let old_edit = "hostname = 'node1'\nrole = 'master'\n[network]\naddress = '10.0.0.2/24'\n";
    let read_record = |card: &FirstBootTestCard| -> serde_json::Value {
        serde_json::from_str(&card.read_text(RECORD_FILE)).unwrap()
    };
    let updated_card = || {
        let card = member_card(&settings("a", "old password"));
        let mut record = read_record(&card);
        record["ignored"] = read_record(&member_card(old_edit))["applied"].take();
        card.write(RECORD_FILE, &record.to_string());
        card.boot_with(old_edit);
        card.assert_boot_writes_nothing();
        assert!(card.key_letters() == "a" && card.exists(WIFI_FILE) && !card.exists(NETWORK_FILE));
        card
    };
    let card = updated_card();
    card.boot_with(&format!("{old_edit}[ssh]\nkeys = ['{}']\n", key('b')));
    assert!(card.key_letters() == "b" && card.exists(NETWORK_FILE) && !card.exists(ERRORS_FILE));

    let card = updated_card();
    apply_card_settings(&card.boot_path(), &card.root_path(), true).unwrap();
    card.assert_boot_writes_nothing();
    assert!(!card.exists(KEYS_FILE) && card.exists(NETWORK_FILE) && !card.exists(ERRORS_FILE));

    // The owner undoes the edit, and later makes it again.
    let card = updated_card();
    card.boot_with(&settings("a", ""));
    assert!(!card.exists(ERRORS_FILE));
    card.boot_with(old_edit);
    assert!(card.exists(NETWORK_FILE));
}

#[test]
fn update_without_the_defaults_of_a_layer_keeps_the_access() {
    let card = FirstBootTestCard::new(Some(""));
    let defaults = format!("root/{DEFAULT_SETTINGS_FILE}");
    card.write(&defaults, &settings("a", "old password"));
    card.join_cluster();
    card.remove(&defaults);
    card.assert_boot_writes_nothing();
    assert!(card.key_letters() == "a" && card.exists(WIFI_FILE));
}

#[test]
fn files_of_imager_replace_only_what_they_set() {
    let user_data = |letter| format!("#cloud-config\nssh_authorized_keys: ['{}']\n", key(letter));
    let wifi = |password: &str| format!("country=FI\nssid=\"home\"\npsk=\"{password}\"\n");
    let card = FirstBootTestCard::new(Some("# Nothing is set.\n"));
    card.write(
        "boot/user-data",
        &(user_data('a') + "hostname: pi\nkeyboard: {layout: fi}\nuser: {name: me}\n"),
    );
    card.write("boot/wpa_supplicant.conf", &wifi("old password"));
    card.join_cluster();
    assert!(!card.exists(ERRORS_FILE));
    card.write("boot/user-data", &user_data('b'));
    card.run_first_boot().unwrap();
    assert!(card.key_letters() == "b" && card.read_text(WIFI_FILE).contains("old password"));
    card.write("boot/wpa_supplicant.conf", &wifi("new password"));
    card.run_first_boot().unwrap();
    assert!(card.key_letters() == "b" && card.read_text(WIFI_FILE).contains("new password"));
    assert!(!card.exists("boot/wpa_supplicant.conf") && !card.exists(ERRORS_FILE));
    card.assert_boot_writes_nothing();

    card.boot_with(&format!("ssh.keys = ['{}']\n", key('c')));
    card.write("boot/user-data", &user_data('d'));
    card.run_first_boot().unwrap();
    assert!(card.key_letters() == "c" && card.read_text(ERRORS_FILE).contains("SSH keys: bramble.toml"));
    card.boot_with("# Nothing is set.\n");
    assert!(!card.exists(KEYS_FILE), "a replaced key does not return");
    let hostname = apply_card_settings(&card.boot_path(), &card.root_path(), true).unwrap();
    assert_eq!(hostname.as_deref(), Some("pi"));
}
