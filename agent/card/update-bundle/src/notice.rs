//! Notices: what an owner has to know before a release is installed.
//!
//! Released cards refuse unknown fields in the index and the manifest, but accept any boot file. So a notice is the file
//! `boot/notices/VERSION.txt`, whose checksum is signed like all others. Notices are the first files of a bundle, so that a node
//! reads them without downloading the system.

use crate::manifest::{BundleFile, BundleManifest, ManifestError};
use crate::version::SystemVersion;

const NAME_PREFIX: &str = "boot/notices/";
const TAR_BLOCK_SIZE: u64 = 512;
/// All notices of a bundle, with their tar headers.
pub(crate) const MAX_NOTICES_SIZE: u64 = 32 * 1024;

/// A bundle also has the notices of earlier releases, because a node can skip releases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReleaseNotice {
    /// The release that has made the change.
    pub version: String,
    pub text: String,
}

impl ReleaseNotice {
    /// Whether a system of this version lacks the change.
    #[must_use]
    pub fn concerns(&self, running_version: &str) -> bool {
        SystemVersion::parse(running_version).is_older_than(&SystemVersion::parse(&self.version))
    }

    /// The name of the notice in a bundle.
    #[must_use]
    pub fn file_name(&self) -> String {
        format!("{NAME_PREFIX}{}.txt", self.version)
    }
}

impl std::fmt::Display for ReleaseNotice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Notice of version {}: {}", self.version, self.text.trim())
    }
}

/// Returns the version and the file of each notice. Fails if a node would overlook a notice.
pub(crate) fn list_notice_files(
    manifest: &BundleManifest,
) -> Result<Vec<(&str, &BundleFile)>, ManifestError> {
    let (mut notices, mut total_size) = (Vec::new(), 0);
    for (index, file) in manifest.files.iter().enumerate() {
        let Some(name) = file.name.strip_prefix(NAME_PREFIX) else { continue };
        let refuse = |why| ManifestError::InvalidFile { name: file.name.clone(), why };
        let version = name.strip_suffix(".txt").filter(|version| SystemVersion::parse(version).is_numbered());
        let version =
            version.ok_or_else(|| refuse("the name of a notice is a version, such as 1.2.0.txt"))?;
        total_size += TAR_BLOCK_SIZE + file.size.next_multiple_of(TAR_BLOCK_SIZE);
        if index != notices.len() || total_size > MAX_NOTICES_SIZE {
            return Err(refuse("notices have to be the first files, and at most 32 KiB together"));
        }
        notices.push((version, file));
    }
    Ok(notices)
}
