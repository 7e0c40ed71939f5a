use compatibility::configuration_docs::{self, DefaultValue};
use compatibility::recorded_interfaces;
use proptest::prelude::*;

use super::*;

const SETTINGS_TEMPLATE: &str =
    include_str!("../../../../image-builder/layers/bramble/recipes/agent/files/bramble.toml");
/// A valid file with every setting.
const FILE_WITH_ALL_SETTINGS: &str = include_str!("good.toml");
const SSH_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl me@laptop";

fn parse_text(text: &str) -> ParsedSettings {
    parse_settings(text, &|zone| zone == "Europe/Helsinki")
}

fn problem_messages(text: &str) -> Vec<String> {
    parse_text(text).problems.iter().map(ToString::to_string).collect()
}

#[test]
fn unchanged_template_sets_nothing() {
    let parsed_settings = parse_text(SETTINGS_TEMPLATE);
    assert_eq!(
        (parsed_settings.problems, parsed_settings.settings),
        (Vec::new(), CardNodeSettings::default())
    );
}

#[test]
fn uncommented_template_has_only_known_settings() {
    let mut keys = std::collections::HashSet::new();
    let lines = SETTINGS_TEMPLATE.lines().map(|line| match line.strip_prefix('#') {
        // A comment begins with "# ", a disabled setting with "#". If the template has a key twice, the first
        // one is used.
        Some(setting) if !setting.starts_with(' ') => {
            let key = setting.split(" =").next().unwrap_or_default();
            if key.starts_with('[') {
                keys.clear()
            }
            if keys.insert(key.to_owned()) { setting } else { "" }
        }
        _ => "",
    });
    let text: Vec<&str> = lines.collect();
    let text = text.join("\n").replace("ssh-ed25519 AAAA... you@laptop", SSH_KEY);
    let expected = ["is for a worker", "wifi.password: must have 8"];
    let messages = problem_messages(&text.replace("token = \"\"", "token = \"a.b\""));
    assert_eq!(messages.len(), expected.len(), "{messages:?}");
    for (message, expected) in messages.iter().zip(expected) {
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn file_with_all_settings_is_parsed() {
    let parsed_settings = parse_text(FILE_WITH_ALL_SETTINGS);
    assert_eq!(parsed_settings.problems, []);
    let settings = parsed_settings.settings;
    assert_eq!(settings.role, Some(NodeRole::Worker("192.168.1.102".parse().unwrap())));
    assert_eq!(settings.ssh_keys, [SSH_KEY]);
    assert_eq!(settings.wifi.unwrap().ssid, "Käffchen \"5\"");
    assert_eq!(settings.network.unwrap().addresses.len(), 2);
    assert_eq!(settings.labels["example.org/disk"], "usb");
    assert_eq!(settings.registries["docker.io"].mirrors, Some(vec!["10.0.0.5:5000".to_owned()]));
}

#[test]
fn all_problems_are_reported_with_line_and_field() {
    let text = "hostname = \"Node 1\"\nrole = \"boss\"\ntimezone = \"Moon\"\nhostnmae = 1\nconsole = \"yes\"\n\
                [wifi]\nssid = \"x\"\npassword = \"short\"\n[network]\naddress = \"192.168.1.5\"\n\
                [registries.\"http://x/\"]\n[labels]\nx = 7\n[ssh]\nkeys = [\"ssh-ed25519 AAAA\"]\n";
    let messages = problem_messages(text);
    let expected = [
        "line 1: hostname: ",
        "line 2: role: ",
        "line 3: timezone: ",
        "line 4: hostnmae: is not a valid key",
        "line 5: console: must be true or false, not string",
        "line 6: wifi.country: is missing",
        "line 8: wifi.password: ",
        "line 10: network.address: ",
        "line 11: registries.http://x/: ",
        "line 13: labels.x: must be a text in quotes, not integer",
        "line 15: ssh.keys: is incomplete",
    ];
    assert_eq!(messages.len(), expected.len(), "{messages:#?}");
    for (message, expected) in messages.iter().zip(expected) {
        assert!(message.starts_with(expected), "{message} is not {expected}");
    }
}

#[test]
fn toml_errors_and_invalid_values_are_reported_together() {
    let messages = problem_messages("hostname = node1\nrole = \"boss\"\n");
    assert!(messages.iter().any(|problem| problem.starts_with("line 1: ")), "{messages:?}");
    assert!(messages.iter().any(|problem| problem.starts_with("line 2: role: ")), "{messages:?}");
}

#[test]
fn invalid_node_addresses_are_refused() {
    for address in
        ["192.168.1.0/24", "192.168.1.255/24", "127.0.0.1/8", "0.0.0.0/0", "224.0.0.1/24", "::1/128", "x"]
    {
        assert_eq!(problem_messages(&format!("[network]\naddress = \"{address}\"\n")).len(), 1, "{address}");
    }
    let messages = problem_messages("[network]\naddress = \"10.0.1.2/24\"\ngateway = \"10.0.2.1\"\n");
    assert!(messages[0].contains("not in the network"), "{messages:?}");
    assert_eq!(
        problem_messages("[network]\naddress = \"10.0.1.2/24\"\ngateway = [\"10.0.1.1\", \"fe80::1\"]\n"),
        [""; 0]
    );
}

#[test]
fn secrets_are_blanked_in_place() {
    let text = FILE_WITH_ALL_SETTINGS;
    let parsed_settings = parse_text(text);
    let blank_text = blank_secrets(text, &parsed_settings.secret_spans);
    assert_eq!(blank_text.len(), text.len());
    for secret in ["0123456789abcdef", "abcdefghijklmnop", "word1", "secret\""] {
        assert!(text.contains(secret) && !blank_text.contains(secret), "{secret}");
    }
    let settings_without_secrets = parse_text(&blank_text);
    assert!(settings_without_secrets.secret_spans.is_empty());
    assert_eq!(settings_without_secrets.settings.hostname, parsed_settings.settings.hostname);
}

#[test]
fn settings_take_precedence_over_defaults() {
    let defaults =
        parse_text("hostname = \"x\"\ntimezone = \"Europe/Helsinki\"\n[labels]\na = \"1\"\nb = \"1\"\n");
    let settings =
        parse_text("hostname = \"y\"\n[labels]\nb = \"2\"\n").settings.with_defaults(defaults.settings);
    assert_eq!(settings.hostname.as_deref(), Some("y"));
    assert_eq!(settings.timezone.as_deref(), Some("Europe/Helsinki"));
    assert_eq!((settings.labels["a"].as_str(), settings.labels["b"].as_str()), ("1", "2"));
}

proptest! {
    #[test]
    fn parser_does_not_panic_on_any_text(text in "(\\PC|\n|\"|=|\\[|\\]){0,200}") {
        let parsed_settings = parse_text(&text);
        let blank = blank_secrets(&text, &parsed_settings.secret_spans);
        prop_assert_eq!(blank.len(), text.len());
    }

    #[test]
    fn any_password_is_blanked(password in "[ -~]{8,63}") {
        let quoted = toml::Value::String(password.clone()).to_string();
        let text = format!("[wifi]\ncountry = \"FI\"\nssid = \"x\"\npassword = {quoted}\n");
        let parsed_settings = parse_text(&text);
        prop_assert_eq!(&parsed_settings.problems, &[]);
        prop_assert_eq!(&parsed_settings.settings.wifi.unwrap().password, &password);
        let blank = blank_secrets(&text, &parsed_settings.secret_spans);
        prop_assert!(!blank.contains(&quoted));
        prop_assert!(parse_text(&blank).secret_spans.is_empty());
    }
}

#[test]
fn mirror_may_have_http_or_https_scheme() {
    let text = |mirror: &str| format!("[registries.\"docker.io\"]\nmirrors = [\"{mirror}\"]\n");
    for mirror in ["10.0.0.9:5000", "http://10.0.0.9:5000", "https://mirror.example"] {
        assert!(parse_text(&text(mirror)).problems.is_empty(), "{mirror}");
    }
    for mirror in ["ftp://10.0.0.9", "http://", "http://a b"] {
        assert!(!parse_text(&text(mirror)).problems.is_empty(), "{mirror}");
    }
}

#[test]
fn worker_role_requires_address_of_another_node() {
    for address in ["0.0.0.0", "127.0.0.1", "ff02::1", "node1"] {
        let messages = problem_messages(&format!("role = \"worker {address}\"\n"));
        assert!(messages.len() == 1 && messages[0].starts_with("line 1: role: "), "{address}: {messages:?}");
    }
    let messages = problem_messages("role = \"worker 10.0.0.2\"\n[network]\naddress = \"10.0.0.2/24\"\n");
    assert!(messages.len() == 1 && messages[0].contains("this node's own address"), "{messages:?}");
}

#[test]
fn settings_table_problems_have_line_numbers_of_the_whole_file() {
    let text =
        "packages = [\"x\"]\n[settings]\ntimezone = \"Moon\"\nhostnam = \"pi\"\n[units]\nenable = []\n";
    let messages: Vec<String> =
        parse_settings_table(text, "settings", &|_| false).problems.iter().map(ToString::to_string).collect();
    assert_eq!(messages.len(), 2, "{messages:?}");
    assert!(messages[0].starts_with("line 3: settings.timezone: "), "{messages:?}");
    assert!(messages[1].starts_with("line 4: settings.hostnam: is not a valid key"), "{messages:?}");
    assert_eq!(parse_settings_table("packages = []\n", "settings", &|_| false).problems, []);
}

/// Collects the valid keys of a table and of the tables in it. The parser lists them when it reports an
/// unknown key.
fn collect_keys(table: &str, keys: &mut configuration_docs::DocumentedSettings) {
    let header = if table.is_empty() { String::new() } else { format!("[{table}]\n") };
    let unknown_key = format!("{table}.unknown");
    for problem in parse_text(&format!("{header}unknown = 1\n")).problems {
        let full_key = |key: &str| format!("{table}.{key}").trim_start_matches('.').to_owned();
        if problem.field == table && problem.what.ends_with("not table") {
            keys.insert(table.to_owned(), DefaultValue::Unset);
        } else if problem.field != unknown_key.trim_start_matches('.') {
            continue;
        } else if let Some(valid_keys) = problem.what.strip_prefix("is not a valid key; valid keys: ") {
            valid_keys.split(", ").for_each(|key| collect_keys(&full_key(key), keys));
        } else if problem.what.starts_with("must be a table") {
            collect_keys(&full_key("HOST"), keys);
        } else {
            keys.insert(full_key("NAME"), DefaultValue::Unset);
        }
    }
}

#[test]
fn every_bramble_toml_key_is_documented() {
    let mut keys = configuration_docs::DocumentedSettings::new();
    collect_keys("", &mut keys);
    configuration_docs::assert_documented("`bramble.toml`", &keys);
    let examples =
        configuration_docs::settings_in_section("`bramble.toml`").into_iter().map(|row| row.example + "\n");
    assert_eq!(problem_messages(&examples.collect::<String>()), [""; 0]);
}

#[test]
fn settings_of_earlier_versions_are_accepted() {
    let problems = problem_messages(&recorded_interfaces::recorded_examples("`bramble.toml`"));
    if !problems.is_empty() {
        recorded_interfaces::fail_incompatible(problems.join("\n"));
    }
}

#[test]
fn wildcard_registry_takes_mirrors_but_no_credentials() {
    let text = "[registries.\"*\"]\nmirrors = [\"cache.example\"]\ninsecure_skip_verify = true\n";
    assert!(parse_text(text).problems.is_empty());
    for key in ["username = \"me\"", "insecure = true"] {
        assert_eq!(parse_text(&format!("{text}{key}\n")).problems.len(), 1, "{key}");
    }
}
