//! Reads metrics from the APIs `metrics.k8s.io`, `custom.metrics.k8s.io` and `external.metrics.k8s.io`. An add-on such as
//! Prometheus Adapter or KEDA can register the last two.

use std::collections::{BTreeMap, BTreeSet};

use api_client::ApiClient;
use k8s_openapi::{
    api::{
        autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier},
        core::v1::{ObjectReference, Pod},
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{LabelSelector, ObjectMeta, Time},
    },
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use resources::selectors::label_selector::Selector;
use resources::values::quantity::ResourceQuantity;
use serde::{Deserialize, de::DeserializeOwned};
use tokio::sync::OnceCell;

use super::{
    api_discovery::ApiDiscovery,
    error::AutoscalerError,
    replica_calculator::{PodMetric, PodMetrics},
};
use crate::framework::discovery::get_json;

const CUSTOM_METRICS_GROUP: &str = "custom.metrics.k8s.io";
const EXTERNAL_METRICS_GROUP: &str = "external.metrics.k8s.io";
/// The time over which a custom metric is measured, unless the API reports it.
const DEFAULT_CUSTOM_METRIC_WINDOW: std::time::Duration = std::time::Duration::from_secs(60);

#[derive(Deserialize)]
struct MetricsList<T> {
    items: Vec<T>,
}

/// A `PodMetrics` object.
#[derive(Deserialize)]
struct MeasuredPod {
    metadata: ObjectMeta,
    timestamp: Time,
    window: String,
    containers: Vec<MeasuredContainer>,
}

#[derive(Deserialize)]
struct MeasuredContainer {
    name: String,
    usage: BTreeMap<String, Quantity>,
}

/// A `MetricValue` of the custom metrics API.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CustomMetric {
    described_object: ObjectReference,
    timestamp: Time,
    value: Quantity,
}

/// An `ExternalMetricValue`.
#[derive(Deserialize)]
struct ExternalMetric {
    value: Quantity,
}

type MeasuredPodsResult = Result<Vec<MeasuredPod>, AutoscalerError>;

/// Reads metrics at one moment. All autoscalers of a namespace share one request for the resource usage of its pods.
pub(super) struct MetricsApi<'a> {
    client: &'a ApiClient,
    discovery: &'a ApiDiscovery,
    measured_pods: BTreeMap<String, OnceCell<MeasuredPodsResult>>,
}

impl<'a> MetricsApi<'a> {
    pub(super) fn new(
        client: &'a ApiClient,
        discovery: &'a ApiDiscovery,
        namespaces: impl Iterator<Item = String>,
    ) -> Self {
        let measured_pods = namespaces.map(|name| (name, OnceCell::new())).collect();
        Self { client, discovery, measured_pods }
    }

    /// Returns how much of a resource pods use: the container with this name, or all containers.
    pub(super) async fn pod_usage(
        &self,
        namespace: &str,
        pods: &[Pod],
        resource: &str,
        container: Option<&str>,
    ) -> Result<PodMetrics, AutoscalerError> {
        let names: BTreeSet<&str> = pods.iter().filter_map(|pod| pod.metadata.name.as_deref()).collect();
        let Some(cell) = self.measured_pods.get(namespace) else {
            return Err(AutoscalerError::NoMetrics("resource"));
        };
        let path = format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods");
        let read = || async {
            let list = get_json::<MetricsList<MeasuredPod>>(self.client, &path).await;
            list.map(|list| list.items).map_err(|error| {
                AutoscalerError::from(error).during("unable to fetch metrics from resource metrics API")
            })
        };
        let measured_pods = cell.get_or_init(read).await.as_ref().map_err(AutoscalerError::clone)?;
        let mut measured_pods = measured_pods
            .iter()
            .filter(|pod| pod.metadata.name.as_deref().is_some_and(|name| names.contains(name)))
            .peekable();
        if measured_pods.peek().is_none() {
            return Err(AutoscalerError::NoMetrics("resource"));
        }
        Ok(measured_pods.filter_map(|pod| pod.usage(resource, container)).collect())
    }

    /// Returns a custom metric of the pods that a selector matches.
    pub(super) async fn pods_metric(
        &self,
        namespace: &str,
        pod_selector: &str,
        metric: &MetricIdentifier,
    ) -> Result<PodMetrics, AutoscalerError> {
        let path = format!("namespaces/{namespace}/pods/*/{}", metric.name);
        let metrics = self.custom_metrics(&path, pod_selector, metric.selector.as_ref()).await?;
        let pod_metric = |metric: CustomMetric| {
            let (value, time) = (milli_value(&metric.value), metric.timestamp.0);
            let pod_metric = PodMetric { value, time, window: DEFAULT_CUSTOM_METRIC_WINDOW };
            (metric.described_object.name.unwrap_or_default(), pod_metric)
        };
        Ok(metrics.into_iter().map(pod_metric).collect())
    }

