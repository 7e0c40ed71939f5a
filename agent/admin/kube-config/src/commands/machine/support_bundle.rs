//! `kube-config support-bundle`: saves what others need to find the cause of a problem.
//!
//! The bundle is a compressed tar archive of limited size. Secrets are removed in two ways: only selected fields of
//! settings and of objects in the API are copied ([`crate::host::redaction`], [`cluster_objects`]), and texts such as logs are
//! searched for known secrets and for what looks like one.
//!
//! Every part is optional, because the agent, the API or the disk may be what does not work. The bundle lists the
//! missing parts.

mod archive;
mod cluster_objects;

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use jiff::Timestamp;
use serde::Serialize;

use crate::commands::cluster::info::InfoDocument;
use crate::commands::machine::check;
use crate::host::agent_settings::AgentSettings;
use crate::host::files::{check_archive_output, write_new_file};
use crate::host::programs::run_program;
use crate::host::redaction::{SecretFilter, read_settings};
use crate::output::confirmation::{Confirmation, confirm_overwrite};
use crate::output::json::print_json;
use crate::status_page::fetch_status_page;
use archive::BundleArchive;

/// Files that are copied if they exist. A card saves the log of earlier boots.
const COPIED_FILES: [&str; 18] = [
    "boot/bramble-errors.txt",
    "boot/bramble-problem.txt",
    "etc/os-release",
    "etc/resolv.conf",
    "proc/cmdline",
    "proc/cpuinfo",
    "proc/device-tree/model",
    "proc/diskstats",
    "proc/loadavg",
    "proc/meminfo",
    "proc/modules",
    "proc/pressure/cpu",
    "proc/pressure/io",
    "proc/pressure/memory",
    "proc/self/mountinfo",
    "var/log/bramble/last-boot-problem.txt",
    "var/log/bramble/system.log",
    "var/log/bramble/system.log.1",
];

/// Programs whose output is saved, with the name of the file.
const PROGRAMS: [(&str, &str); 10] = [
    ("agent.log", "journalctl --quiet --no-pager --output=short-iso --lines=20000 --unit=bramble*"),
    ("kernel.log", "dmesg"),
    ("failed-units.txt", "systemctl list-units --failed --no-pager --plain"),
    ("disks.txt", "df --local --human-readable"),
    ("network/addresses.txt", "ip address"),
    ("network/routes.txt", "ip route show table all"),
    ("network/neighbours.txt", "ip neighbour"),
    ("network/sockets.txt", "ss -tulpn"),
    // Arguments of processes can have passwords, so only their names are saved.
    ("processes.txt", "ps -eo pid,ppid,stat,rss,etime,comm --sort=-rss"),
    ("pod-logs.txt", "ls -l /var/log/pods"),
];

#[derive(Debug, Args)]
pub(crate) struct SupportBundleArgs {
    /// The file to write, or - for the standard output. By default, it is named after the node and the time.
    file: Option<PathBuf>,
}

/// The output of `support-bundle --json`.
#[derive(Debug, Serialize)]
struct BundleDocument<'a> {
    file: String,
    bytes: usize,
    missing: &'a [String],
}

/// Executes `kube-config support-bundle`.
pub(crate) async fn run(
    args: &SupportBundleArgs,
    socket: &Path,
    json: bool,
    confirmation: Confirmation,
) -> Result<()> {
    let settings = AgentSettings::load(Path::new("/")).unwrap_or_default();
    let name = format!(
        "bramble-{}-{}",
        settings.node_name_or_hostname(),
        Timestamp::now().strftime("%Y%m%d-%H%M%S")
    );
    let file = args.file.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    let is_stdout = check_archive_output(&file, "bundle", json)?;
    confirm_overwrite(confirmation, &file)?;
    let archive = collect_files(Path::new("/"), &settings, socket).await?;
    let bytes = archive.encode(&name, Timestamp::now().as_second())?;
    let missing = archive.missing();
    if is_stdout {
        io::stdout().write_all(&bytes).context("cannot write the bundle")?;
        missing.iter().for_each(|line| eprintln!("missing: {line}"));
        return Ok(());
    }
    write_new_file(&file, |output| Ok(output.write_all(&bytes)?))
        .with_context(|| format!("cannot write {}", file.display()))?;
    if json {
        let document = BundleDocument { file: file.display().to_string(), bytes: bytes.len(), missing };
        return Ok(print_json(&document)?);
    }
    missing.iter().for_each(|line| println!("missing: {line}"));
    println!("{}: {} KiB", file.display(), bytes.len().div_ceil(1024));
    println!("Secrets, tokens, keys and passwords are removed. Look into the logs before you publish them.");
    Ok(())
}

async fn collect_files(root: &Path, settings: &AgentSettings, socket: &Path) -> Result<BundleArchive> {
    let (setting_files, secrets) = read_settings(root);
    let mut archive = BundleArchive::new(SecretFilter::new(secrets)?);
    for (name, result) in setting_files {
        archive.add_text(name, result);
    }
    for name in COPIED_FILES {
        match fs::read(root.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            result => {
                archive.add_text(name, result.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
            }
        }
    }
    for (name, command_line) in PROGRAMS {
        archive.add_text(name, run_program(command_line).await);
    }
    let data_dir = settings.data_dir.display();
    archive.add_text("state-files.txt", run_program(&format!("ls -lR {data_dir}/raft")).await);
    let info = InfoDocument::read(socket).await;
    if let Ok(InfoDocument { agent_error: Some(error), .. }) = &info {
        archive.add_missing("state of the agent", error);
    }
    archive.add_json("info.json", info.and_then(|info| Ok(serde_json::to_value(info)?)));
    archive.add_json("check.json", serde_json::to_value(check::check_node(None, socket).await));
    let page = fetch_status_page(SocketAddr::from((Ipv4Addr::LOCALHOST, settings.status_port))).await;
    archive.add_json("status-page.json", page.map(|page| page.status).map_err(|error| format!("{error:#}")));
    for (name, result) in cluster_objects::list_objects(&settings.data_dir.join("kubeconfig"), socket).await {
        archive.add_json(&format!("cluster/{name}.json"), result);
    }
    Ok(archive)
}
