mod edited_card;
mod secrets;

use std::fs;
use std::path::Path;

use super::plan::{FirstBootPlan, plan_first_boot};
use super::*;

const NODE_STATE_FILE: &str = "var/lib/bramble/node.json";
const FILE_WITH_ALL_SETTINGS: &str = include_str!("../../../../../../card/card-settings/src/good.toml");

fn parse_text(text: &str) -> ParsedSettings {
    card_settings::parse_settings(text, &|zone| zone == "Europe/Helsinki")
}

fn plan_from_text(text: &str) -> FirstBootPlan {
    plan_first_boot(&parse_text(text).settings, "0a1b2c", toml::Table::new()).unwrap()
}

fn planned_content<'a>(plan: &'a FirstBootPlan, path: &str) -> Option<&'a str> {
    plan.files.iter().find(|file| file.path == path).unwrap().content.as_deref()
}

#[test]
fn plan_has_all_settings_of_the_file() {
    let plan = plan_from_text(FILE_WITH_ALL_SETTINGS);
    assert_eq!(plan.hostname, "node2");
    assert_eq!(plan.localtime, "../usr/share/zoneinfo/Europe/Helsinki");
    let wifi = planned_content(&plan, "etc/bramble/wifi.conf").unwrap();
    assert!(wifi.contains("ssid=4bc3a4666663"), "{wifi}");
    assert!(wifi.contains("psk=\"pass\"word1\"\n"), "{wifi}");
    let network = planned_content(&plan, "etc/systemd/network/10-bramble.network").unwrap();
    assert!(network.contains("DNS=192.168.1.1"), "{network}");
    let plan_without_dns = plan_from_text(&FILE_WITH_ALL_SETTINGS.replace("dns = [", "#dns = ["));
    let network_without_dns =
        planned_content(&plan_without_dns, "etc/systemd/network/10-bramble.network").unwrap();
    assert!(
        network_without_dns.contains("DNS=192.168.1.1"),
        "the gateway is the default DNS server: {network_without_dns}"
    );
    assert!(network.contains("Name=wlan*") && network.contains("Address=fd00::3/64"), "{network}");
    let agent: toml::Table =
        planned_content(&plan, agent_socket::AGENT_CONFIG_FILE).unwrap().parse().unwrap();
    assert_eq!(agent["address"].as_str(), Some("192.168.1.103"));
    assert_eq!(agent["registries"]["docker.io"]["password"].as_str(), Some("secret"));
    assert_eq!(agent["update_index"].as_str(), Some("https://updates.example/update-index.json"));
    assert_eq!(agent["update_check"].as_bool(), Some(false));
    assert_eq!(plan.setup.data_disk.as_ref().unwrap().device, "/dev/sda");
    assert!(plan.files.iter().all(|file| !file.path.starts_with('/')));
}

#[test]
fn plan_without_settings_removes_optional_files() {
    let plan = plan_from_text("");
    assert_eq!(plan.hostname, "bramble-0a1b2c");
    assert_eq!(plan.setup, PendingSetup::default());
    for path in ["etc/bramble/wifi.conf", "etc/bramble/no-console"] {
        assert_eq!(planned_content(&plan, path), None, "{path}");
    }
}

/// The root directory and the boot partition of a card, in a temporary directory.
struct FirstBootTestCard(tempfile::TempDir);

impl FirstBootTestCard {
    fn new(text: Option<&str>) -> Self {
        let card = Self(tempfile::tempdir().unwrap());
        fs::create_dir_all(card.root_path().join("etc")).unwrap();
        fs::create_dir_all(card.root_path().join("usr/share/zoneinfo/Europe")).unwrap();
        fs::write(card.root_path().join("usr/share/zoneinfo/Europe/Helsinki"), "").unwrap();
        fs::write(card.root_path().join("etc/machine-id"), "0123456789abcdef0123456789abcdef\n").unwrap();
        fs::create_dir(card.boot_path()).unwrap();
        if let Some(text) = text {
            fs::write(card.boot_path().join("bramble.toml"), text).unwrap();
        }
        card
    }

    fn root_path(&self) -> std::path::PathBuf {
        self.0.path().join("root")
    }

    fn boot_path(&self) -> std::path::PathBuf {
        self.0.path().join("boot")
    }

    fn run_first_boot(&self) -> Result<Option<String>> {
        apply_card_settings(&self.boot_path(), &self.root_path(), false)
    }

