//! The Kubernetes kinds: their fields, defaults, validation, selectors and table columns. The crate does no
//! I/O and reads no clock.
//!
//! An object is a [`serde_json::Value`], so that one engine serves all kinds. A [`KindDescriptor`] holds what
//! differs between kinds: built-in ones are constants in `kinds`, custom ones come from their definitions.
//! Both have a `schema` of their fields. A request body is decoded ([`protobuf::decode_object`], [`yaml`] or JSON),
//! changed by a [`patch`], checked against the fields of its kind ([`normalization::normalize_object`]),
//! given its defaults and validated. A response holds the object itself or a row of a [`table`].
//!
//! Input is untrusted: no function panics on any value, recursion is bounded, and so is the size of a result
//! where a small input could produce a large one.

pub mod apply;
mod builtin_kind;
pub mod cel;
pub mod custom;
mod descriptor;
mod disruption;
pub mod field_mask;
mod field_rule;
pub mod field_selector;
mod go_url;
mod image;
mod json;
mod kinds;
pub mod label_selector;
mod metadata;
pub mod name_validation;
pub mod normalization;
mod object_references;
pub mod object_text;
pub mod openapi;
pub mod patch;
mod percent_encoding;
mod pod_trimming;
pub mod protobuf;
pub mod quantity;
pub mod quota;
mod schema;
mod status_causes;
pub mod storage;
mod subresource;
pub mod table;
pub mod time;
pub mod yaml;

pub use builtin_kind::{BuiltinKind, CellContext, StorageVersion, TableColumn};
pub use descriptor::{KindDescriptor, api_version};
pub use disruption::{DISRUPTION_TARGET, Disruption};
pub use image::is_image_platform_missing;
pub use json::value_at;
pub use kinds::{
    CERTIFICATE_SIGNING_REQUEST, builtin_kinds, computed_kinds, cron, find_pod_spec, ip_family,
    is_externally_accessible, needs_health_check, object_warnings, resized,
    validate_ephemeral_containers_update, validate_pod_resize, validate_service_addresses,
};
pub use object_references::{ObjectReferenceField, find_object_reference, referenced_plural};
pub use percent_encoding::percent_decode;
pub use pod_trimming::trim_pod_for_cache;
pub use status_causes::{StatusCause, join_field_path, truncate_str};
pub use subresource::{CowStr, ScalePaths, Subresource};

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
