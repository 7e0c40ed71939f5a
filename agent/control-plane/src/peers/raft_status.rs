//! The state of Raft with the names of nodes instead of ids, for `kube-config info` and the status page.

use std::time::Duration;

use anyhow::Result;
use axum::body::Body;
use cluster::member_roster::MemberRoster;
use cluster::raft_status::RaftStatus;
use http::Request;
use http_body_util::BodyExt;
use store::{MemberProgress, StoreStatus};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::peers::node_client::{MEMBERSHIP_API_PREFIX, NodeClient};

/// Pause between two requests to the leader, on a node whose replica is not up to date.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may have no leader before that is logged. An election takes about a second.
const LEADERLESS_WARNING_DELAY: Duration = Duration::from_secs(10);

/// Replaces the Raft ids in a status by the names of the nodes.
pub fn to_named_status(status: &StoreStatus, roster: &MemberRoster, own_name: &str) -> RaftStatus {
    let name = |id: &u64| roster.find_by_raft_id(*id).map_or_else(|| format!("{id:x}"), |m| m.name);
    let names = |ids: &[u64]| {
        let mut names: Vec<String> = ids.iter().map(name).collect();
        names.sort();
        names
    };
    // Users conclude from the voters which nodes may fail, so a new one is a learner until its promotion has ended.
    // Without a leader, they need to know all nodes that the election requires.
    let incoming_voters: &[u64] = if status.leader.is_some() { &status.incoming_voters } else { &[] };
    let mut voters = status.voters.clone();
    voters.retain(|id| !incoming_voters.contains(id));
    RaftStatus {
        leader: status.leader.as_ref().map(name),
        term: status.term,
        voters: names(&voters),
        learners: names(&[&status.learners[..], incoming_voters].concat()),
        committed: status.committed,
        applied: status.applied,
        last_index: status.last_index,
        this_node: own_name.to_owned(),
        this_role: format!("{:?}", status.role).to_lowercase(),
        // Both errors mean for the user that this node's copy of the state is no longer updated.
        disk_error: status.halt_reason.clone().or_else(|| Some(status.disk_error.clone()?.message)),
    }
}

/// Whether Raft keeps this node's replica up to date. Otherwise only the leader knows the state of the
/// cluster.
pub fn is_replica_current(status: &StoreStatus) -> bool {
    is_in_raft_group(status) && status.leader.is_some()
}

fn is_in_raft_group(status: &StoreStatus) -> bool {
    status.voters.contains(&status.id) || status.learners.contains(&status.id)
}

/// Logs one line for each change of the leader, and one if there is no leader for a while. The first leader is
/// not logged here, because the message about the start of the node names it.
pub async fn log_leader_changes(mut raft_status: watch::Receiver<RaftStatus>) {
    let (mut previous, mut previous_term) = (None::<String>, 0);
    loop {
        let has_leader = |status: &RaftStatus| status.leader.is_some();
        if timeout(LEADERLESS_WARNING_DELAY, raft_status.wait_for(has_leader)).await.is_err() {
            let previous = previous.as_ref().map(tracing::field::display);
            tracing::warn!(previous, "found no leader, more than half of the voters have to be up");
        }
        let Ok(status) = raft_status.wait_for(has_leader).await.map(|status| status.clone()) else { return };
        // A term has only one leader.
        if status.term != previous_term {
            let leader = status.leader.unwrap_or_default();
            match &previous {
                Some(previous) if *previous != leader => {
                    tracing::info!(%leader, term = status.term, %previous, "leader changed");
                }
                Some(_) => tracing::info!(%leader, term = status.term, "leader elected again"),
                None => {}
            }
            (previous, previous_term) = (Some(leader), status.term);
        }
        let is_outdated = |status: &RaftStatus| status.leader.is_none() || status.term != previous_term;
        if raft_status.wait_for(is_outdated).await.is_err() {
            return;
        }
    }
}

/// Publishes the state of Raft on this node. If its replica is not up to date, it asks the leader.
pub struct RaftStatusMonitor {
    /// The status of the local replica.
    pub store_status: watch::Receiver<StoreStatus>,
    pub roster: MemberRoster,
    pub own_name: String,
    /// Sends requests to the leader.
    pub client: NodeClient,
}