    fn read_text(&self, path: &str) -> String {
        fs::read_to_string(self.0.path().join(path)).unwrap_or_default()
    }

    fn exists(&self, path: &str) -> bool {
        self.0.path().join(path).exists()
    }
}

#[test]
fn settings_are_applied_once() {
    let card = FirstBootTestCard::new(Some(FILE_WITH_ALL_SETTINGS));
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("node2"));
    assert_eq!(card.read_text("root/etc/hostname"), "node2\n");
    assert!(card.read_text("root/var/lib/bramble-first-boot/setup.json").contains("192.168.1.102"));
    assert!(!card.read_text("boot/bramble.toml").contains("word1"), "the secrets are removed");
    assert!(card.read_text("boot/bramble.toml").contains("Helsinki"), "other settings stay");
    fs::write(card.root_path().join("etc/hostname"), "mine\n").unwrap();
    assert_eq!(card.run_first_boot().unwrap(), None);
    assert_eq!(card.read_text("root/etc/hostname"), "mine\n");
    assert!(!card.exists("boot/bramble-errors.txt"));
}

#[test]
fn added_agent_settings_survive_a_second_application() {
    let index = |name: &str| format!("update_index = \"https://{name}.example/index.json\"\n");
    let card = FirstBootTestCard::new(Some("[labels]\nroom = \"cellar\"\n"));
    let apply_again = |text: &str| -> toml::Table {
        fs::write(card.boot_path().join("bramble.toml"), text).unwrap();
        apply_card_settings(&card.boot_path(), &card.root_path(), true).unwrap();
        card.read_text("root/etc/bramble/config.toml").parse().unwrap()
    };
    card.run_first_boot().unwrap();
    let added_text = format!("data_dir = \"/mnt/data\"\n{}", index("added"));
    let agent_config = added_text.clone() + &card.read_text("root/etc/bramble/config.toml");
    fs::write(card.root_path().join(agent_socket::AGENT_CONFIG_FILE), agent_config).unwrap();
    assert_eq!(apply_again(""), format!("{added_text}[labels]\n[registries]").parse().unwrap());
    assert_eq!(apply_again(&index("card"))["update_index"].as_str(), Some("https://card.example/index.json"));
    let settings = apply_again("");
    assert!(settings.contains_key("data_dir") && !settings.contains_key("update_index"), "{settings}");

    fs::create_dir_all(card.root_path().join("mnt/data")).unwrap();
    assert!(!node_data::is_cluster_member(&card.root_path()));
    fs::write(card.root_path().join("mnt/data/node.json"), "{}").unwrap();
    assert!(node_data::is_cluster_member(&card.root_path()));
}

