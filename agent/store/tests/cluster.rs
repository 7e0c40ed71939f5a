//! Tests clusters of real stores with threads, disks and clocks. Only the network is in memory.

#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod common;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use common::{InMemoryNetwork, create_on_leader, put_txn, start_cluster, wait_for_status, with_timeout};
use futures::FutureExt;
use parking_lot::{Condvar, Mutex};
use store::{
    BootstrapError, CommitError, DiskOperation, Kv, MembershipChangeError, RaftMembershipChange, RaftRole,
    ReceiveError, Store, StoreConfig,
};
use tempfile::TempDir;

fn store_configs(dir: &TempDir, count: u64) -> Vec<StoreConfig> {
    (1..=count).map(|id| StoreConfig::new(dir.path().join(id.to_string()), id)).collect()
}

#[tokio::test]
async fn a_single_node_keeps_its_data_after_a_restart() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let store = net.open_store(StoreConfig::new(dir.path(), 1)).await;
    assert_eq!(store.status().borrow().role, RaftRole::Dormant);
    assert_eq!(store.commit(put_txn("/a", "1")).await, Err(CommitError::NotLeader));
    store.bootstrap().await.unwrap();
    assert_eq!(store.bootstrap().await, Err(BootstrapError::AlreadyInitialized));
    wait_for_status(&store, |s| s.leading).await;
    assert_eq!(store.commit(put_txn("/a", "1")).await, Ok(1));
    assert_eq!(store.commit(put_txn("/b", "2")).await, Ok(2));
    let records = store.list("", None, 0).records;
    net.stop_node(1).await;
    assert_eq!(
        store.commit(put_txn("/c", "3")).await,
        Err(CommitError::NotLeader),
        "a closed store no longer leads"
    );

    let store = net.open_store(StoreConfig::new(dir.path(), 1)).await;
    wait_for_status(&store, |s| s.leading).await;
    assert_eq!(store.list("", None, 0).records, records);
    assert_eq!(store.revision(), 2);
    assert_eq!(store.bootstrap().await, Err(BootstrapError::AlreadyInitialized));
    assert_eq!(store.commit(put_txn("/c", "3")).await, Ok(3));
}

#[tokio::test]
async fn concurrent_commits_share_syncs() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let syncs = Arc::new(Mutex::new(0));
    let counter = Arc::clone(&syncs);
    let mut config = StoreConfig::new(dir.path(), 1);
    config.disk_fault = Some(Arc::new(move |operation| {
        if operation == DiskOperation::Sync {
            *counter.lock() += 1;
        }
        Ok(())
    }));
    let store = net.open_store(config).await;
    store.bootstrap().await.unwrap();
    wait_for_status(&store, |s| s.leading).await;
    let commits = (0..500).map(|i| {
        let store = store.clone();
        async move { store.commit(put_txn(format!("/{i}"), "x")).await.unwrap() }
    });
    let mut commits = tokio::task::unconstrained(futures::future::join_all(commits));
    {
        // The first sync waits for this lock, so the count does not depend on how fast the commits are sent.
        let mut syncs = syncs.lock();
        *syncs = 0;
        assert_eq!((&mut commits).now_or_never(), None);
    }
    let mut revisions = with_timeout(commits).await;
    revisions.sort_unstable();
    assert_eq!(revisions, (1..=500).collect::<Vec<_>>());
    let syncs = *syncs.lock();
    assert!(syncs <= 50, "{syncs} syncs for 500 commits");
}

#[tokio::test]
async fn a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let stores = start_cluster(&net, store_configs(&dir, 3)).await;
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let leader = stores[0].clone();
    let log = Arc::clone(&acknowledged);
    let client = tokio::spawn(async move {
        for i in 0.. {
            match leader.commit(put_txn(format!("/{i}"), format!("{i}"))).await {
                Ok(revision) => log.lock().push((format!("/{i}"), revision)),
                Err(_) => return,
            }
        }
    });
    wait_for_status(&stores[2], |s| s.revision >= 20).await;
    net.stop_node(1).await;
    create_on_leader(&stores[1..], "/after", "x").await;
    with_timeout(client).await.unwrap();

    let leader = stores[1..].iter().find(|s| s.status().borrow().leading).unwrap();
    let acknowledged = acknowledged.lock();
    assert!(acknowledged.len() >= 20);
    for (key, revision) in acknowledged.iter() {
        let record = leader.get(key).unwrap_or_else(|| panic!("{key} was lost"));
        assert_eq!(record.mod_revision, *revision);
    }
}

