//! Adds containers to the cgroup whose BPF programs let pods connect to the endpoints of services directly, or
//! excludes them from these programs. The programs themselves belong to the `network` crate.

use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use bpf::{AttachMode, Hook, Instruction, Program, Register};

use crate::cgroup::{CgroupHierarchy, join_cgroup_path};
use crate::container::bundle::ShimJob;

/// Returns the directory of a cgroup of version 2, to which BPF programs can be attached. `cgroup_root` is that of the
/// runtime's configuration. Returns `None` on machines that only have version 1.
pub fn unified_cgroup_dir(cgroup_root: &str, path: &str) -> io::Result<Option<PathBuf>> {
    Ok(CgroupHierarchy::detect()?.unified_dir(&join_cgroup_path(cgroup_root, path)))
}

/// Opens the file with which a process joins a container's cgroup in a v2 hierarchy that exists beside those of
/// version 1. libcontainer adds processes only to the latter. Errors are only logged, because the service proxy
/// forwards the connections of processes in other cgroups.
pub(crate) fn open_cgroup_beside_v1(hierarchy: &CgroupHierarchy, cgroup: &str) -> Option<File> {
    let dir = hierarchy.unified_dir(cgroup).filter(|_| !hierarchy.is_v2())?;
    let file =
        fs::create_dir_all(&dir).and_then(|()| File::options().write(true).open(dir.join("cgroup.procs")));
    file.inspect_err(|error| eprintln!("join cgroup {}: {error}", dir.display())).ok()
}

/// Attaches programs to the container's cgroup that change nothing. They take the place of those that apply to all
/// pods.
pub(crate) fn keep_service_addresses(job: &ShimJob, hierarchy: &CgroupHierarchy) {
    let Some(dir) = hierarchy.unified_dir(&job.cgroup).filter(|_| job.spec.keeps_service_addresses) else {
        return;
    };
    let allow = [Instruction::set(Register::R0, 1), Instruction::exit()];
    for hook in [Hook::ConnectIpv4, Hook::ConnectIpv6] {
        let result =
            Program::load(hook, &allow).and_then(|program| program.attach(&dir, AttachMode::Overridable));
        // A kernel that refuses this program also refuses those of the pods.
        if let Err(error) = result {
            eprintln!("shim: attach BPF program to {}: {error}", dir.display());
        }
    }
}
