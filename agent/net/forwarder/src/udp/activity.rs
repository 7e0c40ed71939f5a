//! Decides when UDP flows expire, and which ones are evicted at the limit. The timeouts are the defaults of
//! conntrack.

use std::time::{Duration, Instant};

/// How long a flow without replies may be idle (`nf_conntrack_udp_timeout`).
const UNREPLIED_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a flow with replies may be idle (`nf_conntrack_udp_timeout_stream`).
const REPLIED_TIMEOUT: Duration = Duration::from_secs(120);
/// At the limit, the number of flows divided by this value is evicted at once, because finding the oldest
/// ones requires a scan of all flows.
const EVICTION_DIVISOR: usize = 64;

/// How much both sides of a flow have sent. Flows with less progress are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum FlowProgress {
    /// Only the client has sent datagrams.
    Unreplied,
    /// The endpoint has replied, as in a DNS query. The client rarely sends more.
    Replied,
    /// The client has sent more after a reply.
    Continued,
}

/// The recent activity of a flow, from which its expiry follows. The flow with the lowest value is evicted
/// first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FlowActivity {
    progress: FlowProgress,
    last_datagram: Instant,
}

impl FlowActivity {
    pub(crate) fn new(now: Instant) -> Self {
        Self { progress: FlowProgress::Unreplied, last_datagram: now }
    }

    pub(crate) fn record_client_datagram(&mut self, now: Instant) {
        if self.progress == FlowProgress::Replied {
            self.progress = FlowProgress::Continued;
        }
        self.last_datagram = now;
    }

    pub(crate) fn record_endpoint_datagram(&mut self, now: Instant) {
        self.progress = self.progress.max(FlowProgress::Replied);
        self.last_datagram = now;
    }

    pub(crate) fn deadline(&self) -> Instant {
        let timeout = match self.progress {
            FlowProgress::Unreplied => UNREPLIED_TIMEOUT,
            FlowProgress::Replied | FlowProgress::Continued => REPLIED_TIMEOUT,
        };
        self.last_datagram + timeout
    }
}

/// Selects the flows that make room for another one when `max_flows` is reached: the least active ones.
pub(crate) fn select_evictions(
    flows: impl Iterator<Item = (FlowActivity, u32)>,
    max_flows: usize,
) -> Vec<u32> {
    let count = (max_flows / EVICTION_DIVISOR).max(1);
    let mut candidates: Vec<(FlowActivity, u32)> = flows.collect();
    if count < candidates.len() {
        candidates.select_nth_unstable(count);
        candidates.truncate(count);
    }
    candidates.into_iter().map(|(_, slot)| slot).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn flow_with_replies_expires_later() {
        let start = Instant::now();
        let mut activity = FlowActivity::new(start);
        assert_eq!(activity.deadline(), start + from_seconds(30));
        activity.record_client_datagram(start + from_seconds(10));
        assert_eq!(activity.deadline(), start + from_seconds(40));
        activity.record_endpoint_datagram(start + from_seconds(20));
        assert_eq!(activity.deadline(), start + from_seconds(140));
        activity.record_client_datagram(start + from_seconds(100));
        assert_eq!(activity.deadline(), start + from_seconds(220));
    }

    #[test]
    fn least_active_flows_are_evicted_first() {
        let start = Instant::now();
        let mut game = FlowActivity::new(start);
        game.record_endpoint_datagram(start);
        game.record_client_datagram(start);
        let mut dns = FlowActivity::new(start + from_seconds(1));
        dns.record_endpoint_datagram(start + from_seconds(1));
        let [old_scan, new_scan] = [2, 3].map(|seconds| FlowActivity::new(start + from_seconds(seconds)));
        let mut flows = vec![(game, 0), (dns, 1), (old_scan, 2), (new_scan, 3)];
        let mut evicted = Vec::new();
        while let Some(slot) = select_evictions(flows.iter().copied(), 4).first().copied() {
            evicted.push(slot);
            flows.retain(|flow| flow.1 != slot);
        }
        assert_eq!(evicted, [2, 3, 1, 0], "a single reply is evicted before a longer exchange");
    }

    #[test]
    fn eviction_removes_several_flows_at_once() {
        let start = Instant::now();
        let flows = (0..1280).map(|slot| (FlowActivity::new(start + from_seconds(slot.into())), slot));
        let mut evicted = select_evictions(flows, 1280);
        evicted.sort_unstable();
        assert_eq!(evicted, (0..20).collect::<Vec<u32>>());
    }
}