#[tokio::test]
async fn a_wiped_node_rejoins_with_a_new_id_and_gets_a_snapshot() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let mut configs = store_configs(&dir, 3);
    for config in &mut configs {
        config.snapshot_entries = 50;
    }
    let stores = start_cluster(&net, configs).await;
    for i in 0..300 {
        stores[0].commit(put_txn(format!("/{i}"), vec![7; 100])).await.unwrap();
    }
    wait_for_status(&stores[0], |s| s.first_index > 100).await;
    net.stop_node(3).await;
    with_timeout(stores[0].change_membership(RaftMembershipChange::Remove(vec![3]))).await.unwrap();
    let mut config = StoreConfig::new(dir.path().join("4"), 4);
    config.snapshot_entries = 50;
    let new_store = net.open_store(config.clone()).await;
    with_timeout(stores[0].change_membership(RaftMembershipChange::AddLearner(4))).await.unwrap();
    wait_for_status(&new_store, |s| s.role == RaftRole::Learner && s.revision == 300).await;
    with_timeout(stores[0].change_membership(RaftMembershipChange::Promote(vec![4]))).await.unwrap();
    wait_for_status(&new_store, |s| s.voters == [1, 2, 4]).await;
    assert_eq!(new_store.list("", None, 0).records, stores[0].list("", None, 0).records);

    // The data must also be on the disk of the new member.
    net.stop_node(4).await;
    let reopened_store = net.open_store(config).await;
    assert!(reopened_store.revision() > 0);
    wait_for_status(&reopened_store, |s| s.revision == 300 && s.voters == [1, 2, 4]).await;
    assert_eq!(reopened_store.list("", None, 0).records, stores[0].list("", None, 0).records);
}

#[tokio::test]
async fn leadership_can_be_transferred() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let stores = start_cluster(&net, store_configs(&dir, 3)).await;
    stores[0].commit(put_txn("/a", "1")).await.unwrap();
    with_timeout(stores[0].transfer_leader(2)).await;
    wait_for_status(&stores[1], |s| s.leading).await;
    assert_eq!(stores[0].commit(put_txn("/b", "1")).await, Err(CommitError::NotLeader));
    assert_eq!(
        stores[0].change_membership(RaftMembershipChange::AddLearner(9)).await,
        Err(MembershipChangeError::NotLeader)
    );
    assert_eq!(with_timeout(stores[1].commit(put_txn("/b", "1"))).await, Ok(2));
}

#[tokio::test]
async fn a_leadership_transfer_leaves_no_commit_with_unknown_result() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let stores = start_cluster(&net, store_configs(&dir, 3)).await;
    let writers = (0..50).map(|writer| {
        let store = stores[0].clone();
        tokio::spawn(async move {
            for i in 0.. {
                if let Err(error) = store.commit(put_txn(format!("/{writer}/{i}"), "x")).await {
                    return (error, i);
                }
            }
            unreachable!("the loop has no end")
        })
    });
    let writers: Vec<_> = writers.collect();
    wait_for_status(&stores[1], |s| s.revision >= 200).await;
    with_timeout(stores[0].transfer_leader(2)).await;
    wait_for_status(&stores[1], |s| s.leading).await;
    for (writer, task_result) in
        with_timeout(futures::future::join_all(writers)).await.into_iter().enumerate()
    {
        let (error, acknowledged) = task_result.unwrap();
        assert_eq!(error, CommitError::NotLeader, "a client can safely try again");
        let stored_count = stores[1].list(&format!("/{writer}/"), None, 0).records.len();
        assert_eq!(stored_count, acknowledged, "exactly the acknowledged writes exist");
    }
}

#[tokio::test]
async fn a_disconnected_leader_steps_down_and_its_write_has_an_unknown_result() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let stores = start_cluster(&net, store_configs(&dir, 3)).await;
    stores[0].commit(put_txn("/a", "1")).await.unwrap();
    net.disconnect(1);
    assert_eq!(with_timeout(stores[0].commit(put_txn("/a", "lost"))).await, Err(CommitError::OutcomeUnknown));
    assert_eq!(create_on_leader(&stores[1..], "/b", "2").await, 2);
    net.reconnect_all();
    wait_for_status(&stores[0], |s| s.revision == 2 && s.leader.is_some()).await;
    assert_eq!(stores[0].get("/a").unwrap().value, "1");
    assert_eq!(stores[0].get("/b").unwrap().value, "2");
}

/// The entry is in the leader's log, so it may be committed later.
#[tokio::test]
async fn a_write_that_is_pending_when_the_store_closes_has_an_unknown_result() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let stores = start_cluster(&net, store_configs(&dir, 3)).await;
    net.disconnect(1);
    let (result, ()) = tokio::join!(stores[0].commit(put_txn("/a", "1")), net.stop_node(1));
    assert_eq!(result, Err(CommitError::OutcomeUnknown));
}

