//! Gives a new card the settings of a lost card.

use toml_edit::{DocumentMut, Item, Table, TableLike, TomlError, Value};

/// The new card has its own values.
const IDENTITY_KEYS: [&str; 4] = ["node_name", "address", "cluster_secret", "cgroup_root"];
/// These keys name files that the new card may lack, or must not change while the node is in a cluster.
const MANUAL_KEYS: [&str; 8] = [
    "data_dir",
    "run_dir",
    "manifests_dir",
    "static_pod_path",
    "api_port",
    "kubelet_port",
    "audit",
    "ca_file",
];

#[derive(Debug, Default)]
pub(crate) struct MergedSettings {
    pub text: String,
    pub added_keys: Vec<String>,
    /// The owner has to decide about these keys.
    pub differing_keys: Vec<String>,
}

/// Adds the keys of `saved` that `present` lacks. Both texts are a `config.toml`.
pub(crate) fn merge_settings(present: &str, saved: &str) -> Result<MergedSettings, TomlError> {
    let (mut present, mut merged) = (present.parse::<DocumentMut>()?, MergedSettings::default());
    merged.merge_table(present.as_table_mut(), saved.parse::<DocumentMut>()?.as_table(), "");
    Ok(MergedSettings { text: present.to_string(), ..merged })
}

impl MergedSettings {
    fn merge_table(&mut self, present: &mut dyn TableLike, saved: &dyn TableLike, prefix: &str) {
        for (key, item) in saved.iter() {
            let name = format!("{prefix}{key}");
            if IDENTITY_KEYS.contains(&name.as_str()) {
                continue;
            }
            if !present.contains_key(key) && !MANUAL_KEYS.contains(&key) {
                let mut table = Table::new();
                table.set_implicit(true);
                present.insert(
                    key,
                    if item.is_table_like() {
                        table.into()
                    } else {
                        strip_comments(item).map(Item::Value).unwrap_or_default()
                    },
                );
                self.added_keys.extend((!item.is_table_like()).then(|| name.clone()));
            }
            let is_equal = present.get(key).map(format_value) == Some(format_value(item));
            match (present.get_mut(key).and_then(Item::as_table_like_mut), item.as_table_like()) {
                (Some(present), Some(saved)) if !MANUAL_KEYS.contains(&key) => {
                    self.merge_table(present, saved, &format!("{name}."))
                }
                _ if is_equal => {}
                _ => self.differing_keys.push(name),
            }
        }
    }
}

fn format_value(item: &Item) -> Option<String> {
    strip_comments(item).map(|value| value.to_string())
}

fn strip_comments(item: &Item) -> Option<Value> {
    item.clone().into_value().ok().map(|value| value.decorated(" ", ""))
}
