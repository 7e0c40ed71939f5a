//! Reads all roles and bindings, aggregates the ClusterRoles, and writes what has changed in one transaction.
//!
//! A controller aggregates later changes. The server cannot wait for it when it starts, because it authorizes
//! requests immediately.

use std::collections::BTreeMap;
use std::sync::Arc;

use resources::KindDescriptor;
use resources::selectors::label_selector::Selector;
use serde_json::Value;
use store::{CommitError, KvRecord, KvWrite, Precondition, Txn};

use crate::authorization::RBAC_GROUP;
use crate::object::{array_at, str_at};
use crate::status::{Result, Status};
use crate::storage::{ObjectStorage, decode_record, encode_object, storage_prefix};

/// Stored roles and bindings by key, with their revision; `None` for new ones.
pub(super) type StoredRbacObjects = BTreeMap<String, (Option<u64>, Value)>;

/// Returns all objects of an RBAC kind.
pub(super) fn load_rbac_objects(storage: &ObjectStorage, plural: &str) -> Result<StoredRbacObjects> {
    let kind = rbac_descriptor(plural)?;
    let records = storage.store_for_kind(kind).list(&storage_prefix(kind, None), None, 0).records;
    let read_record = |record: &KvRecord| {
        let object = decode_record(kind, record)?;
        Ok((record.key.to_string(), (Some(record.mod_revision), object)))
    };
    records.iter().map(read_record).collect()
}

/// Writes the objects that differ, in one transaction.
pub(super) async fn write_rbac_objects(
    storage: &ObjectStorage,
    old_objects: &StoredRbacObjects,
    new_objects: &StoredRbacObjects,
) -> std::result::Result<(), CommitError> {
    let changed_objects = new_objects.iter().filter(|(key, object)| old_objects.get(*key) != Some(object));
    let write = |(key, (revision, object)): (&String, &(Option<u64>, Value))| {
        let kind = resources::find_builtin_by_kind(str_at(object, "/apiVersion"), str_at(object, "/kind"))?;
        let precondition = revision.map_or(Precondition::Absent, Precondition::ModRevision);
        let value = encode_object(kind, &mut object.clone()).ok()?;
        Some(KvWrite { key: key.clone(), precondition, value: Some(value) })
    };
    let writes: Vec<KvWrite> = changed_objects.filter_map(write).collect();
    if !writes.is_empty() {
        storage.durable().commit(Txn { writes }).await?;
    }
    Ok(())
}

pub(super) fn rbac_descriptor(plural: &str) -> Result<&'static Arc<KindDescriptor>> {
    resources::find_builtin_by_resource(RBAC_GROUP, "v1", plural).ok_or_else(Status::unknown_resource)
}

/// Calls `aggregate_rules` for all stored ClusterRoles.
pub(super) fn aggregate_stored_roles(objects: &mut StoredRbacObjects) -> Result<()> {
    let prefix = storage_prefix(rbac_descriptor("clusterroles")?, None);
    let cluster_roles = objects.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
    let (keys, mut roles): (Vec<String>, Vec<Value>) =
        cluster_roles.map(|(key, (_, role))| (key.clone(), role.clone())).unzip();
    aggregate_rules(&mut roles);
    for (key, role) in keys.iter().zip(roles) {
        if let Some((_, old)) = objects.get_mut(key) {
            *old = role;
        }
    }
    Ok(())
}

/// Copies the rules of the selected roles into each role with an `aggregationRule`. Selected roles may be
/// aggregated too, so the copying repeats until nothing changes.
pub(super) fn aggregate_rules(roles: &mut [Value]) {
    for _ in 0..roles.len() {
        let mut has_changed = false;
        for index in 0..roles.len() {
            if let Some(rules) =
                aggregated_rules(roles, index).filter(|rules| rules != array_at(&roles[index], "/rules"))
            {
                roles[index]["rules"] = rules.into();
                has_changed = true;
            }
        }
        if !has_changed {
            return;
        }
    }
}

fn aggregated_rules(roles: &[Value], index: usize) -> Option<Vec<Value>> {
    roles[index].get("aggregationRule").filter(|rule| rule.is_object())?;
    let selectors = array_at(&roles[index], "/aggregationRule/clusterRoleSelectors");
    let selectors: Vec<Selector> =
        selectors.iter().filter_map(|s| Selector::from_label_selector(s).ok()).collect();
    let is_selected = |(i, other): &(usize, &Value)| {
        let labels = other.pointer("/metadata/labels");
        *i != index && selectors.iter().any(|selector| selector.matches(labels))
    };
    let mut rules = Vec::new();
    for rule in roles.iter().enumerate().filter(is_selected).flat_map(|(_, other)| array_at(other, "/rules"))
    {
        if !rules.contains(rule) {
            rules.push(rule.clone());
        }
    }
    Some(rules)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn aggregation_of_roles_that_select_each_other_ends() {
        let role = |name: &str, label: &str, selected_label: &str, rules: Value| {
            json!({"metadata": {"name": name, "labels": {label: ""}}, "rules": rules,
                "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {selected_label: ""}}]}})
        };
        let rule = json!([{"verbs": ["get"]}]);
        let mut roles = vec![role("a", "x", "y", json!([])), role("b", "y", "x", rule.clone())];
        aggregate_rules(&mut roles);
        assert_eq!(array_at(&roles[0], "/rules"), array_at(&roles[1], "/rules"));
    }
}
