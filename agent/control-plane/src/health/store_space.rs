//! Sets the quota of the cluster's state from the memory of the voters, and reports when the quota or the disks
//! are used up. The API server refuses the writes.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, PhysicalTask, ProblemKind, Remedy};
use serde::Deserialize;
use store::{DiskSpace, Kv, Store, StoreSpace, StoreStatus};

use cluster::member_roster::MemberRoster;

const MIB: u64 = 1 << 20;
/// The quota is the memory of the smallest voter or learner divided by this number. A voter briefly has five copies of the
/// state while it makes a backup, and the controllers keep decoded objects.
const MEMORY_DIVISOR: u64 = 8;
/// The system's own objects need some MiB. A snapshot for a follower has to fit into one message.
const QUOTA_RANGE: (u64, u64) = (16 * MIB, store::MAX_MESSAGE_BYTES as u64 / 2);

/// Sets the quota for the memory of this node, before the store is used. The returned task keeps it up to date.
pub async fn start_space_monitor(
    store: Store,
    roster: MemberRoster,
    faults: FaultRegistry,
) -> impl Future<Output = ()> + Send + 'static {
    let own_memory = sys::run_blocking(read_own_memory).await;
    store.set_quota(quota_for_memory(own_memory));
    async move {
        let mut statuses = store.status();
        loop {
            // The status contains the revision, so it changes with the size of the store and with Node objects.
            let status = statuses.borrow_and_update().clone();
            // Learners have the state in memory too.
            let members =
                status.voters.iter().chain(&status.learners).filter_map(|id| roster.find_by_raft_id(*id));
            let memories = members.filter_map(|member| reported_memory(&store, &member.name));
            store.set_quota(quota_for_memory(memories.fold(own_memory, u64::min)));
            let space = store.space();
            // Without a leader, this replica may be outdated.
            faults.set(ProblemKind::StoreQuota, status.leader.and_then(|_| quota_fault(space)));
            faults.set(ProblemKind::DiskFull, disk_fault(&status));
            faults.set(ProblemKind::DiskStalled, stall_fault(&status));
            if statuses.changed().await.is_err() {
                return;
            }
        }
    }
}

fn quota_for_memory(memory_bytes: u64) -> u64 {
    (memory_bytes / MEMORY_DIVISOR / MIB * MIB).clamp(QUOTA_RANGE.0, QUOTA_RANGE.1)
}

/// The memory of the machine, or the limit of this process's cgroup or of one above it.
pub fn read_own_memory() -> u64 {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    runtime::NodeResources::read(memory_cgroup(&cgroups), "").memory.capacity
}

/// Finds the path of the memory controller in `/proc/PID/cgroup` (cgroups(7)).
fn memory_cgroup(cgroups: &str) -> &str {
    let find = |controller: &str| {
        let mut entries = cgroups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
        entries.find(|(names, _)| names.split(',').any(|name| name == controller)).map(|(_, path)| path)
    };
    // The entry of cgroup v2 names no controller.
    find("memory").or_else(|| find("")).unwrap_or("/")
}

/// The capacity in a Node object. Kubelets of all versions report it, with the limits of their cgroups.
fn reported_memory(kv: &dyn Kv, node_name: &str) -> Option<u64> {
    #[derive(Deserialize)]
    struct StoredNode {
        status: NodeStatus,
    }
    #[derive(Deserialize)]
    struct NodeStatus {
        capacity: NodeCapacity,
    }
    #[derive(Deserialize)]
    struct NodeCapacity {
        memory: String,
    }
    let record = kv.get(&format!("/registry/core/nodes/{node_name}"))?;
    let node: StoredNode = serde_json::from_slice(&record.value).ok()?;
    let bytes =
        resources::values::quantity::ResourceQuantity::parse(&node.status.capacity.memory).ok()?.value();
    u64::try_from(bytes).ok().filter(|bytes| *bytes > 0)
}

