//! Updates the status of a CRD: accepted names, stored versions and conditions.

use serde_json::{Value, json};

use crate::encoding::json::{array_at, ensure_object, str_at};

/// Fields of `spec.names` that must be unique in an API group, and the reason that a conflict has in the
/// condition.
const UNIQUE_NAMES: [(&str, &str); 4] = [
    ("plural", "PluralConflict"),
    ("singular", "SingularConflict"),
    ("kind", "KindConflict"),
    ("listKind", "ListKindConflict"),
];

/// Returns the reason and message of the first name that another kind in the same API group already uses.
fn find_name_conflict(new: &Value, others: &[Value]) -> Option<(&'static str, String)> {
    let group = str_at(new, "/spec/group");
    let others = others.iter().filter(|other| {
        str_at(other, "/spec/group") == group
            && str_at(other, "/metadata/name") != str_at(new, "/metadata/name")
    });
    let mut resource_names: Vec<String> = Vec::new();
    let mut kinds: Vec<String> = Vec::new();
    for other in others {
        let accepted_name = |field: &str| str_at(other, &format!("/status/acceptedNames/{field}")).to_owned();
        resource_names.extend([accepted_name("plural"), accepted_name("singular")]);
        let short_names = array_at(other, "/status/acceptedNames/shortNames");
        resource_names.extend(short_names.iter().filter_map(Value::as_str).map(str::to_owned));
        kinds.extend([accepted_name("kind"), accepted_name("listKind")]);
    }
    for kind in crate::builtin_kinds().iter().filter(|kind| kind.group == group) {
        resource_names.extend([kind.plural.to_string(), kind.singular.to_string()]);
        resource_names.extend(kind.short_names.iter().map(ToString::to_string));
        kinds.extend([kind.kind.to_string(), kind.list_kind.to_string()]);
    }
    for (field, reason) in UNIQUE_NAMES {
        let name = str_at(new, &format!("/spec/names/{field}"));
        let used_names = if field.ends_with("ind") { &kinds } else { &resource_names };
        if !name.is_empty() && used_names.iter().any(|other| other == name) {
            return Some((reason, format!("{name:?} is already in use")));
        }
    }
    let mut short_names = array_at(new, "/spec/names/shortNames").iter().filter_map(Value::as_str);
    let conflicting_name = short_names.find(|name| resource_names.iter().any(|other| other == name))?;
    Some(("ShortNamesConflict", format!("{conflicting_name:?} is already in use")))
}

/// Sets the accepted names, stored versions and conditions of a CRD. `others`: all CRDs.
pub fn update_crd_status(new: &mut Value, others: &[Value], now: &str) {
    let conflict = find_name_conflict(new, others);
    let is_deleting = !str_at(new, "/metadata/deletionTimestamp").is_empty();
    let names = new["spec"]["names"].clone();
    let storage_version =
        array_at(new, "/spec/versions").iter().find(|v| v["storage"] == true).map(|v| v["name"].clone());
    let was_established = is_condition_true(new, "Established");
    let Some(status) = new.as_object_mut().and_then(|fields| ensure_object(fields, "status")) else { return };
    if conflict.is_none() {
        status.insert("acceptedNames".to_owned(), names);
    } else {
        status.entry("acceptedNames").or_insert_with(|| json!({"plural": "", "kind": ""}));
    }
    let stored_versions = status.entry("storedVersions").or_insert_with(|| json!([]));
    if let (Some(versions), Some(storage_version)) = (stored_versions.as_array_mut(), storage_version)
        && !versions.contains(&storage_version)
    {
        versions.push(storage_version);
    }
    let (accepted_status, reason, message) = match &conflict {
        None => ("True", "NoConflicts", "no conflicts found".to_owned()),
        Some((reason, message)) => ("False", *reason, message.clone()),
    };
    set_condition(status, "NamesAccepted", accepted_status, reason, &message, now);
    // An established kind stays established, even if its names conflict later.
    let (established_status, reason, message) = if was_established || conflict.is_none() {
        ("True", "InitialNamesAccepted", "the initial names have been accepted")
    } else {
        ("False", "NotAccepted", "not all names are accepted")
    };
    set_condition(status, "Established", established_status, reason, message, now);
    if is_deleting {
        let message = "CustomResourceDefinition marked for deletion; CustomResource deletion will begin soon";
        set_condition(status, "Terminating", "True", "InstanceDeletionPending", message, now);
    }
}

fn is_condition_true(definition: &Value, kind: &str) -> bool {
    array_at(definition, "/status/conditions").iter().any(|c| c["type"] == kind && c["status"] == "True")
}

/// Sets a condition. `lastTransitionTime` only changes if the status does.
fn set_condition(
    status: &mut crate::encoding::json::JsonObject,
    kind: &str,
    value: &str,
    reason: &str,
    message: &str,
    now: &str,
) {
    let conditions = status.entry("conditions").or_insert_with(|| json!([]));
    if !conditions.is_array() {
        *conditions = json!([]);
    }
    let Some(condition_list) = conditions.as_array_mut() else { return };
    let index = condition_list.iter().position(|c| c["type"] == kind);
    let last_transition = index
        .map(|position| &condition_list[position])
        .filter(|c| c["status"] == value)
        .and_then(|c| c["lastTransitionTime"].as_str())
        .unwrap_or(now);
    let condition = json!({"type": kind, "status": value, "lastTransitionTime": last_transition, "reason": reason, "message": message});
    match index {
        Some(position) => condition_list[position] = condition,
        None => condition_list.push(condition),
    }
}
