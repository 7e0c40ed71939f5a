//! Decides what the leader writes into the spec: omitted values that must stay, and the first values of a cluster.

use cluster_settings::{ANONYMOUS_FIELD, SettingValues, top_level_name, validate_spec};
use serde_json::json;

use super::node_values::NodeAnswers;

/// `object` is `None` if the object does not exist. `previous` is the spec that the leader has accepted last.
pub(crate) fn complete_spec(
    object: Option<&SettingValues>,
    previous: &SettingValues,
    nodes: &NodeAnswers,
) -> SettingValues {
    let mut spec = object.unwrap_or(previous).clone();
    let mut kept_values = spec.find_kept_values(previous);
    spec.append(&mut kept_values);
    if nodes.values().flatten().any(|report| report.keeps_page_closed) {
        spec.insert(ANONYMOUS_FIELD.to_owned(), json!(false));
    }
    spec
}

/// Adds the published values of the sections that the spec lacks. Data from before the object has only these values.
pub(crate) fn import_published_values(spec: &mut SettingValues, published: &SettingValues) {
    let missing =
        published.select(|field| spec.keys().all(|known| top_level_name(known) != top_level_name(field)));
    missing.iter().for_each(|(field, value)| spec.adopt(field, value));
}

/// Returns the spec of a cluster that has never had the object. It has the values that the files of all nodes have, so that
/// no node changes. A single file can close the status pages, and no file can open them.
pub(crate) fn create_initial_spec(leader_zone: Option<&str>, nodes: &NodeAnswers) -> SettingValues {
    let files: Vec<_> = nodes.values().flatten().map(|report| &report.file).collect();
    let mut values =
        files.first().filter(|_| files.len() == nodes.len()).map_or_else(Default::default, |first| {
            first.select(|field| {
                field != ANONYMOUS_FIELD && files.iter().all(|file| file.get(field) == first.get(field))
            })
        });
    if files.iter().any(|file| file.get(ANONYMOUS_FIELD) == Some(&json!(false))) {
        values.insert(ANONYMOUS_FIELD.to_owned(), json!(false));
    }
    values.extend(
        leader_zone.filter(|name| !name.ends_with("UTC")).map(|name| ("timeZone".into(), json!(name))),
    );
    // A file accepts some values that the object refuses. These values stay in the file.
    let mut spec = SettingValues::default();
    for (field, value) in values.iter() {
        spec.insert(field.clone(), value.clone());
        if !validate_spec(&spec.to_json()).is_empty() {
            spec.remove(field);
        }
    }
    spec
}