/// Fails if the copies that a backup of this size needs could use up the memory.
pub fn ensure_memory_for_backup(state_bytes: u64, space: StoreSpace) -> Result<()> {
    // The writes of controllers and nodes may exceed the quota by an eighth.
    let limit = space.quota_bytes.map_or(u64::MAX, |quota| quota + quota / 4);
    ensure!(
        state_bytes <= limit,
        "the cluster's state has {} MiB, but the voters' memory allows backups of {} MiB: delete objects first",
        state_bytes / MIB,
        limit / MIB
    );
    Ok(())
}

/// Like [`ensure_memory_for_backup`], for an automatic copy that an earlier version may have written.
pub fn ensure_memory_for_copy(path: &Path, space: StoreSpace) -> Result<()> {
    // A gzip file ends with the size of its content (RFC 1952).
    let (file, mut size) = (File::open(path)?, [0; 4]);
    file.read_exact_at(&mut size, file.metadata()?.len().saturating_sub(4))?;
    ensure_memory_for_backup(u32::from_le_bytes(size).into(), space)
}

fn quota_fault(space: StoreSpace) -> Option<NodeFault> {
    let quota = space.quota_bytes.filter(|_| space.is_near_quota())?;
    let usage = format!(
        "the cluster's objects use {} MiB of their quota of {} MiB",
        space.used_bytes / MIB,
        quota / MIB
    );
    let (impact, message) = if space.used_bytes >= quota {
        (FaultImpact::Writes, format!("{usage}, so new ones are refused"))
    } else {
        (FaultImpact::Warning, usage)
    };
    let remedy = Remedy::new()
        .inspect("Look for large or numerous objects", "kubectl get configmaps,secrets -A")
        .advise("Delete objects that are no longer needed.")
        .advise("The quota grows with the memory of the smallest voter or learner.");
    Some(NodeFault::new(ProblemKind::StoreQuota, impact, message, remedy))
}

fn disk_fault(status: &StoreStatus) -> Option<NodeFault> {
    // `store_faults` reports a disk that has failed. Deleting files would not help.
    if status.disk_error.as_ref().is_some_and(|error| error.kind != std::io::ErrorKind::StorageFull) {
        return None;
    }
    let (impact, message) = match (status.majority_disk_space, status.disk_space) {
        (Some(DiskSpace::Unwritable), _) => {
            (FaultImpact::Writes, "the disks of the voters are full or fail, so all writes are refused")
        }
        (Some(DiskSpace::Full | DiskSpace::ReserveLow), _) => {
            (FaultImpact::Writes, "the disks of the voters are full, so new objects and changes are refused")
        }
        (_, DiskSpace::Available | DiskSpace::Stalled) => return None,
        (_, DiskSpace::Unwritable) => (FaultImpact::Warning, "the disk of this node is full or fails"),
        _ => (FaultImpact::Warning, "the disk of this node is full"),
    };
    let remedy = Remedy::new().inspect("See the free space", "df -h /var/lib/bramble").physical(
        "If the disk is full, free space as \"A full card\" in the manual describes.",
        PhysicalTask::FreeDiskSpace,
    );
    Some(NodeFault::new(ProblemKind::DiskFull, impact, message, remedy))
}

fn stall_fault(status: &StoreStatus) -> Option<NodeFault> {
    let (impact, message) = match (status.majority_disk_space, status.disk_space) {
        (Some(DiskSpace::Stalled), _) => {
            (FaultImpact::Writes, "the disks of the voters are slow or do not respond, so writes are refused")
        }
        (_, DiskSpace::Stalled) => {
            (FaultImpact::Warning, "the disk of this node is slow or does not respond")
        }
        _ => return None,
    };
    let remedy = Remedy::new()
        .advise("Wait until the writes continue.")
        .advise("If this happens often, use faster cards or USB disks.")
        .inspect("See how to move the data to a disk", "kube-config data-disk --help");
    Some(NodeFault::new(ProblemKind::DiskStalled, impact, message, remedy))
}

