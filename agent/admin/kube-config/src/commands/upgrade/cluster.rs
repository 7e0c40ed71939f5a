//! `kube-config upgrade --cluster`: runs the upgrade so that its result survives a closed connection and the reboot of this
//! node.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use boot_slots::{BootState, SpareSlot};
use tokio::signal::unix::{SignalKind, signal};
use upgrade::{ClusterUpgrade, ClusterUpgradeRecorder, NodeCard};

use crate::kubectl::NODE_KUBECONFIG;

/// The agent reboots right after the installation, and the last message has to be sent before that.
const INSTALLATION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn run_and_record(cluster_upgrade: ClusterUpgrade) -> Result<()> {
    let client = api_client::client_from_kubeconfig(Path::new(NODE_KUBECONFIG))?;
    let recorder = ClusterUpgradeRecorder::start(Path::new("/"))?;
    // With a handler, the signal of a closed terminal does not end the process.
    let _hangups = signal(SignalKind::hangup())?;
    print_line(
        "The upgrade continues if this connection closes. `kube-config upgrade --status` shows its progress and result.",
    );
    let card_before = NodeCard::find().and_then(|card| Ok((card.read_boot_state()?, card))).ok();
    if card_before.is_some() {
        print_line("If this node needs the update, it is the last, and its reboot closes the connection.");
    }
    let report = |line: String| {
        recorder.record_progress(&line);
        print_line(&line);
    };
    let result = cluster_upgrade.run(client.clone(), &report).await;
    recorder.record_result(&result);
    let outcome = result?;
    print_line(&outcome.to_string());
    let Some(pending) = outcome.pending else { return Ok(()) };
    print_line(
        "This node installs the update and reboots. Log in again afterwards to see whether it kept the new version.",
    );
    let Some((state_before, card)) = card_before else { return Ok(()) };
    let installation = async {
        while !card.read_boot_state().is_ok_and(|state| has_new_update(&state_before, &state)) {
            tokio::time::sleep(INSTALLATION_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        error = pending.wait_for_failure(&client) => Err(error.into()),
        () = installation => {
            print_line(&format!("{}: the update is installed; rebooting", pending.node));
            Ok(())
        }
    }
}

/// An installation first marks the spare slot as empty, and changes the state again when the slot is complete.
fn has_new_update(before: &BootState, now: &BootState) -> bool {
    now.good == before.good && now.generation > before.generation && now.spare != SpareSlot::Empty
}

/// Ignores errors, because `println` would end the upgrade after its terminal was closed.
fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

#[cfg(test)]
mod tests {
    use boot_slots::Slot;

    use super::*;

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