#[tokio::test]
async fn writes_fail_while_the_disk_is_full_and_then_succeed() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let is_disk_full = Arc::new(AtomicBool::new(false));
    let switch = Arc::clone(&is_disk_full);
    let mut config = StoreConfig::new(dir.path(), 1);
    config.disk_fault = Some(Arc::new(move |_| {
        if switch.load(Ordering::SeqCst) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }));
    let store = net.open_store(config).await;
    store.bootstrap().await.unwrap();
    wait_for_status(&store, |s| s.leading).await;
    store.commit(put_txn("/a", "1")).await.unwrap();
    is_disk_full.store(true, Ordering::SeqCst);
    let error = with_timeout(store.commit(put_txn("/b", "1"))).await;
    assert!(matches!(error, Err(CommitError::Disk(_))), "{error:?}");
    wait_for_status(&store, |s| s.disk_error.is_some()).await;
    let error = with_timeout(store.commit(put_txn("/c", "1"))).await;
    assert!(matches!(error, Err(CommitError::Disk(_))), "{error:?}");
    assert_eq!(store.get("/a").unwrap().value, "1");
    is_disk_full.store(false, Ordering::SeqCst);
    wait_for_status(&store, |s| s.disk_error.is_none()).await;
    with_timeout(store.commit(put_txn("/d", "1"))).await.unwrap();
    let records = store.list("", None, 0).records;
    net.stop_node(1).await;
    let store = net.open_store(StoreConfig::new(dir.path(), 1)).await;
    wait_for_status(&store, |s| s.leading).await;
    assert_eq!(store.list("", None, 0).records, records);
}

/// Makes a store's disk operations hang while the returned flag is true.
fn make_disk_blockable(config: &mut StoreConfig) -> Arc<(Mutex<bool>, Condvar)> {
    let gate = Arc::new((Mutex::new(false), Condvar::new()));
    let inner = Arc::clone(&gate);
    config.disk_fault = Some(Arc::new(move |_| {
        inner.1.wait_while(&mut inner.0.lock(), |is_blocked| *is_blocked);
        Ok(())
    }));
    gate
}

fn set_disk_blocked(gate: &(Mutex<bool>, Condvar), is_blocked: bool) {
    *gate.0.lock() = is_blocked;
    gate.1.notify_all();
}

#[tokio::test]
async fn commits_continue_while_a_snapshot_is_written() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let mut config = StoreConfig { snapshot_entries: 10, ..StoreConfig::new(dir.path(), 1) };
    let gate = make_disk_blockable(&mut config);
    let block = config.disk_fault.take().unwrap();
    config.disk_fault = Some(Arc::new(move |operation| {
        let is_snapshot = std::thread::current().name() == Some("store-snapshot");
        if is_snapshot { block(operation) } else { Ok(()) }
    }));
    let store = net.open_store(config).await;
    store.bootstrap().await.unwrap();
    wait_for_status(&store, |s| s.leading).await;
    set_disk_blocked(&gate, true);
    for i in 1..=100 {
        assert_eq!(with_timeout(store.commit(put_txn(format!("/{i}"), "x"))).await, Ok(i));
    }
    set_disk_blocked(&gate, false);
    // The second snapshot removes the entries before the first one.
    wait_for_status(&store, |s| s.first_index > 10).await;
    let records = store.list("", None, 0).records;
    drop(store);
    net.stop_node(1).await;
    let store = net.open_store(StoreConfig::new(dir.path(), 1)).await;
    wait_for_status(&store, |s| s.leading).await;
    assert_eq!(store.list("", None, 0).records, records);
}

#[tokio::test]
async fn an_only_voter_with_a_hanging_disk_stays_the_leader() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let mut configs = store_configs(&dir, 2);
    configs.iter_mut().for_each(|config| config.tick_interval = Duration::from_millis(20));
    let gate = make_disk_blockable(&mut configs[0]);
    let mut stores = Vec::new();
    for config in configs {
        stores.push(net.open_store(config).await);
    }
    stores[0].bootstrap().await.unwrap();
    wait_for_status(&stores[0], |s| s.leading).await;
    with_timeout(stores[0].change_membership(RaftMembershipChange::AddLearner(2))).await.unwrap();
    wait_for_status(&stores[1], |s| s.leader == Some(1)).await;
    set_disk_blocked(&gate, true);
    let hang = async {
        // Several election timeouts.
        let mut status = stores[1].status();
        let leader_change = status.wait_for(|s| s.leader != Some(1));
        assert!(tokio::time::timeout(Duration::from_secs(1), leader_change).await.is_err());
        set_disk_blocked(&gate, false);
    };
    let (result, ()) = tokio::join!(with_timeout(stores[0].commit(put_txn("/a", "1"))), hang);
    assert_eq!(result, Ok(1));
    wait_for_status(&stores[1], |s| s.revision == 1 && s.leader == Some(1)).await;
}

