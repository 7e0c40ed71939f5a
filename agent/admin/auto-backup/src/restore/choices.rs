//! Selects the backup that a restore uses, or lists the backups from which the user has to choose.

use agent_socket::BackupSnapshot;
use anyhow::{Context, Result, ensure};
use jiff::Timestamp;

use crate::rules::snapshots::{SnapshotSelector, format_local_time, has_doubtful_time};

/// Without a claim, this selects a backup of the cluster's state.
pub(super) fn select_snapshot<'a>(
    snapshots: &'a [BackupSnapshot],
    selector: &SnapshotSelector,
    claim: Option<&str>,
) -> Result<&'a BackupSnapshot> {
    let is_candidate =
        |snapshot: &BackupSnapshot| claim.map_or(snapshot.volume.is_empty(), |claim| snapshot.claim == claim);
    selector.select(snapshots, is_candidate).with_context(|| {
        describe_choices(claim.unwrap_or("the cluster's state"), snapshots, claim.unwrap_or_default())
    })
}

/// The user has to choose a backup if the snapshot with the latest time may lack the latest data.
pub(super) fn ensure_snapshot_is_newest(
    snapshot: &BackupSnapshot,
    snapshots: &[BackupSnapshot],
) -> Result<()> {
    let (claim, now) = (&snapshot.claim, Timestamp::now());
    ensure!(
        !has_doubtful_time(snapshot, snapshots, now),
        "the backup of {} is in the future, because this node's time is {}. If this node's time is wrong, correct it \
         and repeat the command. Otherwise choose a backup, and to continue an interrupted restore choose the same \
         backup as before:{}",
        format_local_time(snapshot.time),
        format_local_time(now.as_second()),
        list_choices(snapshots, claim)
    );
    ensure!(
        !has_recent_predecessor(snapshot, snapshots),
        "{claim} was deleted and created again, so its newest backup may lack the earlier data. Choose a backup:{}",
        list_choices(snapshots, claim)
    );
    Ok(())
}

/// Whether a former claim of the same name was backed up within the week before `newest`.
fn has_recent_predecessor(newest: &BackupSnapshot, snapshots: &[BackupSnapshot]) -> bool {
    snapshots.iter().any(|other| {
        other.claim == newest.claim
            && other.volume != newest.volume
            && newest.time - other.time < 7 * 24 * 3600
    })
}

/// `claim` is empty for the cluster's state.
fn list_choices(snapshots: &[BackupSnapshot], claim: &str) -> String {
    let choices = snapshots.iter().filter(|snapshot| snapshot.claim == claim);
    let newest =
        choices.clone().next_back().filter(|newest| !has_doubtful_time(newest, snapshots, Timestamp::now()));
    let describe = |choice: &BackupSnapshot| {
        let note = if newest.is_none_or(|newest| newest.volume == choice.volume) {
            ""
        } else {
            ", of the deleted claim"
        };
        format!("\n  --at {}    # {}{note}", choice.id, format_local_time(choice.time))
    };
    choices.map(describe).collect()
}

fn describe_choices(subject: &str, snapshots: &[BackupSnapshot], claim: &str) -> String {
    let choices = list_choices(snapshots, claim);
    match choices.is_empty() {
        true => format!("there is no backup of {subject}"),
        false => format!("there is no such backup of {subject}. You can choose one of these:{choices}"),
    }
}
