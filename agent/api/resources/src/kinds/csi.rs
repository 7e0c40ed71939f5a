//! CSIDriver, CSINode, VolumeAttachment, CSIStorageCapacity and VolumeAttributesClass: defaults, validation
//! and table columns.

use std::collections::HashSet;

use serde_json::{Value, json};

use super::BASE_KIND;
use super::persistent_volume::SOURCE_RULES;
use super::persistent_volume_claim::validate_access_modes;
use super::pod_spec::TOKEN_EXPIRATION_RULES;
use super::storage_class::validate_storage_class_parameters;
use super::table_columns::{
    AGE_COLUMN, NAME_COLUMN, boolean_column, integer_column, string_column, text_cell,
};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{
    array_at, bool_at, ensure_object, ensure_spec, set_default, set_default_if_absent, str_at,
};
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, unsupported_value,
    validate_text,
};
use crate::validation::{metadata, names};
use crate::values::quantity::ResourceQuantity;
use crate::{BuiltinKind, Subresource};

const BASE_STORAGE_KIND: BuiltinKind = BuiltinKind {
    group: "storage.k8s.io",
    namespaced: false,
    returns_deleted_object: true,
    requires_resource_version: true,
    ..BASE_KIND
};

pub const CSI_DRIVER: BuiltinKind = BuiltinKind {
    kind: "CSIDriver",
    plural: "csidrivers",
    singular: "csidriver",
    columns: &[
        NAME_COLUMN,
        boolean_column("AttachRequired", |driver, _| bool_at(driver, "/spec/attachRequired").into()),
        boolean_column("PodInfoOnMount", |driver, _| bool_at(driver, "/spec/podInfoOnMount").into()),
        boolean_column("StorageCapacity", |driver, _| bool_at(driver, "/spec/storageCapacity").into()),
        string_column("TokenRequests", |driver, _| {
            let audiences = array_at(driver, "/spec/tokenRequests").iter().map(|t| str_at(t, "/audience"));
            let all: Vec<&str> = audiences.collect();
            if all.is_empty() { "<unset>".into() } else { all.join(",").into() }
        }),
        boolean_column("RequiresRepublish", |driver, _| bool_at(driver, "/spec/requiresRepublish").into()),
        string_column("Modes", |driver, _| {
            let modes = array_at(driver, "/spec/volumeLifecycleModes").iter().filter_map(Value::as_str);
            super::table_columns::text_or_none(&modes.collect::<Vec<_>>().join(","))
        }),
        AGE_COLUMN,
    ],
    defaults: |object| {
        let Some(spec) = ensure_spec(object) else { return };
        set_default(spec, "attachRequired", true);
        for field_name in ["podInfoOnMount", "storageCapacity", "requiresRepublish", "seLinuxMount"] {
            set_default(spec, field_name, false);
        }
        set_default_if_absent(spec, "fsGroupPolicy", "ReadWriteOnceWithFSType");
        if spec.get("volumeLifecycleModes").and_then(Value::as_array).is_none_or(Vec::is_empty) {
            spec.insert("volumeLifecycleModes".into(), json!(["Persistent"]));
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::one_of("spec.fsGroupPolicy", &["File", "None", "ReadWriteOnceWithFSType"]),
        FieldRule::value("spec.tokenRequests", validate_token_requests),
        FieldRule::value("spec.volumeLifecycleModes", |modes, field, causes| {
            const MODES: [&str; 2] = ["Ephemeral", "Persistent"];
            let modes = array_at(modes, "").iter().filter_map(Value::as_str);
            let unknown_modes = modes.filter(|mode| !MODES.contains(mode));
            causes.extend(unknown_modes.map(|mode| unsupported_value(field, mode, &MODES)));
        }),
        FieldRule::at_least(
            "spec.nodeAllocatableUpdatePeriodSeconds",
            10,
            "must be greater than or equal to 10 seconds",
        )
        .if_present(),
        FieldRule::value("spec", |spec, field, causes| {
            if !spec["serviceAccountTokenInSecrets"].is_null() && array_at(spec, "/tokenRequests").is_empty()
            {
                let field = format!("{field}.serviceAccountTokenInSecrets");
                causes.push(forbidden_field(field, "may only be set together with tokenRequests"));
            }
        }),
        // Upstream spells the field `attachedRequired` in its error path.
        FieldRule::immutable("spec.attachRequired").reported_at("spec.attachedRequired"),
        FieldRule::immutable("spec.volumeLifecycleModes"),
    ],
    generation_field: "spec",
    // As upstream, the first change of the spec sets the generation to 1.
    prepare_for_create: |driver| {
        if let Some(Value::Object(metadata)) = driver.get_mut("metadata") {
            metadata.remove("generation");
        }
    },
    ..BASE_STORAGE_KIND
};

pub const CSI_NODE: BuiltinKind = BuiltinKind {
    kind: "CSINode",
    plural: "csinodes",
    singular: "csinode",
    columns: &[
        NAME_COLUMN,
        integer_column("Drivers", |node, _| array_at(node, "/spec/drivers").len().into()),
        AGE_COLUMN,
    ],
    rules: &[FieldRule::METADATA, FieldRule::object(validate_csi_node_drivers)],
    ..BASE_STORAGE_KIND
};

pub const VOLUME_ATTACHMENT: BuiltinKind = BuiltinKind {
    kind: "VolumeAttachment",
    plural: "volumeattachments",
    singular: "volumeattachment",
    subresources: &[Subresource::Status],
    status_metadata: &[],
    columns: &[
        NAME_COLUMN,
        string_column("Attacher", |attachment, _| text_cell(attachment, "/spec/attacher")),
        string_column("PV", |attachment, _| text_cell(attachment, "/spec/source/persistentVolumeName")),
        string_column("Node", |attachment, _| text_cell(attachment, "/spec/nodeName")),
        boolean_column("Attached", |attachment, _| bool_at(attachment, "/status/attached").into()),
        AGE_COLUMN,
    ],
    defaults: |object| {
        if let Some(status) = object.as_object_mut().and_then(|object| ensure_object(object, "status")) {
            set_default(status, "attached", false);
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::required_text("spec.attacher", names::validate_driver_name),
        FieldRule::value("spec.source", validate_attachment_source),
        FieldRule::fields("spec.source.inlineVolumeSpec", INLINE_VOLUME_RULES),
        FieldRule::text("spec.nodeName", names::validate_dns_subdomain),
        FieldRule::not_negative("status.attachError.errorCode"),
        FieldRule::not_negative("status.detachError.errorCode"),
        FieldRule::immutable("spec"),
    ],
    ..BASE_STORAGE_KIND
};

pub const CSI_STORAGE_CAPACITY: BuiltinKind = BuiltinKind {
    kind: "CSIStorageCapacity",
    plural: "csistoragecapacities",
    singular: "csistoragecapacity",
    namespaced: true,
    columns: &[
        NAME_COLUMN,
        string_column("StorageClassName", |capacity, _| text_cell(capacity, "/storageClassName")),
        string_column("Capacity", |capacity, _| match str_at(capacity, "/capacity") {
            "" => "<unset>".into(),
            amount => amount.into(),
        }),
    ],
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("nodeTopology", metadata::validate_label_selector),
        FieldRule::text("storageClassName", names::validate_dns_subdomain),
        FieldRule::value("capacity", |capacity, field, causes| {
            if ResourceQuantity::from_json(capacity).is_some_and(|quantity| quantity.is_negative()) {
                causes.push(invalid_value(field, capacity.clone(), "must be greater than or equal to 0"));
            }
        }),
        FieldRule::immutable("nodeTopology"),
        FieldRule::immutable("storageClassName"),
    ],
    returns_deleted_object: false,
    ..BASE_STORAGE_KIND
};

pub const VOLUME_ATTRIBUTES_CLASS: BuiltinKind = BuiltinKind {
    kind: "VolumeAttributesClass",
    plural: "volumeattributesclasses",
    singular: "volumeattributesclass",
    short_names: &["vac"],
    no_controller: true,
    columns: &[
        NAME_COLUMN,
        string_column("DriverName", |class, _| text_cell(class, "/driverName")),
        AGE_COLUMN,
    ],
    rules: &[
        FieldRule::METADATA,
        FieldRule::required_text("driverName", names::validate_qualified_name_ignoring_case),
        FieldRule::required_because("parameters", "must contain at least one key/value pair"),
        FieldRule::value("parameters", validate_storage_class_parameters),
        FieldRule::forbidden_change("driverName", "updates to driverName are forbidden."),
        FieldRule::forbidden_change("parameters", "updates to parameters are forbidden."),
    ],
    requires_resource_version: false,
    ..BASE_STORAGE_KIND
};

const INLINE_VOLUME_RULES: &[FieldRule] = &[
    FieldRule::required_because("csi", "has to be specified in the context of inline volumes"),
    FieldRule::forbidden("claimRef", NOT_INLINE),
    FieldRule::forbidden("capacity", NOT_INLINE),
    FieldRule::forbidden("nodeAffinity", NOT_INLINE),
    FieldRule::forbidden("storageClassName", NOT_INLINE),
    FieldRule::value("accessModes", |modes, field, causes| validate_access_modes(modes, field, "", causes)),
    FieldRule::supported("persistentVolumeReclaimPolicy", &["Retain"]).if_not_empty(),
    FieldRule::supported("volumeMode", &["Filesystem"]).if_present(),
    FieldRule::fields("", SOURCE_RULES),
];
const NOT_INLINE: &str = "may not be specified in the context of inline volumes";

fn validate_token_requests(requests: &Value, field: &str, causes: &mut StatusCauses) {
    let mut audiences = HashSet::new();
    for (i, token) in array_at(requests, "").iter().enumerate() {
        let audience = str_at(token, "/audience");
        if !audiences.insert(audience) {
            causes.push(duplicate_value(format!("{field}[{i}].audience"), audience));
            continue;
        }
        validate_fields(TOKEN_EXPIRATION_RULES, token, &format!("{field}[{i}]"), causes);
    }
}

fn validate_csi_node_drivers(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    const DRIVER_RULES: &[FieldRule] = &[
        FieldRule::required_text("name", names::validate_driver_name),
        FieldRule::required("nodeID"),
        FieldRule::max_length("nodeID", 256, "must be 256 characters or less"),
        FieldRule::unique("topologyKeys", ""),
        FieldRule::not_negative("allocatable.count"),
    ];
    let mut driver_names = HashSet::new();
    for (i, driver) in array_at(new, "/spec/drivers").iter().enumerate() {
        let (name, field) = (str_at(driver, "/name"), format!("spec.drivers[{i}]"));
        validate_fields(DRIVER_RULES, driver, &field, causes);
        if !driver_names.insert(name) {
            causes.push(duplicate_value(format!("{field}.name"), name));
        }
        for key in array_at(driver, "/topologyKeys").iter().filter_map(Value::as_str) {
            validate_text(key, &field, names::validate_qualified_name, causes);
        }
        let old_drivers = old.map(|old| array_at(old, "/spec/drivers")).unwrap_or_default();
        let immutable_fields =
            |driver: &Value| (driver["nodeID"].clone(), array_at(driver, "/topologyKeys").to_vec());
        if old_drivers
            .iter()
            .any(|b| str_at(b, "/name") == name && immutable_fields(b) != immutable_fields(driver))
        {
            causes.push(invalid_value("spec.drivers", driver.clone(), "field is immutable"));
        }
    }
}

fn validate_attachment_source(source: &Value, field: &str, causes: &mut StatusCauses) {
    let message = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (source["inlineVolumeSpec"].is_null(), &source["persistentVolumeName"]) {
        (true, Value::Null) => causes.push(required_value(field, message)),
        (true, name) if name == "" => {
            let message = "must specify non empty persistentVolumeName";
            causes.push(required_value(format!("{field}.persistentVolumeName"), message));
        }
        (true, _) | (false, Value::Null) => {}
        (false, _) => causes.push(forbidden_field(field, message)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_messages(kind: &BuiltinKind, object: Value, old: Option<&Value>) -> Vec<String> {
        let mut object = object;
        object["metadata"] = json!({"name": "a"});
        (kind.defaults)(&mut object);
        kind.validate(&object, old).iter().map(|c| format!("{}: {}", c.field, c.message)).collect()
    }

    #[test]
    fn csi_driver_gets_defaults_and_attach_required_is_immutable() {
        let mut old = json!({"metadata": {"name": "a"}, "spec": {}});
        (CSI_DRIVER.defaults)(&mut old);
        assert_eq!(old["spec"]["volumeLifecycleModes"], json!(["Persistent"]));
        assert_eq!(CSI_DRIVER.validate(&old, None), []);
        let new = json!({"spec": {"attachRequired": false, "tokenRequests": [{"audience": "a", "expirationSeconds": 60}]}});
        assert_eq!(
            error_messages(&CSI_DRIVER, new, Some(&old)),
            [
                "spec.tokenRequests[0].expirationSeconds: Invalid value: 60: may not specify a duration less than 10 minutes",
                "spec.attachedRequired: Invalid value: false: field is immutable",
            ]
        );
    }

    #[test]
    fn volume_attachment_needs_exactly_one_source() {
        let attachment_of =
            |source: Value| json!({"spec": {"attacher": "x.example.com", "nodeName": "n", "source": source}});
        assert!(
            error_messages(&VOLUME_ATTACHMENT, attachment_of(json!({"persistentVolumeName": "pv"})), None)
                .is_empty()
        );
        assert_eq!(
            error_messages(&VOLUME_ATTACHMENT, attachment_of(json!({})), None),
            [
                "spec.source: Required value: must specify exactly one of inlineVolumeSpec and persistentVolumeName"
            ]
        );
    }

    #[test]
    fn csi_node_rejects_duplicate_drivers() {
        let driver = json!({"name": "x.example.com", "nodeID": "n"});
        assert_eq!(
            error_messages(&CSI_NODE, json!({"spec": {"drivers": [driver, driver]}}), None),
            ["spec.drivers[1].name: Duplicate value: \"x.example.com\""]
        );
    }
}
