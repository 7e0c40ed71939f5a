//! What the DNS server has answered, with CoreDNS's names, so that existing dashboards and alerts work.

use std::time::Duration;

use hickory_proto::{op::ResponseCode, rr::RecordType};
use prometheus_text::{Counter, Histogram, LabeledCounters, MetricDescriptor, MetricsText, format_labels};

use crate::upstream_health::UpstreamHealth;

/// Upper bounds in seconds, the same as CoreDNS's.
const DURATION_BUCKETS: [f64; 16] = [
    0.00025, 0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048,
    4.096, 8.192,
];
const QUERY_TYPES: [&str; 8] = ["A", "AAAA", "CNAME", "MX", "PTR", "SRV", "TXT", "other"];
const RESPONSE_CODES: [&str; 6] = ["NOERROR", "NXDOMAIN", "SERVFAIL", "REFUSED", "FORMERR", "other"];

pub(crate) fn response_code_name(code: ResponseCode) -> &'static str {
    match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::Refused => "REFUSED",
        ResponseCode::FormErr => "FORMERR",
        _ => "other",
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryTransport {
    Udp,
    Tcp,
}

/// The metrics of the DNS server. They outlive a restart of the server.
#[derive(Debug)]
pub struct DnsMetrics {
    udp_queries: LabeledCounters<8>,
    tcp_queries: LabeledCounters<8>,
    responses: LabeledCounters<6>,
    response_duration: Histogram,
    pub(crate) cache_hits: Counter,
    pub(crate) cache_misses: Counter,
    pub upstream: UpstreamHealth,
}

impl Default for DnsMetrics {
    fn default() -> Self {
        Self {
            udp_queries: LabeledCounters::new(QUERY_TYPES),
            tcp_queries: LabeledCounters::new(QUERY_TYPES),
            responses: LabeledCounters::new(RESPONSE_CODES),
            response_duration: Histogram::new(&DURATION_BUCKETS),
            cache_hits: Counter::default(),
            cache_misses: Counter::default(),
            upstream: UpstreamHealth::default(),
        }
    }
}

impl DnsMetrics {
    pub(crate) fn record_query(&self, transport: QueryTransport, query_type: RecordType) {
        let queries = match transport {
            QueryTransport::Udp => &self.udp_queries,
            QueryTransport::Tcp => &self.tcp_queries,
        };
        queries.increment(match query_type {
            RecordType::A => "A",
            RecordType::AAAA => "AAAA",
            RecordType::CNAME => "CNAME",
            RecordType::MX => "MX",
            RecordType::PTR => "PTR",
            RecordType::SRV => "SRV",
            RecordType::TXT => "TXT",
            _ => "other",
        });
    }

    /// `duration` is the time since the query arrived.
    pub(crate) fn record_response(&self, code: ResponseCode, duration: Duration) {
        self.responses.increment(response_code_name(code));
        self.response_duration.observe(duration);
    }

    pub fn append_to(&self, text: &mut MetricsText) {
        let queries = [("udp", &self.udp_queries), ("tcp", &self.tcp_queries)].into_iter();
        let samples = queries.flat_map(|(transport, queries)| {
            let labels = move |kind| format_labels(&[("proto", transport), ("type", kind)]);
            queries.counts().map(move |(kind, count)| (labels(kind), count as f64))
        });
        text.append_metric(
            MetricDescriptor::counter("coredns_dns_requests_total", "Queries by protocol and type."),
            samples,
        );
        let responses = self.responses.counts();
        text.append_metric(
            MetricDescriptor::counter("coredns_dns_responses_total", "Responses by their code."),
            responses.map(|(code, count)| (format_labels(&[("rcode", code)]), count as f64)),
        );
        let help = "Time until the response to a query.";
        text.append_histogram("coredns_dns_request_duration_seconds", help, &self.response_duration);
        for (name, help, counter) in [
            (
                "coredns_cache_hits_total",
                "Names outside the cluster that were in the cache.",
                &self.cache_hits,
            ),
            (
                "coredns_cache_misses_total",
                "Names outside the cluster that upstream servers were asked for.",
                &self.cache_misses,
            ),
        ] {
            text.append_value(MetricDescriptor::counter(name, help), counter.get() as f64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documentation_lists_every_metric_of_the_dns_server() {
        let metrics = DnsMetrics::default();
        metrics.record_query(QueryTransport::Udp, RecordType::AAAA);
        metrics.record_query(QueryTransport::Tcp, RecordType::NS);
        metrics.record_response(ResponseCode::NXDomain, Duration::from_millis(3));
        let mut text = MetricsText::default();
        metrics.append_to(&mut text);
        let text = text.into_string();
        compatibility::metrics_docs::assert_documented("DNS", &text);
        for line in [
            "coredns_dns_requests_total{proto=\"udp\",type=\"AAAA\"} 1",
            "coredns_dns_requests_total{proto=\"tcp\",type=\"other\"} 1",
            "coredns_dns_responses_total{rcode=\"NXDOMAIN\"} 1",
            "coredns_dns_request_duration_seconds_count 1",
        ] {
            assert!(text.lines().any(|sample| sample == line), "{line} is not in\n{text}");
        }
    }
}
