//! Updates `metadata.managedFields` on every write, and detects conflicts between managers.

use serde_json::{Value, json};

use super::compare::{collect_fields, compare_objects, validate_value};
use super::field_set::FieldSet;
use super::merge::{merge_values, remove_field_set};
use super::merge_schema::MergeSchema;

pub use super::field_set::format_field_path;

/// Maximum number of entries with the operation `Update` per object. If there are more, the oldest are merged
/// into one, as upstream does.
const MAX_UPDATE_MANAGERS: usize = 10;
/// The manager of the entry that the oldest updates are merged into.
const ANCIENT_CHANGES_MANAGER: &str = "ancient-changes";
/// The manager of all fields that were set before the first apply, if the object had no managed fields.
const BEFORE_FIRST_APPLY_MANAGER: &str = "before-first-apply";
/// Client-side `kubectl apply` stores the last applied object in this annotation, as JSON.
const LAST_APPLIED_ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Fields that the server sets and that no client can manage.
const UNMANAGED_FIELDS: [&[&str]; 11] = [
    &["f:apiVersion"],
    &["f:kind"],
    &["f:metadata"],
    &["f:metadata", "f:name"],
    &["f:metadata", "f:namespace"],
    &["f:metadata", "f:creationTimestamp"],
    &["f:metadata", "f:selfLink"],
    &["f:metadata", "f:uid"],
    &["f:metadata", "f:generation"],
    &["f:metadata", "f:managedFields"],
    &["f:metadata", "f:resourceVersion"],
];

/// The `operation` of an entry in `metadata.managedFields`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ManagedFieldsOperation {
    /// Server-side apply: the client manages all fields that it applied.
    Apply,
    /// Any other write: the client manages the fields that it changed.
    Update,
}

/// The client that writes an object, as recorded in `metadata.managedFields`.
#[derive(Clone, Copy, Debug)]
pub struct FieldManager<'a> {
    /// The `fieldManager` parameter, or a name derived from the user agent.
    pub manager: &'a str,
    /// `status` or `scale`; empty for a write of the object itself.
    pub subresource: &'a str,
    /// The API version that the client uses for the object.
    pub api_version: &'a str,
    /// The current time in RFC 3339 format.
    pub now: &'a str,
}

/// An entry of `metadata.managedFields`.
#[derive(Clone, Debug, PartialEq)]
struct ManagedFieldsEntry {
    manager: String,
    operation: ManagedFieldsOperation,
    api_version: String,
    time: String,
    subresource: String,
    fields: FieldSet,
}

/// A field that an apply would change although another client manages it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApplyConflict {
    /// The other manager and its operation: `"kubectl" using v1 at 2026-11-24T15:00:00Z`.
    pub manager: String,
    /// The path, such as `.spec.replicas`.
    pub field: String,
}

/// Why an apply was refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyError {
    /// Other clients manage fields that would change.
    Conflicts(Vec<ApplyConflict>),
    /// The applied object does not match the schema of its kind.
    Invalid(Vec<String>),
    /// The applied object contains `metadata.managedFields`, which clients cannot apply.
    ManagedFieldsNotAllowed,
}

impl ManagedFieldsEntry {
    fn decode(entry: &Value) -> Option<Self> {
        let text = |name: &str| entry.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
        let operation = match text("operation").as_str() {
            "Apply" => ManagedFieldsOperation::Apply,
            "Update" => ManagedFieldsOperation::Update,
            _ => return None,
        };
        Some(Self {
            manager: text("manager"),
            operation,
            api_version: text("apiVersion"),
            time: text("time"),
            subresource: text("subresource"),
            fields: entry.get("fieldsV1").map_or_else(|| Some(FieldSet::default()), FieldSet::decode)?,
        })
    }

    fn encode(self) -> Value {
        let operation = match self.operation {
            ManagedFieldsOperation::Apply => "Apply",
            ManagedFieldsOperation::Update => "Update",
        };
        let mut entry = json!({"manager": self.manager, "operation": operation, "apiVersion": self.api_version,
            "fieldsType": "FieldsV1"});
        // `json!` would copy the fields, so they are assigned afterwards.
        entry["fieldsV1"] = self.fields.encode();
        for (name, value) in [("time", &self.time), ("subresource", &self.subresource)] {
            if !value.is_empty() {
                entry[name] = value.as_str().into();
            }
        }
        entry
    }

