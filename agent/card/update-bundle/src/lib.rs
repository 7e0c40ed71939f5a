//! The update bundle: one file from which a node writes its spare slot.
//!
//! A bundle is a tar archive: `manifest.json`, `manifest.sig`, then the files that the manifest lists, in its
//! order. The Ed25519 signature covers the manifest, and the manifest has the size and SHA-256 of every file.
//! Therefore a node can write a bundle to its card while it downloads it from an untrusted server:
//! [`read_bundle`] checks the signature before the first file, never reads more than the stated size, and
//! reports a file as complete only after its checksum was right.
//!
//! `image-builder bundle` writes bundles ([`write_bundle()`]), `kube-config upgrade` reads them. Keys are PEM
//! files, as `openssl genpkey -algorithm ed25519` and `openssl pkey -pubout` write them ([`SigningKey`],
//! [`TrustedKeys`]).
//!
//! An [`UpdateIndex`] lists the bundles of releases, and [`SystemVersion`] orders them.

mod index;
mod keys;
mod manifest;
mod notice;
mod reader;
#[cfg(test)]
mod tests;
mod version;
mod writer;

pub use index::{
    INDEX_FILE_NAME, INDEX_FORMAT, MAX_INDEX_SIZE, PUBLISHER_INDEX_FILE, UPDATE_AVAILABLE_ANNOTATION,
    UPDATE_CHECK_FAILED, UpdateIndex, UpdateIndexEntry, UpdateIndexError, validate_index_location,
};
pub use keys::{SigningKey, TrustedKeys, UpdateKeyError};
pub use manifest::{BundleFile, BundleManifest, MANIFEST_FORMAT, ManifestError, ROOT_FILE_NAME};
pub use notice::ReleaseNotice;
pub use reader::{
    BundleReadError, BundleSink, MAX_BUNDLE_HEAD_SIZE, read_bundle, read_signed_head, read_signed_manifest,
    read_unverified_manifest,
};
pub use version::SystemVersion;
pub use writer::{BundleWriteError, describe_file, write_bundle};
