//! Checks what containers need of the kernel, and reads its log.

use std::fs;
use std::path::Path;

use super::CheckResult;
use crate::commands::install::memory_controller_remedy;
use crate::host::programs::run_program;

const REQUIRED_CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// The bridge and the `veth` devices are the network of pods.
const REQUIRED_MODULES: [&str; 3] = ["overlay", "bridge", "veth"];

/// Returns the kernel's messages since the boot, or `None` if only root can read them.
pub(super) async fn read_log() -> Option<String> {
    run_program("dmesg").await.ok()
}

pub(super) fn check_cgroups(root: &Path) -> CheckResult {
    const NAME: &str = "cgroups";
    let controllers = available_controllers(root);
    let is_missing = |name: &&str| !controllers.iter().any(|controller| controller == name);
    let missing: Vec<&str> = REQUIRED_CONTROLLERS.into_iter().filter(is_missing).collect();
    if missing.is_empty() {
        return CheckResult::ok(NAME, "the kernel can limit the processors, memory and processes of pods");
    }
    let found = format!("the kernel lacks the controllers {}", missing.join(", "));
    let remedy = if missing.contains(&"memory") {
        memory_controller_remedy(root)
    } else {
        "use a kernel with these controllers, and mount /sys/fs/cgroup".to_owned()
    };
    CheckResult::problem(NAME, found, remedy)
}

/// cgroup v2 lists its controllers in a file. Those of v1 are options of its mounts.
fn available_controllers(root: &Path) -> Vec<String> {
    let read = |name: &str| fs::read_to_string(root.join(name)).unwrap_or_default();
    let unified = read("sys/fs/cgroup/cgroup.controllers");
    if !unified.trim().is_empty() {
        return unified.split_ascii_whitespace().map(str::to_owned).collect();
    }
    let mounts = read("proc/self/mounts");
    let options = mounts.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split(' ').collect();
        (fields.get(2) == Some(&"cgroup")).then(|| fields.get(3).copied())?
    });
    options.flat_map(|options| options.split(',')).map(str::to_owned).collect()
}

pub(super) fn check_modules(root: &Path) -> CheckResult {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    check_modules_of(root, &release)
}

fn check_modules_of(root: &Path, release: &str) -> CheckResult {
    const NAME: &str = "modules";
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let file_systems = read(&root.join("proc/filesystems"));
    let has_overlay = file_systems.lines().any(|line| line.split_whitespace().last() == Some("overlay"));
    let directory = root.join("lib/modules").join(release);
    if !directory.is_dir() {
        if has_overlay {
            return CheckResult::unknown(
                NAME,
                format!("the kernel has overlay, but /lib/modules/{release} is missing"),
            );
        }
        let found = format!("those of the running kernel {release} are missing");
        return CheckResult::problem(NAME, found, "reboot, since an update has replaced the kernel");
    }
    let lists = ["modules.builtin", "modules.dep"].map(|name| read(&directory.join(name)));
    let is_available = |name: &str| {
        let mut modules = lists.iter().flat_map(|list| list.lines()).map(module_name);
        (has_overlay && name == "overlay") || modules.any(|module| module == name)
    };
    let missing: Vec<&str> = REQUIRED_MODULES.into_iter().filter(|name| !is_available(name)).collect();
    if missing.is_empty() {
        return CheckResult::ok(NAME, format!("the kernel has {}", REQUIRED_MODULES.join(", ")));
    }
    let found = format!("the kernel lacks {}", missing.join(", "));
    CheckResult::problem(NAME, found, "use the kernel of your distribution, with all its modules")
}

/// Returns `overlay` for `kernel/fs/overlayfs/overlay.ko.xz: ...`.
fn module_name(line: &str) -> &str {
    let path = line.split(':').next().unwrap_or(line);
    let file = path.rsplit('/').next().unwrap_or(path);
    file.split(".ko").next().unwrap_or(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    fn create_system(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn controllers_of_both_cgroup_versions_are_found() {
        let unified = create_system(&[("sys/fs/cgroup/cgroup.controllers", "cpuset cpu io memory pids\n")]);
        assert_eq!(check_cgroups(unified.path()).status, CheckStatus::Ok);
        let mounts = "cgroup /sys/fs/cgroup/cpu,cpuacct cgroup rw,nosuid,cpu,cpuacct 0 0\n\
                      cgroup /sys/fs/cgroup/pids cgroup rw,nosuid,pids 0 0\n";
        let hierarchies = create_system(&[("proc/self/mounts", mounts)]);
        let check = check_cgroups(hierarchies.path());
        assert_eq!(check.status, CheckStatus::Problem);
        assert!(check.message.ends_with("controllers memory"), "{check}");
        assert!(check.remedy.as_ref().unwrap().contains("cgroup_enable=memory"), "{check}");
    }

    #[test]
    fn missing_modules_are_found() {
        let check = |files: &[(&str, &str)]| check_modules_of(create_system(files).path(), "6.12");
        let builtin = ("lib/modules/6.12/modules.builtin", "kernel/net/bridge/bridge.ko\n");
        let all = "kernel/fs/overlayfs/overlay.ko.xz:\nkernel/drivers/net/veth.ko.xz: kernel/net/x.ko.xz\n";
        assert_eq!(check(&[builtin, ("lib/modules/6.12/modules.dep", all)]).status, CheckStatus::Ok);
        let without_veth =
            check(&[builtin, ("lib/modules/6.12/modules.dep", "kernel/fs/overlayfs/overlay.ko:\n")]);
        assert!(without_veth.message.ends_with("lacks veth"), "{without_veth}");
    }

    #[test]
    fn replaced_kernel_needs_a_reboot() {
        let check = |files: &[(&str, &str)]| check_modules_of(create_system(files).path(), "6.12");
        let updated = check(&[("lib/modules/6.13/modules.dep", ""), ("proc/filesystems", "\text4\n")]);
        assert_eq!(updated.status, CheckStatus::Problem);
        assert!(updated.remedy.as_ref().unwrap().starts_with("reboot"), "{updated}");
        assert_eq!(check(&[("proc/filesystems", "nodev\toverlay\n")]).status, CheckStatus::Unknown);
    }
}
