//! `kube-config shutdown` and `kube-config reboot`.

use std::io::Write;
use std::path::Path;

use agent_socket::ProgressReporter;
use anyhow::{Result, bail};
use clap::Args;
use tokio::signal::unix::{SignalKind, signal};
use upgrade::power::PowerDirector;

use crate::agent_request::{connect_as_administrator, request_agent_info};
use crate::output::confirmation::{Confirmation, confirm_destruction};

#[derive(Debug, Args)]
pub(crate) struct RebootArgs {
    /// The name of the node. By default this node.
    node: Option<String>,
    /// Reboot all nodes in turn, and this node last.
    #[arg(long, conflicts_with = "node")]
    all: bool,
}

pub(crate) async fn shut_down(socket: &Path, confirmation: Confirmation) -> Result<()> {
    let loss = "All applications stop, and all nodes switch off. To start the cluster again, you have to \
                disconnect and reconnect the power of each node.";
    confirm_destruction(confirmation, loss)?;
    let director = create_director(socket).await?;
    Ok(director.shut_down(listen_for_interruption()?).await?)
}

pub(crate) async fn reboot(args: &RebootArgs, socket: &Path) -> Result<()> {
    let director = create_director(socket).await?;
    let (node, interruption) =
        (args.node.as_ref().unwrap_or(&director.local_node), listen_for_interruption()?);
    tokio::select! {
        result = director.reboot_all(), if args.all => Ok(result?),
        result = director.reboot(node), if !args.all => Ok(result?),
        () = interruption => bail!("the command was interrupted. A reboot that has begun goes on, and no other node reboots"),
    }
}

async fn create_director(socket: &Path) -> Result<PowerDirector> {
    let (client, info) = (connect_as_administrator(socket).await?, request_agent_info(socket).await?);
    // `println` would end the command after its terminal was closed.
    let progress = ProgressReporter::new(|line| drop(writeln!(std::io::stdout(), "{line}")));
    Ok(PowerDirector { client, local_node: info.node, voters: info.voters, progress })
}

/// The future ends with Ctrl+C. A closed terminal does not end the command, because the SSH session may run through a pod or
/// through the node that reboots.
fn listen_for_interruption() -> Result<impl Future<Output = ()>> {
    // The handler of a signal stays when its stream is dropped.
    drop(signal(SignalKind::hangup())?);
    let mut interrupts = signal(SignalKind::interrupt())?;
    Ok(async move {
        interrupts.recv().await;
    })
}
