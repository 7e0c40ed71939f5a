//! Default values of pod specs.

use serde_json::{Value, json};

use crate::encoding::json::{JsonObject, array_objects_mut, ensure_object, object_mut, set_default};
use crate::values::quantity::ResourceQuantity;

/// The fields of a pod spec that list containers.
pub const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

pub const PULL_POLICIES: [&str; 3] = ["Always", "IfNotPresent", "Never"];

const DEFAULT_FILE_MODE: i64 = 0o644;

/// Sets the defaults that pods and pod templates share.
pub fn set_pod_spec_defaults(spec: &mut JsonObject) {
    set_default(spec, "restartPolicy", "Always");
    set_default(spec, "dnsPolicy", "ClusterFirst");
    set_default(spec, "schedulerName", "default-scheduler");
    set_default(spec, "terminationGracePeriodSeconds", 30);
    ensure_object(spec, "securityContext");
    round_up_amounts(spec, "overhead");
    round_up_resources(spec);
    sync_service_account_name(spec);
    for volume in array_objects_mut(spec, "volumes") {
        set_volume_defaults(volume);
    }
    for list in CONTAINER_LISTS {
        for container in array_objects_mut(spec, list) {
            set_container_defaults(container);
        }
    }
}

/// Sets the defaults that upstream adds to pods but not to pod templates.
pub fn set_pod_only_defaults(spec: &mut JsonObject) {
    set_default(spec, "enableServiceLinks", true);
    if let Some(seconds) = spec.get_mut("terminationGracePeriodSeconds")
        && seconds.as_i64().is_some_and(i64::is_negative)
    {
        *seconds = 1.into();
    }
    sync_service_account_name(spec);
    let host_network = spec.get("hostNetwork") == Some(&Value::Bool(true));
    for list in ["initContainers", "containers"] {
        for container in array_objects_mut(spec, list) {
            set_requests_from_limits(container);
            for port in array_objects_mut(container, "ports").filter(|_| host_network) {
                let container_port = port.get("containerPort").cloned().unwrap_or_default();
                set_default(port, "hostPort", container_port);
            }
        }
    }
    super::resources::pod_resources::set_pod_resource_defaults(spec);
}

/// Keeps the deprecated `serviceAccount` field equal to `serviceAccountName`.
fn sync_service_account_name(spec: &mut JsonObject) {
    let non_empty_field =
        |spec: &JsonObject, name: &str| spec.get(name).filter(|v| *v != "" && !v.is_null()).cloned();
    if let Some(name) =
        non_empty_field(spec, "serviceAccountName").or_else(|| non_empty_field(spec, "serviceAccount"))
    {
        spec.insert("serviceAccountName".to_owned(), name.clone());
        spec.insert("serviceAccount".to_owned(), name);
    }
}

fn set_container_defaults(container: &mut JsonObject) {
    set_default(container, "terminationMessagePath", "/dev/termination-log");
    set_default(container, "terminationMessagePolicy", "File");
    let policy = container.get("image").and_then(Value::as_str).map_or("IfNotPresent", default_pull_policy);
    set_default(container, "imagePullPolicy", policy);
    for port in array_objects_mut(container, "ports") {
        set_default(port, "protocol", "TCP");
    }
    for variable in array_objects_mut(container, "env") {
        if let Some(source) = object_mut(variable, "valueFrom") {
            set_field_ref_defaults(source);
        }
    }
    ensure_object(container, "resources");
    round_up_resources(container);
    for probe in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = object_mut(container, probe) {
            set_probe_defaults(probe);
        }
    }
    if let Some(lifecycle) = object_mut(container, "lifecycle") {
        for hook in ["postStart", "preStop"] {
            if let Some(http_get) = object_mut(lifecycle, hook).and_then(|h| object_mut(h, "httpGet")) {
                set_http_get_defaults(http_get);
            }
        }
    }
}

fn round_up_resources(owner: &mut JsonObject) {
    if let Some(resources) = object_mut(owner, "resources") {
        round_up_amounts(resources, "limits");
        round_up_amounts(resources, "requests");
    }
}

