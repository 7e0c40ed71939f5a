//! Merges the object with the other places of settings. The record is the common ancestor of both sides.

use std::collections::BTreeMap;

use cluster_settings::{ANONYMOUS_FIELD, SettingValues, top_level_name, validate_spec};
use serde_json::json;

use super::node_values::{NodeAnswer, NodeAnswers, is_node_field};
use crate::record::SettingsRecord;

/// Returns the next record, whose spec the object gets too. `object` is `None` if the object does not exist.
pub(crate) fn merge(
    previous: &SettingsRecord,
    object: Option<&SettingValues>,
    working_copies: &BTreeMap<String, SettingValues>,
    nodes: &NodeAnswers,
) -> SettingsRecord {
    let mut next = SettingsRecord { spec: object.unwrap_or(&previous.spec).clone(), ..previous.clone() };
    let mut kept_values = next.spec.find_kept_values(&previous.spec);
    next.spec.append(&mut kept_values);
    if next.spec != previous.spec {
        next.overruled.clear();
    }
    for (section, values) in working_copies {
        match next.working_copies.insert(section.clone(), values.clone()) {
            Some(known) => {
                adopt_changes(
                    &mut next,
                    &previous.spec,
                    &values.select(|field| known.get(field) != values.get(field)),
                );
            }
            None => adopt_missing_settings(&mut next.spec, values),
        }
    }
    migrate_files(&mut next, nodes);
    withdraw_removed_trust(&mut next, nodes);
    next
}

/// Returns the sections whose working copy has vanished although the object still enables them.
pub(crate) fn find_vanished_copies(
    previous: &SettingsRecord,
    object: Option<&SettingValues>,
    working_copies: &BTreeMap<String, SettingValues>,
) -> BTreeMap<String, SettingValues> {
    let mut vanished = working_copies.clone();
    vanished.retain(|section, values| {
        let is_enabled = |values: &SettingValues| values.get(&format!("{section}/enabled"))?.as_bool();
        is_enabled(values) == Some(false)
            && previous.working_copies.get(section).and_then(is_enabled) == Some(true)
            && object.and_then(is_enabled) != Some(false)
    });
    vanished
}

/// An owner who removes a key such as `insecure_skip_verify` from the files expects that certificates are verified again.
fn withdraw_removed_trust(next: &mut SettingsRecord, nodes: &NodeAnswers) {
    let reports = || nodes.values().filter_map(NodeAnswer::report);
    for field in reports().flat_map(|report| &report.trust_history) {
        let is_removed = reports().all(|report| !report.file.contains_key(field));
        if is_removed && next.migrated.remove(field).as_ref() == next.spec.get(field) {
            next.spec.remove(field);
        }
    }
}

fn adopt_changes(next: &mut SettingsRecord, previous_spec: &SettingValues, changes: &SettingValues) {
    for (field, value) in changes.iter() {
        let wanted = next.spec.get(field);
        if wanted != previous_spec.get(field) && wanted.is_some_and(|wanted| wanted != value) {
            next.overruled.insert(field.clone(), value.clone());
        } else {
            next.spec.adopt(field, value);
        }
    }
}

fn adopt_missing_settings(spec: &mut SettingValues, values: &SettingValues) {
    let missing =
        values.select(|field| spec.keys().all(|known| top_level_name(known) != top_level_name(field)));
    missing.iter().for_each(|(field, value)| spec.adopt(field, value));
}

/// Takes over the values that the files of all nodes have, so a migration changes no node. A single file can close the
/// status pages, and no file can open them.
fn migrate_files(next: &mut SettingsRecord, nodes: &NodeAnswers) {
    let files: Vec<_> = nodes.values().filter_map(NodeAnswer::report).map(|report| &report.file).collect();
    if files.iter().any(|file| file.get(ANONYMOUS_FIELD) == Some(&json!(false))) {
        next.spec.entry(ANONYMOUS_FIELD.to_owned()).or_insert(json!(false));
    }
    let Some(first) = files.first().filter(|_| files.len() == nodes.len()) else { return };
    let common = first.select(|field| {
        is_node_field(field)
            && field != ANONYMOUS_FIELD
            && files.iter().all(|file| file.get(field) == first.get(field))
    });
    for (field, value) in common.iter() {
        let migrated = next.migrated.insert(field.clone(), value.clone());
        let mut spec = next.spec.clone();
        let is_chosen_by_owner = spec.insert(field.clone(), value.clone()) != migrated;
        if !is_chosen_by_owner && validate_spec(&spec.to_json()).is_empty() {
            next.spec = spec;
        }
    }
}
