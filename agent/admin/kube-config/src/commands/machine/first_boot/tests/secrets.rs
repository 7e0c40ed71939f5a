//! Secrets leave the boot partition, and Imager's password protects the console.

use super::*;

const LOGIN_FILE: &str = "root/etc/bramble/console-password";
const USER_DATA: &str = "#cloud-config\nhostname: pi\nuser: {name: me, passwd: $5$salt$hash}\n";
const WIFI: &str = "[wifi]\ncountry = 'FI'\nssid = 'home'\npassword = 'correct horse'\n";

fn card_with_accounts(text: &str) -> FirstBootTestCard {
    let card = FirstBootTestCard::new(Some(text));
    card.write("root/etc/passwd", "root:x:0:0::/root:/bin/bash\n");
    card.write("root/etc/shadow", "root:!*::0:99999:7:::\n");
    card
}

fn correct_file(card: &FirstBootTestCard, mistake: &str, correction: &str) {
    card.write("boot/bramble.toml", &card.read_text("boot/bramble.toml").replace(mistake, correction));
    card.run_first_boot().unwrap();
}

#[test]
fn console_asks_only_for_a_password_that_imager_has_set() {
    let card = card_with_accounts("");
    card.join_cluster();
    card.assert_boot_writes_nothing();
    assert!(!card.exists(LOGIN_FILE));

    card.write("boot/user-data", USER_DATA);
    card.run_first_boot().unwrap();
    assert!(card.exists(LOGIN_FILE) && !card.exists("boot/user-data"));
    card.assert_boot_writes_nothing();

    // An update adds a user, and a later import has no password.
    card.write("root/etc/passwd", "root:x:0:0::/root:/bin/bash\nweb:x:9:9::/:/bin/bash\n");
    card.write("boot/user-data", "#cloud-config\nhostname: pi\n");
    card.run_first_boot().unwrap();
    assert_eq!(card.read_text("root/etc/shadow"), "root:$5$salt$hash::0:99999:7:::\nweb:!*::0:99999:7:::\n");

    fs::remove_file(card.0.path().join(LOGIN_FILE)).unwrap();
    card.assert_boot_writes_nothing();
}

#[test]
fn secrets_leave_a_file_with_a_mistake_and_apply_after_the_correction() {
    let card = card_with_accounts(&format!("role = 'wroker 10.0.0.1'\ntoken = 'ab12.cd34'\n{WIFI}"));
    card.write("boot/user-data", USER_DATA);
    for _ in 0..2 {
        assert!(card.run_first_boot().unwrap_err().to_string().contains("keeps them for the corrected file"));
        let text = card.read_text("boot/bramble.toml");
        assert!(!text.contains("cd34") && !text.contains("horse"), "{text}");
        assert!(card.exists(LOGIN_FILE) && !card.exists("boot/user-data"));
    }
    correct_file(&card, "wroker", "worker");
    assert_eq!(card.read_text("root/etc/hostname"), "pi\n");
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("correct horse"));
    assert!(card.read_text("root/var/lib/bramble-first-boot/setup.json").contains("ab12.cd34"));
    card.assert_boot_writes_nothing();
}

#[test]
fn secrets_leave_a_file_in_which_their_key_is_misspelt() {
    for (key, typed_key) in [("password", "pasword"), ("password", "Passwd"), ("[wifi]", "[Wi-Fi]")] {
        let card = card_with_accounts(&WIFI.replace(key, typed_key));
        assert!(card.run_first_boot().unwrap_err().to_string().contains("is not a valid key"));
        assert!(!card.read_text("boot/bramble.toml").contains("horse"), "{typed_key}");
        assert!(!card.exists("root/etc/bramble/wifi.conf"));
        correct_file(&card, typed_key, key);
        assert!(card.read_text("root/etc/bramble/wifi.conf").contains("correct horse"), "{typed_key}");
    }
}

#[test]
fn member_applies_the_new_password_of_a_corrected_file() {
    let card = card_with_accounts(WIFI);
    card.join_cluster();
    card.write("boot/bramble.toml", &WIFI.replace("horse", "zebra").replace("FI", "Finland"));
    card.run_first_boot().unwrap_err();
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("horse"));
    correct_file(&card, "Finland", "FI");
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("zebra"));
    card.assert_boot_writes_nothing();
}

#[test]
fn secrets_leave_invalid_toml_and_apply_after_the_correction() {
    let card = card_with_accounts(&format!("role = master\n{WIFI}"));
    for _ in 0..2 {
        card.run_first_boot().unwrap_err();
        assert!(!card.read_text("boot/bramble.toml").contains("horse"));
        assert!(!card.exists("root/etc/bramble/wifi.conf"));
    }
    correct_file(&card, "master", "'master'");
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("correct horse"));
}

#[test]
fn uncertain_secret_of_invalid_toml_has_to_be_typed_again() {
    for text in [WIFI.replace("horse'", "horse"), WIFI.replace("[wifi]", "wifi]")] {
        let card = card_with_accounts(&text);
        for _ in 0..2 {
            card.run_first_boot().unwrap_err();
            assert!(card.read_text("boot/bramble.toml").trim_end().ends_with("'home'\npassword ="), "{text}");
            assert!(!card.read_text("boot/bramble-errors.txt").contains("horse"));
            assert_eq!(card.read_text(&format!("root/{STATE_DIRECTORY}/editor-backups/bramble.toml")), text);
        }
    }
}

#[test]
fn secrets_leave_the_backups_of_editors() {
    let card = card_with_accounts("hostname = 'pi'\n");
    let backups = [
        ("bramble.toml~", WIFI.to_owned()),
        ("BRAMBLE.TOML.BAK", WIFI.replace("password", "pasword")),
        ("#bramble.toml#", WIFI.replace(']', "")),
        (".bramble.toml.swp", format!("b0VIM 9.0\0\0{WIFI}")),
    ];
    for (name, text) in &backups {
        card.write(&format!("boot/{name}"), text);
    }
    card.write("boot/notes.bak", WIFI);
    card.run_first_boot().unwrap();
    for (name, text) in &backups {
        assert!(!card.read_text(&format!("boot/{name}")).contains("horse"), "{name}");
        assert_eq!(card.read_text(&format!("root/{STATE_DIRECTORY}/editor-backups/{name}")), *text);
    }
    assert!(card.read_text("boot/bramble.toml~").contains("ssid = 'home'"));
    assert_eq!(card.read_text("boot/notes.bak"), WIFI);
    card.assert_boot_writes_nothing();
}
