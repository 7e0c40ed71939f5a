//! Counts requests and measures their duration.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

use axum::body::Body;
use http::{Method, Request, Response};
use parking_lot::Mutex;
use prometheus_text::{Histogram, MetricDescriptor, MetricsText, format_labels};
use resources::CowStr;

use crate::http::route::Route;
use crate::request::QueryParams;

/// Upper bounds of the histogram of request durations in seconds, the same as upstream's.
const DURATION_BUCKETS: [f64; 23] = [
    0.005, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0,
    20.0, 30.0, 45.0, 60.0,
];
/// Those of upstream's bounds that kube-prometheus-stack does not drop. Its rules select 1, 5 and 30 seconds.
const SLI_DURATION_BUCKETS: [f64; 7] = [0.05, 0.1, 1.0, 5.0, 10.0, 30.0, 60.0];
/// Upper bounds of the remaining lifetime of client certificates in seconds, the same as upstream's.
const CERTIFICATE_LIFETIME_BUCKETS: [f64; 14] = [
    0.0,
    1800.0,
    3600.0,
    7200.0,
    21_600.0,
    43_200.0,
    86_400.0,
    172_800.0,
    345_600.0,
    604_800.0,
    2_592_000.0,
    7_776_000.0,
    15_552_000.0,
    31_104_000.0,
];
/// Maximum number of label combinations. Clients influence the labels, and could fill the memory without this
/// limit. Further requests are counted without labels.
const MAX_SERIES: usize = 4096;

/// When the client's certificate expires. The listener adds it to the request's extensions.
#[derive(Clone, Copy, Debug)]
pub struct ClientCertificateExpiry(pub SystemTime);

/// Marks the response to a request that this server has ended because of one of its time limits.
#[derive(Clone, Copy)]
pub(in crate::http) struct TerminatedRequest;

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
    terminations: BTreeMap<u16, u64>,
    /// `None` for watches: the client chooses how long they last.
    durations: Option<RequestDurations>,
}

struct RequestDurations {
    total: Histogram,
    without_webhooks: Histogram,
}

struct RequestCounts {
    /// The Raft term in which the requests were counted.
    term: u64,
    series: BTreeMap<RequestLabels, RequestSeries>,
    certificate_lifetimes: Histogram,
    read_only_in_flight: u64,
    mutating_in_flight: u64,
}

#[derive(Default)]
pub(in crate::http) struct RequestMetrics(Mutex<RequestCounts>);

/// A request in progress. Dropping it decreases the number of requests in flight.
pub(in crate::http) struct InFlightRequest<'a> {
    metrics: &'a RequestMetrics,
    labels: RequestLabels,
    certificate_expiry: Option<ClientCertificateExpiry>,
    started_at: Instant,
}

impl RequestMetrics {
    pub fn start_request(&self, request: &Request<Body>, route: &Route) -> InFlightRequest<'_> {
        let labels = request_labels(request, route);
        *self.0.lock().in_flight_count(labels.verb) += 1;
        let certificate_expiry = request.extensions().get().copied();
        InFlightRequest { metrics: self, labels, certificate_expiry, started_at: Instant::now() }
    }

    /// Begins at zero in each new term. A scraper of the Service `kubernetes` would otherwise take the requests of this
    /// node's earlier terms for new ones.
    pub fn enter_term(&self, term: u64) {
        let mut counts = self.0.lock();
        if term > counts.term {
            counts.term = term;
            counts.series.clear();
            counts.certificate_lifetimes = Histogram::new(&CERTIFICATE_LIFETIME_BUCKETS);
        }
    }

    pub fn append_to(&self, text: &mut MetricsText) {
        let counts = self.0.lock();
        counts.append_counters(text);
        counts.append_histograms(text);
    }
}

impl Default for RequestCounts {
    fn default() -> Self {
        Self {
            term: 0,
            series: BTreeMap::new(),
            certificate_lifetimes: Histogram::new(&CERTIFICATE_LIFETIME_BUCKETS),
            read_only_in_flight: 0,
            mutating_in_flight: 0,
        }
    }
}

impl RequestCounts {
    fn in_flight_count(&mut self, verb: &str) -> &mut u64 {
        let is_read = ["GET", "LIST", "WATCH"].contains(&verb);
        if is_read { &mut self.read_only_in_flight } else { &mut self.mutating_in_flight }
    }

    fn append_counters(&self, text: &mut MetricsText) {
        let in_flight = [("mutating", self.mutating_in_flight), ("readOnly", self.read_only_in_flight)];
        text.append_metric(
            MetricDescriptor::gauge("apiserver_current_inflight_requests", "Requests in progress, by kind."),
            in_flight.map(|(kind, count)| (format_labels(&[("request_kind", kind)]), count as f64)),
        );
        let help = "Requests by verb, resource and response code.";
        let samples = self.series.iter().flat_map(|(labels, series)| labels.samples_by_code(&series.codes));
        text.append_metric(MetricDescriptor::counter("apiserver_request_total", help), samples);
        let help = "Requests that the server ended because of one of its time limits.";
        let samples =
            self.series.iter().flat_map(|(labels, series)| labels.samples_by_code(&series.terminations));
        text.append_metric(MetricDescriptor::counter("apiserver_request_terminations_total", help), samples);
    }

