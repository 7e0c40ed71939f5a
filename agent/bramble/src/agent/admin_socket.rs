//! The agent's Unix socket, through which `kube-config` sends commands. Only root can use it. Requests are
//! JSON, responses are lines of JSON ([`agent_socket`]).

use std::future::Future;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use agent_socket::{
    AddonRequest, AgentResponseLine, AutoBackupRequest, AutoRestoreRequest, BackupRequest, CatchUpRequest,
    DisableNodeRequest, EnableMasterRequest, EnableWorkerRequest, FloatingAddressRequest, ImageCommand,
    KubeconfigRequest, LoadImagesRequest, NotifyRequest, ProgressReporter, RestoreRequest, VolumeRequest,
};
use anyhow::{Context, Result};
use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use cluster::key_command::KeyCommand;
use http::Response;
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::mpsc;

use crate::agent::NodeAgent;

/// Maximum size of a request with a backup of the cluster's state.
const MAX_BACKUP_BYTES: usize = 1 << 30;

/// Creates the socket. Connections wait until [`serve_admin_api`] accepts them.
pub fn bind_admin_socket(socket: &Path) -> Result<UnixListener> {
    if let Some(directory) = socket.parent() {
        std::fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let _ = std::fs::remove_file(socket);
    let listener =
        UnixListener::bind(socket).with_context(|| format!("cannot listen on {}", socket.display()))?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Serves the commands of `kube-config` until the agent stops.
pub async fn serve_admin_api(agent: Arc<NodeAgent>, listener: UnixListener) -> Result<()> {
    let router = Router::new()
        .route("/enable-master", post(enable_master))
        .route("/enable-worker", post(enable_worker))
        .route("/disable-node", post(disable_node))
        .route("/load", post(load_images))
        .route("/image-command", post(image_command))
        .route("/floating-addresses", post(floating_address_command))
        .route("/notify", post(notify_command))
        .route("/token", post(create_join_token))
        .route("/kubeconfig", post(kubeconfig))
        .route("/backup", post(create_backup))
        .route("/restore", post(restore_backup).layer(DefaultBodyLimit::max(MAX_BACKUP_BYTES)))
        .route("/auto-backup", post(auto_backup_command))
        .route("/auto-backup/restore", post(restore_auto_backup))
        .route("/key-command", post(key_command))
        .route("/addons", post(addon_command))
        .route("/services", post(list_services))
        .route("/catch-up", post(catch_up))
        .route("/pod-paths", post(probe_pod_paths))
        .route("/problems", post(list_problems))
        .route("/volumes", post(volume_command))
        .route("/release-data", post(release_data))
        .route("/info", get(node_info))
        .with_state(agent);
    Ok(axum::serve(listener, router).await?)
}

async fn enable_master(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<EnableMasterRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.enable_master(command, &progress).await })
}

async fn enable_worker(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<EnableWorkerRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.enable_worker(command, &progress).await })
}

async fn disable_node(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<DisableNodeRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.disable_node(command, &progress).await })
}

async fn load_images(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<LoadImagesRequest>,
) -> Response<Body> {
    run_command(move |_| async move { agent.load_images(&command.path).await })
}

async fn image_command(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<ImageCommand>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.run_image_command(command, &progress).await })
}

async fn floating_address_command(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<FloatingAddressRequest>,
) -> Response<Body> {
    run_command(move |_| async move { agent.run_floating_address_command(command).await })
}

async fn notify_command(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<NotifyRequest>,
) -> Response<Body> {
    run_command(move |_| async move { agent.run_notify_command(command).await })
}

async fn create_join_token(State(agent): State<Arc<NodeAgent>>) -> Response<Body> {
    run_command(move |_| async move { agent.create_join_token().await })
}

async fn kubeconfig(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<KubeconfigRequest>,
) -> Response<Body> {
    run_command(move |_| async move { agent.create_kubeconfig(command.print).await })
}

async fn create_backup(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<BackupRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.create_backup(command, &progress).await })
}

async fn restore_backup(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<RestoreRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.restore_backup(command, &progress).await })
}

async fn auto_backup_command(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<AutoBackupRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.run_auto_backup_command(command, &progress).await })
}

async fn restore_auto_backup(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<AutoRestoreRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.restore_auto_backup(command, &progress).await })
}

async fn key_command(State(agent): State<Arc<NodeAgent>>, Json(command): Json<KeyCommand>) -> Response<Body> {
    run_command(move |_| async move { agent.run_key_command(command).await })
}

async fn addon_command(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<AddonRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.run_addon_command(command, &progress).await })
}

async fn list_services(State(agent): State<Arc<NodeAgent>>) -> Response<Body> {
    run_command(move |_| async move { agent.list_services().await })
}

async fn catch_up(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<CatchUpRequest>,
) -> Response<Body> {
    run_command(move |_| async move { agent.catch_up(command).await })
}

async fn probe_pod_paths(State(agent): State<Arc<NodeAgent>>) -> Response<Body> {
    run_command(move |_| async move { agent.probe_pod_paths().await })
}

async fn list_problems(State(agent): State<Arc<NodeAgent>>) -> Response<Body> {
    run_command(move |_| async move { agent.list_problems().await })
}

async fn volume_command(
    State(agent): State<Arc<NodeAgent>>,
    Json(command): Json<VolumeRequest>,
) -> Response<Body> {
    run_command(move |progress| async move { agent.run_volume_command(command, &progress).await })
}

async fn release_data(State(agent): State<Arc<NodeAgent>>, Json(data_dir): Json<PathBuf>) -> Response<Body> {
    run_command(move |_| async move { agent.request_data_release(&data_dir) })
}

async fn node_info(State(agent): State<Arc<NodeAgent>>) -> Response<Body> {
    run_command(move |_| async move { agent.node_info().await })
}

type CommandFuture = Pin<Box<dyn Future<Output = Result<Value>> + Send>>;

/// Runs a command and streams its progress. The command also finishes if the user disconnects.
fn run_command<F: Future<Output = Result<Value>> + Send + 'static>(
    command: impl FnOnce(ProgressReporter) -> F,
) -> Response<Body> {
    let (sender, receiver) = mpsc::unbounded_channel();
    let result: CommandFuture = Box::pin(command(ProgressReporter::new(sender.clone())));
    sys::spawn_boxed(async move {
        let last_line = match result.await {
            Ok(value) => AgentResponseLine::Done(value),
            Err(error) => AgentResponseLine::Error(format!("{error:#}")),
        };
        let _ = sender.send(last_line);
    });
    let lines = futures::stream::unfold(receiver, |mut receiver| async move {
        let line = receiver.recv().await?;
        let mut text = serde_json::to_vec(&line).unwrap_or_default();
        text.push(b'\n');
        Some((Ok::<_, std::convert::Infallible>(text), receiver))
    });
    Response::new(Body::from_stream(lines))
}
