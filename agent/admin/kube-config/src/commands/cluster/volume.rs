//! `kube-config volume`: lists, verifies, moves, recovers, restores, undeletes and exports the volumes of the class `local-path`.

mod deleted;
mod own_data;

use std::path::{Path, PathBuf};

use agent_socket::{
    AutoBackupRequest, AutoBackupResponse, ClaimName, VolumeCopySummary, VolumeList, VolumeQuery,
    VolumeRequest, VolumeRestoreRequest, VolumeSummary,
};
use anyhow::Result;
use api_client::ResourceApi;
use clap::Subcommand;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use resources::values::time::format_human_duration;
use sys::format_size;

use crate::agent_request::{connect_as_administrator, fetch_from_agent, post_to_agent};
use crate::commands::backup::target::read_recovery_key;
use crate::commands::cluster::info::request_problems;
use crate::output::confirmation::{Confirmation, confirm_destruction, confirm_overwrite};
use crate::output::json::print_json;
use crate::output::problems::format_problem;
use crate::output::progress_printer::format_progress;
use crate::output::table::align_columns;

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeSubcommand {
    /// List the local volumes of all nodes, with their usage and copies, and the deleted volumes.
    Ls,
    /// Move a volume to another node, with its pods and their other volumes. The pods stop while the last changes are copied.
    Move {
        /// NAMESPACE/NAME, or the name of a claim in the namespace default.
        #[arg(value_parser = parse_claim)]
        claim: ClaimName,
        /// The name of the new node.
        node: String,
    },
    /// Cancel a move or a recovery, unless the volume already belongs to its new node.
    Cancel {
        /// NAMESPACE/NAME, or the name of a claim in the namespace default.
        #[arg(value_parser = parse_claim)]
        claim: ClaimName,
    },
    /// Continue with the newest copy of a volume whose node is lost.
    Recover {
        /// NAMESPACE/NAME, or the name of a claim in the namespace default.
        #[arg(value_parser = parse_claim)]
        claim: ClaimName,
        /// Continue with the data on this node, even if other data is newer. NODE/copy and NODE/directory choose if it has both.
        #[arg(long, value_name = "NODE")]
        from: Option<String>,
        /// Continue with the copy of this claim or volume, which is gone.
        #[arg(long, value_name = "FORMER")]
        copy_of: Option<String>,
        /// Use --copy-of although the claim already has data. Its present files are put aside.
        #[arg(long, requires = "copy_of")]
        force: bool,
    },
    /// Return a claim to a nightly backup. Its pods restart, and its present files are put aside.
    Restore {
        /// NAMESPACE/NAME, or the name of a claim in the namespace default.
        #[arg(value_parser = parse_claim)]
        claim: ClaimName,
        /// Use the last backup up to this day or time, or the backup with this ID.
        #[arg(long, value_name = "DAY")]
        at: Option<String>,
        /// The node that gets the volume. By default the volume's node, or the node with the other claims of its pods.
        #[arg(long)]
        node: Option<String>,
        /// Restore only this file or directory, relative to the volume. The pods restart only if the path exists.
        #[arg(long, conflicts_with = "node")]
        path: Option<String>,
        /// Erase the files that differ from the backup, if the disk has no room to keep them.
        #[arg(long, conflicts_with_all = ["node", "path"])]
        overwrite: bool,
        /// Read the backups of this recovery key, which can be from another cluster. - reads it from the standard input.
        #[arg(long, value_name = "FILE")]
        key: Option<PathBuf>,
    },
    /// Give a claim the data of its deleted volume. The claim need not exist yet. Its present files are put aside.
    Undelete {
        /// NAMESPACE/NAME, or the name of a claim in the namespace default.
        #[arg(value_parser = parse_claim)]
        claim: ClaimName,
        /// Use the data of this deleted claim or volume, or one of the choices that the command has listed.
        #[arg(long, value_name = "DELETED")]
        from: Option<String>,
    },
    /// Erase a deleted volume and its copy now, instead of after seven days.
    Erase {
        /// The deleted claim, or the name of its volume.
        deleted: String,
    },
    /// Write the files of a copy on this node as a tar archive. This needs neither a cluster nor the agent.
    Export {
        /// A claim, the name of its volume, or the path of a copy, which begins with / or a dot.
        copy: String,
        /// The file to write, or - for the standard output.
        file: PathBuf,
    },
    /// Read back the copy of a volume, or all copies, and repair damaged files.
    Verify {
        /// NAMESPACE/NAME, or the name of a claim in the namespace default.
        #[arg(value_parser = parse_claim)]
        claim: Option<ClaimName>,
    },
}