    fn new(field_manager: &FieldManager<'_>, operation: ManagedFieldsOperation, fields: FieldSet) -> Self {
        Self {
            manager: field_manager.manager.to_owned(),
            operation,
            api_version: field_manager.api_version.to_owned(),
            time: field_manager.now.to_owned(),
            subresource: field_manager.subresource.to_owned(),
            fields,
        }
    }

    /// An applier keeps one entry for all API versions; an updater has one for each version.
    fn has_same_manager(&self, other: &Self) -> bool {
        self.manager == other.manager
            && self.operation == other.operation
            && self.subresource == other.subresource
            && (self.operation == ManagedFieldsOperation::Apply || self.api_version == other.api_version)
    }

    /// Describes the entry in upstream's format for conflict messages.
    fn describe_manager(&self) -> String {
        let mut description = format!("{:?}", self.manager);
        if !self.subresource.is_empty() {
            description += &format!(" with subresource {:?}", self.subresource);
        }
        if self.operation == ManagedFieldsOperation::Update {
            description += &format!(" using {}", self.api_version);
            if !self.time.is_empty() {
                description += &format!(" at {}", self.time);
            }
        }
        description
    }
}

/// Reads `metadata.managedFields`; `None` if an entry is malformed.
fn decode_managed_fields(object: &Value) -> Option<Vec<ManagedFieldsEntry>> {
    match object.pointer("/metadata/managedFields") {
        Some(Value::Array(entries)) => entries.iter().map(ManagedFieldsEntry::decode).collect(),
        _ => Some(Vec::new()),
    }
}

/// Replaces `metadata.managedFields`, in upstream's order and without empty entries.
fn set_managed_fields(object: &mut Value, mut entries: Vec<ManagedFieldsEntry>) {
    entries.retain(|entry| !entry.fields.is_empty());
    entries.sort_by(|a, b| {
        (a.operation, &a.time, &a.manager, &a.api_version, &a.subresource).cmp(&(
            b.operation,
            &b.time,
            &b.manager,
            &b.api_version,
            &b.subresource,
        ))
    });
    let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return };
    if entries.is_empty() {
        meta.remove("managedFields");
    } else {
        meta.insert(
            "managedFields".to_owned(),
            entries.into_iter().map(ManagedFieldsEntry::encode).collect(),
        );
    }
}

/// Clients clear `metadata.managedFields` by writing an empty list or a list with one empty entry.
fn is_managed_fields_reset(object: &Value) -> bool {
    match object.pointer("/metadata/managedFields") {
        Some(Value::Array(entries)) => {
            entries.is_empty() || entries.len() == 1 && entries[0].as_object().is_some_and(|e| e.is_empty())
        }
        _ => false,
    }
}

/// Returns the entries to start from: those in the written object if it has valid ones, else those of the
/// live object.
fn managed_fields_before_write(
    live: &Value,
    new: &Value,
    field_manager: &FieldManager<'_>,
) -> Vec<ManagedFieldsEntry> {
    if field_manager.subresource.is_empty() {
        if is_managed_fields_reset(new) {
            return Vec::new();
        }
        if let Some(new_entries) = decode_managed_fields(new).filter(|sent| !sent.is_empty()) {
            return new_entries;
        }
    }
    decode_managed_fields(live).unwrap_or_default()
}

fn without_unmanaged_fields(mut set: FieldSet) -> FieldSet {
    UNMANAGED_FIELDS.iter().for_each(|path| set.remove_path(path));
    set
}

/// Sets `metadata.managedFields` of a new object that was not created by apply.
pub fn record_managers_on_create(schema: MergeSchema<'_>, new: &mut Value, field_manager: &FieldManager<'_>) {
    let changes = compare_objects(schema, &json!({}), new);
    let mut set = changes.added;
    set.insert_paths_of(&changes.modified);
    let set = without_unmanaged_fields(set);
    set_managed_fields(
        new,
        vec![ManagedFieldsEntry::new(field_manager, ManagedFieldsOperation::Update, set)],
    );
}

