//! The kinds of dynamic resource allocation: DeviceClass, ResourceClaim, ResourceClaimTemplate and
//! ResourceSlice.

use serde_json::Value;

use super::BASE_KIND;
use super::device_validation::{CLAIM_RULES, CLAIM_TEMPLATE_RULES, CLASS_RULES, SLICE_RULES};
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, string_column, text_cell};
use crate::encoding::json::{
    JsonObject, array_at, array_objects_mut, ensure_object, ensure_spec, set_default, str_at,
};
use crate::{BuiltinKind, Subresource};

const BASE_DEVICE_KIND: BuiltinKind =
    BuiltinKind { group: "resource.k8s.io", no_controller: true, returns_deleted_object: true, ..BASE_KIND };

pub const DEVICE_CLASS: BuiltinKind = BuiltinKind {
    kind: "DeviceClass",
    plural: "deviceclasses",
    singular: "deviceclass",
    namespaced: false,
    columns: &[NAME_COLUMN, AGE_COLUMN],
    rules: CLASS_RULES,
    generation_field: "spec",
    ..BASE_DEVICE_KIND
};

pub const RESOURCE_CLAIM: BuiltinKind = BuiltinKind {
    kind: "ResourceClaim",
    plural: "resourceclaims",
    singular: "resourceclaim",
    subresources: &[Subresource::Status],
    status_metadata: &[],
    columns: &[NAME_COLUMN, string_column("State", |claim, _| claim_state(claim).into()), AGE_COLUMN],
    defaults: |claim| {
        if let Some(spec) = ensure_spec(claim) {
            set_resource_claim_defaults(spec);
        }
        if let Some(claim) = claim.as_object_mut() {
            ensure_object(claim, "status");
        }
    },
    rules: CLAIM_RULES,
    ..BASE_DEVICE_KIND
};

pub const RESOURCE_CLAIM_TEMPLATE: BuiltinKind = BuiltinKind {
    kind: "ResourceClaimTemplate",
    plural: "resourceclaimtemplates",
    singular: "resourceclaimtemplate",
    columns: &[NAME_COLUMN, AGE_COLUMN],
    defaults: |template| {
        let Some(spec) = ensure_spec(template) else { return };
        ensure_object(spec, "metadata");
        if let Some(claim_spec) = ensure_object(spec, "spec") {
            set_resource_claim_defaults(claim_spec);
        }
    },
    rules: CLAIM_TEMPLATE_RULES,
    ..BASE_DEVICE_KIND
};

pub const RESOURCE_SLICE: BuiltinKind = BuiltinKind {
    kind: "ResourceSlice",
    plural: "resourceslices",
    singular: "resourceslice",
    namespaced: false,
    columns: &[
        NAME_COLUMN,
        string_column("Node", |slice, _| super::table_columns::text_or_none(str_at(slice, "/spec/nodeName"))),
        string_column("Driver", |slice, _| text_cell(slice, "/spec/driver")),
        string_column("Pool", |slice, _| text_cell(slice, "/spec/pool/name")),
        AGE_COLUMN,
    ],
    selectable_fields: &[("spec.nodeName", "/spec/nodeName"), ("spec.driver", "/spec/driver")],
    rules: SLICE_RULES,
    generation_field: "spec",
    ..BASE_DEVICE_KIND
};

/// The state of a claim, for example `allocated,reserved`.
fn claim_state(claim: &Value) -> String {
    let is_deleted = !str_at(claim, "/metadata/deletionTimestamp").is_empty();
    let is_allocated = claim["status"]["allocation"].is_object();
    let states = [
        ("deleted", is_deleted),
        ("pending", !is_allocated && !is_deleted),
        ("allocated", is_allocated),
        ("reserved", is_allocated && !array_at(claim, "/status/reservedFor").is_empty()),
    ];
    states.into_iter().filter(|(_, is_active)| *is_active).map(|(name, _)| name).collect::<Vec<_>>().join(",")
}

fn set_resource_claim_defaults(spec: &mut JsonObject) {
    let Some(devices) = ensure_object(spec, "devices") else { return };
    for request in array_objects_mut(devices, "requests") {
        if let Some(exactly) = request.get_mut("exactly").and_then(Value::as_object_mut) {
            set_device_request_defaults(exactly);
        }
        array_objects_mut(request, "firstAvailable").for_each(set_device_request_defaults);
    }
}

fn set_device_request_defaults(request: &mut JsonObject) {
    set_default(request, "allocationMode", "ExactCount");
    if request.get("allocationMode").is_some_and(|mode| mode == "ExactCount") {
        set_default(request, "count", 1);
    }
    array_objects_mut(request, "tolerations")
        .for_each(|toleration| set_default(toleration, "operator", "Equal"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn resource_claim_gets_defaults_and_is_immutable() {
        let claim =
            |request: Value| json!({"metadata": {"name": "c"}, "spec": {"devices": {"requests": [request]}}});
        let mut good = claim(json!({"name": "gpu", "exactly": {"deviceClassName": "gpu.example.com"}}));
        (RESOURCE_CLAIM.defaults)(&mut good);
        assert_eq!(good.pointer("/spec/devices/requests/0/exactly/count"), Some(&json!(1)));
        assert_eq!(RESOURCE_CLAIM.validate(&good, Some(&good)), []);
        let fields = |claim: &Value, old| {
            RESOURCE_CLAIM.validate(claim, old).into_iter().map(|cause| cause.field).collect::<Vec<_>>()
        };
        assert_eq!(fields(&claim(json!({"name": "gpu"})), None), ["spec.devices.requests[0]"]);
        let mut other = good.clone();
        other["spec"]["devices"]["requests"][0]["exactly"]["count"] = 2.into();
        assert_eq!(fields(&other, Some(&good)), ["spec"]);
        assert_eq!(claim_state(&good), "pending");
        other["status"] = json!({"allocation": {}, "reservedFor": [{"name": "p"}]});
        assert_eq!(claim_state(&other), "allocated,reserved");
    }

    #[test]
    fn resource_slice_needs_exactly_one_node_selection() {
        let slice = |spec: Value| {
            let mut slice = json!({"metadata": {"name": "s"}, "spec": {"driver": "gpu.example.com",
                "pool": {"name": "node-1", "generation": 1, "resourceSliceCount": 1}}});
            slice["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
            RESOURCE_SLICE.validate(&slice, None).into_iter().map(|cause| cause.field).collect::<Vec<_>>()
        };
        assert!(slice(json!({"nodeName": "n", "devices": [{"name": "a"}]})).is_empty());
        assert_eq!(slice(json!({})), ["spec"]);
        assert_eq!(slice(json!({"nodeName": "n", "allNodes": true})), ["spec"]);
        assert_eq!(
            slice(json!({"allNodes": true, "devices": [{"name": "a"}, {"name": "a"}]})),
            ["spec.devices[1].name"]
        );
    }
}
