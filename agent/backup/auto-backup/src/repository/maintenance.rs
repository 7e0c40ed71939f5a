//! The commands that check and prune the repository. `rules::maintenance` decides their order.

mod deletion;
mod proof;
mod repair;

use std::collections::BTreeSet;

use super::process::{ResticSession, RunMode};
use crate::error::Result;
use crate::rules::failure::FailureCause;
use crate::rules::maintenance::{CHECKED_PARTS, CheckScope, RepositoryDamage};
use crate::rules::messages::{has_check_errors, has_failed_request, parse_damage};
use crate::rules::snapshots::UNVERIFIED_TAG;

impl ResticSession {
    pub(crate) fn check(&self, scope: CheckScope) -> Result<RepositoryDamage> {
        // The check has to read the target's files. The following commands then find them in the cache.
        self.clear_cache()?;
        let data = match scope {
            CheckScope::Structure => "--read-data=false".to_owned(),
            CheckScope::Part(part) => format!("--read-data-subset={part}/{CHECKED_PARTS}"),
            CheckScope::AllData => "--read-data".to_owned(),
        };
        let mut run = self.execute(RunMode::Long, &["check", "--with-cache", &data], None)?;
        if run.failure.as_ref().is_some_and(|failure| failure.cause == FailureCause::TargetFull) {
            run = self.execute(RunMode::Long, &["check", "--with-cache", "--no-lock", &data], None)?;
        }
        let Some(mut failure) = run.failure else { return Ok(RepositoryDamage::default()) };
        if failure.cause == FailureCause::Damaged || has_check_errors(&run.messages) {
            failure.cause = FailureCause::Unreadable;
        }
        Ok(parse_damage(&run.messages).ok_or(failure)?)
    }

    /// `expired` has the IDs of the snapshots that are no longer kept.
    pub(crate) fn prune(&self, expired: &[String]) -> Result<()> {
        self.forget_unverified()?;
        if !expired.is_empty() {
            self.run_on_files(&["forget"], expired)?;
        }
        // Repacking needs free space, so the packs that are entirely unused are deleted first.
        self.run(RunMode::Long, &["prune", "--max-repack-size=0"])?;
        self.run(RunMode::Long, &["prune"]).map(drop)
    }

    /// A full bucket refuses the lock without which restic deletes nothing. restic still tells what it would delete.
    pub(crate) fn free_space(&self, expired: &[String]) -> Result<()> {
        if !self.can_delete_files() {
            return Err(FailureCause::TargetFull.into());
        }
        let expired = self.expand_ids("snapshots", expired.iter().map(String::as_str))?;
        self.delete_files(expired.iter().map(|id| format!("snapshots/{id}")))?;
        let snapshots = self.list_ids("snapshots")?;
        let plan = self.run_dry(&["prune", "--no-lock", "--verbose", "--max-repack-size=0"])?;
        let packs = self.expand_ids("packs", parse_unused_packs(&plan))?;
        // The packs of another machine's backup seem unused until that backup has written its snapshot.
        if !self.list_ids("locks")?.is_empty() || self.list_ids("snapshots")? != snapshots {
            return Err(FailureCause::Locked.into());
        }
        self.delete_files(packs.iter().map(|id| self.pack_path(id)))?;
        self.repair_index()
    }

    fn forget_unverified(&self) -> Result<()> {
        self.run(RunMode::Long, &["forget", "--tag", UNVERIFIED_TAG, "--unsafe-allow-remove-all"]).map(drop)
    }

    fn run_on_files(&self, command: &[&str], ids: &[String]) -> Result<()> {
        let arguments = Vec::from_iter(command.iter().copied().chain(ids.iter().map(String::as_str)));
        self.run_strictly(&arguments).map(drop)
    }

    fn run_dry(&self, command: &[&str]) -> Result<String> {
        self.run_strictly(&[command, &["--dry-run", "--quiet=false"]].concat())
    }

    /// restic's repair commands take a file that they cannot read for lost, and succeed.
    fn run_strictly(&self, arguments: &[&str]) -> Result<String> {
        match self.run_with_messages(RunMode::Repair, arguments)? {
            (_, messages) if has_failed_request(&messages) => {
                Err(self.describe_failure(None, &messages).into())
            }
            (output, _) => Ok(String::from_utf8_lossy(&output).into_owned()),
        }
    }

    pub(super) fn list_ids(&self, file_type: &str) -> Result<BTreeSet<String>> {
        Ok(self.run_strictly(&["list", file_type, "--no-lock"])?.lines().map(str::to_owned).collect())
    }

    fn expand_ids<'a>(
        &self,
        file_type: &str,
        prefixes: impl Iterator<Item = &'a str>,
    ) -> Result<Vec<String>> {
        let mut prefixes = prefixes.peekable();
        let ids = if prefixes.peek().is_some() { self.list_ids(file_type)? } else { BTreeSet::new() };
        Ok(BTreeSet::from_iter(prefixes.filter_map(|prefix| find_only_match(&ids, prefix)))
            .into_iter()
            .collect())
    }
}

/// Among 80,000 packs, two probably have the same short ID.
fn find_only_match(ids: &BTreeSet<String>, prefix: &str) -> Option<String> {
    let mut matches = ids.range(prefix.to_owned()..).take_while(|id| id.starts_with(prefix));
    matches.next().filter(|_| matches.next().is_none()).cloned()
}

/// Returns short IDs from the output of `restic prune --dry-run --verbose`.
fn parse_unused_packs(plan: &str) -> impl Iterator<Item = &str> {
    let headings = ["unreferenced packs:\n{", "no longer used packs:\n{"];
    let lists = headings.into_iter().filter_map(|heading| plan.split_once(heading)?.1.split_once('}'));
    lists.flat_map(|(list, _)| list.split_whitespace())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unused_packs_with_an_unambiguous_id_are_deleted() {
        let plan = "the following unreferenced packs:\n{a b}\nrepacked and removed the following packs:\n{c}\n\
            the following no longer used packs:\n{d}\n";
        let ids = ["a1", "b1", "b2", "c1", "d1"].map(str::to_owned).into();
        assert_eq!(
            Vec::from_iter(parse_unused_packs(plan).filter_map(|id| find_only_match(&ids, id))),
            ["a1", "d1"]
        );
    }
}
