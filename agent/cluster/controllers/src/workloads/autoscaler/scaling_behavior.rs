//! Limits how fast an autoscaler changes the number of replicas. The results and messages are upstream's.

use std::time::Duration;

use k8s_openapi::api::autoscaling::v2::{
    HPAScalingPolicy, HPAScalingRules, HorizontalPodAutoscalerBehavior, HorizontalPodAutoscalerSpec,
};
use tokio::time::Instant;

/// The default time for which an autoscaler waits before it removes replicas.
const DEFAULT_SCALE_DOWN_WINDOW: Duration = Duration::from_secs(300);
/// The longest stabilization window, and the longest period of a policy, that the API accepts.
const HISTORY_DURATION: Duration = Duration::from_secs(3600);

/// What an autoscaler recommended and did. It is lost when the leader changes. Upstream does not store it either.
#[derive(Debug, Default)]
pub(super) struct ScalingHistory {
    /// The numbers of replicas that metrics demanded.
    recommendations: Vec<(Instant, i32)>,
    /// How many replicas were added. Negative if replicas were removed.
    changes: Vec<(Instant, i32)>,
}

/// The reason and the message of a condition.
pub(super) type ConditionText = (&'static str, &'static str);

/// The result of applying the limits.
#[derive(Debug, PartialEq)]
pub(super) struct LimitedReplicas {
    pub(super) replicas: i32,
    /// For the condition `AbleToScale`.
    pub(super) stabilization: ConditionText,
    /// Whether a limit changed the number of replicas, for the condition `ScalingLimited`.
    pub(super) is_limited: bool,
    pub(super) limit: ConditionText,
}

const NOT_STABILIZED: ConditionText = ("ReadyForNewScale", "recommended size matches current size");
const SCALE_UP_STABILIZED: ConditionText = (
    "ScaleUpStabilized",
    "recent recommendations were lower than current one, applying the lowest recent recommendation",
);
const SCALE_DOWN_STABILIZED: ConditionText = (
    "ScaleDownStabilized",
    "recent recommendations were higher than current one, applying the highest recent recommendation",
);
const WITHIN_RANGE: ConditionText =
    ("DesiredWithinRange", "the desired count is within the acceptable range");
const TOO_FEW_REPLICAS: ConditionText =
    ("TooFewReplicas", "the desired replica count is less than the minimum replica count");
const TOO_MANY_REPLICAS: ConditionText =
    ("TooManyReplicas", "the desired replica count is more than the maximum replica count");
const SCALE_UP_LIMIT: ConditionText =
    ("ScaleUpLimit", "the desired replica count is increasing faster than the maximum scale rate");
const SCALE_DOWN_LIMIT: ConditionText =
    ("ScaleDownLimit", "the desired replica count is decreasing faster than the maximum scale rate");

impl ScalingHistory {
    /// Records the size that a workload has when its autoscaler is first seen, so that a new leader does not remove
    /// replicas earlier than the last one would have.
    pub(super) fn record_initial_size(&mut self, replicas: i32, now: Instant) {
        if self.recommendations.is_empty() {
            self.recommendations.push((now, replicas));
        }
    }

    pub(super) fn record_change(&mut self, added_replicas: i32, now: Instant) {
        self.changes.retain(|(time, _)| now.duration_since(*time) < HISTORY_DURATION);
        self.changes.push((now, added_replicas));
    }

    /// Records the number of replicas that metrics demand, and returns the number that the autoscaler's limits allow
    /// now.
    pub(super) fn limit_replicas(
        &mut self,
        spec: &HorizontalPodAutoscalerSpec,
        current: i32,
        desired: i32,
        now: Instant,
    ) -> LimitedReplicas {
        let (stabilized, stabilization) = match &spec.behavior {
            None => {
                (self.highest_recommendation(desired, DEFAULT_SCALE_DOWN_WINDOW, now), SCALE_DOWN_STABILIZED)
            }
            Some(behavior) => self.stabilize(behavior, current, desired, now),
        };
        let stabilization = if stabilized == desired { NOT_STABILIZED } else { stabilization };
        self.recommendations.retain(|(time, _)| now.duration_since(*time) < HISTORY_DURATION);
        self.recommendations.push((now, desired));
        let (min_replicas, max_replicas) = (spec.min_replicas.unwrap_or(1), spec.max_replicas);
        let (lowest, highest) = match &spec.behavior {
            // Wrong metrics must not multiply the replicas at once.
            None => (i32::MIN, current.saturating_mul(2).max(4)),
            Some(behavior) => (
                self.rate_limit(behavior.scale_down.as_ref(), Direction::Down, current, now),
                self.rate_limit(behavior.scale_up.as_ref(), Direction::Up, current, now),
            ),
        };
        let (replicas, limit) = if stabilized > highest.min(max_replicas) {
            if highest < max_replicas { (highest, SCALE_UP_LIMIT) } else { (max_replicas, TOO_MANY_REPLICAS) }
        } else if stabilized < lowest.max(min_replicas) {
            if lowest > min_replicas { (lowest, SCALE_DOWN_LIMIT) } else { (min_replicas, TOO_FEW_REPLICAS) }
        } else {
            (stabilized, WITHIN_RANGE)
        };
        LimitedReplicas { replicas, stabilization, is_limited: replicas != stabilized, limit }
    }

