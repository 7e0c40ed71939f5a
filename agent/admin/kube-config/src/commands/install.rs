//! `kube-config install`: prepares an existing Debian or Raspberry Pi OS, and starts the agent as a service.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use agent_socket::command_as_root;
use anyhow::{Context, Result, bail};

use crate::host::agent_settings::AgentSettings;
use crate::host::files::{remove_file, replace_file};
use crate::host::programs::run_program;
use crate::host::wifi::WifiInterface;
use crate::host::{swap, systemd_service};
use crate::output::confirmation::{Confirmation, confirm_destruction};

/// The kernel's command line on Raspberry Pi OS, in current and in older versions.
const CMDLINE_FILES: [&str; 2] = ["boot/firmware/cmdline.txt", "boot/cmdline.txt"];
/// Kernel options that enable the memory controller on Raspberry Pi OS.
const MEMORY_CONTROLLER_OPTIONS: [&str; 2] = ["cgroup_enable=memory", "cgroup_memory=1"];
/// The kernel of Raspberry Pi OS reports memory stalls only with this option. Without the reports, the kubelet can
/// notice too late that the memory runs out.
const PRESSURE_OPTION: &str = "psi=1";
/// The boot partition is FAT, which has no permissions: Linux ignores this mode there.
const CMDLINE_FILE_MODE: u32 = 0o644;
/// Lists the options that [`add_options`] added, so that the removal of the package can undo it.
const ADDED_OPTIONS_FILE: &str = "var/lib/bramble/cmdline-added";

/// Prepares this system and starts the agent as a service.
pub(crate) async fn run(confirmation: Confirmation) -> Result<()> {
    let root = Path::new("/");
    if !systemd_service::has_systemd() {
        bail!(
            "this system does not run systemd: type `{} agent` in a terminal instead, and leave it open",
            command_as_root("bramble")
        );
    }
    systemd_service::require_no_agent_in_terminal("end it with Ctrl+C")?;
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let is_packaged = systemd_service::is_packaged_program(&program);
    if !is_packaged {
        systemd_service::require_installable(root)?;
    }
    let changed_cmdline = enable_memory_controller(root)?;
    if !is_packaged {
        systemd_service::install_service(&program)?;
    }
    systemd_service::run_systemctl(&["enable", "--now", "bramble.service"])
        .context("the agent does not start; see journalctl -u bramble")?;
    configure_system(confirmation).await;
    println!("The agent runs, and starts at every boot.");
    if let Some(cmdline) = changed_cmdline {
        println!("Enabled the memory controller in {}: reboot before you continue.", cmdline.display());
    }
    println!("Next: kube-config enable-master, or kube-config enable-worker ADDRESS.");
    Ok(())
}

/// Applies the settings that make a node more reliable. A node also works without them, so failures are warnings.
pub(crate) async fn configure_system(confirmation: Confirmation) {
    let root = Path::new("/");
    // NetworkManager reads Bramble's drop-in. Reloading only the configuration keeps all connections up.
    if run_program("systemctl --quiet is-active NetworkManager.service").await.is_ok()
        && let Err(error) = run_program("nmcli general reload conf").await
    {
        eprintln!("warning: NetworkManager uses Bramble's settings only after a reboot: {error}");
    }
    // The drop-in and the udev rule do not affect a connection that is already up.
    for interface in WifiInterface::list(root) {
        if let Err(error) = interface.disable_power_saving().await
            && interface.is_connected
        {
            eprintln!("warning: cannot turn off the power saving of {}: {error}", interface.name);
        }
    }
    try_to_enable_pressure_information(root);
    if let Err(error) = offer_memory_compression(root, confirmation) {
        eprintln!("warning: memory compression stays off: {error:#}");
    }
}

fn offer_memory_compression(root: &Path, confirmation: Confirmation) -> Result<()> {
    let Some(advice) = swap::advise_on_compression(root) else { return Ok(()) };
    if !advice.can_switch || confirmation == Confirmation::NoTerminal {
        println!("note: {}: {}", advice.message, advice.remedy);
        return Ok(());
    }
    let offer = "More pods fit on this node if it swaps only to compressed memory (zram), and never to its card or disk. \
                 This replaces the settings for swap until Bramble is removed.";
    confirm_destruction(confirmation, offer)?;
    swap::switch_to_zram(root)?;
    println!("Enabled memory compression, from the next boot on.");
    Ok(())
}

