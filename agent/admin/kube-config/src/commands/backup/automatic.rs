//! `kube-config auto-backup`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use agent_socket::{
    AutoBackupChanges, AutoBackupRequest, AutoBackupStatus, AutoRestoreRequest, BackupRetention,
    BackupSnapshot, CommandErrorCode,
};
use anyhow::{Context, Result};
use auto_backup::format_local_time;
use clap::{Args, Subcommand};
use jiff::tz::TimeZone;
use serde_json::json;
use sys::format_size;

use super::target::{SSH_KEY_PATH, describe_target, read_recovery_key};
use crate::agent_request::{fetch_from_agent, post_to_agent};
use crate::commands::install;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::json::print_json;
use crate::output::table::align_columns;

#[derive(Debug, Args)]
pub(crate) struct AutoBackupArgs {
    #[command(subcommand)]
    command: Option<AutoBackupSubcommand>,
}

#[derive(Debug, Subcommand)]
enum AutoBackupSubcommand {
    /// Turn on nightly backups, print their recovery key and make the first backup. Without a target, change the settings.
    Enable(EnableArgs),
    /// Turn off nightly backups. Existing backups stay.
    Disable,
    /// Make a backup now.
    Run,
    /// Check the repository and a part of its data now, and delete the backups that are no longer kept.
    Check,
    /// List the backups.
    Ls,
    /// Print the recovery key.
    Key,
    /// Bring back a lost cluster with all its volumes on this node.
    Restore {
        /// The file with the recovery key, or - for the standard input.
        key: PathBuf,
        /// Use the last backup up to this day or time, or the backup with this ID.
        #[arg(long, value_name = "DAY")]
        at: Option<String>,
        /// This node's address, if it has several.
        #[arg(long)]
        address: Option<IpAddr>,
    },
}

#[derive(Debug, Args)]
struct EnableArgs {
    /// A partition or a mounted directory of this node, sftp:USER@HOST:DIRECTORY, s3:https://HOST/BUCKET or rest:https://[USER@]HOST/.
    target: Option<String>,
    /// Continue the backups of this recovery key. - reads it from the standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "target")]
    key: Option<PathBuf>,
    /// The time of the backups, in the time zone of the cluster or else of this node (02:00).
    #[arg(long, value_name = "HH:MM")]
    at: Option<String>,
    /// Keep one backup for each of the last COUNT days (7).
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    keep_daily: Option<u16>,
    /// Keep one backup for each of the last COUNT weeks (4).
    #[arg(long, value_name = "COUNT")]
    keep_weekly: Option<u16>,
    /// Keep one backup for each of the last COUNT months (6).
    #[arg(long, value_name = "COUNT")]
    keep_monthly: Option<u16>,
}

const UNEXPECTED_RESPONSE: &str = "the response of the leader lacks the result: try again";

pub(super) const RESTORE_LOSS: &str = "The cluster returns to the backup, and its remaining nodes follow. Objects lose all changes since the backup.";

/// Returns a hint if the word after `kube-config backup` was probably meant for `auto-backup`.
pub(crate) fn suggest_for_verb(word: &str) -> Option<String> {
    let verb = match word {
        "on" => "enable",
        "now" => "run",
        "show" => "status",
        "help" | "list" | "off" | "status" => word,
        _ if AutoBackupSubcommand::has_subcommand(word) => word,
        _ => return None,
    };
    Some(format!("For nightly backups, type `kube-config auto-backup {verb}`."))
}

