//! Why a copy has failed.

use std::io;
use std::path::{Path, PathBuf};

/// The text is shown to the user.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("cannot {action} {path}")]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error("the connection to the other node has failed")]
    Connection(#[source] io::Error),
    #[error("the other node has sent {0}")]
    Protocol(&'static str),
    /// An error of the receiver.
    #[error("{0}")]
    Refused(String),
    #[error("cannot pause the pods of the volume")]
    Pause(#[source] io::Error),
    #[error("the files change faster than they can be read within a pause of one second")]
    TooManyChanges,
    #[error("the disk of {0} is nearly full")]
    DiskFull(PathBuf),
    #[error("the copy in {0} is damaged or incomplete: delete it")]
    Damaged(PathBuf),
}

impl CopyError {
    pub(crate) fn is_lack_of_space(&self) -> bool {
        match self {
            Self::File { source, .. } => source.kind() == io::ErrorKind::StorageFull,
            other => matches!(other, Self::DiskFull(_)),
        }
    }
}

pub(crate) type Result<T> = std::result::Result<T, CopyError>;

pub(crate) fn file_error<E: Into<io::Error>>(action: &'static str, path: &Path) -> impl Fn(E) -> CopyError {
    move |source| CopyError::File { action, path: path.to_owned(), source: source.into() }
}