fn try_to_enable_pressure_information(root: &Path) {
    match enable_pressure_information(root) {
        Ok(Some(path)) => {
            println!("Enabled pressure information in {}, from the next boot on.", path.display())
        }
        Ok(None) => {}
        Err(error) => {
            eprintln!("warning: cannot add {PRESSURE_OPTION} to the kernel's command line: {error:#}")
        }
    }
}

/// Adds [`PRESSURE_OPTION`] if the kernel needs it, unless the user has set `psi`. Returns the changed file.
fn enable_pressure_information(root: &Path) -> Result<Option<PathBuf>> {
    let has_option = |cmdline: &str| cmdline.split_ascii_whitespace().any(|word| word.starts_with("psi="));
    // Some kernels have the file without the option, but fail to read it.
    let is_enabled_by_default = fs::read(root.join("proc/pressure/memory")).is_ok()
        && !has_option(&fs::read_to_string(root.join("proc/cmdline")).unwrap_or_default());
    let Some(path) = find_cmdline_file(root).filter(|_| !is_enabled_by_default) else { return Ok(None) };
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    if has_option(&text) {
        return Ok(None);
    }
    add_options(root, &path, &text, &[PRESSURE_OPTION])?;
    Ok(Some(path))
}

/// Enables the memory controller if Raspberry Pi OS started without it, and then fails: containers cannot run
/// before the reboot.
pub(crate) fn require_memory_controller() -> Result<()> {
    let root = Path::new("/");
    if find_cmdline_file(root).is_none() || has_memory_controller(root) {
        // On other systems than Raspberry Pi OS, the agent reports it if the controller is missing.
        return Ok(());
    }
    // With an overlay as the root, the requested reboot would undo the installation.
    let data_dir = AgentSettings::load(root).unwrap_or_default().data_dir;
    if let Err(error) = data_disk::check_file_system_type(&data_dir)
        && error.prevents_containers()
    {
        bail!(error.with_remedy());
    }
    if let Some(path) = enable_memory_controller(root)? {
        // After an installation into an image, pressure information is still off. The same reboot can enable it.
        try_to_enable_pressure_information(root);
        bail!(
            "this system booted without the memory controller, which containers need. It is now enabled in {}: \
             reboot, then run this command again",
            path.display()
        );
    }
    Ok(())
}

/// Says how a system without the memory controller gets it.
pub(crate) fn memory_controller_remedy(root: &Path) -> String {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let options = MEMORY_CONTROLLER_OPTIONS.join(" ");
    if missing_options(&read(&root.join("proc/cmdline"))).is_empty() {
        return "use a kernel with CONFIG_MEMCG, since this one does not support the controller".to_owned();
    }
    match find_cmdline_file(root) {
        Some(path) if missing_options(&read(&path)).is_empty() => {
            format!("reboot, since {} has the options for it now", path.display())
        }
        Some(path) => format!("add `{options}` to the line in {} and reboot", path.display()),
        None => format!("add `{options}` to the kernel's command line and reboot"),
    }
}

/// Reverts the changes of the kernel's command line and of the swap.
pub(crate) fn undo_install() -> Result<()> {
    if let Some(path) = remove_added_options(Path::new("/"))? {
        println!("Removed Bramble's kernel options from {}.", path.display());
    }
    swap::restore_swap(Path::new("/"))
}

/// Enables the kernel's memory controller. Returns the changed file if a reboot is necessary.
fn enable_memory_controller(root: &Path) -> Result<Option<PathBuf>> {
    let booted_cmdline = fs::read_to_string(root.join("proc/cmdline")).unwrap_or_default();
    // If the kernel has the options and still lacks the controller, a reboot does not help. The agent reports
    // the problem.
    if has_memory_controller(root) || missing_options(&booted_cmdline).is_empty() {
        return Ok(None);
    }
    let Some(path) = find_cmdline_file(root) else {
        bail!(
            "the kernel has no memory controller for cgroups, and this is not a Raspberry Pi OS whose cmdline.txt could \
             be changed: add `{}` to the kernel's command line and reboot",
            MEMORY_CONTROLLER_OPTIONS.join(" ")
        );
    };
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let options_to_add = missing_options(&text);
    if !options_to_add.is_empty() {
        add_options(root, &path, &text, &options_to_add)?;
    }
    Ok(Some(path))
}

/// Appends options to the file `cmdline_path`, whose content is `text`.
fn add_options(root: &Path, cmdline_path: &Path, text: &str, options: &[&str]) -> Result<()> {
    // The list is written first. If a power cut prevents the second write, it has options that are not in
    // cmdline.txt, which is harmless.
    record_added_options(&root.join(ADDED_OPTIONS_FILE), options)?;
    // The firmware ignores a second line.
    let new_text = format!("{} {}\n", text.trim_end(), options.join(" "));
    replace_file(cmdline_path, new_text.as_bytes(), CMDLINE_FILE_MODE)
}

