//! Packs the descriptions of types and fields from k8s-openapi into a file that the API server uses for
//! `kubectl explain`. Run it when the version of k8s-openapi changes:
//!
//! `cargo run -p tests --features descriptions --bin pack-descriptions`

use std::io::{Error, Result};
use std::{fs, path::Path};

use k8s_openapi::api::{
    admissionregistration::v1 as admissionregistration, apps::v1 as apps,
    authentication::v1 as authentication, authorization::v1 as authorization,
    autoscaling::v1 as autoscaling_v1, autoscaling::v2 as autoscaling, batch::v1 as batch,
    certificates::v1 as certificates, coordination::v1 as coordination, core::v1 as core,
    discovery::v1 as discovery, events::v1 as events, flowcontrol::v1 as flowcontrol,
    networking::v1 as networking, node::v1 as node, policy::v1 as policy, rbac::v1 as rbac,
    resource::v1 as resource, scheduling::v1 as scheduling, storage::v1 as storage,
};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1 as apiextensions;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1 as apiregistration;
use k8s_openapi::schemars::SchemaGenerator;
use serde_json::{Map, Value, json};

/// Adds the schemas of these types and of all types that they contain.
macro_rules! add_schemas {
    ($generator:ident: $($group:ident { $($kind:ident)* })*) => {
        $($($generator.subschema_for::<$group::$kind>();)*)*
    };
}

fn main() -> Result<()> {
    let mut generator = SchemaGenerator::default();
    add_schemas! { generator:
        core { Binding ComponentStatus ConfigMap Endpoints Event LimitRange Namespace Node PersistentVolume
            PersistentVolumeClaim Pod PodTemplate ReplicationController ResourceQuota Secret Service ServiceAccount }
        admissionregistration { MutatingAdmissionPolicy MutatingAdmissionPolicyBinding MutatingWebhookConfiguration
            ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding
            ValidatingWebhookConfiguration }
        apiextensions { CustomResourceDefinition }
        apiregistration { APIService }
        apps { ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet }
        authentication { SelfSubjectReview TokenRequest TokenReview }
        authorization { LocalSubjectAccessReview SelfSubjectAccessReview SelfSubjectRulesReview SubjectAccessReview }
        autoscaling { HorizontalPodAutoscaler }
        autoscaling_v1 { HorizontalPodAutoscaler Scale }
        batch { CronJob Job }
        certificates { CertificateSigningRequest }
        coordination { Lease }
        discovery { EndpointSlice }
        events { Event }
        flowcontrol { FlowSchema PriorityLevelConfiguration }
        networking { IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR }
        node { RuntimeClass }
        policy { Eviction PodDisruptionBudget }
        rbac { ClusterRole ClusterRoleBinding Role RoleBinding }
        resource { DeviceClass ResourceClaim ResourceClaimTemplate ResourceSlice }
        scheduling { PriorityClass }
        storage { CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment VolumeAttributesClass }
    }
    let types: Map<String, Value> = generator
        .take_definitions(false)
        .into_iter()
        .map(|(name, schema)| (name, describe_type(&schema)))
        .collect();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let lock = fs::read_to_string(root.join("Cargo.lock"))?;
    let version = lock
        .split_once("name = \"k8s-openapi\"\nversion = \"")
        .and_then(|(_, rest)| rest.split('"').next())
        .ok_or_else(|| Error::other("Cargo.lock has no k8s-openapi"))?;
    let descriptions = serde_json::to_vec(&json!({"k8s-openapi": version, "types": types}))?;
    let compressed = zstd::bulk::compress(&descriptions, 22)?;
    fs::write(root.join("agent/api/apiserver/src/http/openapi/descriptions.zst"), compressed)
}

/// Returns a type's description, its required fields and the descriptions of its fields.
fn describe_type(schema: &Value) -> Value {
    let fields = schema["properties"].as_object().into_iter().flatten();
    let fields: Map<String, Value> = fields
        .map(|(name, field)| (name.clone(), field["description"].clone()))
        .filter(|(_, description)| description.is_string())
        .collect();
    json!({"description": schema["description"], "required": schema["required"], "fields": fields})
}
