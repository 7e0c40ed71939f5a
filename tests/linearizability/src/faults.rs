//! A test cluster whose nodes can fail in ways that `hack/node` does not offer.
//!
//! Each node has a file system of its own, so that its disk can stop, and a library that shifts its clock.

use std::fmt;
use std::mem::discriminant;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tests::{NodeClocks, TestCluster};

pub const NODES: usize = 3;
/// The files take only the space that is used.
const DISK_SIZE: &str = "512M";
/// A slow disk works for the second of these times after it stopped for the first.
const SLOW_DISK_CYCLE: (Duration, Duration) = (Duration::from_millis(300), Duration::from_millis(30));

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// SIGKILL. The agent starts again after a second.
    Kill,
    /// SIGTERM, as for an upgrade.
    Restart,
    /// SIGSTOP: the node answers nothing, and does not notice how time passes.
    Freeze,
    /// The other nodes are unreachable in both directions.
    Partition,
    /// The node receives nothing from other nodes, but they receive what it sends.
    DeafNode,
    /// The other nodes receive nothing from the node.
    MuteNode,
    BlockDisk,
    SlowDisk,
    /// The wall clock is changed by this number of seconds, and later set back.
    ShiftClock(i64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub kind: FaultKind,
    pub node: usize,
    /// Time after the start of the round.
    pub delay: Duration,
    pub duration: Duration,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} of node {} after {:?} for {:?}", self.kind, self.node, self.delay, self.duration)
    }
}

/// Isolates the leader while it is frozen. When it continues, it must not answer from its old state, although
/// no time has passed for it and it learns nothing from the new leader.
pub fn isolated_frozen_leader(leader: usize) -> Vec<Fault> {
    let fault = |kind, delay, duration| Fault {
        kind,
        node: leader,
        delay: Duration::from_millis(delay),
        duration: Duration::from_millis(duration),
    };
    vec![fault(FaultKind::Freeze, 0, 2500), fault(FaultKind::Partition, 100, 3500)]
}

/// Returns each kind of fault once, in random order.
fn shuffled_fault_kinds(rng: &mut StdRng) -> Vec<FaultKind> {
    let mut kinds = vec![
        FaultKind::Kill,
        FaultKind::Restart,
        FaultKind::Freeze,
        FaultKind::Partition,
        FaultKind::DeafNode,
        FaultKind::MuteNode,
        FaultKind::BlockDisk,
        FaultKind::SlowDisk,
        FaultKind::ShiftClock(rng.random_range(-100_000..100_000)),
    ];
    kinds.shuffle(rng);
    kinds
}

/// Whether two faults cannot be injected at the same time.
fn are_exclusive(first: FaultKind, second: FaultKind) -> bool {
    let is_disk_fault = |kind| matches!(kind, FaultKind::BlockDisk | FaultKind::SlowDisk);
    discriminant(&first) == discriminant(&second) || (is_disk_fault(first) && is_disk_fault(second))
}

/// Chooses the faults of consecutive rounds. Their first faults go through all kinds before one is repeated.
#[derive(Debug, Default)]
pub struct FaultChooser {
    remaining_kinds: Vec<FaultKind>,
}

impl FaultChooser {
    /// Chooses one or two faults. The leader is affected more often than the others.
    pub fn choose_faults(&mut self, rng: &mut StdRng, leader: usize) -> Vec<Fault> {
        if self.remaining_kinds.is_empty() {
            self.remaining_kinds = shuffled_fault_kinds(rng);
        }
        let first_kind = self.remaining_kinds.pop().expect("there are kinds of faults");
        let first_node = if rng.random_bool(0.6) { leader } else { rng.random_range(1..=NODES) };
        let mut faults = vec![fault_at_random_time(rng, first_kind, first_node)];
        if rng.random_bool(0.5) {
            let kind = shuffled_fault_kinds(rng).into_iter().find(|kind| !are_exclusive(first_kind, *kind));
            let node = if rng.random_bool(0.5) { first_node } else { rng.random_range(1..=NODES) };
            faults.extend(kind.map(|kind| fault_at_random_time(rng, kind, node)));
        }
        faults
    }
}

fn fault_at_random_time(rng: &mut StdRng, kind: FaultKind, node: usize) -> Fault {
    Fault {
        kind,
        node,
        delay: Duration::from_millis(rng.random_range(0..500)),
        duration: Duration::from_millis(rng.random_range(1000..3000)),
    }
}

/// A cluster of three nodes with disks and clocks of their own.
#[derive(Debug)]
pub struct FaultyCluster {
    pub cluster: TestCluster,
    clocks: NodeClocks,
}

impl FaultyCluster {
    pub fn start(name: &str) -> Self {
        let cluster = TestCluster::not_started(name);
        create_disks(&cluster);
        let this = Self { clocks: NodeClocks::install(&cluster, NODES), cluster };
        this.cluster.start_nodes(&format!("--nodes {NODES}"), "");
        this.cluster.wait_for_three_voters(1);
        this
    }

    /// The network in which the nodes are, as a file of `ip netns`.
    pub fn network_namespace(&self) -> PathBuf {
        PathBuf::from(format!("/run/netns/{}-lan", self.cluster.cluster_name()))
    }

