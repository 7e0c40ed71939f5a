//! Resource requests and limits: parses quantities, and derives QoS classes and cgroup settings from them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use runtime::LinuxContainerResources;

use crate::pod::containers::init_container_kind;
use crate::state_machine::types::ContainerKind;

const CPU_QUOTA_PERIOD_MICROS: i64 = 100_000;
const MIN_CPU_QUOTA_MICROS: i64 = 1_000;
pub const MIN_CPU_SHARES: u64 = 2;
const MAX_CPU_SHARES: u64 = 262_144;
/// The cgroup of all pods below the cgroup root.
pub const PODS_CGROUP: &str = "/kubepods";
pub const BURSTABLE_CGROUP: &str = "/kubepods/burstable";
pub const BEST_EFFORT_CGROUP: &str = "/kubepods/besteffort";
/// The names of resources of huge pages continue with the size of a page, such as `2Mi`.
pub const HUGE_PAGES_PREFIX: &str = "hugepages-";

/// Returns a quantity in thousandths, rounded up: `1500m` and `1.5` are 1500. `None` if it is not a valid
/// quantity.
pub fn quantity_milli_value(quantity: &Quantity) -> Option<i64> {
    let text = quantity.0.trim();
    let end =
        text.find(|c: char| !(c.is_ascii_digit() || matches!(c, '.' | '+' | '-'))).unwrap_or(text.len());
    let (number, suffix) = text.split_at(end);
    let number: f64 = number.parse().ok()?;
    let scale: f64 = match suffix {
        "" => 1e3,
        "n" => 1e-6,
        "u" => 1e-3,
        "m" => 1.0,
        "k" => 1e6,
        "M" => 1e9,
        "G" => 1e12,
        "T" => 1e15,
        "P" => 1e18,
        "E" => 1e21,
        "Ki" => 1024.0 * 1e3,
        "Mi" => 1024f64.powi(2) * 1e3,
        "Gi" => 1024f64.powi(3) * 1e3,
        "Ti" => 1024f64.powi(4) * 1e3,
        "Pi" => 1024f64.powi(5) * 1e3,
        "Ei" => 1024f64.powi(6) * 1e3,
        exponent => 10f64.powi(exponent.strip_prefix(['e', 'E'])?.parse().ok()?) * 1e3,
    };
    // The cast saturates. The subtraction compensates for floating-point errors, which would turn 0.1 into
    // 101 thousandths.
    Some((number * scale - 1e-6).ceil() as i64)
}

/// Returns a quantity as an integer, rounded up.
pub fn quantity_integer_value(quantity: &Quantity) -> Option<i64> {
    quantity_milli_value(quantity).map(|value| value.div_euclid(1000) + i64::from(value.rem_euclid(1000) > 0))
}

type ResourceList = BTreeMap<String, Quantity>;

fn positive_quantity<'a>(list: Option<&'a ResourceList>, name: &str) -> Option<&'a Quantity> {
    list?.get(name).filter(|quantity| quantity_milli_value(quantity).is_some_and(|value| value > 0))
}

/// Returns a container's limit, unless it is zero.
pub fn container_limit<'a>(container: &'a Container, name: &str) -> Option<&'a Quantity> {
    positive_quantity(container.resources.as_ref()?.limits.as_ref(), name)
}

/// Returns a container's limit or, if it has none, the limit of the pod itself.
pub fn effective_limit<'a>(spec: &'a PodSpec, container: &'a Container, name: &str) -> Option<&'a Quantity> {
    container_limit(container, name)
        .or_else(|| positive_quantity(spec.resources.as_ref()?.limits.as_ref(), name))
}

/// Returns a container's request or, if it has none, its limit.
pub fn container_request<'a>(container: &'a Container, name: &str) -> Option<&'a Quantity> {
    positive_quantity(container.resources.as_ref()?.requests.as_ref(), name)
        .or_else(|| container_limit(container, name))
}

