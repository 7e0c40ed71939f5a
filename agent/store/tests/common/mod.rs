//! An in-memory network, and helpers for tests with clusters of real stores.
#![allow(dead_code, reason = "each test binary uses only some of these")]

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use store::{CommitError, Kv, KvWrite, Precondition, RaftTransport, Store, StoreConfig, StoreStatus, Txn};
use tokio::sync::watch;

/// Ends a step that hangs.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Carries Raft messages between the stores of one process.
#[derive(Clone)]
pub struct InMemoryNetwork {
    nodes: Arc<Mutex<HashMap<u64, Store>>>,
    /// Nodes whose network is disconnected.
    disconnected: Arc<Mutex<HashSet<u64>>>,
    /// While a node's lock is held, its Raft thread hangs when it sends a message.
    send_locks: Arc<Mutex<HashMap<u64, Arc<tokio::sync::Mutex<()>>>>>,
    /// Number of messages that were sent.
    sent_messages: Arc<watch::Sender<u64>>,
}

struct NodeTransport {
    network: InMemoryNetwork,
    sender_id: u64,
}

impl RaftTransport for NodeTransport {
    fn send(&self, recipient: u64, message: Bytes) {
        drop(self.network.send_lock(self.sender_id).blocking_lock());
        self.network.sent_messages.send_modify(|n| *n += 1);
        let is_snapshot = message.starts_with(&[8, 7]);
        let disconnected = self.network.disconnected.lock();
        let is_connected = !disconnected.contains(&self.sender_id) && !disconnected.contains(&recipient);
        drop(disconnected);
        let nodes = self.network.nodes.lock();
        let target = nodes.get(&recipient).filter(|_| is_connected);
        let is_sent =
            target.is_some_and(|store| store.receive_message(message, Some(self.sender_id)).is_ok());
        if let Some(sender) = nodes.get(&self.sender_id) {
            if is_snapshot {
                sender.report_snapshot(recipient, is_sent);
            } else if !is_sent {
                sender.report_unreachable(recipient);
            }
        }
    }
}

impl InMemoryNetwork {
    pub fn new() -> Self {
        Self {
            nodes: Arc::default(),
            disconnected: Arc::default(),
            send_locks: Arc::default(),
            sent_messages: Arc::new(watch::channel(0).0),
        }
    }

    pub async fn open_store(&self, config: StoreConfig) -> Store {
        let id = config.id;
        let link = Arc::new(NodeTransport { network: self.clone(), sender_id: id });
        let store = Store::open(config, link).await.unwrap();
        self.nodes.lock().insert(id, store.clone());
        store
    }

    /// Stops a node without telling the other members.
    pub async fn stop_node(&self, id: u64) {
        let store = self.nodes.lock().remove(&id).unwrap();
        store.close().await;
    }

    pub fn disconnect(&self, id: u64) {
        self.disconnected.lock().insert(id);
    }

    fn send_lock(&self, id: u64) -> Arc<tokio::sync::Mutex<()>> {
        self.send_locks.lock().entry(id).or_default().clone()
    }

    /// Stops a node's Raft thread until the returned guard is dropped.
    pub async fn freeze(&self, id: u64) -> tokio::sync::OwnedMutexGuard<()> {
        self.send_lock(id).lock_owned().await
    }

    pub fn reconnect_all(&self) {
        self.disconnected.lock().clear();
    }

    /// Waits until this many more messages were sent.
    pub async fn wait_for_messages(&self, count: u64) {
        let mut sent_messages = self.sent_messages.subscribe();
        let target_count = *sent_messages.borrow() + count;
        with_timeout(sent_messages.wait_for(|n| *n >= target_count)).await.unwrap();
    }
}

pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, future).await.expect("the test step timed out")
}

/// Waits until the store's status fulfils a condition, and returns it.
pub async fn wait_for_status(store: &Store, condition: impl Fn(&StoreStatus) -> bool) -> StoreStatus {
    let mut status = store.status();
    let result = tokio::time::timeout(TEST_TIMEOUT, status.wait_for(|s| condition(s))).await;
    match result {
        Ok(matching_status) => matching_status.unwrap().clone(),
        Err(_) => panic!("the expected status was never reached: {:?}", store.status().borrow()),
    }
}

pub fn put_txn(key: impl Into<String>, value: impl Into<Vec<u8>>) -> Txn {
    let value = Some(Bytes::from(value.into()));
    Txn { writes: vec![KvWrite { key: key.into(), precondition: Precondition::Any, value }] }
}

/// Starts a cluster with the voters 1 to n. Node 1 is the leader.
pub async fn start_cluster(net: &InMemoryNetwork, configs: Vec<StoreConfig>) -> Vec<Store> {
    let mut stores = Vec::new();
    for config in configs {
        stores.push(net.open_store(config).await);
    }
    let leader = &stores[0];
    leader.bootstrap().await.unwrap();
    wait_for_status(leader, |s| s.leading).await;
    let other_ids: Vec<u64> = (2..=stores.len() as u64).collect();
    for id in &other_ids {
        with_timeout(leader.change_membership(store::RaftMembershipChange::AddLearner(*id))).await.unwrap();
    }
    with_timeout(leader.change_membership(store::RaftMembershipChange::Promote(other_ids))).await.unwrap();
    for store in &stores {
        let count = stores.len();
        wait_for_status(store, |s| s.voters.len() == count && s.leader == Some(1)).await;
    }
    stores
}

/// Tries all stores, as a client would, until the leader has created the key. Returns its revision.
pub async fn create_on_leader(stores: &[Store], key: &str, value: &str) -> u64 {
    let mut txn = put_txn(key, value);
    txn.writes[0].precondition = Precondition::Absent;
    let mut may_be_applied = false;
    let work = async {
        loop {
            for store in stores {
                match store.commit(txn.clone()).await {
                    Ok(revision) => return revision,
                    Err(CommitError::OutcomeUnknown) => may_be_applied = true,
                    Err(CommitError::Conflict { current: Some(record), .. }) if may_be_applied => {
                        return record.mod_revision;
                    }
                    Err(CommitError::Conflict { .. } | CommitError::TooLarge { .. }) => panic!("refused"),
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        }
    };
    with_timeout(work).await
}
