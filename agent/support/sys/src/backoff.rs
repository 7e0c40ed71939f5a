//! The delay between attempts of an operation that keeps failing.

use std::time::Duration;

/// Doubles `first` this many times, up to `max`. It is for callers that count the failures themselves.
pub fn doubled_delay(first: Duration, doublings: u32, max: Duration) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(doublings)).min(max)
}

/// A delay that doubles with each use, up to a limit.
#[derive(Clone, Debug)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    current: Duration,
}

impl Backoff {
    /// Creates a delay that starts at `first` and grows to `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { first, max, current: first }
    }

    /// Returns the current delay, and doubles it for the next call.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.current;
        self.current = doubled_delay(delay, 1, self.max);
        delay
    }

    /// Returns to the first delay.
    pub fn reset(&mut self) {
        self.current = self.first;
    }

    /// Sleeps for [`Self::next_delay`].
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubled_delay_stays_at_limit_after_any_number_of_doublings() {
        let (first, max) = (Duration::from_secs(1), Duration::from_secs(5));
        let delays =
            [0, 1, 2, 3, 32, u32::MAX].map(|doublings| doubled_delay(first, doublings, max).as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 5, 5]);
    }

    #[test]
    fn delay_doubles_up_to_limit_and_starts_again_after_reset() {
        let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(5));
        let delays: Vec<u64> = (0..5).map(|_| backoff.next_delay().as_secs()).collect();
        assert_eq!(delays, [1, 2, 4, 5, 5]);
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_secs(1));
    }
}
