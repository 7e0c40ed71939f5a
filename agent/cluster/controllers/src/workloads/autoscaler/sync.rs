//! Scales the target of one autoscaler: reads its size and metrics, sets its size, and writes the status of the
//! autoscaler.

use std::{sync::Arc, time::Duration};

use api_client::{ApiClient, EventRecorder, ResourceApi};
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        autoscaling::v2::{
            HorizontalPodAutoscaler, HorizontalPodAutoscalerSpec, HorizontalPodAutoscalerStatus,
        },
        core::v1::Pod,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use resources::selectors::label_selector::Selector;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::{
    api_discovery::ApiDiscovery,
    error::AutoscalerError,
    metric_evaluation::{MetricEvaluator, select_metric},
    metrics_api::MetricsApi,
    replica_calculator::{ReplicaCalculator, Tolerance},
    scale_target::ScaleTarget,
    scaling_behavior::ScalingHistory,
    sync_report::{ABLE_TO_SCALE, SCALING_ACTIVE, SCALING_LIMITED, SyncReport},
};

const SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// A metric that changes by less than this part of its target is not written to the status, because each write wears
/// out the card.
const MIN_REPORTED_CHANGE: f64 = 0.05;

/// An autoscaler, and what happened to its target.
#[derive(Debug)]
pub(super) struct AutoscalerState {
    pub(super) object: Arc<HorizontalPodAutoscaler>,
    pub(super) is_due: bool,
    /// The last written status. The watch may not have delivered it yet.
    status: HorizontalPodAutoscalerStatus,
    /// The `usage_ratios` when the status was written.
    written_ratios: Vec<Option<f64>>,
    history: ScalingHistory,
    /// The target's selector when it was last read.
    pod_selector: String,
}

/// The pods that an autoscaler controls.
pub(super) struct ControlledPods {
    namespace: Option<String>,
    name: Option<String>,
    selector: Selector,
}

/// A change of the number of replicas, and its reason.
struct Rescale {
    replicas: i32,
    reason: String,
}

impl AutoscalerState {
    pub(super) fn new(object: Arc<HorizontalPodAutoscaler>) -> Self {
        Self {
            is_due: true,
            status: object.status.clone().unwrap_or_default(),
            object,
            written_ratios: Vec::new(),
            history: ScalingHistory::default(),
            pod_selector: String::new(),
        }
    }

    /// Replaces the object by a newer version. If its specification has changed, it is due immediately.
    pub(super) fn update_object(&mut self, object: Arc<HorizontalPodAutoscaler>) {
        self.is_due |= self.object.spec != object.spec;
        self.object = object;
    }

    /// Returns `None` until the target has been read once.
    pub(super) fn controlled_pods(&self) -> Option<ControlledPods> {
        let selector = Selector::parse(&self.pod_selector).ok().filter(|selector| !selector.is_empty())?;
        let metadata = &self.object.metadata;
        Some(ControlledPods { namespace: metadata.namespace.clone(), name: metadata.name.clone(), selector })
    }
}

/// What all autoscalers that are synced at the same time share.
pub(super) struct AutoscalerSync<'a> {
    pub(super) client: &'a ApiClient,
    pub(super) discovery: &'a ApiDiscovery,
    pub(super) events: &'a EventRecorder,
    pub(super) metrics: MetricsApi<'a>,
    pub(super) controlled_pods: Vec<ControlledPods>,
}