/// Updates `metadata.managedFields` after any write that is not an apply.
pub fn record_managers_on_update(
    schema: MergeSchema<'_>,
    live: &Value,
    new: &mut Value,
    field_manager: &FieldManager<'_>,
) {
    let mut entries = managed_fields_before_write(live, new, field_manager);
    if entries.is_empty() {
        // As upstream, an object without recorded managers (old or reset) gets them with the next apply only.
        return set_managed_fields(new, entries);
    }
    let changes = compare_objects(schema, live, new);
    let changed_fields = changes.added.union(&changes.modified);
    let lost_fields = changed_fields.union(&changes.removed);
    let mut new_entry = ManagedFieldsEntry::new(
        field_manager,
        ManagedFieldsOperation::Update,
        without_unmanaged_fields(changed_fields),
    );
    let has_changes = !new_entry.fields.is_empty();
    if let (true, Some(index)) =
        (has_changes, entries.iter().position(|entry| entry.has_same_manager(&new_entry)))
    {
        let newly_changed_fields = std::mem::replace(&mut new_entry.fields, entries.remove(index).fields);
        new_entry.fields.remove_paths_of(&changes.removed);
        new_entry.fields.insert_paths_of(&newly_changed_fields);
    }
    entries.iter_mut().for_each(|entry| entry.fields.remove_paths_of(&lost_fields));
    entries.extend(has_changes.then_some(new_entry));
    merge_oldest_updates(&mut entries);
    set_managed_fields(new, entries);
}

/// Removes changed fields from the managers that use a different API version of the kind, in which fields can
/// have different names. `converted_old` and `converted_new` are the old and the new object in that version.
/// Without `force`, fails if one of these managers manages a changed field.
pub fn release_changed_fields(
    schema: MergeSchema<'_>,
    (converted_old, converted_new): (&Value, &Value),
    new: &mut Value,
    force: bool,
) -> Result<(), ApplyError> {
    let version = converted_new.get("apiVersion").and_then(Value::as_str).unwrap_or_default();
    let changes = compare_objects(schema, converted_old, converted_new);
    let changed_fields = changes.added.union(&changes.modified);
    let lost_fields = changed_fields.union(&changes.removed);
    let Some(mut entries) = decode_managed_fields(new) else { return Ok(()) };
    let mut conflicts = Vec::new();
    for entry in entries.iter_mut().filter(|entry| entry.api_version == version) {
        let manager = entry.describe_manager();
        let conflicting_fields = entry.fields.intersection(&changed_fields);
        conflicts.extend(
            conflicting_fields
                .paths()
                .iter()
                .map(|path| ApplyConflict { manager: manager.clone(), field: format_field_path(path) }),
        );
        entry.fields.remove_paths_of(&lost_fields);
    }
    if !force && !conflicts.is_empty() {
        return Err(ApplyError::Conflicts(conflicts));
    }
    set_managed_fields(new, entries);
    Ok(())
}

/// Merges the oldest updates into one entry per API version until at most `MAX_UPDATE_MANAGERS` remain.
fn merge_oldest_updates(entries: &mut Vec<ManagedFieldsEntry>) {
    entries.retain(|entry| !entry.fields.is_empty());
    let count_updates = |entries: &[ManagedFieldsEntry]| {
        entries.iter().filter(|e| e.operation == ManagedFieldsOperation::Update).count()
    };
    while count_updates(entries) > MAX_UPDATE_MANAGERS {
        let find_oldest = |entries: &[ManagedFieldsEntry], version: Option<&str>| {
            let is_candidate = |e: &&(usize, &ManagedFieldsEntry)| {
                e.1.operation == ManagedFieldsOperation::Update
                    && version.is_none_or(|version| {
                        e.1.api_version == version && e.1.manager != ANCIENT_CHANGES_MANAGER
                    })
            };
            let indexed_entries: Vec<(usize, &ManagedFieldsEntry)> = entries.iter().enumerate().collect();
            indexed_entries
                .iter()
                .filter(is_candidate)
                .min_by_key(|(_, e)| (e.manager != ANCIENT_CHANGES_MANAGER, &e.time))
                .map(|(i, _)| *i)
        };
        let Some(first_index) = find_oldest(entries, None) else { return };
        let mut merged_entry = entries.remove(first_index);
        let Some(second_index) = find_oldest(entries, Some(&merged_entry.api_version)) else {
            entries.push(merged_entry);
            return;
        };
        let second_entry = entries.remove(second_index);
        merged_entry.fields = merged_entry.fields.union(&second_entry.fields);
        merged_entry.time = merged_entry.time.max(second_entry.time);
        merged_entry.manager = ANCIENT_CHANGES_MANAGER.to_owned();
        merged_entry.subresource = String::new();
        entries.push(merged_entry);
    }
}

