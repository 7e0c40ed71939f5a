//! Computes how much of a namespace's ResourceQuota objects use. Admission and the quota controller share
//! these rules.

mod scopes;

pub use scopes::quota_covers;

use std::collections::BTreeMap;

use serde_json::Value;

use crate::encoding::json::{array_at, int_at, object_at, str_at};
use crate::values::quantity::ResourceQuantity;
use crate::values::time::parse_rfc3339;

/// Begins the refusal of an object that needs more than a ResourceQuota has left. Events carry only this text.
pub const EXCEEDED_QUOTA_PREFIX: &str = "exceeded quota";
/// Begins the refusal of a pod that lacks a request or limit that a ResourceQuota counts.
pub const FAILED_QUOTA_PREFIX: &str = "failed quota";

/// Quantities by resource name, such as `pods`, `requests.cpu` or `count/deployments.apps`, as in upstream's
/// `ResourceList`.
pub type ResourceList = BTreeMap<String, ResourceQuantity>;

/// Follows the name of a DeviceClass in the resource that counts its devices.
pub const DEVICE_CLASS_RESOURCE_SUFFIX: &str = ".deviceclass.resource.k8s.io/devices";
/// Upstream's limit for the devices of a ResourceClaim. A request for all devices counts as this many.
const MAX_DEVICES_PER_CLAIM: i64 = 32;

/// Returns what an object uses of a quota. A finished pod uses only `count/pods`.
pub fn quota_usage(group: &str, plural: &str, object: &Value) -> ResourceList {
    let mut used = ResourceList::new();
    let group_resource = if group.is_empty() { plural.to_owned() } else { format!("{plural}.{group}") };
    add_quantity(&mut used, &format!("count/{group_resource}"), quantity_of_one());
    match (group, plural) {
        ("", "pods") => add_pod_usage(object, &mut used),
        ("", "services") => add_service_usage(object, &mut used),
        ("", "persistentvolumeclaims") => add_claim_usage(object, &mut used),
        ("resource.k8s.io", "resourceclaims") => add_resources(&mut used, &device_usage(object)),
        ("", "configmaps" | "secrets" | "replicationcontrollers" | "resourcequotas") => {
            add_quantity(&mut used, plural, quantity_of_one())
        }
        _ => {}
    }
    used
}

/// Returns when a deleted pod stops using its quota, in seconds since the epoch. Otherwise a pod on a lost node would
/// keep its replacement from being created.
pub fn pod_release_time(pod: &Value) -> Option<i64> {
    let grace_seconds = int_at(pod, "/metadata/deletionGracePeriodSeconds")?;
    parse_rfc3339(str_at(pod, "/metadata/deletionTimestamp"))?.checked_add(grace_seconds)
}

/// Returns the [`quota_usage`] of a stored object. A pod counts as finished from its [`pod_release_time`].
pub fn quota_usage_at(group: &str, plural: &str, object: &Value, now: jiff::Timestamp) -> ResourceList {
    if (group, plural) == ("", "pods") && pod_release_time(object).is_some_and(|time| time <= now.as_second())
    {
        return [("count/pods".to_owned(), quantity_of_one())].into();
    }
    quota_usage(group, plural, object)
}

/// Adds each quantity of `increase` to `total`.
pub fn add_resources(total: &mut ResourceList, increase: &ResourceList) {
    for (name, amount) in increase {
        add_quantity(total, name, *amount);
    }
}

/// Returns by how much the usage of an object increases in an update. Resources that do not increase are left
/// out.
pub fn usage_increase(new: &ResourceList, old: &ResourceList) -> ResourceList {
    let increases = new.iter().filter_map(|(name, amount)| {
        let increase = old.get(name).map_or(*amount, |old_amount| *amount - *old_amount);
        (!increase.is_zero() && !increase.is_negative()).then(|| (name.clone(), increase))
    });
    increases.collect()
}

/// Returns the hard limits in the `spec` of a quota.
pub fn hard_limits(quota: &Value) -> ResourceList {
    parse_resource_list(quota, "/spec/hard")
}

