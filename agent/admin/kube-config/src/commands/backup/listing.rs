//! `kube-config auto-backup ls` and `objects`. With a recovery key, both also work on a new card.

use std::path::{Path, PathBuf};

use agent_socket::{AutoBackupRequest, BackupListQuery, BackupObjectQuery, BackupSnapshot};
use anyhow::{Context, Result, ensure};
use auto_backup::format_local_time;
use clap::Args;
use serde_json::json;
use sys::format_size;

use super::target::read_recovery_key;
use crate::agent_request::{fetch_from_agent, request_agent_info};
use crate::output::json::print_json;
use crate::output::table::align_columns;

pub(super) const UNEXPECTED_RESPONSE: &str = "the response of the leader lacks the result: try again";
pub(super) const STATE_NAME: &str = "(cluster state)";

#[derive(Debug, Args)]
pub(super) struct BackupSourceArgs {
    /// Read the backups of this recovery key, for example on a new card. - reads it from the standard input.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(super) struct BackupObjectArgs {
    /// Print only the objects of this kind, or one object, such as secret/database.
    #[arg(value_name = "KIND[/NAME]")]
    object: Option<String>,
    /// Print only the objects of this namespace.
    #[arg(short, long)]
    namespace: Option<String>,
    /// Use the last backup up to this day or time, or the backup with this ID.
    #[arg(long, value_name = "DAY")]
    at: Option<String>,
    #[command(flatten)]
    source: BackupSourceArgs,
}

pub(super) async fn print_objects(args: &BackupObjectArgs, socket: &Path, as_json: bool) -> Result<()> {
    let query = BackupObjectQuery {
        key: args.source.key.as_deref().map(read_recovery_key).transpose()?,
        at: args.at.clone(),
        namespace: args.namespace.clone(),
        object: args.object.clone(),
    };
    match fetch_from_agent(socket, &query).await? {
        text if as_json => print_json(&json!({"yaml": text}))?,
        text => print!("{text}"),
    }
    Ok(())
}

pub(super) async fn list_backups(args: &BackupSourceArgs, socket: &Path, as_json: bool) -> Result<()> {
    let snapshots = if let Some(path) = &args.key {
        fetch_from_agent(socket, &BackupListQuery { key: read_recovery_key(path)? }).await?
    } else {
        ensure!(
            request_agent_info(socket).await?.role.is_in_cluster(),
            "this node is in no cluster: pass the recovery key with --key FILE"
        );
        fetch_from_agent(socket, &AutoBackupRequest::List)
            .await?
            .into_snapshots()
            .context(UNEXPECTED_RESPONSE)?
    };
    match as_json {
        true => print_json(&json!({"snapshots": snapshots}))?,
        false => println!("{}", format_snapshots(snapshots).join("\n")),
    }
    Ok(())
}

fn format_snapshots(mut snapshots: Vec<BackupSnapshot>) -> Vec<String> {
    snapshots.sort_by(|a, b| (&a.kind, &a.name, &a.claim).cmp(&(&b.kind, &b.name, &b.claim)));
    let has_histories = snapshots.windows(2).any(|pair| pair[0].history() != pair[1].history());
    let rows = snapshots.iter().map(|snapshot| {
        let data = match snapshot.kind.as_str() {
            _ if snapshot.is_state() => STATE_NAME.to_owned(),
            "" => snapshot.claim.clone(),
            kind => format!("({kind} {})", snapshot.name),
        };
        [
            data,
            format_local_time(snapshot.time),
            snapshot.bytes.map(format_size).unwrap_or_default(),
            snapshot.id.clone(),
            if has_histories { snapshot.describe_history() } else { String::new() },
            if snapshot.losses.is_some() { "damaged".to_owned() } else { String::new() },
        ]
    });
    let header = ["DATA", "TIME", "SIZE", "ID", if has_histories { "HISTORY" } else { "" }, ""];
    align_columns([header.map(str::to_owned)].into_iter().chain(rows))
}

#[cfg(test)]
mod tests {
    use agent_socket::BackupLineage;

    use super::*;

    #[test]
    fn histories_are_shown_only_if_there_are_several() {
        let state = |history: &str| BackupSnapshot {
            id: "1a2b3c4d".into(),
            lineage: Some(BackupLineage { history: history.into(), ..Default::default() }),
            ..Default::default()
        };
        let last_column = |histories: [&str; 2]| -> Vec<String> {
            let lines = format_snapshots(histories.map(state).into());
            lines.iter().map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect()
        };
        assert_eq!(last_column(["real", "real"]), ["ID", "1a2b3c4d", "1a2b3c4d"]);
        assert_eq!(last_column(["real", "trial"]), ["HISTORY", "real", "trial"]);
    }
}
