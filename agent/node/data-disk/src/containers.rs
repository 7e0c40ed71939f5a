//! Finds the processes of containers without the runtime, whose files may be on a disk that has failed.

use std::fs;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};

/// Returns the processes whose root is the overlay of a container in this data directory.
pub(crate) fn find_container_processes(data_dir: &Path) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    pids.filter(|pid| {
        let table = fs::read(format!("/proc/{}/mountinfo", pid.as_raw_nonzero())).unwrap_or_default();
        has_root_in(&String::from_utf8_lossy(&table), data_dir)
    })
    .collect()
}

pub(crate) fn kill_containers(data_dir: &Path) {
    for pid in find_container_processes(data_dir) {
        // The process may have ended already.
        let _ = kill_process(pid, Signal::KILL);
    }
}

fn has_root_in(mount_table: &str, data_dir: &Path) -> bool {
    let roots = sys::parse_mountinfo(mount_table).filter(|mount| mount.mount_point == Path::new("/"));
    let options = roots.flat_map(|root| root.superblock_options.split(','));
    let mut upper_dirs = options.filter_map(|option| option.strip_prefix("upperdir="));
    upper_dirs.any(|directory| sys::unescape_mount_path(directory).starts_with(data_dir.join("containers")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_processes_inside_a_container_match() {
        let matches = |mount_point: &str, upper_dir: &str| {
            let table =
                format!("9 1 0:5 / {mount_point} rw - overlay overlay rw,lowerdir=a,upperdir={upper_dir}\n");
            has_root_in(&table, Path::new("/my data/bramble"))
        };
        assert!(matches("/", r"/my\040data/bramble/containers/a/upper"));
        assert!(!matches("/rootfs", r"/my\040data/bramble/containers/a/upper"));
        assert!(!matches("/", r"/my\040data/bramble-lab/containers/a/upper"));
    }
}
