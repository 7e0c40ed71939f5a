//! Counts who uses data, so that it is collected only while it is used.

use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// Collecting stops this long after the last viewer left. A scrape or a reload once a minute must not list everything again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The viewers of one kind of data. Clones share the count.
#[derive(Clone, Default)]
pub(crate) struct Audience(Arc<watch::Sender<ActiveViewers>>);

#[derive(Default)]
struct ActiveViewers {
    count: usize,
    /// Whether the task that collects the data is running.
    is_collecting: bool,
}

/// Registers one viewer until it is dropped.
pub(crate) struct ViewerGuard(Audience);

impl Drop for ViewerGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|audience| audience.count -= 1);
    }
}

impl Audience {
    /// Registers a viewer. Also returns whether the caller has to start the task that collects the data.
    pub(crate) fn register(&self) -> (ViewerGuard, bool) {
        let mut must_start = false;
        self.0.send_modify(|audience| {
            audience.count += 1;
            must_start = !std::mem::replace(&mut audience.is_collecting, true);
        });
        (ViewerGuard(self.clone()), must_start)
    }

    pub(crate) fn is_collecting(&self) -> bool {
        self.0.borrow().is_collecting
    }

    /// Returns after `IDLE_TIMEOUT` without viewers. The next viewer has to start collecting again, and cannot do so
    /// before `stop` has returned.
    pub(crate) async fn wait_until_idle(&self, stop: impl Fn()) {
        let mut audience = self.0.subscribe();
        loop {
            // This cannot fail: `self` holds the sender.
            let _ = audience.wait_for(|audience| audience.count == 0).await;
            tokio::select! {
                () = sleep(IDLE_TIMEOUT) => {}
                _ = audience.wait_for(|audience| audience.count > 0) => continue,
            }
            let mut is_idle = false;
            self.0.send_if_modified(|audience| {
                is_idle = audience.count == 0;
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