#[tokio::test]
async fn data_disk_is_not_erased_again() {
    let card = FirstBootTestCard::new(None);
    let (root, socket) = (card.root_path(), card.0.path().join("agent.sock"));
    let settings = card_settings::DataDiskSettings { device: "/dev/missing".to_owned(), erase: true };
    replace_file(&root.join(node_data::FAILED_MOVE_FILE), b"the copy differs", 0o600).unwrap();
    let error = node_data::set_up_data_disk(&settings, &root, &socket).await.unwrap_err();
    assert_eq!(error.to_string(), "the copy differs");
    let record = root.join(STATE_DIRECTORY).join(node_data::APPLIED_DISK_FILE);
    replace_file(&record, br#"{"device":"/dev/missing","erase":true}"#, 0o600).unwrap();
    node_data::set_up_data_disk(&settings, &root, &socket).await.unwrap();
}

#[tokio::test]
async fn images_are_loaded_once_per_system_version() {
    let card = FirstBootTestCard::new(None);
    let socket = card.0.path().join("agent.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
    let load = axum::routing::post(move |body: String| async move {
        sender.send(body).unwrap();
        "{\"done\":[]}\n"
    });
    tokio::spawn(axum::serve(listener, axum::Router::new().route("/load", load)).into_future());
    load_images(&card.root_path(), &socket).await.unwrap();
    let images = card.root_path().join(IMAGES_DIRECTORY);
    fs::create_dir_all(&images).unwrap();
    fs::write(card.root_path().join(IMAGE_CHECKSUMS_FILE), "01  web.tar\n").unwrap();
    load_images(&card.root_path(), &socket).await.unwrap();
    assert!(receiver.recv().await.unwrap().contains("web.tar"));
    load_images(&card.root_path(), &socket).await.unwrap();
    assert!(receiver.try_recv().is_err(), "they are loaded already");
    fs::write(card.root_path().join(IMAGE_CHECKSUMS_FILE), "02  web.tar\n").unwrap();
    load_images(&card.root_path(), &socket).await.unwrap();
    assert!(receiver.try_recv().is_ok());
    loaded_images::forget(&card.root_path()).unwrap();
    load_images(&card.root_path(), &socket).await.unwrap();
    assert!(receiver.try_recv().is_ok());
}

/// Runs a fake agent. Each item of `responses` is a path and the line that the agent returns for it.
async fn serve_fake_agent(
    card: &FirstBootTestCard,
    responses: &[(&'static str, &'static str)],
) -> std::path::PathBuf {
    let socket = card.0.path().join("agent.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let router = responses.iter().fold(axum::Router::new(), |router, (path, response)| {
        let response = *response;
        router.route(path, axum::routing::any(move || async move { format!("{response}\n") }))
    });
    tokio::spawn(axum::serve(listener, router).into_future());
    socket
}

#[tokio::test]
async fn node_gets_its_role_even_if_an_image_does_not_load() {
    let card = FirstBootTestCard::new(Some("role = \"master\"\n"));
    card.run_first_boot().unwrap();
    fs::create_dir_all(card.root_path().join(IMAGES_DIRECTORY)).unwrap();
    fs::write(card.root_path().join(IMAGE_CHECKSUMS_FILE), "01  web.tar\n").unwrap();
    let info = r#"{"done": {"version": "", "kubernetes": "", "role": "none", "node": "n", "leader": null,
        "voters": [], "problem": null}}"#
        .replace('\n', "");
    let info: &'static str = info.leak();
    let load = r#"{"error": "web.tar is for linux/amd64"}"#;
    let socket =
        serve_fake_agent(&card, &[("/info", info), ("/load", load), ("/enable-master", r#"{"done": ""}"#)])
            .await;
    let args = FirstBootArgs {
        check: None,
        again: false,
        finish: true,
        boot: card.boot_path(),
        root: card.root_path(),
    };
    finish_setup(&args, &socket).await.unwrap();
    assert!(
        !card.exists("root/var/lib/bramble-first-boot/setup.json"),
        "the node is a master, so no setup is pending"
    );
    assert!(card.read_text("boot/bramble-errors.txt").contains("linux/amd64"));
    // Without a pending setup the command still needs the agent, to load images.
    finish_setup(&args, &socket).await.unwrap();
    fs::remove_file(&socket).unwrap();
    finish_setup(&args, &socket).await.unwrap_err();
}

#[test]
fn wifi_settings_are_refused_for_boards_without_wifi() {
    let card = FirstBootTestCard::new(Some(FILE_WITH_ALL_SETTINGS));
    fs::create_dir_all(card.root_path().join("usr/lib/systemd/system")).unwrap();
    fs::write(card.root_path().join(FIRST_BOOT_UNIT), "").unwrap();
    let line_number = FILE_WITH_ALL_SETTINGS.lines().position(|line| line.starts_with("[wifi]")).unwrap() + 1;
    let error = card.run_first_boot().unwrap_err().to_string();
    assert!(error.contains(&format!("line {line_number}: wifi: ")), "{error}");
    fs::write(card.root_path().join(WIFI_UNIT), "").unwrap();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("node2"));
}

#[test]
fn invalid_file_gives_no_role_and_is_reported_on_the_card() {
    let card = FirstBootTestCard::new(Some("hostname = \"node1\"\nrole = \"boss\"\n"));
    assert!(card.run_first_boot().unwrap_err().to_string().contains("line 2: role: "));
    assert!(card.read_text("boot/bramble-errors.txt").contains("line 2: role: "));
    assert!(!card.exists("root/var/lib/bramble-first-boot/setup.json"));
    fs::write(card.boot_path().join("bramble.toml"), "hostname = \"node1\"\n").unwrap();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("node1"));
    assert!(!card.exists("boot/bramble-errors.txt"), "the report is removed after the correction");
    assert!(!card.root_path().join(agent_socket::PUBLIC_MISTAKES_FILE).exists());
}

