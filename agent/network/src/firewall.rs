//! Accepts the packets of pods if the machine's firewall drops forwarded packets, which is the policy of
//! Docker and ufw. The rules are added with the machine's own `iptables`, which knows whether it must use the
//! legacy tables or nf_tables, and with `ip6tables` for IPv6. Card images have neither.

use crate::links::INTERFACE_PREFIX;
use std::ffi::OsStr;
use std::process::Command;
use std::time::Duration;

const FORWARD_CHAIN: &str = "FORWARD";
const PROGRAMS: [&str; 2] = ["iptables", "ip6tables"];

/// How often the firewall is checked, because it can be enabled at any time.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The rules that accept packets from pods and to pods.
fn accept_rules() -> [[String; 4]; 2] {
    // The `+` matches any suffix of the name.
    ["-i", "-o"]
        .map(|direction| [direction.into(), format!("{INTERFACE_PREFIX}+"), "-j".into(), "ACCEPT".into()])
}

/// Checks the firewall regularly and never returns.
pub(crate) async fn keep_forwarding_allowed() {
    let mut was_allowed = true;
    loop {
        let mut is_allowed = true;
        for program in PROGRAMS {
            is_allowed &= allow_forwarding(program).await;
        }
        if was_allowed && !is_allowed {
            tracing::warn!(
                "the firewall drops forwarded packets and accepts no rule for pods: they can reach only this node"
            );
        }
        was_allowed = is_allowed;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Adds the accept rules if the firewall drops forwarded packets by default. Returns whether packets of pods
/// are accepted.
async fn allow_forwarding(program: &'static str) -> bool {
    let rules = run_iptables(program, ["-S", FORWARD_CHAIN]).await;
    let drops_by_default = rules.is_some_and(|rules| rules.contains("-P FORWARD DROP"));
    if !drops_by_default {
        return true;
    }
    let mut is_allowed = true;
    for rule in accept_rules() {
        let exists = run_on_rule(program, "-C", &rule).await;
        is_allowed &= exists || run_on_rule(program, "-I", &rule).await;
    }
    is_allowed
}

pub(crate) async fn remove_accept_rules() {
    for program in PROGRAMS {
        for rule in accept_rules() {
            while run_on_rule(program, "-D", &rule).await {}
        }
    }
}

/// Checks, inserts or deletes a rule for forwarded packets. Returns whether that succeeded.
async fn run_on_rule(program: &'static str, command: &str, rule: &[String]) -> bool {
    let arguments = [command, FORWARD_CHAIN].into_iter().chain(rule.iter().map(String::as_str));
    run_iptables(program, arguments).await.is_some()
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