pub(crate) async fn run(
    args: &AutoBackupArgs,
    socket: &Path,
    as_json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    match &args.command {
        None => match fetch_from_agent(socket, &AutoBackupRequest::Status).await?.into_status() {
            status if as_json => print_json(&json!({"backups": status}))?,
            Some(status) => println!("{}", format_status(&status).join("\n")),
            None => {
                println!("Nightly backups are off. `kube-config auto-backup enable TARGET` turns them on")
            }
        },
        Some(AutoBackupSubcommand::Enable(args)) => {
            confirm_change(socket, confirmation, |status| describe_enable_loss(args, status)).await?;
            enable(args, socket, as_json).await?;
        }
        Some(AutoBackupSubcommand::Disable) => {
            confirm_change(socket, confirmation, |status| {
                Some(format!(
                    "This ends the backups to {}, and deletes the cluster's copy of their recovery key.",
                    status.target
                ))
            })
            .await?;
            match fetch_from_agent(socket, &AutoBackupRequest::Disable).await?.into_recovery_key() {
                Some(key) => {
                    eprintln!(
                        "Nightly backups are off. The existing backups stay, and only this key opens them:\n"
                    );
                    print_key(&key, as_json)?;
                }
                None => println!("Nightly backups are off"),
            }
        }
        Some(AutoBackupSubcommand::Run) => {
            fetch_from_agent(socket, &AutoBackupRequest::Run).await?;
            println!("The backup is complete");
        }
        Some(AutoBackupSubcommand::Check) => {
            fetch_from_agent(socket, &AutoBackupRequest::Check).await?;
            println!("The check has found no damage, and has deleted the backups that are no longer kept");
        }
        Some(AutoBackupSubcommand::Ls) => {
            match fetch_from_agent(socket, &AutoBackupRequest::List)
                .await?
                .into_snapshots()
                .context(UNEXPECTED_RESPONSE)?
            {
                snapshots if as_json => print_json(&json!({"snapshots": snapshots}))?,
                snapshots => println!("{}", format_snapshots(snapshots).join("\n")),
            }
        }
        Some(AutoBackupSubcommand::Key) => {
            let response = fetch_from_agent(socket, &AutoBackupRequest::Key).await?;
            print_key(&response.into_recovery_key().context(UNEXPECTED_RESPONSE)?, as_json)?
        }
        Some(AutoBackupSubcommand::Restore { key, at, address }) => {
            install::require_memory_controller()?;
            let request =
                AutoRestoreRequest { key: read_recovery_key(key)?, at: at.clone(), address: *address };
            confirm_destruction(confirmation, RESTORE_LOSS)?;
            post_to_agent(socket, &request).await?;
        }
    }
    Ok(())
}

/// Asks if backups are on and `describe_loss` returns a text.
async fn confirm_change(
    socket: &Path,
    confirmation: Confirmation,
    describe_loss: impl FnOnce(&AutoBackupStatus) -> Option<String>,
) -> Result<()> {
    if confirmation != Confirmation::Ask {
        return Ok(());
    }
    let loss = match fetch_from_agent(socket, &AutoBackupRequest::Status).await {
        Ok(response) => response.into_status().as_ref().and_then(describe_loss),
        // The command may be the repair of damaged settings.
        Err(error) if error.code() == Some(CommandErrorCode::Other) => {
            Some(format!("This replaces the present settings of the backups, which cannot be read: {error}"))
        }
        Err(error) => return Err(error.into()),
    };
    loss.map_or(Ok(()), |loss| confirm_destruction(confirmation, &loss))
}

fn describe_enable_loss(args: &EnableArgs, status: &AutoBackupStatus) -> Option<String> {
    let mut losses = Vec::new();
    if args.target.is_some() || args.key.is_some() {
        losses.push(format!(
            "This replaces the target {} and its recovery key, which `kube-config auto-backup key` prints.",
            status.target
        ));
    }
    for (period, count, new_count) in [
        ("daily", status.retention.daily, args.keep_daily),
        ("weekly", status.retention.weekly, args.keep_weekly),
        ("monthly", status.retention.monthly, args.keep_monthly),
    ] {
        if let Some(new_count) = new_count.filter(|new_count| *new_count < count) {
            losses.push(format!(
                "This keeps {new_count} instead of {count} {period} backups. Older backups are deleted."
            ));
        }
    }
    (!losses.is_empty()).then(|| losses.join("\n"))
}

fn print_key(key: &str, as_json: bool) -> Result<()> {
    if as_json {
        print_json(&json!({"recoveryKey": key}))?;
    } else {
        println!("{key}");
    }
    Ok(())
}

