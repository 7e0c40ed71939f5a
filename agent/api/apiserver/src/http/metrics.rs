//! Serves `/metrics` in Prometheus' text format, with upstream's metric names.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use axum::body::Body;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use resources::CowStr;

use super::route::Route;
use crate::config::ApiServerConfig;
use crate::request::QueryParams;
use crate::storage::{ObjectStorage, storage_prefix};

/// Upper bounds of the histogram of request durations in seconds, the same as upstream's.
const DURATION_BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
    20.0, 30.0, 45.0, 60.0,
];
/// Maximum number of label combinations. Clients influence the labels, and could fill the memory without this
/// limit. Further requests are counted without labels.
const MAX_SERIES: usize = 4096;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct RequestLabels {
    verb: &'static str,
    group: CowStr,
    version: CowStr,
    resource: CowStr,
    subresource: &'static str,
    scope: &'static str,
}

#[derive(Default)]
struct RequestSeries {
    codes: BTreeMap<u16, u64>,
    buckets: [u64; DURATION_BUCKETS.len()],
    count: u64,
    sum: f64,
}

#[derive(Default)]
struct RequestCounts {
    series: BTreeMap<RequestLabels, RequestSeries>,
    read_only_in_flight: u64,
    mutating_in_flight: u64,
}

#[derive(Default)]
pub(super) struct RequestMetrics(Mutex<RequestCounts>);

/// A request in progress. Dropping it decreases the number of requests in flight.
pub(super) struct InFlightRequest<'a> {
    metrics: &'a RequestMetrics,
    labels: RequestLabels,
    started_at: Instant,
}

impl RequestMetrics {
    pub fn start_request(&self, request: &Request<Body>, route: &Route) -> InFlightRequest<'_> {
        let labels = request_labels(request, route);
        let mut counts = self.lock();
        *counts.in_flight_count(labels.verb) += 1;
        drop(counts);
        InFlightRequest { metrics: self, labels, started_at: Instant::now() }
    }

    fn lock(&self) -> MutexGuard<'_, RequestCounts> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl RequestCounts {
    fn in_flight_count(&mut self, verb: &str) -> &mut u64 {
        let is_read = ["GET", "LIST", "WATCH"].contains(&verb);
        if is_read { &mut self.read_only_in_flight } else { &mut self.mutating_in_flight }
    }
}

impl InFlightRequest<'_> {
    /// Records the response when its headers are ready; the body may still follow.
    pub fn record_response(self, code: StatusCode) {
        let seconds = self.started_at.elapsed().as_secs_f64();
        let mut counts = self.metrics.lock();
        let is_full = counts.series.len() >= MAX_SERIES && !counts.series.contains_key(&self.labels);
        let labels = if is_full { RequestLabels::default() } else { self.labels.clone() };
        let series = counts.series.entry(labels).or_default();
        *series.codes.entry(code.as_u16()).or_default() += 1;
        // The client chooses how long a watch lasts, so its duration says nothing about the server.
        if self.labels.verb != "WATCH" {
            series.count += 1;
            series.sum += seconds;
            for (bucket, bound) in series.buckets.iter_mut().zip(DURATION_BUCKETS) {
                *bucket += u64::from(seconds <= bound);
            }
        }
    }
}

impl Drop for InFlightRequest<'_> {
    fn drop(&mut self) {
        let mut counts = self.metrics.lock();
        let inflight = counts.in_flight_count(self.labels.verb);
        *inflight = inflight.saturating_sub(1);
    }
}

fn request_labels(request: &Request<Body>, route: &Route) -> RequestLabels {
    let with_verb = |verb| RequestLabels { verb, ..RequestLabels::default() };
    let method = match *request.method() {
        Method::GET | Method::HEAD => "GET",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::PATCH => "PATCH",
        Method::DELETE => "DELETE",
        _ => "other",
    };
    let Route::Resource(target) = route else { return with_verb(method) };
    let has_name = target.name.is_some();
    let is_watch = || QueryParams::from_uri(request.uri()).is_ok_and(|query| query.get_bool("watch"));
    let verb = match method {
        "GET" if is_watch() => "WATCH",
        "GET" if !has_name => "LIST",
        "DELETE" if !has_name => "DELETECOLLECTION",
        method => method,
    };
    let scope = if has_name {
        "resource"
    } else if target.namespace.is_some() {
        "namespace"
    } else {
        "cluster"
    };
    let mut known_subresources = target.kind.subresources.iter().map(|s| s.path_segment());
    RequestLabels {
        verb,
        group: target.kind.group.clone(),
        version: target.kind.version.clone(),
        resource: target.kind.plural.clone(),
        subresource: known_subresources.find(|name| *name == target.subresource()).unwrap_or_default(),
        scope,
    }
}

impl RequestLabels {
    fn to_prometheus_labels(&self) -> String {
        format!(
            "component=\"apiserver\",group=\"{}\",resource=\"{}\",scope=\"{}\",subresource=\"{}\",verb=\"{}\",version=\"{}\"",
            self.group, self.resource, self.scope, self.subresource, self.verb, self.version
        )
    }
}

