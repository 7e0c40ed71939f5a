//! The settings of node-pressure eviction, and the thresholds that follow from them.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::SignedDuration;
use resources::values::quantity::ResourceQuantity;
use resources::values::time::parse_go_duration;
use serde::{Deserialize, Serialize};

use super::signal::EvictionSignal;

/// How long a condition stays if the same pressure keeps returning, unless the settings say longer. It is
/// upstream's default for all cases.
pub const MAX_PRESSURE_TRANSITION_PERIOD: Duration = Duration::from_secs(300);
/// Pods that fill the disk slowly are stopped gracefully, before the hard threshold kills them.
const DEFAULT_SOFT_DISK_THRESHOLD: ResourceShare = ResourceShare { amount: 1280 << 20, fraction: 0.12 };
/// Without compression, the reserve of the system has room for the cached code of the pods. With compression, zram can fill that
/// room, so the threshold has to keep it free. On 512 MB, applications stall if that is only a tenth of the memory.
const DEFAULT_MEMORY_THRESHOLD_WITH_COMPRESSION: ResourceShare =
    ResourceShare { amount: 96 << 20, fraction: 0.17 };
const DEFAULT_SOFT_GRACE_PERIOD: Duration = Duration::from_secs(120);

/// The settings as text. Each key is one of upstream's `KubeletConfiguration` without the prefix `eviction`,
/// and has the same syntax.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct EvictionSettings {
    /// Thresholds by signal, which replace the defaults. Pods are killed immediately.
    pub hard: BTreeMap<String, String>,
    /// Thresholds by signal. Pods are stopped gracefully, after the threshold was exceeded for a while. The disk
    /// has a default, which applies only if no threshold and no minimum reclaim is set.
    pub soft: BTreeMap<String, String>,
    /// How long each soft threshold has to be exceeded.
    pub soft_grace_period: BTreeMap<String, String>,
    /// How much more than the threshold is freed at least, by signal.
    pub minimum_reclaim: BTreeMap<String, String>,
    /// How long a node condition stays after the end of the pressure.
    pub pressure_transition_period: String,
    /// The longest grace period in seconds of a pod that a soft threshold evicts.
    pub max_pod_grace_period: u64,
}

impl Default for EvictionSettings {
    fn default() -> EvictionSettings {
        EvictionSettings {
            hard: BTreeMap::new(),
            soft: BTreeMap::new(),
            soft_grace_period: BTreeMap::new(),
            minimum_reclaim: BTreeMap::new(),
            pressure_transition_period: "30s".to_owned(),
            max_pod_grace_period: 30,
        }
    }
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum EvictionSettingsError {
    #[error("eviction.{key}: unknown signal {signal:?}; the signals are {}", EvictionSignal::ALL.map(EvictionSignal::name).join(", "))]
    UnknownSignal { key: &'static str, signal: String },
    #[error("eviction.{key}: {value:?} is not an amount; write it like \"100Mi\" or \"10%\"")]
    InvalidAmount { key: &'static str, value: String },
    #[error("eviction.{key}: {value:?} is not a duration; write it like \"90s\" or \"1m30s\"")]
    InvalidDuration { key: &'static str, value: String },
    #[error("eviction.soft.{0:?} needs a duration in eviction.soft_grace_period.{0:?}")]
    MissingGracePeriod(&'static str),
}

/// An amount of a resource: fixed, or a fraction of the capacity. If it is both, the smaller one applies.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ResourceShare {
    amount: u64,
    fraction: f64,
}

impl ResourceShare {
    const NONE: ResourceShare = ResourceShare { amount: 0, fraction: 0.0 };

    fn parse(key: &'static str, value: &str) -> Result<ResourceShare, EvictionSettingsError> {
        let parsed = match value.strip_suffix('%') {
            Some(percent) => {
                let percent = percent.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent));
                percent.map(|percent| ResourceShare { amount: u64::MAX, fraction: percent / 100.0 })
            }
            None => {
                let amount = ResourceQuantity::parse(value).ok().map(|quantity| quantity.value());
                let amount = amount.and_then(|amount| u64::try_from(amount).ok());
                amount.map(|amount| ResourceShare { amount, fraction: 1.0 })
            }
        };
        parsed.ok_or_else(|| EvictionSettingsError::InvalidAmount { key, value: value.to_owned() })
    }

    /// Returns the amount for a resource with this capacity.
    pub fn of_capacity(self, capacity: u64) -> u64 {
        self.amount.min((capacity as f64 * self.fraction) as u64)
    }

    fn is_none(self) -> bool {
        self.amount == 0 || self.fraction == 0.0
    }
}

/// A resource is under pressure while less than `minimum_available` is available.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EvictionThreshold {
    pub signal: EvictionSignal,
    pub minimum_available: ResourceShare,
    /// How long a soft threshold has to be exceeded until pods are evicted. `None` for a hard threshold.
    pub grace_period: Option<Duration>,
    /// Once pods are evicted, this much more than `minimum_available` is freed.
    pub minimum_reclaim: ResourceShare,
}

/// When the kubelet evicts pods, and how.
#[derive(Clone, Debug, PartialEq)]
pub struct EvictionConfig {
    pub thresholds: Vec<EvictionThreshold>,
    pub pressure_transition_period: Duration,
    pub max_pod_grace_period: Duration,
}

impl EvictionConfig {
    /// The kubelet never evicts pods.
    pub fn disabled() -> EvictionConfig {
        EvictionConfig {
            thresholds: Vec::new(),
            pressure_transition_period: Duration::ZERO,
            max_pod_grace_period: Duration::ZERO,
        }
    }

