//! Takes this node out of its cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use agent_socket::{DisableNodeRequest, ProgressReporter};
use anyhow::{Context, Result, anyhow, bail};
use bramble_control_plane::recovery::ended_cluster::EndedClusterBackup;
use bramble_control_plane::recovery::state_copies;
use cluster::node_files::NodeMembershipState;
use floating_address::NodeDeparture;
use tokio::time::timeout;

use super::{AgentStatus, NodeAgent};
use crate::networking::forwarder_process;
use crate::networking::service_connections;
use crate::networking::sites::ingress_supervisor::remove_ingress;
use crate::node::cluster_images;
use crate::node::running_node::RunningNode;

/// How long `disable-node --force` waits for the cluster to remove the node.
const FORCED_LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
const STAYS_IN_CLUSTER: &str = "the node stays in its cluster (disable-node --force deletes its state anyway, and leaves its volumes on its disk)";

#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaveOutcome {
    Left { are_images_copied: bool },
    ClusterNotTold,
}

impl NodeAgent {
    /// Executes `kube-config disable-node`.
    pub async fn disable_node(
        &self,
        options: DisableNodeRequest,
        progress: &ProgressReporter,
    ) -> Result<String> {
        let _change = self.change_lock.lock().await;
        let running_node = self.running_node();
        let state = self.files.load_state();
        if running_node.is_none() && matches!(state, Ok(None)) {
            bail!("this node is in no cluster");
        }
        let started_at = Instant::now();
        // If the node's identity is damaged, the start error names a remedy that keeps the node's state.
        if running_node.is_none() && !options.force && self.files.verify_identity().is_err() {
            bail!("the node stays in its cluster: {}", self.describe_start_error());
        }
        let state = state.ok().flatten().or_else(|| running_node.as_ref().map(|node| node.state.clone()));
        let last_state = state.as_ref().filter(|state| self.is_last_node(state));
        let backup = match last_state {
            Some(state) => {
                EndedClusterBackup::save(&self.local_state(), state, &self.config.data_dir).await.map(Some)
            }
            None => Ok(None),
        };
        let backup =
            match backup.context("cannot save the state of the cluster, which ends with its last node") {
                Err(error) if options.force => {
                    progress.report(format!("warning: {error:#}"));
                    None
                }
                backup => backup.context(STAYS_IN_CLUSTER)?,
            };
        let outcome = self.leave_cluster(running_node.as_deref(), &options, progress).await?;
        if let Some(backup) = backup {
            progress.report(backup.describe_way_back());
        } else if (outcome == LeaveOutcome::ClusterNotTold || last_state.is_some())
            // This may be the last copy of the state of a cluster that is lost.
            && let Some(state) = &state
            && let Some(copy) = self.local_state().keep_newest_state(state, &self.config.state_copies, progress).await
        {
            let path = copy.path.display();
            progress.report(format!("This node keeps a copy of the cluster's state, {path}: delete it, or use it with kube-config restore"));
        }
        self.stop_node_and_remove_pods(progress).await;
        self.remove_networking(|leftover| progress.report(leftover)).await;
        self.delete_cluster_files()?;
        if let (LeaveOutcome::Left { are_images_copied }, None) = (outcome, last_state) {
            state_copies::delete_all_copies(&self.files.state_copies_directory())?;
            manifests::delete_unchanged_copies(&self.config.data_dir)
                .context("cannot delete the copy of the manifests")?;
            if are_images_copied {
                cluster_images::delete_registry_content(&self.config.data_dir)?;
            }
        }
        let took = format_args!("{:.1?}", started_at.elapsed());
        tracing::info!(node = %self.config.node_name_or_hostname(), took, "left cluster");
        Ok("Kubernetes services disabled".to_owned())
    }

    pub(super) fn is_last_node(&self, state: &NodeMembershipState) -> bool {
        match self.running_node() {
            Some(node) => node.roster.get().iter().all(|member| member.name == state.member.name),
            None => state.other_members().is_empty(),
        }
    }

