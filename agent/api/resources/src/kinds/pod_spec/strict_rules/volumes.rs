//! Validation of ephemeral, inline CSI and projected volumes.

use std::collections::HashSet;

use serde_json::Value;

use super::containers::DOWNWARD_API_RULES;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, object_at, str_at};
use crate::kinds::persistent_volume_claim::validate_volume_claim_spec;
use crate::validation::status_causes::{StatusCauses, forbidden_field, invalid_value};
use crate::validation::{metadata, names};

pub fn validate_volumes(pod: &Value, field: &str, causes: &mut StatusCauses) {
    let (volumes, pod_name) = (array_at(pod, "/spec/volumes"), str_at(pod, "/metadata/name"));
    let ephemeral_volumes = volumes.iter().filter(|volume| volume["ephemeral"].is_object());
    let created_claims: HashSet<String> =
        ephemeral_volumes.map(|volume| format!("{pod_name}-{}", str_at(volume, "/name"))).collect();
    for (i, volume) in volumes.iter().enumerate() {
        let (field, claim) =
            (format!("{field}.volumes[{i}]"), str_at(volume, "/persistentVolumeClaim/claimName"));
        validate_fields(VOLUME_RULES, volume, &field, causes);
        if created_claims.contains(claim) {
            let message = "must not name the claim of an ephemeral volume";
            causes.push(invalid_value(format!("{field}.persistentVolumeClaim.claimName"), claim, message));
        }
    }
}

const VOLUME_RULES: &[FieldRule] = &[
    FieldRule::value("emptyDir.sizeLimit", |size, field, causes| {
        if str_at(size, "").starts_with('-') {
            causes.push(invalid_value(field, size.clone(), "must be greater than or equal to 0"));
        }
    }),
    FieldRule::text("csi.driver", |name| names::validate_dns_subdomain(&name.to_lowercase())).if_not_empty(),
    FieldRule::max_length("csi.driver", 63, "must be no more than 63 characters"),
    FieldRule::fields(
        "csi.nodePublishSecretRef",
        &[FieldRule::required_text("name", names::validate_dns_subdomain)],
    ),
    FieldRule::items("downwardAPI.items", DOWNWARD_API_RULES),
    FieldRule::items("projected.sources", &[FieldRule::items("downwardAPI.items", DOWNWARD_API_RULES)]),
    FieldRule::value("projected", validate_projected_paths),
    FieldRule::fields("ephemeral", &[FieldRule::present("volumeClaimTemplate", "")]),
    FieldRule::fields(
        "ephemeral.volumeClaimTemplate",
        &[
            FieldRule::value("metadata.labels", metadata::validate_labels),
            FieldRule::value("metadata.annotations", metadata::validate_annotations),
            FieldRule::value("metadata", |metadata, field, causes| {
                let names = object_at(metadata, "").into_iter().flat_map(|fields| fields.keys());
                for name in names.filter(|name| !["labels", "annotations"].contains(&name.as_str())) {
                    causes.push(forbidden_field(format!("{field}.{name}"), "cannot be set"));
                }
            }),
            FieldRule::value("spec", validate_volume_claim_spec),
        ],
    ),
];

fn validate_projected_paths(projected: &Value, field: &str, causes: &mut StatusCauses) {
    let mut paths = HashSet::new();
    for source in array_at(projected, "/sources") {
        let items = ["secret", "configMap", "downwardAPI"].map(|kind| array_at(&source[kind], "/items"));
        for path in items.into_iter().flatten().map(|item| str_at(item, "/path")) {
            if !paths.insert(path) {
                causes.push(invalid_value(field, path, "conflicting duplicate paths"));
            }
        }
    }
}
