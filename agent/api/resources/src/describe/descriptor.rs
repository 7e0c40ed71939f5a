//! Describes each kind as data, so that one API engine serves all of them: built-in kinds ([`BuiltinKind`])
//! and those of CustomResourceDefinitions ([`crate::custom`]).

use std::sync::Arc;

use serde_json::{Value, json};

use crate::apply::MergeSchema;
use crate::custom::CustomResourceVersion;
use crate::describe::builtin_kind::{BuiltinKind, CellContext, UNKNOWN_KIND};
use crate::describe::field_rule::{find_field, validate_object_fields};
use crate::describe::subresource::{CowStr, ScalePaths, Subresource};
use crate::validation::metadata;
use crate::validation::normalization::{SchemaViolations, normalize_object};
use crate::validation::status_causes::{StatusCause, validate_with_ratcheting};

const DEFAULT_VERBS: [&str; 8] =
    ["create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"];
/// Namespaces cannot be deleted as a collection: a truncated path must not empty the cluster.
const VERBS_WITHOUT_DELETECOLLECTION: [&str; 7] =
    ["create", "delete", "get", "list", "patch", "update", "watch"];

/// In these groups, upstream accepts finalizers without a domain, as it does in custom resources.
const GROUPS_WITH_FREE_FINALIZERS: [&str; 6] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "policy",
];

/// A Kubernetes kind in one API version, as the API server serves it.
#[derive(Clone)]
pub struct KindDescriptor {
    /// The API group, empty for the core group.
    pub group: CowStr,
    pub version: CowStr,
    pub kind: CowStr,
    pub list_kind: CowStr,
    pub plural: CowStr,
    pub singular: CowStr,
    /// Abbreviations for kubectl, such as `po`.
    pub short_names: Vec<CowStr>,
    /// Groups of kinds for kubectl, such as `all` in `kubectl get all`.
    pub categories: Vec<CowStr>,
    pub namespaced: bool,
    /// Objects are stored in the leader's memory and not on disk, such as Leases.
    pub memory_only: bool,
    /// Objects are computed for each request and not stored, such as `PodMetrics`.
    pub computed: bool,
    pub subresources: Vec<Subresource>,
    /// The fields that a field selector may name besides `metadata.name` and `metadata.namespace`, with their
    /// JSON pointers.
    pub selectable_fields: Vec<(CowStr, CowStr)>,
    /// No controller acts on these objects: they are only stored, and clients that create one get a warning.
    pub no_controller: bool,
    /// The warning that clients of this version get.
    pub deprecation_warning: Option<String>,
    /// Set if an aggregated API server serves this kind: its entry in aggregated discovery, or null if it has
    /// none.
    pub aggregated: Option<Value>,
    pub(crate) rules: KindRules,
}

/// How a kind sets defaults, validates and converts its objects.
#[derive(Clone)]
pub(crate) enum KindRules {
    Builtin(&'static BuiltinKind),
    Custom(Arc<CustomResourceVersion>),
}

/// Formats the `apiVersion` of a group and version: `v1`, `apps/v1`.
pub fn api_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

impl From<&'static BuiltinKind> for KindDescriptor {
    fn from(kind: &'static BuiltinKind) -> Self {
        let texts =
            |names: &'static [&'static str]| names.iter().map(|text| CowStr::Borrowed(*text)).collect();
        Self {
            group: kind.group.into(),
            version: kind.version.into(),
            kind: kind.kind.into(),
            list_kind: format!("{}List", kind.kind).into(),
            plural: kind.plural.into(),
            singular: kind.singular.into(),
            short_names: texts(kind.short_names),
            categories: texts(kind.categories),
            namespaced: kind.namespaced,
            memory_only: kind.memory_only,
            computed: kind.computed,
            subresources: kind.subresources.to_vec(),
            selectable_fields: kind
                .selectable_fields
                .iter()
                .map(|(name, path)| ((*name).into(), (*path).into()))
                .collect(),
            no_controller: kind.no_controller,
            deprecation_warning: Some(kind.deprecation_warning)
                .filter(|warning| !warning.is_empty())
                .map(str::to_owned),
            aggregated: None,
            rules: KindRules::Builtin(kind),
        }
    }
}

impl KindDescriptor {
    /// Describes a kind that an aggregated API server serves.
    pub fn aggregated(group: &str, version: &str, plural: &str) -> Self {
        let owned_text = |text: &str| CowStr::Owned(text.to_owned());
        let (group, version, plural) = (owned_text(group), owned_text(version), owned_text(plural));
        let unknown_kind = Self::from(&UNKNOWN_KIND);
        Self { group, version, plural, aggregated: Some(Value::Null), ..unknown_kind }
    }

    /// Describes a kind whose objects are only sent as a request and its response, and never stored, such as
    /// `SubjectAccessReview`.
    pub fn without_storage(
        group: &'static str,
        version: &'static str,
        plural: &'static str,
        kind: &'static str,
        namespaced: bool,
    ) -> Self {
        let unknown_kind = Self::from(&UNKNOWN_KIND);
        let [group, version, plural, kind] = [group, version, plural, kind].map(CowStr::Borrowed);
        Self { group, version, plural, kind, namespaced, ..unknown_kind }
    }

