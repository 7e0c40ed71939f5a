//! Determines how many replicas each metric of an autoscaler demands, and what its status and conditions say about it.

use k8s_openapi::{
    api::autoscaling::v2::{
        ContainerResourceMetricSource, ContainerResourceMetricStatus, ExternalMetricSource,
        ExternalMetricStatus, MetricIdentifier, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus,
        ObjectMetricSource, ObjectMetricStatus, PodsMetricSource, PodsMetricStatus, ResourceMetricSource,
        ResourceMetricStatus,
    },
    apimachinery::pkg::api::resource::Quantity,
};
use resources::values::quantity::ResourceQuantity;

use super::{
    error::AutoscalerError,
    metrics_api::{MetricsApi, milli_value, selector_text},
    replica_calculator::{PodMetrics, PodTarget, ReplicaCalculator, ReplicaProposal},
    sync_report::{SCALING_ACTIVE, SyncReport},
};

/// What a metric demands.
#[derive(Debug)]
pub(super) struct EvaluatedMetric {
    pub(super) replicas: i32,
    pub(super) usage_ratio: f64,
    /// Describes the metric in events and conditions.
    pub(super) description: String,
    pub(super) status: MetricStatus,
}

/// The proposal, the description and the status of a metric.
type EvaluationResult = Result<(ReplicaProposal, String, MetricStatus), AutoscalerError>;

/// The number of replicas that all metrics together demand.
#[derive(Debug, PartialEq)]
pub(super) struct DemandedReplicas {
    pub(super) replicas: i32,
    /// The metric that demands them.
    pub(super) metric: String,
}

pub(super) struct MetricEvaluator<'a> {
    pub(super) metrics: &'a MetricsApi<'a>,
    pub(super) namespace: &'a str,
    /// Selects the pods of `calculator`.
    pub(super) pod_selector: &'a str,
    pub(super) calculator: ReplicaCalculator<'a>,
}

impl MetricEvaluator<'_> {
    pub(super) async fn evaluate(&self, metric: &MetricSpec) -> Result<EvaluatedMetric, AutoscalerError> {
        let (proposal, description, status) = match metric {
            MetricSpec { resource: Some(source), .. } => self.evaluate_resource(source).await?,
            MetricSpec { container_resource: Some(source), .. } => self.evaluate_container(source).await?,
            MetricSpec { pods: Some(source), .. } => self.evaluate_pods_metric(source).await?,
            MetricSpec { object: Some(source), .. } => self.evaluate_object_metric(source).await?,
            MetricSpec { external: Some(source), .. } => self.evaluate_external_metric(source).await?,
            _ => return Err(AutoscalerError::UnknownMetricType(metric.type_.clone())),
        };
        Ok(EvaluatedMetric {
            replicas: proposal.replicas,
            usage_ratio: proposal.usage_ratio,
            description,
            status: MetricStatus { type_: metric.type_.clone(), ..status },
        })
    }

    async fn evaluate_resource(&self, source: &ResourceMetricSource) -> EvaluationResult {
        let name = source.name.clone();
        let usage = self.metrics.pod_usage(self.namespace, self.calculator.pods, &name, None).await;
        let (proposal, description) = evaluate_usage(&self.calculator, usage, &name, None, &source.target)?;
        let resource = Some(ResourceMetricStatus { current: usage_status(&name, &proposal), name });
        Ok((proposal, description, MetricStatus { resource, ..MetricStatus::default() }))
    }

    async fn evaluate_container(&self, source: &ContainerResourceMetricSource) -> EvaluationResult {
        let (name, container) = (source.name.clone(), source.container.clone());
        let pods = self.calculator.pods;
        let usage = self.metrics.pod_usage(self.namespace, pods, &name, Some(&container)).await;
        let (proposal, description) =
            evaluate_usage(&self.calculator, usage, &name, Some(&container), &source.target)?;
        let current = usage_status(&name, &proposal);
        let container_resource = Some(ContainerResourceMetricStatus { container, current, name });
        Ok((proposal, description, MetricStatus { container_resource, ..MetricStatus::default() }))
    }

    async fn evaluate_pods_metric(&self, source: &PodsMetricSource) -> EvaluationResult {
        let target = average_target(&source.target).ok_or(AutoscalerError::NoMetricTarget("pods"))?;
        let metrics = self.metrics.pods_metric(self.namespace, self.pod_selector, &source.metric).await;
        let proposal = metrics.and_then(|metrics| {
            self.calculator.calculate_for_pods(&metrics, false, PodTarget::AverageValue(target))
        });
        let proposal =
            proposal.map_err(|error| error.during(format!("unable to get metric {}", source.metric.name)))?;
        let pods = PodsMetricStatus { current: average_status(&proposal), metric: source.metric.clone() };
        let description = format!("pods metric {}", source.metric.name);
        Ok((proposal, description, MetricStatus { pods: Some(pods), ..MetricStatus::default() }))
    }

    async fn evaluate_object_metric(&self, source: &ObjectMetricSource) -> EvaluationResult {
        let (namespace, object, name) = (self.namespace, &source.described_object, &source.metric.name);
        let value = self.metrics.object_metric(namespace, object, &source.metric).await;
        let value = value.map_err(|error| {
            let object_name = format!("{} {namespace}/{}", object.kind, object.name);
            error.during(format!("unable to get metric {name} on {object_name}"))
        })?;
        let (proposal, current) = evaluate_value(&self.calculator, value, "object", &source.target)?;
        let (described_object, metric) = (object.clone(), source.metric.clone());
        let status = ObjectMetricStatus { current, described_object, metric };
        let description = format!("{} metric {name}", object.kind);
        Ok((proposal, description, MetricStatus { object: Some(status), ..MetricStatus::default() }))
    }

    async fn evaluate_external_metric(&self, source: &ExternalMetricSource) -> EvaluationResult {
        let description = describe_external_metric(&source.metric);
        let value = self.metrics.external_metric(self.namespace, &source.metric).await;
        let value = value.map_err(|error| error.during(format!("unable to get {description}")))?;
        let (proposal, current) = evaluate_value(&self.calculator, value, "external", &source.target)?;
        let external = Some(ExternalMetricStatus { current, metric: source.metric.clone() });
        Ok((proposal, description, MetricStatus { external, ..MetricStatus::default() }))
    }
}

