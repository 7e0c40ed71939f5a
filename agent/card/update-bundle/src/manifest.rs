//! The manifest of an update bundle: which system it contains, and the size and checksum of each file.

use serde::{Deserialize, Serialize};

/// The supported format of an update bundle. It is part of the signed manifest, so no other signed file is
/// accepted as an update.
pub const MANIFEST_FORMAT: &str = "bramble-update/1";
/// Name of the root file system in a bundle. All other files are boot files and below `boot/`.
pub const ROOT_FILE_NAME: &str = "root.squashfs";

/// Limits for the values of a manifest, far above those of real bundles. They keep an untrusted bundle from
/// using much memory or time.
const MAX_ROOT_SIZE: u64 = 8 << 30;
const MAX_BOOT_FILE_SIZE: u64 = 256 << 20;
const MAX_FILES: usize = 512;
const MAX_NAME_LENGTH: usize = 90;

/// A file of an update bundle, as the manifest describes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BundleFile {
    /// `root.squashfs`, or `boot/` and the path in the slot's boot directory.
    pub name: String,
    /// Size of the file in bytes.
    pub size: u64,
    /// SHA-256 of the file in lower-case hexadecimal.
    pub sha256: String,
}

impl BundleFile {
    /// Returns the path in the slot's boot directory, or `None` for the root file system.
    #[must_use]
    pub fn boot_path(&self) -> Option<&str> {
        self.name.strip_prefix("boot/")
    }
}

/// The content of `manifest.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BundleManifest {
    /// Format of the bundle. This version only supports [`MANIFEST_FORMAT`].
    pub format: String,
    /// Version of the system.
    pub version: String,
    /// Name of the board config, such as `rpi-3`.
    pub board: String,
    /// Debian's name of the architecture, such as `arm64`.
    pub arch: String,
    /// The files of the bundle, in the order of the tar archive.
    pub files: Vec<BundleFile>,
}

/// Why the manifest of a bundle is refused.
#[derive(Debug, thiserror::Error)]
pub enum ManifestError {
    #[error("its manifest cannot be read")]
    InvalidJson(#[from] serde_json::Error),
    /// The bundle is from a newer Bramble.
    #[error("it has the format {0:?}, but this version of Bramble only supports {MANIFEST_FORMAT:?}")]
    UnsupportedFormat(String),
    #[error("its manifest has a file that is refused: {name:?}: {why}")]
    InvalidFile { name: String, why: &'static str },
    /// A required file is missing, or there are too many files.
    #[error("its manifest lists {0}")]
    InvalidFileList(&'static str),
}

impl BundleManifest {
    /// Parses and validates `manifest.json`.
    ///
    /// # Errors
    /// If its format is not supported, or it lists a file that a node must not write.
    pub fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        #[derive(Deserialize)]
        struct FormatField {
            format: String,
        }
        let FormatField { format } = serde_json::from_slice(bytes)?;
        if format != MANIFEST_FORMAT {
            return Err(ManifestError::UnsupportedFormat(format));
        }
        let manifest: Self = serde_json::from_slice(bytes)?;
        manifest.validate()?;
        Ok(manifest)
    }

    #[must_use]
    pub fn root_file(&self) -> Option<&BundleFile> {
        self.files.iter().find(|file| file.name == ROOT_FILE_NAME)
    }

    #[must_use]
    pub fn boot_files_size(&self) -> u64 {
        self.files.iter().filter(|file| file.name != ROOT_FILE_NAME).map(|file| file.size).sum()
    }

    #[must_use]
    pub fn total_size(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    pub(crate) fn validate(&self) -> Result<(), ManifestError> {
        if self.files.len() > MAX_FILES {
            return Err(ManifestError::InvalidFileList("more than 512 files"));
        }
        for (index, file) in self.files.iter().enumerate() {
            let max_size = if file.name == ROOT_FILE_NAME { MAX_ROOT_SIZE } else { MAX_BOOT_FILE_SIZE };
            let message = if let Some(message) = invalid_name_reason(&file.name) {
                message
            } else if file.size > max_size {
                "it is too large"
            } else if self.files[..index].iter().any(|f| f.name.eq_ignore_ascii_case(&file.name)) {
                "it is listed twice"
            } else if file.sha256.len() != 64
                || !file.sha256.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
            {
                "its sha256 is not 64 lower-case hexadecimal digits"
            } else {
                continue;
            };
            return Err(ManifestError::InvalidFile { name: file.name.clone(), why: message });
        }
        if self.root_file().is_none() {
            return Err(ManifestError::InvalidFileList("no root filesystem"));
        }
        if !self.files.iter().any(|file| file.name == "boot/cmdline.txt") {
            return Err(ManifestError::InvalidFileList("no boot/cmdline.txt"));
        }
        Ok(())
    }
}

/// Returns why a name is refused. Names become paths on a FAT partition.
fn invalid_name_reason(name: &str) -> Option<&'static str> {
    if name == ROOT_FILE_NAME {
        return None;
    }
    let Some(path) = name.strip_prefix("boot/") else {
        return Some("only root.squashfs and files below boot/ are allowed");
    };
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._+-".contains(&byte);
    if name.len() > MAX_NAME_LENGTH || path.split('/').count() > 4 {
        return Some("its name is too long");
    }
    let is_valid = path
        .split('/')
        .all(|part| !part.is_empty() && !part.starts_with('.') && part.bytes().all(is_allowed));
    (!is_valid).then_some("its name has a part that is empty, hidden or has special characters")
}
