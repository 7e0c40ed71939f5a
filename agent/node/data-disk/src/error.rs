//! The errors of this crate. Their texts are shown to the user.

use std::io;
use std::path::{Path, PathBuf};

use crate::plan::DiskRefusal;

pub(crate) type Result<T> = std::result::Result<T, DataDiskError>;

#[derive(Debug, thiserror::Error)]
pub enum DataDiskError {
    #[error("cannot {action} {}", path.display())]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot run {program}, which is in the package {package}")]
    ProgramStart { program: &'static str, package: &'static str, source: io::Error },
    #[error("{program} failed: {output}")]
    ProgramFailed { program: &'static str, output: String },
    #[error("cannot understand the output of lsblk")]
    DeviceList(#[source] serde_json::Error),
    #[error("{} is not a disk or a partition: `lsblk` lists them", .0.display())]
    NotADisk(PathBuf),
    #[error("{} is on the disk that this system runs from", .0.display())]
    SystemDisk(PathBuf),
    #[error("{} is in use: {reason}", device.display())]
    InUse { device: PathBuf, reason: String },
    #[error("{} is write-protected", .0.display())]
    WriteProtected(PathBuf),
    #[error("{} has changed since it was examined: type the command again", .0.display())]
    DiskChanged(PathBuf),
    #[error("{} cannot be used", device.display())]
    Refused { device: PathBuf, source: DiskRefusal },
    #[error(
        "{} is not formatted, because {} is a data disk of Bramble: name that disk, or disconnect it",
        device.display(), other.display()
    )]
    OtherDataDisk { device: PathBuf, other: PathBuf },
    #[error("{} has room for {available_mib} MiB, but the data needs {needed_mib} MiB", target.display())]
    NoSpace { target: PathBuf, available_mib: u64, needed_mib: u64 },
    #[error("data_dir {} cannot be moved: {reason}", path.display())]
    UnsuitableDirectory { path: PathBuf, reason: &'static str },
    #[error("a file system is mounted at {}: unmount it first", .0.display())]
    ForeignMount(PathBuf),
    #[error("{} has data from an interrupted move: copy what you need, and delete it", .0.display())]
    LeftoverData(PathBuf),
    #[error("containers still run (process {0}): start the agent, which has to stop them")]
    ContainersRun(i32),
    #[error("the copy {} differs from its original in {property}, so the original stays in use", path.display())]
    CopyDiffers { path: PathBuf, property: &'static str },
    #[error("cannot stop the node")]
    StopNode(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("this node has a data disk already: `kube-config data-disk --undo` moves the data back first")]
    HasDataDisk,
    #[error("this node has no data disk")]
    NoDataDisk,
    #[error("the data disk works: `kube-config data-disk --undo` moves the data back")]
    DiskWorks,
    #[error("`kube-config data-disk` is running, or the data disk is being checked")]
    Busy,
    #[error(
        "the data disk (UUID {0}) is missing: connect it, and check its power supply. If it is lost, \
         `kube-config data-disk --forget` starts this node without its data"
    )]
    DiskMissing(String),
    #[error("several disks have the UUID of the data disk ({0}): disconnect the copies")]
    DuplicateUuid(String),
    #[error("the data disk {0} needs a repair: type `e2fsck {0}`. The automatic check printed: {1}")]
    NeedsRepair(String, String),
    #[error(
        "the disk with UUID {0} no longer has this node's data: `kube-config data-disk --forget` starts this \
         node without it"
    )]
    DataGone(String),
}

pub(crate) fn file_error<E: Into<io::Error>>(
    action: &'static str,
    path: &Path,
) -> impl Fn(E) -> DataDiskError {
    move |source| DataDiskError::File { action, path: path.to_owned(), source: source.into() }
}
