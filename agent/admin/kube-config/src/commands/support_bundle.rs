//! `kube-config support-bundle`: saves what others need to find the cause of a problem.
//!
//! The bundle is a compressed tar archive of limited size. Secrets are removed in two ways: only selected fields of
//! settings and of objects in the API are copied ([`redaction`], [`cluster_objects`]), and texts such as logs are
//! searched for known secrets and for what looks like one.
//!
//! Every part is optional, because the agent, the API or the disk may be what does not work. The bundle lists the
//! missing parts.

mod archive;
mod cluster_objects;
mod redaction;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use jiff::Timestamp;
use serde::Serialize;

use crate::commands::check;
use crate::commands::info::InfoDocument;
use crate::host::agent_settings::{AGENT_CONFIG_FILE, AgentSettings};
use crate::host::files::write_new_file;
use crate::host::programs::run_program;
use crate::output::json::print_json;
use crate::status_page::fetch_status_page;
use archive::BundleArchive;
use redaction::{SecretFilter, redact_toml};

/// The settings for the first boot of a card, which may have new passwords.
const CARD_SETTINGS_FILE: &str = "boot/bramble.toml";
/// Passwords that were removed from the card's settings.
const CARD_SECRETS_FILE: &str = "var/lib/bramble-first-boot/secrets.json";

/// Files that are copied if they exist. A card saves the log of earlier boots.
const COPIED_FILES: [&str; 16] = [
    "boot/bramble-errors.txt",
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
pub(crate) async fn run(args: &SupportBundleArgs, socket: &Path, json: bool) -> Result<()> {
    let settings = AgentSettings::load(Path::new("/")).unwrap_or_default();
    let name = format!(
        "bramble-{}-{}",
        settings.node_name_or_hostname(),
        Timestamp::now().strftime("%Y%m%d-%H%M%S")
    );
    let file = args.file.clone().unwrap_or_else(|| format!("{name}.tar.gz").into());
    let is_stdout = file == Path::new("-");
    ensure!(!json || !is_stdout, "--json needs the standard output: write the bundle to a file");
    ensure!(
        !is_stdout || !io::stdout().is_terminal(),
        "the bundle cannot be written to a terminal: redirect the output to a file"
    );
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
    for (name, result) in cluster_objects::list_objects(&settings.data_dir.join("kubeconfig")).await {
        archive.add_json(&format!("cluster/{name}.json"), result);
    }
    Ok(archive)
}

type SettingFile = (&'static str, Result<String, String>);

/// Reads the settings without their secrets. Also returns these secrets, to find them in other files.
fn read_settings(root: &Path) -> (Vec<SettingFile>, Vec<String>) {
    let stored_secrets = fs::read(root.join(CARD_SECRETS_FILE)).unwrap_or_default();
    let stored_secrets: BTreeMap<String, String> =
        serde_json::from_slice(&stored_secrets).unwrap_or_default();
    let mut secrets: Vec<String> = stored_secrets.into_values().collect();
    let mut files = Vec::new();
    for name in [AGENT_CONFIG_FILE, CARD_SETTINGS_FILE] {
        let text = match fs::read(root.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            Err(error) => Err(error.to_string()),
            Ok(bytes) => card_settings::decode_settings_file(bytes).map_err(|error| error.to_string()),
        };
        files.push((name, text.and_then(|text| redact_toml(&text, &mut secrets))));
    }
    (files, secrets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_saved_without_secrets() {
        let root = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write(
            AGENT_CONFIG_FILE,
            "node_name = \"node1\"\ncluster_secret = \"correct-horse-battery-staple\"\n",
        );
        write(CARD_SETTINGS_FILE, "[wifi]\npassword = \"open sesame\n");
        write(CARD_SECRETS_FILE, "{\"wifi.password\": \"open sesame\"}");
        let (files, secrets) = read_settings(root.path());
        let text = files[0].1.as_ref().unwrap();
        assert!(text.contains("node1") && !text.contains("horse"), "{text}");
        // The second file is invalid, so nothing of it can be kept.
        assert!(files[1].1.as_ref().is_err_and(|error| !error.contains("sesame")), "{files:?}");
        assert_eq!(secrets, ["open sesame", "correct-horse-battery-staple"]);
    }
}
