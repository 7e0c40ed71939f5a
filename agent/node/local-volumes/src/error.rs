//! Why a local volume cannot be used, copied, moved or deleted.

use std::io;
use std::path::{Path, PathBuf};

/// The text is shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum LocalVolumeError {
    #[error(
        "the volume's directory {0} is missing: mount its disk, restore it from a backup, or continue from a copy with \
         `kube-config volume recover`. To start with an empty volume, type `mkdir -p -m 777 {0}` on the node"
    )]
    DirectoryMissing(PathBuf),
    #[error(
        "the volume {path} is on the disk at {mount_point}, which is not mounted: mount it. If the volume has moved, \
         type `rm {record}` on the node"
    )]
    DiskNotMounted { path: PathBuf, mount_point: PathBuf, record: PathBuf },
    #[error("a pod on this node still uses the volume {0}")]
    InUse(PathBuf),
    #[error(
        "the volume {0} is a symbolic link, which is not followed: delete its target and the link on the node"
    )]
    SymbolicLink(PathBuf),
    #[error("the volume is being moved to another node")]
    Moving,
    #[error("{0} has older data than the volume had on its last node: see `kube-config volume ls`")]
    Outdated(PathBuf),
    #[error("the volume's class enforces sizes, but the file system of {0} has no project quotas")]
    NoProjectQuotas(PathBuf),
    #[error("the directory {0} for volumes does not exist")]
    ParentMissing(PathBuf),
    #[error(
        "{0} has newer data, or that of a lost card: see `kube-config volume ls`, and recover or delete it"
    )]
    CopyIsNewer(PathBuf),
    #[error("the volume does not have this node or task in the API")]
    NotAssigned,
    #[error("cannot read the PersistentVolume")]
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