#[test]
fn only_the_name_the_keys_and_the_networks_apply_despite_a_mistake() {
    let text = format!("console = false\n{}", FILE_WITH_ALL_SETTINGS.replace("Europe/Helsinki", "Mars"));
    let card = FirstBootTestCard::new(Some(&text));
    // The second boot finds the secrets blanked.
    for _ in 0..2 {
        card.run_first_boot().unwrap_err();
        assert_eq!(card.read_text("root/etc/hostname"), "node2\n");
        assert!(card.read_text("root/etc/ssh/authorized_keys/root").contains("me@laptop"));
        assert!(card.read_text("root/etc/bramble/wifi.conf").contains("pass\"word1"));
        assert!(card.read_text("root/etc/systemd/network/10-bramble.network").contains("192.168.1.103/24"));
        for path in
            ["etc/bramble/config.toml", "etc/bramble/no-console", "var/lib/bramble-first-boot/setup.json"]
        {
            assert!(!card.root_path().join(path).exists(), "{path}");
        }
    }
}

#[test]
fn file_that_does_not_parse_leaves_the_default_name() {
    let card = FirstBootTestCard::new(Some(&FILE_WITH_ALL_SETTINGS.replace("[labels]", "[labels")));
    let image_file = include_str!(
        "../../../../../../../image-builder/layers/bramble/recipes/base/files/root/etc/hostname"
    );
    fs::create_dir_all(card.root_path().join("etc")).unwrap();
    fs::write(card.root_path().join("etc/hostname"), image_file).unwrap();
    card.run_first_boot().unwrap_err();
    assert_eq!(mistakes::ensure_hostname(&card.root_path()).unwrap().unwrap(), "bramble-012345");
    assert!(!card.exists("root/etc/ssh/authorized_keys/root") && !card.exists("root/etc/bramble/wifi.conf"));
}

#[test]
fn public_mistakes_have_their_lines_and_no_text_of_the_file() {
    let lines = Vec::from_iter(FILE_WITH_ALL_SETTINGS.lines());
    let mut texts = Vec::new();
    for (index, (key, _)) in
        lines.iter().enumerate().filter_map(|(index, line)| Some((index, line.split_once(" = ")?)))
    {
        let values = [
            "\"hunter2 !\"",
            "\"worker hunter2\"",
            "[\"hunter2 !\"]",
            "{ hunter2 = 1 }",
            "hunter2",
            "\"hunter2",
        ];
        let wrong_lines = values.map(|value| format!("{key} = {value}")).into_iter();
        for line in wrong_lines
            .chain(["hunter2 = 1", "\"hunter2 !\" = \"x\"", "[registries.\"hunter2 !\"]"].map(str::to_owned))
        {
            texts.push([&lines[..index], &[line.as_str()], &lines[index + 1..]].concat().join("\n"));
        }
    }
    let problems = Vec::from_iter(texts.iter().flat_map(|text| parse_text(text).problems));
    assert!(problems.iter().any(|problem| problem.what.contains("hunter2")));
    assert_eq!(problems.iter().find(|problem| problem.public_text.contains("hunter2")), None);

    let card = FirstBootTestCard::new(Some("hostname = \"node1\"\nrole = \"worker hunter2\"\n"));
    card.run_first_boot().unwrap_err();
    let published = card.read_text(&format!("root/{}", agent_socket::PUBLIC_MISTAKES_FILE));
    assert_eq!(published, "Line 2 of bramble.toml: role: has a value that is not valid\n");
}

#[test]
fn secrets_on_the_card_are_blanked_after_a_power_cut() {
    let card = FirstBootTestCard::new(Some(FILE_WITH_ALL_SETTINGS));
    card.run_first_boot().unwrap();
    fs::write(card.boot_path().join("bramble.toml"), FILE_WITH_ALL_SETTINGS).unwrap();
    assert_eq!(card.run_first_boot().unwrap(), None);
    assert!(!card.read_text("boot/bramble.toml").contains("word1"));
    assert!(!card.exists("boot/bramble-errors.txt"), "the file has not changed");
}

#[test]
fn change_after_joining_is_reported_and_not_applied() {
    let card = FirstBootTestCard::new(Some("hostname = \"node1\"\n"));
    card.run_first_boot().unwrap();
    replace_file(&card.root_path().join(NODE_STATE_FILE), b"{}", 0o600).unwrap();
    fs::write(card.boot_path().join("bramble.toml"), "hostname = \"node9\"\n").unwrap();
    assert_eq!(card.run_first_boot().unwrap(), None);
    assert!(card.read_text("boot/bramble-errors.txt").contains("--again"));
    assert_eq!(
        apply_card_settings(&card.boot_path(), &card.root_path(), true).unwrap().as_deref(),
        Some("node9")
    );
    assert!(!card.exists("boot/bramble-errors.txt"));
}

