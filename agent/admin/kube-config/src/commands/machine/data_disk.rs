//! `kube-config data-disk`: moves the node's data to a disk of its own, or back.

use std::error::Error;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_socket::{AgentRequestError, ReleaseDataRequest, call_agent};
use anyhow::{Context, Result, bail};
use clap::Args;
use data_disk::{
    DataDirectory, DataLocation, DataMove, DiskContent, DiskState, ErasePermission, MoveEnvironment,
    MoveKind, MoveStep,
};
use serde_json::json;
use sys::format_size;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::agent_request::{read_data_wait_reason, request_agent_info};
use crate::host::agent_settings::AgentSettings;
use crate::host::loaded_images;
use crate::host::systemd_service::{has_systemd, is_service_installed, run_systemctl};
use crate::output::confirmation::{Confirmation, confirm_destruction, confirm_with_word};
use crate::output::json::print_json;

const DROP_IN_FILE: &str = "/etc/systemd/system/bramble.service.d/data-disk.conf";
const POD_LOGS_DIRECTORY: &str = "/var/log/pods";
const AGENT_START_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(crate) struct DataDiskArgs {
    /// The disk or partition, such as /dev/sda. Without it, the command shows where the data is.
    device: Option<PathBuf>,
    /// Erase the disk even if it has data.
    #[arg(long, requires = "device")]
    erase: bool,
    /// Move the data back from the disk.
    #[arg(long, conflicts_with = "device")]
    undo: bool,
    /// Give up a disk that is lost, and start without its data.
    #[arg(long, conflicts_with_all = ["device", "undo"])]
    forget: bool,
}

pub(crate) async fn run(
    args: &DataDiskArgs,
    socket: &Path,
    json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    let environment = read_environment(socket)?;
    if args.device.is_none() && !args.undo && !args.forget {
        return print_location(&environment.directory, socket, json);
    }
    let permission = match (args.erase, confirmation == Confirmation::Ask) {
        (true, _) => ErasePermission::Everything,
        (false, true) => ErasePermission::OtherData,
        (false, false) => ErasePermission::Nothing,
    };
    let data_dir = environment.directory.path().to_owned();
    let data_move = match &args.device {
        Some(device) => DataMove::to_disk(environment, device, permission)?,
        None if args.undo => DataMove::undo(environment)?,
        None => DataMove::forget(environment)?,
    };
    if data_move.kind == MoveKind::Format
        && let Some(parent) = data_dir.parent()
        && let Err(error) = data_disk::check_file_system_type(parent)
    {
        bail!("the node would not find its data disk after a reboot, because {}", error.with_remedy());
    }
    confirm_move(&data_move, confirmation)?;
    execute_move(data_move, socket).await
}

/// Checks the move that `[data_disk]` of `bramble.toml` asks for. Returns `None` if the node has a data disk.
pub(crate) fn prepare_first_boot_move(device: &Path, erase: bool, socket: &Path) -> Result<Option<DataMove>> {
    let environment = read_environment(socket)?;
    if environment.directory.location()? != DataLocation::Local {
        return Ok(None);
    }
    let permission = if erase { ErasePermission::OtherData } else { ErasePermission::Nothing };
    let data_move = DataMove::to_disk(environment, device, permission)?;
    data_move.require_no_other_data_disk()?;
    println!("{}", describe_move(&data_move));
    Ok(Some(data_move))
}

fn read_environment(socket: &Path) -> Result<MoveEnvironment> {
    let settings = AgentSettings::load(Path::new("/"))?;
    Ok(MoveEnvironment {
        node_name: settings.node_name_or_hostname(),
        directory: DataDirectory::new(&settings.data_dir),
        run_dir: socket.parent().context("--socket is not the path of a file")?.to_owned(),
        drop_in_file: DROP_IN_FILE.into(),
        pod_logs_dir: POD_LOGS_DIRECTORY.into(),
        enables_quotas: can_always_mount_quotas(&settings.data_dir),
    })
}

/// A card whose own partition has no quotas can fall back to a system that lacks their module.
fn can_always_mount_quotas(data_dir: &Path) -> bool {
    let has_module = || {
        let status =
            std::process::Command::new("/sbin/modprobe").args(["--dry-run", "--quiet", "quota_v2"]).status();
        status.is_ok_and(|status| status.success())
    };
    local_volumes::has_project_quotas(data_dir) || (!upgrade::runs_from_card() && has_module())
}

fn print_location(directory: &DataDirectory, socket: &Path, json: bool) -> Result<()> {
    let (uuid, device, problem) = match directory.location()? {
        DataLocation::Local => (None, None, None),
        DataLocation::Disk { uuid, state: DiskState::Mounted { device } } => (Some(uuid), Some(device), None),
        DataLocation::Disk { uuid, state: DiskState::Failed { reason } } => {
            (Some(uuid), None, Some(reason.to_owned()))
        }
        DataLocation::Disk { uuid, state: DiskState::NotMounted } => {
            let reason = read_data_wait_reason(socket);
            (
                Some(uuid),
                None,
                Some(reason.unwrap_or_else(|| "the agent mounts it when it starts".to_owned())),
            )
        }
    };
    let path = directory.path().display();
    if json {
        let document =
            json!({"directory": path.to_string(), "uuid": uuid, "device": device, "problem": problem});
        return Ok(print_json(&document)?);
    }
    match (uuid, device, problem) {
        (Some(uuid), Some(device), _) => {
            println!("{path} is on the data disk {} (UUID {uuid}).", device.display())
        }
        (_, _, Some(problem)) => println!("{path} is on a data disk that is not available: {problem}"),
        _ => println!("This node has no data disk. `lsblk` lists the disks that {path} could move to."),
    }
    Ok(())
}