impl AutoscalerSync<'_> {
    /// Scales the target of an autoscaler, and writes the autoscaler's status and events.
    pub(super) async fn sync(&self, state: &mut AutoscalerState) {
        state.is_due = false;
        if timeout(SYNC_TIMEOUT, self.sync_status(state)).await.is_err() {
            tracing::warn!(autoscaler = state.object.metadata.name, "scaling timed out, will retry");
        }
    }

    async fn sync_status(&self, state: &mut AutoscalerState) {
        let autoscaler = Arc::clone(&state.object);
        let mut report = SyncReport::new(&autoscaler, state.status.clone(), Time(Timestamp::now()));
        let (namespace, spec) =
            (autoscaler.metadata.namespace.as_deref().unwrap_or_default(), &autoscaler.spec);
        match ScaleTarget::read(self.client, self.discovery, namespace, &spec.scale_target_ref).await {
            Ok(target) => {
                let message = "the HPA controller was able to get the target's current scale";
                report.set_condition(ABLE_TO_SCALE, true, "SucceededGetScale", message);
                state.pod_selector.clone_from(&target.selector);
                self.scale_target(&target, &mut state.history, &mut report).await;
            }
            Err(error) => {
                let message =
                    format!("the HPA controller was unable to get the target's current scale: {error}");
                report.set_condition(ABLE_TO_SCALE, false, "FailedGetScale", message);
                report.record_warning("FailedGetScale", error.to_string());
                report.status.current_metrics.clone_from(&state.status.current_metrics);
            }
        }
        self.write_status(state, report).await;
    }

    /// Determines the number of replicas that the target should have, and sets it.
    async fn scale_target(
        &self,
        target: &ScaleTarget,
        history: &mut ScalingHistory,
        report: &mut SyncReport<'_>,
    ) {
        history.record_initial_size(target.replicas, Instant::now());
        report.status.current_replicas = Some(target.replicas).filter(|replicas| *replicas > 0);
        if target.replicas == 0 {
            let message = "scaling is disabled since the replica count of the target is zero";
            report.set_condition(SCALING_ACTIVE, false, "ScalingDisabled", message);
            report.status.desired_replicas = 0;
            return;
        }
        let rescale = match rescale_into_range(&report.autoscaler.spec, target.replicas) {
            Some(rescale) => rescale,
            None => match self.rescale_by_metrics(target, history, report).await {
                Some(rescale) => rescale,
                None => return,
            },
        };
        let Rescale { replicas, reason } = rescale;
        if replicas != target.replicas
            && let Err(error) = target.set_replicas(self.client, replicas).await
        {
            let message = format!("the HPA controller was unable to update the target scale: {error}");
            report.set_condition(ABLE_TO_SCALE, false, "FailedUpdateScale", message);
            let message = format!("New size: {replicas}; reason: {reason}; error: {error}");
            return report.record_warning("FailedRescale", message);
        }
        report.status.desired_replicas = replicas;
        if replicas != target.replicas {
            history.record_change(replicas - target.replicas, Instant::now());
            report.record_rescale(replicas, &reason);
        }
    }

    /// Returns `None` if metrics are missing.
    async fn rescale_by_metrics(
        &self,
        target: &ScaleTarget,
        history: &mut ScalingHistory,
        report: &mut SyncReport<'_>,
    ) -> Option<Rescale> {
        let autoscaler = report.autoscaler;
        let pods = self.list_target_pods(target, report).await?;
        let evaluator = MetricEvaluator {
            metrics: &self.metrics,
            namespace: autoscaler.metadata.namespace.as_deref().unwrap_or_default(),
            pod_selector: &target.selector,
            calculator: ReplicaCalculator {
                pods: &pods,
                replicas: target.replicas,
                status_replicas: target.status_replicas,
                tolerance: Tolerance::from_behavior(autoscaler.spec.behavior.as_ref()),
            },
        };
        let metrics = autoscaler.spec.metrics.as_deref().unwrap_or_default();
        let mut results = Vec::new();
        for metric in metrics {
            results.push(evaluator.evaluate(metric).await);
        }
        let demanded = select_metric(metrics, results, target.replicas, report)?;
        let limited =
            history.limit_replicas(&autoscaler.spec, target.replicas, demanded.replicas, Instant::now());
        let (reason, message) = limited.stabilization;
        report.set_condition(ABLE_TO_SCALE, true, reason, message);
        let (reason, message) = limited.limit;
        report.set_condition(SCALING_LIMITED, limited.is_limited, reason, message);
        let reason = if demanded.replicas > target.replicas {
            format!("{} above target", demanded.metric)
        } else {
            "All metrics below target".to_owned()
        };
        Some(Rescale { replicas: limited.replicas, reason })
    }

    /// Returns the target's pods, unless it is unclear which they are, or another autoscaler controls some of them.
    async fn list_target_pods(&self, target: &ScaleTarget, report: &mut SyncReport<'_>) -> Option<Vec<Pod>> {
        if target.selector.is_empty() {
            report.record_warning("SelectorRequired", "selector is required".to_owned());
            let message = "the HPA target's scale is missing a selector";
            report.set_condition(SCALING_ACTIVE, false, "InvalidSelector", message);
            return None;
        }
        let metadata = &report.autoscaler.metadata;
        let pods =
            match target.list_pods(self.client, metadata.namespace.as_deref().unwrap_or_default()).await {
                Ok(pods) => pods,
                Err(error) => {
                    report.record_warning("FailedComputeMetricsReplicas", error.to_string());
                    return None;
                }
            };
        let labels: Vec<Option<Value>> =
            pods.iter().map(|pod| serde_json::to_value(&pod.metadata.labels).ok()).collect();
        let other = self.controlled_pods.iter().find(|other| {
            other.namespace == metadata.namespace
                && other.name != metadata.name
                && labels.iter().any(|labels| other.selector.matches(labels.as_ref()))
        });
        if let Some(other) = other {
            let full_name = |name: &Option<String>| {
                let [namespace, name] =
                    [&metadata.namespace, name].map(|part| part.as_deref().unwrap_or_default());
                format!("{namespace}/{name}")
            };
            let message = format!(
                "pods by selector {} are controlled by more than one HPA (e.g. [{} {}])",
                target.selector,
                full_name(&metadata.name),
                full_name(&other.name)
            );
            report.record_warning("AmbiguousSelector", message.clone());
            report.set_condition(SCALING_ACTIVE, false, "AmbiguousSelector", message);
            return None;
        }
        Some(pods)
    }

    async fn write_status(&self, state: &mut AutoscalerState, mut report: SyncReport<'_>) {
        if has_reportable_change(state, &report) {
            let metadata = &report.autoscaler.metadata;
            let autoscalers = ResourceApi::<HorizontalPodAutoscaler>::namespaced(
                self.client.clone(),
                metadata.namespace.as_deref().unwrap_or_default(),
            );
            let mut object = report.autoscaler.clone();
            // Only this controller writes the status, so changes of other fields are no conflict.
            object.metadata.resource_version = None;
            object.status = Some(report.status.clone());
            match autoscalers.replace_status(metadata.name.as_deref().unwrap_or_default(), &object).await {
                Ok(_) => {
                    state.status = report.status.clone();
                    state.written_ratios.clone_from(&report.usage_ratios);
                }
                // The autoscaler was deleted.
                Err(error) if matches!(error.status_code(), Some(404 | 409)) => {}
                Err(error) => {
                    report.record_warning("FailedUpdateStatus", AutoscalerError::from(error).to_string());
                }
            }
        }
        report.events.into_iter().for_each(|event| self.events.record(event));
    }
}

