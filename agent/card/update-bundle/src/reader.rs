//! Reads and verifies a bundle as a stream.

use std::io::{self, Read};

use ring::digest::{Context, SHA256};
use tar::{Archive, Entries, Entry, EntryType};

use crate::keys::TrustedKeys;
use crate::manifest::{BundleFile, BundleManifest, ManifestError};
use crate::notice::{MAX_NOTICES_SIZE, ReleaseNotice, list_notice_files};
use crate::writer::describe_file;

const MAX_MANIFEST_SIZE: u64 = 256 * 1024;
const MAX_SIGNATURE_SIZE: u64 = 64;
/// The manifest, its signature and the notices are within this many bytes at the start of a bundle, with their tar headers.
pub const MAX_BUNDLE_HEAD_SIZE: usize = (MAX_MANIFEST_SIZE + MAX_NOTICES_SIZE) as usize + 3 * 512;
/// Bytes per call of [`BundleSink::write_chunk`]. Cards are fastest with large aligned writes, and nodes have
/// little memory.
const CHUNK_SIZE: usize = 1 << 20;

/// Why a bundle is rejected.
#[derive(Debug, thiserror::Error)]
pub enum BundleReadError {
    #[error("this is not an update bundle ({0})")]
    NotABundle(&'static str),
    #[error(
        "the update is not signed by a key that this node trusts (/etc/bramble/update-keys): it has another \
         publisher or was modified; nothing was written"
    )]
    UntrustedSignature,
    #[error("the update is refused")]
    Manifest(#[from] ManifestError),
    /// A file does not match the manifest.
    #[error("the update is damaged: {name}: {why}")]
    Damaged { name: String, why: &'static str },
    /// The bundle ends early, or the connection broke.
    #[error("reading the update failed")]
    Io(#[from] io::Error),
}

/// Receives the files of a bundle, for example to write them to a card.
pub trait BundleSink {
    type Error: From<BundleReadError>;

    /// Called once, before all other methods, with a manifest whose signature is valid.
    ///
    /// # Errors
    /// If the sink refuses this update. Then nothing more is read.
    fn accept_manifest(&mut self, manifest: &BundleManifest) -> Result<(), Self::Error>;

    /// Stores the next bytes of a file, which begin at `offset`. Their checksum has not been verified yet.
    ///
    /// # Errors
    /// If they cannot be stored.
    fn write_chunk(&mut self, file: &BundleFile, offset: u64, bytes: &[u8]) -> Result<(), Self::Error>;

    /// Called after the last chunk of a file, if its checksum is right.
    ///
    /// # Errors
    /// If the file cannot be stored.
    fn finish_file(&mut self, file: &BundleFile) -> Result<(), Self::Error>;
}

/// Reads a bundle, passes its files to `sink`, and returns its manifest after all files were verified.
///
/// # Errors
/// If it is not a bundle, is not signed by one of `keys`, is damaged, or the sink returns an error.
pub fn read_bundle<S: BundleSink>(
    input: impl Read,
    keys: &TrustedKeys,
    sink: &mut S,
) -> Result<BundleManifest, S::Error> {
    let mut archive = Archive::new(input);
    let mut entries = raw_entries(&mut archive)?;
    let manifest = read_and_verify_manifest(&mut entries, keys)?;
    sink.accept_manifest(&manifest)?;
    let mut buffer = vec![0; CHUNK_SIZE];
    for file in &manifest.files {
        let damaged = |message| BundleReadError::Damaged { name: file.name.clone(), why: message };
        let mut entry = next_entry(&mut entries, &file.name, "").map_err(|e| match e {
            BundleReadError::NotABundle(_) => damaged("it is missing"),
            other => other,
        })?;
        if entry.size() != file.size {
            return Err(damaged("its size is not the one that was signed").into());
        }
        if copy_to_sink(&mut entry, file, &mut buffer, sink)? != file.sha256 {
            return Err(damaged("its checksum is not the one that was signed").into());
        }
        sink.finish_file(file)?;
    }
    Ok(manifest)
}

/// Reads only the manifest of a bundle.
///
/// # Errors
/// If it is not a bundle, or is not signed by one of `keys`.
pub fn read_signed_manifest(input: impl Read, keys: &TrustedKeys) -> Result<BundleManifest, BundleReadError> {
    read_and_verify_manifest(&mut raw_entries(&mut Archive::new(input))?, keys)
}

/// Reads the manifest and the notices of a bundle.
///
/// # Errors
/// If it is not a bundle, is not signed by one of `keys`, or a notice was changed or removed.
pub fn read_signed_head(
    input: impl Read,
    keys: &TrustedKeys,
) -> Result<(BundleManifest, Vec<ReleaseNotice>), BundleReadError> {
    let mut archive = Archive::new(input);
    let mut entries = raw_entries(&mut archive)?;
    let manifest = read_and_verify_manifest(&mut entries, keys)?;
    let mut notices = Vec::new();
    for (version, file) in list_notice_files(&manifest)? {
        let bytes =
            read_entry(next_entry(&mut entries, &file.name, "a notice is missing")?, MAX_NOTICES_SIZE)?;
        if describe_file(&file.name, bytes.as_slice())?.sha256 != file.sha256 {
            let why = "its checksum is not the one that was signed";
            return Err(BundleReadError::Damaged { name: file.name.clone(), why });
        }
        notices.push(ReleaseNotice {
            version: version.to_owned(),
            text: String::from_utf8_lossy(&bytes).into_owned(),
        });
    }
    Ok((manifest, notices))
}

/// Reads the manifest without checking its signature. Only for bundles that the caller has built.
///
/// # Errors
/// If it is not a bundle.
pub fn read_unverified_manifest(input: impl Read) -> Result<BundleManifest, BundleReadError> {
    let manifest_json = read_manifest_json(&mut raw_entries(&mut Archive::new(input))?)?;
    Ok(BundleManifest::parse(&manifest_json)?)
}

/// With raw entries, the tar reader does not collect long names and other extensions in memory. Their size is
/// not signed, so a bundle could fill the memory with them.
fn raw_entries<R: Read>(archive: &mut Archive<R>) -> Result<Entries<'_, R>, BundleReadError> {
    Ok(archive.entries()?.raw(true))
}

/// Returns the next entry, or an error with `message` if it is not the file `name`.
fn next_entry<'a, R: Read>(
    entries: &mut Entries<'a, R>,
    name: &str,
    message: &'static str,
) -> Result<Entry<'a, R>, BundleReadError> {
    let entry = entries.next().ok_or(BundleReadError::NotABundle(message))?.map_err(classify_tar_error)?;
    let matches =
        entry.header().entry_type() == EntryType::Regular && *entry.path_bytes() == *name.as_bytes();
    if matches { Ok(entry) } else { Err(BundleReadError::NotABundle(message)) }
}

