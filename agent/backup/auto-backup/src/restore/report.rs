//! The list with which a restore of the cluster ends.

use std::fmt::Display;

use agent_socket::{BackupSnapshot, ProgressReporter};
use anyhow::{Result, ensure};

use crate::rules::snapshots::format_local_time;

#[derive(Default)]
pub(super) struct RestoreReport {
    /// Each entry says what did not come back, and what to do.
    missing: Vec<String>,
    /// Counts the entries about data that a backup has.
    pub failure_count: usize,
    /// False while this command has changed nothing.
    pub has_restored: bool,
}

impl RestoreReport {
    pub(super) fn add(&mut self, subject: impl Display, remedy: impl Display) {
        self.missing.push(format!("* {}.\n  {remedy}.", subject.to_string().trim_end_matches('.')));
    }

    pub(super) fn add_failure(&mut self, subject: impl Display, remedy: impl Display) {
        self.failure_count += 1;
        self.add(subject, remedy);
    }

    pub(super) fn add_if_older(&mut self, state: &BackupSnapshot, snapshot: &BackupSnapshot) {
        if snapshot.serial() < state.serial() {
            let data = if snapshot.claim.is_empty() { &snapshot.name } else { &snapshot.claim };
            self.add(format!("The changes to the files of {data} after {}", format_local_time(snapshot.time)),
"The restored backup lacks these files, so an earlier backup was used. Check whether the files are recent enough");
        }
    }

    /// `has_chosen_day` is true if the command had `--at`.
    pub(super) fn finish(self, has_chosen_day: bool, progress: &ProgressReporter) -> Result<()> {
        if !self.missing.is_empty() {
            progress.report(format!(
                "The cluster runs, but the following did not come back:\n{}",
                self.missing.join("\n")
            ));
        }
        ensure!(
            self.failure_count == 0,
            "the cluster runs, but a part of the backup could not be restored: see the list above"
        );
        let advice = "To return to an earlier day, type `kube-config auto-backup restore --namespace NAME --at DAY` or \
                      `kube-config volume restore CLAIM --at DAY`";
        if !self.has_restored {
            ensure!(!has_chosen_day, "nothing was restored, because the cluster already runs. {advice}");
            progress.report(format!("Nothing was restored. {advice}"));
        } else if self.missing.is_empty() {
            progress.report(
                "The restore is complete. `kube-config info` shows whether the applications have problems",
            );
        }
        Ok(())
    }
}
