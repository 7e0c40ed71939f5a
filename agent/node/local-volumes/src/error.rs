//! Why a local volume cannot be used, copied, moved or deleted.

use std::io;
use std::path::{Path, PathBuf};

use problem_kinds::RemedyCommand;
use resources::rules::storage::MISSING_DIRECTORY_PREFIX;
use state_file::StateFileError;
use state_file::protected_file::ProtectedFileError;

/// The text is shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum LocalVolumeError {
    #[error(
        "{MISSING_DIRECTORY_PREFIX} {0} is missing: mount its disk, undo a deletion with `kube-config volume undelete`, \
         restore a backup with `kube-config volume restore`, or \
         continue from a copy with `kube-config volume recover`. To start with an empty volume, type `{command}` on the node",
        command = RemedyCommand::new("mkdir -p -m 777").arg(.0.display())
    )]
    DirectoryMissing(PathBuf),
    #[error(
        "the volume {path} is on the disk at {mount_point}, which is not mounted: mount it. If the volume has moved, \
         type `{}` on the node",
        RemedyCommand::new("rm").arg(record.display())
    )]
    DiskNotMounted { path: PathBuf, mount_point: PathBuf, record: PathBuf },
    #[error("the disk at {0} is not mounted: mount the disk, or remove its line from /etc/fstab on the node")]
    FstabDiskNotMounted(PathBuf),
    #[error("a pod on this node still uses the volume {0}")]
    InUse(PathBuf),
    #[error(
        "the volume {0} is a symbolic link, which is not followed: delete its target and the link on the node"
    )]
    SymbolicLink(PathBuf),
    #[error("the volume is being moved to another node")]
    Moving,
    #[error("the volume exceeds its claim, and was filling its disk: see `kube-config info`")]
    ExceedsClaim,
    #[error(
        "the volume is too large for a default copy, which may use a third of the other disk: make backups, name a \
         node with a larger disk in the claim's annotation bramble.io/copy-node, or set bramble.io/copy-interval"
    )]
    TooLargeForDefaultCopy,
    #[error("a default copy uses only half of the spare space")]
    NoSpareSpace(#[source] disk_space::DiskSpaceError),
    #[error(transparent)]
    DiskSpace(#[from] disk_space::DiskSpaceError),
    /// The error of several volumes that are copied together.
    #[error(transparent)]
    Shared(#[from] std::sync::Arc<Self>),
    #[error("the volume is getting files from a backup")]
    BeingRestored,
    #[error(
        "{MISSING_DIRECTORY_PREFIX} is being restored. If that command was interrupted, continue with \
         `kube-config volume restore {claim} --at {backup}`"
    )]
    RestoreIncomplete { claim: String, backup: String },
    #[error(
        "{0:?} in the volume is a file or a symbolic link, and not a directory: restore that path instead"
    )]
    NotADirectory(PathBuf),
    #[error("a deleted pod may still write to the volume, and has not ended yet")]
    PreviousPodRuns,
    #[error(transparent)]
    Refused(#[from] volume_rules::VolumeRefusal),
    #[error(
        "new pods wait, because the cluster was restored and {node} may have newer data: start it, remove it with \
         `kubectl delete node {node}`, or continue with `kube-config volume recover {claim} --from {own_node}`"
    )]
    UnknownDataOfNode {
        node: String,
        own_node: String,
        claim: String,
        #[source]
        source: Option<Box<LocalVolumeError>>,
    },
    #[error(
        "the record of the volume's history is damaged. To continue with the files as they are, type \
         `{}*` on the node",
        RemedyCommand::new("rm -f")
            .arg(directory.join("second-copies").join(name).display())
            .arg(directory.join("epochs").join(name).display())
    )]
    RecordDamaged { directory: PathBuf, name: String, source: ProtectedFileError },
    #[error("cannot write the record of the volume's history")]
    WriteRecord(#[from] StateFileError),
    #[error("the volume's class enforces sizes, but the file system of {0} has no project quotas")]
    NoProjectQuotas(PathBuf),
    #[error(
        "the data in {0} is on another disk than the volume: give the new claim the class of the former claim"
    )]
    DataOnOtherDisk(PathBuf),
    #[error("the directory {0} for volumes does not exist: mount its disk, or create the directory")]
    ParentMissing(PathBuf),
    #[error("the volume does not have this node or task in the API")]
    NotAssigned,
    #[error("this node has no data {0} of a deleted volume: see `kube-config volume ls`")]
    NotDeleted(String),
    #[error("cannot read from the API")]
    Api(#[source] api_client::ApiError),
    #[error("cannot connect to {node}, which may be off or need an upgrade")]
    Connect { node: String, source: io::Error },
    #[error("cannot start the transfer")]
    Start(#[source] io::Error),
    #[error(transparent)]
    Copy(#[from] volume_copy::CopyError),
    #[error("{path}")]
    File { path: PathBuf, source: io::Error },
}

pub(crate) fn file_error(path: &Path) -> impl Fn(io::Error) -> LocalVolumeError {
    move |source| LocalVolumeError::File { path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_quoted_in_the_remedy() {
        let message = LocalVolumeError::DirectoryMissing("/srv/$(id) a".into()).to_string();
        assert!(message.contains("`mkdir -p -m 777 '/srv/$(id) a'`"), "{message}");
    }
}