/// Checks that an applied object matches its schema. As upstream, server-side apply refuses unknown fields.
pub fn validate_apply_configuration(schema: MergeSchema<'_>, applied: &Value) -> Result<(), ApplyError> {
    let errors = validate_value(schema, applied);
    if errors.is_empty() {
        return Ok(());
    }
    let messages =
        errors.iter().map(|error| format!("{}: {}", format_field_path(&error.path), error.message)).collect();
    Err(ApplyError::Invalid(messages))
}

/// Returns the object after a server-side apply. `live` is `None` if the object does not exist yet. Fields
/// that the manager applied before and no longer applies are removed, unless another manager has them.
pub fn apply_configuration(
    schema: MergeSchema<'_>,
    live: Option<&Value>,
    applied: &Value,
    field_manager: &FieldManager<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    if applied.pointer("/metadata/managedFields").is_some() {
        return Err(ApplyError::ManagedFieldsNotAllowed);
    }
    validate_apply_configuration(schema, applied)?;
    let set = without_unmanaged_fields(collect_fields(schema, applied));
    let Some(live) = live else {
        let mut new = applied.clone();
        set_managed_fields(
            &mut new,
            vec![ManagedFieldsEntry::new(field_manager, ManagedFieldsOperation::Apply, set)],
        );
        return Ok(new);
    };
    let apply = ServerSideApply { schema, live, applied, field_manager, applied_fields: set };
    match apply.merge_and_update_managers(force) {
        Err(conflicts) => apply.take_over_client_side_apply(conflicts),
        Ok(new) => Ok(new),
    }
    .map(|new| apply.update_last_applied_annotation(new))
}

struct ServerSideApply<'a> {
    schema: MergeSchema<'a>,
    live: &'a Value,
    applied: &'a Value,
    field_manager: &'a FieldManager<'a>,
    /// The fields that `applied` sets.
    applied_fields: FieldSet,
}