#[test]
fn missing_settings_file_changes_nothing() {
    let card = FirstBootTestCard::new(Some(FILE_WITH_ALL_SETTINGS));
    card.run_first_boot().unwrap();
    let wifi = card.read_text("root/etc/bramble/wifi.conf");
    fs::remove_file(card.boot_path().join("bramble.toml")).unwrap();
    assert_eq!(card.run_first_boot().unwrap(), None);
    assert_eq!(card.read_text("root/etc/bramble/wifi.conf"), wifi);
    fs::write(card.boot_path().join("bramble.toml.txt"), FILE_WITH_ALL_SETTINGS).unwrap();
    assert!(
        card.run_first_boot().unwrap_err().to_string().contains("rename it"),
        "a node without a cluster accepts corrections"
    );
}

#[test]
fn changed_password_of_the_same_length_is_applied() {
    let card = FirstBootTestCard::new(Some(FILE_WITH_ALL_SETTINGS));
    card.run_first_boot().unwrap();
    fs::write(card.boot_path().join("bramble.toml"), FILE_WITH_ALL_SETTINGS.replace("word1", "word2"))
        .unwrap();
    card.run_first_boot().unwrap();
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("word2"));
}

#[test]
fn changed_secrets_of_a_cluster_member_are_stored_until_the_option_again_is_used() {
    let card = FirstBootTestCard::new(Some(FILE_WITH_ALL_SETTINGS));
    card.run_first_boot().unwrap();
    replace_file(&card.root_path().join(NODE_STATE_FILE), b"{}", 0o600).unwrap();
    fs::write(
        card.boot_path().join("bramble.toml"),
        FILE_WITH_ALL_SETTINGS.replace("\"secret\"", "\"word2\""),
    )
    .unwrap();
    for _ in 0..2 {
        assert_eq!(card.run_first_boot().unwrap(), None);
        assert!(card.read_text("boot/bramble-errors.txt").contains("cluster: registries.docker.io.password"));
        assert!(!card.read_text("boot/bramble.toml").contains("word2"));
    }
    apply_card_settings(&card.boot_path(), &card.root_path(), true).unwrap();
    assert!(card.read_text("root/etc/bramble/config.toml").contains("word2"));
    card.run_first_boot().unwrap();
    assert!(!card.exists("boot/bramble-errors.txt"));
}

#[test]
fn worker_keeps_its_token_when_the_address_is_corrected() {
    let card = FirstBootTestCard::new(Some("role = \"worker 192.168.1.102\"\ntoken = \"ab12.cd34\"\n"));
    card.run_first_boot().unwrap();
    let edited_text = card.read_text("boot/bramble.toml").replace(".102", ".101");
    assert!(!edited_text.contains("cd34"));
    fs::write(card.boot_path().join("bramble.toml"), &edited_text).unwrap();
    card.run_first_boot().unwrap();
    let setup = card.read_text("root/var/lib/bramble-first-boot/setup.json");
    assert!(setup.contains("192.168.1.101") && setup.contains("ab12.cd34"), "{setup}");
    fs::write(card.boot_path().join("bramble.toml"), edited_text.replace("worker 192.168.1.101", "master"))
        .unwrap();
    card.run_first_boot().unwrap();
    assert!(
        !card.read_text("root/var/lib/bramble-first-boot/setup.json").contains("cd34"),
        "a master has no join token"
    );
}

#[test]
fn card_without_settings_file_gets_a_default_hostname() {
    let card = FirstBootTestCard::new(None);
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("bramble-012345"));
}

