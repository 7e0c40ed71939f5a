//! Limits on the rate and the number of requests. Each node counts its own.

use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

#[derive(Clone, Debug)]
pub struct RequestLimit {
    /// Routes with the same zone share their counters, which outlast changes of the routing table.
    pub zone: Arc<str>,
    pub rule: LimitRule,
    pub exempt_networks: Vec<IpNet>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LimitRule {
    /// A client can send `burst` requests at once, and regains one of them in each interval.
    Rate { interval: Duration, burst: u32 },
    /// The requests of a client that can be in progress, including WebSockets.
    ClientRequests(u32),
    /// The requests of all clients together that can be in progress.
    TotalRequests(u32),
}