    /// Delays a change until all recommendations within the stabilization window demand it.
    fn stabilize(
        &self,
        behavior: &HorizontalPodAutoscalerBehavior,
        current: i32,
        desired: i32,
        now: Instant,
    ) -> (i32, ConditionText) {
        let window = |rules: Option<&HPAScalingRules>, default| {
            let seconds = rules.and_then(|rules| rules.stabilization_window_seconds);
            seconds.map_or(default, |seconds| Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
        };
        let scale_up_window = window(behavior.scale_up.as_ref(), Duration::ZERO);
        let scale_down_window = window(behavior.scale_down.as_ref(), DEFAULT_SCALE_DOWN_WINDOW);
        let lowest = self.recommendations_within(scale_up_window, now).fold(desired, i32::min);
        let highest = self.highest_recommendation(desired, scale_down_window, now);
        let text = if desired >= current { SCALE_UP_STABILIZED } else { SCALE_DOWN_STABILIZED };
        (current.max(lowest).min(highest), text)
    }

    fn highest_recommendation(&self, desired: i32, window: Duration, now: Instant) -> i32 {
        self.recommendations_within(window, now).fold(desired, i32::max)
    }

    fn recommendations_within(&self, window: Duration, now: Instant) -> impl Iterator<Item = i32> {
        let recent = self.recommendations.iter().filter(move |(time, _)| now.duration_since(*time) < window);
        recent.map(|(_, replicas)| *replicas)
    }

    /// Returns the number of replicas that the policies for one direction allow.
    fn rate_limit(
        &self,
        rules: Option<&HPAScalingRules>,
        direction: Direction,
        current: i32,
        now: Instant,
    ) -> i32 {
        let policies = rules.and_then(|rules| rules.policies.clone()).filter(|policies| !policies.is_empty());
        let policies = policies.unwrap_or_else(default_policies);
        let limits = policies.iter().map(|policy| self.policy_limit(policy, direction, current, now));
        let select_policy = rules.and_then(|rules| rules.select_policy.as_deref());
        // `Max` selects the largest change, which is the lowest limit when replicas are removed.
        let selects_highest = (select_policy != Some("Min")) == (direction == Direction::Up);
        let limit = match select_policy {
            Some("Disabled") => None,
            _ if selects_highest => limits.max(),
            _ => limits.min(),
        };
        // Changes within the period may already exceed the limit.
        match direction {
            Direction::Up => limit.unwrap_or(current).max(current),
            Direction::Down => limit.unwrap_or(current).min(current),
        }
    }

    /// Returns the number of replicas that a policy allows, relative to the number at the start of its period.
    fn policy_limit(
        &self,
        policy: &HPAScalingPolicy,
        direction: Direction,
        current: i32,
        now: Instant,
    ) -> i32 {
        let period = Duration::from_secs(u64::try_from(policy.period_seconds).unwrap_or(0));
        let recent_changes = self.changes.iter().filter(|(time, _)| now.duration_since(*time) < period);
        let added_replicas: i64 = recent_changes.map(|(_, added)| i64::from(*added)).sum();
        let (start, value) = (i64::from(current) - added_replicas, i64::from(policy.value));
        let limit = match (policy.type_.as_str(), direction) {
            ("Percent", Direction::Up) => (start * (100 + value) + 99) / 100,
            ("Percent", Direction::Down) => start * (100 - value) / 100,
            (_, Direction::Up) => start + value,
            (_, Direction::Down) => start - value,
        };
        i32::try_from(limit).unwrap_or(if limit < 0 { i32::MIN } else { i32::MAX })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// Replicas can be doubled, or increased by four, every 15 seconds. All can be removed at once.
fn default_policies() -> Vec<HPAScalingPolicy> {
    let policy = |kind: &str, value| HPAScalingPolicy { period_seconds: 15, type_: kind.to_owned(), value };
    vec![policy("Pods", 4), policy("Percent", 100)]
}

#[cfg(test)]
mod tests;
