//! What the node offers to pods: its capacity without what the system and the agent need, and without the amount
//! below which the kubelet evicts pods.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use resources::values::quantity::ResourceQuantity;
use runtime::LinuxContainerResources;
use serde::{Deserialize, Serialize};

use crate::KubeletConfig;
use crate::container::env::NodeCapacity;
use crate::eviction::EvictionSignal;
use crate::node::machine_info::MachineInfo;

const MIB: u64 = 1 << 20;
/// Reserved without compression, together with 1/16 of the memory. As a master, an idle card image uses 82 MB with a
/// 32-bit system and 112 MB with a 64-bit one, both with 1 GB. The system of a larger node has more pods.
const DEFAULT_MEMORY_BYTES: u64 = 128 * MIB;
/// Reserved with compression, together with 1/32 of the memory. This covers only the idle system: compression makes room
/// for its peaks, and `MemoryMin` in the units keeps the agent and SSH in memory meanwhile.
const DEFAULT_MEMORY_BYTES_WITH_COMPRESSION: u64 = 72 * MIB;
const EXTRA_MEMORY_BYTES_WITH_64_BITS: u64 = 24 * MIB;
const MAX_DEFAULT_MEMORY_BYTES: u64 = 512 * MIB;
/// For the system's files and the cluster's state, or 5 % of a smaller disk.
const DEFAULT_DISK_BYTES: u64 = 1024 * MIB;

/// The settings of reserved resources, with the syntax of the Kubernetes API. A missing value depends on the size of
/// the node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct ReservedSettings {
    pub cpu: String,
    pub memory: Option<String>,
    pub ephemeral_storage: Option<String>,
    /// Processes and threads.
    pub pids: u64,
}

impl Default for ReservedSettings {
    fn default() -> ReservedSettings {
        ReservedSettings {
            cpu: "100m".to_owned(),
            memory: None,
            ephemeral_storage: None,
            // For threads of the kernel, the system and the agent, and one shim for each container.
            pids: 500,
        }
    }
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("reserved.{key}: {value:?} is not an amount; write it like {example:?}")]
pub struct ReservedSettingsError {
    key: &'static str,
    value: String,
    example: &'static str,
}

/// What is reserved for the system and the agent. A missing value depends on the size of the node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReservedConfig {
    cpu_milli: u64,
    memory_bytes: Option<u64>,
    disk_bytes: Option<u64>,
    pids: u64,
}

impl TryFrom<&ReservedSettings> for ReservedConfig {
    type Error = ReservedSettingsError;

    fn try_from(settings: &ReservedSettings) -> Result<ReservedConfig, ReservedSettingsError> {
        let parse = |key, value: &str, example, amount: fn(&ResourceQuantity) -> i64| {
            let quantity = ResourceQuantity::parse(value).ok();
            let amount = quantity.and_then(|quantity| u64::try_from(amount(&quantity)).ok());
            amount.ok_or_else(|| ReservedSettingsError { key, value: value.to_owned(), example })
        };
        let parse_bytes = |key, value: &Option<String>, example| {
            value.as_deref().map(|value| parse(key, value, example, ResourceQuantity::value)).transpose()
        };
        Ok(ReservedConfig {
            cpu_milli: parse("cpu", &settings.cpu, "200m", ResourceQuantity::milli_value)?,
            memory_bytes: parse_bytes("memory", &settings.memory, "256Mi")?,
            disk_bytes: parse_bytes("ephemeral_storage", &settings.ephemeral_storage, "2Gi")?,
            pids: settings.pids,
        })
    }
}

/// Amounts of the resources that the system and pods share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SharedResources {
    pub cpu_milli: u64,
    pub memory_bytes: u64,
    pub disk_bytes: u64,
    pub pids: u64,
}

