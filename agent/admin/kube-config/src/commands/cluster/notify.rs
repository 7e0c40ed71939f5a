//! `kube-config notify`, `mute` and `unmute`.

use std::io::{self, IsTerminal};
use std::path::Path;

use agent_socket::{MuteRequest, NotificationFormat, NotifyRequest};
use anyhow::{Context, Result};
use clap::Args;

use crate::agent_request::post_to_agent;
use crate::output::json::print_json;

#[derive(Debug, Args)]
pub struct NotifyArgs {
    /// The URL of an ntfy topic or a webhook, or - to read it from standard input. test sends a message to the stored URL.
    #[arg(group = "change")]
    url: Option<String>,
    /// What the URL receives, if its path does not show that.
    #[arg(long, requires = "url", conflicts_with_all = ["heartbeat", "remove_heartbeat", "remove"], value_parser = ["ntfy", "json"])]
    format: Option<String>,
    /// Request this URL every minute, so that a service notices when the cluster is off. - reads it from standard input.
    #[arg(long, value_name = "URL", group = "change")]
    heartbeat: Option<String>,
    /// Stop the heartbeat.
    #[arg(long, group = "change")]
    remove_heartbeat: bool,
    /// Stop notifications and the heartbeat.
    #[arg(long, group = "change")]
    remove: bool,
}

pub async fn run(args: &NotifyArgs, socket: &Path, json: bool) -> Result<()> {
    let request = match args {
        NotifyArgs { url: Some(word), .. } if word == "test" => NotifyRequest::Test,
        NotifyArgs { url: Some(url), format, .. } => {
            let format = format.as_deref().map(|name| serde_json::from_value(name.into())).transpose()?;
            NotifyRequest::SetDestination { url: read_url(url)?, format }
        }
        NotifyArgs { heartbeat: Some(url), .. } => NotifyRequest::SetHeartbeat(Some(read_url(url)?)),
        NotifyArgs { remove_heartbeat: true, .. } => NotifyRequest::SetHeartbeat(None),
        NotifyArgs { remove: true, .. } => NotifyRequest::Remove,
        _ => NotifyRequest::Show,
    };
    let status = post_to_agent(socket, &request).await?;
    if json {
        return Ok(print_json(&status)?);
    }
    if args.url.is_some() {
        println!("The server has accepted a test message");
    }
    match status.server.zip(status.format) {
        Some((server, NotificationFormat::Ntfy)) => println!("Problems are sent to ntfy at {server}"),
        Some((server, NotificationFormat::Json)) => println!("Problems are sent as JSON to {server}"),
        None => println!("Notifications are off"),
    }
    if let Some(server) = status.heartbeat_server {
        println!("A heartbeat is sent to {server} every minute");
    }
    status.failures.iter().for_each(|failure| println!("problem: {failure}"));
    Ok(())
}

pub async fn mute(id: Option<String>, socket: &Path, json: bool) -> Result<()> {
    print_muted_ids(&post_to_agent(socket, &id.map_or(MuteRequest::List, MuteRequest::Mute)).await?, json)
}

pub async fn unmute(id: String, socket: &Path, json: bool) -> Result<()> {
    print_muted_ids(&post_to_agent(socket, &MuteRequest::Unmute(id)).await?, json)
}

fn print_muted_ids(ids: &[String], json: bool) -> Result<()> {
    if json {
        print_json(&ids)?;
    } else if ids.is_empty() {
        println!("No problem is muted");
    } else {
        println!(
            "These problems are not sent until you type `kube-config unmute ID`, or until they get worse:"
        );
        ids.iter().for_each(|id| println!("  {}", id.escape_debug()));
    }
    Ok(())
}

fn read_url(argument: &str) -> Result<String> {
    if argument != "-" {
        return Ok(argument.to_owned());
    }
    if io::stdin().is_terminal() {
        eprint!("URL: ");
    }
    let mut line = String::new();
    io::stdin().read_line(&mut line).context("cannot read the URL from standard input")?;
    Ok(line.trim().to_owned())
}
