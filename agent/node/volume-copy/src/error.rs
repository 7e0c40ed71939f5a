//! Why a copy has failed.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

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
    #[error("the copy in {0} is damaged or incomplete: copy the volume again")]
    Damaged(PathBuf),
    #[error("the copy in {0} is being exported or received: try again later")]
    Locked(PathBuf),
    #[error("the copy in {0} has changed while it was read: try again")]
    Changed(PathBuf),
    #[error("cannot write the archive")]
    Archive(#[source] io::Error),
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

/// Whether the disk has lost the data. Other errors, such as a lack of memory, say nothing about a file.
pub(crate) fn is_media_error(error: &io::Error) -> bool {
    // ext4 reports damaged structures with EUCLEAN, and wrong checksums of its metadata with EBADMSG.
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG))
}

/// Returns `None` instead of an error for which [`is_media_error`] is true.
pub(crate) fn ignore_media_error<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_media_error(&error) => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn file_error<E: Into<io::Error>>(action: &'static str, path: &Path) -> impl Fn(E) -> CopyError {
    move |source| CopyError::File { action, path: path.to_owned(), source: source.into() }
}