    pub fn api_addresses(&self) -> Vec<SocketAddr> {
        let addresses = (1..=NODES).map(|node| format!("{}:6443", self.cluster.node_address(node)));
        addresses.map(|address| address.parse().expect("an address and a port")).collect()
    }

    /// The number of the leader, according to the first node that knows one.
    pub fn leader(&self) -> usize {
        self.cluster.wait_until("a leader", |cluster| {
            let name = (1..=NODES).find_map(|node| cluster.leader_name(node))?;
            name.strip_prefix("node")?.parse().ok()
        })
    }

    /// Injects a fault and removes it again.
    pub fn run_fault(&self, fault: &Fault) {
        let Fault { kind, node, duration, .. } = *fault;
        match kind {
            FaultKind::Kill => self.signal_agent(node, "KILL"),
            FaultKind::Restart => self.signal_agent(node, "TERM"),
            FaultKind::Freeze => {
                self.signal_agent(node, "STOP");
                std::thread::sleep(duration);
                self.signal_agent(node, "CONT");
            }
            FaultKind::Partition => self.drop_frames(node, &["iifname", "oifname"], duration),
            FaultKind::DeafNode => self.drop_frames(node, &["oifname"], duration),
            FaultKind::MuteNode => self.drop_frames(node, &["iifname"], duration),
            FaultKind::BlockDisk => self.block_disk(node, duration),
            FaultKind::SlowDisk => {
                let end = Instant::now() + duration;
                while Instant::now() < end {
                    self.block_disk(node, SLOW_DISK_CYCLE.0);
                    std::thread::sleep(SLOW_DISK_CYCLE.1);
                }
            }
            FaultKind::ShiftClock(seconds) => {
                self.clocks.set_offset(node, seconds);
                std::thread::sleep(duration);
                self.clocks.set_offset(node, 0);
            }
        }
    }

    /// The agent may just be restarting, so this can fail.
    fn signal_agent(&self, node: usize, signal: &str) {
        self.cluster.try_run(node, &format!("kill -{signal} $(cat /run/agent.pid)"));
    }

    /// Drops what the bridge would forward from the node (`iifname`) or to it (`oifname`). The clients are not
    /// behind the bridge, so they still reach the node.
    fn drop_frames(&self, node: usize, directions: &[&str], duration: Duration) {
        // Another partition may affect the same node.
        let table = format!("bridge n{node}-{}", directions.join("-"));
        let rules = directions.iter().map(|direction| format!("{direction} n{node} drop;"));
        let rules = rules.collect::<Vec<_>>().join(" ");
        self.cluster.run(
            "lan",
            &format!(
                "nft 'table {table} {{ chain forward {{ type filter hook forward priority 0; {rules} }}; }}'"
            ),
        );
        std::thread::sleep(duration);
        self.cluster.run("lan", &format!("nft delete table {table}"));
    }

    fn block_disk(&self, node: usize, duration: Duration) {
        let disk = disk_path(&self.cluster, node);
        let seconds = duration.as_secs_f64();
        // A session of its own, so that the disk continues even if the test is killed. Processes that wait for
        // a frozen file system cannot be killed.
        run_on_host(
            &self.cluster,
            &format!(
                "setsid --wait sh -c 'fsfreeze --freeze {0} && {{ sleep {seconds}; fsfreeze --unfreeze {0}; }}'",
                disk.display()
            ),
        );
    }
}

fn disk_path(cluster: &TestCluster, node: usize) -> PathBuf {
    cluster.host_directory().join(format!("n{node}/disk"))
}

/// Gives each node a file system in a file. `hack/down` unmounts and deletes it.
fn create_disks(cluster: &TestCluster) {
    for node in 1..=NODES {
        let (disk, image) = (disk_path(cluster, node), disk_path(cluster, node).with_extension("ext4"));
        run_on_host(
            cluster,
            &format!(
                "mkdir -p {disk} && truncate -s {DISK_SIZE} {image} && mkfs.ext4 -q {image} && \
                 mount -o loop {image} {disk}",
                disk = disk.display(),
                image = image.display()
            ),
        );
    }
}

fn run_on_host(cluster: &TestCluster, script: &str) {
    let output = cluster.run_on_host(script);
    assert_eq!(output.code, 0, "{script}\n{}{}", output.stdout, output.stderr);
}

// The name `tests` would hide the crate of that name.
#[cfg(test)]
mod fault_chooser_tests {
    use std::collections::HashSet;

    use rand::SeedableRng;

    use super::*;

    /// The first of the ten default rounds has fixed faults.
    #[test]
    fn nine_rounds_have_all_kinds_of_faults() {
        let choose_rounds = |seed: u64| -> Vec<Vec<Fault>> {
            let (mut chooser, mut rng) = (FaultChooser::default(), StdRng::seed_from_u64(seed));
            (0..9).map(|_| chooser.choose_faults(&mut rng, 1)).collect()
        };
        for seed in 0..20 {
            let rounds = choose_rounds(seed);
            let kinds: HashSet<_> = rounds.iter().flatten().map(|fault| discriminant(&fault.kind)).collect();
            assert_eq!(kinds.len(), shuffled_fault_kinds(&mut StdRng::seed_from_u64(seed)).len());
            assert_eq!(rounds, choose_rounds(seed), "the seed determines the faults");
        }
    }
}
