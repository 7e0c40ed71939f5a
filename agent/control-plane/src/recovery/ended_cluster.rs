//! Keeps the state of a cluster whose last node leaves.
//!
//! The file is not one of the automatic copies, because the next cluster on this node would replace those within hours.

use std::path::{Path, PathBuf};

use agent_socket::command_as_root;
use anyhow::{Context, Result};
use cluster::node_files::NodeMembershipState;

use crate::recovery::local_state::LocalStateReader;

/// The package's script `postrm` keeps this directory.
pub(super) const DIRECTORY: &str = "ended-clusters";

pub struct EndedClusterBackup {
    path: PathBuf,
    description: String,
    node_name: String,
}

impl EndedClusterBackup {
    /// Call this before the pods are stopped. Otherwise the restored cluster would have them as failed pods.
    pub async fn save(
        reader: &LocalStateReader<'_>,
        state: &NodeMembershipState,
        data_dir: &Path,
    ) -> Result<Self> {
        let (backup, description) = reader
            .read_newest_state(Some(state))
            .await?
            .context("neither the replica nor a copy can be read")?;
        let path =
            data_dir.join(DIRECTORY).join(format!("{}-{}.tar.gz", state.cluster_id, state.incarnation));
        let node_name = state.member.name.clone();
        sys::run_blocking(move || {
            state_file::write_atomically(&path, &backup.encode()?, 0o600)?;
            Ok(Self { path, description, node_name })
        })
        .await
    }

    pub fn describe_way_back(&self) -> String {
        let (path, kube_config) = (self.path.display(), command_as_root("kube-config"));
        format!(
            "The cluster has ended with its last node. Its volumes stay on this node.\n\
             The file below has the keys of the cluster, and {}.\n\
             To bring the cluster back, also after you have renamed the node, run:\n  \
             {kube_config} restore {path} --replace {}",
            self.description, self.node_name
        )
    }
}