fn parse_claim(text: &str) -> Result<ClaimName, &'static str> {
    let (namespace, name) = text.split_once('/').unwrap_or(("default", text));
    let is_name = |part: &str| {
        part.starts_with(char::is_alphanumeric)
            && part.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.'))
    };
    let claim = ClaimName { namespace: namespace.to_owned(), name: name.to_owned() };
    (is_name(namespace) && is_name(name)).then_some(claim).ok_or("expected NAMESPACE/NAME or NAME")
}

/// Describes the commands that can take the present data away from a running application.
fn describe_loss(command: &VolumeSubcommand) -> Option<String> {
    let (claim, source) = match command {
        VolumeSubcommand::Restore { claim, path: Some(path), .. } => {
            return Some(format!(
                "{claim} will get {path:?} from its backup. If that path exists now, the claim's pods restart, and the \
                 replaced files stay on their node until you delete them."
            ));
        }
        VolumeSubcommand::Restore { claim, overwrite: true, .. } => {
            return Some(format!(
                "{claim} will continue with its backup. Files that were added or changed since then can be erased \
                 permanently. To save them first, type `kube-config auto-backup run`."
            ));
        }
        VolumeSubcommand::Restore { claim, .. } => (claim, "its backup".to_owned()),
        VolumeSubcommand::Undelete { claim, .. } => (claim, "the deleted volume and its Secrets".to_owned()),
        VolumeSubcommand::Recover { claim, copy_of: Some(former), force: true, .. } => {
            (claim, format!("the copy of {former}"))
        }
        VolumeSubcommand::Recover { claim, copy_of: None, from: Some(from), .. } => {
            (claim, format!("the data on {from}"))
        }
        VolumeSubcommand::Recover { claim, copy_of: None, from: None, .. } => {
            return Some(format!(
                "{claim} will continue with its newest copy. What was written after that copy will be missing."
            ));
        }
        _ => return None,
    };
    Some(format!(
        "{claim} will continue with {source}. If the claim has other files now, its pods restart without them, and those \
         files stay on their node until you delete them."
    ))
}

/// Returns `None` for other commands than a recovery from the newest copy.
async fn describe_copy_age(command: &VolumeSubcommand, socket: &Path) -> Option<String> {
    let VolumeSubcommand::Recover { claim, copy_of: None, from: None, .. } = command else { return None };
    let list: VolumeList = post_to_agent(socket, &VolumeQuery::List).await.ok()?;
    let copy = list.volumes.into_iter().find(|volume| volume.claim == *claim)?.copy?;
    let status = fetch_from_agent(socket, &AutoBackupRequest::Status).await.ok();
    let backups =
        status.and_then(AutoBackupResponse::into_status).into_iter().flat_map(|status| status.claims);
    let saved_at =
        backups.filter(|backup| backup.claim == claim.to_string()).find_map(|backup| backup.saved_at);
    let backup_age = saved_at.map(|time| (sys::unix_now() - time).max(0));
    Some(format_ages(claim, &copy.node, copy.age_seconds?.cast_signed(), backup_age))
}

/// The ages are in seconds.
fn format_ages(claim: &ClaimName, node: &str, copy_age: i64, backup_age: Option<i64>) -> String {
    let copy = format!(" The copy on {node} is {} old.", format_human_duration(copy_age));
    match backup_age.filter(|age| *age < copy_age).map(format_human_duration) {
        Some(age) => format!(
            "{copy} The last backup is only {age} old. To continue with it, type `kube-config volume restore {claim}`."
        ),
        None => copy,
    }
}

/// A claim without a volume has no data that the command could replace.
async fn is_claim_without_volume(command: &VolumeSubcommand, socket: &Path) -> Result<bool> {
    let (VolumeSubcommand::Undelete { claim, .. } | VolumeSubcommand::Restore { claim, .. }) = command else {
        return Ok(false);
    };
    let api = ResourceApi::<PersistentVolumeClaim>::namespaced(
        connect_as_administrator(socket).await?,
        &claim.namespace,
    );
    let Some(claim) = api.get_opt(&claim.name).await? else { return Ok(true) };
    // `undelete` waits until a deleted claim is gone.
    let is_gone =
        matches!(command, VolumeSubcommand::Undelete { .. }) && claim.metadata.deletion_timestamp.is_some();
    Ok(is_gone || claim.spec.is_none_or(|spec| spec.volume_name.is_none()))
}