/// Adds options to the list of those that `install` has added. The options of an earlier run stay in it,
/// because cmdline.txt still has them.
fn record_added_options(record_path: &Path, new_options: &[&str]) -> Result<()> {
    let earlier_text = match fs::read_to_string(record_path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        result => result.with_context(|| format!("cannot read {}", record_path.display()))?,
    };
    let mut options: Vec<&str> = earlier_text.split_ascii_whitespace().collect();
    options.extend(
        new_options.iter().filter(|option| !earlier_text.split_ascii_whitespace().any(|e| e == **option)),
    );
    replace_file(record_path, options.join(" ").as_bytes(), 0o644)
}

fn find_cmdline_file(root: &Path) -> Option<PathBuf> {
    CMDLINE_FILES.iter().map(|name| root.join(name)).find(|path| path.exists())
}

/// Removes the options that `install` added from the kernel's command line. Returns the changed file.
fn remove_added_options(root: &Path) -> Result<Option<PathBuf>> {
    let record_path = root.join(ADDED_OPTIONS_FILE);
    let Ok(added_options) = fs::read_to_string(&record_path) else { return Ok(None) };
    let mut changed_file = None;
    for path in CMDLINE_FILES.iter().map(|name| root.join(name)).filter(|path| path.exists()) {
        let display_path = || path.display().to_string();
        let text = fs::read_to_string(&path).with_context(display_path)?;
        let is_added = |word: &&str| {
            (MEMORY_CONTROLLER_OPTIONS.contains(word) || *word == PRESSURE_OPTION)
                && added_options.split_ascii_whitespace().any(|a| a == *word)
        };
        if text.split_ascii_whitespace().any(|word| is_added(&word)) {
            let remaining: Vec<&str> = text.split_ascii_whitespace().filter(|word| !is_added(word)).collect();
            let new_text = format!("{}\n", remaining.join(" "));
            replace_file(&path, new_text.as_bytes(), CMDLINE_FILE_MODE)?;
            changed_file = Some(path);
        }
    }
    remove_file(&record_path)?;
    Ok(changed_file)
}

fn has_memory_controller(root: &Path) -> bool {
    let read = |name: &str| fs::read_to_string(root.join(name)).unwrap_or_default();
    // cgroup v2 lists its controllers. cgroup v1 has a table: name, hierarchy, number of groups, enabled.
    read("sys/fs/cgroup/cgroup.controllers").split_ascii_whitespace().any(|word| word == "memory")
        || read("proc/cgroups").lines().any(|line| {
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            matches!(fields.as_slice(), ["memory", .., "1"])
        })
}

