//! A node's part of `kube-config shutdown` and `kube-config reboot`, which [`upgrade::power`] directs.

use std::pin::pin;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api_client::node::{
    PLANNED_STOP_ANNOTATION, PLANNED_STOP_TIMEOUT, has_planned_stop, is_node_ready, node_boot_id,
};
use api_client::watch::ListWatch;
use api_client::{ApiClient, ApiError, ResourceApi};
use axum::{Json, Router};
use bramble_control_plane::ControlPlane;
use bramble_control_plane::leader::transfer::LeadershipTransfer;
use futures::StreamExt;
use http::StatusCode;
use k8s_openapi::api::core::v1::Node;
use kube_core::params::Patch;
use kubelet::{Kubelet, NodeShutdown};
use runtime::ContainerRuntime;
use rustix::process::{Signal, getpid, kill_process};
use tokio::process::Command;
use tokio::sync::{Mutex, watch};
use tokio::time::{sleep, timeout};
use upgrade::power::{POWER_PATH, PowerAction, PowerRequest, STOPPED_PODS_LEASE};

use crate::config::AgentConfig;

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(30);
/// The director needs the API, and thus this node, until its last requests have reached all nodes.
const LAST_STEP_DELAY: Duration = Duration::from_secs(5);
const MIN_POD_GRACE: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(5);

pub struct PowerSwitch {
    node_name: String,
    nodes: ResourceApi<Node>,
    leadership_transfer: LeadershipTransfer,
    /// The last accepted action. It is `Check` while the node works normally.
    action: watch::Sender<PowerAction>,
    has_stopped_pods: AtomicBool,
    /// Keeps the removal of an old annotation from overtaking a new request.
    annotation_lock: Mutex<()>,
}

impl PowerSwitch {
    /// Returns the route for the kubelet's port. The caller must allow only administrators to use it.
    pub fn start(
        plane: &ControlPlane,
        node_name: &str,
        config: Arc<AgentConfig>,
        kubelet: Arc<Kubelet>,
        runtime: Arc<dyn ContainerRuntime>,
    ) -> Router {
        let switch = Arc::new(Self {
            node_name: node_name.to_owned(),
            nodes: ResourceApi::all(ApiClient::new(plane.client.clone())),
            leadership_transfer: plane.leadership_transfer.clone(),
            action: watch::Sender::new(PowerAction::Check),
            has_stopped_pods: AtomicBool::new(false),
            annotation_lock: Mutex::new(()),
        });
        let own = switch.clone();
        plane.task_spawner().spawn_until_shutdown(async move {
            let pods =
                NodeShutdown { kubelet: Some(&kubelet), runtime: &*runtime, state_dir: &config.data_dir };
            let stop_pods = pods.stop_pods(planned_stop_grace(&config));
            tokio::join!(own.remove_outdated_annotations(), own.execute_actions(stop_pods));
        });
        let serve = async move |Json(request)| {
            let result = switch.accept(request).await;
            result.map(Json).map_err(|error| (StatusCode::CONFLICT, format!("{error:#}")))
        };
        Router::new().route(POWER_PATH, axum::routing::post(serve))
    }

    /// Returns whether the pods have stopped.
    async fn accept(&self, PowerRequest { action, boot_id }: PowerRequest) -> Result<bool> {
        use PowerAction::{Check, PowerOff, Reboot, StartPods, StopPods};
        ensure!(is_systemd_service(), "its agent is no service of systemd, so it cannot stop the machine");
        ensure!(boot_id == sys::read_boot_id(), "it has just booted: try again");
        let _lock = self.annotation_lock.lock().await;
        let (last_action, has_stopped_pods) =
            (*self.action.borrow(), self.has_stopped_pods.load(Ordering::SeqCst));
        match (last_action, action) {
            (Check, Check | StartPods) => return Ok(false),
            (Check, Reboot | StopPods) => self.annotate(Some("true")).await?,
            (Check, PowerOff) => bail!("its pods have not stopped"),
            (StopPods, PowerOff) => ensure!(has_stopped_pods, "its pods have not stopped"),
            (StopPods, StartPods) => {}
            _ => ensure!(last_action == action, "it is busy with an earlier shutdown or reboot"),
        }
        self.action.send_replace(action);
        Ok(has_stopped_pods)
    }

