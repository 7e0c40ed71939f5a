//! Lets tests shorten the times for which a fault has to last before it is listed or sent.

use std::sync::LazyLock;
use std::time::Duration;

/// Returns the number by which the delays of problems and notifications are divided. It is 1 outside of tests.
pub fn problem_clock_speed() -> u32 {
    static SPEED: LazyLock<Option<u32>> =
        LazyLock::new(|| std::env::var("BRAMBLE_NOTIFY_SPEED").ok()?.parse().ok());
    SPEED.unwrap_or(1).max(1)
}

pub fn scale_problem_delay(delay: Duration) -> Duration {
    delay / problem_clock_speed()
}
