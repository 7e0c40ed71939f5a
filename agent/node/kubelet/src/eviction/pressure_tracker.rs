//! Follows the signals over time, and decides which node conditions are true and which resource has to be
//! reclaimed. It does no I/O and reads no clock.

use std::collections::BTreeMap;
use std::time::Duration;

use super::config::{EvictionConfig, EvictionThreshold, MAX_PRESSURE_TRANSITION_PERIOD};
use super::signal::{SignalValue, SignalValues};
use crate::node::pressure::{NodePressure, PressureCondition};

/// A threshold that requires the eviction of pods, and the value that exceeded it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct ExceededThreshold {
    pub(crate) threshold: EvictionThreshold,
    pub(crate) value: SignalValue,
}

impl ExceededThreshold {
    pub(crate) fn is_hard(&self) -> bool {
        self.threshold.grace_period.is_none()
    }

    /// Whether the resource and the minimum reclaim are available in `signals`.
    pub(crate) fn is_resolved(&self, signals: &SignalValues) -> bool {
        self.shortage(signals) == 0
    }

    /// Returns how much has to be freed until the threshold is resolved.
    pub(crate) fn shortage(&self, signals: &SignalValues) -> u64 {
        signals.get(&self.threshold.signal).map_or(0, |value| shortage(&self.threshold, *value, true))
    }
}

/// The state of one node condition.
#[derive(Clone, Copy, Debug)]
struct ConditionState {
    is_true: bool,
    last_pressure: Duration,
    /// How long the condition stays true after the last pressure.
    transition_period: Duration,
}

/// Times are durations since an arbitrary start.
pub(crate) struct PressureTracker {
    config: EvictionConfig,
    /// Since when each threshold has been exceeded, in the order of the configuration.
    exceeded_since: Vec<Option<Duration>>,
    conditions: BTreeMap<PressureCondition, ConditionState>,
}

impl PressureTracker {
    pub(crate) fn new(config: EvictionConfig) -> PressureTracker {
        let exceeded_since = vec![None; config.thresholds.len()];
        PressureTracker { config, exceeded_since, conditions: BTreeMap::new() }
    }

    /// Evaluates the current signals. Returns the threshold to reclaim first, if pods have to be evicted.
    pub(crate) fn observe(&mut self, now: Duration, signals: &SignalValues) -> Option<ExceededThreshold> {
        let mut exceeded_thresholds = Vec::new();
        for (threshold, since) in self.config.thresholds.iter().zip(&mut self.exceeded_since) {
            let grace_period = threshold.grace_period.unwrap_or_default();
            let is_evicting = since.is_some_and(|since| now >= since + grace_period);
            let value = signals.get(&threshold.signal);
            let Some(value) = value.filter(|value| shortage(threshold, **value, is_evicting) > 0) else {
                *since = None;
                continue;
            };
            let since = *since.get_or_insert(now);
            let condition = threshold.signal.resource().condition();
            record_pressure(&mut self.conditions, condition, now, self.config.pressure_transition_period);
            if now >= since + grace_period {
                exceeded_thresholds.push(ExceededThreshold { threshold: *threshold, value: *value });
            }
        }
        for state in self.conditions.values_mut() {
            state.is_true &=
                now < state.last_pressure + state.transition_period || now == state.last_pressure;
        }
        exceeded_thresholds
            .into_iter()
            .min_by_key(|exceeded| (!exceeded.is_hard(), exceeded.threshold.signal))
    }

    pub(crate) fn pressure(&self) -> NodePressure {
        self.conditions.iter().filter(|(_, state)| state.is_true).map(|(condition, _)| *condition).collect()
    }
}

/// Sets a condition to true. If the last pressure was recent, the condition will stay twice as long as before:
/// the pods that return to the node after each pressure probably cause the next one.
fn record_pressure(
    conditions: &mut BTreeMap<PressureCondition, ConditionState>,
    condition: PressureCondition,
    now: Duration,
    initial_period: Duration,
) {
    let max_period = MAX_PRESSURE_TRANSITION_PERIOD.max(initial_period);
    let state = conditions.entry(condition).or_insert(ConditionState {
        is_true: true,
        last_pressure: now,
        transition_period: initial_period,
    });
    if !state.is_true {
        let end = state.last_pressure + state.transition_period;
        let is_recurring = now < end + max_period;
        let next_period = if is_recurring { state.transition_period * 2 } else { initial_period };
        state.transition_period = next_period.min(max_period);
    }
    (state.is_true, state.last_pressure) = (true, now);
}

