//! Proves that no field of a pod that restricts it is ignored: each changes what the runtime is asked to do, or
//! is named in a message, usually of a container that does not start. A new field in the schema fails the test
//! until it is listed here.

use std::collections::BTreeSet;

use super::*;

const POD: &str = "/spec";
const POD_CONTEXT: &str = "/spec/securityContext";
const CONTAINER: &str = "/spec/containers/0";
const CONTEXT: &str = "/spec/containers/0/securityContext";
const MOUNT: &str = "/spec/containers/0/volumeMounts/0";
const VOLUME: &str = "/spec/volumes/1";
const PROJECTION: &str = "/spec/volumes/2/projected/sources/0";

/// The types whose fields are examined, with their place in the test's pod.
const EXAMINED_TYPES: [(&str, &str); 8] = [
    ("PodSpec", POD),
    ("PodSecurityContext", POD_CONTEXT),
    ("Container", CONTAINER),
    ("EphemeralContainer", CONTAINER),
    ("SecurityContext", CONTEXT),
    ("VolumeMount", MOUNT),
    ("Volume", VOLUME),
    ("VolumeProjection", PROJECTION),
];

/// Fields without a sample, by the reason.
const OTHER_FIELDS: [(&str, &str); 12] = [
    // The fields inside these objects are examined separately.
    (POD, "containers initContainers ephemeralContainers securityContext volumes"),
    (CONTAINER, "securityContext volumeMounts"),
    // The API server's admission plugins and the scheduler act on these fields.
    (
        POD,
        "automountServiceAccountToken serviceAccount serviceAccountName affinity nodeName nodeSelector tolerations \
         topologySpreadConstraints schedulerName schedulingGates priority priorityClassName preemptionPolicy",
    ),
    // Implemented, with tests of their own in this crate, the runtime or the proxy.
    (POD, "activeDeadlineSeconds hostIPC shareProcessNamespace os overhead resources imagePullSecrets"),
    (CONTAINER, "imagePullPolicy ports resources targetContainerName volumeDevices"),
    (POD_CONTEXT, "fsGroupChangePolicy"),
    (
        VOLUME,
        "name configMap csi downwardAPI emptyDir ephemeral hostPath image nfs persistentVolumeClaim projected secret",
    ),
    (PROJECTION, "configMap downwardAPI secret serviceAccountToken"),
    // These fields do not restrict what a container can do on Linux.
    (
        POD,
        "dnsConfig dnsPolicy enableServiceLinks hostAliases hostname hostnameOverride readinessGates resourceClaims \
         restartPolicy schedulingGroup setHostnameAsFQDN subdomain terminationGracePeriodSeconds",
    ),
    (
        CONTAINER,
        "args command env envFrom image lifecycle livenessProbe name readinessProbe resizePolicy restartPolicy \
         restartPolicyRules startupProbe stdin stdinOnce terminationMessagePath terminationMessagePolicy tty \
         workingDir",
    ),
    (POD_CONTEXT, "seLinuxChangePolicy windowsOptions"),
    (CONTEXT, "windowsOptions"),
];