/// Evaluates the resource usage of pods, or of one of their containers.
fn evaluate_usage(
    calculator: &ReplicaCalculator<'_>,
    usage: Result<PodMetrics, AutoscalerError>,
    resource: &str,
    container: Option<&str>,
    target: &MetricTarget,
) -> Result<(ReplicaProposal, String), AutoscalerError> {
    let scope = if container.is_some() { "container resource" } else { "resource" };
    let (pod_target, subject, description) = if let Some(average) = average_target(target) {
        (PodTarget::AverageValue(average), "usage", format!("{resource} resource"))
    } else if let Some(percent) = target.average_utilization {
        let description = format!("{resource} {scope} utilization (percentage of request)");
        (PodTarget::Utilization { percent, resource, container }, "utilization", description)
    } else {
        return Err(AutoscalerError::NoMetricTarget("resource"));
    };
    let usage = usage.map_err(|error| error.during(format!("unable to get metrics for resource {resource}")));
    let proposal =
        usage.and_then(|usage| calculator.calculate_for_pods(&usage, resource == "cpu", pod_target));
    let proposal = proposal.map_err(|error| error.during(format!("failed to get {resource} {subject}")))?;
    Ok((proposal, description))
}

/// Evaluates a value that the pods share, or that is divided by their number.
fn evaluate_value(
    calculator: &ReplicaCalculator<'_>,
    value: i64,
    source: &'static str,
    target: &MetricTarget,
) -> Result<(ReplicaProposal, MetricValueStatus), AutoscalerError> {
    if let Some(average) = average_target(target) {
        let proposal = calculator.calculate_for_average(value, average);
        return Ok((proposal, average_status(&proposal)));
    }
    let total = target.value.as_ref().ok_or(AutoscalerError::NoMetricTarget(source))?;
    let proposal = calculator.calculate_for_value(value, milli_value(total))?;
    let value = Some(Quantity(ResourceQuantity::from_milli(proposal.usage).to_string()));
    Ok((proposal, MetricValueStatus { value, ..MetricValueStatus::default() }))
}

fn average_target(target: &MetricTarget) -> Option<i64> {
    target.average_value.as_ref().map(milli_value)
}