    /// After an error, the node continues as before.
    async fn leave_cluster(
        &self,
        node: Option<&RunningNode>,
        options: &DisableNodeRequest,
        progress: &ProgressReporter,
    ) -> Result<LeaveOutcome> {
        let Some(node) = node else {
            let error = anyhow!("the services of this node are not running: {}", self.describe_start_error());
            return if options.force {
                Ok(report_cluster_not_told(&error, progress))
            } else {
                Err(error.context(STAYS_IN_CLUSTER))
            };
        };
        let (mut drain, data_dir) = (node.prepare_drain(), &self.config.data_dir);
        node.floating_addresses.hand_over(NodeDeparture::PodsStop).await;
        let leave = async {
            if options.force {
                // With `--force`, only an interruption by the user makes this fail.
                drain.drain_and_stop_pods(options, progress).await?;
                return Ok(leave_by_force(node, data_dir, progress).await);
            }
            // No pods are stopped if the node cannot leave.
            node.ensure_may_leave()?;
            self.move_own_volumes(node, progress).await?;
            cluster_images::copy_registry_content(&node.control_plane, data_dir).await?;
            // The copy of the images can take minutes, in which a new claim can get its volume here.
            self.move_own_volumes(node, progress).await?;
            drain.drain_and_stop_pods(options, progress).await?;
            node.leave_cluster().await.map(|()| LeaveOutcome::Left { are_images_copied: true })
        };
        let result = leave.await;
        match result {
            Ok(LeaveOutcome::Left { .. }) => progress.report("Left the cluster"),
            Ok(LeaveOutcome::ClusterNotTold) => {}
            Err(_) => {
                drain.undo().await;
                node.floating_addresses.cancel_handover();
                if let Some(fault) = self.no_leader_fault() {
                    progress.report(fault.to_string());
                }
            }
        }
        result.context(STAYS_IN_CLUSTER)
    }

    async fn stop_node_and_remove_pods(&self, progress: &ProgressReporter) {
        if let Some(node) = self.replace_status(AgentStatus::default()).running_node {
            node.floating_addresses.hand_over(NodeDeparture::LeftCluster).await;
            node.stop().await;
        }
        kubelet::remove_all_containers(&*self.runtime, &self.config.data_dir).await;
        self.remove_sandboxes().await;
        let clean_up = || kubelet::clean_up_kubelet_directory(Path::new(kubelet::DEFAULT_KUBELET_DIR));
        for error in sys::run_blocking(clean_up).await {
            progress.report(format!("A CSI volume was not removed: {}", sys::format_error_chain(&error)));
        }
    }

    pub(super) async fn remove_networking(&self, report: impl Fn(String)) {
        if let Err(error) = forwarder_process::remove_forwarder(&self.config.run_dir).await {
            report(format!("The forwarder of services could not be stopped ({error:#}); a reboot ends it"));
        }
        if let Err(error) = remove_ingress(&self.config.run_dir).await {
            report(format!("The ingress could not be stopped ({error}); a reboot ends it"));
        }
        if let Err(error) = service_connections::detach_connect_program(&self.config) {
            report(format!("{error:#}; a reboot removes the BPF programs"));
        }
        let remove_network = async {
            network_policy::remove_policy_rules().await?;
            anyhow::Ok(network::remove_node_network().await?)
        };
        if let Err(error) = remove_network.await {
            report(format!("The pod network could not be removed completely ({error}); a reboot removes it"));
        }
        if let Err(error) = dns::node::resolver::restore_resolv_conf() {
            let error = format_args!("{error:#}");
            tracing::warn!(%error, "cannot remove the agent from the name servers of this node");
        }
    }
}

async fn leave_by_force(node: &RunningNode, data_dir: &Path, progress: &ProgressReporter) -> LeaveOutcome {
    let copy = cluster_images::copy_registry_content(&node.control_plane, data_dir);
    let copy_result = timeout(FORCED_LEAVE_TIMEOUT, copy).await.context("this takes too long").flatten();
    if let Err(error) = &copy_result {
        progress.report(format!(
            "The cluster's registry may lose images ({error:#}): this node keeps its copies in {}",
            cluster_images::registry_dir(data_dir).display()
        ));
    }
    match timeout(FORCED_LEAVE_TIMEOUT, node.leave_cluster()).await {
        Ok(Ok(())) => LeaveOutcome::Left { are_images_copied: copy_result.is_ok() },
        Ok(Err(error)) => report_cluster_not_told(&error, progress),
        Err(_) => report_cluster_not_told(&anyhow!("the cluster does not answer"), progress),
    }
}

fn report_cluster_not_told(error: &anyhow::Error, progress: &ProgressReporter) -> LeaveOutcome {
    let error = format!("{error:#}");
    tracing::warn!(error, "cannot remove this node from its cluster, deleting only its own state");
    progress.report(format!(
        "The cluster was not told ({error}): if it still exists, run kubectl delete node there"
    ));
    LeaveOutcome::ClusterNotTold
}