/// Returns the devices that a ResourceClaim requests of each class. Only one alternative of a request is
/// allocated, so the largest of each class counts.
pub fn device_usage(claim: &Value) -> ResourceList {
    let mut used = ResourceList::new();
    for request in array_at(claim, "/spec/devices/requests") {
        let mut largest_counts = ResourceList::new();
        for alternative in array_at(request, "/firstAvailable").iter().chain(request.get("exactly")) {
            let count = match str_at(alternative, "/allocationMode") {
                "All" => MAX_DEVICES_PER_CLAIM,
                _ => int_at(alternative, "/count").unwrap_or(1),
            };
            let name = format!("{}{DEVICE_CLASS_RESOURCE_SUFFIX}", str_at(alternative, "/deviceClassName"));
            raise_to_minimum(&mut largest_counts, &[(name, ResourceQuantity::from_value(count))].into());
        }
        add_resources(&mut used, &largest_counts);
    }
    used
}

/// Whether a pod or a container requests or limits CPU or memory.
fn has_compute_resources(spec: &Value) -> bool {
    let mut amounts = ["/resources/requests", "/resources/limits"]
        .into_iter()
        .flat_map(|list| parse_resource_list(spec, list));
    amounts.any(|(name, amount)| ["cpu", "memory"].contains(&name.as_str()) && !amount.is_zero())
}

/// Returns the containers and the init containers.
pub fn pod_containers(pod: &Value) -> impl Iterator<Item = &Value> {
    array_at(pod, "/spec/containers").iter().chain(array_at(pod, "/spec/initContainers"))
}

/// Returns the requests and limits that a quota requires of each container and that this pod lacks, such as
/// `limits.cpu for: main`. As upstream, only CPU and memory are required, and nothing of a pod that has
/// pod-level resources.
pub fn missing_container_resources(hard: &ResourceList, pod: &Value) -> Vec<String> {
    if has_compute_resources(&pod["spec"]) {
        return Vec::new();
    }
    let is_specified = |container: &Value, name: &str| {
        let (side, resource) = name.split_once('.').unwrap_or(("requests", name));
        container
            .pointer(&format!("/resources/{side}"))
            .is_some_and(|amounts| amounts.get(resource).is_some())
    };
    let required_resources = hard.keys().filter(|name| {
        let resource = name.split_once('.').map_or(name.as_str(), |(_, resource)| resource);
        ["cpu", "memory"].contains(&resource)
    });
    required_resources
        .filter_map(|name| {
            let container_names: Vec<&str> =
                pod_containers(pod).filter(|c| !is_specified(c, name)).map(|c| str_at(c, "/name")).collect();
            (!container_names.is_empty()).then(|| format!("{name} for: {}", container_names.join(",")))
        })
        .collect()
}

/// Returns upstream's message if a request would exceed a quota, with the requested, used and limited
/// quantities. `None` if the request fits.
pub fn exceeded_quota_message(
    hard: &ResourceList,
    used: &ResourceList,
    requested: &ResourceList,
) -> Option<String> {
    let zero = ResourceQuantity::from_value(0);
    let exceeded_limits: Vec<(&String, ResourceQuantity, ResourceQuantity, ResourceQuantity)> = hard
        .iter()
        .filter_map(|(name, limit)| {
            let requested_amount = requested.get(name).copied().filter(|amount| !amount.is_zero())?;
            let used_amount = used.get(name).copied().unwrap_or(zero);
            (used_amount + requested_amount > *limit).then_some((name, requested_amount, used_amount, *limit))
        })
        .collect();
    if exceeded_limits.is_empty() {
        return None;
    }
    let format_amounts = |select_amount: fn(
        &(&String, ResourceQuantity, ResourceQuantity, ResourceQuantity),
    ) -> ResourceQuantity| {
        exceeded_limits.iter().map(|b| format!("{}={}", b.0, select_amount(b))).collect::<Vec<_>>().join(",")
    };
    Some(format!(
        "requested: {}, used: {}, limited: {}",
        format_amounts(|b| b.1),
        format_amounts(|b| b.2),
        format_amounts(|b| b.3)
    ))
}

fn quantity_of_one() -> ResourceQuantity {
    ResourceQuantity::from_value(1)
}

fn add_quantity(total: &mut ResourceList, name: &str, amount: ResourceQuantity) {
    let sum = total.get(name).map_or(amount, |old| *old + amount);
    total.insert(name.to_owned(), sum);
}

/// Returns the quantities at a JSON pointer, without invalid ones.
pub fn parse_resource_list(object: &Value, pointer: &str) -> ResourceList {
    object_at(object, pointer)
        .into_iter()
        .flatten()
        .filter_map(|(name, value)| Some((name.clone(), ResourceQuantity::from_json(value)?)))
        .collect()
}

