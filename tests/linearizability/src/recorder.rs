//! Records operations and watches of several clients. Each client has a connection of its own to one of the
//! nodes, as kubectl on that node would have.
//!
//! The clients run in the network `lan` of a test cluster, so a partition between nodes does not affect them:
//! they reach an isolated leader, which must not answer from its old state.

mod api_connection;
mod object_client;
mod object_watcher;

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio_rustls::rustls::ClientConfig;

use crate::history::{FaultRecord, History, Micros, Operation, Revision, WatchStream};
use object_client::ObjectClient;
use object_watcher::ObjectWatcher;

const CLIENTS_PER_NODE: usize = 2;
const KEYS: usize = 3;
/// After the last fault ended, each client has to write this often.
const FINAL_WRITES_PER_CLIENT: u64 = 5;
/// Without faults, timeouts grow by the elapsed time divided by this number.
const TIMEOUT_GROWTH_DIVISOR: u64 = 4;

/// Where the clients connect to, and which objects they use.
#[derive(Clone, Debug)]
pub struct RecorderConfig {
    /// The API address of each node. The first is node 1.
    pub addresses: Vec<SocketAddr>,
    pub tls: Arc<ClientConfig>,
    pub namespace: String,
    /// Keys begin with this name. It must be new for each recording.
    pub name: String,
    pub seed: u64,
}

/// What the clients of a recording share.
#[derive(Debug)]
struct SharedState {
    config: RecorderConfig,
    start: Instant,
    is_stopping: AtomicBool,
    /// The time since which no fault is injected. `Micros::MAX` while faults are injected.
    undisturbed_since: AtomicU64,
    /// Number of successful writes of each client.
    write_counts: Vec<AtomicU64>,
    next_write: AtomicU64,
    /// Watchers end when they have seen this revision.
    last_revision: AtomicU64,
}

impl SharedState {
    fn now(&self) -> Micros {
        u64::try_from(self.start.elapsed().as_micros()).unwrap_or(Micros::MAX)
    }

    /// During faults, timeouts are short, so that clients soon try again. Before and after the faults, requests have
    /// to succeed, so timeouts grow until they suffice for a slow machine.
    fn extend_timeout(&self, timeout: Duration) -> Duration {
        let undisturbed_time = self.now().saturating_sub(self.undisturbed_since.load(Ordering::Relaxed));
        timeout + Duration::from_micros(undisturbed_time / TIMEOUT_GROWTH_DIVISOR)
    }

    fn keys(&self) -> Vec<String> {
        (1..=KEYS).map(|number| format!("{}-{number}", self.config.name)).collect()
    }
}

/// A recording that is under way.
#[derive(Debug)]
pub struct Recording {
    shared: Arc<SharedState>,
    thread: JoinHandle<Result<History, String>>,
    faults: Vec<FaultRecord>,
}

impl Recording {
    /// Starts the clients in a network namespace, when all watches have begun.
    pub fn start(config: RecorderConfig, network_namespace: &Path) -> Result<Self, String> {
        let namespace = File::open(network_namespace)
            .map_err(|error| format!("{}: {error}", network_namespace.display()))?;
        let client_count = config.addresses.len() * CLIENTS_PER_NODE;
        let shared = Arc::new(SharedState {
            config,
            start: Instant::now(),
            is_stopping: AtomicBool::new(false),
            undisturbed_since: AtomicU64::new(0),
            write_counts: (0..client_count).map(|_| AtomicU64::new(0)).collect(),
            next_write: AtomicU64::new(1),
            last_revision: AtomicU64::new(Revision::MAX),
        });
        let (started, has_started) = mpsc::channel();
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                .map_err(|error| format!("cannot enter the network namespace: {error}"))?;
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|error| format!("cannot start the clients: {error}"))?;
            runtime.block_on(record(thread_shared, started))
        });
        // If the thread has failed, `finish` returns its error.
        let _ = has_started.recv();
        shared.undisturbed_since.store(Micros::MAX, Ordering::Relaxed);
        Ok(Self { shared, thread, faults: Vec::new() })
    }

    pub fn now(&self) -> Micros {
        self.shared.now()
    }

    pub fn add_fault(&mut self, fault: FaultRecord) {
        self.faults.push(fault);
    }

    /// Waits until each client has written successfully several times, stops them, and returns what they saw.
    pub fn finish(self) -> Result<History, String> {
        self.shared.undisturbed_since.store(self.now(), Ordering::Relaxed);
        let counts = || self.shared.write_counts.iter().map(|count| count.load(Ordering::Relaxed));
        let final_counts: Vec<u64> = counts().map(|count| count + FINAL_WRITES_PER_CLIENT).collect();
        tests::poll_until(|| {
            let is_behind = counts().zip(&final_counts).any(|(count, last)| count < *last);
            if is_behind && !self.thread.is_finished() {
                return Err("not every client can write after the last fault".to_owned());
            }
            Ok(())
        })?;
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        let mut history = self.thread.join().map_err(|_| "a client panicked".to_owned())??;
        history.faults = self.faults;
        Ok(history)
    }
}

async fn record(shared: Arc<SharedState>, started: mpsc::Sender<()>) -> Result<History, String> {
    let node_count = shared.config.addresses.len();
    let client_count = node_count * CLIENTS_PER_NODE;
    let mut rng = StdRng::seed_from_u64(shared.config.seed);
    let mut watchers = Vec::new();
    for index in 0..node_count {
        let mut watcher = ObjectWatcher::new(Arc::clone(&shared), client_count + index, index, rng.random());
        watcher.list_and_watch().await?;
        watchers.push(tokio::spawn(watcher.run()));
    }
    let clients: Vec<_> = (0..client_count)
        .map(|index| {
            let client = ObjectClient::new(Arc::clone(&shared), index, index % node_count, rng.random());
            tokio::spawn(client.run())
        })
        .collect();
    let _ = started.send(());

    let mut history = History::default();
    let mut last_client = None;
    for client in clients {
        let mut client = client.await.map_err(|error| error.to_string())?;
        history.operations.append(&mut client.operations);
        last_client = Some(client);
    }
    let Some(mut client) = last_client else { return Err("there are no nodes".to_owned()) };
    // All nodes have to agree on the result. The last write shows the watchers where the recording ends.
    for node in 0..node_count {
        client.list_through(node).await?;
    }
    let last_revision = client.write_last_object().await?;
    shared.last_revision.store(last_revision, Ordering::Relaxed);
    history.operations.append(&mut client.operations);
    for watcher in watchers {
        let (mut operations, mut streams): (Vec<Operation>, Vec<WatchStream>) =
            watcher.await.map_err(|error| error.to_string())??;
        history.operations.append(&mut operations);
        history.streams.append(&mut streams);
    }
    history.operations.sort_by_key(|operation| operation.start);
    Ok(history)
}
