//! Tests that cover every built-in kind.

use proptest::prelude::*;
use serde_json::{Value, json};

mod cases;

use super::builtin_kinds;
use crate::validation::normalization::normalize_object;

/// A valid object of each kind from `samples.json`, with placeholders such as `$TEMPLATE` replaced.
fn sample_objects() -> Vec<Value> {
    let samples: Vec<Value> = serde_json::from_str(include_str!("samples.json")).expect("JSON");
    samples.into_iter().map(complete_sample).collect()
}

fn complete_sample(mut sample: Value) -> Value {
    let pod = json!({"containers": [{
        "name": "web", "image": "nginx:1", "ports": [{"containerPort": 80}],
        "resources": {"limits": {"cpu": "500m"}},
        "readinessProbe": {"tcpSocket": {"port": 80}},
        "env": [{"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        "volumes": [{"name": "data", "hostPath": {"path": "/data"}}, {"name": "c", "configMap": {"name": "c"}}],
        "tolerations": [{"key": "a", "operator": "Exists", "effect": "NoSchedule"}]});
    let mut job_pod = pod.clone();
    job_pod["restartPolicy"] = "Never".into();
    let labels = json!({"labels": {"app": "web"}});
    let parts = [
        ("$POD", pod.clone()),
        ("$TEMPLATE", json!({"metadata": labels, "spec": pod})),
        ("$ONCE", json!({"spec": job_pod})),
        ("$SELECTOR", json!({"matchLabels": {"app": "web"}})),
    ];
    replace_placeholders(&mut sample, &parts);
    let descriptor = descriptor_of(&sample);
    if sample["metadata"].is_null() {
        sample["metadata"] = json!({"name": "web"});
    }
    if descriptor.namespaced {
        sample["metadata"]["namespace"] = "home".into();
    }
    sample
}

fn replace_placeholders(value: &mut Value, parts: &[(&str, Value)]) {
    if let Some((_, part)) = parts.iter().find(|(name, _)| value.as_str() == Some(name)) {
        *value = part.clone();
    }
    match value {
        Value::Object(fields) => fields.values_mut().for_each(|v| replace_placeholders(v, parts)),
        Value::Array(items) => items.iter_mut().for_each(|v| replace_placeholders(v, parts)),
        _ => {}
    }
}

fn descriptor_of(object: &Value) -> &'static crate::KindDescriptor {
    let text = |name: &str| object[name].as_str().expect("text");
    crate::find_builtin_by_kind(text("apiVersion"), text("kind")).expect("known kind")
}

#[test]
fn every_kind_has_a_valid_sample() {
    let samples = sample_objects();
    assert_eq!(samples.len(), builtin_kinds().len());
    for mut object in samples {
        let d = descriptor_of(&object);
        d.set_defaults(&mut object);
        assert_eq!(d.validate(&object, None), [], "{}", d.kind);
        assert_eq!(d.validate(&object, Some(&object)), [], "{} unchanged", d.kind);
        let original = object.clone();
        let violations = normalize_object(&mut object).expect("schema");
        assert_eq!((violations.unknown_fields, violations.type_errors), (vec![], vec![]), "{}", d.kind);
        assert_eq!(object, original, "{}", d.kind);
    }
}

#[test]
fn update_may_keep_existing_errors() {
    let kind = crate::find_builtin_by_resource("", "v1", "nodes").expect("nodes");
    let node = |effects: &[&str]| {
        let taints: Vec<Value> = effects.iter().map(|effect| json!({"key": "a", "effect": effect})).collect();
        json!({"metadata": {"name": "pi"}, "spec": {"taints": taints}})
    };
    let old = node(&["Never"]);
    assert_eq!(kind.validate(&old, None).len(), 1);
    assert_eq!(kind.validate(&old, Some(&old)), []);
    assert_eq!(kind.validate(&node(&["Never", "Once"]), Some(&old))[0].field, "metadata.taints[1].effect");
}

#[test]
fn defaults_are_idempotent() {
    for mut object in sample_objects() {
        let d = descriptor_of(&object);
        d.set_defaults(&mut object);
        let first_result = object.clone();
        d.set_defaults(&mut object);
        assert_eq!(object, first_result, "{}", d.kind);
    }
}

#[test]
fn objects_with_defaults_match_k8s_openapi_types() {
    use k8s_openapi::api::{
        admissionregistration::v1 as admission, apps::v1 as apps, autoscaling, batch::v1 as batch,
        coordination::v1 as coordination, core::v1 as core, discovery::v1 as discovery, events::v1 as events,
        flowcontrol::v1 as flowcontrol, networking::v1 as networking, node::v1 as node, policy::v1 as policy,
        rbac::v1 as rbac, resource::v1 as resource, scheduling::v1 as scheduling, storage::v1 as storage,
    };
    fn assert_typed_round_trip<T: serde::de::DeserializeOwned + serde::Serialize>(object: &Value) {
        let typed: T = serde_json::from_value(object.clone()).expect("typed");
        assert_eq!(serde_json::to_value(typed).expect("json"), *object);
    }
    for mut object in sample_objects() {
        let d = descriptor_of(&object);
        d.set_defaults(&mut object);
        match (d.api_version().as_str(), &*d.kind) {
            ("v1", "Pod") => assert_typed_round_trip::<core::Pod>(&object),
            ("v1", "Service") => assert_typed_round_trip::<core::Service>(&object),
            ("v1", "Endpoints") => assert_typed_round_trip::<core::Endpoints>(&object),
            ("v1", "Node") => assert_typed_round_trip::<core::Node>(&object),
            ("v1", "Namespace") => assert_typed_round_trip::<core::Namespace>(&object),
            ("v1", "ReplicationController") => {
                assert_typed_round_trip::<core::ReplicationController>(&object)
            }
            ("v1", "ConfigMap") => assert_typed_round_trip::<core::ConfigMap>(&object),
            ("v1", "Secret") => assert_typed_round_trip::<core::Secret>(&object),
            ("v1", "ServiceAccount") => assert_typed_round_trip::<core::ServiceAccount>(&object),
            ("v1", "Event") => assert_typed_round_trip::<core::Event>(&object),
            ("events.k8s.io/v1", "Event") => assert_typed_round_trip::<events::Event>(&object),
            ("apps/v1", "Deployment") => assert_typed_round_trip::<apps::Deployment>(&object),
            ("apps/v1", "ReplicaSet") => assert_typed_round_trip::<apps::ReplicaSet>(&object),
            ("discovery.k8s.io/v1", "EndpointSlice") => {
                assert_typed_round_trip::<discovery::EndpointSlice>(&object)
            }
            ("coordination.k8s.io/v1", "Lease") => assert_typed_round_trip::<coordination::Lease>(&object),
            ("v1", "PersistentVolume") => assert_typed_round_trip::<core::PersistentVolume>(&object),
            ("v1", "PersistentVolumeClaim") => {
                assert_typed_round_trip::<core::PersistentVolumeClaim>(&object)
            }
            ("v1", "ResourceQuota") => assert_typed_round_trip::<core::ResourceQuota>(&object),
            ("v1", "LimitRange") => assert_typed_round_trip::<core::LimitRange>(&object),
            ("v1", "PodTemplate") => assert_typed_round_trip::<core::PodTemplate>(&object),
            ("apps/v1", "DaemonSet") => assert_typed_round_trip::<apps::DaemonSet>(&object),
            ("apps/v1", "StatefulSet") => assert_typed_round_trip::<apps::StatefulSet>(&object),
            ("apps/v1", "ControllerRevision") => assert_typed_round_trip::<apps::ControllerRevision>(&object),
            ("batch/v1", "Job") => assert_typed_round_trip::<batch::Job>(&object),
            ("batch/v1", "CronJob") => assert_typed_round_trip::<batch::CronJob>(&object),
            ("storage.k8s.io/v1", "StorageClass") => {
                assert_typed_round_trip::<storage::StorageClass>(&object)
            }
            ("autoscaling/v2", _) => {
                assert_typed_round_trip::<autoscaling::v2::HorizontalPodAutoscaler>(&object)
            }
            ("autoscaling/v1", _) => {
                assert_typed_round_trip::<autoscaling::v1::HorizontalPodAutoscaler>(&object)
            }
            ("policy/v1", "PodDisruptionBudget") => {
                assert_typed_round_trip::<policy::PodDisruptionBudget>(&object)
            }
            ("networking.k8s.io/v1", "NetworkPolicy") => {
                assert_typed_round_trip::<networking::NetworkPolicy>(&object)
            }
            ("networking.k8s.io/v1", "Ingress") => assert_typed_round_trip::<networking::Ingress>(&object),
            ("networking.k8s.io/v1", "IngressClass") => {
                assert_typed_round_trip::<networking::IngressClass>(&object)
            }
            ("rbac.authorization.k8s.io/v1", "Role") => assert_typed_round_trip::<rbac::Role>(&object),
            ("rbac.authorization.k8s.io/v1", "ClusterRole") => {
                assert_typed_round_trip::<rbac::ClusterRole>(&object)
            }
            ("rbac.authorization.k8s.io/v1", "RoleBinding") => {
                assert_typed_round_trip::<rbac::RoleBinding>(&object)
            }
            ("rbac.authorization.k8s.io/v1", "ClusterRoleBinding") => {
                assert_typed_round_trip::<rbac::ClusterRoleBinding>(&object)
            }
            ("certificates.k8s.io/v1", "CertificateSigningRequest") => {
                assert_typed_round_trip::<k8s_openapi::api::certificates::v1::CertificateSigningRequest>(
                    &object,
                );
            }
            ("scheduling.k8s.io/v1", "PriorityClass") => {
                assert_typed_round_trip::<scheduling::PriorityClass>(&object)
            }
            ("node.k8s.io/v1", "RuntimeClass") => assert_typed_round_trip::<node::RuntimeClass>(&object),
            ("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicy") => {
                assert_typed_round_trip::<admission::ValidatingAdmissionPolicy>(&object);
            }
            ("admissionregistration.k8s.io/v1", "ValidatingAdmissionPolicyBinding") => {
                assert_typed_round_trip::<admission::ValidatingAdmissionPolicyBinding>(&object);
            }
            ("admissionregistration.k8s.io/v1", "MutatingWebhookConfiguration") => {
                assert_typed_round_trip::<admission::MutatingWebhookConfiguration>(&object);
            }
            ("admissionregistration.k8s.io/v1", "ValidatingWebhookConfiguration") => {
                assert_typed_round_trip::<admission::ValidatingWebhookConfiguration>(&object);
            }
            ("admissionregistration.k8s.io/v1", "MutatingAdmissionPolicy") => {
                assert_typed_round_trip::<admission::MutatingAdmissionPolicy>(&object);
            }
            ("admissionregistration.k8s.io/v1", "MutatingAdmissionPolicyBinding") => {
                assert_typed_round_trip::<admission::MutatingAdmissionPolicyBinding>(&object);
            }
            ("storage.k8s.io/v1", "CSIDriver") => assert_typed_round_trip::<storage::CSIDriver>(&object),
            ("storage.k8s.io/v1", "CSINode") => assert_typed_round_trip::<storage::CSINode>(&object),
            ("storage.k8s.io/v1", "CSIStorageCapacity") => {
                assert_typed_round_trip::<storage::CSIStorageCapacity>(&object)
            }
            ("storage.k8s.io/v1", "VolumeAttachment") => {
                assert_typed_round_trip::<storage::VolumeAttachment>(&object)
            }
            ("storage.k8s.io/v1", "VolumeAttributesClass") => {
                assert_typed_round_trip::<storage::VolumeAttributesClass>(&object)
            }
            ("networking.k8s.io/v1", "IPAddress") => {
                assert_typed_round_trip::<networking::IPAddress>(&object)
            }
            ("networking.k8s.io/v1", "ServiceCIDR") => {
                assert_typed_round_trip::<networking::ServiceCIDR>(&object)
            }
            ("resource.k8s.io/v1", "DeviceClass") => {
                assert_typed_round_trip::<resource::DeviceClass>(&object)
            }
            ("resource.k8s.io/v1", "ResourceClaim") => {
                assert_typed_round_trip::<resource::ResourceClaim>(&object)
            }
            ("resource.k8s.io/v1", "ResourceClaimTemplate") => {
                assert_typed_round_trip::<resource::ResourceClaimTemplate>(&object);
            }
            ("resource.k8s.io/v1", "ResourceSlice") => {
                assert_typed_round_trip::<resource::ResourceSlice>(&object)
            }
            (_, "FlowSchema") => assert_typed_round_trip::<flowcontrol::FlowSchema>(&object),
            (_, "PriorityLevelConfiguration") => {
                assert_typed_round_trip::<flowcontrol::PriorityLevelConfiguration>(&object)
            }
            ("apiregistration.k8s.io/v1", "APIService") => {
                use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1 as registration;
                assert_typed_round_trip::<registration::APIService>(&object);
            }
            ("apiextensions.k8s.io/v1", "CustomResourceDefinition") => {
                use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1 as apiextensions;
                assert_typed_round_trip::<apiextensions::CustomResourceDefinition>(&object);
            }
            (version, kind) => panic!("no typed {version} {kind}"),
        }
    }
}

#[test]
fn converting_to_storage_version_and_back_keeps_objects() {
    for object in sample_objects() {
        let kind = descriptor_of(&object);
        let mut converted = object.clone();
        kind.convert_to_storage(&mut converted);
        kind.convert_from_storage(&mut converted);
        assert_eq!(converted, object);
        let version = converted["apiVersion"].as_str().expect("version").to_owned();
        let stored_kind =
            crate::find_builtin_by_kind(&version, &kind.kind).expect("kind of the storage version");
        assert_eq!(stored_kind.memory_only, kind.memory_only);
    }
}

#[test]
fn kinds_are_found_by_plural_and_by_kind() {
    for d in builtin_kinds() {
        assert_eq!(
            crate::find_builtin_by_resource(&d.group, &d.version, &d.plural).map(|f| &f.kind),
            Some(&d.kind)
        );
        assert_eq!(
            crate::find_builtin_by_kind(&d.api_version(), &d.kind).map(|f| &f.plural),
            Some(&d.plural)
        );
        assert_eq!(d.column_definitions().iter().filter(|c| c["format"] == "name").count(), 1, "{}", d.kind);
    }
}

/// Random JSON that uses the field names which defaults and validation look at.
fn random_object() -> impl Strategy<Value = Value> {
    const FIELD_NAMES: &str = "(metadata|name|labels|spec|status|template|containers|initContainers|volumes|ports|port|env|\
        selector|matchLabels|matchExpressions|resources|limits|cpu|httpGet|livenessProbe|strategy|rollingUpdate|type|\
        subsets|addresses|endpoints|data|stringData|taints|tolerations|clusterIP|clusterIPs|finalizers|replicas)";
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        "[a-zA-Z0-9.%/-]{0,6}".prop_map(Value::from),
    ];
    leaf.prop_recursive(6, 48, 5, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            prop::collection::vec((FIELD_NAMES, inner), 0..6)
                .prop_map(|f| Value::Object(f.into_iter().collect())),
        ]
    })
}

proptest! {
    #[test]
    fn random_objects_never_panic(object in random_object(), old in random_object()) {
        for d in builtin_kinds() {
            let mut object = object.clone();
            d.set_defaults(&mut object);
            let first_result = object.clone();
            d.set_defaults(&mut object);
            prop_assert_eq!(&object, &first_result, "{}", d.kind);
            d.validate(&object, None);
            d.validate(&object, Some(&old));
            d.default_grace_seconds(&object);
            if object.is_object() {
                object["apiVersion"] = d.api_version().into();
                object["kind"] = d.kind.as_ref().into();
            }
            normalize_object(&mut object);
            let violations = normalize_object(&mut object);
            prop_assert_eq!(violations.map(|v| v.unknown_fields).unwrap_or_default(), Vec::<String>::new());
        }
    }
}