/// Adds the usage of a pod to `used`. A finished pod uses nothing, except that `count/pods` includes its
/// object.
fn add_pod_usage(pod: &Value, used: &mut ResourceList) {
    if ["Succeeded", "Failed"].contains(&str_at(pod, "/status/phase")) {
        return;
    }
    add_quantity(used, "pods", quantity_of_one());
    for requests_or_limits in ["requests", "limits"] {
        let mut total = pod_resources(pod, requests_or_limits);
        add_resources(&mut total, &parse_resource_list(pod, "/spec/overhead"));
        for (name, amount) in total {
            add_quantity(used, &format!("{requests_or_limits}.{name}"), amount);
            // In a quota, the names `cpu`, `memory`, `ephemeral-storage` and `hugepages-*` mean requests.
            if requests_or_limits == "requests"
                && (["cpu", "memory", "ephemeral-storage"].contains(&name.as_str())
                    || name.starts_with("hugepages-"))
            {
                add_quantity(used, &name, amount);
            }
        }
    }
}

/// Returns the requests or limits of a pod, without its overhead. Pod-level resources override the sum of the
/// containers' resources. `side` is `requests` or `limits`.
pub fn pod_resources(pod: &Value, side: &str) -> ResourceList {
    let mut total = total_container_resources(&pod["spec"], side);
    total.extend(parse_resource_list(pod, &format!("/spec/resources/{side}")));
    total
}

/// Returns the requests or limits of all containers in a pod's `spec`. Containers and sidecars run at the
/// same time, so their resources are added. An init container runs earlier, together with the sidecars that
/// were started before it, so the result is at least the sum of their resources. `side` is `requests` or
/// `limits`.
pub(crate) fn total_container_resources(spec: &Value, side: &str) -> ResourceList {
    let container_resources =
        |container: &Value| parse_resource_list(container, &format!("/resources/{side}"));
    let mut total = ResourceList::new();
    for container in array_at(spec, "/containers") {
        add_resources(&mut total, &container_resources(container));
    }
    let (mut sidecars, mut startup_peak) = (ResourceList::new(), ResourceList::new());
    for container in array_at(spec, "/initContainers") {
        let mut startup_usage = sidecars.clone();
        add_resources(&mut startup_usage, &container_resources(container));
        if str_at(container, "/restartPolicy") == "Always" {
            sidecars.clone_from(&startup_usage);
        }
        raise_to_minimum(&mut startup_peak, &startup_usage);
    }
    add_resources(&mut total, &sidecars);
    raise_to_minimum(&mut total, &startup_peak);
    total
}

fn raise_to_minimum(total: &mut ResourceList, minimum: &ResourceList) {
    for (name, amount) in minimum {
        let maximum = total.get(name).map_or(*amount, |old| (*old).max(*amount));
        total.insert(name.clone(), maximum);
    }
}

fn add_service_usage(service: &Value, used: &mut ResourceList) {
    add_quantity(used, "services", quantity_of_one());
    let kind = str_at(service, "/spec/type");
    let allocates_node_ports =
        service.pointer("/spec/allocateLoadBalancerNodePorts") != Some(&Value::Bool(false));
    if kind == "LoadBalancer" {
        add_quantity(used, "services.loadbalancers", quantity_of_one());
    }
    if ["NodePort", "LoadBalancer"].contains(&kind) {
        let has_node_port =
            |port: &&Value| allocates_node_ports || int_at(port, "/nodePort").unwrap_or(0) != 0;
        let ports = array_at(service, "/spec/ports").iter().filter(has_node_port).count();
        let ports = i64::try_from(ports).unwrap_or(i64::MAX);
        add_quantity(used, "services.nodeports", ResourceQuantity::from_value(ports));
    }
}

