//! Serves `/metrics` in Prometheus' text format, with upstream's metric names.

mod requests;

pub use requests::ClientCertificateExpiry;
pub(super) use requests::TerminatedRequest;

use std::collections::BTreeMap;

use axum::body::Body;
use http::{HeaderValue, Request, Response, header};
use parking_lot::Mutex;
use procfs::process::Process;
use prometheus_text::{MetricDescriptor, MetricsText, format_labels};
use requests::RequestMetrics;

use super::forwarding::aggregated_apis::is_unavailable;
use crate::config::ApiServerConfig;
use crate::object::str_at;
use crate::storage::{APISERVICE_GROUP, APISERVICE_PLURAL, ObjectStorage, storage_prefix};

/// Marks a scrape that was sent to a node that does not lead. The listener adds it to the request's extensions. The
/// response has no counters, because the scraper would add them to those that it reads from the leader.
#[derive(Clone, Copy, Debug)]
pub struct ForwardedScrape;

type AppendMetrics = Box<dyn Fn(&mut MetricsText) + Send + Sync>;

/// The metrics of the API server, and of the components that run next to it on the leader.
#[derive(Default)]
pub(crate) struct ApiServerMetrics {
    pub(super) requests: RequestMetrics,
    append_component_metrics: Mutex<Option<AppendMetrics>>,
}

impl ApiServerMetrics {
    pub fn set_component_metrics(&self, append: AppendMetrics) {
        *self.append_component_metrics.lock() = Some(append);
    }

    /// Answers `/metrics`.
    pub(super) fn response(
        &self,
        request: &Request<Body>,
        config: &ApiServerConfig,
        storage: &ObjectStorage,
    ) -> Response<Body> {
        let mut text = MetricsText::default();
        let version = [("git_version", config.git_version.as_str()), ("major", "1"), ("minor", "36")];
        text.append_metric(
            MetricDescriptor::gauge("kubernetes_build_info", "The version of Kubernetes."),
            [(format_labels(&version), 1.0)],
        );
        if request.extensions().get::<ForwardedScrape>().is_none() {
            self.requests.append_to(&mut text);
            append_object_counts(&mut text, storage);
            append_api_service_availability(&mut text, storage);
            append_process_metrics(&mut text);
            append_audit_metrics(&mut text, config);
            let components = self.append_component_metrics.lock();
            if let Some(append) = components.as_ref() {
                append(&mut text);
            }
        }
        let mut response = Response::new(Body::from(text.into_string()));
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static(MetricsText::CONTENT_TYPE));
        response
    }
}

fn append_object_counts(text: &mut MetricsText, storage: &ObjectStorage) {
    let mut counts = BTreeMap::new();
    for kind in storage.served_kinds().iter().filter(|kind| !kind.computed) {
        // Some objects are served by several kinds, such as Events in two API groups. They are counted once, under
        // the name of the kind that is listed first.
        counts.entry(storage_prefix(kind, None)).or_insert_with_key(|prefix| {
            // A page of one object, because Secrets are decrypted when they are read.
            let page = storage.store_for_kind(kind).list(prefix, None, 1);
            (
                format_labels(&[("resource", &kind.group_resource())]),
                (page.records.len() + page.remaining) as f64,
            )
        });
    }
    let metric = MetricDescriptor::gauge("apiserver_storage_objects", "Number of stored objects.");
    text.append_metric(metric, counts.into_values());
}

fn append_api_service_availability(text: &mut MetricsText, storage: &ObjectStorage) {
    let apis = storage.list_objects(APISERVICE_GROUP, APISERVICE_PLURAL, "");
    let samples = apis.iter().filter(|api| api["spec"]["service"].is_object()).map(|api| {
        (format_labels(&[("name", str_at(api, "/metadata/name"))]), f64::from(is_unavailable(api)))
    });
    let help = "1 while the server of an APIService is unavailable.";
    text.append_metric(MetricDescriptor::gauge("aggregator_unavailable_apiservice", help), samples);
}

fn append_audit_metrics(text: &mut MetricsText, config: &ApiServerConfig) {
    let Some(audit) = &config.audit else { return };
    let (written_events, lost_events) = audit.event_counts();
    let metric = MetricDescriptor::counter("apiserver_audit_event_total", "Audit events.");
    text.append_value(metric, written_events as f64);
    text.append_metric(
        MetricDescriptor::counter("apiserver_audit_error_total", "Audit events that could not be written."),
        [(format_labels(&[("plugin", "log")]), lost_events as f64)],
    );
}

/// Appends what `/proc` reports about this process.
fn append_process_metrics(text: &mut MetricsText) {
    let Ok(process) = Process::myself() else { return };
    let gauge = MetricDescriptor::gauge;
    if let Ok(stat) = process.stat() {
        let seconds = |ticks: u64| ticks as f64 / procfs::ticks_per_second() as f64;
        let metric = MetricDescriptor::counter("process_cpu_seconds_total", "CPU time in seconds.");
        text.append_value(metric, seconds(stat.utime.saturating_add(stat.stime)));
        let resident_bytes = stat.rss.saturating_mul(procfs::page_size());
        text.append_value(gauge("process_resident_memory_bytes", "Resident memory."), resident_bytes as f64);
        text.append_value(gauge("process_virtual_memory_bytes", "Virtual memory."), stat.vsize as f64);
    }
    if let Ok(count) = process.fd_count() {
        text.append_value(gauge("process_open_fds", "Number of open file descriptors."), count as f64);
    }
}
