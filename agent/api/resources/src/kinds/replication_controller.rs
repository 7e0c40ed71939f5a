//! ReplicationController, the predecessor of ReplicaSet: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::pod_spec::PodSpecOwner;
use super::table_columns::{
    AGE_COLUMN, CONTAINERS_COLUMN, CURRENT_COLUMN, DESIRED_COLUMN, IMAGES_COLUMN, NAME_COLUMN, READY_COLUMN,
    labels_cell, wide_column,
};
use super::workload::{
    STATUS_COUNTERS_RULE, STATUS_REPLICAS_RULE, set_replica_defaults, validate_pod_template,
};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::ensure_object;
use crate::selectors::label_selector::Selector;
use crate::{BuiltinKind, Subresource};

pub const REPLICATION_CONTROLLER: BuiltinKind = BuiltinKind {
    kind: "ReplicationController",
    plural: "replicationcontrollers",
    singular: "replicationcontroller",
    short_names: &["rc"],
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
        wide_column("Selector", |object, _| labels_cell(object, "/spec/selector")),
    ],
    selectable_fields: &[("status.replicas", "/status/replicas")],
    defaults: set_replication_controller_defaults,
    rules: &[
        FieldRule::METADATA,
        FieldRule::not_negative("spec.minReadySeconds"),
        FieldRule::required("spec.selector"),
        FieldRule::not_negative("spec.replicas"),
        FieldRule::object(|new, _, causes| {
            let (spec, owner) = (&new["spec"], PodSpecOwner::Workload("ReplicationController"));
            let selector = Selector::from_labels(&spec["selector"]);
            validate_pod_template(new, "spec.template", owner, Some(&selector), causes);
        }),
        STATUS_COUNTERS_RULE,
        STATUS_REPLICAS_RULE,
    ],
    generation_field: "spec",
    ..BASE_KIND
};

/// The selector and the labels default to the labels of the pod template.
fn set_replication_controller_defaults(object: &mut Value) {
    let labels = object.pointer("/spec/template/metadata/labels").filter(|l| l.is_object()).cloned();
    if let (Some(labels), Some(controller)) = (labels, object.as_object_mut()) {
        for (parent, name) in [("spec", "selector"), ("metadata", "labels")] {
            if let Some(target) = ensure_object(controller, parent).and_then(|p| ensure_object(p, name))
                && target.is_empty()
            {
                target.extend(labels.as_object().cloned().unwrap_or_default());
            }
        }
    }
    set_replica_defaults(object);
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn selector_defaults_to_template_labels() {
        let mut controller = json!({"metadata": {"name": "web"}, "spec": {"template": {
            "metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "a", "image": "a"}]}}}});
        set_replication_controller_defaults(&mut controller);
        assert_eq!(controller["spec"]["selector"], json!({"app": "web"}));
        assert_eq!(controller["metadata"]["labels"], json!({"app": "web"}));
        assert_eq!(controller["spec"]["replicas"], 1);
        assert_eq!(REPLICATION_CONTROLLER.validate(&controller, None), []);
        controller["spec"]["selector"] = json!({"app": "other"});
        assert_eq!(
            REPLICATION_CONTROLLER.validate(&controller, None)[0].field,
            "spec.template.metadata.labels"
        );
    }
}
