//! ServiceAccount: validation and table columns.

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, integer_column};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json;
use crate::{BuiltinKind, Subresource};

pub const SERVICE_ACCOUNT: BuiltinKind = BuiltinKind {
    kind: "ServiceAccount",
    plural: "serviceaccounts",
    singular: "serviceaccount",
    short_names: &["sa"],
    subresources: &[Subresource::Token],
    columns: &[
        NAME_COLUMN,
        integer_column("Secrets", |object, _| json::array_at(object, "/secrets").len().into()),
        AGE_COLUMN,
    ],
    rules: &[FieldRule::METADATA],
    returns_deleted_object: true,
    ..BASE_KIND
};
