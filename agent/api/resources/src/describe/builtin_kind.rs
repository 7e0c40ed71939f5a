//! How a built-in kind is defined: as a constant of [`BuiltinKind`] in [`crate::kinds`].

use serde_json::Value;

use crate::describe::field_rule::{FieldRule, validate_object_fields};
use crate::describe::subresource::Subresource;
use crate::validation::status_causes::StatusCauses;

/// A column of the `Table` that `kubectl get` prints.
#[derive(Clone, Copy)]
pub struct TableColumn {
    /// The heading in upstream's spelling: `Ready`, which kubectl prints as `READY`.
    pub name: &'static str,
    /// The OpenAPI type: `string`, `integer`, `boolean` or `date`.
    pub value_type: &'static str,
    /// The OpenAPI format, which is `name` for the first column and else empty.
    pub format: &'static str,
    /// 0 for columns that are always shown, 1 for those of `kubectl get -o wide`.
    pub priority: i32,
    pub cell: fn(&Value, &CellContext) -> Value,
}

/// The input of a table cell besides the object.
#[derive(Clone, Copy, Debug)]
pub struct CellContext {
    /// The current time in seconds since the epoch, to compute ages.
    pub now: i64,
}

/// The API version in which objects of a built-in kind are stored, if a second version serves the same
/// objects.
#[derive(Clone, Copy)]
pub struct StorageVersion {
    /// The group of the stored version. Its plural is that of the served one.
    pub group: &'static str,
    pub version: &'static str,
    /// Converts a stored object to the served version, in place.
    pub load: fn(&mut Value),
    /// Converts an object to the stored version, in place and without loss.
    pub store: fn(&mut Value),
}

/// The constant that defines a built-in kind.
#[derive(Clone, Copy)]
pub struct BuiltinKind {
    /// The API group, empty for the core group.
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    pub singular: &'static str,
    /// Abbreviations for kubectl, such as `po`.
    pub short_names: &'static [&'static str],
    /// Groups of kinds for kubectl, such as `all` in `kubectl get all`.
    pub categories: &'static [&'static str],
    pub namespaced: bool,
    /// Objects are stored in the leader's memory and not on disk, such as Leases.
    pub memory_only: bool,
    /// Objects are computed for each request and not stored, such as `PodMetrics`.
    pub computed: bool,
    pub subresources: &'static [Subresource],
    /// The fields of `metadata` that a write to the status changes too. Upstream has a rule for each kind.
    pub status_metadata: &'static [&'static str],
    pub columns: &'static [TableColumn],
    /// Returns all cells of a row, for columns that share a computation. Their `cell` is then not used.
    pub row_cells: Option<fn(&Value, &CellContext) -> Vec<Value>>,
    /// JSON pointers of the fields that the columns need, so that only these are parsed for a long list. A
    /// name after a list stands for that field of each item. Empty if the columns may need any field.
    pub column_fields: &'static [&'static str],
    /// The fields that a field selector may name besides `metadata.name` and `metadata.namespace`, with their
    /// JSON pointers. If a field is listed twice, the first pointer that has a value counts.
    pub selectable_fields: &'static [(&'static str, &'static str)],
    /// Sets defaults on create, update and patch. It must be idempotent.
    pub defaults: fn(&mut Value),
    /// Sets fields of a new object once, after mutating admission.
    pub prepare_for_create: fn(&mut Value),
    /// Undoes the changes of an update that the kind ignores, or records them. It gets the new and the old object.
    pub prepare_for_update: fn(&mut Value, &Value),
    /// The rules for valid objects and updates, in the order of the error messages.
    pub rules: &'static [FieldRule],
    /// Further rules for new objects. The objects of built-in controllers and static pods are exempt, because an earlier
    /// version may have accepted their template or file. So no rule that protects a node belongs here.
    pub strict_rules: &'static [FieldRule],
    /// The field whose changes increment `metadata.generation`, such as `spec`. It is empty if there is none.
    /// Several fields are separated by spaces.
    pub generation_field: &'static str,
    /// The version in which objects are stored. `None` means that they are stored in `version`.
    pub storage_version: Option<StorageVersion>,
    /// No controller acts on these objects: they are only stored, and clients that create one get a warning.
    pub no_controller: bool,
    /// The warning that clients of this version get, empty if there is none.
    pub deprecation_warning: &'static str,
    /// Returns the default grace period of a delete in seconds. `None` deletes the object at once.
    pub grace: fn(&Value) -> Option<i64>,
    /// A delete responds with the deleted object instead of a `Status`.
    pub returns_deleted_object: bool,
    /// An update creates the object if it does not exist.
    pub allows_create_on_update: bool,
    /// An update must set `metadata.resourceVersion`.
    pub requires_resource_version: bool,
}

impl BuiltinKind {
    /// Returns all validation errors. `old` is set on update, to check immutable fields.
    pub fn validate(&self, new: &Value, old: Option<&Value>) -> StatusCauses {
        let mut causes = StatusCauses::new();
        validate_object_fields(self.rules, new, old, &mut causes);
        causes
    }
}

/// The values that most kinds share. Each kind overrides what differs.
pub const BASE_KIND: BuiltinKind = BuiltinKind {
    group: "",
    version: "v1",
    kind: "",
    plural: "",
    singular: "",
    short_names: &[],
    categories: &[],
    namespaced: true,
    memory_only: false,
    computed: false,
    subresources: &[],
    status_metadata: &["labels", "annotations", "finalizers", "ownerReferences"],
    columns: &[],
    row_cells: None,
    column_fields: &[],
    selectable_fields: &[],
    defaults: |_| (),
    prepare_for_create: |_| (),
    prepare_for_update: |_, _| (),
    rules: &[],
    strict_rules: &[],
    generation_field: "",
    storage_version: None,
    no_controller: false,
    deprecation_warning: "",
    grace: no_grace_period,
    returns_deleted_object: false,
    allows_create_on_update: false,
    requires_resource_version: false,
};

/// Stand-in for kinds without rules of their own: those of aggregated API servers, and reviews.
pub static UNKNOWN_KIND: BuiltinKind = BuiltinKind { namespaced: false, ..BASE_KIND };

fn no_grace_period(_: &Value) -> Option<i64> {
    None
}