impl SharedResources {
    fn without(self, other: SharedResources) -> SharedResources {
        SharedResources {
            cpu_milli: self.cpu_milli.saturating_sub(other.cpu_milli),
            memory_bytes: self.memory_bytes.saturating_sub(other.memory_bytes),
            disk_bytes: self.disk_bytes.saturating_sub(other.disk_bytes),
            pids: self.pids.saturating_sub(other.pids),
        }
    }

    fn capacity_of(machine: &MachineInfo) -> SharedResources {
        SharedResources {
            cpu_milli: machine.cpus * 1000,
            memory_bytes: machine.memory_bytes,
            disk_bytes: machine.disk_bytes,
            pids: machine.max_pids,
        }
    }
}

impl KubeletConfig {
    /// Returns how much of this node pods may use.
    pub(crate) fn node_allocatable(&self, machine: &MachineInfo) -> NodeAllocatable {
        let threshold = |signal, capacity| self.eviction.hard_threshold(signal, capacity);
        let eviction_threshold = SharedResources {
            memory_bytes: threshold(EvictionSignal::MemoryAvailable, machine.memory_bytes),
            disk_bytes: threshold(EvictionSignal::NodefsAvailable, machine.disk_bytes),
            ..SharedResources::default()
        };
        NodeAllocatable::new(machine, &self.reserved, eviction_threshold)
    }
}

/// How much of a machine pods may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeAllocatable {
    /// The most that all pods can use together.
    limit: SharedResources,
    /// The most that they can request. The difference to `limit` is available to pods that use more than they
    /// request, until they are evicted.
    allocatable: SharedResources,
    /// Whether the setting `reserved.memory` would leave nothing for pods. The default applies instead.
    pub ignores_reserved_memory: bool,
}

impl NodeAllocatable {
    /// `eviction_threshold` is the amount of available memory and disk space below which pods are evicted.
    pub fn new(
        machine: &MachineInfo,
        reserved: &ReservedConfig,
        eviction_threshold: SharedResources,
    ) -> NodeAllocatable {
        let capacity = SharedResources::capacity_of(machine);
        // Nobody else can use the memory of huge pages.
        let huge_pages =
            SharedResources { memory_bytes: machine.huge_page_bytes(), ..SharedResources::default() };
        let default_memory = if machine.has_memory_compression {
            let extra_bytes = if machine.is_64_bit { EXTRA_MEMORY_BYTES_WITH_64_BITS } else { 0 };
            DEFAULT_MEMORY_BYTES_WITH_COMPRESSION + extra_bytes + capacity.memory_bytes / 32
        } else {
            DEFAULT_MEMORY_BYTES + capacity.memory_bytes / 16
        };
        let default_memory = default_memory.min(MAX_DEFAULT_MEMORY_BYTES);
        let reservable_memory = capacity.without(huge_pages).without(eviction_threshold).memory_bytes;
        let reserved_memory = reserved.memory_bytes.filter(|bytes| *bytes < reservable_memory);
        let ignores_reserved_memory = reserved_memory != reserved.memory_bytes;
        let reserved = SharedResources {
            cpu_milli: reserved.cpu_milli,
            // A node with very little memory still runs small pods.
            memory_bytes: reserved_memory.unwrap_or(default_memory.min(capacity.memory_bytes / 2)),
            disk_bytes: reserved.disk_bytes.unwrap_or(DEFAULT_DISK_BYTES.min(capacity.disk_bytes / 20)),
            pids: reserved.pids.min(capacity.pids / 2),
        };
        let limit = capacity.without(reserved).without(huge_pages);
        NodeAllocatable { limit, allocatable: limit.without(eviction_threshold), ignores_reserved_memory }
    }

    /// Returns the most memory that all pods can use together, in bytes.
    pub fn memory_limit(&self) -> u64 {
        self.limit.memory_bytes
    }

