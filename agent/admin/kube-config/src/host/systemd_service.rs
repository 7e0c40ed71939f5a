//! Installs the agent as a systemd service after `cargo install`, where no Debian package does that.
//!
//! The service runs a copy of the program that only root can write, because `cargo install` leaves the
//! program in a directory of the user.

use std::fs;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use agent_socket::AGENT_SOCKET;
use anyhow::{Context, Result, bail};

use crate::host::files::{remove_file, replace_file};

/// The agent in the Debian package and in card images.
const PACKAGED_PROGRAM: &str = "usr/lib/bramble/bramble";
/// The list of the package's files. Card images have no `dpkg`.
const PACKAGE_FILE_LIST: &str = "var/lib/dpkg/info/bramble.list";
/// `dpkg` keeps this script of a removed package, and runs it when the package is purged.
const PACKAGE_POSTRM: &str = "var/lib/dpkg/info/bramble.postrm";
const INSTALLED_PROGRAM: &str = "usr/local/lib/bramble/bramble";
const PROGRAM_LINKS: [&str; 3] =
    ["usr/local/bin/bramble", "usr/local/bin/kube-config", "usr/local/bin/kubectl"];
const PROGRAM_LINK_TARGET: &str = "../lib/bramble/bramble";
const UNIT_FILE: &str = "etc/systemd/system/bramble.service";
const PACKAGED_UNIT_FILE: &str = "usr/lib/systemd/system/bramble.service";
/// Keeps systemd-networkd from removing the agent's routes when it restarts.
const NETWORKD_CONFIG_FILE: &str = "etc/systemd/networkd.conf.d/bramble.conf";
const SLICE_CONFIG_FILE: &str = "etc/systemd/system/system.slice.d/10-bramble.conf";

const SLICE_CONFIG_TEXT: &str = include_str!(
    "../../../../../image-builder/layers/bramble/recipes/agent/files/root/usr/lib/systemd/system/system.slice.d/10-bramble.conf"
);
const PACKAGED_UNIT_TEXT: &str = include_str!("../../../../../systemd/bramble.service");
const NETWORKD_CONFIG_TEXT: &str = include_str!(
    "../../../../../image-builder/layers/bramble/recipes/network/files/root/etc/systemd/networkd.conf.d/bramble.conf"
);

/// The paths and contents of settings for programs that a system may lack. Their directories belong to those programs.
const OPTIONAL_CONFIG_FILES: [(&str, &str); 2] = [
    (
        "etc/NetworkManager/conf.d/bramble.conf",
        include_str!("../../../../../image-builder/deb/network-manager.conf"),
    ),
    (
        "etc/udev/rules.d/81-bramble-wifi-power-save.rules",
        include_str!("../../../../../image-builder/deb/wifi-power-save.rules"),
    ),
];

pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").exists()
}

pub(crate) fn is_service_installed() -> bool {
    [UNIT_FILE, PACKAGED_UNIT_FILE].iter().any(|unit| Path::new("/").join(unit).exists())
}

/// Whether `program` came with the Debian package or a card image.
pub(crate) fn is_packaged_program(program: &Path) -> bool {
    program == Path::new("/").join(PACKAGED_PROGRAM)
}

/// Fails if the Debian package or a card image installed this node, even if this program is a different copy.
pub(crate) fn require_no_packaged_agent(root: &Path) -> Result<()> {
    if !root.join(PACKAGED_PROGRAM).exists() {
        return Ok(());
    }
    if root.join(PACKAGE_FILE_LIST).exists() {
        bail!("the package bramble installed this node: type apt remove bramble, or apt purge bramble");
    }
    bail!(
        "Bramble is a part of this card image and cannot be removed: kube-config disable-node takes the node out of \
         its cluster and deletes its state"
    );
}

/// Fails if the Debian package is installed. Also fails if it was removed and its later purge would delete
/// this node.
pub(crate) fn require_installable(root: &Path) -> Result<()> {
    if root.join(PACKAGED_PROGRAM).exists() {
        bail!(
            "the package bramble is installed: type /usr/bin/kube-config install to use it. Removing the package \
             deletes this node's state; on the only master, that is the whole cluster"
        );
    }
    // Newer scripts check for this program before they delete anything.
    if fs::read_to_string(root.join(PACKAGE_POSTRM)).is_ok_and(|script| !script.contains(INSTALLED_PROGRAM)) {
        bail!(
            "the package bramble was removed, but purging it later would delete this node: type \
             `rm /{PACKAGE_POSTRM}`, then type this again. Do not purge the package before that: it would delete \
             /etc/bramble and what pods have stored in /var/lib/bramble/volumes"
        );
    }
    Ok(())
}