fn describe_move(data_move: &DataMove) -> String {
    let directory = data_move.directory();
    let mut lines = Vec::new();
    if let Some((disk, content)) = &data_move.target {
        let content = match content {
            DiskContent::Nothing => "no data".to_owned(),
            DiskContent::Other(text) | DiskContent::Protected(text) => text.clone(),
            DiskContent::NodeData { node, .. } => format!("the data of the node {node}"),
        };
        let model = disk.model.as_ref().map(|model| format!("{model}, ")).unwrap_or_default();
        lines.push(format!(
            "{} ({model}{}) has {content}.",
            disk.path.display(),
            format_size(disk.size_bytes)
        ));
    }
    let (path, size) = (directory.path().display(), format_size(data_move.bytes));
    lines.push(match data_move.kind {
        MoveKind::Format => {
            format!("It will be erased, and {path} ({size}) moves there. Pods stop meanwhile.")
        }
        MoveKind::Adopt => format!("This node continues with that data. The images in {path} are deleted."),
        MoveKind::Undo => format!("{path} ({size}) moves back from the data disk. Pods stop meanwhile."),
        MoveKind::Forget => {
            "This node starts without its images, volumes and cluster. The disk is not changed.".to_owned()
        }
    });
    if data_move.kind == MoveKind::Forget && directory.spare_path().exists() {
        let spare = directory.spare_path();
        lines.push(format!("An interrupted move has left a part or all of the data in {}.", spare.display()));
    }
    lines.join("\n")
}

fn confirm_move(data_move: &DataMove, confirmation: Confirmation) -> Result<()> {
    let description = describe_move(data_move);
    if confirmation == Confirmation::Given {
        println!("{description}");
    }
    let has_content = data_move.target.as_ref().is_some_and(|(_, content)| *content != DiskContent::Nothing);
    if data_move.kind == MoveKind::Format && has_content {
        return confirm_with_word(confirmation, &description, "erase");
    }
    confirm_destruction(confirmation, &description)
}

pub(crate) async fn execute_move(data_move: DataMove, socket: &Path) -> Result<()> {
    let directory = &data_move.directory().clone();
    if matches!(data_move.kind, MoveKind::Adopt | MoveKind::Forget) {
        loaded_images::forget(Path::new("/"))?;
    }
    let (runtime, agent_socket, data_dir) =
        (Handle::current(), socket.to_owned(), directory.path().to_owned());
    let had_agent = UnixStream::connect(socket).is_ok() || data_move.kind == MoveKind::Forget;
    let execute_steps = move || {
        let mut stop_agent = || runtime.block_on(request_stop(&agent_socket, &data_dir));
        for step in data_move.kind.steps() {
            if let Some(text) = describe_step(*step) {
                println!("{text}");
            }
            match data_move.execute(*step, &mut stop_agent) {
                Err(error) if *step == MoveStep::MoveLogs => {
                    eprintln!(
                        "warning: old logs of containers were not moved: {}",
                        sys::format_error_chain(&error)
                    );
                }
                result => result?,
            }
        }
        anyhow::Ok(())
    };
    let result = sys::run_blocking(execute_steps).await;
    let has_service = has_systemd() && is_service_installed();
    if has_service {
        // After the removal of a drop-in, systemctl would warn about a changed unit.
        let _ = run_systemctl(&["daemon-reload"]);
    }
    result.context("the move did not finish, and no data of this node is lost. `kube-config data-disk` shows where it is")?;
    print_location(directory, socket, false)?;
    if had_agent && has_service {
        return wait_for_agent(socket).await;
    }
    println!("Pods run again when the agent has started.");
    Ok(())
}

fn describe_step(step: MoveStep) -> Option<&'static str> {
    match step {
        MoveStep::FormatDisk => Some("Formatting the disk"),
        MoveStep::StopNode => Some("Stopping the pods and the agent"),
        MoveStep::CopyToDisk | MoveStep::CopyToSpare => Some("Copying and verifying the data"),
        MoveStep::Exchange => Some("Switching the data directory"),
        _ => None,
    }
}

async fn request_stop(socket: &Path, data_dir: &Path) -> Result<(), Box<dyn Error + Send + Sync>> {
    match call_agent(socket, &ReleaseDataRequest(data_dir.to_owned()), |_| {}).await {
        // The agent can end before it has sent its whole response.
        Ok(()) | Err(AgentRequestError::Connect { .. } | AgentRequestError::IncompleteResponse(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn wait_for_agent(socket: &Path) -> Result<()> {
    let deadline = Instant::now() + AGENT_START_TIMEOUT;
    while let Err(error) = request_agent_info(socket).await {
        if Instant::now() > deadline {
            bail!("the data was moved, but {error}");
        }
        sleep(POLL_INTERVAL).await;
    }
    println!("The agent runs again.");
    Ok(())
}
