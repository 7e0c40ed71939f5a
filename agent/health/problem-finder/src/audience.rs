//! Counts who uses data, so that it is collected only while it is used.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Collecting stops this long after the last viewer left. A scrape or a reload once a minute must not list everything again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The idle timeout after a command. A script that repeats the command in a loop must not list everything each time.
const COMMAND_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The viewers of one kind of data. Clones share the count.
#[derive(Clone, Default)]
pub struct Audience(Arc<watch::Sender<ActiveViewers>>);

#[derive(Default)]
struct ActiveViewers {
    count: usize,
    /// Whether the task that collects the data is running.
    is_collecting: bool,
    /// The latest end of the idle timeouts of the viewers that have left.
    idle_deadline: Option<Instant>,
}

/// Registers one viewer until it is dropped.
pub struct ViewerGuard {
    audience: Audience,
    idle_timeout: Duration,
}

impl ViewerGuard {
    /// Unregisters a viewer that is not expected to return, so that collecting can stop sooner.
    pub(crate) fn leave_without_returning(mut self) {
        self.idle_timeout = COMMAND_IDLE_TIMEOUT;
    }
}

impl Drop for ViewerGuard {
    fn drop(&mut self) {
        self.audience.0.send_modify(|audience| {
            audience.count -= 1;
            audience.idle_deadline = audience.idle_deadline.max(Some(Instant::now() + self.idle_timeout));
        });
    }
}

impl Audience {
    /// Registers a viewer. Also returns whether the caller has to start the task that collects the data.
    pub fn register(&self) -> (ViewerGuard, bool) {
        let mut must_start = false;
        self.0.send_modify(|audience| {
            audience.count += 1;
            must_start = !std::mem::replace(&mut audience.is_collecting, true);
        });
        (ViewerGuard { audience: self.clone(), idle_timeout: IDLE_TIMEOUT }, must_start)
    }

    /// Returns when all viewers have timed out. The next viewer has to start collecting again, and cannot do so
    /// before `stop` has returned.
    pub async fn wait_until_idle(&self, stop: impl Fn()) {
        let mut audience = self.0.subscribe();
        loop {
            // This cannot fail: `self` holds the sender.
            let _ = audience.wait_for(|audience| audience.count == 0).await;
            let deadline = audience.borrow().idle_deadline;
            sleep_until(deadline.unwrap_or_else(Instant::now)).await;
            let mut is_idle = false;
            self.0.send_if_modified(|audience| {
                is_idle = audience.count == 0 && audience.idle_deadline == deadline;
                if is_idle {
                    // The lock of `audience` is held here.
                    stop();
                    audience.is_collecting = false;
                }
                false
            });
            if is_idle {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn command_stops_collecting_soon_unless_a_page_was_viewed() {
        for (was_page_viewed, idle_timeout) in [(false, COMMAND_IDLE_TIMEOUT), (true, IDLE_TIMEOUT)] {
            let (audience, start) = (Audience::default(), Instant::now());
            if was_page_viewed {
                drop(audience.register());
            }
            audience.register().0.leave_without_returning();
            audience.wait_until_idle(|| {}).await;
            assert_eq!(start.elapsed().as_secs(), idle_timeout.as_secs());
        }
    }
}
