//! Recovers a node whose replica of the cluster's state is damaged. If it is the only voter, it continues with
//! what can be read. If the cluster runs without it, it gets a new Raft id and an empty replica, which the leader
//! fills. Otherwise the replica may be the last one, and stays as it is. Containers keep running.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use api_client::{ApiClient, ApiEvent, ResourceApi, create_event};
use cluster::members::{new_raft_id, target_voter_count};
use cluster::node_files::{NodeFiles, NodeMembershipState};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use store::{DataLoss, RaftTransport, Store, StoreConfig, StoreOpenError, StoreStatus};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::recovery::incarnation::is_cluster_running;

/// Pause between attempts to change `node.json`.
const RECORD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Pause between attempts to record the event about a recovery.
const EVENT_RETRY_DELAY: Duration = Duration::from_secs(5);
const EVENT_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// What happened to a damaged replica. The file is next to the damaged files, so that it disappears with them.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct RecoveryReport {
    time: Timestamp,
    message: String,
    is_event_recorded: bool,
}

/// Opens the node's replica. If it is damaged and this node is the only voter, continues with what can be read.
pub async fn open_store(
    files: &NodeFiles,
    state: &NodeMembershipState,
    transport: Arc<dyn RaftTransport>,
) -> Result<Store> {
    let config = StoreConfig {
        // `node.json` is written after the store was opened for the first time.
        has_been_opened: files.load_state()?.is_some(),
        ..StoreConfig::new(files.raft_directory(), state.member.id)
    };
    let error = match Store::open(config.clone(), transport.clone()).await {
        Ok(store) => return Ok(store),
        Err(error) => error,
    };
    let eligible_members = state.members.iter().filter(|m| m.vote || m.name == state.member.name).count();
    let may_be_only_voter = state.is_only_voter.unwrap_or_else(|| target_voter_count(eligible_members) == 1);
    let (directory, damaged_directory) = (files.raft_directory(), files.damaged_raft_directory());
    // An attempt to recover a missing replica would create an empty one, which counts as valid the next time.
    let is_recoverable = matches!(error, StoreOpenError::Damaged { .. }) && directory.join("lock").exists();
    if !is_recoverable || !may_be_only_voter {
        return Err(error.into());
    }
    let id = state.member.id;
    let recovery = sys::run_blocking(move || store::recover_only_voter(&directory, &damaged_directory, id));
    let Some(loss) = recovery.await? else { return Err(error.into()) };
    report_recovery(files, format!("{error}. {}", describe_loss(&loss)));
    Ok(Store::open(config, transport).await?)
}

/// If the node could not start because its replica is damaged, and the cluster runs without it, replaces the
/// replica by an empty one. Otherwise returns the error.
pub async fn replace_damaged_replica(files: &NodeFiles, error: anyhow::Error) -> Result<NodeMembershipState> {
    let damage = match error.downcast_ref::<StoreOpenError>() {
        Some(damage @ StoreOpenError::Damaged { .. }) => damage.to_string(),
        _ => return Err(error),
    };
    let state = files.load_state()?.context("node.json no longer exists")?;
    if is_cluster_running(state.other_members(), state.incarnation).await {
        return replace_replica(files, &damage);
    }
    let advice = if state.is_only_voter == Some(true) || state.members.len() == 1 {
        "only this node has the cluster's state, and cannot read it: continue with its newest copy (kube-config enable-master --from-copy)"
    } else {
        "no other node can replace this node's damaged copy of the cluster's state now: start the other nodes. If they find no leader either, run kube-config enable-master --from-copy on one of them, or here if they are lost"
    };
    Err(error.context(advice))
}

/// Records in `node.json` whether this node is the only voter. A damaged replica may no longer contain this. The
/// record is withdrawn as soon as another node begins to copy the state: that node may vote later, and has the changes that
/// a recovery would lose.
pub async fn record_only_voter(files: NodeFiles, mut status: watch::Receiver<StoreStatus>) {
    // The first status has the voters of the snapshot, without the later changes in the log.
    if status.wait_for(|status| status.applied >= status.committed).await.is_err() {
        return;
    }
    loop {
        let (id, is_recorded) = {
            let status = status.borrow_and_update();
            (status.id, is_only_voter(&status))
        };
        let files = files.clone();
        let record = move || {
            files.update_state(|state| {
                // The node may already have another id, with which it restarts.
                if state.member.id == id {
                    state.is_only_voter = Some(is_recorded);
                }
            })
        };
        if let Err(error) = sys::run_blocking(record).await {
            tracing::warn!(
                error = format_args!("{error:#}"),
                "cannot record whether this node is the only voter"
            );
            tokio::time::sleep(RECORD_RETRY_DELAY).await;
            continue;
        }
        if status.wait_for(|status| is_only_voter(status) != is_recorded).await.is_err() {
            return;
        }
    }
}

fn is_only_voter(status: &StoreStatus) -> bool {
    status.voters == [status.id] && status.outgoing_voters.is_empty() && status.learners.is_empty()
}

