//! Decides when a probe runs.
//!
//! Few applications listen at the moment of their first probe, and would wait a whole period for the second. So startup and
//! readiness probes also run between their periods until they succeed. These extra attempts never count as failures.

use std::time::Duration;

use k8s_openapi::api::core::v1::Probe as ProbeSpec;
use tokio::time::{Instant, sleep, sleep_until};

use super::positive_seconds;
use crate::state_machine::types::ProbeType;

const DEFAULT_PROBE_PERIOD: Duration = Duration::from_secs(10);
const MIN_EXTRA_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// An extra attempt waits for the container's age divided by this number. With the default period, a container that never
/// becomes ready gets fewer than 20 extra attempts.
const AGE_DIVISOR: u32 = 4;
/// An extra attempt also waits this many times as long as the last attempt took. A slow command would otherwise take
/// the processor from the starting application.
const DURATION_FACTOR: u32 = 4;

/// Passes the results that count to `report`, with their durations. Only a startup probe ends, with its first success.
pub(super) async fn repeat_probe<T, E, F: Future<Output = Result<T, E>>>(
    kind: ProbeType,
    spec: &ProbeSpec,
    container_age: impl Fn() -> Duration,
    probe: impl Fn() -> F,
    mut report: impl FnMut(Result<T, E>, Duration),
) {
    let initial_delay = positive_seconds(spec.initial_delay_seconds).unwrap_or_default();
    let period = positive_seconds(spec.period_seconds).unwrap_or(DEFAULT_PROBE_PERIOD);
    sleep(initial_delay.saturating_sub(container_age())).await;
    let (mut next_period, mut has_extra_attempts) = (Instant::now(), kind != ProbeType::Liveness);
    loop {
        let (started_at, result) = (Instant::now(), probe().await);
        let (has_succeeded, duration) = (result.is_ok(), started_at.elapsed());
        if has_succeeded || started_at >= next_period {
            report(result, duration);
            next_period = started_at + period;
        }
        if has_succeeded && kind == ProbeType::Startup {
            return;
        }
        has_extra_attempts &= !has_succeeded;
        let delay =
            MIN_EXTRA_ATTEMPT_DELAY.max(container_age() / AGE_DIVISOR).max(duration * DURATION_FACTOR);
        let extra_attempt = Instant::now() + delay;
        sleep_until(if has_extra_attempts { extra_attempt.min(next_period) } else { next_period }).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::ops::Range;

    use super::*;

    /// Probes a container for 35 s, which is healthy during a range of milliseconds. Returns the reported results with their
    /// times, and the number of attempts.
    async fn run(kind: ProbeType, delay: i32, healthy: Range<u128>) -> (Vec<Result<u128, u128>>, u32) {
        let (start, attempts, mut results) = (Instant::now(), Cell::new(0), Vec::new());
        let spec = ProbeSpec { initial_delay_seconds: Some(delay), ..ProbeSpec::default() };
        let probe = || {
            attempts.set(attempts.get() + 1);
            let time = start.elapsed().as_millis();
            std::future::ready(if healthy.contains(&time) { Ok(time) } else { Err(time) })
        };
        let probes = repeat_probe(kind, &spec, || start.elapsed(), probe, |result, _| results.push(result));
        let _ = tokio::time::timeout(Duration::from_secs(35), probes).await;
        (results, attempts.get())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_success_comes_before_its_period() {
        let results = vec![Err(0), Ok(500), Ok(10_500), Err(20_500), Err(30_500)];
        assert_eq!(run(ProbeType::Readiness, 0, 400..15_000).await, (results, 6));
        assert_eq!(run(ProbeType::Startup, 0, 400..15_000).await, (vec![Err(0), Ok(500)], 3));
        assert_eq!(run(ProbeType::Startup, 7, 400..15_000).await, (vec![Ok(7000)], 1));
    }

    #[tokio::test(start_paused = true)]
    async fn extra_attempts_do_not_use_up_the_failure_threshold() {
        let failures = vec![Err(0), Err(10_000), Err(20_000), Err(30_000)];
        let (results, attempts) = run(ProbeType::Startup, 0, 0..0).await;
        assert_eq!(results, failures);
        assert!((10..24).contains(&attempts), "{attempts}");
        assert_eq!(run(ProbeType::Liveness, 0, 0..0).await, (failures, 4));
    }
}
