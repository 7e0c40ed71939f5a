//! StatefulSet: defaults, validation and table columns.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::BASE_KIND;
use super::persistent_volume_claim::{set_volume_claim_defaults, validate_volume_claim_spec};
use super::pod_spec::PodSpecOwner;
use super::table_columns::{AGE_COLUMN, CONTAINERS_COLUMN, IMAGES_COLUMN, NAME_COLUMN, string_column};
use super::workload::{
    STATUS_COUNTERS_RULE, STATUS_REPLICAS_RULE, ensure_rolling_update, set_template_defaults,
    validate_percentage_or_number, validate_selector_and_template,
};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{
    JsonObject, array_at, array_objects_mut, default_status_counters, ensure_object, ensure_spec, int_at,
    object_mut, set_default, str_at,
};
use crate::validation::names;
use crate::validation::normalization::restore_quantity_spellings;
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value, required_value};
use crate::{BuiltinKind, Subresource};

pub const STATEFUL_SET: BuiltinKind = BuiltinKind {
    group: "apps",
    kind: "StatefulSet",
    plural: "statefulsets",
    singular: "statefulset",
    short_names: &["sts"],
    categories: &["all"],
    subresources: &[Subresource::Status, Subresource::Scale],
    columns: &[
        NAME_COLUMN,
        string_column("Ready", |object, _| {
            let count = |pointer| int_at(object, pointer).unwrap_or(0);
            format!("{}/{}", count("/status/readyReplicas"), count("/spec/replicas")).into()
        }),
        AGE_COLUMN,
        CONTAINERS_COLUMN,
        IMAGES_COLUMN,
    ],
    defaults: set_stateful_set_defaults,
    prepare_for_update: |new, old| restore_quantity_spellings(old, new, &["spec", "volumeClaimTemplates"]),
    rules: &[
        FieldRule::metadata(names::validate_dns_label).on_create(),
        FieldRule::METADATA.on_update(),
        FieldRule::required("spec.podManagementPolicy"),
        FieldRule::value("spec.podManagementPolicy", |policy, field, causes| {
            if policy != "OrderedReady" && policy != "Parallel" {
                causes.push(invalid_value(field, policy.clone(), "must be 'OrderedReady' or 'Parallel'"));
            }
        })
        .if_not_empty(),
        FieldRule::object(validate_stateful_set_strategy),
        FieldRule::one_of("spec.persistentVolumeClaimRetentionPolicy.whenDeleted", &["Retain", "Delete"]),
        FieldRule::one_of("spec.persistentVolumeClaimRetentionPolicy.whenScaled", &["Retain", "Delete"]),
        FieldRule::items(
            "spec.volumeClaimTemplates",
            &[FieldRule::required("metadata.name"), FieldRule::value("spec", validate_volume_claim_spec)],
        ),
        FieldRule::not_negative("spec.replicas"),
        FieldRule::not_negative("spec.minReadySeconds"),
        FieldRule::not_negative("spec.ordinals.start"),
        FieldRule::text("spec.serviceName", names::validate_dns_label).if_not_empty(),
        FieldRule::object(|new, _, causes| {
            let (new, owner) = (with_claim_volumes(new), PodSpecOwner::Workload("StatefulSet"));
            validate_selector_and_template(&new, "statefulset", owner, causes);
        }),
        FieldRule::object(validate_stateful_set_update),
        STATUS_COUNTERS_RULE,
        STATUS_REPLICAS_RULE,
    ],
    generation_field: "spec",
    ..BASE_KIND
};

const MUTABLE_STATEFUL_SET_FIELDS: [&str; 7] = [
    "replicas",
    "ordinals",
    "template",
    "updateStrategy",
    "revisionHistoryLimit",
    "persistentVolumeClaimRetentionPolicy",
    "minReadySeconds",
];

fn set_stateful_set_defaults(object: &mut Value) {
    if let Some(spec) = ensure_spec(object) {
        set_default(spec, "podManagementPolicy", "OrderedReady");
        set_default(spec, "replicas", 1);
        set_default(spec, "revisionHistoryLimit", 10);
        // As upstream, a strategy that has only a type gets no `rollingUpdate`.
        let has_only_type = spec.get("updateStrategy").is_some_and(|strategy| {
            !str_at(strategy, "/type").is_empty() && strategy["rollingUpdate"].is_null()
        });
        if !has_only_type && let Some(rolling_update) = ensure_rolling_update(spec, "updateStrategy") {
            set_default(rolling_update, "partition", 0);
        }
        set_default(spec, "serviceName", "");
        if let Some(ordinals) = object_mut(spec, "ordinals") {
            set_default(ordinals, "start", 0);
        }
        if let Some(policy) = ensure_object(spec, "persistentVolumeClaimRetentionPolicy") {
            set_default(policy, "whenDeleted", "Retain");
            set_default(policy, "whenScaled", "Retain");
        }
        for claim in array_objects_mut(spec, "volumeClaimTemplates") {
            claim.insert("apiVersion".to_owned(), "v1".into());
            claim.insert("kind".to_owned(), "PersistentVolumeClaim".into());
            ensure_object(claim, "metadata");
            set_volume_claim_defaults(claim);
        }
        set_template_defaults(spec);
    }
    default_status_counters(object, &["replicas", "availableReplicas"]);
}

