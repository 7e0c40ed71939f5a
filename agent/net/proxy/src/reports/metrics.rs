//! What the service proxy has done. Upstream's kube-proxy forwards in the kernel, so it has only the duration of
//! updates.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_text::{Counter, Histogram, MetricDescriptor, MetricsText, format_labels};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::reports::service_report::ServiceReport;

/// Upper bounds in seconds, the same as upstream's.
const SYNC_BUCKETS: [f64; 15] = [
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192, 16.384,
];
/// Maximum number of requests that wait for a report.
const MAX_PENDING_REQUESTS: usize = 8;
/// Maximum wait for a report. The service proxy may be starting the forwarder.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for a report, which is sent back through this channel.
pub(crate) type ReportRequest = oneshot::Sender<ServiceReport>;

/// The state of the service proxy, for users and Prometheus. It outlives a restart of the proxy.
#[derive(Debug)]
pub struct ProxyMetrics {
    pub(crate) sync_duration: Histogram,
    pub forwarder_crashes: Counter,
    /// Requests to the running service proxy.
    requests: Mutex<Option<mpsc::Sender<ReportRequest>>>,
    last_report: Mutex<Arc<ServiceReport>>,
}

impl Default for ProxyMetrics {
    fn default() -> Self {
        Self {
            sync_duration: Histogram::new(&SYNC_BUCKETS),
            forwarder_crashes: Counter::default(),
            requests: Mutex::default(),
            last_report: Mutex::default(),
        }
    }
}

impl ProxyMetrics {
    /// Returns the requests that the service proxy has to answer from now on.
    pub(crate) fn receive_requests(&self) -> mpsc::Receiver<ReportRequest> {
        let (sender, receiver) = mpsc::channel(MAX_PENDING_REQUESTS);
        *self.requests.lock() = Some(sender);
        receiver
    }

    /// Asks the forwarder what it has done. Returns `None` if the service proxy does not run or does not respond.
    pub async fn read_report(&self) -> Option<Arc<ServiceReport>> {
        let requests = self.requests.lock().clone()?;
        let (response, receiver) = oneshot::channel();
        requests.try_send(response).ok()?;
        let report = Arc::new(timeout(REPORT_TIMEOUT, receiver).await.ok()?.ok()?);
        *self.last_report.lock() = report.clone();
        Some(report)
    }

    /// Appends the values of the last [`ProxyMetrics::read_report`].
    pub fn append_to(&self, text: &mut MetricsText) {
        let report = self.last_report.lock().clone();
        let (tcp, udp) = (&report.tcp, &report.udp);
        let by_protocol = |tcp: u64, udp: u64| {
            [("tcp", tcp), ("udp", udp)]
                .map(|(protocol, count)| (format_labels(&[("protocol", protocol)]), count as f64))
        };
        text.append_metric(
            MetricDescriptor::counter(
                "bramble_proxy_connections_total",
                "Forwarded TCP connections and UDP flows.",
            ),
            by_protocol(tcp.connections, udp.connections),
        );
        text.append_metric(
            MetricDescriptor::gauge(
                "bramble_proxy_open_connections",
                "TCP connections and UDP flows that are open now.",
            ),
            by_protocol(tcp.open_connections, udp.open_connections),
        );
        let refused = [("rejected", tcp.rejected_clients), ("no_endpoint", tcp.clients_without_endpoint)];
        text.append_metric(
            MetricDescriptor::counter(
                "bramble_proxy_refused_connections_total",
                "TCP connections that were not forwarded.",
            ),
            refused.map(|(reason, count)| (format_labels(&[("reason", reason)]), count as f64)),
        );
        for (name, help, count) in [
            (
                "bramble_proxy_endpoint_failures_total",
                "Failed attempts to connect to an endpoint.",
                tcp.endpoint_failures,
            ),
            ("bramble_proxy_bytes_total", "Bytes forwarded over TCP in both directions.", report.tcp_bytes),
        ] {
            text.append_value(MetricDescriptor::counter(name, help), count as f64);
        }
        append_service_metrics(&report, text);
        let help = "Time to apply changes of Services and endpoints.";
        text.append_histogram("kubeproxy_sync_proxy_rules_duration_seconds", help, &self.sync_duration);
    }
}

fn append_service_metrics(report: &ServiceReport, text: &mut MetricsText) {
    let services = report.traffic_by_service();
    let samples = |value: fn(&forwarder::TrafficStatistics) -> u64| {
        services.iter().map(move |((namespace, name), traffic)| {
            (format_labels(&[("namespace", namespace), ("service", name)]), value(traffic) as f64)
        })
    };
    text.append_metric(
        MetricDescriptor::counter(
            "bramble_proxy_service_connections_total",
            "Forwarded TCP connections and UDP flows of a Service.",
        ),
        samples(|traffic| traffic.connections),
    );
    text.append_metric(
        MetricDescriptor::gauge(
            "bramble_proxy_service_open_connections",
            "TCP connections and UDP flows of a Service that are open now.",
        ),
        samples(|traffic| traffic.open_connections),
    );
    text.append_metric(
        MetricDescriptor::counter(
            "bramble_proxy_service_refused_clients_total",
            "Clients of a Service that were not forwarded.",
        ),
        samples(|traffic| traffic.rejected_clients + traffic.clients_without_endpoint),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontends::forwarding_table::{Frontend, FrontendOwner, Protocol};
    use crate::reports::service_report::FrontendReport;
    use forwarder::TrafficStatistics;

    #[tokio::test]
    async fn documentation_lists_every_metric_of_the_proxy() {
        let metrics = ProxyMetrics::default();
        assert!(metrics.read_report().await.is_none(), "the proxy does not run");
        let traffic =
            TrafficStatistics { open_connections: 1, connections: 3, ..TrafficStatistics::default() };
        let owner = Arc::new(FrontendOwner {
            kind: "Service",
            namespace: "default".to_owned(),
            name: "web".to_owned(),
            uid: String::new(),
        });
        let frontend = Frontend { protocol: Protocol::Tcp, address: "10.0.0.5:80".parse().unwrap() };
        let frontends =
            vec![FrontendReport { owner, frontend, traffic, endpoints: Vec::new(), problem: None }];
        let report = ServiceReport { tcp: traffic, tcp_bytes: 4096, frontends, ..ServiceReport::default() };
        let mut requests = metrics.receive_requests();
        let respond = async { requests.recv().await.unwrap().send(report).unwrap() };
        tokio::join!(respond, async { metrics.read_report().await.unwrap() });
        let mut text = MetricsText::default();
        metrics.append_to(&mut text);
        let text = text.into_string();
        compatibility::metrics_docs::assert_documented("Service proxy", &text);
        for line in [
            "bramble_proxy_bytes_total 4096",
            "bramble_proxy_open_connections{protocol=\"tcp\"} 1",
            "bramble_proxy_service_connections_total{namespace=\"default\",service=\"web\"} 3",
        ] {
            assert!(text.lines().any(|sample| sample == line), "{line} is not in\n{text}");
        }
    }
}
