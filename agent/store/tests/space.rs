//! Tests how much memory a store needs, and what it does on full disks.

#![allow(clippy::unwrap_used, reason = "tests and their helpers fail by panicking")]

mod common;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use common::{InMemoryNetwork, put_txn, start_cluster, wait_for_status, with_timeout};
use store::{
    CommitError, DiskOperation, DiskSpace, Kv, KvWrite, Precondition, RaftMembershipChange, Store,
    StoreConfig, Txn,
};
use tempfile::TempDir;

const MIB: usize = 1 << 20;

fn delete_txn(key: String) -> Txn {
    Txn { writes: vec![KvWrite { key, precondition: Precondition::Any, value: None }] }
}

/// Returns the settings of a member whose disk refuses these operations while `is_full` is true.
fn config_with_disk(
    dir: &TempDir,
    id: u64,
    is_full: &Arc<AtomicBool>,
    refused: &'static [DiskOperation],
) -> StoreConfig {
    let is_full = Arc::clone(is_full);
    let fault = move |operation| {
        let is_refused = is_full.load(Ordering::SeqCst) && refused.contains(&operation);
        if is_refused { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    };
    StoreConfig { disk_fault: Some(Arc::new(fault)), ..StoreConfig::new(dir.path().join(id.to_string()), id) }
}

async fn start_single_node(net: &InMemoryNetwork, config: StoreConfig) -> Store {
    let store = net.open_store(config).await;
    store.bootstrap().await.unwrap();
    wait_for_status(&store, |s| s.leading).await;
    store
}

async fn wait_for_snapshot_sizes(dir: &Path, is_expected: impl Fn(u64) -> bool) {
    let has_expected_size = |name: &&str| dir.join(name).metadata().is_ok_and(|file| is_expected(file.len()));
    with_timeout(async {
        while !["snapshot", "snapshot.prev"].iter().all(has_expected_size) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}

#[tokio::test]
async fn leader_stays_and_refuses_writes_while_no_disk_is_writable() {
    let (dir, net, is_full) = (TempDir::new().unwrap(), InMemoryNetwork::new(), Arc::default());
    let configs = (1..=3).map(|id| config_with_disk(&dir, id, &is_full, &[DiskOperation::Write]));
    let stores = start_cluster(&net, configs.collect()).await;
    let term = stores[0].status().borrow().term;
    is_full.store(true, Ordering::SeqCst);
    for key in ["/pending", "/refused"] {
        let result = with_timeout(stores[0].commit(put_txn(key, "1"))).await;
        assert!(matches!(result, Err(CommitError::Disk(_))), "{result:?}");
    }
    // Two seconds of heartbeats. A leadership transfer would suspend the lease.
    let mut status = stores[0].status();
    tokio::select! {
        () = net.wait_for_messages(40) => {}
        _ = status.wait_for(|s| s.term != term || !s.leading) => panic!("the leader has changed"),
    }
    assert!(with_timeout(stores[0].confirm_leadership(term)).await);
    is_full.store(false, Ordering::SeqCst);
    wait_for_status(&stores[0], |s| {
        s.disk_error.is_none() && s.majority_disk_space == Some(DiskSpace::Available)
    })
    .await;
    with_timeout(stores[0].commit(put_txn("/later", "1"))).await.unwrap();
    assert!(stores[0].get("/refused").is_none());
}

#[tokio::test]
async fn deletions_shrink_both_snapshots_on_a_full_disk_after_a_restart() {
    let (dir, net, is_full) = (TempDir::new().unwrap(), InMemoryNetwork::new(), Arc::default());
    let config =
        StoreConfig { snapshot_entries: 1, ..config_with_disk(&dir, 1, &is_full, &[DiskOperation::Reserve]) };
    let store = start_single_node(&net, config.clone()).await;
    for i in 0..3 {
        store.commit(put_txn(format!("/{i}"), vec![7; MIB])).await.unwrap();
    }
    let has_three_values = |size| size > 3 * MIB as u64;
    // Each entry causes a snapshot, unless one is being written.
    while !config.dir.join("snapshot.prev").metadata().is_ok_and(|file| has_three_values(file.len())) {
        store.commit(put_txn("/small", "1")).await.unwrap();
    }
    net.stop_node(1).await;
    is_full.store(true, Ordering::SeqCst);

    let store = net.open_store(StoreConfig { snapshot_entries: 10_000, ..config.clone() }).await;
    wait_for_status(&store, |s| s.leading && s.majority_disk_space == Some(DiskSpace::Full)).await;
    let used_bytes = store.space().used_bytes;
    for i in 0..2 {
        store.commit(delete_txn(format!("/{i}"))).await.unwrap();
    }
    assert_eq!(used_bytes - store.space().used_bytes, 2 * store::record_size("/0", &vec![7; MIB]));
    wait_for_snapshot_sizes(&config.dir, |size| size < 2 * MIB as u64).await;
    is_full.store(false, Ordering::SeqCst);
    wait_for_status(&store, |s| s.disk_space == DiskSpace::Available).await;
    let records = store.list("", None, 0).records;
    net.stop_node(1).await;
    let store = net.open_store(config).await;
    wait_for_status(&store, |s| s.leading).await;
    assert!(store.list("", None, 0).records == records);
}

/// Reads a line of `/proc/self/status` in MiB.
fn memory_of_process(field: &str) -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.trim_end_matches("kB").trim().parse::<usize>().unwrap() / 1024
}

/// Returns by how many MiB the process has grown at most during a task. Each test runs in a process of its own.
async fn peak_growth<T>(task: impl Future<Output = T>) -> (usize, T) {
    // Resets the peak (proc_pid_clear_refs(5)).
    std::fs::write("/proc/self/clear_refs", "5").unwrap();
    let size_before = memory_of_process("VmRSS:");
    let result = task.await;
    (memory_of_process("VmHWM:").saturating_sub(size_before), result)
}

#[tokio::test]
async fn state_is_in_memory_once_while_it_is_read_and_written() {
    const STATE_MIB: usize = 48;
    let (dir, net) = (TempDir::new().unwrap(), InMemoryNetwork::new());
    let value = bytes::Bytes::from(vec![7; MIB / 4]);
    let record = |i| store::KvRecord {
        key: format!("/{i}").into(),
        value: value.clone(),
        create_revision: 1,
        mod_revision: 1,
    };
    let snapshot = store::KeyspaceSnapshot { revision: 1, records: (0..4 * STATE_MIB).map(record).collect() };
    let config = StoreConfig { snapshot_entries: 2, ..StoreConfig::new(dir.path().join("1"), 1) };
    let create = async { store::create_store_directory(&config.dir, 1, snapshot).unwrap() };
    let (writing, ()) = peak_growth(create).await;
    let (reading, leader) = peak_growth(net.open_store(config)).await;
    wait_for_status(&leader, |s| s.leading).await;
    let (replicating, ()) = peak_growth(async {
        let learner = net.open_store(StoreConfig::new(dir.path().join("2"), 2)).await;
        with_timeout(leader.change_membership(RaftMembershipChange::AddLearner(2))).await.unwrap();
        wait_for_status(&learner, |s| s.revision == 1).await;
    })
    .await;
    let report = format!("writing {writing} MiB, reading {reading} MiB, replicating {replicating} MiB");
    println!("{report}");
    assert!(
        writing < STATE_MIB / 2 && reading < STATE_MIB * 3 / 2 && replicating < STATE_MIB * 3,
        "{report}"
    );
}