pub(crate) async fn run(
    command: &VolumeSubcommand,
    socket: &Path,
    as_json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    if let Some(loss) = describe_loss(command)
        && confirmation != Confirmation::Given
        && !is_claim_without_volume(command, socket).await?
    {
        let age = describe_copy_age(command, socket).await.unwrap_or_default();
        confirm_destruction(confirmation, &format!("{loss}{age}"))?;
    }
    let request = match command {
        VolumeSubcommand::Undelete { claim, from } => {
            VolumeRequest::Undelete { claim: claim.clone(), from: from.clone() }
        }
        VolumeSubcommand::Erase { deleted } => return deleted::erase(deleted, socket, confirmation).await,
        VolumeSubcommand::Ls => return list_volumes(socket, as_json).await,
        VolumeSubcommand::Move { claim, node } => {
            VolumeRequest::Move { claim: claim.clone(), node: node.clone() }
        }
        VolumeSubcommand::Cancel { claim } => VolumeRequest::Cancel { claim: claim.clone() },
        VolumeSubcommand::Export { copy, file } => {
            confirm_overwrite(confirmation, file)?;
            return own_data::export(copy, file, as_json);
        }
        VolumeSubcommand::Recover { claim, from, copy_of: Some(former), force } => {
            VolumeRequest::RecoverFormerCopy {
                claim: claim.clone(),
                former: former.clone(),
                from: from.clone(),
                force: *force,
            }
        }
        VolumeSubcommand::Recover { claim, from, copy_of: None, .. } => {
            VolumeRequest::Recover { claim: claim.clone(), from: from.clone() }
        }
        VolumeSubcommand::Restore { claim, at, node, path, overwrite, key } => {
            let (claim, at) = (claim.clone(), at.clone());
            let mut request = match path.clone() {
                Some(path) => VolumeRestoreRequest::RestorePath { claim, at, path },
                None if *overwrite => VolumeRestoreRequest::Overwrite { claim, at },
                None => VolumeRestoreRequest::Restore { claim, at, node: node.clone() },
            };
            if let Some(file) = key {
                request = VolumeRestoreRequest::WithKey {
                    key: read_recovery_key(file)?,
                    request: Box::new(request),
                };
            }
            return Ok(post_to_agent(socket, &request).await?);
        }
        VolumeSubcommand::Verify { claim } => VolumeRequest::Verify { claim: claim.clone() },
    };
    Ok(post_to_agent(socket, &request).await?)
}

async fn list_volumes(socket: &Path, as_json: bool) -> Result<()> {
    let result = post_to_agent(socket, &VolumeQuery::List).await;
    if result.is_err()
        && let Err(error) = own_data::print_own_data()
    {
        eprintln!("warning: cannot list the data on this node: {error:#}");
    }
    if as_json {
        return Ok(print_json(&result?)?);
    }
    format_list(&result?).iter().for_each(|line| println!("{line}"));
    for problem in request_problems(socket).await.unwrap_or_default().problems {
        let has_claim = problem.affected_objects.iter().any(|object| object.kind == "PersistentVolumeClaim");
        if has_claim && !problem.is_muted && !problem.is_unconfirmed {
            println!("\n{}", format_problem(&problem));
        }
    }
    Ok(())
}

fn format_usage(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "unknown".to_owned(), format_size)
}

