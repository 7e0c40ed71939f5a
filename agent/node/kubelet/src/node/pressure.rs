//! The conditions by which the node reports that a resource runs out.

use std::collections::BTreeSet;

/// The reason of evicted pods and of pods that are rejected under pressure.
pub(crate) const EVICTED_REASON: &str = "Evicted";

/// A condition of the Node object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PressureCondition {
    Memory,
    Disk,
    Pid,
}

impl PressureCondition {
    pub(crate) const ALL: [PressureCondition; 3] =
        [PressureCondition::Memory, PressureCondition::Disk, PressureCondition::Pid];

    pub(crate) fn name(self) -> &'static str {
        match self {
            PressureCondition::Memory => "MemoryPressure",
            PressureCondition::Disk => "DiskPressure",
            PressureCondition::Pid => "PIDPressure",
        }
    }

    /// Returns the reason and message of the condition.
    pub(crate) fn describe(self, is_true: bool) -> (&'static str, &'static str) {
        match (self, is_true) {
            (PressureCondition::Memory, true) => {
                ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available")
            }
            (PressureCondition::Memory, false) => {
                ("KubeletHasSufficientMemory", "kubelet has sufficient memory available")
            }
            (PressureCondition::Disk, true) => ("KubeletHasDiskPressure", "kubelet has disk pressure"),
            (PressureCondition::Disk, false) => ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
            (PressureCondition::Pid, true) => {
                ("KubeletHasInsufficientPID", "kubelet has insufficient PID available")
            }
            (PressureCondition::Pid, false) => {
                ("KubeletHasSufficientPID", "kubelet has sufficient PID available")
            }
        }
    }
}

/// The pressure conditions that are true.
pub(crate) type NodePressure = BTreeSet<PressureCondition>;
