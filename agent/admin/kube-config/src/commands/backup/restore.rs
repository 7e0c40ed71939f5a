//! `kube-config auto-backup restore`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use agent_socket::{
    AutoBackupRequest, AutoRestoreRequest, NamespacePlanQuery, NamespacePlanSummary, NamespaceRestoreRequest,
};
use anyhow::{Context, Result, ensure};
use auto_backup::format_local_time;
use clap::{ArgGroup, Args};

use super::target::read_recovery_key;
use crate::agent_request::{fetch_from_agent, post_to_agent, request_agent_info};
use crate::commands::cluster::access::with_kubeconfig_warning;
use crate::commands::install;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::print_json;
use crate::output::table::align_columns;

pub(super) const RESTORE_LOSS: &str = "The cluster returns to the backup, and its remaining nodes follow. Objects lose all changes since the backup.";

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("any_key").args(["key", "key_option"]),
    group = ArgGroup::new("parts").args(["namespace", "claims", "images", "home_ca"]).multiple(true),
)]
pub(super) struct AutoRestoreArgs {
    /// The file with the recovery key, or - for the standard input. Without further options, this restores a lost cluster.
    #[arg(required_unless_present_any = ["key_option", "parts"])]
    key: Option<PathBuf>,
    /// The same as KEY. A restore into a running cluster only reads the backups of the key, which can be from another cluster.
    #[arg(long = "key", value_name = "FILE")]
    key_option: Option<PathBuf>,
    /// Use the last backup up to this day or time, or the backup with this ID.
    #[arg(long, value_name = "DAY")]
    at: Option<String>,
    /// This node's address, if it has several.
    #[arg(long, conflicts_with = "parts")]
    address: Option<IpAddr>,
    /// Restore only this namespace of the running cluster, with its objects and volumes. The option can be repeated.
    #[arg(short, long)]
    namespace: Vec<String>,
    /// Fill this cluster's claims, and restore the generated Secrets of their namespaces. Other objects stay as they are.
    #[arg(long, requires = "any_key")]
    claims: bool,
    /// Add the pushed and loaded images that this cluster lacks.
    #[arg(long, requires = "any_key")]
    images: bool,
    /// Replace this cluster's home CA with the saved CA, which your devices already trust.
    #[arg(long, requires = "any_key")]
    home_ca: bool,
    /// Only show the plan.
    #[arg(long, requires = "parts")]
    dry_run: bool,
    /// Give empty volumes to the namespace's claims whose data is lost.
    #[arg(long, requires = "namespace", conflicts_with = "claims")]
    allow_empty: bool,
    /// Do not make the backup with which the restore of a namespace or of claims can be undone.
    #[arg(long, requires = "parts")]
    no_undo: bool,
}

pub(super) async fn run(
    args: &AutoRestoreArgs,
    socket: &Path,
    as_json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    let key = args.key.as_deref().or(args.key_option.as_deref()).map(read_recovery_key).transpose()?;
    let restarts_pods = args.claims || !args.namespace.is_empty();
    if !(restarts_pods || args.images || args.home_ca) {
        return restore_cluster(args, key.context("the recovery key is missing")?, socket, confirmation)
            .await;
    }
    // A new cluster has no backups of its own yet.
    let lacks_backups =
        key.is_some() && fetch_from_agent(socket, &AutoBackupRequest::Status).await?.into_status().is_none();
    let restore = NamespaceRestoreRequest {
        key,
        namespaces: args.namespace.clone(),
        fills_claims: args.claims,
        restores_images: args.images,
        restores_home_ca: args.home_ca,
        at: args.at.clone(),
        allows_empty_volumes: args.allow_empty,
        skips_undo_backup: args.no_undo || lacks_backups,
    };
    let query = NamespacePlanQuery { restore, is_dry_run: args.dry_run };
    let plan = fetch_from_agent(socket, &query).await?;
    if as_json && args.dry_run {
        return Ok(print_json(&plan)?);
    }
    print_plan(&plan);
    if plan.has_changes && !args.dry_run {
        let restart = match args.namespace.join(", ") {
            _ if !restarts_pods => String::new(),
            names if names.is_empty() => {
                "restarts all pods in the namespaces of these claims, and ".to_owned()
            }
            names => format!("restarts all pods of {names}, and "),
        };
        let undo = if query.restore.skips_undo_backup { " You cannot undo this." } else { "" };
        confirm_destruction(confirmation, &format!("This {restart}makes the changes of the plan.{undo}"))?;
        // Another backup may have been made while the user read the plan.
        let request = NamespaceRestoreRequest { at: Some(plan.backup_id), ..query.restore };
        with_kubeconfig_warning(socket, post_to_agent(socket, &request)).await?;
    }
    let skipped = Vec::from_iter(
        plan.steps.iter().filter(|step| step.action == "skip").map(|step| step.object.as_str()),
    );
    ensure!(
        !args.claims || args.dry_run || skipped.is_empty(),
        "these claims have data in the backup, and were not restored: {}. The plan says why. Keep the backups until you have all your data",
        skipped.join(", ")
    );
    Ok(())
}

async fn restore_cluster(
    args: &AutoRestoreArgs,
    key: String,
    socket: &Path,
    confirmation: Confirmation,
) -> Result<()> {
    install::require_memory_controller()?;
    confirm_cluster_restore(socket, confirmation).await?;
    let request = AutoRestoreRequest { key, at: args.at.clone(), address: args.address };
    Ok(with_kubeconfig_warning(socket, post_to_agent(socket, &request)).await?)
}

/// The agent restores only a cluster that no longer runs, so a script needs no `--yes`. A member of a cluster only adds
/// missing data.
pub(super) async fn confirm_cluster_restore(socket: &Path, confirmation: Confirmation) -> Result<()> {
    if confirmation == Confirmation::Ask && !request_agent_info(socket).await?.role.is_in_cluster() {
        confirm_destruction(confirmation, RESTORE_LOSS)?;
    }
    Ok(())
}

fn print_plan(plan: &NamespacePlanSummary) {
    let backup = format!("the backup {} of {}", plan.backup_id, format_local_time(plan.backup_time));
    match plan.has_changes {
        true => println!("The plan restores from {backup}:"),
        false if plan.steps.iter().any(|step| step.action == "skip") => {
            println!("The plan changes nothing, and uses {backup}:")
        }
        false => println!("There is nothing to restore from {backup}. --at selects another backup"),
    }
    let rows = plan.steps.iter().map(|step| [&step.action, &step.object, &step.note].map(String::clone));
    align_columns(rows).iter().for_each(|line| println!("  {line}"));
}