fn read_manifest_json<R: Read>(entries: &mut Entries<'_, R>) -> Result<Vec<u8>, BundleReadError> {
    read_entry(next_entry(entries, "manifest.json", "it does not begin with a manifest")?, MAX_MANIFEST_SIZE)
}

fn read_and_verify_manifest<R: Read>(
    entries: &mut Entries<'_, R>,
    keys: &TrustedKeys,
) -> Result<BundleManifest, BundleReadError> {
    let manifest_json = read_manifest_json(entries)?;
    let signature =
        read_entry(next_entry(entries, "manifest.sig", "it has no signature")?, MAX_SIGNATURE_SIZE)?;
    if !keys.verify(&manifest_json, &signature) {
        return Err(BundleReadError::UntrustedSignature);
    }
    Ok(BundleManifest::parse(&manifest_json)?)
}

/// Passes a file to the sink and returns its SHA-256.
fn copy_to_sink<S: BundleSink>(
    input: &mut impl Read,
    file: &BundleFile,
    buffer: &mut [u8],
    sink: &mut S,
) -> Result<String, S::Error> {
    let mut hasher = Context::new(&SHA256);
    let mut offset = 0;
    while offset < file.size {
        let count = usize::try_from(file.size - offset).unwrap_or(usize::MAX).min(buffer.len());
        input.read_exact(&mut buffer[..count]).map_err(|e| S::Error::from(BundleReadError::Io(e)))?;
        hasher.update(&buffer[..count]);
        sink.write_chunk(file, offset, &buffer[..count])?;
        offset += count as u64;
    }
    Ok(hex::encode(hasher.finish()))
}

fn read_entry<R: Read>(entry: Entry<'_, R>, limit: u64) -> Result<Vec<u8>, BundleReadError> {
    if entry.size() > limit {
        return Err(BundleReadError::NotABundle("its manifest is too large"));
    }
    let size = entry.size();
    let mut bytes = Vec::new();
    entry.take(limit).read_to_end(&mut bytes)?;
    if bytes.len() as u64 == size {
        Ok(bytes)
    } else {
        Err(io::Error::from(io::ErrorKind::UnexpectedEof).into())
    }
}

/// Distinguishes bytes that are not a tar archive, for which the tar reader reports `Other`, from a broken
/// connection.
fn classify_tar_error(error: io::Error) -> BundleReadError {
    if error.kind() == io::ErrorKind::Other && error.raw_os_error().is_none() {
        BundleReadError::NotABundle("it is not a tar file")
    } else {
        BundleReadError::Io(error)
    }
}
