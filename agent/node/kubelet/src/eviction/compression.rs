//! Compresses the cold memory of pods before the eviction manager looks at the thresholds.

mod policy;
#[cfg(test)]
mod simulation;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

pub(super) use policy::MemoryVerdict;
use policy::{CompressionPolicy, MemoryLevel, compute_pods_limit};
use runtime::MemoryCompressor;

use super::signal::{EvictionSignal, SignalValue, SignalValues};
use crate::KubeletConfig;
use crate::node::machine_info::MachineInfo;

pub(super) struct CompressionManager {
    config: Arc<KubeletConfig>,
    policy: CompressionPolicy,
    start: Instant,
    /// The limit of all pods that follows from the reserved memory, in bytes.
    fixed_limit: Option<u64>,
    has_failed_to_limit: bool,
    is_above_fixed_limit: bool,
}

impl CompressionManager {
    pub(super) fn new(config: Arc<KubeletConfig>) -> Self {
        Self {
            config,
            policy: CompressionPolicy::default(),
            start: Instant::now(),
            fixed_limit: None,
            has_failed_to_limit: false,
            is_above_fixed_limit: false,
        }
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

    /// Adapts the limits of all pods to the available memory. The signal `memory` is corrected to the fixed limit, because the
    /// adapted limit would cause evictions above the threshold.
    fn measure_and_limit_pods(
        &mut self,
        compressor: &MemoryCompressor,
        memory: &mut SignalValue,
    ) -> Option<MemoryLevel> {
        let config = &self.config;
        let fixed_limit = *self
            .fixed_limit
            .get_or_insert_with(|| config.node_allocatable(&MachineInfo::read(config)).memory_limit());
        let threshold = config.eviction.highest_threshold(EvictionSignal::MemoryAvailable, memory.capacity);
        // In this order, a backup that ends or a pod that grows meanwhile cannot make the limit too low.
        let background_bytes = compressor.read_background_memory();
        let available_on_machine = sys::MachineMemory::read("/proc".as_ref())?.available_bytes?;
        let used = compressor.read_memory_of_pods();
        let available = available_on_machine + background_bytes;
        let hard_threshold = config.eviction.hard_threshold(EvictionSignal::MemoryAvailable, memory.capacity);
        let limit = used.and_then(|used| compute_pods_limit(used, available, hard_threshold, fixed_limit));
        let result = limit
            .filter(|_| config.adapts_limits_to_compression())
            .map_or(Ok(()), |bytes| compressor.limit_growth_of_pods(bytes));
        if !std::mem::replace(&mut self.has_failed_to_limit, result.is_err())
            && let Err(error) = result
        {
            tracing::warn!(%error, "cannot limit the growth of pods, so a leak can stall the node");
        }
        let is_above_fixed_limit = used.is_some_and(|used| used > fixed_limit);
        if !std::mem::replace(&mut self.is_above_fixed_limit, is_above_fixed_limit) && is_above_fixed_limit {
            tracing::warn!("cannot enforce reserved.memory until the running pods use less memory");
        }
        memory.available = available.min(fixed_limit.saturating_sub(used.unwrap_or(0)));
        Some(MemoryLevel {
            capacity: memory.capacity,
            available_to_pods: memory.available,
            available_on_machine,
            threshold,
        })
    }

    /// Returns `None` if compression has no influence on the decision.
    fn compress_and_judge(&mut self, memory: &mut SignalValue) -> Option<MemoryVerdict> {
        let compressor = self.config.detect_memory_compressor()?;
        let mut level = self.measure_and_limit_pods(&compressor, memory)?;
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
            level = self.measure_and_limit_pods(&compressor, memory)?;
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