fn validate_stateful_set_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    if old.is_some_and(|old| immutable_stateful_set_fields(new) != immutable_stateful_set_fields(old)) {
        let message = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', \
                      'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and \
                      'minReadySeconds' are forbidden";
        causes.push(forbidden_field("spec", message));
    }
}

/// Adds a volume for each claim template to the pod template, as the controller does, so that volume mounts
/// can refer to it.
fn with_claim_volumes(object: &Value) -> Value {
    let claims = array_at(object, "/spec/volumeClaimTemplates").iter().map(|c| str_at(c, "/metadata/name"));
    let claims: BTreeSet<&str> = claims.filter(|name| !name.is_empty()).collect();
    let mut extended_set = object.clone();
    let pod_spec = extended_set.pointer_mut("/spec/template/spec").and_then(Value::as_object_mut);
    let volumes = pod_spec.map(|spec| spec.entry("volumes").or_insert_with(|| json!([])));
    if let Some(volumes) = volumes.and_then(Value::as_array_mut) {
        volumes.retain(|volume| !claims.contains(str_at(volume, "/name")));
        volumes.extend(claims.iter().map(|n| json!({"name": n, "persistentVolumeClaim": {"claimName": n}})));
    }
    extended_set
}

fn immutable_stateful_set_fields(object: &Value) -> JsonObject {
    let mut spec = object.get("spec").and_then(Value::as_object).cloned().unwrap_or_default();
    spec.retain(|name, _| !MUTABLE_STATEFUL_SET_FIELDS.contains(&name.as_str()));
    spec
}

fn validate_stateful_set_strategy(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let strategy = &new["spec"]["updateStrategy"];
    let rolling_update = &strategy["rollingUpdate"];
    match str_at(strategy, "/type") {
        "" => causes.push(required_value("spec.updateStrategy", "")),
        "OnDelete" if !rolling_update.is_null() => {
            let message = "only allowed for updateStrategy 'RollingUpdate'";
            causes.push(invalid_value("spec.updateStrategy.rollingUpdate", rolling_update.clone(), message));
        }
        "OnDelete" => {}
        "RollingUpdate" => {
            const ROLLING_UPDATE_RULES: &[FieldRule] = &[
                FieldRule::not_negative("partition"),
                FieldRule::value("maxUnavailable", validate_percentage_or_number).if_present(),
            ];
            validate_fields(
                ROLLING_UPDATE_RULES,
                rolling_update,
                "spec.updateStrategy.rollingUpdate",
                causes,
            );
        }
        _ => {
            let message = "must be 'RollingUpdate' or 'OnDelete'";
            causes.push(invalid_value("spec.updateStrategy", strategy.clone(), message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stateful_set_spec_is_mostly_immutable() {
        let mut old = json!({"metadata": {"name": "db"}, "spec": {"serviceName": "db",
            "selector": {"matchLabels": {"app": "db"}}, "template": {"metadata": {"labels": {"app": "db"}},
                "spec": {"containers": [{"name": "a", "image": "a",
                "volumeMounts": [{"name": "data", "mountPath": "/data"}]}]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}}}}]}});
        set_stateful_set_defaults(&mut old);
        assert_eq!(STATEFUL_SET.validate(&old, None), []);
        assert_eq!(old["spec"]["volumeClaimTemplates"][0]["spec"]["volumeMode"], "Filesystem");
        let mut new = old.clone();
        new["spec"]["replicas"] = 3.into();
        new["spec"]["template"]["spec"]["containers"][0]["image"] = "b".into();
        assert_eq!(STATEFUL_SET.validate(&new, Some(&old)), []);
        new["spec"]["serviceName"] = "other".into();
        let causes = STATEFUL_SET.validate(&new, Some(&old));
        assert_eq!(
            (causes.len(), causes[0].field.as_str(), causes[0].reason),
            (1, "spec", "FieldValueForbidden")
        );
        new["spec"]["serviceName"] = "a.b".into();
        assert_eq!(STATEFUL_SET.validate(&new, None)[0].field, "spec.serviceName");
        new["spec"]["updateStrategy"] = json!({"type": "OnDelete", "rollingUpdate": {}});
        assert_eq!(STATEFUL_SET.validate(&new, None)[0].field, "spec.updateStrategy.rollingUpdate");
    }
}
