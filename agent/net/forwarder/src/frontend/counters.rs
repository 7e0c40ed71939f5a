//! Counts what happened to clients: for each frontend, and for all of a protocol.

use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering};

/// What happened to the clients of a frontend or protocol since the counters were created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficStatistics {
    /// TCP connections and UDP flows that reached an endpoint.
    pub connections: u64,
    pub open_connections: u64,
    /// Clients that may not connect, or that came when there were too many.
    pub rejected_clients: u64,
    /// Clients for which no endpoint accepted a connection.
    pub clients_without_endpoint: u64,
    /// Failed attempts to connect to an endpoint.
    pub endpoint_failures: u64,
}

#[derive(Debug, Default)]
pub(crate) struct TrafficCounters {
    opened: AtomicU64,
    closed: AtomicU64,
    rejected: AtomicU64,
    without_endpoint: AtomicU64,
    endpoint_failures: AtomicU64,
}

/// An event that [`TrafficCounters`] count.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TrafficEvent {
    Opened,
    Closed,
    Rejected,
    WithoutEndpoint,
    EndpointFailure,
}

impl TrafficCounters {
    pub(crate) fn count(&self, event: TrafficEvent) {
        let counter = match event {
            TrafficEvent::Opened => &self.opened,
            TrafficEvent::Closed => &self.closed,
            TrafficEvent::Rejected => &self.rejected,
            TrafficEvent::WithoutEndpoint => &self.without_endpoint,
            TrafficEvent::EndpointFailure => &self.endpoint_failures,
        };
        // A reader that sees a connection as closed must also see it as opened.
        counter.fetch_add(1, Ordering::Release);
    }

    /// Continues the counters of an earlier process. Its open connections are counted when they are taken over.
    pub(crate) fn add(&self, earlier: &TrafficStatistics) {
        let ended = earlier.connections.saturating_sub(earlier.open_connections);
        self.opened.fetch_add(ended, Ordering::Relaxed);
        self.closed.fetch_add(ended, Ordering::Relaxed);
        self.rejected.fetch_add(earlier.rejected_clients, Ordering::Relaxed);
        self.without_endpoint.fetch_add(earlier.clients_without_endpoint, Ordering::Relaxed);
        self.endpoint_failures.fetch_add(earlier.endpoint_failures, Ordering::Relaxed);
    }

    pub(crate) fn statistics(&self) -> TrafficStatistics {
        // `closed` is read first: a connection that is opened and closed meanwhile must not make the difference
        // negative.
        let closed = self.closed.load(Ordering::Acquire);
        let connections = self.opened.load(Ordering::Acquire);
        TrafficStatistics {
            connections,
            open_connections: connections.saturating_sub(closed),
            rejected_clients: self.rejected.load(Ordering::Relaxed),
            clients_without_endpoint: self.without_endpoint.load(Ordering::Relaxed),
            endpoint_failures: self.endpoint_failures.load(Ordering::Relaxed),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_of_an_earlier_process_continue() {
        let old_counters = TrafficCounters::default();
        for event in
            [TrafficEvent::Opened, TrafficEvent::Opened, TrafficEvent::Closed, TrafficEvent::Rejected]
        {
            old_counters.count(event);
        }
        let new_counters = TrafficCounters::default();
        new_counters.add(&old_counters.statistics());
        // The open connection was taken over.
        new_counters.count(TrafficEvent::Opened);
        assert_eq!(new_counters.statistics(), old_counters.statistics());
        assert_eq!(new_counters.statistics().open_connections, 1);
    }
}
