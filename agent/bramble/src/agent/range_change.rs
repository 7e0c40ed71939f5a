//! The agent's part of `kube-config change-ranges`. Each node restarts its pods and services when the cluster has other
//! address ranges than its `node.json`.

use std::time::Duration;

use agent_socket::{ProgressReporter, RangeChange};
use anyhow::{Context, Result};
use cluster::join::ClusterNetworks;
use cluster::node_files::NodeMembershipState;
use node_address::is_address_in_ranges;
use problem_kinds::{FaultImpact, NodeFault, ProblemKind};
use tokio::time::timeout;

use super::{AgentStatus, NodeAgent};

/// The leader writes each Service separately, which takes minutes for thousands of Services on a slow card.
const RENUMBERING_TIMEOUT: Duration = Duration::from_secs(300);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);

impl NodeAgent {
    /// Executes `kube-config change-ranges`.
    pub async fn change_ranges(&self, change: RangeChange, progress: &ProgressReporter) -> Result<String> {
        let _change = self.change_lock.lock().await;
        self.ensure_data_directory_is_writable().await?;
        self.request_and_adopt_ranges(change, progress).await?;
        let node = self.require_running_node()?;
        node.wait_until_api_is_ready()
            .await
            .context("the cluster has the new ranges, but cannot be used yet")?;
        Ok(describe_ranges(&node.state.settings))
    }

    async fn ensure_data_directory_is_writable(&self) -> Result<()> {
        let path = self.config.data_dir.join("range-change.probe");
        let probe =
            move || anyhow::Ok(sys::write_atomic(&path, b"probe").map(|()| std::fs::remove_file(&path))??);
        sys::run_blocking(probe).await.context("this node cannot save new address ranges")
    }

    /// A node that cannot save the ranges keeps running. It would otherwise restart endlessly, and could not hand over its volumes.
    pub(super) async fn stop_if_ranges_have_changed(&self) -> Result<()> {
        let Some(node) = self.running_node() else { return Ok(()) };
        let Some(settings) = node.new_ranges.get() else { return Ok(()) };
        if let Err(error) = self.ensure_data_directory_is_writable().await {
            let fault = NodeFault::with_log_remedy(
                ProblemKind::ServicesBehind,
                FaultImpact::Pods,
                format!("{error:#}"),
            );
            node.control_plane.faults.record(fault);
            return Ok(());
        }
        self.stop_for_new_ranges(settings).await
    }

    /// A restored cluster could start no pod if this node's address were in its ranges. The caller holds `change_lock`.
    pub(super) async fn replace_unusable_ranges(&self, progress: &ProgressReporter) -> Result<()> {
        let Some(node) = self.running_node().filter(|node| node.is_address_in_ranges) else {
            return Ok(());
        };
        progress.report("The network of this node overlaps the address ranges in the backup");
        let mut status = node.store.status();
        drop(node);
        // Without a leader, the request fails.
        let _ = timeout(ELECTION_TIMEOUT, status.wait_for(|status| status.leading)).await;
        let result = self.request_and_adopt_ranges(RangeChange::default(), progress).await;
        result.context("the cluster was restored, but needs kube-config change-ranges")?;
        progress.report(describe_ranges(&self.require_running_node()?.state.settings));
        Ok(())
    }

    async fn request_and_adopt_ranges(
        &self,
        mut change: RangeChange,
        progress: &ProgressReporter,
    ) -> Result<()> {
        let node = self.require_running_node()?;
        let (client, own) = (node.control_plane.range_client(), node.state.settings.clone());
        drop(node);
        change.networks = network::connected_networks().await?;
        if client.request_change(change).await?.has_ranges_of(&own) {
            progress.report("The ranges stay, because they overlap no network of this node");
            return Ok(());
        }
        progress.report("Restarting all pods. Nodes that are off follow when they start");
        let settings = timeout(RENUMBERING_TIMEOUT, client.wait_for_other_ranges(&own)).await;
        let settings =
            settings.context("the change is stored, but the leader has not finished it: see its log")?;
        let result = self.stop_for_new_ranges(&settings).await;
        // `keep_node_running` repeats a start that fails.
        self.restart_request.notify_one();
        result?;
        self.start_from_files(false).await
    }

    /// Stops the node as for a reboot, because pods have the old addresses on their interfaces and in their environment.
    /// `node.json` is written last, so that the next agent repeats an interrupted change.
    pub(super) async fn stop_for_new_ranges(&self, new: &ClusterNetworks) -> Result<()> {
        self.stop_pods_gracefully().await;
        if let Some(node) = self.replace_status(AgentStatus::default()).running_node {
            node.stop().await;
        }
        self.remove_sandboxes().await;
        self.remove_networking(log_leftover).await;
        let (files, pods, services) = (self.files.clone(), new.cluster_cidr, new.service_cidr);
        let set_ranges = move |state: &mut NodeMembershipState| {
            (state.settings.cluster_cidr, state.settings.service_cidr) = (pods, services);
            state.pod_cidr.take_if(|pod_cidr| !pods.contains(&*pod_cidr));
        };
        sys::run_blocking(move || files.update_state(set_ranges)).await?;
        tracing::info!(%pods, %services, "changed address ranges of node");
        Ok(())
    }

    /// The routes from before a change of the node's address would lead its new neighbours to pods or services.
    pub(super) async fn remove_overlapping_network(&self, state: &NodeMembershipState) {
        if is_address_in_ranges(state) {
            self.remove_networking(log_leftover).await;
        }
    }
}

fn describe_ranges(settings: &ClusterNetworks) -> String {
    format!("Pods get addresses of {}, services of {}", settings.cluster_cidr, settings.service_cidr)
}

fn log_leftover(error: String) {
    tracing::warn!(error, "cannot remove pod network");
}
