//! Removes secrets from settings and other texts.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use agent_socket::AGENT_CONFIG_FILE;
use regex::Regex;
use serde_json::Value;

use crate::host::agent_settings::describe_toml_error;

/// The settings for the first boot of a card, which may have new passwords.
const CARD_SETTINGS_FILE: &str = "boot/bramble.toml";
/// Passwords that were removed from the card's settings.
const CARD_SECRETS_FILE: &str = "var/lib/bramble-first-boot/secrets.json";

const REMOVED: &str = "(removed)";

/// Settings whose texts are kept. All others are removed, so that a password with a misspelt key is no risk.
const PUBLIC_KEYS: [&str; 19] = [
    "address",
    "ca_file",
    "cgroup_root",
    "cluster_cidr",
    "country",
    "data_dir",
    "dns",
    "domain",
    "gateway",
    "hostname",
    "log",
    "mirrors",
    "node_name",
    "policy",
    "role",
    "run_dir",
    "service_cidr",
    "timezone",
    "upstream_dns",
];
/// Tables whose texts are all kept.
const PUBLIC_TABLES: [&str; 3] = ["eviction", "labels", "reserved"];

/// Shorter secrets are not searched in other texts, where they would often be a part of another word.
const MIN_SECRET_LENGTH: usize = 6;