/// Returns `Guaranteed`, `Burstable` or `BestEffort`.
pub fn qos_class(spec: Option<&PodSpec>) -> &'static str {
    let Some(spec) = spec else { return "BestEffort" };
    let is_guaranteed = |c: &Container| {
        ["cpu", "memory"].iter().all(|name| {
            container_limit(c, name).is_some_and(|limit| {
                container_request(c, name).and_then(quantity_milli_value) == quantity_milli_value(limit)
            })
        })
    };
    // If the pod has resources of its own, those of its containers do not matter.
    let whole_pod = pod_as_container(spec);
    if requests_cpu_or_memory(&whole_pod) {
        return if is_guaranteed(&whole_pod) { "Guaranteed" } else { "Burstable" };
    }
    let containers = || spec.containers.iter().chain(spec.init_containers.iter().flatten());
    match (containers().any(requests_cpu_or_memory), containers().all(is_guaranteed)) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

fn requests_cpu_or_memory(container: &Container) -> bool {
    ["cpu", "memory"].iter().any(|name| container_request(container, name).is_some())
}

/// Represents the resources of the pod itself as those of one container.
fn pod_as_container(spec: &PodSpec) -> Container {
    Container { resources: spec.resources.clone(), ..Container::default() }
}

/// Returns the CPU shares of a pod's cgroup.
pub fn pod_cpu_shares(pod: &Pod) -> u64 {
    cpu_shares(scheduler::pod_requests(pod).get("cpu").copied().unwrap_or(0))
}

fn cpu_shares(milli_cpu: i64) -> u64 {
    let shares = u64::try_from(milli_cpu).unwrap_or(0).saturating_mul(1024) / 1000;
    shares.clamp(MIN_CPU_SHARES, MAX_CPU_SHARES)
}

/// Returns the settings of the pod's cgroup. Its CPU time and memory are limited only if the pod itself has limits.
/// Otherwise, those of its containers are sufficient.
pub fn pod_cgroup_settings(pod: &Pod, pids_limit: Option<u64>) -> LinuxContainerResources {
    let whole_pod = pod.spec.as_ref().map(pod_as_container).unwrap_or_default();
    LinuxContainerResources {
        cpu_shares: Some(pod_cpu_shares(pod)),
        cpu_quota: container_limit(&whole_pod, "cpu").and_then(cpu_quota),
        memory_limit: container_limit(&whole_pod, "memory").and_then(quantity_integer_value),
        pids_limit: pids_limit.filter(|limit| *limit > 0).and_then(|limit| i64::try_from(limit).ok()),
        ..LinuxContainerResources::default()
    }
}

/// Returns the path of the pod's cgroup below the cgroup root.
pub fn pod_cgroup_path(spec: Option<&PodSpec>, uid: &str) -> String {
    let parent = match qos_class(spec) {
        "Guaranteed" => PODS_CGROUP,
        "Burstable" => BURSTABLE_CGROUP,
        _ => BEST_EFFORT_CGROUP,
    };
    format!("{parent}/pod{uid}")
}

/// Returns the most memory that a pod can use: its own limit, or else what its containers can use at the same time.
/// `None` if it is not limited.
pub fn pod_memory_limit(spec: &PodSpec) -> Option<i64> {
    let memory_limit =
        |container: &Container| container_limit(container, "memory").and_then(quantity_integer_value);
    memory_limit(&pod_as_container(spec)).or_else(|| sum_container_limits(spec, memory_limit))
}

/// Adds up the limits of the containers that run at the same time. `None` if one of them has no limit.
pub fn sum_container_limits(spec: &PodSpec, limit: impl Fn(&Container) -> Option<i64>) -> Option<i64> {
    let (mut sidecars, mut largest_step) = (0i64, 0i64);
    for container in spec.init_containers.iter().flatten() {
        let step = sidecars.saturating_add(limit(container)?);
        largest_step = largest_step.max(step);
        if init_container_kind(container) == ContainerKind::Sidecar {
            sidecars = step;
        }
    }
    let containers = spec.containers.iter().map(limit).sum::<Option<i64>>()?;
    Some(largest_step.max(sidecars.saturating_add(containers)))
}