/// Returns the change for a number of replicas that is outside of the autoscaler's range.
fn rescale_into_range(spec: &HorizontalPodAutoscalerSpec, current: i32) -> Option<Rescale> {
    let min_replicas = spec.min_replicas.unwrap_or(1);
    let (replicas, reason) = if current > spec.max_replicas {
        (spec.max_replicas, "Current number of replicas above Spec.MaxReplicas")
    } else if current < min_replicas {
        (min_replicas, "Current number of replicas below Spec.MinReplicas")
    } else {
        return None;
    };
    Some(Rescale { replicas, reason: reason.to_owned() })
}

/// Whether the status differs from the written one by more than small changes of metrics.
fn has_reportable_change(state: &AutoscalerState, report: &SyncReport<'_>) -> bool {
    let without_metrics = |status: &HorizontalPodAutoscalerStatus| HorizontalPodAutoscalerStatus {
        current_metrics: None,
        ..status.clone()
    };
    let is_similar = |(old, new): (&Option<f64>, &Option<f64>)| match (old, new) {
        (Some(old), Some(new)) => (old - new).abs() < MIN_REPORTED_CHANGE,
        (old, new) => old.is_none() && new.is_none(),
    };
    let has_similar_metrics = state.written_ratios.len() == report.usage_ratios.len()
        && state.written_ratios.iter().zip(&report.usage_ratios).all(is_similar);
    !has_similar_metrics || without_metrics(&state.status) != without_metrics(&report.status)
}
