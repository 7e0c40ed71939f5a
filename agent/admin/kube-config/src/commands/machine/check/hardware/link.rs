//! Tests the network interface of the default route with large packets to the gateway.

use std::fs;
use std::path::Path;

use super::read_attribute;
use crate::commands::machine::check::CheckResult;
use crate::host::programs::{ProgramError, run_program};

const NAME: &str = "link";
const PACKETS: u32 = 20;
const REMEDY: &str = "check the cable, or the distance to the access point";

pub(super) async fn test_link(root: &Path) -> CheckResult {
    let routes = match procfs::net::route() {
        Ok(routes) => routes,
        Err(error) => return CheckResult::unknown(NAME, format!("the routes cannot be read: {error}")),
    };
    let default_routes =
        routes.into_iter().filter(|route| route.mask.is_unspecified() && !route.gateway.is_unspecified());
    let Some(route) = default_routes.min_by_key(|route| route.metrics) else {
        return CheckResult::unknown(NAME, "there is no IPv4 gateway to send packets to");
    };
    let output = run_program(&format!("ping -n -q -c {PACKETS} -i 0.2 -W 2 -s 1400 {}", route.gateway)).await;
    describe_link(&describe_interface(root, &route.iface), &output)
}

/// Returns, for example, `eth0 (bcmgenet, 1000 Mbit/s)`.
pub(super) fn describe_interface(root: &Path, name: &str) -> String {
    let directory = root.join("sys/class/net").join(name);
    let driver = fs::read_link(directory.join("device/driver")).ok();
    let driver = driver.and_then(|path| Some(path.file_name()?.to_string_lossy().into_owned()));
    // Wi-Fi has no speed, and some drivers report -1.
    let speed = read_attribute(&directory.join("speed")).and_then(|speed| speed.parse::<u32>().ok());
    let details: Vec<String> =
        driver.into_iter().chain(speed.map(|speed| format!("{speed} Mbit/s"))).collect();
    if details.is_empty() { name.to_owned() } else { format!("{name} ({})", details.join(", ")) }
}

fn describe_link(interface: &str, ping_output: &Result<String, ProgramError>) -> CheckResult {
    let replies = match ping_output {
        Ok(output) => count_replies(output),
        // ping fails if there is no reply.
        Err(ProgramError::Failed { .. }) => Some(0),
        Err(ProgramError::Start { .. } | ProgramError::Timeout { .. }) => None,
    };
    let found = |replies| format!("{interface}: the gateway answered {replies} of {PACKETS} packets");
    match replies {
        None => CheckResult::unknown(NAME, format!("{interface}: `ping` is missing or gave no result")),
        Some(0) => CheckResult::warning(NAME, found(0), format!("unless it ignores ping, {REMEDY}")),
        Some(replies @ ..PACKETS) => CheckResult::warning(NAME, found(replies), REMEDY),
        Some(replies) => CheckResult::ok(NAME, found(replies)),
    }
}

/// Reads the second number of `20 packets transmitted, 19 received, 5% packet loss`.
fn count_replies(output: &str) -> Option<u32> {
    output.split_once(" transmitted, ")?.1.split(' ').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn lost_packets_are_reported() {
        let check = |received: u32| {
            let output =
                format!("--- statistics ---\n20 packets transmitted, {received} received, 5% packet loss\n");
            describe_link("eth0", &Ok(output))
        };
        assert_eq!(check(20), CheckResult::ok("link", "eth0: the gateway answered 20 of 20 packets"));
        assert_eq!(check(19).status, CheckStatus::Warning);
        let failed = ProgramError::Failed { command_line: String::new(), reason: String::new() };
        assert_eq!(describe_link("eth0", &Err(failed)).status, CheckStatus::Warning);
        assert_eq!(describe_link("eth0", &Ok(String::new())).status, CheckStatus::Unknown);
    }
}
