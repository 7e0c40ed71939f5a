//! Sets the system clock from the control plane. A Pi has no battery-backed clock, so its time is wrong until
//! a time server answers.

use std::path::Path;
use std::time::Duration;

use rustix::time::{ClockId, Timespec};

/// systemd-timesyncd creates this file once it has the time from a server.
pub const TIMESYNC_FLAG_FILE: &str = "/run/systemd/timesync/synchronized";
/// A difference of at most this many seconds is ignored. It does not matter, because certificates are valid
/// from a date long past.
const MAX_IGNORED_DIFFERENCE: i64 = 60;

/// How soon [`sleep_until`] notices that the clock was set.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// Sets the system clock to the control plane's time (seconds since the epoch) if this machine's clock is
/// slow.
pub fn set_clock_if_behind(control_plane_time: i64) {
    let own_time = sys::unix_now();
    let Some(seconds) = choose_time(own_time, control_plane_time, Path::new(TIMESYNC_FLAG_FILE).exists())
    else {
        return;
    };
    let time = Timespec { tv_sec: seconds, tv_nsec: 0 };
    match rustix::time::clock_settime(ClockId::Realtime, time) {
        Ok(()) => {
            let behind = format_args!("{}s", seconds - own_time);
            tracing::info!(behind, "set system clock from control plane");
        }
        Err(error) => tracing::warn!(%error, "cannot set system clock, which is slow"),
    }
}

/// Waits until the system clock shows this time (seconds since the epoch). The clock may be set in the
/// meantime.
pub async fn sleep_until(time: i64) {
    while let Ok(remaining) = u64::try_from(time.saturating_sub(sys::unix_now()))
        && remaining > 0
    {
        tokio::time::sleep(Duration::from_secs(remaining).min(CLOCK_CHECK_INTERVAL)).await;
    }
}

/// Returns the time to set, or `None` to keep the clock. A clock without a battery is always slow, never
/// fast, so the later time is correct.
fn choose_time(own_time: i64, control_plane_time: i64, is_synchronized: bool) -> Option<i64> {
    (!is_synchronized && control_plane_time > own_time.saturating_add(MAX_IGNORED_DIFFERENCE))
        .then_some(control_plane_time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_is_only_set_forward_and_for_large_differences() {
        assert_eq!(choose_time(1_000, 500_000, false), Some(500_000));
        assert_eq!(choose_time(1_000, 500_000, true), None);
        assert_eq!(choose_time(500_000, 1_000, false), None);
        assert_eq!(choose_time(1_000, 1_030, false), None);
        assert_eq!(choose_time(i64::MAX, 0, false), None);
    }
}