/// Whether an agent is running that systemd did not start.
fn is_agent_in_terminal(socket: &Path) -> bool {
    let Ok(stream) = UnixStream::connect(socket) else { return false };
    let Ok(agent) = rustix::net::sockopt::socket_peercred(&stream) else { return false };
    let control_groups = fs::read_to_string(format!("/proc/{}/cgroup", agent.pid.as_raw_nonzero()));
    !control_groups.unwrap_or_default().contains("/bramble.service")
}

pub(crate) fn run_systemctl(arguments: &[&str]) -> Result<()> {
    let status = Command::new("systemctl").args(arguments).status().context("cannot run systemctl")?;
    if !status.success() {
        bail!("`systemctl {}` failed", arguments.join(" "));
    }
    Ok(())
}

/// Installs or updates this program as a service.
pub(crate) fn install_service(program: &Path) -> Result<()> {
    write_service_files(Path::new("/"), program)?;
    run_systemctl(&["daemon-reload"])?;
    // A restart of the agent does not stop containers.
    run_systemctl(&["try-restart", "bramble.service"])
}

/// Removes what [`install_service`] wrote.
pub(crate) fn remove_service() -> Result<()> {
    let root = Path::new("/");
    if has_systemd() && root.join(UNIT_FILE).exists() {
        run_systemctl(&["disable", "--quiet", "--now", "bramble.service"])?;
    }
    remove_service_files(root)?;
    if has_systemd() { run_systemctl(&["daemon-reload"]) } else { Ok(()) }
}

fn write_service_files(root: &Path, program: &Path) -> Result<()> {
    let installed_program = root.join(INSTALLED_PROGRAM);
    if program != installed_program {
        let bytes = fs::read(program).with_context(|| format!("cannot read {}", program.display()))?;
        replace_file(&installed_program, &bytes, 0o755)?;
    }
    for link in PROGRAM_LINKS.map(|link| root.join(link)) {
        // An existing `kubectl` stays, and the wrapper finds it.
        if link.symlink_metadata().is_err() {
            create_parent_directory(&link)?;
            symlink(PROGRAM_LINK_TARGET, &link)
                .with_context(|| format!("cannot create {}", link.display()))?;
        }
    }
    for (path, text) in OPTIONAL_CONFIG_FILES.map(|(path, text)| (root.join(path), text)) {
        if path.parent().is_some_and(Path::exists) {
            replace_file(&path, text.as_bytes(), 0o644)?;
        }
    }
    replace_file(&root.join(UNIT_FILE), unit_text().as_bytes(), 0o644)?;
    replace_file(&root.join(SLICE_CONFIG_FILE), SLICE_CONFIG_TEXT.as_bytes(), 0o644)?;
    replace_file(&root.join(NETWORKD_CONFIG_FILE), NETWORKD_CONFIG_TEXT.as_bytes(), 0o644)
}

/// Returns the package's unit, with the path of the program that this module installs.
fn unit_text() -> String {
    let lines = PACKAGED_UNIT_TEXT.lines().filter(|line| !line.starts_with("Documentation="));
    let text: String = lines.map(|line| format!("{line}\n")).collect();
    text.replace(PACKAGED_PROGRAM, INSTALLED_PROGRAM)
}

fn remove_service_files(root: &Path) -> Result<()> {
    let is_ours =
        |link: &PathBuf| fs::read_link(link).is_ok_and(|target| target == Path::new(PROGRAM_LINK_TARGET));
    let links = PROGRAM_LINKS.map(|link| root.join(link)).into_iter().filter(is_ours);
    let optional_files = OPTIONAL_CONFIG_FILES.iter().map(|(path, _)| *path);
    let files = optional_files.chain([UNIT_FILE, SLICE_CONFIG_FILE, NETWORKD_CONFIG_FILE, INSTALLED_PROGRAM]);
    for path in links.chain(files.map(|file| root.join(file))) {
        remove_file(&path)?;
    }
    // Directories with other files stay.
    for directory in [SLICE_CONFIG_FILE, NETWORKD_CONFIG_FILE, INSTALLED_PROGRAM]
        .iter()
        .filter_map(|file| Path::new(file).parent())
    {
        let _ = fs::remove_dir(root.join(directory));
    }
    Ok(())
}

