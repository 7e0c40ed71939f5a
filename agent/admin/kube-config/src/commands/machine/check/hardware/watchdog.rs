//! Watches the counter of the hardware watchdog. The device is never opened, since that would start it.

use std::path::Path;
use std::time::Duration;

use super::read_attribute;
use crate::commands::machine::check::CheckResult;

const NAME: &str = "watchdog";
const READ_INTERVAL: Duration = Duration::from_millis(500);
/// The counter of a Pi is reset every 7.5 seconds, that of other machines with a card's settings every 32.
const MAX_READINGS: usize = 80;

pub(super) async fn test_watchdog(root: &Path) -> CheckResult {
    let read = |name: &str| read_attribute(&root.join("sys/class/watchdog/watchdog0").join(name));
    let (Some(identity), Some(state)) = (read("identity"), read("state")) else {
        return CheckResult::unknown(NAME, "the kernel reports none");
    };
    if state != "active" {
        let remedy =
            "set RuntimeWatchdogSec in /etc/systemd/system.conf, so that a machine that hangs reboots";
        return CheckResult::warning(NAME, format!("{identity} is not in use"), remedy);
    }
    let mut readings: Vec<u32> = Vec::new();
    while readings.len() < MAX_READINGS && !(has_counted_down(&readings) && was_reset(&readings)) {
        let Some(seconds) = read("timeleft").and_then(|text| text.parse().ok()) else { break };
        readings.push(seconds);
        tokio::time::sleep(READ_INTERVAL).await;
    }
    describe_counter(&identity, &readings)
}

fn has_counted_down(readings: &[u32]) -> bool {
    readings.windows(2).any(|pair| pair[1] < pair[0])
}

fn was_reset(readings: &[u32]) -> bool {
    readings.windows(2).any(|pair| pair[1] > pair[0])
}

/// `readings` are the remaining seconds of an active watchdog.
fn describe_counter(identity: &str, readings: &[u32]) -> CheckResult {
    if !has_counted_down(readings) {
        CheckResult::unknown(NAME, format!("{identity} is in use, but shows no running counter"))
    } else if !was_reset(readings) {
        CheckResult::unknown(NAME, format!("{identity} counts down, but was not reset during the test"))
    } else {
        CheckResult::ok(NAME, format!("{identity} counts down, and the system resets it"))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn counter_has_to_run_and_to_be_reset() {
        assert_eq!(describe_counter("BCM2835", &[9, 8, 8, 14]).status, CheckStatus::Ok);
        for readings in [&[][..], &[15, 15, 15], &[600, 599]] {
            assert_eq!(describe_counter("BCM2835", readings).status, CheckStatus::Unknown);
        }
    }

    #[tokio::test]
    async fn missing_and_unused_watchdogs_are_not_ok() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(test_watchdog(root.path()).await.status, CheckStatus::Unknown);
        let directory = root.path().join("sys/class/watchdog/watchdog0");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("identity"), "BCM2835\n").unwrap();
        fs::write(directory.join("state"), "inactive\n").unwrap();
        assert_eq!(test_watchdog(root.path()).await.status, CheckStatus::Warning);
    }
}
