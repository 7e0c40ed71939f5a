//! Accepts the packets of pods if the machine's firewall drops packets by default: Docker does so for forwarded ones, and
//! ufw also for those to the node itself. The rules are added with the machine's own `iptables`, which knows whether it
//! must use the legacy tables or nf_tables, and with `ip6tables` for IPv6. Card images have neither.

use std::ffi::OsStr;
use std::process::Command;
use std::time::Duration;

use rtnetlink::Handle;
use tokio::time::{sleep, timeout};

use crate::filtering::nft::{RulesetNotifications, wait_for_ruleset_change};
use crate::kernel::links::{self, INTERFACE_PREFIX, WIREGUARD_INTERFACE};

const INPUT_CHAIN: &str = "INPUT";
const FORWARD_CHAIN: &str = "FORWARD";
const PROGRAMS: [&str; 2] = ["iptables", "ip6tables"];

/// How often the firewall is checked without a notification, which the legacy tables do not have.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a notification. ufw needs many commands to start, and each check starts four processes.
const CHECK_DELAY: Duration = Duration::from_secs(2);

/// Checks the firewall after each change, and never returns.
pub(crate) async fn keep_pods_accepted(handle: Handle, bridge_name: String) {
    let mut notifications = RulesetNotifications::subscribe().ok();
    let mut were_accepted = true;
    loop {
        let mut are_accepted = true;
        // Only other nodes can send packets into the WireGuard device. It carries the tunnel for client addresses.
        let has_wireguard = matches!(links::find_link(&handle, WIREGUARD_INTERFACE).await, Ok(Some(_)));
        let inputs: Vec<&str> =
            [bridge_name.as_str()].into_iter().chain(has_wireguard.then_some(WIREGUARD_INTERFACE)).collect();
        for program in PROGRAMS {
            for chain in [FORWARD_CHAIN, INPUT_CHAIN] {
                let listing = run_iptables(program, ["-S", chain]).await.unwrap_or_default();
                for command in insert_commands(chain, &listing, &inputs) {
                    are_accepted &= run_iptables(program, command.split(' ')).await.is_some();
                }
            }
        }
        if were_accepted && !are_accepted {
            tracing::warn!("cannot add rules for pods to the firewall, which drops their packets");
        }
        were_accepted = are_accepted;
        if let Ok(Err(error)) = timeout(CHECK_INTERVAL, wait_for_ruleset_change(notifications.as_ref())).await
        {
            tracing::debug!(%error, "cannot watch nf_tables rules any longer");
            notifications = None;
        }
        sleep(CHECK_DELAY).await;
    }
}

/// Returns the rules in the output of `iptables -S CHAIN`, without the name of the chain.
fn parse_rules(listing: &str) -> impl Iterator<Item = &str> {
    listing.lines().filter_map(|line| Some(line.strip_prefix("-A ")?.split_once(' ')?.1))
}

/// Returns the arguments of `iptables` for each rule that a chain lacks. `inputs` are the interfaces from which the
/// node itself accepts packets.
fn insert_commands(chain: &str, listing: &str, inputs: &[&str]) -> Vec<String> {
    let rules: Vec<&str> = parse_rules(listing).collect();
    let refuses_all = |rule: &str| rule == "-j DROP" || rule.starts_with("-j REJECT ");
    if !listing.contains(&format!("-P {chain} DROP")) && !rules.iter().any(|rule| refuses_all(rule)) {
        return Vec::new();
    }
    let (interfaces, index) = if chain == FORWARD_CHAIN {
        // The `+` matches any suffix of the name.
        (vec![format!("-i {INTERFACE_PREFIX}+"), format!("-o {INTERFACE_PREFIX}+")], 0)
    } else {
        // Only the default changes, so the user's own rules for pods still apply. ufw logs and refuses packets after
        // its chain `after-input`. VXLAN devices are left out, because other machines can send packets into them.
        let is_default =
            |rule: &&str| refuses_all(rule) || matches!(*rule, "-j ufw-after-input" | "-j ufw6-after-input");
        (
            inputs.iter().map(|name| format!("-i {name}")).collect(),
            rules.iter().position(is_default).unwrap_or(rules.len()),
        )
    };
    let accept_rules = interfaces.into_iter().map(|interface| format!("{interface} -j ACCEPT"));
    let missing_rules = accept_rules.filter(|rule| !rules.contains(&rule.as_str()));
    missing_rules.map(|rule| format!("-I {chain} {} {rule}", index + 1)).collect()
}

pub(crate) async fn remove_accept_rules() {
    let is_own_rule = |rule: &&str| match rule.split(' ').collect::<Vec<_>>()[..] {
        ["-i" | "-o", interface, "-j", "ACCEPT"] => interface.starts_with(INTERFACE_PREFIX),
        _ => false,
    };
    for program in PROGRAMS {
        for chain in [FORWARD_CHAIN, INPUT_CHAIN] {
            let listing = run_iptables(program, ["-S", chain]).await.unwrap_or_default();
            let commands: Vec<String> =
                parse_rules(&listing).filter(is_own_rule).map(|rule| format!("-D {chain} {rule}")).collect();
            for command in commands {
                run_iptables(program, command.split(' ')).await;
            }
        }
    }
}

/// Returns the output, or `None` if the command fails or is not installed.
async fn run_iptables(
    program: &'static str,
    arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Option<String> {
    let mut command = Command::new(program);
    // `-w 5` waits up to five seconds for other programs that change rules.
    command.args(["-w", "5"]).args(arguments);
    let output = tokio::task::spawn_blocking(move || command.output()).await.ok()?.ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_are_accepted_after_the_rules_of_the_user_and_before_the_default() {
        let ssh = "-A INPUT -p tcp -m tcp --dport 22 -j DROP";
        for (listing, position) in [
            (vec!["-P INPUT ACCEPT", ssh], None),
            (vec!["-P INPUT DROP"], Some(1)),
            (vec!["-P INPUT DROP", ssh], Some(2)),
            (vec!["-P INPUT DROP", ssh, "-A INPUT -i bramble0 -j ACCEPT"], None),
            (vec!["-P INPUT ACCEPT", ssh, "-A INPUT -j REJECT --reject-with icmp-host-prohibited"], Some(2)),
            (
                vec!["-P INPUT DROP", "-A INPUT -j ufw-before-input", "-A INPUT -j ufw-after-input", ssh],
                Some(2),
            ),
        ] {
            let expected = position.map(|position| format!("-I INPUT {position} -i bramble0 -j ACCEPT"));
            let commands = insert_commands(INPUT_CHAIN, &listing.join("\n"), &["bramble0"]);
            assert_eq!(commands, Vec::from_iter(expected), "{listing:?}");
        }
    }
}