/// Rounds the amounts in the field `name` up to thousandths, so that `100u` becomes `1m`.
fn round_up_amounts(fields: &mut JsonObject, name: &str) {
    for amount in object_mut(fields, name).into_iter().flat_map(JsonObject::values_mut) {
        if amount.as_str().is_some_and(|text| text.ends_with(['u', 'n']))
            && let Some(quantity) = ResourceQuantity::from_json(amount)
        {
            *amount = ResourceQuantity::from_milli(quantity.milli_value()).to_string().into();
        }
    }
}

fn set_probe_defaults(probe: &mut JsonObject) {
    set_default(probe, "timeoutSeconds", 1);
    set_default(probe, "periodSeconds", 10);
    set_default(probe, "successThreshold", 1);
    set_default(probe, "failureThreshold", 3);
    if let Some(http_get) = object_mut(probe, "httpGet") {
        set_http_get_defaults(http_get);
    }
    if let Some(grpc) = object_mut(probe, "grpc") {
        set_default(grpc, "service", "");
    }
}

fn set_http_get_defaults(http_get: &mut JsonObject) {
    set_default(http_get, "path", "/");
    set_default(http_get, "scheme", "HTTP");
}

/// An image without a tag, or with the tag `latest`, may have changed, so it is always pulled.
pub fn default_pull_policy(image: &str) -> &'static str {
    let name = image.rsplit('/').next().unwrap_or_default();
    match name.split_once('@').unwrap_or((name, "")) {
        // A placeholder, such as `${IMAGE}`, has no tag that could default to `latest`.
        (name, _) if name.split(':').take(1).any(|repository| !is_repository_name(repository)) => {
            "IfNotPresent"
        }
        (name, digest) if name.contains(':') || digest.is_empty() => {
            match name.split_once(':').map_or("latest", |(_, tag)| tag) {
                "latest" => "Always",
                _ => "IfNotPresent",
            }
        }
        _ => "IfNotPresent",
    }
}

fn is_repository_name(name: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    name.ends_with(is_alphanumeric) && name.chars().all(|c| is_alphanumeric(c) || "._-".contains(c))
}

/// A resource with a limit but without a request gets the limit as its request.
fn set_requests_from_limits(container: &mut JsonObject) {
    let Some(resources) = object_mut(container, "resources") else { return };
    let Some(limits) = resources.get("limits").and_then(Value::as_object).filter(|l| !l.is_empty()).cloned()
    else {
        return;
    };
    if let Some(requests) = ensure_object(resources, "requests") {
        for (name, amount) in limits {
            set_default(requests, &name, amount);
        }
    }
}

fn set_volume_defaults(volume: &mut JsonObject) {
    if volume.iter().all(|(key, value)| key == "name" || value.is_null()) {
        volume.insert("emptyDir".to_owned(), json!({}));
    }
    for source in ["secret", "configMap", "downwardAPI", "projected"] {
        if let Some(source) = object_mut(volume, source) {
            set_default(source, "defaultMode", DEFAULT_FILE_MODE);
        }
    }
    set_volume_source_defaults(volume);
    let template =
        object_mut(volume, "ephemeral").and_then(|ephemeral| object_mut(ephemeral, "volumeClaimTemplate"));
    if let Some(claim) = template.and_then(|template| object_mut(template, "spec")) {
        set_default(claim, "volumeMode", "Filesystem");
    }
    if let Some(image) = object_mut(volume, "image") {
        let reference = image.get("reference").and_then(Value::as_str).filter(|name| !name.is_empty());
        let policy = reference.map_or("IfNotPresent", default_pull_policy);
        set_default(image, "pullPolicy", policy);
    }
    if let Some(downward_api) = object_mut(volume, "downwardAPI") {
        set_downward_api_defaults(downward_api);
    }
    let Some(projected) = object_mut(volume, "projected") else { return };
    for source in array_objects_mut(projected, "sources") {
        if let Some(token) = object_mut(source, "serviceAccountToken") {
            set_default(token, "expirationSeconds", 3600);
        }
        if let Some(downward_api) = object_mut(source, "downwardAPI") {
            set_downward_api_defaults(downward_api);
        }
    }
}