#[cfg(test)]
mod tests {
    use cluster::backup::StateBackup;
    use store::{InMemoryKv, KvWrite, Precondition, Txn};

    use super::*;

    #[test]
    fn memory_cgroup_is_found_in_both_versions() {
        assert_eq!(memory_cgroup("0::/system.slice/bramble.service\n"), "/system.slice/bramble.service");
        assert_eq!(memory_cgroup("0::/a\n3:cpu:/b\n4:blkio,memory:/c:d\n"), "/c:d");
        assert_eq!(memory_cgroup(""), "/");
    }

    #[tokio::test]
    async fn quota_follows_the_capacity_of_a_node() {
        let kv = InMemoryKv::default();
        for (node, quota_mib) in [
            (r#"{"status": {"capacity": {"memory": "524288Ki"}}}"#, Some(64)),
            (r#"{"status": {"capacity": {"memory": "16Gi"}}}"#, Some(512)),
            (r#"{"status": {"capacity": {"memory": "0"}}}"#, None),
            (r#"{"status": {}}"#, None),
        ] {
            let key = "/registry/core/nodes/a".to_owned();
            let write = KvWrite { key, precondition: Precondition::Any, value: Some(node.into()) };
            kv.commit(Txn { writes: vec![write] }).await.unwrap();
            assert_eq!(
                reported_memory(&kv, "a").map(|bytes| quota_for_memory(bytes) / MIB),
                quota_mib,
                "{node}"
            );
        }
    }

    #[test]
    fn copy_is_measured_without_reading_it() {
        let manifest =
            serde_json::from_str(r#"{"format":1,"created":0,"version":"","cluster_id":"","revision":1}"#);
        let backup =
            StateBackup { manifest: manifest.unwrap(), state: vec![0; 1 << 20], files: Default::default() };
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, backup.encode().unwrap()).unwrap();
        let fits = |quota| {
            ensure_memory_for_copy(
                file.path(),
                StoreSpace { quota_bytes: Some(quota), ..StoreSpace::default() },
            )
            .is_ok()
        };
        assert_eq!([3 * MIB / 4, MIB].map(fits), [false, true]);
    }

    #[test]
    fn stalled_disks_are_not_called_full() {
        for (majority, own, impact) in [
            (DiskSpace::Stalled, DiskSpace::Stalled, FaultImpact::Writes),
            (DiskSpace::Stalled, DiskSpace::Available, FaultImpact::Writes),
            (DiskSpace::Available, DiskSpace::Stalled, FaultImpact::Warning),
        ] {
            let status = StoreStatus {
                majority_disk_space: Some(majority),
                disk_space: own,
                ..StoreStatus::default()
            };
            assert_eq!(disk_fault(&status), None);
            assert_eq!(stall_fault(&status).map(|fault| fault.impact), Some(impact));
        }
        assert_eq!(stall_fault(&StoreStatus::default()), None);
    }

    #[test]
    fn only_refused_writes_are_more_than_a_warning() {
        let quota_impact = |used_bytes| {
            quota_fault(StoreSpace { used_bytes, quota_bytes: Some(100), ..StoreSpace::default() })
                .map(|f| f.impact)
        };
        assert_eq!(
            [79, 80, 100].map(quota_impact),
            [None, Some(FaultImpact::Warning), Some(FaultImpact::Writes)]
        );
        let disk_impact = |majority_disk_space, disk_space| {
            disk_fault(&StoreStatus { majority_disk_space, disk_space, ..StoreStatus::default() })
                .map(|f| f.impact)
        };
        assert_eq!(disk_impact(None, DiskSpace::Available), None);
        assert_eq!(disk_impact(Some(DiskSpace::Available), DiskSpace::Full), Some(FaultImpact::Warning));
        assert_eq!(disk_impact(Some(DiskSpace::Full), DiskSpace::Available), Some(FaultImpact::Writes));
    }
}
