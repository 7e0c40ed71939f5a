//! `kube-config upgrade --window`: sets or shows the weekly window for automatic updates.

use std::path::Path;

use agent_socket::ProgressReporter;
use anyhow::{Context, Result, ensure};
use api_client::ApiClient;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use update_bundle::TrustedKeys;
use upgrade::window::{
    UpdateWindowRecord, UpdateWindowSettings, WeeklyWindow, change_window, find_node_updates,
};

use super::UpgradeArgs;
use crate::agent_request::connect_as_administrator;
use crate::host::agent_settings::AgentSettings;
use crate::output::json::print_json;

const TIME_FORMAT: &str = "%Y-%m-%d %H:%M %Z";

pub(super) async fn run(args: &UpgradeArgs, when: Option<&str>, socket: &Path, json: bool) -> Result<()> {
    let client = connect_as_administrator(socket).await?;
    let cluster_zone = cluster_settings::read_settings(&client)
        .await
        .context("cannot read the cluster's settings")?
        .time_zone;
    let node_zone = TimeZone::system();
    let parse = |text| WeeklyWindow::parse(text, cluster_zone.as_deref().or(node_zone.iana_name()));
    let window = when.filter(|text| *text != "off").map(parse).transpose()?;
    ensure!(
        window.is_some() || args.index.is_none(),
        "--index needs the time of a window, such as 'sun 03:00'"
    );
    let mut record = UpdateWindowRecord::read(&client).await?;
    if let Some(window) = window {
        let stored_index = record.settings.as_ref().and_then(|settings| settings.index.clone());
        let index = args.index.clone().or(stored_index).or(AgentSettings::load(Path::new("/"))?.update_index);
        let location = index.clone().map_or_else(|| args.index_location(Path::new("/")), Ok);
        record.change_settings(Some(UpdateWindowSettings { window, index }))?;
        check_releases(args, location, &client).await.context("the window was not changed")?;
        record = change_window(&client, record.settings).await?;
        println!(
            "Each update begins with a backup. Without nightly backups, only the cluster's state is copied, and volumes are not \
             backed up."
        );
    } else if when.is_some() {
        record = change_window(&client, None).await?;
    }
    if json && when.is_none() {
        return Ok(print_json(&record)?);
    }
    print_record(&record, Timestamp::now());
    Ok(())
}

pub(super) async fn agree_to_notices(version: &str, socket: &Path) -> Result<()> {
    let client = connect_as_administrator(socket).await?;
    let mut record = UpdateWindowRecord::read(&client).await?;
    record.agree_to_notices(version)?;
    record.write(&client).await?;
    println!("The notice of version {version} no longer holds updates back.");
    print_record(&record, Timestamp::now());
    Ok(())
}

/// Does the lookup of the leader now, so that a wrong address or a missing key does not surprise the owner a week later.
async fn check_releases(args: &UpgradeArgs, index: Result<String>, client: &ApiClient) -> Result<()> {
    let nodes = upgrade::list_nodes(client).await?;
    let other_nodes = nodes.iter().filter(|node| upgrade::card_version(node).is_none());
    let other_nodes: Vec<&str> = other_nodes.filter_map(|node| node.metadata.name.as_deref()).collect();
    ensure!(
        other_nodes.len() < nodes.len(),
        "no node has a Bramble card; upgrade the package of each node instead"
    );
    let keys =
        TrustedKeys::load_directory(&args.keys).context("this node needs the public key of the updates")?;
    find_node_updates(&nodes, index?, &keys, &ProgressReporter::new(|line| println!("{line}"))).await?;
    if !other_nodes.is_empty() {
        println!("These nodes have no Bramble card, and are not updated: {}", other_nodes.join(", "));
    }
    Ok(())
}

fn print_record(record: &UpdateWindowRecord, now: Timestamp) {
    let window = record.settings.as_ref().map(|settings| &settings.window);
    println!("window: {}", window.map_or_else(|| "off".to_owned(), ToString::to_string));
    if let Some(index) = record.settings.as_ref().and_then(|settings| settings.index.as_ref()) {
        println!("index: {}", url_credentials::hide_credentials(index));
    }
    if let Some(update) = &record.state.running {
        match &update.current_node {
            _ if update.fall_back_cause.is_some() => {
                println!("running: the nodes return to their previous systems")
            }
            Some(node) => println!("running: the update has reached {node}"),
            None => println!("running: the backup is complete"),
        }
    } else if record.unused_window(now).is_some() {
        println!("next: the window is open now");
    } else if let Some(start) = window.and_then(|window| window.next_start(now)) {
        println!("next: {}", start.strftime(TIME_FORMAT));
    }
    let Some(result) = &record.state.last_result else { return };
    let time = window
        .map_or_else(|| result.time.to_zoned(TimeZone::system()), |window| window.local_time(result.time));
    println!("result of {}: {}", time.strftime(TIME_FORMAT), result.message);
    if let Some(version) = result.notices.last() {
        let command = problem_kinds::RemedyCommand::new("kube-config upgrade --agree").arg(version);
        println!("{}\nTo let the update run: {command}", result.detail);
    } else if !result.detail.is_empty() {
        println!("cause: {}", result.detail);
    }
}
