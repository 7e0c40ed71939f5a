//! PersistentVolume: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::persistent_volume_claim::{VOLUME_MODES, validate_access_modes};
use super::pod_spec::{
    VOLUME_SOURCES, set_volume_source_defaults, validate_node_selector, validate_volume_source,
};
use super::table_columns::{
    AGE_COLUMN, NAME_COLUMN, access_modes_cell, string_column, text_cell, wide_column,
};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{
    copy_field, ensure_object, ensure_spec, set_default, set_default_if_absent, str_at,
};
use crate::rules::storage::EPOCH_ANNOTATION;
use crate::validation::status_causes::{
    StatusCauses, forbidden_field, invalid_value, required_value, unsupported_value,
};
use crate::validation::{metadata, names};
use crate::values::quantity::ResourceQuantity;
use crate::{BuiltinKind, Subresource};

pub const PERSISTENT_VOLUME: BuiltinKind = BuiltinKind {
    kind: "PersistentVolume",
    plural: "persistentvolumes",
    singular: "persistentvolume",
    short_names: &["pv"],
    namespaced: false,
    subresources: &[Subresource::Status],
    columns: &[
        NAME_COLUMN,
        string_column("Capacity", |volume, _| text_cell(volume, "/spec/capacity/storage")),
        string_column("Access Modes", |volume, _| access_modes_cell(volume, "/spec/accessModes")),
        string_column("Reclaim Policy", |volume, _| text_cell(volume, "/spec/persistentVolumeReclaimPolicy")),
        string_column("Status", |volume, _| {
            let is_terminating = !str_at(volume, "/metadata/deletionTimestamp").is_empty();
            if is_terminating { "Terminating".into() } else { text_cell(volume, "/status/phase") }
        }),
        string_column("Claim", |volume, _| bound_claim_name(volume).into()),
        string_column("StorageClass", |volume, _| text_cell(volume, "/spec/storageClassName")),
        string_column("VolumeAttributesClass", |volume, _| {
            match str_at(volume, "/spec/volumeAttributesClassName") {
                "" => "<unset>".into(),
                name => name.into(),
            }
        }),
        string_column("Reason", |volume, _| text_cell(volume, "/status/reason")),
        AGE_COLUMN,
        wide_column("VolumeMode", |volume, _| text_cell(volume, "/spec/volumeMode")),
    ],
    defaults: |object| {
        if let Some(spec) = ensure_spec(object) {
            set_default(spec, "persistentVolumeReclaimPolicy", "Retain");
            set_default_if_absent(spec, "volumeMode", "Filesystem");
            set_volume_source_defaults(spec);
        }
        if let Some(status) = object.as_object_mut().and_then(|o| ensure_object(o, "status")) {
            set_default(status, "phase", "Pending");
        }
    },
    prepare_for_create: |volume| {
        if let Some(time) = volume["metadata"].get("creationTimestamp").cloned()
            && let Some(Value::Object(status)) = volume.get_mut("status")
        {
            status.insert("lastPhaseTransitionTime".to_owned(), time);
        }
    },
    prepare_for_update: |new, old| {
        if let Some(status) =
            new.get_mut("status").filter(|status| status["lastPhaseTransitionTime"].is_null())
        {
            copy_field(status, &old["status"], "lastPhaseTransitionTime");
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("spec.accessModes", |modes, field, causes| {
            validate_access_modes(modes, field, "", causes);
        }),
        FieldRule::value("spec.capacity", validate_volume_capacity),
        FieldRule::one_of("spec.persistentVolumeReclaimPolicy", &["Delete", "Recycle", "Retain"]),
        FieldRule::fields(
            "spec.nodeAffinity",
            &[
                FieldRule::present("required", "must specify required node constraints"),
                FieldRule::value("required", validate_node_selector).if_present(),
            ],
        ),
        FieldRule::fields("spec", SOURCE_RULES),
        FieldRule::value("spec", validate_local_volume),
        FieldRule::text("spec.storageClassName", names::validate_dns_subdomain).if_not_empty(),
        FieldRule::one_of("spec.volumeMode", &VOLUME_MODES),
        FieldRule::object(validate_volume_update),
    ],
    returns_deleted_object: true,
    ..BASE_KIND
};

/// The rules for the source of a volume, which is also part of an inline volume of a VolumeAttachment.
pub const SOURCE_RULES: &[FieldRule] = &[
    FieldRule::value("", validate_volume_source),
    FieldRule::fields(
        "csi",
        &[
            FieldRule::text("driver", names::validate_driver_name).if_not_empty(),
            FieldRule::required("volumeHandle"),
            FieldRule::fields("controllerPublishSecretRef", SECRET_REFERENCE_RULES),
            FieldRule::fields("controllerExpandSecretRef", SECRET_REFERENCE_RULES),
            FieldRule::fields("nodePublishSecretRef", SECRET_REFERENCE_RULES),
            FieldRule::fields("nodeExpandSecretRef", SECRET_REFERENCE_RULES),
        ],
    ),
    FieldRule::fields(
        "iscsi",
        &[
            FieldRule::text("iqn", validate_iscsi_name).if_not_empty(),
            FieldRule::text("initiatorName", validate_iscsi_name).if_present(),
            FieldRule::in_range("lun", 0, 255, "must be between 0 and 255, inclusive"),
            FieldRule::fields("secretRef", &[FieldRule::required("name")]),
            FieldRule::value("", |source, field, causes| {
                if (source["chapAuthDiscovery"] == true || source["chapAuthSession"] == true)
                    && source["secretRef"].is_null()
                {
                    causes.push(required_value(format!("{field}.secretRef"), ""));
                }
            }),
        ],
    ),
    FieldRule::required_text("volumeAttributesClassName", names::validate_dns_subdomain).if_present(),
    FieldRule::value("", |spec, field, causes| {
        if !spec["volumeAttributesClassName"].is_null() && spec["csi"].is_null() {
            let message = "has to be specified when using volumeAttributesClassName";
            causes.push(required_value(format!("{field}.csi"), message));
        }
    }),
];

const SECRET_REFERENCE_RULES: &[FieldRule] = &[
    FieldRule::required_text("name", names::validate_dns_subdomain),
    FieldRule::required_text("namespace", names::validate_dns_label),
];

fn validate_iscsi_name(name: &str) -> Vec<String> {
    let is_valid = ["iqn.", "eui.", "naa."].iter().any(|prefix| name.starts_with(prefix));
    if is_valid { Vec::new() } else { vec!["must start with 'iqn.', 'eui.' or 'naa.'".to_owned()] }
}

fn bound_claim_name(volume: &Value) -> String {
    match str_at(volume, "/spec/claimRef/name") {
        "" => String::new(),
        name => format!("{}/{name}", str_at(volume, "/spec/claimRef/namespace")),
    }
}

/// The volume sources that are set. A valid volume has exactly one.
fn present_volume_sources(volume: &Value) -> Vec<(&str, &Value)> {
    VOLUME_SOURCES
        .into_iter()
        .map(|name| (name, &volume["spec"][name]))
        .filter(|(_, value)| !value.is_null())
        .collect()
}

fn validate_local_volume(spec: &Value, field: &str, causes: &mut StatusCauses) {
    if spec["local"].is_object() && !spec["nodeAffinity"]["required"].is_object() {
        let message = "Local volume requires node affinity";
        causes.push(required_value(format!("{field}.nodeAffinity"), message));
    }
    if spec["persistentVolumeReclaimPolicy"] == "Recycle" && str_at(spec, "/hostPath/path") == "/" {
        let message = "may not be 'recycle' for a hostPath mount of '/'";
        causes.push(forbidden_field(format!("{field}.persistentVolumeReclaimPolicy"), message));
    }
}

fn validate_volume_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let Some(old_volume) = old else { return };
    // A volume that was created before its class allowed expansion can get the Secret for that.
    let mut expected = old_volume.clone();
    if let Some(csi) =
        expected.pointer_mut("/spec/csi").filter(|csi| csi["controllerExpandSecretRef"].is_null())
    {
        copy_field(csi, &new["spec"]["csi"], "controllerExpandSecretRef");
    }
    if present_volume_sources(&expected) != present_volume_sources(new) {
        let message = "spec.persistentvolumesource is immutable after creation";
        causes.push(forbidden_field("spec.persistentvolumesource", message));
    }
    metadata::validate_immutable_field(new, old, "/spec/volumeMode", "volumeMode", causes);
    if !old_volume["spec"]["volumeAttributesClassName"].is_null()
        && new["spec"]["volumeAttributesClassName"].is_null()
    {
        let message = "update from non-nil value to nil is forbidden";
        causes.push(forbidden_field("spec.volumeAttributesClassName", message));
    }
    // A local volume changes its node together with its epoch.
    let [old_epoch, new_epoch] =
        [old_volume, new].map(|volume| &volume["metadata"]["annotations"][EPOCH_ANNOTATION]);
    if old_volume["spec"]["nodeAffinity"].is_object() && old_epoch == new_epoch {
        metadata::validate_immutable_field(new, old, "/spec/nodeAffinity", "nodeAffinity", causes);
    }
}

