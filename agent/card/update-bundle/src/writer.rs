//! Writes a bundle. The same input produces the same bytes.

use std::io::{self, Read, Write};

use ring::digest::{Context, SHA256};

use crate::keys::SigningKey;
use crate::manifest::{BundleFile, BundleManifest, ManifestError};
use crate::notice::list_notice_files;

#[derive(Debug, thiserror::Error)]
pub enum BundleWriteError {
    /// A reader would refuse the manifest.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("writing the manifest")]
    Json(#[from] serde_json::Error),
    #[error("{name}")]
    Io {
        /// The file's name in the bundle.
        name: String,
        #[source]
        source: io::Error,
    },
}

/// Reads a file and returns its entry for the manifest.
///
/// # Errors
/// If the file cannot be read.
pub fn describe_file(name: &str, mut input: impl Read) -> io::Result<BundleFile> {
    let mut hasher = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 16];
    let mut size = 0;
    loop {
        let count = input.read(&mut buffer)?;
        if count == 0 {
            return Ok(BundleFile { name: name.to_owned(), size, sha256: hex::encode(hasher.finish()) });
        }
        hasher.update(&buffer[..count]);
        size += count as u64;
    }
}

/// Writes a signed bundle. `open` opens each file that the manifest lists.
///
/// # Errors
/// If a reader would refuse the manifest, or something cannot be read or written.
pub fn write_bundle<R: Read>(
    output: impl Write,
    manifest: &BundleManifest,
    key: &SigningKey,
    mut open: impl FnMut(&BundleFile) -> io::Result<R>,
) -> Result<(), BundleWriteError> {
    let manifest_json = serde_json::to_vec_pretty(manifest)?;
    BundleManifest::parse(&manifest_json)?;
    list_notice_files(manifest)?;
    // Nodes create a file when its first byte arrives, and would fail when they read it back.
    if let Some(file) = manifest.files.iter().find(|file| file.size == 0) {
        let why = "it is empty, and nodes cannot install empty files";
        return Err(ManifestError::InvalidFile { name: file.name.clone(), why }.into());
    }
    let mut tar = tar::Builder::new(output);
    let io_error = |name: &str| {
        let name = name.to_owned();
        move |source| BundleWriteError::Io { name, source }
    };
    append_file(&mut tar, "manifest.json", manifest_json.len() as u64, manifest_json.as_slice())
        .map_err(io_error("manifest.json"))?;
    let signature = key.sign(&manifest_json);
    append_file(&mut tar, "manifest.sig", signature.len() as u64, signature.as_slice())
        .map_err(io_error("manifest.sig"))?;
    for file in &manifest.files {
        open(file)
            .and_then(|input| append_file(&mut tar, &file.name, file.size, input))
            .map_err(io_error(&file.name))?;
    }
    tar.into_inner().and_then(|mut writer| writer.flush()).map_err(io_error("the bundle"))
}

fn append_file(
    tar: &mut tar::Builder<impl Write>,
    name: &str,
    size: u64,
    input: impl Read,
) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_size(size);
    header.set_mode(0o644);
    header.set_mtime(0);
    tar.append_data(&mut header, name, input)
}
