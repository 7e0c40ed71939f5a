//! Calculates how many replicas bring a metric to its target. The results are those of upstream's
//! `ReplicaCalculator`.

use std::{collections::BTreeMap, time::Duration};

use api_client::pod::{is_pod_ready, pod_condition, pod_phase};
use jiff::Timestamp;
use k8s_openapi::api::{
    autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscalerBehavior},
    core::v1::{Pod, ResourceRequirements},
};
use resources::values::quantity::ResourceQuantity;

use super::error::AutoscalerError;
use crate::workloads::shared::ownership::long_running_containers;

/// Programs need more CPU while they start. During this time after the start of a pod, its usage only counts while
/// it is ready.
const CPU_INITIALIZATION_PERIOD: Duration = Duration::from_secs(300);
/// If a pod is not ready, and its condition has not changed since this time after its start, it has never been ready.
const INITIAL_READINESS_DELAY: Duration = Duration::from_secs(30);
const DEFAULT_TOLERANCE: f64 = 0.1;

/// A metric of one pod.
#[derive(Clone, Debug)]
pub(super) struct PodMetric {
    /// In thousandths.
    pub(super) value: i64,
    /// The end of the measurement, by the clock of the pod's node.
    pub(super) time: Timestamp,
    /// How long the measurement took.
    pub(super) window: Duration,
}

/// The metrics of pods by the names of the pods.
pub(super) type PodMetrics = BTreeMap<String, PodMetric>;

/// The value that a metric should have for each pod.
#[derive(Clone, Copy, Debug)]
pub(super) enum PodTarget<'a> {
    /// A percentage of the requests for a resource: those of the container with this name, or of all containers.
    Utilization { percent: i32, resource: &'a str, container: Option<&'a str> },
    /// The average in thousandths.
    AverageValue(i64),
}

/// How far a metric may be from its target, relative to the target, before the number of replicas changes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerance {
    scale_up: f64,
    scale_down: f64,
}

impl Tolerance {
    pub(super) fn from_behavior(behavior: Option<&HorizontalPodAutoscalerBehavior>) -> Self {
        let tolerance = |rules: Option<&HPAScalingRules>| {
            let quantity = rules.and_then(|rules| ResourceQuantity::parse(&rules.tolerance.as_ref()?.0).ok());
            quantity.map_or(DEFAULT_TOLERANCE, |quantity| quantity.to_f64())
        };
        Self {
            scale_up: tolerance(behavior.and_then(|behavior| behavior.scale_up.as_ref())),
            scale_down: tolerance(behavior.and_then(|behavior| behavior.scale_down.as_ref())),
        }
    }

    fn contains(self, usage_ratio: f64) -> bool {
        (1.0 - self.scale_down..=1.0 + self.scale_up).contains(&usage_ratio)
    }
}

/// The current usage, and the number of replicas that would bring it to the target.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct ReplicaProposal {
    pub(super) replicas: i32,
    /// The usage divided by the target.
    pub(super) usage_ratio: f64,
    /// The usage in thousandths. An average per pod, unless the target is a total.
    pub(super) usage: i64,
    /// The usage in percent of the requests, if the target is such a percentage.
    pub(super) utilization: Option<i32>,
}

/// The usage of several pods, relative to a [`PodTarget`].
struct PodUsage {
    ratio: f64,
    average: i64,
    utilization: Option<i32>,
}

pub(super) struct ReplicaCalculator<'a> {
    pub(super) pods: &'a [Pod],
    /// The replicas in the workload's specification.
    pub(super) replicas: i32,
    /// The replicas in the workload's status.
    pub(super) status_replicas: i32,
    pub(super) tolerance: Tolerance,
}