fn missing_options(cmdline: &str) -> Vec<&'static str> {
    MEMORY_CONTROLLER_OPTIONS
        .into_iter()
        .filter(|word| !cmdline.split_ascii_whitespace().any(|w| w == *word))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_system(controllers: &str, cgroups: &str, cmdline: Option<&str>) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for directory in ["sys/fs/cgroup", "proc", "boot/firmware"] {
            fs::create_dir_all(root.path().join(directory)).unwrap();
        }
        fs::write(root.path().join("sys/fs/cgroup/cgroup.controllers"), controllers).unwrap();
        fs::write(root.path().join("proc/cgroups"), cgroups).unwrap();
        if let Some(text) = cmdline {
            fs::write(root.path().join("boot/firmware/cmdline.txt"), text).unwrap();
        }
        root
    }

    #[test]
    fn enabled_memory_controller_is_left_alone() {
        let root = create_system("cpu memory pids\n", "", Some("quiet\n"));
        assert_eq!(enable_memory_controller(root.path()).unwrap(), None);
        let old_system =
            create_system("", "#subsys_name\thierarchy\tnum_cgroups\tenabled\nmemory\t5\t80\t1\n", None);
        assert_eq!(enable_memory_controller(old_system.path()).unwrap(), None);
    }

    #[test]
    fn memory_controller_is_enabled_once() {
        let root = create_system("cpu pids\n", "memory\t0\t80\t0\n", Some("console=tty1 root=x rootwait\n"));
        let path = enable_memory_controller(root.path()).unwrap().unwrap();
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text, "console=tty1 root=x rootwait cgroup_enable=memory cgroup_memory=1\n");
        enable_memory_controller(root.path()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), text);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn reboot_is_not_requested_if_the_kernel_has_the_options() {
        let line = "console=tty1 cgroup_enable=memory cgroup_memory=1\n";
        let root = create_system("cpu pids\n", "", Some(line));
        assert!(enable_memory_controller(root.path()).unwrap().is_some());
        fs::write(root.path().join("proc/cmdline"), line).unwrap();
        assert_eq!(enable_memory_controller(root.path()).unwrap(), None);
    }

    #[test]
    fn only_added_options_are_removed() {
        let cmdline = "console=tty1 cgroup_memory=1 root=x rootwait\n";
        let root = create_system("cpu pids\n", "", Some(cmdline));
        let path = enable_memory_controller(root.path()).unwrap().unwrap();
        enable_memory_controller(root.path()).unwrap();
        assert_ne!(fs::read_to_string(&path).unwrap(), cmdline);
        assert_eq!(remove_added_options(root.path()).unwrap().as_deref(), Some(path.as_path()));
        assert_eq!(fs::read_to_string(&path).unwrap(), cmdline);
        assert!(!root.path().join(ADDED_OPTIONS_FILE).exists());
        assert_eq!(remove_added_options(root.path()).unwrap(), None);
    }

    #[test]
    fn options_of_an_earlier_install_are_removed_too() {
        let root = create_system("cpu pids\n", "", Some("console=tty1\n"));
        let path = enable_memory_controller(root.path()).unwrap().unwrap();
        // Someone removes one of the two options, and the next `install` adds it again.
        fs::write(&path, "console=tty1 cgroup_enable=memory\n").unwrap();
        enable_memory_controller(root.path()).unwrap();
        assert!(fs::read_to_string(&path).unwrap().contains("cgroup_memory=1"));
        remove_added_options(root.path()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "console=tty1\n");
    }

    #[test]
    fn pressure_information_is_added_to_an_earlier_installation_and_removed() {
        let root = create_system("cpu pids\n", "", Some("console=tty1\n"));
        let path = enable_memory_controller(root.path()).unwrap().unwrap();
        assert_eq!(enable_pressure_information(root.path()).unwrap().as_ref(), Some(&path));
        assert_eq!(enable_pressure_information(root.path()).unwrap(), None);
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(text, "console=tty1 cgroup_enable=memory cgroup_memory=1 psi=1\n");
        remove_added_options(root.path()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "console=tty1\n");
    }

    #[test]
    fn pressure_option_is_only_added_if_the_next_boot_needs_it() {
        let is_added = |file: Option<&str>, booted: &str, has_pressure: bool| {
            let root = create_system("memory\n", "", file);
            fs::write(root.path().join("proc/cmdline"), booted).unwrap();
            if has_pressure {
                replace_file(&root.path().join("proc/pressure/memory"), b"some", 0o644).unwrap();
            }
            enable_pressure_information(root.path()).unwrap().is_some()
        };
        assert!(is_added(Some("quiet"), "quiet", false));
        assert!(is_added(Some("quiet"), "quiet psi=1", true), "removed and installed again since the boot");
        assert!(!is_added(Some("quiet"), "quiet", true), "the kernel's default");
        assert!(!is_added(Some("quiet psi=0"), "quiet psi=0", false), "the user's choice");
        assert!(!is_added(None, "quiet", false));
    }

    #[test]
    fn remedy_depends_on_what_is_done() {
        let root = create_system("cpu pids\n", "", Some("console=tty1\n"));
        assert!(
            memory_controller_remedy(root.path()).starts_with("add `cgroup_enable=memory cgroup_memory=1`")
        );
        enable_memory_controller(root.path()).unwrap();
        assert!(memory_controller_remedy(root.path()).starts_with("reboot"));
        fs::write(root.path().join("proc/cmdline"), "cgroup_enable=memory cgroup_memory=1").unwrap();
        assert!(memory_controller_remedy(root.path()).contains("CONFIG_MEMCG"));
    }

    #[test]
    fn swap_is_only_changed_with_consent() {
        let root = create_system("cpu pids\n", "", None);
        replace_file(&root.path().join("usr/lib/systemd/system-generators/zram-generator"), b"", 0o755)
            .unwrap();
        for (confirmation, is_changed) in [(Confirmation::NoTerminal, false), (Confirmation::Given, true)] {
            offer_memory_compression(root.path(), confirmation).unwrap();
            assert_eq!(root.path().join("etc").exists(), is_changed);
        }
    }

    #[test]
    fn unknown_system_gets_instructions() {
        let root = create_system("cpu\n", "", None);
        assert!(enable_memory_controller(root.path()).unwrap_err().to_string().contains("cgroup_memory=1"));
    }
}
