//! Lease: validation and table columns. Leases are renewed all the time, so they stay in memory to spare the
//! SD card.

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, string_column};
use crate::BuiltinKind;
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::str_at;

pub const LEASE: BuiltinKind = BuiltinKind {
    group: "coordination.k8s.io",
    kind: "Lease",
    plural: "leases",
    singular: "lease",
    memory_only: true,
    columns: &[
        NAME_COLUMN,
        string_column("Holder", |object, _| str_at(object, "/spec/holderIdentity").into()),
        AGE_COLUMN,
    ],
    rules: &[
        FieldRule::METADATA,
        FieldRule::at_least("spec.leaseDurationSeconds", 1, "must be greater than 0").if_present(),
        FieldRule::not_negative("spec.leaseTransitions"),
    ],
    allows_create_on_update: true,
    requires_resource_version: true,
    ..BASE_KIND
};