/// The path of a file, and its text or the reason why it is missing.
pub(crate) type SettingFile = (&'static str, anyhow::Result<String>);

/// Reads the settings without their secrets. Also returns these secrets, to find them in other files.
pub(crate) fn read_settings(root: &Path) -> (Vec<SettingFile>, Vec<String>) {
    let stored_secrets = fs::read(root.join(CARD_SECRETS_FILE)).unwrap_or_default();
    let stored_secrets: BTreeMap<String, String> =
        serde_json::from_slice(&stored_secrets).unwrap_or_default();
    let mut secrets: Vec<String> = stored_secrets.into_values().collect();
    let mut files = Vec::new();
    for name in [AGENT_CONFIG_FILE, CARD_SETTINGS_FILE] {
        let text = match fs::read(root.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => Err(error.into()),
            Ok(bytes) => card_settings::decode_settings_file(bytes).map_err(Into::into),
        };
        files.push((name, text.and_then(|text| redact_toml(&text, &mut secrets))));
    }
    (files, secrets)
}

/// Returns the settings in a TOML file without its secrets, and appends the removed texts to `secrets`. Fails if the file
/// is invalid, because its structure is then unknown.
fn redact_toml(text: &str, secrets: &mut Vec<String>) -> anyhow::Result<String> {
    let mut table: toml::Table =
        toml::from_str(text).map_err(|error| anyhow::anyhow!(describe_toml_error(text, &error)))?;
    redact_table(&mut table, secrets);
    Ok(toml::to_string(&table)?)
}

fn redact_table(table: &mut toml::Table, secrets: &mut Vec<String>) {
    for (key, value) in table.iter_mut().filter(|(key, _)| !PUBLIC_TABLES.contains(&key.as_str())) {
        redact_value(key, value, secrets);
    }
}

fn redact_value(key: &str, value: &mut toml::Value, secrets: &mut Vec<String>) {
    match value {
        toml::Value::String(text) if !PUBLIC_KEYS.contains(&key) && !text.trim().is_empty() => {
            secrets.push(std::mem::replace(text, REMOVED.to_owned()));
        }
        toml::Value::Array(items) => items.iter_mut().for_each(|item| redact_value(key, item, secrets)),
        toml::Value::Table(table) => redact_table(table, secrets),
        _ => {}
    }
}

/// Removes known secrets from texts, and what looks like a secret.
#[derive(Debug)]
pub(crate) struct SecretFilter {
    known_secrets: Vec<String>,
    patterns: Vec<(Regex, &'static str)>,
}

impl SecretFilter {
    pub(crate) fn new(mut known_secrets: Vec<String>) -> Result<Self, regex::Error> {
        known_secrets.retain(|secret| secret.len() >= MIN_SECRET_LENGTH);
        // A secret may contain a shorter one.
        known_secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let names = "(?:password|passwd|passphrase|secret|token|psk|credentials?|api_?key|private_?key)";
        let assignment = format!(r#"(?i)([\w.-]*{names}[\w.-]*["']?\s*[=:]\s*"#);
        let patterns = [
            (
                r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\z)"
                    .to_owned(),
                REMOVED,
            ),
            // JSON Web Tokens, such as those of service accounts.
            (r"\beyJ[\w-]{8,}\.[\w.-]+".to_owned(), REMOVED),
            // Tokens of `kube-config token`.
            (r"\b[a-z0-9]{1,16}\.[a-z0-9]{26,128}\b".to_owned(), REMOVED),
            (r"://[^/\s:@]+:[^/\s]+@".to_owned(), "://(removed)@"),
            (r"(?i)\b(bearer|basic) +[\w+/=.~-]{8,}".to_owned(), "$1 (removed)"),
            (format!(r#"{assignment}")[^"\n]+"#), "${1}(removed)"),
            (format!(r"{assignment}')[^'\n]+"), "${1}(removed)"),
            (format!(r#"{assignment})[^\s"',;()]+"#), "${1}(removed)"),
        ];
        let patterns = patterns
            .into_iter()
            .map(|(pattern, replacement)| Regex::new(&pattern).map(|regex| (regex, replacement)))
            .collect::<Result<_, _>>()?;
        Ok(Self { known_secrets, patterns })
    }

    pub(crate) fn redact_text(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.known_secrets {
            text = text.replace(secret.as_str(), REMOVED);
        }
        for (pattern, replacement) in &self.patterns {
            text = pattern.replace_all(&text, *replacement).into_owned();
        }
        text
    }

    /// Redacts all texts in a document, which stays valid.
    pub(crate) fn redact_json(&self, document: &mut Value) {
        match document {
            Value::String(text) => *text = self.redact_text(text),
            Value::Array(items) => items.iter_mut().for_each(|item| self.redact_json(item)),
            Value::Object(fields) => fields.values_mut().for_each(|field| self.redact_json(field)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use compatibility::configuration_docs::settings_in_section;

    use super::*;

    #[test]
    fn documented_secrets_are_removed_from_settings() {
        for section in ["`config.toml`", "`bramble.toml`"] {
            let rows = settings_in_section(section);
            let text: String = rows.iter().map(|row| format!("{}\n", row.example)).collect();
            let mut secrets = Vec::new();
            let redacted = redact_toml(&text, &mut secrets).unwrap();
            let is_secret = |name: &str| {
                ["password", "secret", "token", "username", "ssid"].iter().any(|n| name.ends_with(n))
            };
            let secret_rows: Vec<_> = rows.iter().filter(|row| is_secret(&row.name)).collect();
            assert!(secret_rows.len() >= 3, "{section}");
            for row in secret_rows {
                let (_, value) = row.example.split_once(" = ").unwrap();
                assert!(!redacted.contains(value), "{}: {redacted}", row.name);
                assert!(secrets.contains(&value.trim_matches('"').to_owned()), "{}: {secrets:?}", row.name);
            }
            assert!(redacted.contains("http://192.168.1.1:5000") && redacted.contains("usb"), "{redacted}");
        }
    }

    #[test]
    fn unknown_settings_are_removed() {
        let mut secrets = Vec::new();
        let text = "api_port = 6443\npasword = \"open sesame\"\n[wifi]\nkeys = [\"a\", \"b\"]\n";
        let redacted = redact_toml(text, &mut secrets).unwrap();
        assert!(redacted.contains("api_port = 6443") && !redacted.contains("sesame"), "{redacted}");
        assert_eq!(secrets, ["open sesame", "a", "b"]);
        let error = redact_toml("password = \"open sesame\nx = 1\n", &mut secrets).unwrap_err().to_string();
        assert!(error.starts_with("line ") && !error.contains("sesame"), "{error}");
    }

    #[test]
    fn texts_lose_what_looks_like_a_secret() {
        let filter = SecretFilter::new(vec!["correct-horse".into(), "me".into()]).unwrap();
        let cases = [
            ("the password is correct-horse for me", "the password is (removed) for me"),
            ("3 | password = \"open sesame\"", "3 | password = \"(removed)\""),
            ("join --token so13bp.s3si263pakrodz5wqk2w89kake now", "join --token (removed) now"),
            ("GET http://me:hunter2@registry/v2/", "GET http://(removed)@registry/v2/"),
            ("Authorization: Bearer abcdefgh12345678", "Authorization: Bearer (removed)"),
            ("mount -o username=me,password=hunter2,ro", "mount -o username=me,password=(removed),ro"),
            ("DB_PASSWORD='open sesame' start", "DB_PASSWORD='(removed)' start"),
            ("x eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJrdWJl.c2lnbmF0dXJl y", "x (removed) y"),
            ("-----BEGIN PRIVATE KEY-----\nMIGH\n-----END PRIVATE KEY-----\nnext", "(removed)\nnext"),
            ("-----BEGIN EC PRIVATE KEY-----\nMIGH", "(removed)"),
        ];
        for (text, expected) in cases {
            assert_eq!(filter.redact_text(text), expected);
        }
    }

    #[test]
    fn other_texts_stay_the_same() {
        let filter = SecretFilter::new(Vec::new()).unwrap();
        for text in [
            "INFO bramble::running_node: joined cluster node=node2 leader=node1 took=1.2s",
            "MountVolume.SetUp failed for volume \"db\": secret \"db\" not found",
            "this token has expired; kube-config token on the leader prints a new one",
            "Pulled image docker.io/library/nginx@sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
        ] {
            assert_eq!(filter.redact_text(text), text);
        }
    }

    #[test]
    fn settings_are_saved_without_secrets() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write(
            AGENT_CONFIG_FILE,
            "node_name = \"node1\"\ncluster_secret = \"correct-horse-battery-staple\"\n",
        );
        write(CARD_SETTINGS_FILE, "[wifi]\npassword = \"open sesame\n");
        write(CARD_SECRETS_FILE, "{\"wifi.password\": \"open sesame\"}");
        let (files, secrets) = read_settings(root.path());
        let text = files[0].1.as_ref().unwrap();
        assert!(text.contains("node1") && !text.contains("horse"), "{text}");
        // The second file is invalid, so nothing of it can be kept.
        assert!(files[1].1.as_ref().is_err_and(|error| !error.to_string().contains("sesame")), "{files:?}");
        assert_eq!(secrets, ["open sesame", "correct-horse-battery-staple"]);
    }
}
