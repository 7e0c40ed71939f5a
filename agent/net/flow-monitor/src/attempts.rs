//! Matches requests with their replies. A packet arrives once for each interface that it passes, so repeats change nothing.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::packet::{FlowEvent, FlowPacket};

/// The forwarder and cluster DNS give up on a silent server within this time.
const SETTLING_TIME: Duration = Duration::from_secs(12);
const MAX_ATTEMPTS: usize = 4096;
/// A busy client must not hide the other clients.
const MAX_ATTEMPTS_PER_CLIENT: usize = 256;
const NO_ERROR: u8 = 0;
const NXDOMAIN: u8 = 3;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlowAttempt {
    pub(crate) client: IpAddr,
    pub(crate) server: SocketAddr,
    pub(crate) kind: AttemptKind,
    pub(crate) outcome: AttemptOutcome,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AttemptKind {
    Connection,
    /// Only refused datagrams are seen.
    Datagram,
    Lookup(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    Works,
    Unanswered,
    /// For a lookup, the name server has answered with an error.
    Refused,
    NoSuchName,
    /// The name exists, but has no address of the requested IP version.
    NoRecords,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AttemptKey {
    client_port: u16,
    server: SocketAddr,
    query_id: Option<u16>,
}

struct OpenAttempt {
    attempt: FlowAttempt,
    started_at: Instant,
    /// The sequence number of the server's first byte of data.
    first_sequence: Option<u32>,
}

#[derive(Default)]
pub(crate) struct AttemptTracker {
    by_client: BTreeMap<IpAddr, BTreeMap<AttemptKey, OpenAttempt>>,
    count: usize,
}

impl AttemptTracker {
    pub fn add_packet(&mut self, FlowPacket { client, server, event }: FlowPacket, now: Instant) {
        let query_id = match event {
            FlowEvent::Query { id, .. } | FlowEvent::Response { id, .. } => Some(id),
            _ => None,
        };
        let (key, client) = (AttemptKey { client_port: client.port(), server, query_id }, client.ip());
        if let Some(open) = self.by_client.get_mut(&client).and_then(|attempts| attempts.get_mut(&key)) {
            return open.add_reply(&event);
        }
        let (kind, outcome) = match event {
            FlowEvent::Syn => (AttemptKind::Connection, AttemptOutcome::Unanswered),
            FlowEvent::Query { name, .. } => (AttemptKind::Lookup(name), AttemptOutcome::Unanswered),
            FlowEvent::DatagramRefused => (AttemptKind::Datagram, AttemptOutcome::Refused),
            _ => return,
        };
        if self.count < MAX_ATTEMPTS
            && self.by_client.get(&client).map_or(0, BTreeMap::len) < MAX_ATTEMPTS_PER_CLIENT
        {
            let attempt = FlowAttempt { client, server, kind, outcome };
            let open = OpenAttempt { attempt, started_at: now, first_sequence: None };
            self.by_client.entry(client).or_default().insert(key, open);
            self.count += 1;
        }
    }

    pub fn take_settled(&mut self, now: Instant) -> Vec<FlowAttempt> {
        let mut settled = Vec::new();
        self.by_client.retain(|_, attempts| {
            attempts.retain(|_, open| {
                let is_settled = now.duration_since(open.started_at) >= SETTLING_TIME;
                settled.extend(is_settled.then(|| open.attempt.clone()));
                !is_settled
            });
            !attempts.is_empty()
        });
        self.count -= settled.len();
        settled
    }
}

impl OpenAttempt {
    fn add_reply(&mut self, event: &FlowEvent) {
        self.attempt.outcome = match *event {
            FlowEvent::SynAck { sequence } => {
                self.first_sequence = Some(sequence.wrapping_add(1));
                AttemptOutcome::Works
            }
            // The forwarder accepts a client first, and resets the connection without data if no endpoint answers.
            FlowEvent::Reset { sequence } if self.first_sequence.is_none_or(|first| first == sequence) => {
                AttemptOutcome::Refused
            }
            FlowEvent::Response { code: NO_ERROR, has_records: true, .. } => AttemptOutcome::Works,
            FlowEvent::Response { code: NO_ERROR, .. } => AttemptOutcome::NoRecords,
            FlowEvent::Response { code: NXDOMAIN, .. } => AttemptOutcome::NoSuchName,
            FlowEvent::Response { .. } => AttemptOutcome::Refused,
            _ => return,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_is_bounded_and_a_reset_after_data_is_no_failure() {
        let (mut tracker, now) = (AttemptTracker::default(), Instant::now());
        let mut add = |host, port, event| {
            let (client, server) = (([10, 1, 0, host], port).into(), ([10, 0, 0, 5], 80).into());
            tracker.add_packet(FlowPacket { client, server, event }, now);
        };
        (0..9000).for_each(|port| add(3, port, FlowEvent::Syn));
        for event in [FlowEvent::Syn, FlowEvent::SynAck { sequence: 7 }, FlowEvent::Reset { sequence: 99 }] {
            add(2, 1, event);
        }
        assert_eq!(tracker.take_settled(now), []);
        let attempts = tracker.take_settled(now + SETTLING_TIME);
        assert_eq!(
            (attempts.len(), attempts[0].outcome),
            (MAX_ATTEMPTS_PER_CLIENT + 1, AttemptOutcome::Works)
        );
    }
}