enum Expected {
    /// The runtime's spec of the container has this value at this JSON pointer, unlike without the field.
    Spec(&'static str, Value),
    /// The container does not start, and a message names the field.
    Refused,
    /// The container starts, and a warning names the field.
    Warned,
    /// The container starts without a warning: the value requests no restriction.
    Started,
}

struct Sample {
    parent: &'static str,
    field: String,
    value: Value,
    expected: Expected,
}

fn samples() -> Vec<Sample> {
    use Expected::{Refused, Spec, Started, Warned};
    let local_profile = json!({"type": "Localhost", "localhostProfile": "missing"});
    let sysctl = |name: &str| json!([{"name": name, "value": "1"}]);
    let annotation = "container.apparmor.security.beta.kubernetes.io/c";
    let mut rows = vec![
        (POD, "hostNetwork", json!(true), Spec("/sandbox/net", Value::Null)),
        (POD, "hostPID", json!(true), Spec("/host_pid", json!(true))),
        (POD, "hostUsers", json!(false), Spec("/sandbox/user/first_id", json!(1))),
        (POD, "runtimeClassName", json!("runsc"), Refused),
        (POD, "runtimeClassName", json!("missing"), Refused),
        (POD, "runtimeClassName", json!("crun"), Started),
        ("/metadata/annotations", annotation, json!("localhost/missing"), Refused),
        ("/metadata/annotations", annotation, json!("unconfined"), Started),
        (POD_CONTEXT, "fsGroup", json!(7), Spec("/supplemental_groups", json!([7]))),
        (POD_CONTEXT, "supplementalGroups", json!([7]), Spec("/supplemental_groups", json!([7]))),
        (
            POD_CONTEXT,
            "supplementalGroupsPolicy",
            json!("Strict"),
            Spec("/ignores_image_groups", json!(true)),
        ),
        (
            POD_CONTEXT,
            "sysctls",
            sysctl("net.ipv4.tcp_syncookies"),
            Spec("/sysctls/net.ipv4.tcp_syncookies", json!("1")),
        ),
        (POD_CONTEXT, "sysctls", sysctl("net.ipv4.ip_forward"), Started),
        (POD_CONTEXT, "sysctls", sysctl("kernel.msgmax"), Refused),
        (POD_CONTEXT, "sysctls", sysctl("vm.swappiness"), Refused),
        (CONTEXT, "allowPrivilegeEscalation", json!(false), Spec("/no_new_privileges", json!(true))),
        (CONTEXT, "capabilities", json!({"drop": ["ALL"]}), Spec("/drop_capabilities", json!(["ALL"]))),
        (CONTEXT, "privileged", json!(true), Spec("/privileged", json!(true))),
        (CONTEXT, "procMount", json!("Unmasked"), Refused),
        (CONTEXT, "readOnlyRootFilesystem", json!(true), Spec("/read_only_root", json!(true))),
        // This mount is /etc/resolv.conf, which all containers of the pod share.
        (CONTEXT, "readOnlyRootFilesystem", json!(true), Spec("/mounts/3/read_only", json!(true))),
        (MOUNT, "name", json!("projected"), Spec("/mounts/0/read_only", json!(true))),
        (MOUNT, "mountPath", json!("/other"), Spec("/mounts/0/container_path", json!("/other"))),
        (
            MOUNT,
            "mountPropagation",
            json!("HostToContainer"),
            Spec("/mounts/0/propagation", json!("HostToContainer")),
        ),
        (MOUNT, "readOnly", json!(true), Spec("/mounts/0/read_only", json!(true))),
        (MOUNT, "subPath", json!("a"), Spec("/mounts/0/host_path", json!("/pods/u1/volumes/v/a"))),
        (MOUNT, "subPathExpr", json!("a"), Spec("/mounts/0/host_path", json!("/pods/u1/volumes/v/a"))),
        (
            "/spec/containers/0/volumeMounts/1",
            "recursiveReadOnly",
            json!("Enabled"),
            Spec("/mounts/1/recursive_read_only", json!(true)),
        ),
        (PROJECTION, "clusterTrustBundle", json!({}), Refused),
        (PROJECTION, "podCertificate", json!({}), Refused),
    ];
    for parent in [POD_CONTEXT, CONTEXT] {
        rows.extend([
            (parent, "appArmorProfile", local_profile.clone(), Refused),
            (parent, "appArmorProfile", json!({"type": "Unconfined"}), Started),
            (parent, "runAsGroup", json!(6), Spec("/user", json!("0:6"))),
            (parent, "runAsNonRoot", json!(true), Refused),
            (parent, "runAsUser", json!(5), Spec("/user", json!("5"))),
            (parent, "seLinuxOptions", json!({"level": "s0:c1,c2"}), Warned),
            (parent, "seLinuxOptions", json!({"level": "s0", "type": "spc_t"}), Started),
            (parent, "seLinuxOptions", json!({}), Started),
            (parent, "seccompProfile", local_profile.clone(), Refused),
            (
                parent,
                "seccompProfile",
                json!({"type": "Unconfined"}),
                Spec("/seccomp_unconfined", json!(true)),
            ),
        ]);
    }
    let volume_types = schema_fields("Volume");
    let unsupported_types = volume_types.iter().filter(|field| !is_other_field(VOLUME, field));
    rows.extend(unsupported_types.map(|field| (VOLUME, field.as_str(), json!({}), Refused)));
    let sample =
        |(parent, field, value, expected)| Sample { parent, field: String::from(field), value, expected };
    rows.into_iter().map(sample).collect()
}

fn schema_fields(type_name: &str) -> BTreeSet<String> {
    let pod = resources::find_builtin_by_kind("v1", "Pod").unwrap();
    let schemas = resources::schema::openapi::openapi_schemas(std::iter::once(&**pod));
    schemas[&format!("io.k8s.api.core.v1.{type_name}")]["properties"]
        .as_object()
        .unwrap()
        .keys()
        .cloned()
        .collect()
}

fn is_other_field(parent: &str, field: &str) -> bool {
    OTHER_FIELDS.iter().any(|(other, fields)| *other == parent && fields.split(' ').any(|name| name == field))
}

/// Runs a pod with the sample's field. Returns the runtime's spec of its container with the
/// `warnings`, or why it has not started.
async fn run_pod(sample: Option<&Sample>) -> Result<Value, String> {
    let mut pod = json!({
        "metadata": {"name": "p", "namespace": "default", "uid": "u1", "annotations": {}},
        "spec": {
            "securityContext": {},
            "containers": [{"name": "c", "image": "img", "securityContext": {}, "volumeMounts": [
                {"name": "v", "mountPath": "/v"}, {"name": "v", "mountPath": "/r", "readOnly": true}]}],
            "volumes": [{"name": "v", "emptyDir": {}}, {"name": "other", "emptyDir": {}},
                {"name": "projected", "projected": {"sources": [{"downwardAPI": {}}]}}],
        },
    });
    if let Some(Sample { parent, field, value, .. }) = sample {
        let object = pod.pointer_mut(parent).unwrap().as_object_mut().unwrap();
        // The sample replaces the source of a volume.
        object.retain(|name, _| name != "emptyDir" && name != "downwardAPI");
        object.insert(field.clone(), value.clone());
    }
    let mut harness = KubeletHarness::new();
    for handler in ["runsc", "crun"] {
        let class = json!({"metadata": {"name": handler}, "handler": handler});
        harness.api.put(&format!("/apis/node.k8s.io/v1/runtimeclasses/{handler}"), class);
    }
    harness.api.put(POD_PATH, pod);
    let is_refused = |pod: &Value| {
        pod["status"]["phase"] == "Failed"
            || pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"].is_string()
    };
    let is_decided = |pod: &Value| is_refused(pod) || condition_status(pod, "Ready") == "True";
    let report = tokio::select! {
        pod = harness.api.wait_until(POD_PATH, "started or refused", is_decided) => pod["status"].to_string(),
        event = harness.api.wait_for_event("FailedMount") => event["message"].to_string(),
    };
    // The clock is paused. The kubelet tries again within this time.
    tokio::time::sleep(Duration::from_secs(30)).await;
    harness.stop_kubelet().await;
    let spec = harness.runtime.lock_state().container_specs.values().next().cloned();
    let spec = spec.ok_or(report)?;
    let text = serde_json::to_string(&spec).unwrap().replace(harness.state.path().to_str().unwrap(), "");
    let mut spec: Value = serde_json::from_str(&text).unwrap();
    let api_state = harness.api.lock_state();
    spec["warnings"] =
        api_state.objects.values().filter(|object| object["type"] == "Warning").cloned().collect();
    Ok(spec)
}

#[test]
fn every_field_of_the_schema_is_classified() {
    let samples = samples();
    for (type_name, parent) in EXAMINED_TYPES {
        for field in schema_fields(type_name) {
            let has_sample = samples.iter().any(|sample| {
                sample.parent.replace("volumeMounts/1", "volumeMounts/0") == parent
                    && sample.field == field
                    && !matches!(sample.expected, Expected::Started)
            });
            assert!(has_sample != is_other_field(parent, &field), "{type_name}.{field} must be listed once");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn security_fields_are_enforced_or_refused() {
    let default_spec = run_pod(None).await.unwrap();
    for sample in samples() {
        let name = format!("{}/{}: {}", sample.parent, sample.field, sample.value);
        match (&sample.expected, run_pod(Some(&sample)).await) {
            (Expected::Spec(pointer, value), Ok(spec)) => {
                assert_eq!(spec.pointer(pointer), Some(value), "{name}");
                assert_ne!(default_spec.pointer(pointer), Some(value), "{name}");
            }
            (Expected::Refused, Err(status)) => assert!(status.contains(&sample.field), "{name}: {status}"),
            (Expected::Warned, Ok(spec)) => {
                assert!(spec["warnings"].to_string().contains(&sample.field), "{name}")
            }
            (Expected::Started, Ok(spec)) => assert_eq!(spec["warnings"], json!([]), "{name}"),
            (_, result) => panic!("{name}: {result:?}"),
        }
    }
}
