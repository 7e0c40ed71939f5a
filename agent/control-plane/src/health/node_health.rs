//! Tracks which nodes are alive. The leader derives this from the Leases that nodes renew every few seconds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use store::Kv;
use tokio::sync::watch;
use tokio::time::Instant;

/// Prefix of the store's keys for the Leases of nodes.
const NODE_LEASE_KEY_PREFIX: &str = "/registry/coordination.k8s.io/leases/kube-node-lease/";

/// The time of the last heartbeat of each node, by this node's monotonic clock. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeHealth {
    grace_period: Duration,
    heartbeats: Arc<Mutex<HashMap<String, HeartbeatTimes>>>,
    is_following: watch::Sender<bool>,
}

/// Resets `is_following` when the task that follows the Leases stops.
struct FollowingGuard<'a>(&'a watch::Sender<bool>);

impl Drop for FollowingGuard<'_> {
    fn drop(&mut self) {
        self.0.send_replace(false);
    }
}

#[derive(Clone, Copy, Debug)]
struct HeartbeatTimes {
    healthy_since: Instant,
    last_heartbeat: Instant,
}

impl NodeHealth {
    /// A node is healthy for `grace_period` after each heartbeat.
    pub fn new(grace_period: Duration) -> Self {
        Self { grace_period, heartbeats: Arc::default(), is_following: watch::Sender::new(false) }
    }

    fn record_heartbeat(&self, name: &str) {
        let now = Instant::now();
        let mut heartbeats = self.heartbeats.lock();
        let entry = heartbeats
            .entry(name.to_owned())
            .or_insert(HeartbeatTimes { healthy_since: now, last_heartbeat: now });
        if now - entry.last_heartbeat > self.grace_period {
            entry.healthy_since = now;
        }
        entry.last_heartbeat = now;
    }

    /// Treats a node that joins as unhealthy until its first heartbeat, even if an earlier node had the same
    /// name.
    pub fn expect_first_heartbeat(&self, name: &str) {
        let now = Instant::now();
        let last_heartbeat = now.checked_sub(self.grace_period + Duration::from_millis(1)).unwrap_or(now);
        let mut heartbeats = self.heartbeats.lock();
        heartbeats.insert(name.to_owned(), HeartbeatTimes { healthy_since: last_heartbeat, last_heartbeat });
    }

    /// Returns how long a node has been healthy, or else how long it has been unhealthy. Both are `None` for
    /// an unknown node.
    pub fn healthy_or_unhealthy_for(&self, name: &str) -> (Option<Duration>, Option<Duration>) {
        let now = Instant::now();
        let heartbeats = self.heartbeats.lock();
        match heartbeats.get(name) {
            Some(s) if now - s.last_heartbeat <= self.grace_period => (Some(now - s.healthy_since), None),
            Some(s) => (None, Some(now - s.last_heartbeat)),
            None => (None, None),
        }
    }

    /// Whether a node may be alive. A new leader that does not follow the Leases yet has to assume it.
    pub fn may_be_alive(&self, name: &str) -> bool {
        !*self.is_following.borrow() || self.healthy_or_unhealthy_for(name).0.is_some()
    }

    /// Follows the heartbeats while this node leads. At the start, all members count as healthy for the grace
    /// period.
    pub async fn follow_heartbeats(self, kv: Arc<dyn Kv>, member_names: Vec<String>) {
        self.heartbeats.lock().clear();
        for name in member_names {
            self.record_heartbeat(&name);
        }
        self.is_following.send_replace(true);
        let _following_guard = FollowingGuard(&self.is_following);
        loop {
            let page = kv.list(NODE_LEASE_KEY_PREFIX, None, 0);
            let Ok(mut watch) = kv.watch(NODE_LEASE_KEY_PREFIX, page.revision) else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            while let Some(event) = watch.next().await {
                if event.current.is_some()
                    && let Some(name) = event.key.strip_prefix(NODE_LEASE_KEY_PREFIX)
                {
                    self.record_heartbeat(name);
                }
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn new_leader_assumes_that_members_are_alive() {
        let health = NodeHealth::new(Duration::from_secs(10));
        assert!(health.may_be_alive("a"));
        let kv: Arc<dyn Kv> = Arc::new(store::InMemoryKv::default());
        let follower = tokio::spawn(health.clone().follow_heartbeats(kv, vec!["a".into()]));
        health.is_following.subscribe().wait_for(|f| *f).await.unwrap();
        assert!(health.may_be_alive("a") && !health.may_be_alive("b"));
        tokio::time::advance(Duration::from_secs(11)).await;
        assert!(!health.may_be_alive("a"));
        follower.abort();
        assert!(follower.await.is_err() && health.may_be_alive("a"));
    }

    #[tokio::test(start_paused = true)]
    async fn node_is_healthy_during_the_grace_period() {
        let health = NodeHealth::new(Duration::from_secs(10));
        assert_eq!(health.healthy_or_unhealthy_for("a"), (None, None));
        tokio::time::advance(Duration::from_secs(60)).await;
        health.expect_first_heartbeat("b");
        assert!(
            health
                .healthy_or_unhealthy_for("b")
                .1
                .is_some_and(|unhealthy_for| unhealthy_for < Duration::from_secs(11))
        );
        health.record_heartbeat("a");
        tokio::time::advance(Duration::from_secs(9)).await;
        health.record_heartbeat("a");
        assert_eq!(health.healthy_or_unhealthy_for("a"), (Some(Duration::from_secs(9)), None));
        tokio::time::advance(Duration::from_secs(11)).await;
        assert_eq!(health.healthy_or_unhealthy_for("a"), (None, Some(Duration::from_secs(11))));
        health.record_heartbeat("a");
        assert_eq!(health.healthy_or_unhealthy_for("a"), (Some(Duration::ZERO), None));
    }
}