    /// Returns a custom metric of an object, in thousandths.
    pub(super) async fn object_metric(
        &self,
        namespace: &str,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<i64, AutoscalerError> {
        let resource = self.discovery.find_resource(object).await?;
        let path = if resource.kind == "Namespace" {
            format!("namespaces/{namespace}/metrics/{}", metric.name)
        } else {
            let separator = if resource.group.is_empty() { "" } else { "." };
            let resource_name = format!("{}{separator}{}", resource.plural, resource.group);
            format!("namespaces/{namespace}/{resource_name}/{}/{}", object.name, metric.name)
        };
        let metrics = self.custom_metrics(&path, "", metric.selector.as_ref()).await;
        let metrics = metrics.inspect_err(|_| self.discovery.forget_resource(object))?;
        let first_metric = metrics.first().ok_or(AutoscalerError::NoMetrics("custom"))?;
        Ok(milli_value(&first_metric.value))
    }

    /// Returns the sum of the values of an external metric, in thousandths.
    pub(super) async fn external_metric(
        &self,
        namespace: &str,
        metric: &MetricIdentifier,
    ) -> Result<i64, AutoscalerError> {
        let version = self.discovery.metrics_version("external", EXTERNAL_METRICS_GROUP).await?;
        let path = format!("/apis/{EXTERNAL_METRICS_GROUP}/{version}/namespaces/{namespace}/{}", metric.name);
        let selector = selector_text(metric.selector.as_ref());
        let metrics = self.list_metrics::<ExternalMetric>("external", &path, &selector).await;
        let metrics =
            metrics.inspect_err(|_| self.discovery.forget_metrics_version(EXTERNAL_METRICS_GROUP))?;
        Ok(metrics.iter().map(|metric| milli_value(&metric.value)).fold(0, i64::saturating_add))
    }

    async fn custom_metrics(
        &self,
        path: &str,
        object_selector: &str,
        metric_selector: Option<&LabelSelector>,
    ) -> Result<Vec<CustomMetric>, AutoscalerError> {
        let version = self.discovery.metrics_version("custom", CUSTOM_METRICS_GROUP).await?;
        let mut path = format!("/apis/{CUSTOM_METRICS_GROUP}/{version}/{path}");
        if metric_selector.is_some() {
            path += &format!("?metricLabelSelector={}", encode_query_value(&selector_text(metric_selector)));
        }
        let metrics = self.list_metrics("custom", &path, object_selector).await;
        metrics.inspect_err(|_| self.discovery.forget_metrics_version(CUSTOM_METRICS_GROUP))
    }

    async fn list_metrics<T: DeserializeOwned>(
        &self,
        api: &'static str,
        path: &str,
        label_selector: &str,
    ) -> Result<Vec<T>, AutoscalerError> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let path = format!("{path}{separator}labelSelector={}", encode_query_value(label_selector));
        let metrics = get_json::<MetricsList<T>>(self.client, &path).await.map_err(|error| {
            AutoscalerError::from(error).during(format!("unable to fetch metrics from {api} metrics API"))
        })?;
        if metrics.items.is_empty() {
            return Err(AutoscalerError::NoMetrics(api));
        }
        Ok(metrics.items)
    }
}

impl MeasuredPod {
    /// Returns the name of the pod and its usage of a resource. Returns `None` if it was not measured for each container.
    fn usage(&self, resource: &str, container: Option<&str>) -> Option<(String, PodMetric)> {
        let containers = || self.containers.iter().filter(|c| container.is_none_or(|name| name == c.name));
        containers().next()?;
        let values = containers().map(|container| container.usage.get(resource).map(milli_value));
        let value = values.sum::<Option<i64>>()?;
        let window = self.window.parse::<kube_core::Duration>().ok()?.into();
        Some((self.metadata.name.clone()?, PodMetric { value, time: self.timestamp.0, window }))
    }
}

/// Returns the thousandths of a quantity. An invalid one counts as 0.
pub(super) fn milli_value(quantity: &Quantity) -> i64 {
    ResourceQuantity::parse(&quantity.0).map_or(0, |quantity| quantity.milli_value())
}

/// Returns the text form of a selector. A missing selector selects everything.
pub(super) fn selector_text(selector: Option<&LabelSelector>) -> String {
    let selector = selector.and_then(|selector| serde_json::to_value(selector).ok());
    let selector = selector.and_then(|selector| Selector::from_label_selector(&selector).ok());
    selector.map(|selector| selector.to_string()).unwrap_or_default()
}

fn encode_query_value(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(text, ESCAPED).to_string()
}
