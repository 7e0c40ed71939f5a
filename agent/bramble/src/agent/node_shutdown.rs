//! Stops the node's pods when systemd stops the agent because the machine reboots or powers off, and before
//! the data directory moves.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use api_client::node::REBOOTED_FROM_ANNOTATION;
use api_client::{ApiClient, ResourceApi};
use floating_address::NodeDeparture;
use k8s_openapi::api::core::v1::Node;
use kube_core::params::Patch;
use runtime::ContainerRuntime;
use sd_notify::NotifyState;
use tokio::time::timeout;

use super::NodeAgent;
use crate::node::power_switch::{is_systemd_service, planned_stop_grace, run_systemctl};

/// A cluster without a leader must not hold up the reboot.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long systemd waits for the agent after the time of the pods has ended.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(90);

impl NodeAgent {
    /// Stops all pods if the machine shuts down. systemd keeps the network and the file systems until the agent has
    /// ended, because `bramble.service` is ordered after them.
    pub async fn stop_pods_if_machine_shuts_down(&self) {
        let limit = Duration::from_secs(self.config.shutdown_grace_seconds.into());
        if !is_systemd_service() {
            return;
        }
        match is_system_stopping().await {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                let error = format_args!("{error:#}");
                tracing::warn!(error, "cannot tell whether the machine shuts down, leaving pods running");
                return;
            }
        }
        if let (Err(error), ()) = tokio::join!(self.announce_reboot(), self.hand_over_addresses()) {
            tracing::info!(error = format_args!("{error:#}"), "cannot tell the cluster about the reboot");
        }
        if limit.is_zero() {
            return;
        }
        // `NotifyState::ExtendTimeoutUsec` has only 32 bits.
        let extension = format!("EXTEND_TIMEOUT_USEC={}", (limit + AGENT_STOP_TIMEOUT).as_micros());
        let states = [NotifyState::Custom(&extension), NotifyState::Status("Stopping pods")];
        if let Err(error) = sd_notify::notify(&states) {
            tracing::warn!(%error, "cannot ask systemd for time to stop pods");
        }
        self.stop_pods(limit).await;
    }

    /// A cordoned node that is silent counts as switched off on purpose, unless it has announced a reboot.
    async fn announce_reboot(&self) -> Result<()> {
        let Some(node) = self.running_node() else { return Ok(()) };
        let jobs = run_systemctl("list-jobs").await?.stdout;
        if String::from_utf8_lossy(&jobs).contains("reboot.target") {
            let patch = serde_json::json!({"metadata": {"annotations": {REBOOTED_FROM_ANNOTATION: sys::read_boot_id()}}});
            let nodes = ResourceApi::<Node>::all(ApiClient::new(node.control_plane.client.clone()));
            timeout(ANNOUNCEMENT_TIMEOUT, nodes.patch(&node.state.member.name, &Patch::Merge(patch)))
                .await??;
        }
        Ok(())
    }

    /// Executes the request of `kube-config data-disk` to stop the pods and the agent.
    pub fn request_data_release(&self, data_dir: &Path) -> Result<()> {
        let own_dir = &self.config.data_dir;
        ensure!(
            own_dir == data_dir,
            "the agent uses {}, not data_dir of /etc/bramble/config.toml: restart it",
            own_dir.display()
        );
        self.data_release_request.notify_one();
        Ok(())
    }

    /// Stops the pods and the node's services. The next agent starts the pods as after a reboot.
    pub async fn release_data(&self) {
        self.stop_pods_gracefully().await;
        self.stop().await;
        self.remove_sandboxes().await;
        tracing::info!("stopped for a move of the data directory");
    }

    pub(super) async fn stop_pods_gracefully(&self) {
        self.hand_over_addresses().await;
        self.stop_pods(planned_stop_grace(&self.config)).await;
    }

    /// A pod without a sandbox runs its init containers again, which may have filled a volume in memory.
    pub async fn remove_sandboxes(&self) {
        for pod in self.runtime.list_sandboxes().await {
            if let Err(error) = self.runtime.remove_sandbox(&pod).await {
                tracing::warn!(%pod, %error, "cannot remove pod sandbox");
            }
        }
        // These mounts would keep the disk of the data directory in use.
        sys::run_blocking(|| kubelet::remove_exposed_mounts(Path::new(kubelet::DEFAULT_KUBELET_DIR))).await;
    }

    async fn hand_over_addresses(&self) {
        if let Some(node) = self.running_node() {
            node.floating_addresses.hand_over(NodeDeparture::PodsStop).await;
        }
    }

    async fn stop_pods(&self, limit: Duration) {
        let kubelet = self.running_node().map(|node| node.kubelet.clone());
        let shutdown = kubelet::NodeShutdown {
            kubelet: kubelet.as_deref(),
            runtime: &*self.runtime,
            state_dir: &self.config.data_dir,
        };
        shutdown.stop_pods(limit).await;
    }
}

/// Asks systemd whether a reboot, power-off or halt is in progress.
async fn is_system_stopping() -> Result<bool> {
    let output = run_systemctl("is-system-running").await?;
    // The exit code is 0 only in the state `running`.
    match output.stdout.trim_ascii() {
        b"" | b"unknown" => anyhow::bail!("systemctl: {}", String::from_utf8_lossy(&output.stderr).trim()),
        state => Ok(state == b"stopping"),
    }
}