fn format_list(list: &VolumeList) -> Vec<String> {
    let format_row = |volume: &VolumeSummary| {
        let copy = volume.copy.as_ref().map(|copy| match copy.age_seconds {
            Some(age) => format!("{}, {} old", copy.node, format_human_duration(age.cast_signed())),
            None if list.silent_nodes.contains(&copy.node) => format!("{}, unknown", copy.node),
            None => format!("{}, none yet", copy.node),
        });
        let verification = volume.copy.as_ref().filter(|copy| copy.age_seconds.is_some()).map(|copy| {
            match copy.verified_seconds {
                _ if copy.damaged_files > 0 => "damaged".to_owned(),
                Some(age) => format!("{} ago", format_human_duration(age.cast_signed())),
                None => "not yet".to_owned(),
            }
        });
        [
            volume.claim.to_string(),
            volume.node.clone(),
            format_usage(volume.used_bytes),
            if volume.is_size_enforced { format_size(volume.size_bytes) } else { "-".to_owned() },
            copy.unwrap_or_else(|| "-".to_owned()),
            verification.unwrap_or_else(|| "-".to_owned()),
            volume.problem.clone().unwrap_or_default(),
        ]
    };
    let header = ["CLAIM", "NODE", "USED", "LIMIT", "COPY", "VERIFIED", "PROBLEM"].map(str::to_owned);
    let mut lines = align_columns([header].into_iter().chain(list.volumes.iter().map(format_row)));
    for volume in &list.volumes {
        if let Some(VolumeCopySummary { node, progress: Some(progress), .. }) = &volume.copy {
            lines.push(format!(
                "\n{} gets its first copy on {node}. {}",
                volume.claim,
                format_progress(progress)
            ));
        }
    }
    if !list.deleted.is_empty() {
        lines.extend(
            ["", "Deleted volumes, which a node erases earlier if it needs the space:"].map(str::to_owned),
        );
        lines.extend(deleted::format_table(&list.deleted));
    }
    if !list.other_data.is_empty() {
        lines.extend(
            ["", "Other data, which stays until you delete it with `rm -r PATH` on its node:"]
                .map(str::to_owned),
        );
        lines.extend(align_columns(list.other_data.iter().map(|data| {
            let claim = match (&data.claim, &data.former_claim) {
                (Some(claim), _) => claim.to_string(),
                (None, Some(claim)) if data.is_former_claim_gone => format!("{claim} (gone)"),
                (None, Some(claim)) => format!("{claim} (earlier volume)"),
                (None, None) => "(no volume)".to_owned(),
            };
            [
                claim,
                data.node.clone(),
                format_usage(data.used_bytes),
                data.description.clone(),
                data.path.display().to_string(),
                data.warning.clone().unwrap_or_default(),
            ]
        })));
    }
    if !list.deleted.is_empty() || list.other_data.iter().any(|data| data.is_former_claim_gone) {
        let advice = "`kube-config volume undelete CLAIM` brings back the data of a deleted claim, and \
              `kube-config volume erase CLAIM` erases it.";
        lines.extend(["", advice].map(str::to_owned));
    }
    let commands: Vec<String> =
        list.other_data.iter().flat_map(|data| &data.commands).map(|line| format!("  {line}")).collect();
    if !commands.is_empty() {
        lines.extend(
            ["", "A copy whose volume is gone can be given to a claim that you create, or be exported:"]
                .map(str::to_owned),
        );
        lines.extend(commands);
    }
    lines
}

#[cfg(test)]
mod tests {
    use agent_socket::OtherVolumeData;

    use super::*;

    #[test]
    fn claim_is_in_the_default_namespace_unless_it_names_one() {
        let parse = |text| parse_claim(text).map(|claim| claim.to_string()).ok();
        assert_eq!(parse("db").unwrap(), "default/db");
        assert_eq!(parse("home/data-0").unwrap(), "home/data-0");
        assert!(["", "a/", "a/b/c", "../x", "a?b"].map(parse).iter().all(Option::is_none));
    }

    #[test]
    fn recovery_names_only_a_backup_that_is_newer_than_the_copy() {
        let format = |backup_age| format_ages(&parse_claim("db").unwrap(), "node2", 7200, backup_age);
        assert!(format(Some(60)).ends_with("type `kube-config volume restore default/db`."));
        assert_eq!([format(Some(7200)), format(None)], [" The copy on node2 is 120m old."; 2]);
    }

    #[test]
    fn claim_that_has_a_volume_again_is_neither_gone_nor_offered_an_undelete() {
        for (is_former_claim_gone, label) in [(true, "db (gone)"), (false, "db (earlier volume)")] {
            let old_copy = OtherVolumeData {
                node: "node2".to_owned(),
                path: "/copies/pvc-1".into(),
                used_bytes: None,
                claim: None,
                warning: None,
                former_claim: Some("default/db".to_owned()),
                is_former_claim_gone,
                description: "copy".to_owned(),
                commands: Vec::new(),
            };
            let (volumes, deleted, silent_nodes) = Default::default();
            let text =
                format_list(&VolumeList { volumes, deleted, other_data: vec![old_copy], silent_nodes })
                    .concat();
            assert!(text.contains(label), "{text}");
            assert_eq!(text.contains("volume undelete"), is_former_claim_gone, "{text}");
        }
    }
}
