//! Helpers for files, mounts, processes, time and error messages that several crates share.

mod async_fd;
mod backoff;
mod boxed_task;
mod clock;
mod error_chain;
mod fd_passing;
mod file_operation;
mod files;
mod low_priority;
mod machine_usage;
mod memory;
mod mounts;
mod process;
mod size;
mod sockets;
mod time;

pub use async_fd::register_async_fd;
pub use backoff::{Backoff, doubled_delay};
pub use boxed_task::{spawn_boxed, task_span};
pub use clock::is_clock_synchronized;
pub use error_chain::{error_chain, format_error_chain, join_error_messages};
pub use fd_passing::{receive_with_fds, send_with_fds};
pub use file_operation::{run_blocking, run_file_operation};
pub use files::atomic_file::{
    FileReplacement, ReplaceFileError, UncommittedFile, sync_parent_directory, write_atomic,
    write_atomic_unsynced,
};
pub use files::directory_watch::DirectoryWatch;
pub use files::disk_usage::{DiskUsage, measure_disk_usage};
pub use files::disk_usage_cache::DiskUsageCache;
pub use files::failed_disk::{ignore_disk_failure, is_disk_failure};
pub use files::missing::{ignore_missing, list_directory};
pub use files::private_directory::create_private_directory;
pub use files::remove_tree::remove_tree;
pub use files::write_back::{BATCH_BYTES, FileWriteBack, WriteBack, write_dirty_pages};
pub use low_priority::{NormalPriority, read_thread_writes, run_at_low_priority, spawn_at_low_priority};
pub use machine_usage::{CpuTicks, InterfaceStats, MachineMemory, TrafficCounters};
pub use memory::code_lock::lock_code_in_memory;
pub use memory::heap_trim;
pub use mounts::table::{MountEntry, parse_mountinfo, unescape_mount_path};
pub use mounts::{
    is_mount_point, is_mount_shared, isolate_from_host_mounts, make_mount_shared, unmount_below,
};
pub use process::{open_pidfd, process_start_time, read_boot_id, wait_for_process_exit};
pub use size::format_size;
pub use sockets::{CLUSTER_INTERFACE_PREFIX, defer_port_selection, set_socket_option};
pub use time::{now_rfc3339, sleep_until_deadline, unix_now};
