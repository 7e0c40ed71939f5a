//! Checks the clock. A Pi has no battery-backed one, so it is wrong until a time server answers.

use jiff::Timestamp;

use super::CheckResult;

pub(super) fn check_clock(is_synchronized: Option<bool>) -> CheckResult {
    describe_clock(Timestamp::now(), installation_time(), is_synchronized)
}

/// When this program was installed, or built for a package.
fn installation_time() -> Option<Timestamp> {
    let modified = std::env::current_exe().ok()?.metadata().ok()?.modified().ok()?;
    Timestamp::try_from(modified).ok()
}

fn describe_clock(
    now: Timestamp,
    installed: Option<Timestamp>,
    is_synchronized: Option<bool>,
) -> CheckResult {
    const NAME: &str = "clock";
    let time = now.strftime("%Y-%m-%d %H:%M UTC");
    if installed.is_some_and(|installed| now < installed) {
        let found = format!("it shows {time}, which is in the past, so certificates seem invalid");
        let remedy = "connect the machine to a time server, or type `date -s \"YYYY-MM-DD HH:MM\"`";
        return CheckResult::problem(NAME, found, remedy);
    }
    match is_synchronized {
        Some(true) => CheckResult::ok(NAME, format!("{time}, from a time server")),
        Some(false) => CheckResult::warning(
            NAME,
            format!("{time}, but no time server has confirmed it"),
            "check that the network allows NTP (UDP port 123); `timedatectl` shows the server",
        ),
        None => CheckResult::unknown(
            NAME,
            format!("{time}; the kernel does not say whether a time server sets it"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn wrong_clock_is_found() {
        let time = |text: &str| text.parse::<Timestamp>().unwrap();
        let installed = Some(time("2026-12-21T16:00:00Z"));
        let check = |now: &str, is_synchronized| describe_clock(time(now), installed, is_synchronized);
        let correct = check("2026-12-24T18:00:00Z", Some(true));
        assert_eq!(correct, CheckResult::ok("clock", "2026-12-24 18:00 UTC, from a time server"));
        assert_eq!(check("2026-12-24T18:00:00Z", Some(false)).status, CheckStatus::Warning);
        assert_eq!(check("2026-12-24T18:00:00Z", None).status, CheckStatus::Unknown);
        assert_eq!(check("1970-01-01T00:01:00Z", None).status, CheckStatus::Problem);
    }
}
