//! Follows when nodes and workloads go down and come back, because the ledger's polls would miss short outages.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_socket::ProblemObject;
use bramble_control_plane::health::node_health::NodeHealth;
use problem_kinds::scale_problem_delay;
use problems::ObjectKey;
use problems::cluster_cache::ClusterCache;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

/// The changes of one failure or rollout are observed together.
const CHANGE_DELAY: Duration = Duration::from_secs(2);
/// Some rules wait before they report an outage, so the polls are frequent for this time after an object has gone down.
const RECENT_FAILURE: Duration = Duration::from_secs(150);
const RECENT_FAILURE_POLL_INTERVAL: Duration = Duration::from_secs(15);

pub(crate) struct DownTimes {
    cache: watch::Receiver<ClusterCache>,
    node_health: NodeHealth,
    down_since: BTreeMap<ProblemObject, Instant>,
}

impl DownTimes {
    pub(crate) fn new(cache: watch::Receiver<ClusterCache>, node_health: NodeHealth) -> Self {
        Self { cache, node_health, down_since: BTreeMap::new() }
    }

    /// Returns how long each node and workload has been down.
    pub(crate) fn measure(&mut self) -> BTreeMap<ProblemObject, Duration> {
        self.update();
        self.down_since.iter().map(|(object, since)| (object.clone(), since.elapsed())).collect()
    }

    /// Waits for `interval`, or until an object goes down or comes back.
    pub(crate) async fn wait_for_next_poll(&mut self, interval: Duration) {
        let is_recent =
            self.down_since.values().any(|since| since.elapsed() < scale_problem_delay(RECENT_FAILURE));
        let interval = if is_recent { RECENT_FAILURE_POLL_INTERVAL } else { interval };
        let deadline = Instant::now() + scale_problem_delay(interval);
        loop {
            tokio::select! {
                () = sleep_until(deadline) => return,
                Ok(()) = self.cache.changed() => {}
            }
            let has_changed = self.update();
            sleep(scale_problem_delay(CHANGE_DELAY)).await;
            if has_changed {
                return;
            }
        }
    }

    /// Returns whether other objects are down than before.
    fn update(&mut self) -> bool {
        let (cache, now) = (self.cache.borrow_and_update(), Instant::now());
        let nodes = cache.nodes.rows().filter(|node| !node.ready).map(|node| {
            let (_, silence) = self.node_health.healthy_or_unhealthy_for(&node.name);
            (
                ObjectKey::new("Node", "", &node.name),
                silence.and_then(|time| now.checked_sub(time)).unwrap_or(now),
            )
        });
        let workloads =
            cache.replicated_workloads().filter(|row| row.desired_replicas > 0 && row.ready_replicas == 0);
        let workloads = workloads.map(|row| (ObjectKey::new(row.kind, &row.namespace, &row.name), now));
        let down_since = BTreeMap::from_iter(nodes.chain(workloads).map(|(key, since)| {
            let object = ProblemObject::from(key);
            let since = self.down_since.get(&object).copied().unwrap_or(since);
            (object, since)
        }));
        std::mem::replace(&mut self.down_since, down_since) != self.down_since
    }
}
