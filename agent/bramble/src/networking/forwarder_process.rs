//! The forwarder of Services. It is a process of its own (`bramble forwarder`), so that connections, cluster IPs and the
//! sockets of cluster DNS outlive the agent.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Result;
use forwarder::{ForwarderLauncher, Protocol};
use network::ClusterIpNamespace;

use crate::process;

/// Runs the forwarder if the command line is that of [`ForwarderLauncher`], until it is stopped or replaced.
pub fn run_forwarder_subcommand(args: &[OsString]) -> Option<ExitCode> {
    let [_, name, socket] = args else { return None };
    if name != "forwarder" {
        return None;
    }
    process::prepare_helper_process();
    let socket = Path::new(socket);
    let run = || {
        let namespace = File::open(service_namespace_path(socket.parent().unwrap_or(socket)))?;
        forwarder::run_forwarder(socket, take_agent_connection()?, Some(namespace.into()))
    };
    let result = run().inspect_err(|error| tracing::error!(%error, "the forwarder has failed"));
    Some(if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the connection to the agent, which is the standard input.
fn take_agent_connection() -> io::Result<UnixStream> {
    // A signal to the agent's process group, such as that of Ctrl+C, must not end the forwarder.
    let _ = rustix::process::setsid();
    // Its name would be "exe" otherwise.
    let _ = rustix::thread::set_name(c"bramble-forward");
    let connection = io::stdin().as_fd().try_clone_to_owned()?;
    rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
    Ok(connection.into())
}

fn forwarder_socket(run_dir: &Path) -> PathBuf {
    run_dir.join("forwarder.sock")
}

/// Where the network namespace of the cluster IPs is mounted.
pub fn service_namespace_path(run_dir: &Path) -> PathBuf {
    run_dir.join("services.netns")
}

pub fn new_launcher(run_dir: &Path) -> Arc<ForwarderLauncher> {
    Arc::new(ForwarderLauncher::new("/proc/self/exe", forwarder_socket(run_dir)))
}

/// Opens the sockets of cluster DNS. The forwarder keeps them, so queries wait while there is no agent.
pub async fn open_dns_sockets(
    launcher: Arc<ForwarderLauncher>,
    namespace: ClusterIpNamespace,
    address: SocketAddr,
) -> Result<(UdpSocket, TcpListener)> {
    let open_sockets = move || {
        let open = |protocol| launcher.open_socket(protocol, address, Some(namespace.file().as_fd()));
        Ok((open(Protocol::Udp)?.into(), open(Protocol::Tcp)?.into()))
    };
    sys::run_blocking(open_sockets).await
}

/// Ends the forwarder, and removes the network namespace of the cluster IPs.
pub async fn remove_forwarder(run_dir: &Path) -> Result<()> {
    let (socket, namespace) = (forwarder_socket(run_dir), service_namespace_path(run_dir));
    sys::run_blocking(move || {
        let result = forwarder::stop_forwarder(&socket);
        ClusterIpNamespace::unmount(&namespace)?;
        Ok(result?)
    })
    .await
}