    /// Returns the settings of the cgroup that contains all pods. Without `allow_swap`, no pod below it can swap.
    pub fn pods_cgroup_settings(&self, allow_swap: bool) -> LinuxContainerResources {
        let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        LinuxContainerResources {
            cpu_shares: Some(self.limit.cpu_milli * 1024 / 1000),
            memory_limit: Some(to_i64(self.limit.memory_bytes)),
            allow_swap,
            pids_limit: Some(to_i64(self.limit.pids)),
            ..LinuxContainerResources::default()
        }
    }

    /// Returns the CPU and memory that containers without limits can use.
    pub fn node_capacity(&self) -> NodeCapacity {
        let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        NodeCapacity {
            cpu_milli: to_i64(self.allocatable.cpu_milli),
            memory_bytes: to_i64(self.allocatable.memory_bytes),
        }
    }

    /// Returns `status.allocatable` of the Node object.
    pub fn to_resource_list(&self, machine: &MachineInfo, max_pods: usize) -> BTreeMap<String, Quantity> {
        resource_list(self.allocatable, machine, max_pods)
    }
}

/// Returns `status.capacity` of the Node object.
pub fn capacity_list(machine: &MachineInfo, max_pods: usize) -> BTreeMap<String, Quantity> {
    resource_list(SharedResources::capacity_of(machine), machine, max_pods)
}

fn resource_list(
    amounts: SharedResources,
    machine: &MachineInfo,
    max_pods: usize,
) -> BTreeMap<String, Quantity> {
    let cpu = i64::try_from(amounts.cpu_milli).unwrap_or(i64::MAX);
    let pairs = [
        ("cpu", ResourceQuantity::from_milli(cpu).to_string()),
        ("memory", format_binary(amounts.memory_bytes)),
        ("ephemeral-storage", format_binary(amounts.disk_bytes)),
        ("pods", max_pods.to_string()),
    ];
    let pairs = pairs.into_iter().map(|(name, value)| (name.to_owned(), Quantity(value)));
    let huge_pages = machine.huge_pages.iter().map(|pages| {
        let bytes = pages.page_bytes * pages.count;
        (format!("hugepages-{}", format_binary(pages.page_bytes)), Quantity(format_binary(bytes)))
    });
    pairs.chain(huge_pages).collect()
}

/// Formats a number of bytes as the API does: `2Mi`, `1Gi`. In another form, the status would seem to have changed.
fn format_binary(bytes: u64) -> String {
    let kibibytes = format!("{}Ki", bytes / 1024);
    ResourceQuantity::parse(&kibibytes).map_or(kibibytes, |quantity| quantity.to_string())
}

#[cfg(test)]
mod tests {
    use runtime::HugePages;

    use super::*;

    fn machine(memory_mib: u64) -> MachineInfo {
        MachineInfo {
            cpus: 4,
            memory_bytes: memory_mib * MIB,
            disk_bytes: 30 << 30,
            max_pids: 8192,
            ..MachineInfo::default()
        }
    }

    fn eviction_threshold(memory_mib: u64) -> SharedResources {
        SharedResources { memory_bytes: memory_mib * MIB, disk_bytes: 1 << 30, ..SharedResources::default() }
    }

    #[test]
    fn defaults_depend_on_the_size_of_the_node() {
        let allocatable_mib = |memory_mib, threshold_mib| {
            let reserved = ReservedConfig::default();
            let threshold = eviction_threshold(threshold_mib);
            NodeAllocatable::new(&machine(memory_mib), &reserved, threshold).allocatable.memory_bytes / MIB
        };
        assert_eq!(allocatable_mib(928, 92), 928 - 186 - 92);
        assert_eq!(allocatable_mib(432, 43), 432 - 155 - 43);
        assert_eq!(allocatable_mib(8000, 100), 8000 - 512 - 100);
        assert_eq!(allocatable_mib(128, 12), 64 - 12);
    }

    #[test]
    fn pi_2_card_offers_more_than_760_mib_with_compression() {
        // `MemTotal` of that card.
        assert_eq!(allocatable_mib_without_and_with_compression(&machine(961)), [676, 762]);
    }