#[test]
fn typical_mistakes_of_editors_are_reported() {
    let cases: [(&str, &[u8], &str); 4] = [
        ("bramble.toml.txt", b"", "rename it"),
        ("bramble.toml", "hostname = “node\"1”".as_bytes(), "line 1: “ is a typographic"),
        ("bramble.toml", b"# a\nhostname = \"\xe4\"\n", "line 2"),
        ("bramble.toml", &[b'#'; 70_000], "longer than"),
    ];
    for (name, content, expected) in cases {
        let card = FirstBootTestCard::new(None);
        fs::write(card.boot_path().join(name), content).unwrap();
        let error = card.run_first_boot().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let card = FirstBootTestCard::new(Some("\u{feff}hostname = \"node1\"\r\n"));
    assert_eq!(
        card.run_first_boot().unwrap().as_deref(),
        Some("node1"),
        "a byte order mark and CRLF are accepted"
    );
}

#[test]
fn settings_file_can_be_checked_without_a_card() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("x.toml");
    fs::write(&file, "role = \"boss\"\n").unwrap();
    assert!(
        check_settings_file(&file, Path::new("/boot"), Path::new("/nowhere"))
            .unwrap_err()
            .to_string()
            .contains("line 1: role")
    );
    fs::write(&file, "role = \"master\"\n").unwrap();
    check_settings_file(&file, Path::new("/boot"), Path::new("/nowhere")).unwrap();
}

#[test]
fn reading_the_file_again_restores_its_blanked_secrets() {
    let card = FirstBootTestCard::new(Some(FILE_WITH_ALL_SETTINGS));
    card.run_first_boot().unwrap();
    let (agent, wifi) =
        (card.read_text("root/etc/bramble/config.toml"), card.read_text("root/etc/bramble/wifi.conf"));
    let edited_text = card.read_text("boot/bramble.toml").replace("\"node2\"", "\"node3\"");
    assert!(!edited_text.contains("word1") && !edited_text.contains("abcdefghijklmnop"));
    fs::write(card.boot_path().join("bramble.toml"), edited_text).unwrap();
    assert_eq!(
        apply_card_settings(&card.boot_path(), &card.root_path(), true).unwrap().as_deref(),
        Some("node3")
    );
    assert_eq!(card.read_text("root/etc/bramble/config.toml"), agent);
    assert_eq!(card.read_text("root/etc/bramble/wifi.conf"), wifi);
}

#[test]
fn corrections_are_applied_until_the_node_has_joined() {
    let card = FirstBootTestCard::new(Some(FILE_WITH_ALL_SETTINGS));
    card.run_first_boot().unwrap();
    assert_eq!(card.run_first_boot().unwrap(), None, "nothing changed");
    let edited_text =
        card.read_text("boot/bramble.toml").replace("worker 192.168.1.102", "worker 192.168.1.101");
    fs::write(
        card.boot_path().join("bramble.toml"),
        edited_text.replace("country = \"FI\"", "country = \"fi\""),
    )
    .unwrap();
    assert!(
        card.run_first_boot().unwrap_err().to_string().contains("wifi.country"),
        "a correction is validated too"
    );
    fs::write(card.boot_path().join("bramble.toml"), edited_text).unwrap();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("node2"));
    assert!(card.read_text("root/var/lib/bramble-first-boot/setup.json").contains("192.168.1.101"));
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("word1"));
    assert!(!card.exists("boot/bramble-errors.txt"));
}

#[test]
fn utf16_file_is_applied_and_its_secrets_are_blanked() {
    let card = FirstBootTestCard::new(None);
    let utf16_text: Vec<u8> =
        ["\u{feff}", FILE_WITH_ALL_SETTINGS].concat().encode_utf16().flat_map(u16::to_le_bytes).collect();
    let path = card.boot_path().join("bramble.toml");
    fs::write(&path, &utf16_text).unwrap();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("node2"));
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("word1"));
    let remaining_bytes = fs::read(&path).unwrap();
    assert!(remaining_bytes.len() >= utf16_text.len(), "the whole old text has to be overwritten");
    let remaining_text: String =
        remaining_bytes.into_iter().filter(|byte| *byte != 0).map(char::from).collect();
    assert!(!remaining_text.contains("word1") && remaining_text.contains("node2"), "{remaining_text}");
    assert_eq!(card.run_first_boot().unwrap(), None, "the file has not changed");
}