fn validate_volume_capacity(capacity: &Value, field: &str, causes: &mut StatusCauses) {
    let Some(amounts) = capacity.as_object().filter(|amounts| !amounts.is_empty()) else {
        causes.push(required_value(field, ""));
        return causes.push(unsupported_value(field, Value::Null, &["storage"]));
    };
    if amounts.len() > 1 || !amounts.contains_key("storage") {
        causes.push(unsupported_value(field, capacity.clone(), &["storage"]));
    }
    for (name, value) in amounts {
        if ResourceQuantity::from_json(value).is_none_or(|q| q.is_zero() || q.is_negative()) {
            let field = format!("{field}[{name}]");
            causes.push(invalid_value(field, value.clone(), "must be greater than zero"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn volume_needs_one_source_that_is_immutable() {
        let mut old = json!({"metadata": {"name": "pv"}, "spec": {"capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/data"},
            "claimRef": {"namespace": "home", "name": "data"}}});
        (PERSISTENT_VOLUME.defaults)(&mut old);
        assert_eq!(PERSISTENT_VOLUME.validate(&old, None), []);
        assert_eq!(bound_claim_name(&old), "home/data");
        let mut new = old.clone();
        new["spec"]["nfs"] = json!({"server": "a", "path": "/"});
        let fields = |causes: StatusCauses| causes.into_iter().map(|c| c.field).collect::<Vec<_>>();
        assert_eq!(
            fields(PERSISTENT_VOLUME.validate(&new, Some(&old))),
            ["spec.nfs", "spec.persistentvolumesource"]
        );
        let valid_spec = old["spec"].clone();
        let fields_after_change = |changes: Value| {
            let mut volume = json!({"metadata": {"name": "pv"}, "spec": valid_spec});
            for (name, value) in changes.as_object().expect("fields") {
                volume["spec"][name] = value.clone();
            }
            fields(PERSISTENT_VOLUME.validate(&volume, None)).join(" ")
        };
        assert_eq!(fields_after_change(json!({"capacity": null})), "spec.capacity spec.capacity");
        assert_eq!(fields_after_change(json!({"hostPath": null})), "spec");
        assert_eq!(
            fields_after_change(json!({"hostPath": null, "local": {"path": "a/../b"}})),
            "spec.local.path spec.nodeAffinity"
        );
        assert_eq!(
            fields_after_change(json!({"hostPath": null, "csi": {"driver": "a"}})),
            "spec.csi.volumeHandle"
        );
        assert_eq!(
            fields_after_change(
                json!({"hostPath": {"path": "/"}, "persistentVolumeReclaimPolicy": "Recycle"})
            ),
            "spec.persistentVolumeReclaimPolicy"
        );
        assert_eq!(
            fields_after_change(json!({"nodeAffinity": {"a": 1}, "volumeMode": "Tape"})),
            "spec.nodeAffinity.required spec.volumeMode"
        );
    }
}
