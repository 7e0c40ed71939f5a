//! Reports the mounts of running pods that no longer work. It neither reads directories nor writes, so disks stay asleep.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kubelet::{Kubelet, RunningMount};
use problem_kinds::{
    FaultRegistry, ObjectFault, PhysicalTask, ProblemKind, ProblemSeverity, Remedy, RemedyCommand,
    scale_problem_delay,
};
use rustix::fs::{Mode, OFlags, ResolveFlags, StatVfsMountFlags};
use sys::MountEntry;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const READ_ONLY_FILE_SYSTEMS: [&str; 3] = ["erofs", "iso9660", "squashfs"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MountFailure {
    /// The node has nothing or something else at the path that was mounted.
    Detached,
    /// Editors and package managers replace files, and the pod keeps the old content.
    OutdatedFile,
    Unresponsive,
    Failing,
    ReadOnly,
    Full,
}

/// Runs until the future is dropped.
pub async fn report_mounts(node: String, kubelet: Arc<Kubelet>, data_dir: PathBuf, registry: FaultRegistry) {
    let reporter = registry.add_reporter(CHECK_INTERVAL * 5 / 2).judging(&[ProblemKind::MountFails]);
    loop {
        tokio::time::sleep(scale_problem_delay(CHECK_INTERVAL)).await;
        let mounts = kubelet.list_running_mounts().await;
        let mounts: Vec<_> =
            sys::run_blocking(|| mounts.into_iter().filter_map(MountProbe::new).collect()).await;
        let checks = mounts.into_iter().map(|probe| probe.find_fault(&node, data_dir.clone()));
        reporter.set(futures::future::join_all(checks).await.into_iter().flatten());
    }
}

struct MountProbe {
    mount: RunningMount,
    /// Probes of one file system wait for each other, so a hanging share blocks only one thread.
    lock_name: PathBuf,
    failure_in_table: Option<MountFailure>,
}

impl MountProbe {
    /// Returns `None` if the container has ended.
    fn new(mount: RunningMount) -> Option<Self> {
        let table = fs::read(format!("/proc/{}/mountinfo", mount.pid)).ok()?;
        let (table, path) = (String::from_utf8_lossy(&table), Path::new(&mount.spec.mount_path));
        // The table has another path if the mount point is behind a symbolic link.
        let entry = sys::parse_mountinfo(&table).rfind(|entry| entry.mount_point == path);
        let lock_name = PathBuf::from(match &entry {
            // Each pod has a tmpfs, which cannot hang and needs no thread of its own.
            Some(entry) if entry.file_system_type == "tmpfs" => "tmpfs",
            Some(entry) => entry.device_number,
            None => &mount.spec.name,
        });
        let failure_in_table = entry.and_then(|entry| judge_table_entry(&entry));
        Some(Self { mount, lock_name, failure_in_table })
    }

    async fn find_fault(self, node: &str, data_dir: PathBuf) -> Option<ObjectFault> {
        let (mount, lock_name) = (self.mount.clone(), self.lock_name.clone());
        let failure = match sys::run_file_operation(&lock_name, move || self.run(&data_dir)).await {
            Ok(Ok(failure)) => failure?,
            Ok(Err(error)) => is_storage_error(&error).then_some(MountFailure::Failing)?,
            Err(_) => MountFailure::Unresponsive,
        };
        Some(describe_failure(node, &mount, failure))
    }

    fn run(&self, data_dir: &Path) -> io::Result<Option<MountFailure>> {
        let RunningMount { pid, spec, host_path, claim_link, .. } = &self.mount;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let root = rustix::fs::open(format!("/proc/{pid}/root"), flags, Mode::empty())?;
        let file = File::from(rustix::fs::openat2(
            root,
            &spec.mount_path,
            flags,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        )?);
        let local_volume = claim_link.as_ref().filter(|link| link.is_symlink());
        let has_sub_path =
            [&spec.sub_path, &spec.sub_path_expr].into_iter().flatten().any(|path| !path.is_empty());
        if let Some(source) = host_path.as_ref().or(local_volume)
            && let Some(failure) = compare_with_source(&file, source, has_sub_path)?
        {
            return Ok(Some(failure));
        }
        // The node reports the state of its own disks, and the space of local volumes.
        let device = file.metadata()?.dev();
        if [data_dir, Path::new("/")].iter().any(|path| path.metadata().is_ok_and(|own| own.dev() == device))
        {
            return Ok(None);
        }
        let space = rustix::fs::fstatvfs(&file)?;
        let is_full =
            (space.f_blocks > 0 && space.f_bavail == 0) || (space.f_files > 0 && space.f_ffree == 0);
        let needs_space = local_volume.is_none() && !space.f_flag.contains(StatVfsMountFlags::RDONLY);
        Ok(self.failure_in_table.or((is_full && needs_space).then_some(MountFailure::Full)))
    }
}

/// Other errors mean that the container has ended, or that the share refuses root.
fn is_storage_error(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let errors = [
        Errno::IO,
        Errno::STALE,
        Errno::NOTCONN,
        Errno::HOSTDOWN,
        Errno::HOSTUNREACH,
        Errno::TIMEDOUT,
        Errno::NODEV,
    ];
    Errno::from_io_error(error).is_some_and(|errno| errors.contains(&errno))
}

fn judge_table_entry(entry: &MountEntry<'_>) -> Option<MountFailure> {
    let devices = Path::new("/sys/dev/block");
    if !entry.device_number.starts_with("0:")
        && devices.exists()
        && !devices.join(entry.device_number).exists()
    {
        return Some(MountFailure::Failing);
    }
    let is_for_writing =
        entry.mount_options.starts_with("rw") && !READ_ONLY_FILE_SYSTEMS.contains(&entry.file_system_type);
    (is_for_writing && (entry.is_read_only() || entry.has_stopped_after_error()))
        .then_some(MountFailure::ReadOnly)
}

/// A subpath is not looked up on the node, because the pod controls the links in its volume.
fn compare_with_source(file: &File, source: &Path, has_sub_path: bool) -> io::Result<Option<MountFailure>> {
    let mounted = file.metadata()?;
    let Some(current) = sys::ignore_missing(source.metadata())? else {
        return Ok(Some(MountFailure::Detached));
    };
    // The file of a device keeps working if the device returns with the same number.
    let identity =
        |file: &Metadata| if file.rdev() == 0 { (file.dev(), file.ino()) } else { (file.rdev(), 0) };
    let is_replaced = if has_sub_path {
        fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?
            .to_string_lossy()
            .ends_with(" (deleted)")
    } else {
        !source.starts_with("/proc") && identity(&mounted) != identity(&current)
    };
    Ok(is_replaced.then_some(if mounted.is_file() {
        MountFailure::OutdatedFile
    } else {
        MountFailure::Detached
    }))
}

fn describe_failure(node: &str, mount: &RunningMount, failure: MountFailure) -> ObjectFault {
    use ProblemSeverity::{Advice, AtRisk, Down};
    let RunningMount { namespace, pod, spec, .. } = mount;
    let fault = ObjectFault::new(ProblemKind::MountFails, "Pod", namespace, pod);
    let mut remedy =
        Remedy::new().inspect("See the source of the volume", fault.kubectl_command("describe", "pod"));
    let (state, severity) = match failure {
        MountFailure::Detached => ("was deleted, replaced or disconnected while the pod runs", Down),
        MountFailure::OutdatedFile => ("still has the old content of a file that was replaced", Advice),
        MountFailure::Unresponsive => ("does not answer", Down),
        MountFailure::Failing => ("has lost its disk or share, or returns errors", Down),
        MountFailure::ReadOnly => ("is mounted for writing, but its file system is read-only", Down),
        MountFailure::Full => ("is full, or has no inodes left", AtRisk),
    };
    remedy = match failure {
        MountFailure::OutdatedFile => remedy,
        MountFailure::Full if spec.mount_path == "/dev/shm" => {
            remedy.advise("If the node has enough memory, mount an `emptyDir` with `medium: Memory` and a larger `sizeLimit` at /dev/shm")
        }
        MountFailure::Full => remedy.physical(
            "Enlarge the volume, or delete data that you no longer need",
            PhysicalTask::FreeDiskSpace,
        ),
        MountFailure::Detached => {
            remedy = remedy.advise(
                "If the application still shows data, export that data first. The pod may hold the last copy",
            );
            if mount.claim_link.is_some() {
                remedy =
                    remedy.inspect("See whether a copy or a backup has the data", "kube-config volume ls");
            }
            remedy.physical(
                "Put the directory back, or connect its disk or device",
                PhysicalTask::ReconnectDisk,
            )
        }
        _ => remedy
            .inspect("Read the kernel's messages", RemedyCommand::new("journalctl -k -n 50"))
            .physical(
                "If the volume is a share, check that its server runs and exports the share",
                PhysicalTask::CheckServer,
            )
            .physical(
                "If the volume is on a disk, check its cable and power, and mount the disk again",
                PhysicalTask::ReconnectDisk,
            ),
    };
    remedy = match failure {
        MountFailure::Full => remedy,
        _ if mount.has_controller => {
            remedy.run("If the problem stays when the source is in order, replace the pod, which clears its `emptyDir` volumes", fault.kubectl_command("delete", "pod"))
        }
        _ => remedy.correct_object(
            "When the source is in order, create the pod again from its manifest",
            "Pod",
            namespace,
            pod,
        ),
    };
    fault
        .with_explanation(format!("The volume {} of the pod {pod} on {node} {state}.", spec.name))
        .with_severity(severity)
        .with_remedy(remedy.on_node(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_and_replaced_sources_are_found() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("volume");
        fs::create_dir(&path).unwrap();
        let file = File::open(&path).unwrap();
        let compare = || {
            [(path.as_path(), false), (parent.path(), true)]
                .map(|(source, has_sub_path)| compare_with_source(&file, source, has_sub_path).unwrap())
        };
        assert_eq!(compare(), [None; 2]);
        fs::remove_dir(&path).unwrap();
        assert_eq!(compare(), [Some(MountFailure::Detached); 2]);
        fs::create_dir(&path).unwrap();
        assert_eq!(compare(), [Some(MountFailure::Detached); 2]);
    }

    #[test]
    fn only_a_mount_for_writing_fails_by_being_read_only() {
        for (options, fails) in [
            ("rw - ext4 d rw", false),
            ("ro - ext4 d ro", false),
            ("rw - erofs d ro", false),
            ("rw - ext4 d ro", true),
            ("rw - ext4 d rw,emergency_ro", true),
        ] {
            let table = format!("2 1 0:9 / /data {options}");
            let entry = sys::parse_mountinfo(&table).next().unwrap();
            assert_eq!(judge_table_entry(&entry), fails.then_some(MountFailure::ReadOnly), "{options}");
        }
    }
}