    async fn execute_actions(&self, stop_pods: impl Future<Output = ()>) {
        let mut actions = self.action.subscribe();
        // The channel cannot close, because `self` has the sender.
        let _ = actions.wait_for(|action| *action != PowerAction::Check).await;
        if *actions.borrow() == PowerAction::StopPods {
            stop_pods.await;
            self.has_stopped_pods.store(true, Ordering::SeqCst);
            while *actions.borrow_and_update() == PowerAction::StopPods {
                if timeout(STOPPED_PODS_LEASE, actions.changed()).await.is_err() {
                    self.action.send_replace(PowerAction::StartPods);
                }
            }
        }
        sleep(LAST_STEP_DELAY).await;
        let action = *actions.borrow();
        if let Err(error) = self.stop_machine(action).await {
            tracing::error!(?action, error = format_args!("{error:#}"), "cannot stop machine");
        }
        // A kubelet starts no pod after a node shutdown. systemd starts a new agent, which also removes the annotation.
        tracing::warn!("restarting agent after cancelled shutdown or reboot");
        if let Err(error) = kill_process(getpid(), Signal::TERM) {
            tracing::error!(%error, "cannot restart agent");
        }
    }

    /// Returns only if the machine keeps running.
    async fn stop_machine(&self, action: PowerAction) -> Result<()> {
        let verb = match action {
            PowerAction::Reboot => "reboot",
            PowerAction::PowerOff => "poweroff",
            _ => return Ok(()),
        };
        tracing::info!(verb, "stopping machine");
        if action == PowerAction::Reboot
            && let Err(error) = self.leadership_transfer.run().await
        {
            tracing::warn!(%error, "cannot transfer leadership before the reboot");
        }
        let output = run_systemctl(verb).await?;
        ensure!(output.status.success(), "systemctl: {}", String::from_utf8_lossy(&output.stderr).trim());
        sleep(PLANNED_STOP_TIMEOUT).await;
        bail!("systemd has not stopped the agent")
    }

    async fn remove_outdated_annotations(&self) {
        let own_node = ListWatch::new(self.nodes.clone())
            .with_field_selector(&format!("metadata.name={}", self.node_name));
        let (mut changes, boot_id) = (pin!(own_node.applied_objects()), sys::read_boot_id());
        let remove_annotation = async || {
            let _lock = self.annotation_lock.lock().await;
            let is_stopping = *self.action.borrow() != PowerAction::Check;
            if is_stopping { Ok(()) } else { self.annotate(None).await }
        };
        while let Some(node) = changes.next().await {
            // After a shutdown of all nodes, the Node is still ready from its previous boot.
            let is_back = is_node_ready(&node) && node_boot_id(&node) == boot_id;
            while is_back && has_planned_stop(&node) && remove_annotation().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn annotate(&self, value: Option<&str>) -> Result<(), ApiError> {
        let patch = serde_json::json!({"metadata": {"annotations": {PLANNED_STOP_ANNOTATION: value}}});
        self.nodes.patch(&self.node_name, &Patch::Merge(patch)).await.map(drop)
    }
}

/// Before their data is copied or moved, or their addresses change, pods get time to stop even if `shutdown_grace_seconds` is 0.
pub fn planned_stop_grace(config: &AgentConfig) -> Duration {
    Duration::from_secs(config.shutdown_grace_seconds.into()).max(MIN_POD_GRACE)
}

/// An agent in a terminal or a container must not stop the machine.
pub fn is_systemd_service() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

pub async fn run_systemctl(verb: &str) -> Result<Output> {
    let mut command = Command::new("systemctl");
    // systemctl reports its own exit to this socket, and systemd would log a warning about the sender.
    command.arg(verb).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(SYSTEMCTL_TIMEOUT, command.output()).await.context("systemd does not answer")?;
    output.context("cannot run systemctl")
}