#[tokio::test]
async fn a_follower_with_a_hanging_disk_stays_active_and_does_not_stop_the_cluster() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let mut configs = store_configs(&dir, 3);
    let gate = make_disk_blockable(&mut configs[2]);
    let stores = start_cluster(&net, configs).await;
    let term = stores[0].status().borrow().term;
    set_disk_blocked(&gate, true);
    for i in 0..50 {
        with_timeout(stores[0].commit(put_txn(format!("/{i}"), "x"))).await.unwrap();
    }
    net.wait_for_messages(100).await;
    let status = stores[0].status().borrow().clone();
    assert!(status.leading && status.term == term, "{status:?}");
    assert!(status.progress.iter().all(|p| p.recent_active), "{status:?}");
    assert!(stores[2].revision() < 50);
    set_disk_blocked(&gate, false);
    wait_for_status(&stores[2], |s| s.revision == 50 && s.term == term).await;
}

#[tokio::test]
async fn a_leader_with_a_hanging_disk_commits_with_the_disks_of_the_others() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let mut configs = store_configs(&dir, 3);
    let gate = make_disk_blockable(&mut configs[0]);
    let stores = start_cluster(&net, configs).await;
    set_disk_blocked(&gate, true);
    for i in 1..=50 {
        assert_eq!(with_timeout(stores[0].commit(put_txn(format!("/{i}"), "x"))).await, Ok(i));
    }
    let records = stores[0].list("", None, 0).records;
    // The leader fails before its disk has responded.
    net.disconnect(1);
    assert_eq!(create_on_leader(&stores[1..], "/last", "x").await, 51);
    net.reconnect_all();
    set_disk_blocked(&gate, false);
    wait_for_status(&stores[0], |s| s.revision == 51).await;
    assert_eq!(stores[0].list("", None, 0).records[..records.len()], records);
}

#[tokio::test]
async fn a_leader_whose_disk_hangs_for_long_transfers_leadership() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let mut configs = store_configs(&dir, 3);
    let gate = make_disk_blockable(&mut configs[0]);
    configs.iter_mut().for_each(|config| config.tick_interval = Duration::from_millis(20));
    let stores = start_cluster(&net, configs).await;
    set_disk_blocked(&gate, true);
    stores[0].commit(put_txn("/a", "1")).await.unwrap();
    wait_for_status(&stores[0], |s| s.leader.is_some_and(|leader| leader != 1)).await;
    assert_eq!(create_on_leader(&stores[1..], "/b", "1").await, 2);
    set_disk_blocked(&gate, false);
    wait_for_status(&stores[0], |s| s.revision == 2).await;
}

#[tokio::test]
async fn hanging_disks_of_a_majority_are_not_called_full() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let mut configs = store_configs(&dir, 3);
    configs.iter_mut().for_each(|config| config.tick_interval = Duration::from_millis(20));
    let gates: Vec<_> = configs.iter_mut().map(make_disk_blockable).collect();
    let stores = start_cluster(&net, configs).await;
    gates.iter().for_each(|gate| set_disk_blocked(gate, true));
    let pending_result = with_timeout(stores[0].commit(put_txn("/pending", "1"))).await;
    wait_for_status(&stores[0], |s| s.majority_disk_space > Some(store::DiskSpace::Available)).await;
    let later_result = with_timeout(stores[0].commit(put_txn("/refused", "1"))).await;
    gates.iter().for_each(|gate| set_disk_blocked(gate, false));
    assert_eq!(pending_result, Err(CommitError::StalledDuringWrite));
    assert_eq!(later_result, Err(CommitError::Stalled));
    // The disks continue one after the other, so the leader may change.
    let is_recovered =
        |s: &store::StoreStatus| s.revision == 1 && s.disk_space == store::DiskSpace::Available;
    for store in &stores {
        wait_for_status(store, is_recovered).await;
        assert!(store.get("/pending").is_some() && store.get("/refused").is_none());
    }
}

