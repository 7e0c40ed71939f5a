//! `kube-config auto-backup`.

use std::path::{Path, PathBuf};

use agent_socket::{
    AutoBackupChanges, AutoBackupRequest, AutoBackupStatus, BackupRetention, CommandErrorCode,
};
use anyhow::{Context, Result};
use auto_backup::format_local_time;
use clap::{Args, Subcommand};
use jiff::tz::TimeZone;
use serde_json::json;

use super::disks::print_connected_disks;
use super::listing::{
    BackupObjectArgs, BackupSourceArgs, STATE_NAME, UNEXPECTED_RESPONSE, list_backups, print_objects,
};
use super::restore::{self, AutoRestoreArgs};
use super::ssh_hint::describe_key_authorization;
use super::target::{describe_target, read_recovery_key};
use crate::agent_request::fetch_from_agent;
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
    /// Check the repository now, repair damage, test a restore, and delete the backups that are no longer kept.
    Check,
    /// List the backups.
    Ls(BackupSourceArgs),
    /// Print the objects of a backup as YAML, including Secrets.
    Objects(BackupObjectArgs),
    /// Print the recovery key.
    Key,
    /// Bring back a lost cluster with all its volumes on this node, return namespaces to an earlier day, or take over the data of another cluster.
    Restore(AutoRestoreArgs),
}

#[derive(Debug, Args)]
struct EnableArgs {
    /// A disk or a mounted directory of this node, nfs://HOST/DIRECTORY, smb://[USER@]HOST/SHARE/DIRECTORY, sftp:USER@HOST:DIRECTORY, s3:https://HOST/BUCKET or rest:https://[USER@]HOST/.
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
    /// on or off: whether to save the images of the cluster's registry and of `kube-config load` (on for new backups).
    #[arg(long, value_name = "SWITCH", value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    images: Option<bool>,
}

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
                println!("Nightly backups are off. `kube-config auto-backup enable TARGET` turns them on");
                print_connected_disks();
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
            println!("{}", describe_finished_backup(socket).await?);
        }
        Some(AutoBackupSubcommand::Check) => {
            fetch_from_agent(socket, &AutoBackupRequest::Check).await?;
            println!("The repository has passed the check");
        }
        Some(AutoBackupSubcommand::Ls(args)) => list_backups(args, socket, as_json).await?,
        Some(AutoBackupSubcommand::Objects(args)) => print_objects(args, socket, as_json).await?,
        Some(AutoBackupSubcommand::Key) => {
            let response = fetch_from_agent(socket, &AutoBackupRequest::Key).await?;
            print_key(&response.into_recovery_key().context(UNEXPECTED_RESPONSE)?, as_json)?
        }
        Some(AutoBackupSubcommand::Restore(args)) => {
            restore::run(args, socket, as_json, confirmation).await?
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
    if confirmation == Confirmation::Given {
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
    if !has_target
        && fetch_from_agent(socket, &AutoBackupRequest::Status)
            .await
            .is_ok_and(|status| status.into_status().is_none())
    {
        print_connected_disks();
    }
    let time_zone = TimeZone::system().iana_name().unwrap_or("UTC").to_owned();
    let changes = AutoBackupChanges {
        key,
        time: args.at.clone(),
        time_zone,
        keep_daily,
        keep_weekly,
        keep_monthly,
        images: args.images,
    };
    let response = fetch_from_agent(socket, &AutoBackupRequest::Enable(changes)).await.map_err(|error| {
        match args.target.as_ref().filter(|_| error.code() == Some(CommandErrorCode::SshKeyRefused)) {
            Some(target) => anyhow::anyhow!(describe_key_authorization(target)),
            None => anyhow::Error::new(error).context("nothing was changed"),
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
    let status = status.context(UNEXPECTED_RESPONSE)?;
    eprintln!("{}", describe_settings(&status));
    anyhow::ensure!(
        args.images.is_none() || status.images == args.images,
        "the leader's version does not know --images: upgrade all nodes, and repeat the command"
    );
    if has_target {
        eprintln!("The first backup begins now, and continues if you press Ctrl+C");
        fetch_from_agent(socket, &AutoBackupRequest::Run)
            .await
            .context("backups are on, but the first one has failed")?;
        eprintln!("{}", describe_finished_backup(socket).await?);
    }
    Ok(())
}

async fn describe_finished_backup(socket: &Path) -> Result<&'static str> {
    let status = fetch_from_agent(socket, &AutoBackupRequest::Status).await?.into_status();
    Ok(match status.context(UNEXPECTED_RESPONSE)?.unsaved.is_empty() {
        true => "The backup is complete",
        false => "The backup has the state and the claims, but lacks the data in the warnings above",
    })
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

fn format_status(status: &AutoBackupStatus) -> Vec<String> {
    let format_time = |time: Option<i64>| time.map_or_else(|| "none yet".to_owned(), format_local_time);
    let mut lines =
        vec![describe_settings(status), format!("Last check: {}", format_time(status.checked_at))];
    lines.push(format!("Last test restore: {}", format_time(status.restore_proved_at)));
    lines.extend(
        status
            .is_append_only
            .then(|| "The server allows no deletion, so it has to delete old backups itself".to_owned()),
    );
    lines.extend(status.is_running.then(|| "A backup, a check or a restore is running".to_owned()));
    let claims = status.claims.iter().map(|claim| match &claim.exclusion {
        Some(reason) => [claim.claim.clone(), format!("left out: {reason}")],
        None => [claim.claim.clone(), format_time(claim.saved_at)],
    });
    let first_rows = [["", ""], ["DATA", "LAST BACKUP"], [STATE_NAME, &format_time(status.state_saved_at)]]
        .map(|row| row.map(str::to_owned));
    lines.extend(align_columns(first_rows.into_iter().chain(claims)));
    lines.extend(status.unsaved.iter().map(|data| format!("\nnot saved: {data}")));
    lines.extend(status.problems.iter().map(|problem| format!("\nproblem: {problem}")));
    lines
}
