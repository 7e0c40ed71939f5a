//! Runs the agent of a node from its start until a signal stops it.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use data_disk::DataLocks;
use detectors::AgentRun;
use runtime::LibcontainerRuntime;

use crate::agent::NodeAgent;
use crate::agent::{admin_socket, data_gate};
use crate::config::AgentConfig;
use crate::process;
use crate::process::preconditions::{InstanceLock, create_private_directory, require_root};

/// Runs the agent until the process receives a signal to stop.
pub async fn run_agent(config_path: &Path) -> Result<()> {
    require_root()?;
    let agent_config = AgentConfig::from_file(config_path)?;
    let defaults = if config_path.exists() { "" } else { " (does not exist, defaults apply)" };
    tracing::info!(
        node = %agent_config.node_name_or_hostname(),
        version = %env!("CARGO_PKG_VERSION"),
        config = format_args!("{}{defaults}", config_path.display()),
        "starting agent"
    );
    run_until_stopped(Arc::new(agent_config)).await
}

async fn run_until_stopped(config: Arc<AgentConfig>) -> Result<()> {
    create_private_directory(&config.run_dir)?;
    let _lock = InstanceLock::acquire(&config.run_dir)?;
    let data_access = tokio::select! {
        access = data_gate::wait_for_data(&config) => access,
        () = notify_systemd_watchdog() => return Ok(()),
        result = process::wait_for_stop_signal() => {
            let _ = std::fs::remove_file(DataLocks::new(&config.run_dir).wait_reason_file());
            return result;
        }
    };
    create_private_directory(&config.data_dir)?;
    let run = AgentRun::record_start(&config.data_dir).await;
    let runtime = LibcontainerRuntime::open(config.runtime_config())
        .await
        .context("cannot start the container runtime")?;
    let path = config.run_dir.join("agent.sock");
    let agent = Arc::new(NodeAgent::new(config.clone(), runtime));
    if data_access.has_lost_containers {
        agent.remove_sandboxes().await;
    }
    let socket = admin_socket::bind_admin_socket(&path)?;
    let mut is_data_moving = false;
    tokio::select! {
        result = admin_socket::serve_admin_api(agent.clone(), socket) => result?,
        () = agent.data_release_request.notified() => is_data_moving = true,
        Err(error) = data_gate::watch_data_disk(&config) => return Err(error),
        () = agent.follow_registry_settings() => {}
        () = agent.restart_for_changed_settings() => {}
        () = agent.keep_node_running() => {}
        () = agent.keep_setup_page() => {}
        () = notify_systemd_watchdog() => {}
        result = process::wait_for_stop_signal() => result?,
    }
    // Without the socket, `kube-config` reports that no agent runs.
    let _ = std::fs::remove_file(&path);
    run.record_stop().await;
    if is_data_moving {
        tokio::select! {
            () = agent.release_data() => {}
            () = notify_systemd_watchdog() => {}
        }
        // The data must not move while any thread of this process can write, so the lock lasts until the process ends.
        std::mem::forget(data_access);
        return Ok(());
    }
    agent.stop_pods_if_machine_shuts_down().await;
    agent.stop().await;
    Ok(())
}

/// Reports to systemd that the agent is alive, three times per `WatchdogSec`.
async fn notify_systemd_watchdog() {
    let Some(watchdog_timeout) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    loop {
        let _ = sd_notify::notify(&[sd_notify::NotifyState::Watchdog]);
        tokio::time::sleep(watchdog_timeout / 3).await;
    }
}