impl RaftStatusMonitor {
    /// Starts to monitor the status and returns a receiver of it.
    pub fn spawn(self, tasks: &TaskTracker, shutdown: &CancellationToken) -> watch::Receiver<RaftStatus> {
        let (sender, receiver) = watch::channel(self.local_status());
        tasks.spawn(shutdown.clone().run_until_cancelled_owned(self.publish_changes(sender)));
        receiver
    }

    fn local_status(&self) -> RaftStatus {
        to_named_status(&self.store_status.borrow(), &self.roster, &self.own_name)
    }

    async fn publish_changes(self, sender: watch::Sender<RaftStatus>) {
        let (mut members, mut status) = (self.roster.subscribe(), self.store_status.clone());
        let publish_if_changed = |mut new_status: RaftStatus| {
            // A node without a replica still has to tell its user which voters are missing.
            if new_status.leader.is_none() && !is_in_raft_group(&self.store_status.borrow()) {
                new_status.voters.clone_from(&sender.borrow().voters);
            }
            sender.send_if_modified(|status| std::mem::replace(status, new_status.clone()) != new_status);
        };
        let mut was_current = true;
        loop {
            members.borrow_and_update();
            let is_current = is_replica_current(&status.borrow_and_update());
            // The loss of a leader is published at once. The status from the leader stays until the leader
            // sends a new one.
            if is_current || was_current {
                publish_if_changed(self.local_status());
            }
            was_current = is_current;
            let refresh_from_leader = async {
                if is_current {
                    return std::future::pending().await;
                }
                publish_if_changed(self.cluster_status().await);
                tokio::time::sleep(REFRESH_INTERVAL).await;
            };
            tokio::select! {
                changed = status.changed() => if changed.is_err() { return },
                changed = members.changed() => if changed.is_err() { return },
                () = refresh_from_leader => {}
            }
        }
    }

    /// The leader's view of the cluster, combined with this node's own state. If the leader does not answer,
    /// only this node's own state.
    async fn cluster_status(&self) -> RaftStatus {
        let local = self.local_status();
        let fetch = async { timeout(REQUEST_TIMEOUT, fetch_status_from_leader(&self.client)).await? };
        match fetch.await {
            Ok(leader_status) => {
                let voters = leader_status.leader.iter().chain(&leader_status.voters);
                self.roster.record_voters(voters.cloned().collect());
                merge_with_leader_status(local, leader_status)
            }
            Err(error) => {
                tracing::debug!(error = format_args!("{error:#}"), "cannot fetch Raft status from leader");
                local
            }
        }
    }
}

/// Combines the leader's view of the cluster with what only this node knows of itself.
fn merge_with_leader_status(local: RaftStatus, leader_status: RaftStatus) -> RaftStatus {
    RaftStatus {
        applied: local.applied,
        last_index: local.last_index,
        this_node: local.this_node,
        this_role: "none".to_owned(),
        disk_error: local.disk_error,
        ..leader_status
    }
}

async fn fetch_status_from_leader(client: &NodeClient) -> Result<RaftStatus> {
    let request = Request::get(format!("{MEMBERSHIP_API_PREFIX}raft")).body(Body::empty())?;
    let response = client.send_request(request).await.map_err(|e| anyhow::anyhow!(e))?;
    anyhow::ensure!(response.status().is_success(), "{}", response.status());
    Ok(serde_json::from_slice(&response.into_body().collect().await?.to_bytes())?)
}