/// Keeps the files of a replica with which the node could not start, when a copy of the state replaces it.
pub fn keep_unreadable_replica(files: &NodeFiles, message: String) {
    match store::set_replica_aside(&files.raft_directory(), &files.damaged_raft_directory()) {
        Ok(()) => report_recovery(files, message),
        Err(error) => tracing::warn!(%error, "cannot keep damaged copy of the cluster's state"),
    }
}

/// Gives this node a new Raft id and an empty replica. With the old id, it must not vote again: it may have
/// forgotten its votes and the entries that it acknowledged.
pub fn replace_replica(files: &NodeFiles, damage: &str) -> Result<NodeMembershipState> {
    // The id is saved first, so that the old one is never used with an empty replica.
    let new_id = new_raft_id();
    let state = files.update_state(|state| {
        state.member.id = new_id;
        state.is_only_voter = Some(false);
    })?;
    let state = state.context("node.json no longer exists")?;
    store::set_replica_aside(&files.raft_directory(), &files.damaged_raft_directory())
        .context("cannot replace the damaged copy of the cluster's state")?;
    report_recovery(
        files,
        format!("{damage}. This node gets the cluster's state from the other nodes again"),
    );
    Ok(state)
}

fn report_recovery(files: &NodeFiles, message: String) {
    tracing::error!(%message, "recovered damaged copy of the cluster's state");
    let report = RecoveryReport { time: Timestamp::now(), message, is_event_recorded: false };
    if let Err(error) = state_file::save_json(&report_path(files), &report, 0o600) {
        tracing::warn!(error = format_args!("{:#}", anyhow::Error::from(error)), "cannot save report");
    }
}

fn report_path(files: &NodeFiles) -> PathBuf {
    files.damaged_raft_directory().join("report.json")
}

fn describe_loss(loss: &DataLoss) -> String {
    let time = |time: Option<SystemTime>| {
        time.and_then(|time| Timestamp::try_from(time).ok())
            .map_or_else(|| "an unknown time".to_owned(), |time| format!("{time:.0}"))
    };
    let lost_changes = match loss.lost_entries {
        Some(0) => {
            return format!("No change was lost. The state continues at revision {}", loss.new_revision);
        }
        Some(count) => format!("{count} changes"),
        None => "An unknown number of changes".to_owned(),
    };
    format!(
        "{lost_changes} after revision {} were lost, which were made between {} and {}. The state continues at revision {}",
        loss.kept_revision,
        time(loss.kept_until),
        time(loss.last_write),
        loss.new_revision
    )
}

/// Describes the last recovery and repaired files for `kube-config info`, as long as the damaged files exist.
pub fn describe_recovery(files: &NodeFiles) -> Option<String> {
    let descriptions = [describe_replica_recovery(files), files.describe_repairs()];
    descriptions.into_iter().flatten().reduce(|first, second| format!("{first}. {second}"))
}

fn describe_replica_recovery(files: &NodeFiles) -> Option<String> {
    let report: RecoveryReport = state_file::load_json(&report_path(files)).ok()??;
    let directory = files.damaged_raft_directory();
    let (time, message) = (report.time, report.message);
    Some(format!(
        "{time:.0}: {message}. The damaged files are in {}, until you delete them",
        directory.display()
    ))
}

