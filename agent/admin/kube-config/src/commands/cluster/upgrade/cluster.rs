//! `kube-config upgrade --cluster`: asks this node's agent to upgrade the cluster, and shows the progress.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use agent_socket::ProgressReporter;
use anyhow::{Context, Result, bail};
use api_client::ApiClient;
use boot_slots::{BootState, SpareSlot};
use jiff::Timestamp;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use upgrade::manual::{
    LastClusterUpgrade, ManualUpgrade, ManualUpgradeOptions, ManualUpgradePlan, ManualUpgradeResult,
    UpgradeEvent, UpgradeWatcher,
};
use upgrade::{ClusterUpgradeError, NodeCard};

use crate::agent_request::connect_as_administrator;
use crate::commands::cluster::info::request_problems;
use crate::output::confirmation::{Confirmation, confirm_destruction};

/// The agent reboots right after the installation, and the last message has to be sent before that.
const INSTALLATION_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const STOP_RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(
    options: ManualUpgradeOptions,
    socket: &Path,
    confirmation: Confirmation,
) -> Result<()> {
    let client = connect_as_administrator(socket).await?;
    // With a handler, the signal of a closed terminal does not end the process.
    let _hangups = signal(SignalKind::hangup())?;
    let problems =
        upgrade::window::list_all_problems(|| async { request_problems(socket).await.unwrap_or_default() })
            .await;
    let progress = ProgressReporter::new(|line| print_line(&line));
    let plan = options.plan(&client, &problems, Timestamp::now(), &progress).await;
    let (upgrade, is_new) = match plan.inspect_err(record_refusal)? {
        ManualUpgradePlan::UpToDate(outcome) => {
            print_line(&outcome.to_string());
            record(&LastClusterUpgrade::Ended(outcome));
            return Ok(());
        }
        ManualUpgradePlan::Running(upgrade) => (upgrade, false),
        ManualUpgradePlan::New { upgrade, risks } => {
            super::confirm_notices(upgrade.list_notices(), confirmation)?;
            confirm_risks(&risks, confirmation)?;
            (upgrade, true)
        }
    };
    // The handlers come after the question, at which Ctrl+C has to end the command.
    let (mut interrupts, mut terminations) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut next_signal = async || {
        tokio::select! {
            _ = interrupts.recv() => {}
            _ = terminations.recv() => {}
        }
    };
    if is_new {
        upgrade.submit(&client, Timestamp::now()).await.inspect_err(record_refusal)?;
    } else {
        upgrade.set_stop_request(&client, false).await.context("cannot continue the running upgrade")?;
        print_line("This upgrade is already running.");
    }
    record(&LastClusterUpgrade::DirectedBy(upgrade.directing_node.clone()));
    tokio::select! {
        result = watch(&upgrade, &client, &progress) => return result,
        () = next_signal() => print_line("Stopping the upgrade."),
    }
    let request_stop = async {
        while upgrade.set_stop_request(&client, true).await.is_err() {
            sleep(STOP_RETRY_INTERVAL).await;
        }
    };
    tokio::select! {
        () = request_stop => bail!("the upgrade stops before the next node; run the command again to continue"),
        () = next_signal() => bail!("the API has not answered, so the upgrade may go on; to stop it, repeat the command and Ctrl+C"),
    }
}

fn confirm_risks(risks: &[String], confirmation: Confirmation) -> Result<()> {
    if confirmation != Confirmation::Given && !risks.is_empty() {
        let loss = format!("{}\nThe reboots of an upgrade could now lose a node or data.", risks.join("\n"));
        return confirm_destruction(confirmation, &loss);
    }
    risks.iter().for_each(|risk| print_line(&format!("warning: {risk}")));
    Ok(())
}

/// Returns when the upgrade has ended, or just before this node reboots as the last one.
async fn watch(upgrade: &ManualUpgrade, client: &ApiClient, progress: &ProgressReporter) -> Result<()> {
    print_line(
        "The upgrade continues if this connection closes. `kube-config upgrade --status` shows its progress and result.",
    );
    let card = NodeCard::find().and_then(|card| Ok((card.read_boot_state()?, card))).ok();
    if card.is_some() {
        print_line("If this node needs the update, it is the last, and its reboot closes the connection.");
    }
    let mut watcher = UpgradeWatcher::new(upgrade);
    let mut event = watcher.next_event(client, progress).await?;
    loop {
        event = match (event, &card) {
            (UpgradeEvent::Ended(result), _) => return print_result(result),
            (UpgradeEvent::LastNodeStarted(_), None) => watcher.next_event(client, progress).await?,
            (UpgradeEvent::LastNodeStarted(outcome), Some((state_before, card))) => {
                print_line(&outcome.to_string());
                print_line(
                    "This node installs the update and reboots. Log in again afterwards to see whether it kept the new version.",
                );
                record(&LastClusterUpgrade::Ended(outcome));
                tokio::select! {
                    event = watcher.next_event(client, progress) => event?,
                    () = wait_for_installation(card, state_before) => break,
                }
            }
        };
    }
    print_line(&format!("{}: the update is installed; rebooting", upgrade.directing_node));
    Ok(())
}

fn print_result(result: ManualUpgradeResult) -> Result<()> {
    match result {
        ManualUpgradeResult::Done(outcome) => print_line(&outcome.to_string()),
        ManualUpgradeResult::Interrupted => {
            bail!("the upgrade was interrupted; run the command again to continue")
        }
        ManualUpgradeResult::Failed(error) => bail!(error),
    }
    Ok(())
}

fn record(upgrade: &LastClusterUpgrade) {
    upgrade.write(Path::new("/"));
}

/// The status of a running upgrade matters more than the refusal of a second upgrade.
fn record_refusal(error: &ClusterUpgradeError) {
    if !matches!(error, ClusterUpgradeError::AlreadyRunning { .. }) {
        record(&LastClusterUpgrade::Failed { error: sys::format_error_chain(error) });
    }
}

async fn wait_for_installation(card: &NodeCard, state_before: &BootState) {
    while !card.read_boot_state().is_ok_and(|state| has_new_update(state_before, &state)) {
        sleep(INSTALLATION_CHECK_INTERVAL).await;
    }
}

/// An installation first marks the spare slot as empty, and changes the state again when the slot is complete.
fn has_new_update(before: &BootState, now: &BootState) -> bool {
    now.good == before.good && now.generation > before.generation && now.spare != SpareSlot::Empty
}

/// Ignores errors, because `println` would end the command after its terminal was closed.
fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

#[cfg(test)]
mod tests {
    use boot_slots::Slot;

    use super::*;

    #[test]
    fn risk_stops_an_upgrade_without_a_terminal() {
        let risks = ["The copy of default/db fails.".to_owned()];
        let error = confirm_risks(&risks, Confirmation::NoTerminal).unwrap_err().to_string();
        assert!(error.contains(&risks[0]) && error.contains("--yes"), "{error}");
        confirm_risks(&risks, Confirmation::Given).unwrap();
        confirm_risks(&[], Confirmation::NoTerminal).unwrap();
    }

    #[test]
    fn only_a_complete_installation_counts_as_a_new_update() {
        let before = BootState::new(Slot::A).stage_update();
        assert!(!has_new_update(&before, &before));
        assert!(!has_new_update(&before, &before.commit(Slot::B).unwrap()));
        let writing = before.begin_update(Slot::A).unwrap();
        assert!(!has_new_update(&before, &writing));
        assert!(has_new_update(&before, &writing.stage_update()));
    }
}