/// Selects the active voter that has replicated most of the log, since it can lead soonest. Among equals the
/// choice is random: otherwise a rolling restart would always transfer leadership to the same node.
pub fn choose_next_leader(status: &StoreStatus) -> Option<u64> {
    let is_candidate =
        |p: &&MemberProgress| p.id != status.id && p.recent_active && status.voters.contains(&p.id);
    let candidates = status.progress.iter().filter(is_candidate);
    candidates.max_by_key(|p| (p.matched, rand::random::<u32>())).map(|p| p.id)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[test]
    fn new_voters_are_shown_as_learners_until_their_promotion_has_ended() {
        let status =
            StoreStatus { voters: vec![1, 2, 3], incoming_voters: vec![2, 3], ..StoreStatus::default() };
        let roster = MemberRoster::new(Vec::new(), 0);
        let with_leader = to_named_status(&StoreStatus { leader: Some(1), ..status.clone() }, &roster, "a");
        assert_eq!(with_leader.voters, ["1"]);
        assert_eq!(with_leader.learners, ["2", "3"]);
        assert_eq!(to_named_status(&status, &roster, "a").voters, ["1", "2", "3"], "the election needs them");
    }

    #[test]
    fn successor_is_a_random_active_voter_with_the_whole_log() {
        let progress = |id, matched, recent_active| MemberProgress { id, matched, recent_active };
        let status = StoreStatus {
            id: 1,
            voters: vec![1, 2, 3, 4, 5],
            progress: vec![
                progress(1, 9, true),
                progress(2, 9, true),
                progress(3, 9, true),
                progress(4, 8, true),
                progress(5, 9, false),
                progress(6, 9, true),
            ],
            ..StoreStatus::default()
        };
        let leaders: BTreeSet<_> = (0..200).filter_map(|_| choose_next_leader(&status)).collect();
        assert_eq!(leaders, BTreeSet::from([2, 3]));
        assert_eq!(choose_next_leader(&StoreStatus { voters: vec![1], ..status }), None);
    }

    #[test]
    fn replica_is_current_only_with_a_leader_and_in_the_configuration() {
        let status = |id, leader| StoreStatus {
            id,
            voters: vec![1, 2, 3],
            learners: vec![4],
            leader,
            ..StoreStatus::default()
        };
        for (id, leader, expected) in
            [(1, Some(2), true), (4, Some(2), true), (5, Some(2), false), (1, None, false)]
        {
            assert_eq!(is_replica_current(&status(id, leader)), expected, "{id} {leader:?}");
        }
        assert!(
            !is_replica_current(&StoreStatus { id: 1, ..StoreStatus::default() }),
            "the replica has no data yet"
        );
    }

    /// Collects what is logged.
    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);

    impl std::io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_change_of_the_leader_is_logged_once() {
        let log = LogBuffer::default();
        let writer = log.clone();
        let subscriber = tracing_subscriber::fmt().without_time().with_target(false).with_ansi(false);
        let _logging =
            tracing::subscriber::set_default(subscriber.with_writer(move || writer.clone()).finish());
        let (sender, receiver) = watch::channel(RaftStatus::default());
        let logging = tokio::spawn(log_leader_changes(receiver));
        let leader = |name: &str| (!name.is_empty()).then(|| name.to_owned());
        // The log positions change all the time.
        for (name, term, applied) in
            [("node1", 4, 1), ("node1", 4, 2), ("", 5, 2), ("node3", 5, 2), ("node3", 5, 3), ("node3", 6, 3)]
        {
            sender.send_replace(RaftStatus { leader: leader(name), term, applied, ..RaftStatus::default() });
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        sender.send_replace(RaftStatus { term: 6, ..RaftStatus::default() });
        tokio::time::sleep(2 * LEADERLESS_WARNING_DELAY).await;
        drop(sender);
        logging.await.unwrap();
        let log = String::from_utf8(log.0.lock().clone()).unwrap();
        assert_eq!(
            log.lines().map(str::trim).collect::<Vec<_>>(),
            [
                "INFO leader changed leader=node3 term=5 previous=node1",
                "INFO leader elected again leader=node3 term=6",
                "WARN found no leader, more than half of the voters have to be up previous=node3",
            ]
        );
    }

    #[test]
    fn node_without_a_replica_shows_the_leaders_status_and_its_own_disk_error() {
        let local =
            RaftStatus { this_node: "d".into(), disk_error: Some("full".into()), ..RaftStatus::default() };
        let leader_status = RaftStatus {
            leader: Some("a".into()),
            voters: vec!["a".into()],
            committed: 7,
            applied: 7,
            this_node: "a".into(),
            this_role: "leader".into(),
            ..RaftStatus::default()
        };
        let status = merge_with_leader_status(local, leader_status);
        assert_eq!((status.leader.as_deref(), status.committed, status.applied), (Some("a"), 7, 0));
        assert_eq!((&*status.this_node, &*status.this_role), ("d", "none"));
        assert_eq!(status.disk_error.as_deref(), Some("full"));
    }
}
