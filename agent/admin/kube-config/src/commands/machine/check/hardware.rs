//! `kube-config check --hardware`: exercises the machine, and prints a report that its owner can publish.
//!
//! The tests need no internet access and leave nothing behind.

mod bootloader;
mod inventory;
mod link;
mod load;
mod pod_image;
mod pod_program;
mod random;
mod sync_writes;
mod watchdog;
mod workload;

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use regex::Regex;
use serde::Serialize;

use super::{CheckReport, CheckResult, machine};
use crate::host::agent_settings::AgentSettings;
use crate::host::redaction::{SecretFilter, read_settings};
use crate::output::json::print_json;
use inventory::InventoryItem;
pub(super) use pod_program::TestPodRole;

/// The output of `check --hardware --json`.
#[derive(Debug, Serialize)]
struct HardwareReport {
    machine: Vec<InventoryItem>,
    #[serde(flatten)]
    results: CheckReport,
}

/// Runs the tests, and prints their results after `checks`. Fails if there is a problem.
pub(super) async fn run(mut checks: Vec<CheckResult>, socket: &Path, json: bool) -> Result<ExitCode> {
    let root = Path::new("/");
    // Invalid settings need no error here, because `checks` already reports them.
    let settings = AgentSettings::load(root).unwrap_or_default();
    let state_directory = machine::existing_directory(&settings.data_dir);
    eprintln!("Testing the hardware. This takes about a minute.");
    checks.push(bootloader::check_bootloader(root));
    checks.push(link::test_link(root).await);
    checks.push(watchdog::test_watchdog(root).await);
    checks.push(random::test_random_numbers(root).await);
    checks.push(load::test_under_load(root, state_directory));
    checks.push(sync_writes::test_sync_writes(state_directory));
    checks.extend(workload::test_pod_and_service(&settings, socket).await);
    // The kernel's messages are read last, so that they include what the tests have caused.
    let machine = inventory::read_inventory(root, state_directory).await;
    let mut report = HardwareReport { machine, results: CheckReport::new(checks) };
    report.redact(&SecretFilter::new(read_settings(root).1)?)?;
    if json {
        print_json(&report)?;
    } else {
        print!("{}", report.to_markdown_block());
    }
    Ok(report.results.exit_code())
}

impl HardwareReport {
    /// Removes secrets, and the MAC addresses by which the machine could be recognized.
    fn redact(&mut self, filter: &SecretFilter) -> Result<(), regex::Error> {
        // udev names USB adapters after their address.
        let mac_address =
            Regex::new(r"\b(?:[[:xdigit:]]{2}(?::[[:xdigit:]]{2}){5}|(?:enx|wlx)[[:xdigit:]]{12})\b")?;
        let checks = self.results.checks.iter_mut();
        let check_texts = checks.flat_map(|check| [&mut check.message].into_iter().chain(&mut check.remedy));
        for text in self.machine.iter_mut().flat_map(|item| &mut item.values).chain(check_texts) {
            *text = mac_address.replace_all(&filter.redact_text(text), "(removed)").into_owned();
        }
        Ok(())
    }

    /// Each line begins with a name, so no text of a device or the kernel can end the block.
    fn to_markdown_block(&self) -> String {
        let single_line = |text: &str| text.replace(char::is_control, " ");
        let mut block = "```text\n".to_owned();
        for InventoryItem { name, values } in &self.machine {
            for value in values {
                let _ = writeln!(block, "{name:<13} {}", single_line(value));
            }
        }
        block.push('\n');
        for check in &self.results.checks {
            let _ = writeln!(block, "{}", single_line(&check.to_string()));
        }
        block + "```\n"
    }
}

/// Reads a file of `/sys` or `/proc`, without the line break or zero byte at its end.
fn read_attribute(path: &Path) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    Some(text.trim_matches('\0').trim().to_owned()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_is_one_block_without_secrets() {
        let messages = ["enxb827eb010203: b8:27:eb:01:02:03 is down", "key open sesame\n```", "token=abcdef"];
        let mut report = HardwareReport {
            machine: vec![InventoryItem { name: "kernel error", values: messages.map(String::from).into() }],
            results: CheckReport::new(vec![CheckResult::problem("agent", "open sesame", "try open sesame")]),
        };
        report.redact(&SecretFilter::new(vec!["open sesame".to_owned()]).unwrap()).unwrap();
        let expected = [
            "```text",
            "kernel error  (removed): (removed) is down",
            "kernel error  key (removed) ```",
            "kernel error  token=(removed)",
            "",
            "problem  agent         (removed): try (removed)",
            "```",
        ];
        assert_eq!(report.to_markdown_block().lines().collect::<Vec<_>>(), expected);
    }
}