impl ServerSideApply<'_> {
    fn merge_and_update_managers(&self, force: bool) -> Result<Value, Vec<(ManagedFieldsEntry, FieldSet)>> {
        let mut entries = self.live_managers();
        let mut new_entry = ManagedFieldsEntry::new(
            self.field_manager,
            ManagedFieldsOperation::Apply,
            self.applied_fields.clone(),
        );
        let last_entry = entries
            .iter()
            .position(|entry| entry.has_same_manager(&new_entry))
            .map(|index| entries.remove(index));
        let mut new = merge_values(self.schema, self.live, self.applied);
        if let Some(last_entry) = &last_entry {
            self.remove_abandoned_fields(&mut new, &last_entry.fields, &entries);
        }
        let changes = compare_objects(self.schema, self.live, &new);
        let changed_fields = changes.added.union(&changes.modified);
        let conflicts: Vec<(ManagedFieldsEntry, FieldSet)> = entries
            .iter()
            .map(|entry| (entry.clone(), entry.fields.intersection(&changed_fields)))
            .filter(|(_, set)| !set.is_empty())
            .collect();
        if !conflicts.is_empty() && !force {
            return Err(conflicts);
        }
        let lost_fields = changed_fields.union(&changes.removed);
        entries.iter_mut().for_each(|entry| entry.fields.remove_paths_of(&lost_fields));
        if let Some(last_entry) = last_entry {
            let is_unchanged =
                last_entry.fields == new_entry.fields && last_entry.api_version == new_entry.api_version;
            let has_lost_fields = !without_unmanaged_fields(lost_fields).is_empty();
            if is_unchanged && !has_lost_fields {
                new_entry.time = last_entry.time;
            }
        }
        entries.push(new_entry);
        set_managed_fields(&mut new, entries);
        Ok(new)
    }

    /// Returns the managers of the live object. If none are recorded, one entry gets all fields, so that an
    /// apply cannot silently overwrite them.
    fn live_managers(&self) -> Vec<ManagedFieldsEntry> {
        let entries = decode_managed_fields(self.live).unwrap_or_default();
        if !entries.is_empty() {
            return entries;
        }
        let changes = compare_objects(self.schema, &json!({}), self.live);
        let field_manager = FieldManager { manager: BEFORE_FIRST_APPLY_MANAGER, ..*self.field_manager };
        vec![ManagedFieldsEntry::new(
            &field_manager,
            ManagedFieldsOperation::Update,
            without_unmanaged_fields(changes.added.union(&changes.modified)),
        )]
    }

    /// Removes the fields that this manager applied last time and no longer applies, unless another manager
    /// has them.
    fn remove_abandoned_fields(
        &self,
        new: &mut Value,
        last_applied_fields: &FieldSet,
        others: &[ManagedFieldsEntry],
    ) {
        let with_ancestors = |set: &FieldSet| set.with_declared_ancestors(self.schema, &follow_path_element);
        // Unlike `applied_fields`, this includes fields that nobody manages, such as `metadata.name`.
        let configuration_fields = collect_fields(self.schema, self.applied);
        let managed_fields = others.iter().fold(configuration_fields, |all, entry| all.union(&entry.fields));
        let abandoned_fields =
            with_ancestors(last_applied_fields).difference(&with_ancestors(&managed_fields));
        if !abandoned_fields.is_empty() {
            remove_field_set(self.schema, new, &abandoned_fields);
            // A map or list is removed with its last part, even if it is now applied as empty.
            *new = merge_values(self.schema, new, self.applied);
        }
    }

    /// Lets `kubectl apply --server-side` take over the fields that client-side apply set, unless they
    /// changed since.
    fn take_over_client_side_apply(
        &self,
        conflicts: Vec<(ManagedFieldsEntry, FieldSet)>,
    ) -> Result<Value, ApplyError> {
        let conflict_error = |conflicts: &[(ManagedFieldsEntry, FieldSet)]| {
            let apply_conflicts = conflicts.iter().flat_map(|(entry, set)| {
                set.paths().into_iter().map(|path| ApplyConflict {
                    manager: entry.describe_manager(),
                    field: format_field_path(&path),
                })
            });
            ApplyError::Conflicts(apply_conflicts.collect())
        };
        if self.field_manager.manager != "kubectl" {
            return Err(conflict_error(&conflicts));
        }
        let unchanged_fields = self.unchanged_last_applied_fields().unwrap_or_default();
        let remaining_conflicts: Vec<(ManagedFieldsEntry, FieldSet)> = conflicts
            .into_iter()
            .map(|(entry, set)| (entry, set.difference(&unchanged_fields)))
            .filter(|(_, set)| !set.is_empty())
            .collect();
        if !remaining_conflicts.is_empty() {
            return Err(conflict_error(&remaining_conflicts));
        }
        self.merge_and_update_managers(true).map_err(|conflicts| conflict_error(&conflicts))
    }

    /// Returns the fields in the last-applied annotation whose values are still the same in the live object.
    fn unchanged_last_applied_fields(&self) -> Option<FieldSet> {
        let text = last_applied_annotation(self.live)?;
        let last_applied: Value = serde_json::from_str(text).ok()?;
        if !last_applied.is_object() || !validate_value(self.schema, &last_applied).is_empty() {
            return None;
        }
        let changes = compare_objects(self.schema, &last_applied, self.live);
        let changed_fields = changes.added.union(&changes.modified).union(&changes.removed);
        Some(collect_fields(self.schema, &last_applied).difference(&changed_fields))
    }

    /// Updates the annotation of client-side apply if the object has one, so that users can switch back to
    /// it.
    fn update_last_applied_annotation(&self, mut new: Value) -> Value {
        if self.field_manager.manager == "kubectl" && last_applied_annotation(self.live).is_some() {
            let mut last_applied = self.applied.clone();
            if let Some(annotations) =
                last_applied.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut)
            {
                annotations.remove(LAST_APPLIED_ANNOTATION);
            }
            if let Some(annotations) = new.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut)
            {
                annotations.insert(LAST_APPLIED_ANNOTATION.to_owned(), format!("{last_applied}\n").into());
            }
        }
        new
    }
}

fn last_applied_annotation(object: &Value) -> Option<&str> {
    object.pointer("/metadata/annotations")?.get(LAST_APPLIED_ANNOTATION)?.as_str()
}

/// Returns whether a path element is a field that the schema declares, and the schema of the element.
fn follow_path_element<'a>(schema: MergeSchema<'a>, element: &str) -> (bool, MergeSchema<'a>) {
    match element.strip_prefix("f:") {
        Some(name) => {
            (schema.declares_field(name), schema.field_schema(name).unwrap_or_else(MergeSchema::untyped))
        }
        None => (false, schema.item_schema()),
    }
}