    fn append_histograms(&self, text: &mut MetricsText) {
        let durations = || {
            self.series
                .iter()
                .filter_map(|(labels, series)| Some((labels.format(), series.durations.as_ref()?)))
        };
        text.append_histograms(
            "apiserver_request_duration_seconds",
            "Time until the response starts, in seconds.",
            durations().map(|(labels, durations)| (labels, &durations.total)),
        );
        text.append_histograms(
            "apiserver_request_sli_duration_seconds",
            "Time until the response starts, without admission webhooks, in seconds.",
            durations().map(|(labels, durations)| (labels, &durations.without_webhooks)),
        );
        text.append_histogram(
            "apiserver_client_certificate_expiration_seconds",
            "Remaining lifetime of the client certificate of each request.",
            &self.certificate_lifetimes,
        );
    }
}

impl InFlightRequest<'_> {
    /// Records the response when its headers are ready; the body may still follow.
    pub fn record_response(self, response: &Response<Body>, webhook_time: Duration) {
        let (duration, code) = (self.started_at.elapsed(), response.status().as_u16());
        let mut counts = self.metrics.0.lock();
        if let Some(ClientCertificateExpiry(expiry)) = self.certificate_expiry {
            counts
                .certificate_lifetimes
                .observe(expiry.duration_since(SystemTime::now()).unwrap_or_default());
        }
        let is_full = counts.series.len() >= MAX_SERIES && !counts.series.contains_key(&self.labels);
        let labels = if is_full { RequestLabels::default() } else { self.labels.clone() };
        let series = counts.series.entry(labels).or_default();
        *series.codes.entry(code).or_default() += 1;
        if response.extensions().get::<TerminatedRequest>().is_some() {
            *series.terminations.entry(code).or_default() += 1;
        }
        if self.labels.verb != "WATCH" {
            let durations = series.durations.get_or_insert_with(|| RequestDurations {
                total: Histogram::new(&DURATION_BUCKETS),
                without_webhooks: Histogram::new(&SLI_DURATION_BUCKETS),
            });
            durations.total.observe(duration);
            durations.without_webhooks.observe(duration.saturating_sub(webhook_time));
        }
    }
}

impl Drop for InFlightRequest<'_> {
    fn drop(&mut self) {
        let mut counts = self.metrics.0.lock();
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
    fn format(&self) -> String {
        format_labels(&[
            ("component", "apiserver"),
            ("group", &self.group),
            ("resource", &self.resource),
            ("scope", self.scope),
            ("subresource", self.subresource),
            ("verb", self.verb),
            ("version", &self.version),
        ])
    }

    fn samples_by_code(&self, counts: &BTreeMap<u16, u64>) -> impl Iterator<Item = (String, f64)> {
        counts.iter().map(|(code, count)| (format!("code=\"{code}\",{}", self.format()), *count as f64))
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
            .record_response(&Response::default(), Duration::ZERO);
    }

    fn text_of(metrics: &RequestMetrics) -> String {
        let mut text = MetricsText::default();
        metrics.append_to(&mut text);
        text.into_string()
    }

    #[test]
    fn requests_are_counted_by_labels() {
        let metrics = RequestMetrics::default();
        count_request(&metrics, Method::GET, "/api/v1/namespaces/default/pods");
        count_request(&metrics, Method::GET, "/api/v1/namespaces/default/pods");
        count_request(&metrics, Method::GET, "/api/v1/pods?watch=true");
        count_request(&metrics, Method::PUT, "/apis/apps/v1/namespaces/d/deployments/x/made-up");
        let text = text_of(&metrics);
        let pods = "component=\"apiserver\",group=\"\",resource=\"pods\",scope=\"namespace\",subresource=\"\",verb=\"LIST\",version=\"v1\"";
        assert!(text.contains(&format!("apiserver_request_total{{code=\"200\",{pods}}} 2\n")), "{text}");
        assert!(text.contains(&format!("apiserver_request_duration_seconds_count{{{pods}}} 2\n")), "{text}");
        for bound in ["1", "5", "30", "+Inf"] {
            let bucket =
                format!("apiserver_request_sli_duration_seconds_bucket{{{pods},le=\"{bound}\"}} 2\n");
            assert!(text.contains(&bucket), "{text}");
        }
        assert_eq!(text.matches("verb=\"WATCH\"").count(), 1, "a watch has no duration: {text}");
        assert!(!text.contains("made-up"), "{text}");
        assert!(text.contains("request_kind=\"readOnly\"} 0\n"), "{text}");
    }

    #[test]
    fn counts_begin_at_zero_in_a_new_term() {
        let metrics = RequestMetrics::default();
        metrics.enter_term(2);
        count_request(&metrics, Method::GET, "/api/v1/pods");
        metrics.enter_term(2);
        assert!(text_of(&metrics).contains("resource=\"pods\""));
        metrics.enter_term(4);
        assert!(!text_of(&metrics).contains("resource=\"pods\""));
    }
}