    /// Returns the `apiVersion` of its objects: `v1`, `apps/v1`.
    pub fn api_version(&self) -> String {
        api_version(&self.group, &self.version)
    }

    /// Returns the plural with the group, as upstream's `GroupResource`: `pods`, `deployments.apps`.
    pub fn group_resource(&self) -> String {
        if self.group.is_empty() {
            self.plural.to_string()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }

    /// Returns the verbs that discovery lists for this kind.
    pub fn verbs(&self) -> &'static [&'static str] {
        if self.computed {
            &["get", "list"]
        } else if self.has_subresource(Subresource::Finalize) {
            &VERBS_WITHOUT_DELETECOLLECTION
        } else {
            &DEFAULT_VERBS
        }
    }

    /// Whether this kind is served at `/apis/<group>/<version>/<plural>`.
    pub fn is_served_at(&self, group: &str, version: &str, plural: &str) -> bool {
        self.group == group && self.version == version && self.plural == plural
    }

    pub fn has_subresource(&self, subresource: Subresource) -> bool {
        self.subresources.contains(&subresource)
    }

    /// Returns the version of the CustomResourceDefinition, or `None` for a built-in kind.
    pub fn custom_version(&self) -> Option<&CustomResourceVersion> {
        match &self.rules {
            KindRules::Builtin(_) => None,
            KindRules::Custom(version) => Some(version),
        }
    }

    /// Removes unknown and empty fields, and returns what violates the schema.
    pub fn normalize(&self, object: &mut Value) -> SchemaViolations {
        match &self.rules {
            KindRules::Builtin(_) => normalize_object(object).unwrap_or_default(),
            KindRules::Custom(version) => version.prune_unknown_fields(object),
        }
    }

    /// Sets defaults on create, update and patch. This is idempotent.
    pub fn set_defaults(&self, object: &mut Value) {
        match &self.rules {
            KindRules::Builtin(kind) => (kind.defaults)(object),
            KindRules::Custom(version) => version.apply_defaults(object),
        }
    }

    /// Sets fields of a new object once, after mutating admission.
    pub fn prepare_for_create(&self, object: &mut Value) {
        if let KindRules::Builtin(kind) = &self.rules {
            (kind.prepare_for_create)(object);
        }
    }

