//! Remembers that names outside the cluster did not resolve.

use tokio::sync::watch;

use crate::wire::DnsQuery;

/// The lookups that the upstream servers did not answer. Lookups in stub domains do not count.
#[derive(Debug, Default)]
pub struct UpstreamHealth(watch::Sender<FailedLookups>);

#[derive(Debug, Default)]
struct FailedLookups {
    count: u64,
    last_query: Option<DnsQuery>,
}

impl UpstreamHealth {
    pub(crate) fn record_failure(&self, query: &DnsQuery) {
        self.0.send_modify(|failures| {
            *failures = FailedLookups { count: failures.count + 1, last_query: Some(query.clone()) };
        });
    }

    pub fn failed_lookups(&self) -> u64 {
        self.0.borrow().count
    }

    /// Returns the last failed query, and a query for a random name. The random name tells one broken domain from a
    /// broken server, and is in no cache of a router that has lost the internet.
    pub(crate) fn probe_queries(&self) -> Vec<DnsQuery> {
        let question = format!("\x08{:08x}\x07example\x03com\0\0\x01\0\x01", rand::random::<u32>());
        let random_query = DnsQuery { id: 0, flags: 0, question: question.into_bytes(), edns: None };
        self.0.borrow().last_query.iter().cloned().chain([random_query]).collect()
    }
}