fn add_claim_usage(claim: &Value, used: &mut ResourceList) {
    let storage = parse_resource_list(claim, "/spec/resources/requests").get("storage").copied();
    let storage = storage.unwrap_or(ResourceQuantity::from_value(0));
    add_quantity(used, "persistentvolumeclaims", quantity_of_one());
    add_quantity(used, "requests.storage", storage);
    let class = str_at(claim, "/spec/storageClassName");
    if !class.is_empty() {
        add_quantity(
            used,
            &format!("{class}.storageclass.storage.k8s.io/persistentvolumeclaims"),
            quantity_of_one(),
        );
        add_quantity(used, &format!("{class}.storageclass.storage.k8s.io/requests.storage"), storage);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn quantity_text(amounts: &ResourceList, name: &str) -> String {
        amounts.get(name).map(ResourceQuantity::to_string).unwrap_or_default()
    }

    #[test]
    fn pod_usage_counts_containers_that_run_together() {
        let cpu = |amount: &str| json!({"resources": {"requests": {"cpu": amount}}});
        let mut sidecar = cpu("100m");
        sidecar["restartPolicy"] = "Always".into();
        let pod = json!({"spec": {"containers": [cpu("200m"), cpu("300m")], "initContainers": [sidecar, cpu("2")]}});
        let usage = quota_usage("", "pods", &pod);
        assert_eq!(quantity_text(&usage, "requests.cpu"), "2100m");
        assert_eq!(
            (quantity_text(&usage, "cpu"), quantity_text(&usage, "pods")),
            ("2100m".into(), "1".into())
        );
        let finished_pod = json!({"spec": pod["spec"], "status": {"phase": "Succeeded"}});
        let usage = quota_usage("", "pods", &finished_pod);
        assert_eq!(
            (quantity_text(&usage, "pods"), quantity_text(&usage, "count/pods")),
            (String::new(), "1".into())
        );
    }

    #[test]
    fn exceeded_quotas_and_missing_limits_are_reported() {
        let quota = json!({"spec": {"hard": {"pods": "2", "limits.cpu": "1"}}});
        let hard = hard_limits(&quota);
        let used = ResourceList::from([("pods".to_owned(), ResourceQuantity::from_value(2))]);
        let requested = ResourceList::from([("pods".to_owned(), ResourceQuantity::from_value(1))]);
        assert_eq!(
            exceeded_quota_message(&hard, &used, &requested).unwrap(),
            "requested: pods=1, used: pods=2, limited: pods=2"
        );
        assert_eq!(exceeded_quota_message(&hard, &ResourceList::new(), &requested), None);
        let pod = json!({"spec": {"containers": [{"name": "a"}, {"name": "b", "resources": {"limits": {"cpu": "1"}}}]}});
        assert_eq!(missing_container_resources(&hard, &pod), ["limits.cpu for: a"]);
        let storage_limit = hard_limits(&json!({"spec": {"hard": {"ephemeral-storage": "1Gi"}}}));
        assert_eq!(missing_container_resources(&storage_limit, &pod), [""; 0]);
        let mut limited_pod = pod;
        limited_pod["spec"]["resources"] = json!({"limits": {"cpu": "1"}});
        assert_eq!(missing_container_resources(&hard, &limited_pod), [""; 0]);
    }

    #[test]
    fn resource_claims_use_the_largest_alternative_of_each_class() {
        let devices = |class: &str, count: i64| json!({"deviceClassName": class, "count": count});
        let claim = json!({"spec": {"devices": {"requests": [
            {"exactly": devices("gpu", 2)},
            {"firstAvailable": [devices("gpu", 1), devices("gpu", 3), devices("tpu", 1)]},
            {"exactly": {"deviceClassName": "usb", "allocationMode": "All"}}]}}});
        let usage = quota_usage("resource.k8s.io", "resourceclaims", &claim);
        let count =
            |class: &str| quantity_text(&usage, &format!("{class}.deviceclass.resource.k8s.io/devices"));
        assert_eq!(["gpu", "tpu", "usb"].map(count), ["5", "1", "32"]);
    }

    #[test]
    fn services_claims_and_object_counts_are_charged() {
        let usage = quota_usage("apps", "deployments", &json!({}));
        assert_eq!(quantity_text(&usage, "count/deployments.apps"), "1");
        let service = json!({"spec": {"type": "LoadBalancer", "ports": [{}, {}]}});
        let usage = quota_usage("", "services", &service);
        assert_eq!(
            (quantity_text(&usage, "services.nodeports"), quantity_text(&usage, "services.loadbalancers")),
            ("2".into(), "1".into())
        );
        let service = json!({"spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false,
            "ports": [{}, {"nodePort": 30080}]}});
        assert_eq!(quantity_text(&quota_usage("", "services", &service), "services.nodeports"), "1");
        let claim =
            json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}}});
        let usage = quota_usage("", "persistentvolumeclaims", &claim);
        assert_eq!(quantity_text(&usage, "fast.storageclass.storage.k8s.io/requests.storage"), "1Gi");
    }
}
