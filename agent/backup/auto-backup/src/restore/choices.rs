//! Tells the user which backup a restore uses, or lists the backups from which the user has to choose.

use agent_socket::{BackupSnapshot, HistoryRelation, ProgressReporter};
use anyhow::{Error, Result, anyhow};
use jiff::Timestamp;
use sys::format_size;

use crate::rules::selection::{
    SelectionDoubt, SnapshotSelector, find_fuller_predecessor, is_in_future, leads_to, list_versions,
    select_continued_state, select_version,
};
use crate::rules::snapshots::format_local_time;

/// Without a claim, this selects a backup of the cluster's state.
pub(crate) fn select_backup<'a>(
    snapshots: &'a [BackupSnapshot],
    at: Option<&str>,
    claim: Option<&str>,
    progress: &ProgressReporter,
) -> Result<&'a BackupSnapshot> {
    let (versions, selector) = (list_versions(snapshots, claim), SnapshotSelector::parse(at)?);
    let selected = select_version(&versions, &selector, Timestamp::now())
        .map_err(|doubt| describe_doubt(doubt, &versions, claim))?;
    if selected.relation == HistoryRelation::Other {
        progress.report(format!("warning: the backup {} is not from this cluster's history", selected.id));
    }
    if selected.relation == HistoryRelation::Unknown
        && let Some(fork) = find_fork(selected, &versions)
    {
        progress.report(format!(
            "This backup is from a cluster that was itself restored. If that was a rehearsal, the real cluster's backup \
             is `--at {}`, of {}",
            fork.id,
            format_local_time(fork.time)
        ));
    }
    let is_lost_state = |state: &BackupSnapshot| state.is_state() && state.losses.is_some();
    if claim.is_none() && snapshots.iter().any(|state| is_lost_state(state) && leads_to(selected, state)) {
        progress.report("warning: a later backup of the cluster's state is damaged and is left out");
    }
    report_emptied_volume(snapshots, selected, progress);
    Ok(selected)
}

/// Selects the state for `auto-backup restore` in a cluster that already runs.
pub(crate) fn select_continued_backup<'a>(
    snapshots: &'a [BackupSnapshot],
    at: Option<&str>,
    progress: &ProgressReporter,
) -> Result<&'a BackupSnapshot> {
    let states = list_versions(snapshots, None);
    select_continued_state(&states, &SnapshotSelector::parse(at)?, Timestamp::now())
        .inspect(|state| progress.report(format!("Using the backup of {}", format_local_time(state.time))))
        .map_err(|doubt| describe_doubt(doubt, &states, None))
}

/// Warns if `snapshot`, which is restored together with `state`, may not be what the user expects.
pub(crate) fn report_companion(
    snapshots: &[BackupSnapshot],
    state: &BackupSnapshot,
    snapshot: &BackupSnapshot,
    progress: &ProgressReporter,
) {
    if snapshot.serial() != state.serial() {
        let data = match snapshot.kind.as_str() {
            "" => snapshot.claim.clone(),
            kind => format!("{kind} {}", snapshot.name),
        };
        progress.report(format!(
            "warning: the backup of {} lacks {data}, which returns to {} instead",
            format_local_time(state.time),
            format_local_time(snapshot.time)
        ));
    }
    report_emptied_volume(snapshots, snapshot, progress);
}

fn report_emptied_volume(
    snapshots: &[BackupSnapshot],
    snapshot: &BackupSnapshot,
    progress: &ProgressReporter,
) {
    let Some(earlier) = find_fuller_predecessor(snapshots, snapshot) else { return };
    let [size, earlier_size] =
        [snapshot, earlier].map(|backup| format_size(backup.bytes.unwrap_or_default()));
    progress.report(format!(
        "warning: {claim} has only {size} in this backup, but had {earlier_size} on {}. If it was emptied by mistake, \
         type `kube-config volume restore {claim} --at {}`",
        format_local_time(earlier.time),
        earlier.id,
        claim = snapshot.claim,
    ));
}

/// Returns the last backup before the restore with which the history of `snapshot` began.
fn find_fork<'a>(snapshot: &BackupSnapshot, versions: &[&'a BackupSnapshot]) -> Option<&'a BackupSnapshot> {
    let lineage = snapshot.lineage.as_ref()?;
    versions.iter().copied().rfind(|other| {
        let fork_serial = lineage.ancestors.get(other.history());
        fork_serial.is_some_and(|serial| (other.serial()..lineage.serial).contains(serial))
    })
}

fn describe_doubt(doubt: SelectionDoubt, versions: &[&BackupSnapshot], claim: Option<&str>) -> Error {
    let subject = claim.unwrap_or("the cluster's state");
    let clock_advice = format!(
        "this node's time is {}. If this node's time is wrong, correct it and repeat the command. Otherwise choose a backup",
        format_local_time(Timestamp::now().as_second())
    );
    let question = match doubt {
        _ if versions.is_empty() => return anyhow!("there is no backup of {subject}"),
        SelectionDoubt::OtherRestore => {
            return anyhow!(
                "this cluster already runs with the state of another backup, and its volumes have to match that state. \
                 To continue a restore, leave out --at. To begin again with another backup, use a new card. \
                 `kube-config volume restore CLAIM --at ID` changes one volume"
            );
        }
        SelectionDoubt::NoMatch => {
            format!("there is no such backup of {subject}. You can choose one of these")
        }
        SelectionDoubt::SeveralHistories => format!(
            "the backups of {subject} have more than one history, as after a restore, a rehearsal or the return of an \
             old card. Choose a backup"
        ),
        SelectionDoubt::BackupInFuture => {
            format!("the last backup of {subject} is in the future, because {clock_advice}")
        }
        SelectionDoubt::DateInFuture => format!("the date of --at is in the future, because {clock_advice}"),
        SelectionDoubt::TimesOutOfOrder => format!(
            "some backups of {subject} were made with a wrong clock. Choose a backup from this list, which has the true order"
        ),
        SelectionDoubt::ClaimRecreated => format!(
            "{subject} was deleted and created again, so its newest backup may lack the earlier data. Choose a backup"
        ),
    };
    anyhow!("{question}:{}", list_choices(versions))
}

fn list_choices(versions: &[&BackupSnapshot]) -> String {
    let newest = versions.iter().rfind(|snapshot| {
        snapshot.relation != HistoryRelation::Other && !is_in_future(snapshot, Timestamp::now())
    });
    let has_several_histories = versions.windows(2).any(|pair| pair[0].history() != pair[1].history());
    let describe = |choice: &&BackupSnapshot| {
        let is_deleted =
            newest.is_some_and(|newest| newest.volume != choice.volume && leads_to(choice, newest));
        let notes = [
            Some(format_local_time(choice.time)),
            has_several_histories.then(|| format!("history {}", choice.describe_history())),
            find_fork(choice, versions).map(|fork| format!("restored from history {}", fork.history())),
            choice.losses.as_ref().map(|_| "damaged".to_owned()),
            is_deleted.then(|| "of the deleted claim".to_owned()),
        ];
        format!("\n  --at {}    # {}", choice.id, Vec::from_iter(notes.into_iter().flatten()).join(", "))
    };
    versions.iter().map(describe).collect()
}