fn average_status(proposal: &ReplicaProposal) -> MetricValueStatus {
    let average_value = Some(Quantity(ResourceQuantity::from_milli(proposal.usage).to_string()));
    MetricValueStatus { average_value, ..MetricValueStatus::default() }
}

fn usage_status(resource: &str, proposal: &ReplicaProposal) -> MetricValueStatus {
    let average = if resource == "memory" {
        ResourceQuantity::from_bytes(proposal.usage / 1000)
    } else {
        ResourceQuantity::from_milli(proposal.usage)
    };
    MetricValueStatus {
        average_utilization: proposal.utilization,
        average_value: Some(Quantity(average.to_string())),
        value: None,
    }
}

fn describe_external_metric(metric: &MetricIdentifier) -> String {
    let selector = metric.selector.as_ref().map(|selector| format!("({})", selector_text(Some(selector))));
    format!("external metric {}{}", metric.name, selector.unwrap_or_default())
}

/// Returns the reason of the event for a metric that cannot be evaluated, and what has failed.
fn failure_texts(metric: &MetricSpec) -> (&'static str, String) {
    match metric {
        MetricSpec { resource: Some(source), .. } => {
            ("FailedGetResourceMetric", format!("failed to get {} resource metric value", source.name))
        }
        MetricSpec { container_resource: Some(source), .. } => {
            let summary = format!("failed to get {} container metric value", source.container);
            ("FailedGetContainerResourceMetric", summary)
        }
        MetricSpec { pods: Some(_), .. } => {
            ("FailedGetPodsMetric", "failed to get pods metric value".to_owned())
        }
        MetricSpec { object: Some(_), .. } => {
            ("FailedGetObjectMetric", "failed to get object metric value".to_owned())
        }
        MetricSpec { external: Some(source), .. } => {
            let summary = format!("failed to get {} external metric value", source.metric.name);
            ("FailedGetExternalMetric", summary)
        }
        _ => ("InvalidMetricSourceType", "invalid metric source".to_owned()),
    }
}

/// Selects the metric that demands the most replicas. Returns `None` if too few metrics are known: without one of them,
/// replicas may be added but not removed.
pub(super) fn select_metric(
    metrics: &[MetricSpec],
    results: Vec<Result<EvaluatedMetric, AutoscalerError>>,
    current_replicas: i32,
    report: &mut SyncReport<'_>,
) -> Option<DemandedReplicas> {
    let mut demanded: Option<DemandedReplicas> = None;
    let mut first_failure = None;
    let mut failure_count = 0;
    let mut statuses = Vec::new();
    for (metric, result) in metrics.iter().zip(results) {
        report.usage_ratios.push(result.as_ref().ok().map(|result| result.usage_ratio));
        match result {
            Ok(EvaluatedMetric { replicas, description, status, .. }) => {
                statuses.push(status);
                if demanded.as_ref().is_none_or(|demanded| replicas > demanded.replicas) {
                    demanded = Some(DemandedReplicas { replicas, metric: description });
                }
            }
            Err(error) => {
                // Clients find the status of a metric by its index.
                statuses.push(MetricStatus::default());
                let (reason, summary) = failure_texts(metric);
                report.record_warning(reason, error.to_string());
                failure_count += 1;
                first_failure.get_or_insert((reason, summary, error));
            }
        }
    }
    report.status.current_metrics = Some(statuses);
    let demanded = demanded.filter(|demanded| failure_count == 0 || demanded.replicas >= current_replicas);
    match (&demanded, first_failure) {
        (Some(DemandedReplicas { metric, .. }), _) => {
            let message = format!("the HPA was able to successfully calculate a replica count from {metric}");
            report.set_condition(SCALING_ACTIVE, true, "ValidMetricFound", message);
        }
        (None, Some((reason, summary, error))) => {
            let message = format!("the HPA was unable to compute the replica count: {error}");
            report.set_condition(SCALING_ACTIVE, false, reason, message);
            let message = format!(
                "invalid metrics ({failure_count} invalid out of {}), first error is: {summary}: {error}",
                metrics.len()
            );
            report.record_warning("FailedComputeMetricsReplicas", message);
        }
        (None, None) => {}
    }
    demanded
}

#[cfg(test)]
mod tests;
