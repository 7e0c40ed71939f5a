//! `kube-config auto-backup restore`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use agent_socket::{AutoRestoreRequest, NamespacePlanQuery, NamespacePlanSummary, NamespaceRestoreRequest};
use anyhow::{Context, Result};
use auto_backup::format_local_time;
use clap::Args;

use super::target::read_recovery_key;
use crate::agent_request::{fetch_from_agent, post_to_agent};
use crate::commands::install;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::print_json;
use crate::output::table::align_columns;

pub(super) const RESTORE_LOSS: &str = "The cluster returns to the backup, and its remaining nodes follow. Objects lose all changes since the backup.";

#[derive(Debug, Args)]
pub(super) struct AutoRestoreArgs {
    /// For a lost cluster: the file with the recovery key, or - for the standard input.
    #[arg(required_unless_present = "namespace", conflicts_with_all = ["namespace", "dry_run", "allow_empty", "no_undo"])]
    key: Option<PathBuf>,
    /// Use the last backup up to this day or time, or the backup with this ID.
    #[arg(long, value_name = "DAY")]
    at: Option<String>,
    /// This node's address, if it has several.
    #[arg(long, conflicts_with = "namespace")]
    address: Option<IpAddr>,
    /// Restore only this namespace of the running cluster, with its objects and volumes. No key is needed.
    #[arg(short, long)]
    namespace: Option<String>,
    /// Only show the plan for the namespace.
    #[arg(long)]
    dry_run: bool,
    /// Give empty volumes to the namespace's claims whose data is lost.
    #[arg(long)]
    allow_empty: bool,
    /// Do not make the backup with which the restore of the namespace can be undone.
    #[arg(long)]
    no_undo: bool,
}

pub(super) async fn run(
    args: &AutoRestoreArgs,
    socket: &Path,
    as_json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    let Some(namespace) = &args.namespace else { return restore_cluster(args, socket, confirmation).await };
    let restore = NamespaceRestoreRequest {
        namespace: namespace.clone(),
        at: args.at.clone(),
        allows_empty_volumes: args.allow_empty,
        skips_undo_backup: args.no_undo,
    };
    let query = NamespacePlanQuery { restore, is_dry_run: args.dry_run };
    let plan = fetch_from_agent(socket, &query).await?;
    if as_json && args.dry_run {
        return Ok(print_json(&plan)?);
    }
    print_plan(namespace, &plan);
    if plan.has_changes && !args.dry_run {
        let undo = if args.no_undo { " You cannot undo this." } else { "" };
        confirm_destruction(
            confirmation,
            &format!("This restarts all pods of {namespace}, and makes the changes of the plan.{undo}"),
        )?;
        // Another backup may have been made while the user read the plan.
        post_to_agent(socket, &NamespaceRestoreRequest { at: Some(plan.backup_id), ..query.restore }).await?;
    }
    Ok(())
}

async fn restore_cluster(args: &AutoRestoreArgs, socket: &Path, confirmation: Confirmation) -> Result<()> {
    install::require_memory_controller()?;
    let key = read_recovery_key(args.key.as_deref().context("the recovery key is missing")?)?;
    // The agent restores only a cluster that no longer runs, so a script needs no `--yes`.
    if confirmation == Confirmation::Ask {
        confirm_destruction(confirmation, RESTORE_LOSS)?;
    }
    Ok(post_to_agent(socket, &AutoRestoreRequest { key, at: args.at.clone(), address: args.address }).await?)
}

fn print_plan(namespace: &str, plan: &NamespacePlanSummary) {
    let backup = format!("the backup {} of {}", plan.backup_id, format_local_time(plan.backup_time));
    match plan.has_changes {
        true => println!("The plan returns the namespace {namespace} to {backup}:"),
        false => println!(
            "There is nothing to restore in the namespace {namespace} from {backup}. --at selects another backup"
        ),
    }
    let rows = plan.steps.iter().map(|step| [&step.action, &step.object, &step.note].map(String::clone));
    align_columns(rows).iter().for_each(|line| println!("  {line}"));
}