    /// Returns the available amount below which a soft or hard threshold is exceeded.
    pub fn highest_threshold(&self, signal: EvictionSignal, capacity: u64) -> u64 {
        let thresholds = self.thresholds.iter().filter(|threshold| threshold.signal == signal);
        thresholds.map(|threshold| threshold.minimum_available.of_capacity(capacity)).max().unwrap_or(0)
    }

    /// Returns how much of a resource pods cannot use, because they would be evicted first.
    pub fn hard_threshold(&self, signal: EvictionSignal, capacity: u64) -> u64 {
        let hard_thresholds = self
            .thresholds
            .iter()
            .filter(|threshold| threshold.grace_period.is_none() && threshold.signal == signal);
        hard_thresholds.map(|threshold| threshold.minimum_available.of_capacity(capacity)).max().unwrap_or(0)
    }

    /// # Errors
    /// If a signal, an amount or a duration is invalid.
    pub fn from_settings(
        settings: &EvictionSettings,
        has_memory_compression: bool,
    ) -> Result<EvictionConfig, EvictionSettingsError> {
        let mut hard_shares: BTreeMap<_, _> =
            EvictionSignal::ALL.map(|signal| (signal, default_hard_threshold(signal))).into();
        if has_memory_compression {
            hard_shares.insert(EvictionSignal::MemoryAvailable, DEFAULT_MEMORY_THRESHOLD_WITH_COMPRESSION);
        }
        hard_shares.extend(parse_shares("hard", &settings.hard)?);
        let soft_shares = parse_shares("soft", &settings.soft)?;
        let minimum_reclaim = parse_shares("minimum_reclaim", &settings.minimum_reclaim)?;
        let key = "soft_grace_period";
        let mut grace_periods = BTreeMap::new();
        for (signal, value) in &settings.soft_grace_period {
            grace_periods.insert(parse_signal(key, signal)?, parse_duration(key, value)?);
        }
        let mut thresholds = Vec::new();
        let mut add_threshold = |signal, minimum_available: ResourceShare, grace_period| {
            if !minimum_available.is_none() {
                let minimum_reclaim = minimum_reclaim.get(&signal).copied().unwrap_or(ResourceShare::NONE);
                thresholds.push(EvictionThreshold {
                    signal,
                    minimum_available,
                    grace_period,
                    minimum_reclaim,
                });
            }
        };
        hard_shares.into_iter().for_each(|(signal, share)| add_threshold(signal, share, None));
        for (signal, share) in soft_shares {
            let grace_period = grace_periods.get(&signal);
            let grace_period =
                grace_period.ok_or(EvictionSettingsError::MissingGracePeriod(signal.name()))?;
            add_threshold(signal, share, Some(*grace_period));
        }
        // The default would evict pods earlier than a lowered or disabled threshold allows.
        if settings.hard.is_empty() && settings.soft.is_empty() && settings.minimum_reclaim.is_empty() {
            for signal in [EvictionSignal::NodefsAvailable, EvictionSignal::ImagefsAvailable] {
                let grace_period = grace_periods.get(&signal).copied().unwrap_or(DEFAULT_SOFT_GRACE_PERIOD);
                add_threshold(signal, DEFAULT_SOFT_DISK_THRESHOLD, Some(grace_period));
            }
        }
        Ok(EvictionConfig {
            thresholds,
            pressure_transition_period: parse_duration(
                "pressure_transition_period",
                &settings.pressure_transition_period,
            )?,
            max_pod_grace_period: Duration::from_secs(settings.max_pod_grace_period),
        })
    }
}

/// Returns upstream's default, or less: nodes with 512 MB need their memory for pods, and on a large disk ten
/// percent would be wasted. Upstream has no default for PIDs, but a node without them cannot start anything.
fn default_hard_threshold(signal: EvictionSignal) -> ResourceShare {
    match signal {
        EvictionSignal::MemoryAvailable => ResourceShare { amount: 100 << 20, fraction: 0.1 },
        EvictionSignal::NodefsAvailable | EvictionSignal::ImagefsAvailable => {
            ResourceShare { amount: 1 << 30, fraction: 0.1 }
        }
        EvictionSignal::NodefsInodesFree
        | EvictionSignal::ImagefsInodesFree
        | EvictionSignal::PidAvailable => ResourceShare { amount: u64::MAX, fraction: 0.05 },
    }
}

fn parse_shares(
    key: &'static str,
    values: &BTreeMap<String, String>,
) -> Result<BTreeMap<EvictionSignal, ResourceShare>, EvictionSettingsError> {
    let shares = values
        .iter()
        .map(|(signal, value)| Ok((parse_signal(key, signal)?, ResourceShare::parse(key, value)?)));
    shares.collect()
}

fn parse_signal(key: &'static str, name: &str) -> Result<EvictionSignal, EvictionSettingsError> {
    let signal = EvictionSignal::ALL.into_iter().find(|signal| signal.name() == name);
    signal.ok_or_else(|| EvictionSettingsError::UnknownSignal { key, signal: name.to_owned() })
}

fn parse_duration(key: &'static str, value: &str) -> Result<Duration, EvictionSettingsError> {
    // Besides the syntax of upstream's settings, that of `jiff` is valid, such as `5 minutes`.
    let duration = parse_go_duration(value).or_else(|| value.parse::<SignedDuration>().ok());
    duration
        .and_then(|duration| Duration::try_from(duration).ok())
        .ok_or_else(|| EvictionSettingsError::InvalidDuration { key, value: value.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn to_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn durations_have_the_syntax_of_go_or_of_jiff() {
        for (text, seconds) in [("0", 0), ("30s1m", 90), ("1.5h10m", 6000), ("5 minutes", 300)] {
            assert_eq!(parse_duration("key", text).unwrap().as_secs(), seconds, "{text}");
        }
    }

    #[test]
    fn default_thresholds_suit_small_and_large_nodes() {
        let config = EvictionConfig::from_settings(&EvictionSettings::default(), false).unwrap();
        let threshold = |signal, capacity| config.hard_threshold(signal, capacity);
        assert_eq!(threshold(EvictionSignal::MemoryAvailable, 8 * GIB), 100 << 20);
        assert_eq!(threshold(EvictionSignal::MemoryAvailable, GIB / 2), GIB / 20);
        assert_eq!(threshold(EvictionSignal::NodefsAvailable, 3 * GIB), 3 * GIB / 10);
        assert_eq!(threshold(EvictionSignal::NodefsAvailable, 500 * GIB), GIB);
        assert_eq!(threshold(EvictionSignal::PidAvailable, 10_000), 500);
    }

    #[test]
    fn compression_raises_only_the_default_threshold_of_small_nodes() {
        let thresholds_mib = |settings: &EvictionSettings| {
            let config = EvictionConfig::from_settings(settings, true).unwrap();
            [464, 961].map(|mib| config.hard_threshold(EvictionSignal::MemoryAvailable, mib << 20) >> 20)
        };
        assert_eq!(thresholds_mib(&EvictionSettings::default()), [78, 96]);
        let hard = [("memory.available".to_owned(), "50Mi".to_owned())].into();
        assert_eq!(thresholds_mib(&EvictionSettings { hard, ..EvictionSettings::default() }), [50, 50]);
    }

    #[test]
    fn disk_has_a_soft_threshold_unless_thresholds_are_set() {
        // The signal, the amount in MiB and the grace period in seconds of each soft threshold.
        let soft_thresholds = |settings: EvictionSettings, capacity: u64| -> Vec<(&'static str, u64, u64)> {
            let thresholds = EvictionConfig::from_settings(&settings, false).unwrap().thresholds;
            let describe = |threshold: &EvictionThreshold| {
                let mebibytes = threshold.minimum_available.of_capacity(capacity) >> 20;
                Some((threshold.signal.name(), mebibytes, threshold.grace_period?.as_secs()))
            };
            thresholds.iter().filter_map(describe).collect()
        };
        let default = EvictionSettings::default;
        for (capacity, mebibytes) in [(GIB, 122), (500 * GIB, 1280)] {
            assert_eq!(
                soft_thresholds(default(), capacity),
                [("nodefs.available", mebibytes, 120), ("imagefs.available", mebibytes, 120)]
            );
        }
        let set = |value: &str| to_map(&[("nodefs.available", value)]);
        let longer_grace_period = EvictionSettings { soft_grace_period: set("5m"), ..default() };
        assert_eq!(soft_thresholds(longer_grace_period, GIB)[0], ("nodefs.available", 122, 300));
        for settings in [
            EvictionSettings { hard: set("5%"), ..default() },
            EvictionSettings { hard: set("0%"), ..default() },
            EvictionSettings { soft: set("0%"), soft_grace_period: set("1m"), ..default() },
            EvictionSettings { minimum_reclaim: set("500Mi"), ..default() },
        ] {
            assert!(soft_thresholds(settings.clone(), GIB).is_empty(), "{settings:?}");
        }
    }

    #[test]
    fn settings_have_the_syntax_of_upstream() {
        let settings = EvictionSettings {
            hard: to_map(&[("memory.available", "5%"), ("pid.available", "0%")]),
            soft: to_map(&[("memory.available", "0.5Gi")]),
            soft_grace_period: to_map(&[("memory.available", "1m30s")]),
            minimum_reclaim: to_map(&[("memory.available", "100M")]),
            ..EvictionSettings::default()
        };
        let config = EvictionConfig::from_settings(&settings, false).unwrap();
        let of_signal = |signal| config.thresholds.iter().filter(move |threshold| threshold.signal == signal);
        let memory_thresholds: Vec<_> = of_signal(EvictionSignal::MemoryAvailable).collect();
        assert_eq!(
            memory_thresholds.iter().map(|t| t.minimum_available.of_capacity(2 * GIB)).collect::<Vec<_>>(),
            [GIB / 10, GIB / 2]
        );
        assert_eq!(memory_thresholds[1].grace_period, Some(Duration::from_secs(90)));
        assert!(memory_thresholds.iter().all(|t| t.minimum_reclaim.of_capacity(GIB) == 100_000_000));
        assert_eq!(of_signal(EvictionSignal::PidAvailable).count(), 0, "zero disables a threshold");
        assert_eq!(of_signal(EvictionSignal::NodefsAvailable).count(), 1, "other defaults stay");
    }

    #[test]
    fn errors_name_the_key_and_the_value() {
        let check = |settings: EvictionSettings, expected_text: &str| {
            let message = EvictionConfig::from_settings(&settings, false).unwrap_err().to_string();
            assert!(message.contains(expected_text), "{message}");
        };
        let default = EvictionSettings::default;
        check(EvictionSettings { hard: to_map(&[("memory", "1Mi")]), ..default() }, "signal \"memory\"");
        for value in ["", "-1", "101%", "NaN%", "much"] {
            let hard = to_map(&[("memory.available", value)]);
            check(
                EvictionSettings { hard, ..default() },
                &format!("eviction.hard: {value:?} is not an amount"),
            );
        }
        let soft = to_map(&[("memory.available", "1Mi")]);
        check(EvictionSettings { soft, ..default() }, "eviction.soft_grace_period.\"memory.available\"");
        for value in ["", "5", "-5s"] {
            let pressure_transition_period = value.to_owned();
            check(EvictionSettings { pressure_transition_period, ..default() }, "is not a duration");
        }
    }
}
