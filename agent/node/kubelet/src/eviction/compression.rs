//! Compresses the cold memory of pods before the eviction manager looks at the thresholds.

mod policy;
#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

pub(super) use policy::MemoryVerdict;
use policy::{CompressionPolicy, MemoryLevel};
use runtime::NodeResources;

use super::signal::{EvictionSignal, SignalValue, SignalValues};
use crate::KubeletConfig;
use crate::container::resource_limits::PODS_CGROUP;

pub(super) struct CompressionManager {
    config: Arc<KubeletConfig>,
    policy: CompressionPolicy,
    start: Instant,
}

impl CompressionManager {
    pub(super) fn new(config: Arc<KubeletConfig>) -> Self {
        Self { config, policy: CompressionPolicy::default(), start: Instant::now() }
    }

    pub(super) fn record_eviction(&mut self) {
        self.policy.forget_stalls();
    }

    /// Compresses memory if it is scarce, and corrects the signal `memory.available`. Blocks for about half a second at most.
    pub(super) fn relieve_pressure(&mut self, signals: &mut SignalValues) -> MemoryVerdict {
        let signal = EvictionSignal::MemoryAvailable;
        let verdict = signals.get_mut(&signal).and_then(|memory| self.compress_and_judge(memory));
        if verdict == Some(MemoryVerdict::DeferEviction) {
            signals.remove(&signal);
        }
        verdict.unwrap_or(MemoryVerdict::ApplyThresholds)
    }

    /// Returns `None` if compression has no influence on the decision.
    fn compress_and_judge(&mut self, memory: &mut SignalValue) -> Option<MemoryVerdict> {
        let compressor = self.config.detect_memory_compressor()?;
        let mut level = MemoryLevel {
            capacity: memory.capacity,
            available_to_pods: memory.available,
            available_on_machine: sys::MachineMemory::read("/proc".as_ref())?.available_bytes?,
            threshold: self
                .config
                .eviction
                .highest_threshold(EvictionSignal::MemoryAvailable, memory.capacity),
        };
        if self.policy.is_window_over(self.start.elapsed()) {
            compressor.enforce_memory_limits();
            let counters =
                if level.is_scarce() { compressor.read_paging_counters().collect() } else { BTreeMap::new() };
            self.policy.start_window(self.start.elapsed(), counters);
        }
        if let Some((wanted_bytes, scope)) = self.policy.plan_round(self.start.elapsed(), level) {
            let round_start = Instant::now();
            let bytes = compressor.compress(wanted_bytes, scope);
            let took = round_start.elapsed();
            self.policy.record_round(self.start.elapsed(), took, bytes);
            let resources = NodeResources::read(&self.config.cgroup_root, PODS_CGROUP);
            memory.available = resources.available_to_pods.memory_bytes;
            level.available_to_pods = memory.available;
            level.available_on_machine = resources.memory.available;
            tracing::debug!(bytes, ?scope, ?took, available = memory.available, "compressed memory");
        }
        let verdict = self.policy.judge(self.start.elapsed(), level);
        if verdict == MemoryVerdict::Thrashing {
            tracing::warn!(available = sys::format_size(memory.available), "detected thrashing");
            if compressor.kill_background_program() {
                return None;
            }
            memory.available = 0;
        }
        Some(verdict)
    }
}