impl RequestMetrics {
    /// Answers `/metrics`.
    pub fn response(&self, config: &ApiServerConfig, storage: &ObjectStorage) -> Response<Body> {
        let mut out = self.lock().to_prometheus_text();
        write_metric_header(
            &mut out,
            "apiserver_storage_objects",
            "gauge",
            "Number of stored objects at the time of last check.",
        );
        let counts: BTreeMap<String, (String, usize)> = resources::builtin_kinds()
            .iter()
            .map(|kind| {
                let prefix = storage_prefix(kind, None);
                // A page of one object, because Secrets are decrypted when they are read.
                let page = storage.store_for_kind(kind).list(&prefix, None, 1);
                let count = page.records.len() + page.remaining;
                // Some objects are served by two kinds, such as Events in two API groups. They are counted
                // once, under the name of the kind that is listed first.
                (prefix, (kind.group_resource(), count))
            })
            .rev()
            .collect();
        for (name, count) in counts.values() {
            let _ = writeln!(out, "apiserver_storage_objects{{resource=\"{name}\"}} {count}");
        }
        let version = &config.git_version;
        write_metric_header(&mut out, "kubernetes_build_info", "gauge", "Version of this server.");
        let _ =
            writeln!(out, "kubernetes_build_info{{git_version=\"{version}\",major=\"1\",minor=\"36\"}} 1");
        write_process_metrics(&mut out);
        if let Some(audit) = &config.audit {
            let (written_events, lost_events) = audit.event_counts();
            write_metric_header(&mut out, "apiserver_audit_event_total", "counter", "Audit events.");
            let _ = writeln!(out, "apiserver_audit_event_total {written_events}");
            write_metric_header(
                &mut out,
                "apiserver_audit_error_total",
                "counter",
                "Audit events that could not be written.",
            );
            let _ = writeln!(out, "apiserver_audit_error_total{{plugin=\"log\"}} {lost_events}");
        }
        let mut response = Response::new(Body::from(out));
        let value = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
        response.headers_mut().insert(header::CONTENT_TYPE, value);
        response
    }
}

impl RequestCounts {
    fn to_prometheus_text(&self) -> String {
        let mut out = String::new();
        write_metric_header(
            &mut out,
            "apiserver_current_inflight_requests",
            "gauge",
            "Requests in progress, by kind.",
        );
        for (kind, count) in [("mutating", self.mutating_in_flight), ("readOnly", self.read_only_in_flight)] {
            let _ = writeln!(out, "apiserver_current_inflight_requests{{request_kind=\"{kind}\"}} {count}");
        }
        write_metric_header(
            &mut out,
            "apiserver_request_total",
            "counter",
            "Requests by verb, resource and response code.",
        );
        for (labels, series) in &self.series {
            for (code, count) in &series.codes {
                let _ = writeln!(
                    out,
                    "apiserver_request_total{{code=\"{code}\",{}}} {count}",
                    labels.to_prometheus_labels()
                );
            }
        }
        let name = "apiserver_request_duration_seconds";
        write_metric_header(&mut out, name, "histogram", "Time until the response starts, in seconds.");
        for (labels, series) in self.series.iter().filter(|(_, series)| series.count > 0) {
            let (labels, count) = (labels.to_prometheus_labels(), series.count);
            for (bound, bucket) in DURATION_BUCKETS.iter().zip(series.buckets) {
                let _ = writeln!(out, "{name}_bucket{{{labels},le=\"{bound}\"}} {bucket}");
            }
            let _ = writeln!(out, "{name}_bucket{{{labels},le=\"+Inf\"}} {count}");
            let _ = writeln!(out, "{name}_sum{{{labels}}} {}\n{name}_count{{{labels}}} {count}", series.sum);
        }
        out
    }
}

fn write_metric_header(out: &mut String, name: &str, kind: &str, help: &str) {
    let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {kind}");
}

/// Writes metrics of this process from /proc.
fn write_process_metrics(out: &mut String) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let bytes = |field: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        line.and_then(|line| line.trim_matches([':', ' ', '\t', 'k', 'B']).parse::<u64>().ok())
            .map(|kib| kib * 1024)
    };
    for (name, field) in
        [("process_resident_memory_bytes", "VmRSS"), ("process_virtual_memory_bytes", "VmSize")]
    {
        if let Some(bytes) = bytes(field) {
            write_metric_header(out, name, "gauge", "Memory size in bytes.");
            let _ = writeln!(out, "{name} {bytes}");
        }
    }
    if let Ok(descriptors) = std::fs::read_dir("/proc/self/fd") {
        write_metric_header(out, "process_open_fds", "gauge", "Number of open file descriptors.");
        let _ = writeln!(out, "process_open_fds {}", descriptors.count());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::route::parse_route;

    fn count_request(metrics: &RequestMetrics, method: Method, path: &str) {
        let request = Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
        let find = |group: &str, version: &str, plural: &str| {
            resources::find_builtin_by_resource(group, version, plural).cloned()
        };
        metrics
            .start_request(&request, &parse_route(request.uri().path(), &find))
            .record_response(StatusCode::OK);
    }

    #[test]
    fn requests_are_counted_by_labels() {
        let metrics = RequestMetrics::default();
        count_request(&metrics, Method::GET, "/api/v1/namespaces/default/pods");
        count_request(&metrics, Method::GET, "/api/v1/namespaces/default/pods");
        count_request(&metrics, Method::GET, "/api/v1/pods?watch=true");
        count_request(&metrics, Method::PUT, "/apis/apps/v1/namespaces/d/deployments/x/made-up");
        let text = metrics.lock().to_prometheus_text();
        let pods = "component=\"apiserver\",group=\"\",resource=\"pods\",scope=\"namespace\",subresource=\"\",verb=\"LIST\",version=\"v1\"";
        assert!(text.contains(&format!("apiserver_request_total{{code=\"200\",{pods}}} 2\n")), "{text}");
        assert!(text.contains(&format!("apiserver_request_duration_seconds_count{{{pods}}} 2\n")), "{text}");
        assert!(text.contains("verb=\"WATCH\"") && !text.contains("made-up"), "{text}");
        assert!(text.contains("request_kind=\"readOnly\"} 0\n"), "{text}");
    }
}
