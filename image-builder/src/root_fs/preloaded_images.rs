//! Validates the archives of container images that are copied to a card.

use crate::debian::deb_archive::decompress_by_file_extension;
use crate::schema::Arch;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::Read;

/// Maximum size of an image config in bytes. Larger files in the archive are layers and are skipped.
const MAX_CONFIG_SIZE: u64 = 4 << 20;

/// Why an archive cannot be used. The text continues a sentence that begins with the file name.
#[derive(Debug, thiserror::Error)]
pub enum ImageArchiveError {
    #[error("is not an archive of container images: {0}")]
    Unreadable(#[from] std::io::Error),
    #[error("has no container image: create it with `docker save` or an OCI tool")]
    NoImage,
    #[error("is for {available}, but the board is {wanted}: use docker pull --platform linux/{wanted}")]
    WrongArchitecture { available: String, wanted: &'static str },
}

/// Checks that an archive of `docker save` or in OCI format has an image for the architecture.
///
/// # Errors
/// If the archive has no such image, or cannot be read.
pub fn validate_image_archive(archive: &[u8], arch: Arch) -> Result<(), ImageArchiveError> {
    let required_arch = match arch {
        Arch::Armhf => "arm",
        Arch::Amd64 | Arch::Arm64 => arch.debian_name(),
    };
    let architectures = list_image_architectures(archive)?;
    if architectures.is_empty() {
        return Err(ImageArchiveError::NoImage);
    }
    if !architectures.contains(required_arch) {
        let available = architectures.into_iter().collect::<Vec<_>>().join(", ");
        return Err(ImageArchiveError::WrongArchitecture { available, wanted: required_arch });
    }
    Ok(())
}

/// Returns the architectures of all images in the archive, as OCI names them.
fn list_image_architectures(archive: &[u8]) -> std::io::Result<BTreeSet<String>> {
    let ending = match archive {
        [0x1f, 0x8b, ..] => "gz",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "zst",
        _ => "tar",
    };
    let uncompressed_archive =
        decompress_by_file_extension(ending, archive).map_err(std::io::Error::other)?;
    let mut architectures = BTreeSet::new();
    for entry in tar::Archive::new(uncompressed_archive).entries()? {
        let entry = entry?;
        if entry.size() > MAX_CONFIG_SIZE {
            continue;
        }
        let mut bytes = Vec::new();
        entry.take(MAX_CONFIG_SIZE).read_to_end(&mut bytes)?;
        // Image configs have different names in each archive format. They are recognized by their fields.
        let Ok(config) = serde_json::from_slice::<Value>(&bytes) else { continue };
        if let (Some(arch), Some(_)) = (config["architecture"].as_str(), config.get("rootfs")) {
            architectures.insert(arch.to_owned());
        }
    }
    Ok(architectures)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Creates an archive with an image for one architecture.
    pub(crate) fn docker_archive(arch: &str) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        let config =
            format!(r#"{{"architecture": "{arch}", "os": "linux", "rootfs": {{"type": "layers"}}}}"#);
        for (name, text) in [("manifest.json", "[]"), ("layer", "not json"), ("blobs/sha256/0", &config)] {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            tar.append_data(&mut header, name, text.as_bytes()).unwrap();
        }
        tar.into_inner().unwrap()
    }

    #[test]
    fn image_archive_must_match_the_architecture_of_the_board() {
        validate_image_archive(&docker_archive("arm64"), Arch::Arm64).unwrap();
        validate_image_archive(&docker_archive("arm"), Arch::Armhf).unwrap();
        validate_image_archive(&zstd::encode_all(&docker_archive("arm64")[..], 1).unwrap(), Arch::Arm64)
            .unwrap();
        assert!(
            validate_image_archive(&docker_archive("amd64"), Arch::Arm64)
                .unwrap_err()
                .to_string()
                .starts_with("is for amd64")
        );
        assert!(validate_image_archive(b"junk", Arch::Arm64).is_err());
        let error = validate_image_archive(&[0; 1024], Arch::Arm64).unwrap_err().to_string();
        assert!(error.contains("no container image"), "{error}");
    }
}