    #[test]
    fn compression_lowers_the_allocatable_memory_of_no_board() {
        for memory_mib in (400..=16_384).step_by(16) {
            let machine = MachineInfo { is_64_bit: true, ..machine(memory_mib) };
            let [without, with] = allocatable_mib_without_and_with_compression(&machine);
            assert!(with >= without, "{memory_mib} MiB: {with} < {without}");
        }
    }

    fn allocatable_mib_without_and_with_compression(machine: &MachineInfo) -> [u64; 2] {
        [false, true].map(|has_memory_compression| {
            let settings = crate::EvictionSettings::default();
            let eviction = crate::EvictionConfig::from_settings(&settings, has_memory_compression).unwrap();
            let config = KubeletConfig { eviction, ..KubeletConfig::default() };
            let machine = MachineInfo { has_memory_compression, ..machine.clone() };
            config.node_allocatable(&machine).allocatable.memory_bytes / MIB
        })
    }

    #[test]
    fn reservation_that_leaves_no_memory_is_ignored() {
        let allocate = |memory: &str| {
            let settings =
                ReservedSettings { memory: Some(memory.to_owned()), ..ReservedSettings::default() };
            let reserved = ReservedConfig::try_from(&settings).unwrap();
            let allocatable = NodeAllocatable::new(&machine(928), &reserved, eviction_threshold(92));
            (allocatable.ignores_reserved_memory, allocatable.allocatable.memory_bytes / MIB)
        };
        assert_eq!(allocate("835Mi"), (false, 1));
        assert_eq!(allocate("836Mi"), (true, 928 - 186 - 92));
        assert_eq!(allocate("2Gi"), (true, 928 - 186 - 92));
    }

    #[test]
    fn resources_are_listed_as_in_the_api() {
        let huge_pages =
            vec![HugePages { page_bytes: 2 * MIB, count: 32 }, HugePages { page_bytes: 1 << 30, count: 0 }];
        let machine = MachineInfo { huge_pages, ..machine(1024) };
        let to_text = |list: BTreeMap<String, Quantity>| {
            list.into_iter().map(|(name, value)| format!("{name}={}", value.0)).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            to_text(capacity_list(&machine, 110)),
            "cpu=4 ephemeral-storage=30Gi hugepages-1Gi=0 hugepages-2Mi=64Mi memory=1Gi pods=110"
        );
        let reserved = ReservedSettings {
            cpu: "0.5".into(),
            memory: Some("200Mi".into()),
            ephemeral_storage: Some("1Gi".into()),
            pids: 192,
        };
        let reserved = ReservedConfig::try_from(&reserved).unwrap();
        let allocatable = NodeAllocatable::new(&machine, &reserved, eviction_threshold(100));
        // 1024 MiB without 200 reserved, 64 of huge pages and 100 until eviction.
        assert_eq!(
            to_text(allocatable.to_resource_list(&machine, 110)),
            "cpu=3500m ephemeral-storage=28Gi hugepages-1Gi=0 hugepages-2Mi=64Mi memory=660Mi pods=110"
        );
        let limits = allocatable.pods_cgroup_settings(false);
        assert!(!limits.allow_swap && allocatable.pods_cgroup_settings(true).allow_swap);
        assert_eq!(limits.memory_limit, Some((1024 - 200 - 64) << 20));
        assert_eq!((limits.cpu_shares, limits.pids_limit), (Some(3584), Some(8000)));
    }

    #[test]
    fn invalid_settings_are_reported_with_an_example() {
        for value in ["", "-1", "much"] {
            let settings = ReservedSettings { memory: Some(value.into()), ..ReservedSettings::default() };
            let message = ReservedConfig::try_from(&settings).unwrap_err().to_string();
            assert_eq!(
                message,
                format!("reserved.memory: {value:?} is not an amount; write it like \"256Mi\"")
            );
        }
    }
}