fn create_parent_directory(path: &Path) -> Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    fs::create_dir_all(parent).with_context(|| format!("cannot create {}", parent.display()))
}

/// Fails if an agent runs in a terminal; `todo` tells the user how to stop it.
pub(crate) fn require_no_agent_in_terminal(todo: &str) -> Result<()> {
    if is_agent_in_terminal(Path::new(AGENT_SOCKET)) {
        bail!("an agent runs in a terminal: {todo}, then type this again");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_files(root: &Path) -> Vec<PathBuf> {
        let mut files = Vec::new();
        let mut directories = vec![root.to_owned()];
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).unwrap().flatten() {
                if entry.file_type().unwrap().is_dir() {
                    directories.push(entry.path())
                } else {
                    files.push(entry.path())
                }
            }
        }
        files.sort();
        files
    }

    #[test]
    fn service_files_are_written_replaced_and_removed() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let program = root.join("cargo-bramble");
        let stock = root.join("usr/local/bin/kubectl");
        fs::create_dir_all(stock.parent().unwrap()).unwrap();
        fs::write(&stock, "stock").unwrap();
        let drop_ins = root.join("etc/NetworkManager/conf.d");
        fs::create_dir_all(&drop_ins).unwrap();
        for version in ["old", "new"] {
            fs::write(&program, version).unwrap();
            write_service_files(root, &program).unwrap();
            assert_eq!(fs::read_to_string(root.join("usr/local/bin/kube-config")).unwrap(), version);
        }
        let unit = fs::read_to_string(root.join(UNIT_FILE)).unwrap();
        assert!(unit.contains("\nExecStart=/usr/local/lib/bramble/bramble agent\n"), "{unit}");
        assert!(!unit.contains("/usr/lib/bramble") && !unit.contains("/usr/share"), "{unit}");
        let drop_in = fs::read_to_string(drop_ins.join("bramble.conf")).unwrap();
        assert!(
            drop_in.contains(&format!("interface-name:{}*\n", sys::CLUSTER_INTERFACE_PREFIX)),
            "{drop_in}"
        );
        assert!(!root.join("etc/udev").exists());
        remove_service_files(root).unwrap();
        assert!(drop_ins.exists());
        assert_eq!(list_files(root), [program, stock.clone()]);
        assert_eq!(fs::read_to_string(stock).unwrap(), "stock");
        assert!(!root.join("usr/local/lib/bramble").exists());
        remove_service_files(root).unwrap();
    }

    fn create_system(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            create_parent_directory(&path).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn packaged_node_is_not_removed() {
        let refusal = |files: &[(&str, &str)]| {
            require_no_packaged_agent(create_system(files).path()).map_err(|error| error.to_string())
        };
        assert_eq!(refusal(&[(INSTALLED_PROGRAM, ""), (PACKAGE_FILE_LIST, "")]), Ok(()));
        let message = refusal(&[(PACKAGED_PROGRAM, ""), (PACKAGE_FILE_LIST, "")]).unwrap_err();
        assert!(message.contains("apt remove"), "{message}");
        let message = refusal(&[(PACKAGED_PROGRAM, "")]).unwrap_err();
        assert!(message.contains("disable-node") && !message.contains("apt"), "{message}");
    }

    #[test]
    fn service_is_not_installed_if_a_package_would_delete_it() {
        let refusal = |files: &[(&str, &str)]| {
            require_installable(create_system(files).path()).map_err(|error| error.to_string())
        };
        assert_eq!(refusal(&[]), Ok(()));
        let message = refusal(&[(PACKAGED_PROGRAM, "")]).unwrap_err();
        assert!(message.contains("whole cluster"), "{message}");
        let message = refusal(&[(PACKAGE_POSTRM, "rm -rf /var/lib/bramble")]).unwrap_err();
        assert!(message.contains("rm /var/lib/dpkg/info/bramble.postrm"), "{message}");
        let postrm = include_str!("../../../../../image-builder/deb/postrm");
        assert_eq!(refusal(&[(PACKAGE_POSTRM, postrm)]), Ok(()));
    }
}