/// While a process is frozen, other members elect a leader. When it continues, its status still says that it
/// leads. A read must not return old data then.
#[tokio::test]
async fn a_leader_that_was_frozen_does_not_answer_reads() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let stores = start_cluster(&net, store_configs(&dir, 3)).await;
    with_timeout(stores[0].wait_for_leader_lease()).await;
    let unfreeze = net.freeze(1).await;
    create_on_leader(&stores[1..], "/a", "1").await;
    assert!(stores[0].status().borrow().leading && stores[0].get("/a").is_none());
    assert_eq!(stores[0].wait_for_leader_lease().now_or_never(), None);
    drop(unfreeze);
    with_timeout(stores[0].wait_for_leader_lease()).await;
    assert!(!stores[0].status().borrow().leading);
}

#[tokio::test]
async fn an_idle_cluster_writes_nothing() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let operations = Arc::new(Mutex::new(0));
    let mut configs = store_configs(&dir, 3);
    for config in &mut configs {
        let counter = Arc::clone(&operations);
        config.disk_fault = Some(Arc::new(move |operation| {
            *counter.lock() += usize::from(operation != DiskOperation::Reserve);
            Ok(())
        }));
    }
    let stores = start_cluster(&net, configs).await;
    let revision = stores[0].commit(put_txn("/a", "1")).await.unwrap();
    for store in &stores {
        wait_for_status(store, |s| s.revision == revision && s.committed == s.last_index).await;
    }
    let mut statuses: Vec<_> = stores.iter().map(Store::status).collect();
    // Five seconds of heartbeats. The last write is sealed after two seconds.
    net.wait_for_messages(100).await;
    statuses.iter_mut().for_each(|s| s.mark_unchanged());
    let (operations_before, files_before) = (*operations.lock(), file_sizes_and_times(&dir));
    net.wait_for_messages(100).await;
    assert_eq!(*operations.lock(), operations_before);
    assert_eq!(file_sizes_and_times(&dir), files_before);
    for (status, store) in statuses.iter().zip(&stores) {
        assert!(!status.has_changed().unwrap(), "{:?}", store.status().borrow());
    }
}

fn file_sizes_and_times(dir: &TempDir) -> Vec<(std::path::PathBuf, u64, std::time::SystemTime)> {
    let mut files = Vec::new();
    for node in std::fs::read_dir(dir.path()).unwrap() {
        for file in std::fs::read_dir(node.unwrap().path()).unwrap() {
            let file = file.unwrap();
            let metadata = file.metadata().unwrap();
            files.push((file.path(), metadata.len(), metadata.modified().unwrap()));
        }
    }
    files.sort();
    files
}

#[tokio::test]
async fn invalid_messages_are_refused_and_do_no_harm() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let store = net.open_store(StoreConfig::new(dir.path(), 1)).await;
    store.bootstrap().await.unwrap();
    wait_for_status(&store, |s| s.leading).await;
    assert!(store.receive_message(vec![0xff; 100].into(), None).is_err());
    assert!(store.receive_message(vec![0; 32 << 20].into(), None).is_err());
    // Raft messages of each type to node 1 from node 2, with a high commit index and one entry of an unknown
    // type.
    for kind in 0..30 {
        for term in [0, 1, 2, 50] {
            let message = [8, kind, 16, 1, 24, 2, 32, term, 64, 99, 58, 4, 8, 77, 24, 1];
            // On another member's connection, the message is refused before Raft sees it.
            assert_eq!(
                store.receive_message(message.to_vec().into(), Some(3)),
                Err(ReceiveError::WrongSender(2))
            );
            let _ = store.receive_message(message.to_vec().into(), Some(2));
        }
    }
    assert!(store.receive_message(vec![8, 3, 16, 9, 24, 2].into(), None).is_err());
    // A message can still increase the term. The cluster then continues in the next one.
    create_on_leader(&[store], "/a", "1").await;
}

#[tokio::test]
async fn outgoing_voters_vote_until_the_membership_change_ends() {
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let stores = start_cluster(&net, store_configs(&dir, 3)).await;
    // The nodes 8 and 9 do not exist. The old voters can start this change, but the new ones cannot complete
    // it.
    let change = stores[0]
        .change_membership(RaftMembershipChange::Set { voters: vec![1, 8, 9], learners: Vec::new() });
    let joint_status = wait_for_status(&stores[0], |s| !s.outgoing_voters.is_empty());
    let (change_result, joint_status) = tokio::join!(with_timeout(change), joint_status);
    assert_eq!(change_result, Err(MembershipChangeError::OutcomeUnknown));
    assert_eq!((joint_status.voters, joint_status.outgoing_voters), (vec![1, 8, 9], vec![2, 3]));
    assert_eq!(joint_status.incoming_voters, [8, 9]);
}
