//! The suite: the Debian release and archives that packages come from, `image-builder/suites/NAME.toml`.

use serde::Deserialize;
use std::path::PathBuf;
use toml::Spanned;

/// A Debian release as a source of packages.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DebianSuite {
    /// File with the OpenPGP certificates that can sign the release. Absolute, or relative to the directory
    /// of this file.
    pub keyring: Spanned<String>,
    /// The archives. If several without `packages` have a package, the highest version is selected.
    pub sources: Vec<PackageSource>,
    /// URL of an archive of old package versions, since Debian's mirrors delete them after an update.
    /// `@ARCHIVE@` is replaced with the last part of the source's URI, and `@TIME@` with a time at which the
    /// archive had the locked release.
    pub fallback: Option<Spanned<String>>,
}

/// One Debian archive of a suite or a layer.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PackageSource {
    /// Address of the archive, such as `http://deb.debian.org/debian`.
    pub uri: Spanned<String>,
    /// Directories below `dists/` that have this release, such as `trixie` and `stable`. The next one is
    /// tried if an index does not match its signed InRelease, which happens while a mirror is updated.
    pub suites: Vec<String>,
    /// Required value of the signed field `Codename:`, so that the signed index of another release is
    /// refused.
    pub codename: String,
    /// Components to use, such as `main` and `non-free-firmware`.
    pub components: Vec<String>,
    /// Names or globs of packages, such as `linux-image-*`. If set, only these packages come from this
    /// source, and they replace those of earlier sources and of sources without a list, whatever their
    /// versions. Each entry has to match a package.
    #[serde(default)]
    pub packages: Vec<String>,
    /// File with the OpenPGP certificates that can sign this source, and no other one. Absolute, or relative
    /// to the directory of this file. The default is the suite's `keyring`.
    pub keyring: Option<PathBuf>,
    /// A key that `image-builder lock` downloads, instead of `keyring`.
    pub key: Option<PublishedKey>,
    /// If true, a first lock can be created without this source while none of its `suites` has a valid index.
    /// The lock then lists no release of it, and builds print a warning.
    #[serde(default)]
    pub optional: bool,
}

impl PackageSource {
    /// Returns false if the suite's keyring verifies this source.
    pub fn has_own_key(&self) -> bool {
        self.keyring.is_some() || self.key.is_some()
    }
}

/// The OpenPGP key that the owner of an archive publishes.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PublishedKey {
    /// Address of the certificate, binary or ASCII-armored.
    pub url: String,
    /// Fingerprint of the key that signs the releases, in upper case and without spaces. If a subkey signs them, this
    /// is the subkey's fingerprint. Other keys in the downloaded file are not trusted.
    pub fingerprint: String,
}
