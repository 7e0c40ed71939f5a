//! The settings that each node acts on. Its `config.toml` can also have most of them.

use std::collections::{BTreeMap, BTreeSet};

use cluster_settings::{ANONYMOUS_FIELD, SettingValues, top_level_name};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const IMMEDIATE_FIELDS: [&str; 6] =
    ["homeNetworks", "podNetwork", "statusPage", "registries", "volumes", "certificates"];
/// A node restarts its services after a change of these fields.
const START_FIELDS: [&str; 6] = [
    "nodeMonitorGraceSeconds",
    "podEvictionSeconds",
    "voterReplacementSeconds",
    "loadBalancer",
    "ingress",
    "audit",
];

/// What a node tells the leader. Every node can request it, so it has no passwords.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeSettingsReport {
    pub(crate) file: SettingValues,
    pub(crate) in_effect: SettingValues,
    /// True if the pages were closed, and the cluster has since been restored from a backup in which they are open.
    pub(crate) keeps_page_closed: bool,
}

/// By the name of the node. A node that does not answer has no report.
pub type NodeAnswers = BTreeMap<String, Option<NodeSettingsReport>>;

pub(crate) fn is_read_at_start(field: &str) -> bool {
    START_FIELDS.contains(&top_level_name(field))
}

pub(crate) fn is_node_field(field: &str) -> bool {
    is_read_at_start(field) || IMMEDIATE_FIELDS.contains(&top_level_name(field))
}

pub fn default_values() -> SettingValues {
    SettingValues::from_json(&json!({
        "statusPage": {"anonymous": true},
        "volumes": {"keepDeleted": true},
        "nodeMonitorGraceSeconds": 10,
        "podEvictionSeconds": 5,
        "voterReplacementSeconds": 300,
        "loadBalancer": true,
        "ingress": {"httpPort": 80, "httpsPort": 443, "trustedProxies": []},
        "audit": {"maxSizeMib": 10, "maxBackups": 1},
    }))
}

/// Translates the keys of a `config.toml` that the object also has. The object has the content of a file instead of its
/// path, because a new card lacks the file.
pub fn read_file_values(config: &Value, read_text: impl Fn(&str) -> Option<String>) -> SettingValues {
    let mut values = SettingValues::default();
    for (key, value) in SettingValues::from_json(config).iter() {
        let read_content =
            || value.as_str().and_then(&read_text).filter(|text| !text.contains("PRIVATE KEY"));
        let (field, value) = match key.split('/').collect::<Vec<_>>()[..] {
            ["registries", .., "username" | "password"] => continue,
            ["registries", host, "ca_file"] => (format!("registries/{host}/ca"), json!(read_content())),
            ["registries", host, name] => {
                (format!("registries/{host}/{}", to_camel_case(name)), value.clone())
            }
            ["audit", "policy"] => (key.clone(), json!(read_content())),
            _ => (to_camel_case(key), value.clone()),
        };
        if is_node_field(&field) && !value.is_null() {
            values.insert(field, value);
        }
    }
    values
}

fn to_camel_case(key: &str) -> String {
    let characters =
        std::iter::once(' ').chain(key.chars()).zip(key.chars()).filter(|(_, this)| *this != '_');
    characters
        .map(|(previous, this)| if previous == '_' { this.to_ascii_uppercase() } else { this })
        .collect()
}

/// Returns a text such as `audit.max_backups, load_balancer`.
pub fn describe_file_keys<'a>(fields: impl IntoIterator<Item = &'a String>) -> String {
    let translate = |character: char| match character {
        '/' => ".".to_owned(),
        'A'..='Z' => format!("_{}", character.to_ascii_lowercase()),
        _ => character.to_string(),
    };
    let to_key = |field: &String| {
        let key: String = field.chars().map(translate).collect();
        if field.ends_with("/ca") { key + "_file" } else { key }
    };
    fields.into_iter().map(to_key).collect::<Vec<_>>().join(", ")
}

/// Returns the values for a node. Its file wins, but can never open what the object closes.
pub(crate) fn resolve(spec: &SettingValues, file: &SettingValues) -> SettingValues {
    let mut values = default_values();
    values.append(&mut spec.select(is_node_field));
    for (field, own) in file.iter() {
        let stricter = spec.get(field).and_then(|shared| choose_stricter(field, shared, own));
        values.insert(field.clone(), stricter.unwrap_or_else(|| own.clone()));
    }
    values
}

/// Returns `None` if the field does not control access.
fn choose_stricter(field: &str, first: &Value, second: &Value) -> Option<Value> {
    if field == "ingress/trustedProxies" {
        return Some(json!(intersect_networks(first, second)));
    }
    let grants_access =
        field == ANONYMOUS_FIELD || field.ends_with("/insecure") || field.ends_with("/insecureSkipVerify");
    grants_access.then(|| json!(first == true && second == true))
}

/// Two networks either have no common address, or one contains the other.
fn intersect_networks<'a>(first: &'a Value, second: &'a Value) -> Vec<&'a Value> {
    let parse = |network: &Value| network.as_str()?.parse::<ipnet::IpNet>().ok();
    let items = |list: &'a Value| list.as_array().into_iter().flatten();
    let mut common = Vec::new();
    for (list, other_list) in [(first, second), (second, first)] {
        for item in items(list) {
            let is_covered = parse(item).is_some_and(|network| {
                items(other_list).filter_map(parse).any(|other| other.contains(&network))
            });
            if is_covered && !common.contains(&item) {
                common.push(item);
            }
        }
    }
    common
}

pub(crate) fn find_differing_fields(first: &SettingValues, second: &SettingValues) -> BTreeSet<String> {
    first
        .keys()
        .chain(second.keys())
        .filter(|field| first.get(*field) != second.get(*field))
        .cloned()
        .collect()
}