/// Returns by how much a threshold is exceeded. While pods are evicted, the minimum reclaim has to be available too.
fn shortage(threshold: &EvictionThreshold, value: SignalValue, is_evicting: bool) -> u64 {
    let reclaim = if is_evicting { threshold.minimum_reclaim.of_capacity(value.capacity) } else { 0 };
    let required = threshold.minimum_available.of_capacity(value.capacity).saturating_add(reclaim);
    required.saturating_sub(value.available)
}

#[cfg(test)]
mod tests {
    use super::super::config::EvictionSettings;
    use super::super::signal::EvictionSignal;
    use super::*;

    const MIB: u64 = 1 << 20;

    struct Fixture(PressureTracker);

    impl Fixture {
        fn new(change: impl FnOnce(&mut EvictionSettings)) -> Fixture {
            let mut settings = EvictionSettings::default();
            change(&mut settings);
            Fixture(PressureTracker::new(EvictionConfig::from_settings(&settings, false).unwrap()))
        }

        /// Returns the conditions, and the signal to reclaim, when this much memory and disk are available.
        fn observe(
            &mut self,
            seconds: u64,
            memory_mib: u64,
            disk_mib: u64,
        ) -> (String, Option<&'static str>) {
            let value = |mib| SignalValue { available: mib * MIB, capacity: 1000 * MIB };
            let signals = SignalValues::from([
                (EvictionSignal::MemoryAvailable, value(memory_mib)),
                (EvictionSignal::NodefsAvailable, value(disk_mib)),
            ]);
            let exceeded = self.0.observe(Duration::from_secs(seconds), &signals);
            let conditions: Vec<_> = self.0.pressure().into_iter().map(PressureCondition::name).collect();
            (conditions.join(" "), exceeded.map(|exceeded| exceeded.threshold.signal.name()))
        }
    }

    fn set(key: &str, value: &str) -> BTreeMap<String, String> {
        BTreeMap::from([(key.to_owned(), value.to_owned())])
    }

    #[test]
    fn memory_is_reclaimed_before_disk() {
        let mut fixture = Fixture::new(|_| {});
        assert_eq!(fixture.observe(0, 500, 500), (String::new(), None));
        assert_eq!(fixture.observe(1, 500, 99), ("DiskPressure".into(), Some("nodefs.available")));
        assert_eq!(
            fixture.observe(2, 99, 99),
            ("MemoryPressure DiskPressure".into(), Some("memory.available"))
        );
        assert_eq!(fixture.observe(3, 100, 100).1, None);
    }

    #[test]
    fn soft_threshold_evicts_only_after_its_grace_period() {
        let mut fixture = Fixture::new(|settings| {
            settings.soft = set("memory.available", "200Mi");
            settings.soft_grace_period = set("memory.available", "60s");
        });
        assert_eq!(fixture.observe(0, 150, 500), ("MemoryPressure".into(), None));
        assert_eq!(fixture.observe(59, 150, 500).1, None);
        assert_eq!(fixture.observe(60, 150, 500).1, Some("memory.available"));
        assert_eq!(fixture.observe(61, 200, 500).1, None);
        assert_eq!(fixture.observe(62, 150, 500).1, None, "the grace period starts again");
        assert_eq!(
            fixture.observe(63, 50, 500).1,
            Some("memory.available"),
            "the hard threshold is exceeded"
        );
    }

    #[test]
    fn minimum_reclaim_has_to_be_available_after_an_eviction() {
        let mut fixture = Fixture::new(|settings| settings.minimum_reclaim = set("memory.available", "50Mi"));
        assert_eq!(fixture.observe(0, 120, 500).1, None);
        assert_eq!(fixture.observe(1, 99, 500).1, Some("memory.available"));
        assert_eq!(fixture.observe(2, 149, 500).1, Some("memory.available"));
        assert_eq!(fixture.observe(3, 150, 500).1, None);
        assert_eq!(fixture.observe(4, 120, 500).1, None);
    }

    #[test]
    fn condition_stays_longer_if_pressure_returns() {
        let mut fixture = Fixture::new(|_| {});
        let mut has_pressure = |seconds, memory_mib| !fixture.observe(seconds, memory_mib, 500).0.is_empty();
        assert!(has_pressure(0, 50) && has_pressure(29, 500) && !has_pressure(30, 500));
        assert!(has_pressure(40, 50) && has_pressure(99, 500) && !has_pressure(100, 500), "60 seconds");
        let mut start = 100;
        for expected_period in [120, 240, 300, 300] {
            assert!(has_pressure(start, 50) && has_pressure(start + expected_period - 1, 500));
            start += expected_period;
            assert!(!has_pressure(start, 500), "{expected_period}");
        }
        start += 300;
        assert!(has_pressure(start, 50) && !has_pressure(start + 30, 500), "forgotten after five minutes");
    }
}