/// Sets the defaults of volume sources that pods and PersistentVolumes share.
pub fn set_volume_source_defaults(volume: &mut JsonObject) {
    const SOURCE_DEFAULTS: [(&str, &str, &str); 10] = [
        ("azureDisk", "cachingMode", "ReadWrite"),
        ("azureDisk", "fsType", "ext4"),
        ("azureDisk", "kind", "Shared"),
        ("hostPath", "type", ""),
        ("iscsi", "iscsiInterface", "default"),
        ("rbd", "keyring", "/etc/ceph/keyring"),
        ("rbd", "pool", "rbd"),
        ("rbd", "user", "admin"),
        ("scaleIO", "fsType", "xfs"),
        ("scaleIO", "storageMode", "ThinProvisioned"),
    ];
    for (source, name, value) in SOURCE_DEFAULTS {
        if let Some(source) = object_mut(volume, source) {
            source.entry(name).or_insert_with(|| value.into());
        }
    }
    if let Some(disk) = object_mut(volume, "azureDisk") {
        set_default(disk, "readOnly", false);
    }
}

fn set_downward_api_defaults(downward_api: &mut JsonObject) {
    array_objects_mut(downward_api, "items").for_each(set_field_ref_defaults);
}

/// Sets the defaults of `fieldRef` and `resourceFieldRef`.
fn set_field_ref_defaults(source: &mut JsonObject) {
    if let Some(reference) = object_mut(source, "fieldRef") {
        set_default(reference, "apiVersion", "v1");
    }
    if let Some(reference) = object_mut(source, "resourceFieldRef") {
        set_default(reference, "divisor", "0");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_pull_policy_depends_on_the_tag() {
        for (image, policy) in [
            ("nginx", "Always"),
            ("nginx:latest", "Always"),
            ("nginx:1", "IfNotPresent"),
            ("${IMAGE}", "IfNotPresent"),
            ("Registry.local/nginx", "Always"),
            ("10.0.0.20:5000/nginx", "Always"),
            ("10.0.0.20:5000/nginx:1", "IfNotPresent"),
            ("nginx@sha256:abc", "IfNotPresent"),
            ("nginx:latest@sha256:abc", "Always"),
        ] {
            assert_eq!(default_pull_policy(image), policy, "{image}");
        }
    }

    #[test]
    fn pod_spec_gets_defaults() {
        let mut spec = json!({
            "serviceAccount": "builder",
            "containers": [{"name": "a", "image": "a:1", "ports": [{"containerPort": 80}],
                "resources": {"limits": {"cpu": "499001u", "memory": "1Mi"}, "requests": {"memory": "1Ki"}},
                "livenessProbe": {"httpGet": {"port": 80}},
                "env": [{"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}]}],
            "volumes": [{"name": "v"}, {"name": "s", "secret": {"secretName": "x"}},
                {"name": "i", "image": {"reference": "data"}}],
        });
        let fields = spec.as_object_mut().expect("object");
        set_pod_spec_defaults(fields);
        set_pod_only_defaults(fields);
        assert_eq!(spec["serviceAccountName"], "builder");
        let container = &spec["containers"][0];
        assert_eq!(container["imagePullPolicy"], "IfNotPresent");
        assert_eq!(container["ports"][0]["protocol"], "TCP");
        assert_eq!(container["resources"]["requests"], json!({"memory": "1Ki", "cpu": "500m"}));
        assert_eq!(container["livenessProbe"]["httpGet"], json!({"port": 80, "path": "/", "scheme": "HTTP"}));
        assert_eq!(container["env"][0]["valueFrom"]["fieldRef"]["apiVersion"], "v1");
        assert_eq!(spec["volumes"][0]["emptyDir"], json!({}));
        assert_eq!(spec["volumes"][1]["secret"]["defaultMode"], 420);
        assert_eq!(spec["volumes"][2]["image"]["pullPolicy"], "Always");
    }
}
