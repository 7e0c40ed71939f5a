//! Finds the newest state of the cluster on this node, for backups and takeovers without a leader.

use agent_socket::{ProgressReporter, describe_age};
use anyhow::Result;
use cluster::backup::StateBackup;
use cluster::node_files::{NodeFiles, NodeMembershipState};
use store::Kv as _;

use crate::recovery::offline_replica::{ExportedReplica, export_offline_replica};
use crate::recovery::state_backup::StateFetcher;
use crate::recovery::state_copies::{self, StateCopies, StateCopiesConfig, StateCopy};

/// The node must not start or stop while this reads its files.
pub struct LocalStateReader<'a> {
    pub files: &'a NodeFiles,
    /// Has the replica if the node runs.
    pub running: Option<StateFetcher>,
}

impl LocalStateReader<'_> {
    /// The newest state that this node can read without others, and what it is: its replica if it has one, or
    /// an automatic copy.
    pub async fn read_newest_state(
        &self,
        state: Option<&NodeMembershipState>,
    ) -> Result<Option<(StateBackup, String)>> {
        let replica = self.export_replica(state).await;
        let replica = replica
            .inspect_err(|error| {
                tracing::info!(error = format_args!("{error:#}"), "found no usable replica on this node")
            })
            .ok();
        let newest_copy = match state {
            Some(state) => self.newest_valid_copy(state).await?,
            None => None,
        };
        let copied_revision = newest_copy.as_ref().map_or(0, |(backup, _)| backup.manifest.revision);
        if let Some(replica) = replica.filter(|replica| replica.backup.manifest.revision >= copied_revision) {
            let limit = if replica.is_damaged { " before its damage" } else { "" };
            let age = replica.written_at.map(|time| describe_age(time.elapsed().unwrap_or_default()));
            let age = age.map_or_else(String::new, |age| format!(", last changed {age} ago"));
            return Ok(Some((replica.backup, format!("the state that this node's replica has{limit}{age}"))));
        }
        Ok(newest_copy.map(|(backup, copy)| {
            let age = describe_age(copy.age());
            (backup, format!("a copy of the cluster's state that is {age} old"))
        }))
    }

    /// The files of a running replica can have entries that it has not applied. Its memory can have entries that its files
    /// lack, because they are damaged or the disk is full.
    async fn export_replica(&self, state: Option<&NodeMembershipState>) -> Result<ExportedReplica> {
        let Some(node) = self.running.as_ref() else {
            return export_offline_replica(self.files, state).await;
        };
        let applied_revision = node.store.revision();
        let exported_files = export_offline_replica(self.files, state).await.ok();
        if let Some(replica) =
            exported_files.filter(|replica| replica.backup.manifest.revision >= applied_revision)
        {
            return Ok(replica);
        }
        let backup = node.exporter.export().await?;
        Ok(ExportedReplica { backup, is_damaged: false, written_at: None })
    }

    async fn newest_valid_copy(
        &self,
        state: &NodeMembershipState,
    ) -> Result<Option<(StateBackup, StateCopy)>> {
        let copies = self.state_copies(state).list()?;
        for copy in copies.into_iter().rev() {
            match state_copies::read_verified_copy(&copy).await {
                Ok((backup, copied_state))
                    if copied_state.members.iter().any(|m| m.key == state.member.key) =>
                {
                    return Ok(Some((backup, copy)));
                }
                // The copy is from before this node joined again.
                Ok(_) => {}
                Err(error) => {
                    let error = format_args!("{error:#}");
                    tracing::warn!(error, "ignored damaged copy of the cluster's state");
                }
            }
        }
        Ok(None)
    }

    /// Saves the replica as an automatic copy before it is deleted, and returns the newest copy.
    pub async fn keep_newest_state(
        &self,
        state: &NodeMembershipState,
        config: &StateCopiesConfig,
        progress: &ProgressReporter,
    ) -> Option<StateCopy> {
        let copies = self.state_copies(state);
        let is_replica_empty = self.running.as_ref().is_some_and(|node| node.store.revision() == 0);
        if config.is_enabled() && !is_replica_empty {
            let (copies, count) = (copies.clone(), config.count);
            let save = async {
                let ExportedReplica { backup, .. } = self.export_replica(Some(state)).await?;
                sys::run_blocking(move || copies.add(&backup.encode()?, backup.manifest.revision, count))
                    .await
            };
            if let Err(error) = save.await {
                progress.report(format!("This node's replica was not saved as a copy: {error:#}"));
            }
        }
        copies.newest().ok().flatten()
    }

    fn state_copies(&self, state: &NodeMembershipState) -> StateCopies {
        StateCopies::new(self.files.state_copies_directory(), state)
    }
}
