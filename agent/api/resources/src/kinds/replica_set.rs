//! ReplicaSet: validation and table columns.

use super::BASE_KIND;
use super::pod_spec::PodSpecOwner;
use super::table_columns::{
    AGE_COLUMN, CONTAINERS_COLUMN, CURRENT_COLUMN, DESIRED_COLUMN, IMAGES_COLUMN, NAME_COLUMN, READY_COLUMN,
    SELECTOR_COLUMN,
};
use super::workload::{
    STATUS_COUNTERS_RULE, STATUS_REPLICAS_RULE, set_replica_defaults, validate_selector_and_template,
};
use crate::describe::field_rule::FieldRule;
use crate::{BuiltinKind, Subresource};

pub const REPLICA_SET: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "ReplicaSet",
    plural: "replicasets",
    singular: "replicaset",
    short_names: &["rs"],
    categories: &["all"],
    subresources: &[Subresource::Status, Subresource::Scale],
    columns: &[
        NAME_COLUMN,
        DESIRED_COLUMN,
        CURRENT_COLUMN,
        READY_COLUMN,
        AGE_COLUMN,
        CONTAINERS_COLUMN,
        IMAGES_COLUMN,
        SELECTOR_COLUMN,
    ],
    selectable_fields: &[("status.replicas", "/status/replicas")],
    defaults: set_replica_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::not_negative("spec.replicas"),
        FieldRule::not_negative("spec.minReadySeconds"),
        FieldRule::object(|new, _, causes| {
            // Upstream's error message for ReplicaSets says `deployment` too.
            validate_selector_and_template(new, "deployment", PodSpecOwner::Workload("ReplicaSet"), causes);
        }),
        FieldRule::immutable("spec.selector"),
        STATUS_COUNTERS_RULE,
        STATUS_REPLICAS_RULE,
    ],
    generation_field: "spec",
    ..BASE_KIND
};
