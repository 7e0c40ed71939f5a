//! Measures how long a request waits for admission webhooks. The server's service level excludes that time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

tokio::task_local! {
    static CURRENT_TIME: WebhookTime;
}

/// The time during which a request has waited for at least one webhook. Calls can overlap.
#[derive(Clone, Default)]
pub(crate) struct WebhookTime(Arc<Mutex<WebhookCalls>>);

#[derive(Default)]
struct WebhookCalls {
    running: usize,
    waiting_since: Option<Instant>,
    total: Duration,
}

/// A call of a webhook. Dropping it ends the measurement.
pub(crate) struct WebhookCallTimer(WebhookTime);

impl WebhookTime {
    /// Handles a request and adds its calls of webhooks here.
    pub fn record_during<F: Future>(&self, request: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT_TIME.scope(self.clone(), request)
    }

    pub fn total(&self) -> Duration {
        self.0.lock().total
    }
}

impl WebhookCallTimer {
    /// Returns `None` outside a request, such as for writes at the server's start.
    pub fn start() -> Option<Self> {
        let time = CURRENT_TIME.try_with(WebhookTime::clone).ok()?;
        let mut calls = time.0.lock();
        calls.running += 1;
        calls.waiting_since.get_or_insert_with(Instant::now);
        drop(calls);
        Some(Self(time))
    }
}

impl Drop for WebhookCallTimer {
    fn drop(&mut self) {
        let mut calls = self.0.0.lock();
        calls.running -= 1;
        if calls.running == 0
            && let Some(start) = calls.waiting_since.take()
        {
            calls.total += start.elapsed();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overlapping_calls_are_counted_once() {
        let call = async |seconds| {
            let _timer = WebhookCallTimer::start();
            tokio::time::sleep(Duration::from_secs(seconds)).await;
        };
        let time = WebhookTime::default();
        let request = async {
            call(1).await;
            tokio::time::sleep(Duration::from_secs(10)).await;
            tokio::join!(call(2), call(3));
        };
        time.record_during(request).await;
        assert_eq!(time.total().as_secs(), 4);
    }
}
