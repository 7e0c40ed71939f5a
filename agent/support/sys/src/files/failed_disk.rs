//! Recognizes the errors of a disk that has failed. A node with such a disk still has to start its agent, end its pods and
//! send its volumes.

use std::error::Error;
use std::io;

use rustix::io::Errno;

/// Whether an error or one of its causes says that a file system is read-only, immutable or damaged. A full disk is none
/// of these.
pub fn is_disk_failure(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.filter_map(|cause| cause.downcast_ref::<io::Error>()).any(|error| {
        matches!(
            Errno::from_io_error(error),
            Some(Errno::ROFS | Errno::IO | Errno::PERM | Errno::UCLEAN | Errno::BADMSG)
        ) || error.get_ref().is_some_and(|inner| is_disk_failure(inner))
    })
}

/// For writes that only clean up, and can wait until the disk works again.
///
/// # Errors
/// All errors except those of [`is_disk_failure`].
pub fn ignore_disk_failure(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| if is_disk_failure(&error) { Ok(()) } else { Err(error) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_has_not_failed() {
        for (code, expected) in [(Errno::ROFS, true), (Errno::NOSPC, false), (Errno::DQUOT, false)] {
            assert_eq!(is_disk_failure(&io::Error::other(io::Error::from(code))), expected, "{code}");
        }
    }
}
