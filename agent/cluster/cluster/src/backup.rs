//! The file format of backups.
//!
//! A backup is a tar archive, compressed with gzip:
//!
//! | entry | content |
//! |---|---|
//! | `manifest.json` | a [`Manifest`]; always the first entry |
//! | `state` | all records of the cluster's store, as the `store` crate encodes them |
//! | `files/PATH` | files of the node's data directory without which the state cannot be read |
//!
//! If the backup includes volumes, a second compressed archive follows in the same file. GNU tar writes and
//! reads it. The checksums of gzip cover everything, and the manifest says whether the second archive exists,
//! so that a damaged or truncated file is always detected.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read, Write};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};

/// The newest format of backups that this version reads, and the one that it writes.
pub const BACKUP_FORMAT: u32 = 1;

const MANIFEST_ENTRY: &str = "manifest.json";
const STATE_ENTRY: &str = "state";
const FILES_PREFIX: &str = "files/";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("this is not a backup of a cluster")]
    NotABackup,
    #[error("the backup is damaged or incomplete")]
    Damaged(#[source] io::Error),
    #[error(
        "the backup has format {0}, but this version reads only formats up to {BACKUP_FORMAT}: upgrade this node"
    )]
    NewerFormat(u32),
    #[error("the manifest of the backup is invalid")]
    InvalidManifest(#[source] serde_json::Error),
}

/// Describes the content of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The [`BACKUP_FORMAT`] that a version must support to restore this backup.
    pub format: u32,
    /// When the backup was created, in seconds since 1970.
    pub created: i64,
    /// The version of the agent that created it.
    pub version: String,
    pub cluster_id: String,
    /// The store's revision.
    pub revision: u64,
    /// The cluster's incarnation. It grows each time the cluster is restored.
    #[serde(default)]
    pub incarnation: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<IncludedVolumes>,
}

/// The volumes in a backup. All are of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncludedVolumes {
    pub node: String,
    /// The names of the PersistentVolumes, which are also those of their directories.
    pub names: Vec<String>,
}

/// A backup without the data of its volumes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateBackup {
    pub manifest: Manifest,
    pub state: Vec<u8>,
    /// The content of the files by their path in the data directory.
    pub files: BTreeMap<String, Vec<u8>>,
}

impl StateBackup {
    /// Returns the compressed archive.
    ///
    /// # Errors
    /// If the path of a file cannot be stored in a tar archive.
    pub fn encode(&self) -> io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        let mut append = |path: &str, content: &[u8]| {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(u64::try_from(self.manifest.created).unwrap_or(0));
            archive.append_data(&mut header, path, content)
        };
        append(MANIFEST_ENTRY, &serde_json::to_vec_pretty(&self.manifest)?)?;
        append(STATE_ENTRY, &self.state)?;
        for (path, content) in &self.files {
            append(&format!("{FILES_PREFIX}{path}"), content)?;
        }
        archive.into_inner()?.finish()
    }

    /// Reads and verifies the first archive of a backup. `source` is then at the archive of the volumes, or
    /// at its end.
    ///
    /// # Errors
    /// If this is not a backup, or if it is damaged or has a newer format.
    pub fn read(source: &mut impl BufRead) -> Result<Self, BackupError> {
        let start = source.fill_buf().map_err(BackupError::Damaged)?;
        if !start.is_empty() && !GZIP_MAGIC.starts_with(&start[..start.len().min(2)]) {
            return Err(BackupError::NotABackup);
        }
        let mut stream = GzDecoder::new(source);
        let result = Self::read_entries(&mut stream);
        // The checksum is at the end. If it is wrong, other errors are only a consequence of the damage.
        match io::copy(&mut stream, &mut io::sink()) {
            Err(error) => Err(BackupError::Damaged(error)),
            Ok(_) => result,
        }
    }

    fn read_entries(stream: &mut impl Read) -> Result<Self, BackupError> {
        let (mut manifest, mut state, mut files) = (None, None, BTreeMap::new());
        for entry in tar::Archive::new(stream).entries().map_err(BackupError::Damaged)? {
            let mut entry = entry.map_err(BackupError::Damaged)?;
            let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            if manifest.is_none() && path != MANIFEST_ENTRY {
                return Err(BackupError::NotABackup);
            }
            let mut content = Vec::new();
            entry.read_to_end(&mut content).map_err(BackupError::Damaged)?;
            if path == MANIFEST_ENTRY {
                manifest = Some(parse_manifest(&content)?);
            } else if path == STATE_ENTRY {
                state = Some(content);
            } else if let Some(path) = path.strip_prefix(FILES_PREFIX) {
                files.insert(path.to_owned(), content);
            }
        }
        match (manifest, state) {
            (Some(manifest), Some(state)) => Ok(Self { manifest, state, files }),
            _ => Err(BackupError::NotABackup),
        }
    }
}

fn parse_manifest(content: &[u8]) -> Result<Manifest, BackupError> {
    /// The only field that can be read in every format, also in later ones.
    #[derive(Deserialize)]
    struct ManifestFormat {
        format: u32,
    }
    let ManifestFormat { format } = serde_json::from_slice(content).map_err(BackupError::InvalidManifest)?;
    if format > BACKUP_FORMAT {
        return Err(BackupError::NewerFormat(format));
    }
    serde_json::from_slice(content).map_err(BackupError::InvalidManifest)
}

/// Appends the archive of the volumes to a backup. `archive` is the output of tar.
///
/// # Errors
/// If `archive` cannot be read or `backup` cannot be written.
pub fn write_volumes(mut archive: impl Read, backup: impl Write) -> io::Result<()> {
    // Volumes can be large, and a Pi is slow.
    let mut encoder = GzEncoder::new(backup, Compression::fast());
    io::copy(&mut archive, &mut encoder)?;
    encoder.finish()?.flush()
}

/// Reads what follows the first archive: passes the uncompressed archive of the volumes to `archive`, and
/// verifies its checksum and that nothing follows.
///
/// # Errors
/// If the backup is damaged, or `archive` cannot be written.
pub fn read_volumes(
    manifest: &Manifest,
    mut source: impl BufRead,
    mut archive: impl Write,
) -> Result<(), BackupError> {
    if manifest.volumes.is_some() {
        io::copy(&mut GzDecoder::new(&mut source), &mut archive).map_err(BackupError::Damaged)?;
    }
    match source.fill_buf() {
        Ok([]) => Ok(()),
        Ok(_) => Err(BackupError::Damaged(io::Error::other("unknown data follows the backup"))),
        Err(error) => Err(BackupError::Damaged(error)),
    }
}

#[cfg(test)]
mod tests;