/// Records an event about the last recovery, unless this has been done.
pub async fn record_recovery_event(files: NodeFiles, client: ApiClient, node_name: String) {
    let Ok(Some(mut report)) = state_file::load_json::<RecoveryReport>(&report_path(&files)) else { return };
    if report.is_event_recorded {
        return;
    }
    let nodes = ResourceApi::<Node>::all(client.clone());
    loop {
        let write = async {
            let node = nodes.get(&node_name).await?;
            let event = ApiEvent::warning("bramble", &node, "ClusterStateRecovered", report.message.clone());
            create_event(&client, event).await
        };
        match timeout(EVENT_WRITE_TIMEOUT, write).await {
            Ok(Ok(())) => break,
            Ok(Err(error)) => tracing::debug!(%error, "cannot record event about recovery yet"),
            Err(_) => tracing::debug!("timed out while recording event about recovery"),
        }
        tokio::time::sleep(EVENT_RETRY_DELAY).await;
    }
    report.is_event_recorded = true;
    let save_report = move || state_file::save_json(&report_path(&files), &report, 0o600);
    if let Err(error) = sys::run_blocking(save_report).await {
        tracing::debug!(%error, "cannot save report");
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use cluster::join::ClusterNetworks;
    use cluster::members::ClusterMember;
    use http::{Method, Request, Response};
    use http_body_util::Full;
    use store::KeyspaceSnapshot;

    use super::*;

    struct NoTransport;

    impl RaftTransport for NoTransport {
        fn send(&self, _: u64, _: Bytes) {}
    }

    fn member(name: &str, id: u64) -> ClusterMember {
        ClusterMember {
            name: name.into(),
            id,
            addresses: Vec::new(),
            port: 6443,
            vote: true,
            key: name.into(),
            format: 1,
        }
    }

    /// The files of a node with a damaged log, in a cluster of three members of which the others are off.
    fn files_with_damaged_log(
        dir: &std::path::Path,
        is_only_voter: bool,
    ) -> (NodeFiles, NodeMembershipState) {
        let files = NodeFiles::new(dir);
        let state = NodeMembershipState {
            cluster_id: "c".into(),
            member: member("a", 1),
            settings: ClusterNetworks::default(),
            members: vec![member("a", 1), member("b", 2), member("c", 3)],
            pod_cidr: None,
            ipv6_pod_cidr: None,
            first: true,
            incarnation: 5,
            is_only_voter: Some(is_only_voter),
            has_checked_member_versions: true,
            fixed_address: None,
        };
        files.save_state(&state).unwrap();
        let snapshot = KeyspaceSnapshot { revision: 7, records: Vec::new() };
        store::create_store_directory(&files.raft_directory(), 1, snapshot).unwrap();
        std::fs::remove_file(files.raft_directory().join("log")).unwrap();
        (files, state)
    }

    #[tokio::test]
    async fn only_voter_continues_although_lost_nodes_are_still_members() {
        let dir = tempfile::tempdir().unwrap();
        let (files, state) = files_with_damaged_log(dir.path(), true);
        let store = open_store(&files, &state, Arc::new(NoTransport)).await.unwrap();
        assert!(store::Kv::revision(&store) > 7);
        assert!(describe_recovery(&files).is_some());
        store.close().await;
    }

    #[tokio::test]
    async fn damaged_replica_is_kept_while_no_other_node_has_the_state() {
        let dir = tempfile::tempdir().unwrap();
        let (files, state) = files_with_damaged_log(dir.path(), false);
        // A cluster of two members has one voter, which can be the other one.
        let state = NodeMembershipState { members: state.members[..2].to_vec(), ..state };
        files.save_state(&state).unwrap();
        for _ in 0..2 {
            let error = open_store(&files, &state, Arc::new(NoTransport)).await.err().unwrap();
            let error = replace_damaged_replica(&files, error).await.unwrap_err();
            assert!(format!("{error:#}").contains("enable-master --from-copy"), "{error:#}");
        }
        assert!(files.raft_directory().join("snapshot").exists());
        assert_eq!(files.load_state().unwrap(), Some(state.clone()));
        // A missing replica is not replaced by an empty one with the same Raft id either.
        std::fs::remove_dir_all(files.raft_directory()).unwrap();
        let state = NodeMembershipState { is_only_voter: Some(true), ..state };
        for _ in 0..2 {
            assert!(open_store(&files, &state, Arc::new(NoTransport)).await.is_err());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn event_about_recovery_is_written_again_after_failures() {
        let dir = tempfile::tempdir().unwrap();
        let files = NodeFiles::new(dir.path());
        std::fs::create_dir(files.damaged_raft_directory()).unwrap();
        report_recovery(&files, "damage".into());
        let writes = Arc::new(AtomicUsize::new(0));
        let counter = writes.clone();
        // The first write gets no response, and the second one an error.
        let client = ApiClient::new(tower::service_fn(move |request: Request<Full<Bytes>>| {
            let write = (request.method() == Method::POST).then(|| counter.fetch_add(1, Ordering::Relaxed));
            async move {
                if write == Some(0) {
                    std::future::pending::<()>().await;
                }
                let code = if write == Some(1) { 503 } else { 200 };
                Response::builder().status(code).body(Full::<Bytes>::from(r#"{"metadata": {}}"#))
            }
        }));
        for _ in 0..2 {
            record_recovery_event(files.clone(), client.clone(), "a".into()).await;
            assert_eq!(writes.load(Ordering::Relaxed), 3);
        }
    }

    #[test]
    fn node_is_no_longer_the_only_voter_when_another_copies_the_state() {
        let alone = StoreStatus { id: 1, voters: vec![1], ..StoreStatus::default() };
        assert!(is_only_voter(&alone));
        assert!(!is_only_voter(&StoreStatus { learners: vec![2], ..alone.clone() }));
        assert!(!is_only_voter(&StoreStatus { id: 2, ..alone }));
    }

    #[test]
    fn report_names_the_lost_revisions_and_times() {
        let time = |seconds| Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        let loss = DataLoss {
            kept_revision: 41,
            kept_until: time(60),
            last_write: time(3600),
            lost_entries: Some(7),
            new_revision: 1_000_000_041,
        };
        assert_eq!(
            describe_loss(&loss),
            "7 changes after revision 41 were lost, which were made between 1970-01-01T00:01:00Z and 1970-01-01T01:00:00Z. The state continues at revision 1000000041"
        );
        let loss = DataLoss { lost_entries: Some(0), ..loss };
        assert_eq!(describe_loss(&loss), "No change was lost. The state continues at revision 1000000041");
    }
}