#[test]
fn imager_settings_apply_where_bramble_toml_has_none() {
    let card = FirstBootTestCard::new(Some("timezone = \"Europe/Helsinki\"\n"));
    let script = "/usr/lib/raspberrypi-sys-mods/imager_custom set_hostname kitchen\n\
                  /usr/lib/raspberrypi-sys-mods/imager_custom set_timezone 'Moon'\n\
                  /usr/lib/raspberrypi-sys-mods/imager_custom set_wlan 'Home' 'a long phrase' 'FI'\n";
    let write_script = || fs::write(card.boot_path().join("firstrun.sh"), script).unwrap();
    write_script();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("kitchen"));
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("a long phrase"));
    assert!(!card.exists("boot/firstrun.sh"), "it contains a password");
    let report = card.read_text("boot/bramble-errors.txt");
    assert!(report.contains("time zone: timezone") && !report.contains("kitchen"), "{report}");
    assert_eq!(card.run_first_boot().unwrap(), None, "it is applied once");
    // After a change of `bramble.toml` the imported settings still apply.
    fs::write(card.boot_path().join("bramble.toml"), "role = \"master\"\n").unwrap();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("kitchen"));
    assert!(card.read_text("root/etc/bramble/wifi.conf").contains("a long phrase"));
    // After a power cut before the script was removed, it is imported again.
    write_script();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("kitchen"));
    assert!(!card.exists("boot/firstrun.sh"));
}

#[test]
fn change_of_hardware_does_not_repeat_the_first_boot() {
    let card = FirstBootTestCard::new(Some("hostname = \"node1\"\n"));
    card.run_first_boot().unwrap();
    fs::write(card.boot_path().join("bramble.toml"), "hostname = \"node1\"\n[hardware]\nspi = true\n")
        .unwrap();
    assert_eq!(card.run_first_boot().unwrap(), None);
    replace_file(&card.root_path().join(NODE_STATE_FILE), b"{}", 0o600).unwrap();
    assert_eq!(card.run_first_boot().unwrap(), None);
    assert!(!card.exists("boot/bramble-errors.txt"));
}

#[test]
fn cloud_init_files_are_imported_and_removed() {
    let card = FirstBootTestCard::new(Some(""));
    let user_data = "#cloud-config\nhostname: pi\npassword: hunter22\nrpi: {interfaces: {spi: true}}\n";
    let network_config = "version: 2\nethernets: {eth0: {addresses: [10.0.1.2/24]}}\n";
    fs::write(card.boot_path().join("user-data"), user_data).unwrap();
    fs::write(card.boot_path().join("network-config"), network_config).unwrap();
    // A second link shows what stays in the blocks of the deleted file.
    fs::hard_link(card.boot_path().join("user-data"), card.0.path().join("blocks")).unwrap();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("pi"));
    assert!(card.read_text("root/etc/systemd/network/10-bramble.network").contains("10.0.1.2/24"));
    assert_eq!(read_hardware_settings("", &card.root_path()).unwrap().spi, Some(true));
    assert!(!card.exists("boot/user-data") && !card.exists("boot/network-config"));
    assert_eq!(card.read_text("blocks"), " ".repeat(user_data.len()));
    let report = card.read_text("boot/bramble-errors.txt");
    assert!(report.contains("password") && !report.contains("hunter22"), "{report}");

    // A power cut can leave the second file without the first.
    fs::write(card.boot_path().join("network-config"), network_config).unwrap();
    assert_eq!(card.run_first_boot().unwrap().as_deref(), Some("pi"));

    let wifi = "[wifi]\ncountry = 'FI'\nssid = 'a'\npassword = 'a long phrase'\n";
    fs::write(card.boot_path().join("bramble.toml"), wifi).unwrap();
    card.run_first_boot().unwrap();
    assert!(!card.exists("root/etc/systemd/network/10-bramble.network"), "the address was for the cable");
    assert!(card.read_text("boot/bramble-errors.txt").contains("static address"));
}

#[test]
fn member_reports_an_imported_hostname_and_applies_it_on_request() {
    let card = FirstBootTestCard::new(Some(""));
    card.run_first_boot().unwrap();
    replace_file(&card.root_path().join(NODE_STATE_FILE), b"{}", 0o600).unwrap();
    fs::write(card.boot_path().join("user-data"), "#cloud-config\nhostname: pi\n").unwrap();
    for _ in 0..2 {
        assert_eq!(card.run_first_boot().unwrap(), None);
        assert!(card.read_text("boot/bramble-errors.txt").contains("hostname: this node is in a cluster"));
    }
    let hostname = apply_card_settings(&card.boot_path(), &card.root_path(), true).unwrap();
    assert_eq!(hostname.as_deref(), Some("pi"));
    assert!(!card.exists("boot/user-data") && !card.exists("boot/bramble-errors.txt"));
}
