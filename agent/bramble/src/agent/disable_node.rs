//! Takes this node out of its cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use agent_socket::{DisableNodeRequest, ProgressReporter};
use anyhow::{Context, Result, bail};
use bramble_control_plane::recovery::state_copies;
use runtime::ContainerRuntime;
use tokio::time::timeout;

use super::{AgentStatus, NodeAgent};
use crate::names::node_resolver;
use crate::networking::floating_addresses::NodeDeparture;
use crate::networking::forwarder_process;
use crate::networking::service_connections;
use crate::node::cluster_images;
use crate::node::drain::NodeDrain;
use crate::node::running_node::RunningNode;

/// How long `disable-node --force` waits for the cluster to remove the node.
const FORCED_LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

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
        let mut drain = running_node.as_deref().map(RunningNode::prepare_drain);
        let mut are_images_copied = true;
        if let Some(node) = &running_node {
            node.floating_addresses.hand_over(NodeDeparture::PodsStop).await;
        }
        let leave_result = match (&running_node, &mut drain) {
            (Some(node), Some(drain)) if options.force => {
                // With `--force`, only an interruption by the user makes this fail.
                if let Err(error) = drain.drain_and_stop_pods(&options, progress).await {
                    drain.undo().await;
                    node.floating_addresses.cancel_handover();
                    return Err(error);
                }
                let copy = cluster_images::copy_registry_content(&node.control_plane, &self.config.data_dir);
                let copy_result = timeout(FORCED_LEAVE_TIMEOUT, copy).await;
                if let Err(error) = copy_result.context("this takes too long").flatten() {
                    are_images_copied = false;
                    let dir = cluster_images::registry_dir(&self.config.data_dir);
                    progress.report(format!(
                        "The cluster's registry may lose images ({error:#}): this node keeps its copies in {}",
                        dir.display()
                    ));
                }
                timeout(FORCED_LEAVE_TIMEOUT, node.leave_cluster())
                    .await
                    .unwrap_or_else(|_| Err(anyhow::anyhow!("the cluster does not answer")))
            }
            (Some(node), Some(drain)) => {
                drain_and_leave(node, drain, &self.config.data_dir, &options, progress).await
            }
            // If the node's identity is damaged, the start error names a remedy that keeps the node's state.
            _ if !options.force && self.files.verify_identity().is_err() => {
                bail!("the node stays in its cluster: {}", self.describe_start_error())
            }
            _ => Err(anyhow::anyhow!(
                "the services of this node are not running: {}",
                self.describe_start_error()
            )),
        };
        let has_left = leave_result.is_ok();
        match leave_result {
            Ok(()) => progress.report("Left the cluster"),
            Err(error) if options.force => {
                let error = format!("{error:#}");
                tracing::warn!(
                    error,
                    "cannot remove this node from its cluster, deleting only its own state"
                );
                progress.report(format!(
                    "The cluster was not told ({error}): if it still exists, run kubectl delete node there"
                ));
                // This may be the last copy of the state of a cluster that is lost.
                if let Ok(Some(state)) = &state
                    && let Some(copy) = self.keep_newest_state(state, progress).await
                {
                    let path = copy.path.display();
                    progress.report(format!("This node keeps a copy of the cluster's state, {path}: delete it, or use it with kube-config restore"));
                }
            }
            Err(error) => {
                if let (Some(node), Some(drain)) = (&running_node, &drain) {
                    drain.undo().await;
                    node.floating_addresses.cancel_handover();
                }
                if let Some(fault) = self.no_leader_fault() {
                    progress.report(fault.to_string());
                }
                return Err(error.context(
                    "the node stays in its cluster (disable-node --force deletes its state anyway)",
                ));
            }
        }
        self.replace_status(AgentStatus::default());
        if let Some(node) = running_node {
            node.floating_addresses.hand_over(NodeDeparture::LeftCluster).await;
            node.stop().await;
        }
        self.remove_all_containers().await;
        let clean_up = || kubelet::clean_up_kubelet_directory(Path::new(kubelet::DEFAULT_KUBELET_DIR));
        for error in sys::run_blocking(clean_up).await {
            progress.report(format!("A CSI volume was not removed: {}", sys::format_error_chain(&error)));
        }
        if let Err(error) = forwarder_process::remove_forwarder(&self.config.run_dir).await {
            progress.report(format!(
                "The forwarder of services could not be stopped ({error:#}); a reboot ends it"
            ));
        }
        if let Err(error) = service_connections::detach_connect_program(&self.config) {
            progress.report(format!("{error:#}; a reboot removes the BPF programs"));
        }
        let remove_network = async {
            network_policy::remove_policy_rules().await?;
            anyhow::Ok(network::remove_node_network().await?)
        };
        if let Err(error) = remove_network.await {
            progress.report(format!(
                "The pod network could not be removed completely ({error}); a reboot removes it"
            ));
        }
        if let Err(error) = node_resolver::restore_resolv_conf() {
            let error = format_args!("{error:#}");
            tracing::warn!(%error, "cannot remove the agent from the name servers of this node");
        }
        self.files.delete_cluster_files()?;
        if has_left {
            state_copies::delete_all_copies(&self.files.state_copies_directory())?;
        }
        if has_left && are_images_copied {
            cluster_images::delete_registry_content(&self.config.data_dir)?;
        }
        let took = format_args!("{:.1?}", started_at.elapsed());
        tracing::info!(node = %self.config.node_name_or_hostname(), took, "left cluster");
        Ok("Kubernetes services disabled".to_owned())
    }

    /// Stops and removes all containers, pod sandboxes and container logs.
    async fn remove_all_containers(&self) {
        let containers = self.runtime.list_containers().await;
        let removals = containers.iter().map(|container| async {
            if container.exit.is_none() {
                kubelet::stop_container(&*self.runtime, container).await;
            }
            if let Err(error) = self.runtime.remove_container(&container.id).await {
                tracing::warn!(container = %container.id, %error, "cannot remove container");
            }
        });
        futures::future::join_all(removals).await;
        self.remove_sandboxes().await;
        if let Err(error) = kubelet::LogDirectories::default().remove_all_logs(&self.config.data_dir) {
            tracing::warn!(%error, "cannot remove container logs");
        }
    }
}

/// Drains the node and removes it from the cluster. It checks first whether the node may leave, so that no
/// pods are stopped if it cannot.
async fn drain_and_leave(
    node: &RunningNode,
    drain: &mut NodeDrain,
    data_dir: &Path,
    options: &DisableNodeRequest,
    progress: &ProgressReporter,
) -> Result<()> {
    node.ensure_may_leave()?;
    cluster_images::copy_registry_content(&node.control_plane, data_dir).await?;
    drain.drain_and_stop_pods(options, progress).await?;
    node.leave_cluster().await
}