impl ReplicaCalculator<'_> {
    /// Calculates the replicas for a metric that each pod has. `is_cpu` excludes pods that are starting.
    pub(super) fn calculate_for_pods(
        &self,
        metrics: &PodMetrics,
        is_cpu: bool,
        target: PodTarget<'_>,
    ) -> Result<ReplicaProposal, AutoscalerError> {
        if self.pods.is_empty() {
            return Err(AutoscalerError::NoPods);
        }
        let PodGroups { measured, unready, missing } = PodGroups::new(self.pods, metrics, is_cpu);
        if measured.is_empty() {
            return Err(AutoscalerError::NoMeasuredPods);
        }
        let requests = match target {
            PodTarget::Utilization { resource, container, .. } => {
                pod_requests(self.pods, resource, container)?
            }
            PodTarget::AverageValue(_) => BTreeMap::new(),
        };
        let usage = target.usage_of(&measured, &requests)?;
        let proposal = |replicas| ReplicaProposal {
            replicas,
            usage_ratio: usage.ratio,
            usage: usage.average,
            utilization: usage.utilization,
        };
        let is_above_target = usage.ratio > 1.0;
        if missing.is_empty() && (unready.is_empty() || !is_above_target) {
            let replicas = self.replicas_for_ratio(usage.ratio, measured.len());
            return Ok(proposal(replicas));
        }
        // Assume the usage of the other pods that changes the number of replicas least.
        let mut assumed_usage = measured;
        if is_above_target {
            assumed_usage.extend(missing.iter().chain(&unready).map(|name| (*name, 0)));
        } else if usage.ratio < 1.0 {
            assumed_usage.extend(missing.iter().map(|name| (*name, target.full_usage(requests.get(name)))));
        }
        let assumed_ratio = target.usage_of(&assumed_usage, &requests)?.ratio;
        let replicas = self.replicas_for_ratio(assumed_ratio, assumed_usage.len());
        let changes_direction = (usage.ratio < 1.0 && assumed_ratio > 1.0)
            || (is_above_target && assumed_ratio < 1.0)
            || (assumed_ratio < 1.0 && replicas > self.replicas)
            || (assumed_ratio > 1.0 && replicas < self.replicas);
        Ok(proposal(if changes_direction { self.replicas } else { replicas }))
    }

    /// Calculates the replicas for a metric that is shared by all pods. Both values are in thousandths.
    pub(super) fn calculate_for_value(
        &self,
        value: i64,
        target: i64,
    ) -> Result<ReplicaProposal, AutoscalerError> {
        let usage_ratio = value as f64 / target as f64;
        if self.pods.is_empty() {
            return Err(AutoscalerError::NoPods.during("unable to calculate ready pods"));
        }
        let ready_pods = self.pods.iter().filter(|p| pod_phase(p) == "Running" && is_pod_ready(p)).count();
        let replicas = self.replicas_for_ratio(usage_ratio, ready_pods);
        Ok(ReplicaProposal { replicas, usage_ratio, usage: value, utilization: None })
    }

    /// Calculates the replicas for a metric that is divided by the number of pods. Both values are in thousandths.
    pub(super) fn calculate_for_average(&self, total: i64, target: i64) -> ReplicaProposal {
        let (total, target) = (total as f64, target as f64);
        let status_replicas = f64::from(self.status_replicas.max(1));
        let usage_ratio = total / (target * status_replicas);
        let is_at_target = self.tolerance.contains(usage_ratio);
        let replicas = if is_at_target { self.status_replicas } else { (total / target).ceil() as i32 };
        let usage = (total / status_replicas).ceil() as i64;
        ReplicaProposal { replicas, usage_ratio, usage, utilization: None }
    }

    fn replicas_for_ratio(&self, usage_ratio: f64, pod_count: usize) -> i32 {
        if self.tolerance.contains(usage_ratio) {
            self.replicas
        } else {
            (usage_ratio * pod_count as f64).ceil() as i32
        }
    }
}

impl PodTarget<'_> {
    fn usage_of(
        self,
        usage: &BTreeMap<&str, i64>,
        requests: &BTreeMap<&str, i64>,
    ) -> Result<PodUsage, AutoscalerError> {
        let total: i128 = usage.values().map(|value| i128::from(*value)).sum();
        let average = i64::try_from(total / usage.len().max(1) as i128).unwrap_or(i64::MAX);
        match self {
            Self::AverageValue(target) => {
                Ok(PodUsage { ratio: average as f64 / target as f64, average, utilization: None })
            }
            Self::Utilization { percent, .. } => {
                let requests = usage.keys().filter_map(|name| requests.get(name));
                let requested: i128 = requests.map(|request| i128::from(*request)).sum();
                let utilization = (total * 100).checked_div(requested).ok_or(AutoscalerError::NoRequests)?;
                let utilization = i32::try_from(utilization).unwrap_or(i32::MAX);
                let ratio = f64::from(utilization) / f64::from(percent);
                Ok(PodUsage { ratio, average, utilization: Some(utilization) })
            }
        }
    }

    /// The highest usage that a pod without metrics is assumed to have.
    fn full_usage(self, request: Option<&i64>) -> i64 {
        match self {
            Self::AverageValue(target) => target,
            Self::Utilization { percent, .. } => {
                request.map_or(0, |request| request.saturating_mul(i64::from(percent.max(100))) / 100)
            }
        }
    }
}

