//! Validation of the volumes in a pod spec.

use std::collections::HashSet;

use serde_json::Value;

use super::defaults::PULL_POLICIES;
use super::{PodSpecOwner, env_vars};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, object_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCauses, duplicate_value, forbidden_field, invalid_value, required_value, unsupported_value,
    validate_required_text, validate_text,
};

/// All volume sources in upstream's order. If a volume has several, the first is validated and the others are
/// errors.
pub const VOLUME_SOURCES: [&str; 31] = [
    "emptyDir",
    "hostPath",
    "gitRepo",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "secret",
    "nfs",
    "iscsi",
    "glusterfs",
    "flocker",
    "persistentVolumeClaim",
    "rbd",
    "cinder",
    "cephfs",
    "quobyte",
    "downwardAPI",
    "fc",
    "flexVolume",
    "configMap",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "storageos",
    "projected",
    "scaleIO",
    "csi",
    "ephemeral",
    "image",
    // Only PersistentVolumes have this source.
    "local",
];
const HOST_PATH_TYPES: [&str; 8] =
    ["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
/// The pod fields that a downward API volume can refer to.
const DOWNWARD_API_POD_FIELDS: [&str; 5] =
    ["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

/// Validates all volumes and returns the names of the valid ones.
pub fn validate_volumes<'a>(
    spec: &'a Value,
    field: &str,
    owner: PodSpecOwner,
    causes: &mut StatusCauses,
) -> HashSet<&'a str> {
    let mut names = HashSet::new();
    for (i, volume) in array_at(spec, "/volumes").iter().enumerate() {
        let field_path = format!("{field}.volumes[{i}]");
        let cause_count = causes.len();
        validate_volume_source(volume, &field_path, causes);
        // A template can omit the image reference, because it may be set when its pods are created.
        if owner == PodSpecOwner::Pod
            && volume["image"].is_object()
            && str_at(volume, "/image/reference").is_empty()
        {
            causes.push(required_value(format!("{field_path}.image.reference"), ""));
        }
        let name = str_at(volume, "/name");
        let name_path = format!("{field_path}.name");
        validate_required_text(name, &name_path, names::validate_dns_label, causes);
        if names.contains(name) {
            causes.push(duplicate_value(name_path, name));
        }
        if causes.len() == cause_count {
            names.insert(name);
        }
    }
    names
}

/// Validates the source of a volume. Exactly one must be set.
pub fn validate_volume_source(volume: &Value, field_path: &str, causes: &mut StatusCauses) {
    let mut present_sources =
        VOLUME_SOURCES.into_iter().filter(|name| volume.get(*name).is_some_and(|v| !v.is_null()));
    let Some(first) = present_sources.next() else {
        causes.push(required_value(field_path, "must specify a volume type"));
        return;
    };
    let (source, source_path) = (&volume[first], format!("{field_path}.{first}"));
    if let Some((_, rules)) = VOLUME_SOURCE_RULES.iter().find(|(name, _)| *name == first) {
        validate_fields(rules, source, &source_path, causes);
    }
    for (_, names) in REQUIRED_FIELDS.iter().filter(|(name, _)| *name == first) {
        names
            .iter()
            .for_each(|name| validate_fields(&[FieldRule::required(name)], source, &source_path, causes));
    }
    for extra in present_sources {
        causes.push(forbidden_field(
            format!("{field_path}.{extra}"),
            "may not specify more than 1 volume type",
        ));
    }
}