async fn enable(args: &EnableArgs, socket: &Path, as_json: bool) -> Result<()> {
    let key = match &args.target {
        Some(target) => Some(describe_target(target).await?.to_text()),
        None => args.key.as_deref().map(read_recovery_key).transpose()?,
    };
    let (has_target, &EnableArgs { keep_daily, keep_weekly, keep_monthly, .. }) = (key.is_some(), args);
    let time_zone = TimeZone::system().iana_name().unwrap_or("UTC").to_owned();
    let changes =
        AutoBackupChanges { key, time: args.at.clone(), time_zone, keep_daily, keep_weekly, keep_monthly };
    let response = fetch_from_agent(socket, &AutoBackupRequest::Enable(changes)).await.map_err(|error| {
        match args.target.is_some() && error.code() == Some(CommandErrorCode::SshKeyRefused) {
            true => anyhow::anyhow!(
                "the server does not accept this node's key. Type `ssh-copy-id -i {SSH_KEY_PATH} USER@HOST`, or enter \
                 {SSH_KEY_PATH}.pub in the settings of your NAS. Then repeat this command"
            ),
            false => anyhow::Error::new(error).context("nothing was changed"),
        }
    })?;
    if has_target {
        eprintln!(
            "Store these lines outside of the cluster, for example in your password manager. They are all that a restore \
             needs, and nothing can be restored without them:\n"
        );
        print_key(&response.into_recovery_key().context(UNEXPECTED_RESPONSE)?, as_json)?;
    }
    let status = fetch_from_agent(socket, &AutoBackupRequest::Status).await?.into_status();
    eprintln!("{}", describe_settings(&status.context(UNEXPECTED_RESPONSE)?));
    if has_target {
        eprintln!("The first backup begins now, and continues if you press Ctrl+C");
        fetch_from_agent(socket, &AutoBackupRequest::Run)
            .await
            .context("backups are on, but the first one has failed")?;
        eprintln!("The backup is complete");
    }
    Ok(())
}

fn describe_settings(status: &AutoBackupStatus) -> String {
    let AutoBackupStatus {
        target,
        time,
        time_zone,
        retention: BackupRetention { daily, weekly, monthly },
        ..
    } = status;
    format!(
        "Backups go to {target}, every day at {time} ({time_zone})\n\
         {daily} daily, {weekly} weekly and {monthly} monthly backups are kept"
    )
}

const STATE_NAME: &str = "(cluster state)";

fn format_status(status: &AutoBackupStatus) -> Vec<String> {
    let format_time = |time: Option<i64>| time.map_or_else(|| "none yet".to_owned(), format_local_time);
    let mut lines =
        vec![describe_settings(status), format!("Last check: {}", format_time(status.checked_at))];
    lines.extend(status.is_running.then(|| "A backup, a check or a restore is running".to_owned()));
    let claims = status.claims.iter().map(|claim| match &claim.exclusion {
        Some(reason) => [claim.claim.clone(), format!("left out: {reason}")],
        None => [claim.claim.clone(), format_time(claim.saved_at)],
    });
    let first_rows = [["", ""], ["DATA", "LAST BACKUP"], [STATE_NAME, &format_time(status.state_saved_at)]]
        .map(|row| row.map(str::to_owned));
    lines.extend(align_columns(first_rows.into_iter().chain(claims)));
    lines.extend(status.problems.iter().map(|problem| format!("\nproblem: {problem}")));
    lines
}

fn format_snapshots(mut snapshots: Vec<BackupSnapshot>) -> Vec<String> {
    snapshots.sort_by(|a, b| a.claim.cmp(&b.claim));
    let rows = snapshots.into_iter().map(|BackupSnapshot { id, time, claim, bytes, .. }| {
        let data = if claim.is_empty() { STATE_NAME.to_owned() } else { claim };
        [data, format_local_time(time), bytes.map(format_size).unwrap_or_default(), id]
    });
    align_columns([["DATA", "TIME", "SIZE", "ID"].map(str::to_owned)].into_iter().chain(rows))
}
