//! The Kubernetes kinds: their fields, defaults, validation, selectors and table columns. The crate does no
//! I/O and reads no clock.
//!
//! An object is a [`serde_json::Value`], so that one engine serves all kinds. A [`KindDescriptor`] holds what
//! differs between kinds: built-in ones are constants in `kinds`, custom ones come from their definitions.
//! Both have a `schema` of their fields. A request body is decoded ([`encoding::protobuf::decode_object`], [`encoding::yaml`] or JSON),
//! changed by a [`patch`], checked against the fields of its kind ([`validation::normalization::normalize_object`]),
//! given its defaults and validated. A response holds the object itself or a row of a [`table`].
//!
//! Input is untrusted: no function panics on any value, recursion is bounded, and so is the size of a result
//! where a small input could produce a large one.

pub mod apply;
pub mod cel;
pub mod custom;
mod describe;
pub mod encoding;
mod kinds;
pub mod patch;
pub mod rules;
pub mod schema;
pub mod selectors;
pub mod table;
pub mod validation;
pub mod values;

pub use describe::builtin_kind::{BuiltinKind, CellContext, StorageVersion, TableColumn};
pub use describe::descriptor::{KindDescriptor, api_version};
pub use describe::subresource::{CowStr, ScalePaths, Subresource};
pub use encoding::json::{array_at, str_at, value_at};
pub use kinds::{
    CERTIFICATE_SIGNING_REQUEST, apply_resize, builtin_kinds, computed_kinds, cron, find_pod_spec, ip_family,
    is_extended_resource, is_externally_accessible, needs_health_check, object_warnings,
    validate_ephemeral_containers_update, validate_pod_resize, validate_service_addresses,
};
pub use rules::disruption::{DISRUPTION_TARGET, Disruption};
pub use rules::object_references::{ObjectReferenceField, find_object_reference, pod_references_object};
pub use rules::pod_trimming::{shrink_list, shrink_pod_spec, trim_pod_for_cache};
pub use validation::status_causes::{StatusCause, join_field_path, truncate_str};
pub use values::percent_encoding::percent_decode;

use std::sync::Arc;

/// Returns the built-in kind that is served at `/apis/<group>/<version>/<plural>`, or at
/// `/api/<version>/<plural>` if the group is empty.
pub fn find_builtin_by_resource(
    group: &str,
    version: &str,
    plural: &str,
) -> Option<&'static Arc<KindDescriptor>> {
    let kinds_by_plural = kinds::builtin_kinds_by_plural();
    kinds_by_plural.get(plural)?.iter().copied().find(|kind| kind.group == group && kind.version == version)
}

/// Returns the built-in kind of objects with this `apiVersion` and `kind`.
pub fn find_builtin_by_kind(api_version: &str, kind: &str) -> Option<&'static Arc<KindDescriptor>> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    builtin_kinds().iter().find(|d| d.group == group && d.version == version && d.kind == kind)
}