/// Returns the settings of a container's cgroup.
pub fn container_cgroup_settings(
    spec: &PodSpec,
    container: &Container,
    node_memory: u64,
) -> LinuxContainerResources {
    let cpu_request = container_request(container, "cpu").and_then(quantity_milli_value).unwrap_or(0);
    LinuxContainerResources {
        cpu_shares: Some(cpu_shares(cpu_request)),
        // Runtimes such as Java and Go can only read the limits of the container's own cgroup.
        cpu_quota: effective_limit(spec, container, "cpu").and_then(cpu_quota),
        memory_limit: effective_limit(spec, container, "memory").and_then(quantity_integer_value),
        oom_score_adj: Some(oom_score_adj(spec, container, node_memory)),
        huge_page_limits: huge_page_limits(container),
        ..LinuxContainerResources::default()
    }
}

fn cpu_quota(limit: &Quantity) -> Option<i64> {
    let limit = quantity_milli_value(limit)?;
    Some((limit.saturating_mul(CPU_QUOTA_PERIOD_MICROS) / 1000).max(MIN_CPU_QUOTA_MICROS))
}

/// Returns the limits of resources such as `hugepages-2Mi` in bytes, by page size in bytes.
fn huge_page_limits(container: &Container) -> BTreeMap<u64, u64> {
    let to_bytes = |quantity: &Quantity| u64::try_from(quantity_integer_value(quantity)?).ok();
    let limits = container.resources.iter().flat_map(|resources| resources.limits.iter().flatten());
    let limits = limits.filter_map(|(name, limit)| {
        let page_size = name.strip_prefix(HUGE_PAGES_PREFIX)?;
        Some((to_bytes(&Quantity(page_size.to_owned()))?, to_bytes(limit)?))
    });
    limits.collect()
}