/// The pods that count, by name.
struct PodGroups<'a> {
    /// The usage of pods with a meaningful metric.
    measured: BTreeMap<&'a str, i64>,
    /// Pods that have not started yet.
    unready: Vec<&'a str>,
    /// Running pods without a metric.
    missing: Vec<&'a str>,
}

impl<'a> PodGroups<'a> {
    fn new(pods: &'a [Pod], metrics: &PodMetrics, is_cpu: bool) -> Self {
        let mut groups = Self { measured: BTreeMap::new(), unready: Vec::new(), missing: Vec::new() };
        for pod in pods {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            match (pod_phase(pod), metrics.get(name)) {
                _ if pod.metadata.deletion_timestamp.is_some() => {}
                ("Failed", _) => {}
                ("Pending", _) => groups.unready.push(name),
                (_, None) => groups.missing.push(name),
                (_, Some(metric)) if is_cpu && is_pod_starting(pod, metric) => groups.unready.push(name),
                (_, Some(metric)) => drop(groups.measured.insert(name, metric.value)),
            }
        }
        groups
    }
}

/// Whether the CPU usage of a pod is that of its start. The time of the metric serves as the current time, because the
/// clocks of nodes can differ.
fn is_pod_starting(pod: &Pod, metric: &PodMetric) -> bool {
    let start_time = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let (Some(start_time), Some(condition)) = (start_time, pod_condition(pod, "Ready")) else { return true };
    let last_transition = condition.last_transition_time.as_ref().map_or(start_time.0, |time| time.0);
    let is_unready = condition.status == "False";
    if is_earlier_than(metric.time, start_time.0, CPU_INITIALIZATION_PERIOD) {
        is_unready || is_earlier_than(metric.time, last_transition, metric.window)
    } else {
        is_unready && is_earlier_than(last_transition, start_time.0, INITIAL_READINESS_DELAY)
    }
}

/// Whether `time` is before the end of a period that begins at `start`.
fn is_earlier_than(time: Timestamp, start: Timestamp, period: Duration) -> bool {
    start.checked_add(period).is_ok_and(|end| time < end)
}

/// Returns how much of a resource each pod requests, in thousandths.
fn pod_requests<'a>(
    pods: &'a [Pod],
    resource: &str,
    container: Option<&str>,
) -> Result<BTreeMap<&'a str, i64>, AutoscalerError> {
    let request = |pod: &'a Pod| {
        Ok((pod.metadata.name.as_deref().unwrap_or_default(), pod_request(pod, resource, container)?))
    };
    pods.iter().map(request).collect()
}

fn pod_request(pod: &Pod, resource: &str, container: Option<&str>) -> Result<i64, AutoscalerError> {
    let pod_name = pod.metadata.name.clone().unwrap_or_default();
    let Some(spec) = &pod.spec else { return Ok(0) };
    let request = |requirements: Option<&ResourceRequirements>| {
        let quantity = requirements?.requests.as_ref()?.get(resource)?;
        Some(ResourceQuantity::parse(&quantity.0).ok()?.milli_value())
    };
    if let (None, Some(request)) = (container, request(spec.resources.as_ref())) {
        return Ok(request);
    }
    let containers = long_running_containers(spec);
    let mut selected = containers.filter(|c| container.is_none_or(|name| name == c.name)).peekable();
    if let (Some(name), None) = (container, selected.peek()) {
        return Err(AutoscalerError::ContainerNotFound { container: name.to_owned(), pod: pod_name });
    }
    let missing_request = |container: &str| AutoscalerError::MissingRequest {
        resource: resource.to_owned(),
        container: container.to_owned(),
        pod: pod_name.clone(),
    };
    selected.map(|c| request(c.resources.as_ref()).ok_or_else(|| missing_request(&c.name))).sum()
}

#[cfg(test)]
mod tests;
