//! The current faults of a node. The part that finds a fault records it here, and removes it when it has ended.

use std::sync::Arc;

use machine_monitor::{FaultImpact, NodeFault, ObjectFaultRegistry};
use tokio::sync::watch;

/// Clones share the faults.
#[derive(Clone, Debug, Default)]
pub struct FaultRegistry {
    node_faults: Arc<watch::Sender<Vec<NodeFault>>>,
    pub objects: ObjectFaultRegistry,
}

impl FaultRegistry {
    /// Records a fault in the place of an earlier one with the same name. Logs it if it or its impact is new, unless it is
    /// part of each start.
    pub fn record(&self, fault: NodeFault) {
        self.node_faults.send_if_modified(|faults| {
            let known = faults.iter_mut().find(|known| known.name == fault.name);
            let is_new = known.as_ref().is_none_or(|known| known.impact != fault.impact);
            if is_new && fault.impact != FaultImpact::Starting {
                tracing::warn!(name = %fault.name, fault = fault.to_string(), "found fault");
            }
            match known {
                Some(known) if *known == fault => return false,
                Some(known) => *known = fault,
                None => faults.push(fault),
            }
            true
        });
    }

    /// Removes the fault with this name, if there is one.
    pub fn clear(&self, name: impl AsRef<str>) {
        let name = name.as_ref();
        self.node_faults.send_if_modified(|faults| {
            let position = faults.iter().position(|fault| fault.name == name);
            let Some(fault) = position.map(|position| faults.remove(position)) else { return false };
            if fault.impact != FaultImpact::Starting {
                tracing::info!(%name, "fault ended");
            }
            true
        });
    }

    /// Records the result of the check with this name.
    pub fn set(&self, name: impl AsRef<str>, fault: Option<NodeFault>) {
        match fault {
            Some(fault) => self.record(fault),
            None => self.clear(name),
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<Vec<NodeFault>> {
        self.node_faults.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use machine_monitor::{ProblemKind, Remedy};

    use super::*;

    #[test]
    fn each_check_has_at_most_one_fault() {
        let registry = FaultRegistry::default();
        let mut faults = registry.subscribe();
        let fault =
            |kind, message| NodeFault::new(kind, FaultImpact::Writes, message, Remedy::new().advise("wait"));
        registry.record(fault(ProblemKind::DiskFull, "full"));
        registry.record(fault(ProblemKind::StoreQuota, "exceeded"));
        registry.record(fault(ProblemKind::DiskFull, "read-only"));
        assert_eq!(
            *faults.borrow_and_update(),
            [fault(ProblemKind::DiskFull, "read-only"), fault(ProblemKind::StoreQuota, "exceeded")]
        );
        registry.record(fault(ProblemKind::DiskFull, "read-only"));
        registry.clear("keys");
        assert!(!faults.has_changed().unwrap());
        registry.set(ProblemKind::DiskFull, None);
        assert_eq!(*faults.borrow(), [fault(ProblemKind::StoreQuota, "exceeded")]);
    }
}
