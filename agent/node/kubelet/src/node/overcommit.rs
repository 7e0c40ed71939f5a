//! Lets processes reserve more memory than the node has, as upstream's kubelet does. Redis, for example, forks to save
//! its data, which fails otherwise.

use std::fs;
use std::os::unix::fs::MetadataExt;

const OVERCOMMIT_SETTING: &str = "/proc/sys/vm/overcommit_memory";
/// `PROC_PID_INIT_INO` of the kernel.
const INITIAL_PID_NAMESPACE_INODE: u64 = 0xefff_fffc;

/// The setting is one of the whole machine, so an agent in a container leaves it alone.
pub(crate) fn allow_memory_overcommit() {
    let is_on_machine =
        fs::metadata("/proc/self/ns/pid").is_ok_and(|file| file.ino() == INITIAL_PID_NAMESPACE_INODE);
    if is_on_machine && let Err(error) = fs::write(OVERCOMMIT_SETTING, "1") {
        tracing::warn!(%error, "cannot set vm.overcommit_memory");
    }
}
