//! The metrics of the scheduler, with upstream's names and buckets.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use prometheus_text::{Histogram, MetricsText, format_labels};
use tokio::time::Instant;

const ATTEMPT_BUCKETS: [f64; 15] = [
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096, 8.192, 16.384,
];
const POD_BUCKETS: [f64; 20] = [
    0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1.28, 2.56, 5.12, 10.24, 20.48, 40.96, 81.92, 163.84, 327.68,
    655.36, 1310.72, 2621.44, 5242.88,
];
/// Pods that need this many attempts or more share one value of the label `attempts`.
const MAX_LABELED_ATTEMPTS: u32 = 15;

/// One attempt to find a node for a pod and to bind it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SchedulingAttempt {
    /// The first attempt for a pod has the number 1.
    number: u32,
    started_at: Instant,
    first_started_at: Instant,
}

impl SchedulingAttempt {
    pub(crate) fn start(previous: Option<&Self>) -> Self {
        let now = Instant::now();
        Self {
            number: previous.map_or(1, |attempt| attempt.number.saturating_add(1)),
            started_at: now,
            first_started_at: previous.map_or(now, |attempt| attempt.first_started_at),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AttemptResult {
    Scheduled,
    Unschedulable,
    BindingFailed,
}

impl AttemptResult {
    fn label(self) -> &'static str {
        match self {
            Self::Scheduled => "scheduled",
            Self::Unschedulable => "unschedulable",
            Self::BindingFailed => "error",
        }
    }
}

/// How long the scheduler needs for pods.
#[derive(Debug)]
pub struct SchedulerMetrics {
    algorithm: Histogram,
    labeled: Mutex<LabeledDurations>,
}

#[derive(Debug, Default)]
struct LabeledDurations {
    /// By the scheduler's name, which upstream calls its profile, and the result.
    attempts: BTreeMap<(String, AttemptResult), Histogram>,
    /// By the number of attempts.
    pods: BTreeMap<u32, Histogram>,
}

impl Default for SchedulerMetrics {
    fn default() -> Self {
        Self { algorithm: Histogram::new(&ATTEMPT_BUCKETS), labeled: Mutex::default() }
    }
}

impl SchedulerMetrics {
    /// Records that the nodes were filtered and scored.
    pub(crate) fn record_algorithm(&self, attempt: SchedulingAttempt) {
        self.algorithm.observe(attempt.started_at.elapsed());
    }

    pub(crate) fn record_result(&self, profile: &str, attempt: SchedulingAttempt, result: AttemptResult) {
        let mut durations = self.labeled.lock();
        let attempts = durations.attempts.entry((profile.to_owned(), result));
        attempts.or_insert_with(|| Histogram::new(&ATTEMPT_BUCKETS)).observe(attempt.started_at.elapsed());
        if result == AttemptResult::Scheduled {
            let pods = durations.pods.entry(attempt.number.min(MAX_LABELED_ATTEMPTS));
            pods.or_insert_with(|| Histogram::new(&POD_BUCKETS)).observe(attempt.first_started_at.elapsed());
        }
    }

    pub fn append_to(&self, text: &mut MetricsText) {
        let help = "Time to filter and score the nodes for a pod.";
        text.append_histogram("scheduler_scheduling_algorithm_duration_seconds", help, &self.algorithm);
        let durations = self.labeled.lock();
        text.append_histograms(
            "scheduler_scheduling_attempt_duration_seconds",
            "Duration of an attempt to schedule a pod, including its binding.",
            durations.attempts.iter().map(|((profile, result), histogram)| {
                (format_labels(&[("profile", profile), ("result", result.label())]), histogram)
            }),
        );
        text.append_histograms(
            "scheduler_pod_scheduling_sli_duration_seconds",
            "Time from the first attempt for a pod until it is bound.",
            durations.pods.iter().map(|(count, histogram)| {
                let suffix = if *count == MAX_LABELED_ATTEMPTS { "+" } else { "" };
                (format_labels(&[("attempts", &format!("{count}{suffix}"))]), histogram)
            }),
        );
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn duration_of_a_pod_includes_its_earlier_attempts() {
        let metrics = SchedulerMetrics::default();
        let first_attempt = SchedulingAttempt::start(None);
        metrics.record_result("p", first_attempt, AttemptResult::Unschedulable);
        tokio::time::advance(Duration::from_secs(30)).await;
        let second_attempt = SchedulingAttempt::start(Some(&first_attempt));
        tokio::time::advance(Duration::from_secs(1)).await;
        metrics.record_algorithm(second_attempt);
        tokio::time::advance(Duration::from_secs(2)).await;
        metrics.record_result("p", second_attempt, AttemptResult::Scheduled);
        let mut text = MetricsText::default();
        metrics.append_to(&mut text);
        let text = text.into_string();
        for line in [
            "scheduler_scheduling_algorithm_duration_seconds_sum 1",
            r#"scheduler_scheduling_attempt_duration_seconds_count{profile="p",result="unschedulable"} 1"#,
            r#"scheduler_scheduling_attempt_duration_seconds_sum{profile="p",result="scheduled"} 3"#,
            r#"scheduler_pod_scheduling_sli_duration_seconds_sum{attempts="2"} 33"#,
        ] {
            assert!(text.lines().any(|sample| sample == line), "{line} is not in\n{text}");
        }
        compatibility::metrics_docs::assert_documented("Scheduler", &text);
    }
}