    /// Undoes the changes of an update that the kind ignores. The server's own writes do not call this.
    pub fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        if let KindRules::Builtin(kind) = &self.rules {
            (kind.prepare_for_update)(new, old);
        }
    }

    /// Returns all validation errors. `old` is set on update, to check immutable fields.
    pub fn validate(&self, new: &Value, old: Option<&Value>) -> Vec<StatusCause> {
        let kind = match &self.rules {
            KindRules::Builtin(kind) => kind,
            KindRules::Custom(version) => return version.validate_object(new, old),
        };
        let validate_all = |new: &Value, old: Option<&Value>| {
            let mut causes = kind.validate(new, old);
            if !GROUPS_WITH_FREE_FINALIZERS.contains(&kind.group) {
                metadata::validate_builtin_finalizers(new, &mut causes);
            }
            causes
        };
        // The old object is validated as an update of itself, so that rules for updates are relaxed too.
        validate_with_ratcheting(new, old, |object, previous| validate_all(object, previous.or(old)))
    }

    /// Returns the errors of a new object under [`BuiltinKind::strict_rules`], which `validate` does not check.
    pub fn validate_strictly(&self, new: &Value) -> Vec<StatusCause> {
        let mut causes = Vec::new();
        if let KindRules::Builtin(kind) = &self.rules {
            validate_object_fields(kind.strict_rules, new, None, &mut causes);
        }
        causes
    }

    /// Returns the default grace period of a delete in seconds. `None` deletes the object at once.
    pub fn default_grace_seconds(&self, object: &Value) -> Option<i64> {
        match &self.rules {
            KindRules::Builtin(kind) => (kind.grace)(object),
            KindRules::Custom(_) => None,
        }
    }

    /// Whether a delete responds with the deleted object instead of a `Status`.
    pub fn returns_deleted_object(&self) -> bool {
        matches!(&self.rules, KindRules::Builtin(kind) if kind.returns_deleted_object)
    }

    /// Whether an update creates the object if it does not exist.
    pub fn allows_create_on_update(&self) -> bool {
        matches!(&self.rules, KindRules::Builtin(kind) if kind.allows_create_on_update)
    }

    /// Whether an update must set `metadata.resourceVersion`.
    pub fn requires_resource_version(&self) -> bool {
        match &self.rules {
            KindRules::Builtin(kind) => kind.requires_resource_version,
            KindRules::Custom(_) => true,
        }
    }

    /// Returns the fields of `metadata` that a write to the status changes too.
    pub fn status_metadata(&self) -> &'static [&'static str] {
        match &self.rules {
            KindRules::Builtin(kind) => kind.status_metadata,
            KindRules::Custom(_) => &[],
        }
    }

    /// Whether its objects have a `metadata.generation`.
    pub fn has_generation(&self) -> bool {
        match &self.rules {
            KindRules::Builtin(kind) => !kind.generation_field.is_empty(),
            KindRules::Custom(_) => true,
        }
    }

    /// Whether the change from `old` to `new` increments `metadata.generation`.
    pub fn changes_generation(&self, old: &Value, new: &Value) -> bool {
        match &self.rules {
            KindRules::Builtin(kind) => {
                kind.generation_field.split(' ').any(|path| find_field(old, path) != find_field(new, path))
            }
            KindRules::Custom(version) => version.changes_generation(old, new),
        }
    }

    /// Returns the API group in the storage keys of its objects.
    pub fn storage_group(&self) -> &str {
        match &self.rules {
            KindRules::Builtin(BuiltinKind { storage_version: Some(storage_version), .. }) => {
                storage_version.group
            }
            _ => &self.group,
        }
    }

    /// Returns the schema by which server-side apply merges its objects.
    pub fn merge_schema(&self) -> MergeSchema<'_> {
        match &self.rules {
            KindRules::Builtin(_) => MergeSchema::for_built_in_kind(&self.api_version(), &self.kind)
                .unwrap_or_else(MergeSchema::untyped),
            KindRules::Custom(version) => version.merge_schema(),
        }
    }

    /// Returns the `apiVersion` in which objects of this kind are stored. `None` means that it is always
    /// [`Self::api_version`].
    pub fn storage_api_version(&self) -> Option<String> {
        match &self.rules {
            KindRules::Builtin(kind) => kind
                .storage_version
                .as_ref()
                .map(|storage_version| api_version(storage_version.group, storage_version.version)),
            KindRules::Custom(version) => Some(api_version(&self.group, &version.storage_version)),
        }
    }

    /// Converts a stored object to this kind and version, in place.
    pub fn convert_from_storage(&self, object: &mut Value) {
        match &self.rules {
            KindRules::Builtin(kind) => {
                let Some(storage_version) = &kind.storage_version else { return };
                (storage_version.load)(object);
            }
            KindRules::Custom(version) => version.adapt_stored_object(object),
        }
        object["apiVersion"] = self.api_version().into();
    }

    /// Converts an object of this kind and version to the stored one, in place.
    pub fn convert_to_storage(&self, object: &mut Value) {
        match &self.rules {
            KindRules::Builtin(kind) => {
                let Some(storage_version) = &kind.storage_version else { return };
                (storage_version.store)(object);
                object["apiVersion"] = api_version(storage_version.group, storage_version.version).into();
            }
            KindRules::Custom(version) => {
                object["apiVersion"] = api_version(&self.group, &version.storage_version).into()
            }
        }
    }

    /// Returns the `columnDefinitions` of a `Table` of its objects.
    pub fn column_definitions(&self) -> Vec<Value> {
        let heading = |name: &str, kind: &str, format: &str, description: &str, priority: i64| json!({"name": name, "type": kind, "format": format, "description": description, "priority": priority});
        match &self.rules {
            KindRules::Builtin(kind) => kind
                .columns
                .iter()
                .map(|c| heading(c.name, c.value_type, c.format, "", c.priority.into()))
                .collect(),
            KindRules::Custom(version) => version
                .columns
                .iter()
                .map(|c| heading(&c.name, &c.value_type, &c.format, &c.description, c.priority))
                .collect(),
        }
    }

    /// Returns the JSON pointers of the fields that `table_cells` needs. Empty if it may need any field.
    pub(crate) fn column_fields(&self) -> &'static [&'static str] {
        match &self.rules {
            KindRules::Builtin(kind) => kind.column_fields,
            KindRules::Custom(_) => &[],
        }
    }

    /// Returns the cells of an object's row in a `Table`.
    pub fn table_cells(&self, object: &Value, context: &CellContext) -> Vec<Value> {
        match &self.rules {
            KindRules::Builtin(BuiltinKind { row_cells: Some(row_cells), .. }) => row_cells(object, context),
            KindRules::Builtin(kind) => {
                kind.columns.iter().map(|column| (column.cell)(object, context)).collect()
            }
            KindRules::Custom(version) => {
                version.columns.iter().map(|c| c.cell_value(object, context)).collect()
            }
        }
    }

    /// Returns the paths of the fields that the `scale` subresource reads and sets.
    pub fn scale_paths(&self) -> ScalePaths {
        let default_paths = || ScalePaths {
            spec_replicas: "/spec/replicas".into(),
            status_replicas: "/status/replicas".into(),
            label_selector: None,
        };
        self.custom_version().and_then(|version| version.scale_paths.clone()).unwrap_or_else(default_paths)
    }
}