/// The kernel kills processes with a high value first when memory runs out: those of BestEffort pods, then
/// those that requested the smallest share of the node's memory.
pub fn oom_score_adj(spec: &PodSpec, container: &Container, node_memory: u64) -> i32 {
    if spec.priority.is_some_and(|priority| priority >= 2_000_000_000) {
        return -997;
    }
    match qos_class(Some(spec)) {
        "Guaranteed" => -997,
        "BestEffort" => 1000,
        _ => {
            let requested_memory =
                container_request(container, "memory").and_then(quantity_integer_value).unwrap_or(0);
            let memory_share = i128::from(requested_memory) * 1000 / i128::from(node_memory.max(1));
            i32::try_from((1000 - memory_share).clamp(3, 999)).unwrap_or(999)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container_with_resources(requests: &[(&str, &str)], limits: &[(&str, &str)]) -> Container {
        let list = |pairs: &[(&str, &str)]| {
            Some(pairs.iter().map(|(k, v)| ((*k).to_owned(), Quantity((*v).to_owned()))).collect())
        };
        let resources = k8s_openapi::api::core::v1::ResourceRequirements {
            requests: list(requests),
            limits: list(limits),
            ..Default::default()
        };
        Container { resources: Some(resources), ..Container::default() }
    }

    fn pod_spec_with_container(container: Container) -> PodSpec {
        PodSpec { containers: vec![container], ..PodSpec::default() }
    }

    #[test]
    fn quantities_are_parsed() {
        let table =
            [("1", 1000), ("0.1", 100), ("100m", 100), ("1.5", 1500), ("1Ki", 1_024_000), ("2e3", 2_000_000)];
        for (text, expected_value) in table {
            assert_eq!(quantity_milli_value(&Quantity(text.into())), Some(expected_value), "{text}");
        }
        assert_eq!(quantity_integer_value(&Quantity("128Mi".into())), Some(134_217_728));
        assert_eq!(quantity_milli_value(&Quantity("lots".into())), None);
        assert_eq!(quantity_integer_value(&Quantity("1m".into())), Some(1));
    }

    #[test]
    fn qos_class_follows_requests_and_limits() {
        let cpu_and_memory = [("cpu", "1"), ("memory", "1Gi")];
        assert_eq!(
            qos_class(Some(&pod_spec_with_container(container_with_resources(
                &cpu_and_memory,
                &cpu_and_memory
            )))),
            "Guaranteed"
        );
        assert_eq!(
            qos_class(Some(&pod_spec_with_container(container_with_resources(&[], &cpu_and_memory)))),
            "Guaranteed"
        );
        assert_eq!(
            qos_class(Some(&pod_spec_with_container(container_with_resources(&cpu_and_memory, &[])))),
            "Burstable"
        );
        assert_eq!(
            qos_class(Some(&pod_spec_with_container(container_with_resources(&[], &[])))),
            "BestEffort"
        );
    }

    #[test]
    fn pod_level_resources_override_container_resources() {
        let mut spec =
            pod_spec_with_container(container_with_resources(&[("cpu", "500m")], &[("memory", "1Gi")]));
        let settings = |spec: &PodSpec| {
            let pod = Pod { spec: Some(spec.clone()), ..Pod::default() };
            let settings = pod_cgroup_settings(&pod, Some(100));
            assert_eq!((settings.cpu_quota, settings.pids_limit), (None, Some(100)));
            assert_eq!(pod_cgroup_settings(&pod, Some(0)).pids_limit, None, "0 is no limit, as upstream");
            (settings.cpu_shares, settings.memory_limit)
        };
        assert_eq!(settings(&spec), (Some(512), None));
        spec.resources = container_with_resources(&[("cpu", "1")], &[("memory", "50Mi")]).resources;
        assert_eq!(qos_class(Some(&spec)), "Burstable");
        assert_eq!(settings(&spec), (Some(1024), Some(50 << 20)));
        assert_eq!(pod_memory_limit(&spec), Some(50 << 20));
    }

    #[test]
    fn memory_of_a_pod_is_limited_if_all_containers_have_limits() {
        let container = |memory| container_with_resources(&[], &[("memory", memory)]);
        let sidecar = Container { restart_policy: Some("Always".into()), ..container("10") };
        let mut spec = PodSpec {
            containers: vec![container("100"), container("200")],
            init_containers: Some(vec![container("50"), sidecar, container("305")]),
            ..PodSpec::default()
        };
        assert_eq!(pod_memory_limit(&spec), Some(315), "the last init container runs beside the sidecar");
        spec.init_containers.as_mut().unwrap().pop();
        assert_eq!(pod_memory_limit(&spec), Some(310));
        spec.containers.push(Container::default());
        assert_eq!(pod_memory_limit(&spec), None);
    }

    #[test]
    fn huge_page_limits_are_read_from_resource_names() {
        let container = container_with_resources(&[], &[("hugepages-2Mi", "64Mi"), ("memory", "1Gi")]);
        let settings = container_cgroup_settings(&pod_spec_with_container(container.clone()), &container, 1);
        assert_eq!(settings.huge_page_limits, BTreeMap::from([(2 << 20, 64 << 20)]));
    }

    #[test]
    fn cgroup_settings_match_upstream() {
        let c = container_with_resources(
            &[("cpu", "250m"), ("memory", "512Mi")],
            &[("cpu", "500m"), ("memory", "1Gi")],
        );
        let settings = container_cgroup_settings(&pod_spec_with_container(c.clone()), &c, 1 << 31);
        assert_eq!(settings.cpu_shares, Some(256));
        assert_eq!(settings.cpu_quota, Some(50_000));
        assert_eq!(settings.memory_limit, Some(1 << 30));
        assert_eq!(settings.oom_score_adj, Some(750));
        let empty_container = Container::default();
        let settings = container_cgroup_settings(
            &pod_spec_with_container(empty_container.clone()),
            &empty_container,
            1 << 31,
        );
        assert_eq!(
            (settings.cpu_shares, settings.cpu_quota, settings.oom_score_adj),
            (Some(2), None, Some(1000))
        );
    }
}
