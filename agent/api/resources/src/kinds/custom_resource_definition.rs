//! CustomResourceDefinition. Its defaults and validation are in `crate::custom`.

use super::BASE_KIND;
use super::table_columns::{CREATED_AT_COLUMN, NAME_COLUMN};
use crate::custom::definition;
use crate::{BuiltinKind, Subresource};

pub const CUSTOM_RESOURCE_DEFINITION: BuiltinKind = BuiltinKind {
    group: "apiextensions.k8s.io",
    kind: "CustomResourceDefinition",
    plural: "customresourcedefinitions",
    singular: "customresourcedefinition",
    short_names: &["crd", "crds"],
    categories: &["api-extensions"],
    namespaced: false,
    subresources: &[Subresource::Status],
    columns: &[NAME_COLUMN, CREATED_AT_COLUMN],
    column_fields: &["/metadata/name", "/metadata/creationTimestamp"],
    defaults: definition::set_crd_defaults,
    rules: definition::CRD_RULES,
    generation_field: "spec",
    requires_resource_version: true,
    ..BASE_KIND
};
