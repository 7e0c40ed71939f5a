//! The agent's Unix socket, through which `kube-config` sends commands. Only root can use it. Requests are
//! JSON, responses are lines of JSON ([`agent_socket`]).

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use agent_socket::{
    AddonLossQuery, AddonQuery, AdministratorAccessRequest, CommandError, CommandServer, ImageQuery,
    InfoQuery, JoinTokenRequest, KubeconfigRequest, NamespacePlanQuery, PodPathQuery, ProblemQuery,
    ReleaseDataRequest, ServiceQuery, SignInRequest, VolumeErasureQuery, VolumeQuery, VolumeRestoreRequest,
};
use anyhow::{Context, Result};
use tokio::net::UnixListener;

use crate::agent::NodeAgent;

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
    let server = CommandServer::new(agent)
        // This node
        .handle(async |agent, InfoQuery, _| agent.node_info().await)
        .handle(async |agent, request, progress| agent.enable_master(request, &progress).await)
        .handle(async |agent, request, progress| agent.enable_worker(request, &progress).await)
        .handle(async |agent, request, progress| agent.disable_node(request, &progress).await)
        .handle(async |agent, ReleaseDataRequest(data_dir), _| agent.request_data_release(&data_dir))
        .handle(async |agent, ServiceQuery, _| agent.list_services().await)
        .handle(async |agent, request, _| agent.catch_up(request).await)
        .handle(async |agent, PodPathQuery, _| {
            Ok(agent.require_running_node()?.pod_path_prober.probe_all_paths().await)
        })
        .handle(async |agent, ProblemQuery, _| {
            Ok(agent.require_running_node()?.problems.list_quickly().await)
        })
        // Images
        .handle(async |agent, ImageQuery::List, _| Ok(agent.images().list().await))
        .handle(async |agent, request, _| Ok(agent.images().load(request).await?))
        .handle(async |agent, request, progress| Ok(agent.images().run(request, &progress).await?))
        // Credentials
        .handle(async |agent, AdministratorAccessRequest, _| {
            agent.administrator_access()?.create_local_kubeconfig(agent.config.api_port).await
        })
        .handle(async |agent, JoinTokenRequest, _| agent.administrator_access()?.create_join_token().await)
        .handle(async |agent, KubeconfigRequest {}, _| agent.write_node_kubeconfig().await)
        .handle(async |agent, request, _| agent.create_user_kubeconfig(request).await)
        .handle(async |agent, SignInRequest, _| agent.create_sign_in_link().await)
        .handle(async |agent, request, _| {
            agent.require_running_node()?.control_plane.run_key_command(request).await
        })
        // Settings
        .handle(async |agent, request, progress| agent.change_ranges(request, &progress).await)
        .handle(async |agent, request, _| agent.run_floating_address_command(request).await)
        .handle(async |agent, request, _| agent.run_notify_command(request).await)
        .handle(async |agent, request, _| agent.run_mute_command(request).await)
        // Add-ons
        .handle(async |agent, AddonLossQuery { names }, _| {
            let client = agent.administrator_access()?.create_client().await?;
            Ok(manifests::find_addon_losses(&client, &names).await?)
        })
        .handle(async |agent, AddonQuery::List, _| {
            Ok(manifests::list_addons(&agent.administrator_access()?.create_client().await?).await?)
        })
        .handle(async |agent, request, progress| {
            let client = agent.administrator_access()?.create_client().await?;
            let (settings, address) =
                (agent.config.addon_settings(), agent.require_running_node()?.state.address()?);
            Ok(manifests::run_addon_command(&client, request, settings, address, &progress).await?)
        })
        // Volumes
        .handle(async |agent, VolumeErasureQuery::PreviewErasure { name }, progress| {
            agent.create_volume_command(&progress).await?.preview_erasure(&name).await
        })
        .handle(async |agent, VolumeQuery::List, progress| {
            agent.create_volume_command(&progress).await?.list().await
        })
        .handle(async |agent, request, progress| {
            agent.create_volume_command(&progress).await?.run(request).await
        })
        .handle(async |_, agent_socket::DiskSpaceRequest { directory, bytes }, _| {
            Ok(disk_space::make_room(&directory, disk_space::SpaceNeed::Known(disk_space::one_file(bytes)))
                .await?)
        })
        // Backups
        .handle(async |agent, request, progress| agent.create_backup(request, &progress).await)
        .handle(async |agent, request, progress| agent.restore_backup(request, &progress).await)
        .handle(async |agent, request, progress| agent.restore_auto_backup(request, &progress).await)
        .handle(async |agent, query, progress| agent.list_backups_of_key(query, &progress).await)
        .handle(async |agent, query, progress| agent.read_backup_objects(query, &progress).await)
        .handle(async |agent, NamespacePlanQuery { restore, is_dry_run }, progress| {
            agent.create_namespace_restore(restore, &progress).await?.describe_plan(is_dry_run).await
        })
        .handle(async |agent, request, progress| {
            agent.create_namespace_restore(request, &progress).await?.run().await
        })
        .handle(async |agent, request, progress| {
            Ok(agent.backups()?.run_command(request, &progress).await.map_err(CommandError::from)?)
        })
        .handle(async |agent, request: VolumeRestoreRequest, progress| {
            let command = agent.create_volume_command(&progress).await?;
            agent.backups()?.restore_volume(&command, &request).await
        });
    Ok(server.serve(listener).await?)
}