/// The required fields of the volume sources that nodes do not mount.
const REQUIRED_FIELDS: &[(&str, &[&str])] = &[
    ("awsElasticBlockStore", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("azureFile", &["secretName", "shareName"]),
    ("cephfs", &["monitors"]),
    ("cinder", &["volumeID"]),
    ("flexVolume", &["driver"]),
    ("gcePersistentDisk", &["pdName"]),
    ("gitRepo", &["repository"]),
    ("glusterfs", &["endpoints", "path"]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("quobyte", &["registry", "volume"]),
    ("rbd", &["monitors", "image"]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("storageos", &["volumeName"]),
    ("vsphereVolume", &["volumePath"]),
];

/// The rules for each volume source that nodes mount.
const VOLUME_SOURCE_RULES: [(&str, &[FieldRule]); 10] = [
    ("configMap", &[FieldRule::required("name"), MODE_RULE, KEY_ITEMS_RULE]),
    ("csi", &[FieldRule::required("driver")]),
    ("downwardAPI", &[MODE_RULE, FieldRule::value("", validate_downward_api_items)]),
    (
        "hostPath",
        &[
            FieldRule::required("path"),
            DIRECTORY_RULE,
            FieldRule::value("", |source, field, causes| {
                let kind = str_at(source, "/type");
                if !str_at(source, "/path").is_empty() && !HOST_PATH_TYPES.contains(&kind) {
                    causes.push(unsupported_value(format!("{field}.type"), kind, &HOST_PATH_TYPES));
                }
            }),
        ],
    ),
    ("image", &[FieldRule::one_of("pullPolicy", &PULL_POLICIES)]),
    ("local", &[FieldRule::required("path"), DIRECTORY_RULE]),
    (
        "nfs",
        &[
            FieldRule::required("server"),
            FieldRule::required("path"),
            FieldRule::text("path", |path| match path.strip_prefix('/') {
                Some(_) => Vec::new(),
                None => vec!["must be an absolute path".to_owned()],
            }),
        ],
    ),
    ("persistentVolumeClaim", &[FieldRule::required("claimName")]),
    ("projected", &[MODE_RULE, FieldRule::value("", validate_projected_volume)]),
    ("secret", &[FieldRule::required("secretName"), MODE_RULE, KEY_ITEMS_RULE]),
];
const MODE_RULE: FieldRule = FieldRule::value("defaultMode", validate_file_mode);
const DIRECTORY_RULE: FieldRule = FieldRule::text("path", names::validate_no_parent_directory);

fn validate_file_mode(mode: &Value, field: &str, causes: &mut StatusCauses) {
    if let Some(mode) = mode.as_i64().filter(|mode| !(0..=0o777).contains(mode)) {
        let message = "must be a number between 0 and 0777 (octal), both inclusive";
        causes.push(invalid_value(field, mode, message));
    }
}

/// The rule for `items`: which keys of a Secret or ConfigMap become which files.
const KEY_ITEMS_RULE: FieldRule =
    FieldRule::items("items", &[FieldRule::required("key"), FieldRule::fields("", FILE_RULES)]);

const FILE_RULES: &[FieldRule] = &[
    FieldRule::required("path"),
    FieldRule::value("path", validate_volume_file_path),
    FieldRule::value("mode", validate_file_mode),
];

/// The kubelet reserves names that start with `..` for its own files in the volume.
fn validate_volume_file_path(path: &Value, field: &str, causes: &mut StatusCauses) {
    let path = path.as_str().unwrap_or_default();
    validate_relative_path(path, field, causes);
    if path.starts_with("..") && !path.starts_with("../") && path != ".." {
        causes.push(invalid_value(field, path, "must not start with '..'"));
    }
}

/// Requires a relative path without `..`.
pub fn validate_relative_path(path: &str, field: &str, causes: &mut StatusCauses) {
    if path.starts_with('/') {
        causes.push(invalid_value(field, path, "must be a relative path"));
    }
    validate_text(path, field, names::validate_no_parent_directory, causes);
}

fn validate_downward_api_items(source: &Value, field_path: &str, causes: &mut StatusCauses) {
    // Upstream's error path does not say which item is wrong.
    for item in array_at(source, "/items") {
        validate_fields(FILE_RULES, item, field_path, causes);
        let (has_field_ref, has_resource_ref) =
            (item["fieldRef"].is_object(), item["resourceFieldRef"].is_object());
        match (has_field_ref, has_resource_ref) {
            (false, false) => {
                causes.push(required_value(field_path, "one of fieldRef and resourceFieldRef is required"));
            }
            (true, true) => {
                let message = "fieldRef and resourceFieldRef can not be specified simultaneously";
                causes.push(invalid_value(field_path, "resource", message));
            }
            (true, false) => env_vars::validate_field_ref(
                &item["fieldRef"],
                &format!("{field_path}.fieldRef"),
                &DOWNWARD_API_POD_FIELDS,
                causes,
            ),
            (false, true) => {
                let field_path = format!("{field_path}.resourceFieldRef");
                env_vars::validate_resource_field_ref(&item["resourceFieldRef"], &field_path, true, causes);
            }
        }
    }
}

fn validate_projected_volume(projected: &Value, field_path: &str, causes: &mut StatusCauses) {
    for (i, source) in array_at(projected, "/sources").iter().enumerate() {
        let field_path = format!("{field_path}.sources[{i}]");
        for (n, (kind, part)) in
            object_at(source, "").into_iter().flatten().filter(|(_, part)| part.is_object()).enumerate()
        {
            let field = format!("{field_path}.{kind}");
            if n > 0 {
                causes.push(forbidden_field(
                    field.as_str(),
                    "may not specify more than 1 volume type per source",
                ));
            }
            match kind.as_str() {
                "secret" | "configMap" => {
                    const SOURCE_RULES: &[FieldRule] = &[FieldRule::required("name"), KEY_ITEMS_RULE];
                    validate_fields(SOURCE_RULES, part, &field, causes);
                }
                "downwardAPI" => validate_downward_api_items(part, &field, causes),
                "serviceAccountToken" => validate_fields(TOKEN_RULES, part, &field, causes),
                _ => {}
            }
        }
    }
}

/// The rules for how long a service account token is valid.
pub const TOKEN_EXPIRATION_RULES: &[FieldRule] = &[
    FieldRule::at_least("expirationSeconds", 600, "may not specify a duration less than 10 minutes")
        .if_present(),
    FieldRule::at_most("expirationSeconds", 1 << 32, "may not specify a duration larger than 2^32 seconds"),
];

const TOKEN_RULES: &[FieldRule] = &[
    FieldRule::fields("", TOKEN_EXPIRATION_RULES),
    FieldRule::required("path"),
    FieldRule::value("path", validate_volume_file_path),
];

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn error_messages(volume: Value, owner: PodSpecOwner) -> Vec<String> {
        let mut causes = StatusCauses::default();
        validate_volumes(&json!({"volumes": [volume]}), "spec", owner, &mut causes);
        causes.iter().map(|cause| format!("{} {}", cause.field, cause.message)).collect()
    }

    #[test]
    fn image_and_token_volumes_are_validated() {
        let image = |image: Value| json!({"name": "v", "image": image});
        let good = image(json!({"reference": "x", "pullPolicy": "Never"}));
        assert!(error_messages(good, PodSpecOwner::Pod).is_empty());
        let image_without_reference = image(json!({"pullPolicy": "Always"}));
        assert_eq!(
            error_messages(image_without_reference.clone(), PodSpecOwner::Pod),
            ["spec.volumes[0].image.reference Required value"]
        );
        assert!(error_messages(image_without_reference, PodSpecOwner::Workload("ReplicaSet")).is_empty());
        let pull_policy_errors =
            error_messages(image(json!({"reference": "x", "pullPolicy": "Sometimes"})), PodSpecOwner::Pod);
        assert!(
            pull_policy_errors[0].starts_with("spec.volumes[0].image.pullPolicy Unsupported value"),
            "{pull_policy_errors:?}"
        );
        let token = json!({"serviceAccountToken": {"path": "..data", "expirationSeconds": 3600}});
        let path_errors =
            error_messages(json!({"name": "v", "projected": {"sources": [token]}}), PodSpecOwner::Pod);
        assert!(path_errors[0].ends_with("must not start with '..'"), "{path_errors:?}");
    }

    #[test]
    fn sources_that_nodes_do_not_mount_have_required_fields() {
        for (name, fields) in REQUIRED_FIELDS {
            let source: Value = fields.iter().map(|field| (*field, "a")).collect();
            assert_eq!(error_messages(json!({"name": "v", *name: source}), PodSpecOwner::Pod), [""; 0]);
            assert_eq!(
                error_messages(json!({"name": "v", *name: {}}), PodSpecOwner::Pod).len(),
                fields.len()
            );
        }
    }
}
