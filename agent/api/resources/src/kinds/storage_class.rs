//! StorageClass: defaults, validation and table columns.

use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, boolean_column, string_column, text_cell};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{bool_at, set_default, set_default_if_absent, str_at};
use crate::rules::storage::is_local_provisioner;
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value, value_too_long};
use crate::{BuiltinKind, TableColumn};

/// Maximum number of parameters of one class.
const MAX_PARAMETERS: usize = 512;
/// Maximum total size of the names and values of one class's parameters.
const MAX_PARAMETERS_BYTES: usize = 256 << 10;
const DEFAULT_CLASS_POINTER: &str = "/metadata/annotations/storageclass.kubernetes.io~1is-default-class";

pub const STORAGE_CLASS: BuiltinKind = BuiltinKind {
    group: "storage.k8s.io",
    kind: "StorageClass",
    plural: "storageclasses",
    singular: "storageclass",
    short_names: &["sc"],
    namespaced: false,
    columns: &[
        TableColumn {
            cell: |class, _| {
                let name = str_at(class, "/metadata/name");
                if str_at(class, DEFAULT_CLASS_POINTER) == "true" {
                    format!("{name} (default)").into()
                } else {
                    name.into()
                }
            },
            ..super::table_columns::NAME_COLUMN
        },
        string_column("Provisioner", |class, _| text_cell(class, "/provisioner")),
        string_column("ReclaimPolicy", |class, _| text_cell(class, "/reclaimPolicy")),
        string_column("VolumeBindingMode", |class, _| text_cell(class, "/volumeBindingMode")),
        boolean_column("AllowVolumeExpansion", |class, _| bool_at(class, "/allowVolumeExpansion").into()),
        AGE_COLUMN,
    ],
    defaults: |object| {
        if let Some(class) = object.as_object_mut() {
            set_default(class, "reclaimPolicy", "Delete");
            set_default_if_absent(class, "volumeBindingMode", "Immediate");
        }
    },
    rules: &[
        FieldRule::METADATA,
        FieldRule::required_text("provisioner", names::validate_qualified_name_ignoring_case),
        FieldRule::value("parameters", validate_storage_class_parameters),
        FieldRule::one_of("reclaimPolicy", &["Delete", "Retain"]),
        FieldRule::one_of("volumeBindingMode", &["Immediate", "WaitForFirstConsumer"]),
        FieldRule::unique("allowedTopologies", ""),
        FieldRule::items(
            "allowedTopologies",
            &[
                FieldRule::required("matchLabelExpressions"),
                FieldRule::unique("matchLabelExpressions", "key"),
                FieldRule::items(
                    "matchLabelExpressions",
                    &[
                        FieldRule::required("values"),
                        FieldRule::unique("values", ""),
                        FieldRule::text("key", names::validate_qualified_name),
                    ],
                ),
            ],
        ),
        FieldRule::forbidden_change("parameters", "updates to parameters are forbidden."),
        FieldRule::object(validate_provisioner_update),
        FieldRule::forbidden_change("reclaimPolicy", "updates to reclaimPolicy are forbidden."),
        FieldRule::immutable("volumeBindingMode"),
    ],
    returns_deleted_object: true,
    ..BASE_KIND
};

/// The local provisioner has two names that mean the same. Manifests for k3s use the newer one.
fn validate_provisioner_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let Some(old) = old else { return };
    let are_both_local = [old, new].iter().all(|class| is_local_provisioner(str_at(class, "/provisioner")));
    if new.get("provisioner") != old.get("provisioner") && !are_both_local {
        causes.push(forbidden_field("provisioner", "updates to provisioner are forbidden."));
    }
}

pub(super) fn validate_storage_class_parameters(parameters: &Value, field: &str, causes: &mut StatusCauses) {
    let (mut count, mut size) = (0, 0);
    for (name, value) in parameters.as_object().into_iter().flatten() {
        if name.is_empty() {
            causes.push(invalid_value(field, "", "field can not be empty."));
        }
        count += 1;
        size += name.len() + value.as_str().map_or(0, str::len);
    }
    for (value, maximum) in [(count, MAX_PARAMETERS), (size, MAX_PARAMETERS_BYTES)] {
        if value > maximum {
            causes.push(value_too_long(field, maximum));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn storage_class_is_mostly_immutable() {
        let mut old = json!({"metadata": {"name": "fast"}, "provisioner": "example.com/disk"});
        (STORAGE_CLASS.defaults)(&mut old);
        assert_eq!(STORAGE_CLASS.validate(&old, None), []);
        let mut new = old.clone();
        new["allowVolumeExpansion"] = true.into();
        assert_eq!(STORAGE_CLASS.validate(&new, Some(&old)), []);
        new["reclaimPolicy"] = "Retain".into();
        assert_eq!(
            STORAGE_CLASS.validate(&new, Some(&old))[0].message,
            "Forbidden: updates to reclaimPolicy are forbidden."
        );
        new["parameters"] = json!({"": "a".repeat(MAX_PARAMETERS_BYTES + 1)});
        assert_eq!(STORAGE_CLASS.validate(&new, None).len(), 2);
        let class_with_provisioner = |provisioner: &str| {
            let mut class = json!({"metadata": {"name": "local-path"}, "provisioner": provisioner});
            (STORAGE_CLASS.defaults)(&mut class);
            class
        };
        let (old_class, new_class) = (
            class_with_provisioner("bramble.io/local-path"),
            class_with_provisioner("rancher.io/local-path"),
        );
        assert_eq!(STORAGE_CLASS.validate(&new_class, Some(&old_class)), []);
        assert_eq!(
            STORAGE_CLASS.validate(&class_with_provisioner("example.com/disk"), Some(&old_class)).len(),
            1
        );
    }
}
