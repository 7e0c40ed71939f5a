//! The lock file `image-builder/locks/SUITE-ARCH.toml`: the exact `.deb` files of an image. Debian's
//! signatures were verified when it was created. Builds only use the hashes in it.

use crate::debian::control::DebianPackage;
use crate::debian::dependencies::PackageRequest;
use crate::debian::version::DebianVersion;
use crate::host::hash;
use crate::schema::{Arch, DebianSuite, PackageSource};
use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const HEADER: &str = "# Written by `image-builder lock`: not for editing by hand.\n";
const MAX_LOCK_FILE_SIZE: u64 = 4 * 1024 * 1024;
/// Maximum size of a `.deb` file in bytes. Packages are unpacked in memory.
const MAX_PACKAGE_SIZE: u64 = 1024 * 1024 * 1024;

/// The content of a lock file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PackageLock {
    /// Name of the Debian suite, such as `trixie`.
    pub suite: String,
    /// Debian's name of the architecture, such as `arm64`.
    pub arch: String,
    /// The signed releases that the packages are from.
    pub release: Vec<LockedRelease>,
    /// The package requests for which the lock was created.
    pub board: Vec<LockedBoard>,
    /// The packages of all boards, sorted by name.
    pub deb: Vec<LockedDeb>,
}

/// A signed release of a Debian archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedRelease {
    /// Address of the archive.
    pub uri: String,
    /// Directory below `dists/`.
    pub suite: String,
    /// Debian's version, such as "13.7". Security archives have none.
    pub version: String,
    /// When Debian created the release (RFC 3339).
    pub date: String,
    /// Hash of the signed `InRelease` file.
    pub inrelease_sha256: String,
    /// Fingerprints of the certificates with a valid signature.
    pub signers: Vec<String>,
}

/// The packages that a board's recipes request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedBoard {
    /// Name of the board, such as `rpi-3`.
    pub name: String,
    pub packages: BTreeSet<String>,
    pub exclude: BTreeSet<String>,
    /// The sources that layers add, one line for each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layer_sources: Vec<String>,
}

/// A Debian package of the lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedDeb {
    pub name: String,
    pub version: String,
    /// Debian's name of the architecture, or `all`.
    pub arch: String,
    /// Size of the `.deb` file in bytes.
    pub size: u64,
    /// Hash of the `.deb` file.
    pub sha256: String,
    /// Address of the archive that has the package.
    pub uri: String,
    /// Path of the file in the archive.
    pub path: String,
    /// Names of the boards whose image contains the package.
    #[serde(default)]
    pub boards: BTreeSet<String>,
}

impl LockedDeb {
    /// Returns the file name in the cache. It is Debian's own, with the colon of an epoch escaped.
    pub fn file_name(&self) -> String {
        format!("{}_{}_{}.deb", self.name, self.version.replace(':', "%3a"), self.arch)
    }

    /// Returns the address in an archive of old versions. `@ARCHIVE@` in `pattern` is replaced with the last
    /// part of the package's own archive.
    pub fn fallback_url(&self, pattern: &str) -> Option<String> {
        let archive = self.uri.trim_end_matches('/').rsplit('/').next()?;
        Some(format!("{}/{}", pattern.replace("@ARCHIVE@", archive).trim_end_matches('/'), self.path))
    }
}

impl PackageLock {
    /// Combines the selected packages of all boards.
    pub fn from_resolved_boards(
        suite: &str,
        arch: Arch,
        release: Vec<LockedRelease>,
        resolved_boards: &[ResolvedBoard<'_>],
    ) -> Self {
        let mut debs: BTreeMap<&str, LockedDeb> = BTreeMap::new();
        for resolved_board in resolved_boards {
            for (package, uri) in &resolved_board.packages {
                let deb = debs.entry(&package.name).or_insert_with(|| LockedDeb {
                    name: package.name.clone(),
                    version: package.version.to_string(),
                    arch: package.arch.clone(),
                    size: package.size,
                    sha256: package.sha256.clone(),
                    uri: (*uri).to_owned(),
                    path: package.path.clone(),
                    boards: BTreeSet::new(),
                });
                deb.boards.insert(resolved_board.board.to_owned());
            }
        }
        let board = resolved_boards.iter().map(|resolved_board| LockedBoard {
            name: resolved_board.board.to_owned(),
            packages: resolved_board.request.packages.clone(),
            exclude: resolved_board.request.exclude.clone(),
            layer_sources: resolved_board.request.layer_sources.clone(),
        });
        Self {
            suite: suite.to_owned(),
            arch: arch.debian_name().to_owned(),
            release,
            board: board.collect(),
            deb: debs.into_values().collect(),
        }
    }

    /// Checks whether the lock was created for exactly this request of the board.
    pub fn matches_request(&self, board: &str, request: &PackageRequest) -> bool {
        self.board.iter().any(|b| {
            b.name == board
                && b.packages == request.packages
                && b.exclude == request.exclude
                && b.layer_sources == request.layer_sources
        })
    }

    pub fn packages_of_board<'a>(&'a self, board: &'a str) -> impl Iterator<Item = &'a LockedDeb> {
        self.deb.iter().filter(move |deb| deb.boards.contains(board))
    }

    /// Serializes the lock. The second line is the hash of the rest.
    pub fn to_text(&self) -> Result<String> {
        let body = toml::to_string(self)?;
        Ok(format!("{HEADER}# sha256 {}\n\n{body}", hash::sha256_hex(body.as_bytes())))
    }

    /// Parses a lock and verifies its own hash.
    pub fn from_text(text: &str) -> Result<Self> {
        let damage_message = "is damaged or was edited: restore it from version control, or run `image-builder lock --refresh`";
        let (checksum, body) = text
            .strip_prefix(HEADER)
            .and_then(|rest| rest.strip_prefix("# sha256 "))
            .and_then(|rest| rest.split_once("\n\n"))
            .with_context(|| format!("has no checksum: it {damage_message}"))?;
        if hash::sha256_hex(body.as_bytes()) != checksum {
            bail!("does not match its checksum: it {damage_message}");
        }
        let lock: Self = toml::from_str(body)?;
        validate_locked_packages(&lock.deb)?;
        Ok(lock)
    }

    pub fn read(path: &Path) -> Result<Self> {
        let read = || {
            if std::fs::metadata(path)?.len() > MAX_LOCK_FILE_SIZE {
                bail!("more than {MAX_LOCK_FILE_SIZE} bytes");
            }
            Self::from_text(&std::fs::read_to_string(path)?)
        };
        read().with_context(|| format!("lock {}", path.display()))
    }

    /// Describes the differences to an older lock, with one line per package.
    pub fn changes_since(&self, old: Option<&Self>) -> Vec<String> {
        let by_name = |lock: &'_ Self| -> BTreeMap<String, LockedDeb> {
            lock.deb.iter().map(|d| (d.name.clone(), d.clone())).collect()
        };
        let old = old.map(by_name).unwrap_or_default();
        let new = by_name(self);
        let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        names
            .into_iter()
            .filter_map(|name| describe_package_change(name, old.get(name), new.get(name)))
            .collect()
    }

    /// Returns the locked release of a source. One archive can have several, such as a release and its
    /// backports.
    pub fn release_of(&self, source: &PackageSource) -> Option<&LockedRelease> {
        self.release.iter().find(|r| r.uri == *source.uri.get_ref() && source.suites.contains(&r.suite))
    }

    /// Returns the package sources of the suite that the lock does not have, because their index was invalid
    /// when it was created.
    pub fn missing_sources<'a>(&self, suite: &'a DebianSuite) -> Vec<&'a PackageSource> {
        let has = |source: &&PackageSource| self.release_of(source).is_some();
        suite.sources.iter().filter(|source| !has(source)).collect()
    }

    /// Returns the address of a package in the suite's archive of old versions, if the suite has one.
    pub fn fallback_url(&self, suite: &DebianSuite, deb: &LockedDeb) -> Option<String> {
        let pattern = suite.fallback.as_ref()?.get_ref();
        // The archive of old versions has only Debian's packages, and none from a source with its own key.
        if suite.sources.iter().any(|source| *source.uri.get_ref() == deb.uri && source.has_own_key()) {
            return None;
        }
        // All releases of an archive were current when the newest of them was locked.
        let date = self.release.iter().filter(|release| release.uri == deb.uri).map(|r| &r.date).max()?;
        // The archive of old versions records Debian's archives a few times a day. A record from one day
        // after the release has all its packages, since the archives keep replaced versions for longer than
        // that.
        let time =
            date.parse::<jiff::Timestamp>().ok()?.checked_add(jiff::SignedDuration::from_hours(24)).ok()?;
        deb.fallback_url(&pattern.replace("@TIME@", &time.strftime("%Y%m%dT%H%M%SZ").to_string()))
    }

    pub fn total_package_size(&self) -> u64 {
        self.deb.iter().map(|d| d.size).sum()
    }
}

/// Checks that no path leads out of the archive or the cache, that hashes are valid, and that sizes are
/// plausible.
pub fn validate_locked_packages(debs: &[LockedDeb]) -> Result<()> {
    let mut names = BTreeSet::new();
    for deb in debs {
        if deb.size > MAX_PACKAGE_SIZE {
            bail!("{}: {} bytes, more than any package should have", deb.name, deb.size);
        }
        if !names.insert(deb.file_name()) {
            bail!("{} is listed twice", deb.file_name());
        }
        let name = deb.file_name();
        let are_paths_valid =
            [&deb.path, &name].iter().all(|p| crate::schema::validate_relative_path(p).is_ok());
        if !are_paths_valid || name.contains('/') || !hash::is_sha256(&deb.sha256) {
            bail!("{}: its path or hash is invalid", deb.name);
        }
    }
    Ok(())
}

/// The packages that were selected for a board, each with the address of its archive.
#[derive(Debug)]
pub struct ResolvedBoard<'a> {
    pub board: &'a str,
    pub request: &'a PackageRequest,
    pub packages: Vec<(&'a DebianPackage, &'a str)>,
}

fn describe_package_change(name: &str, old: Option<&LockedDeb>, new: Option<&LockedDeb>) -> Option<String> {
    let size = |deb: &LockedDeb| indicatif::HumanBytes(deb.size).to_string();
    Some(match (old, new) {
        (None, Some(new)) => format!("+ {name} {} ({})", new.version, size(new)),
        (Some(old), None) => format!("- {name} {} ({})", old.version, size(old)),
        (Some(old), Some(new)) if old.version != new.version => {
            let is_older = DebianVersion::new(&*new.version) < DebianVersion::new(&*old.version);
            let marker = if is_older { " (older!)" } else { "" };
            format!("  {name} {} -> {}{marker} ({} -> {})", old.version, new.version, size(old), size(new))
        }
        (Some(old), Some(new)) if old.sha256 != new.sha256 => {
            format!(
                "! {name} {}: the file changed, but not its version ({} -> {})",
                new.version,
                size(old),
                size(new)
            )
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locked_test_package(name: &str, version: &str, size: u64) -> LockedDeb {
        LockedDeb {
            name: name.into(),
            version: version.into(),
            arch: "arm64".into(),
            size,
            sha256: hash::sha256_hex(version.as_bytes()),
            uri: "http://deb.debian.org/debian".into(),
            path: format!("pool/main/{name}.deb"),
            boards: BTreeSet::from(["rpi-3".to_owned()]),
        }
    }

    fn test_lock(debs: Vec<LockedDeb>) -> PackageLock {
        let board = LockedBoard {
            name: "rpi-3".into(),
            packages: BTreeSet::from(["bash".to_owned()]),
            exclude: BTreeSet::new(),
            layer_sources: Vec::new(),
        };
        PackageLock {
            suite: "trixie".into(),
            arch: "arm64".into(),
            release: vec![],
            board: vec![board],
            deb: debs,
        }
    }

    #[test]
    fn serialized_lock_can_be_parsed() {
        let lock = test_lock(vec![
            locked_test_package("bash", "5.2-1", 10),
            locked_test_package("passwd", "1:4.16", 20),
        ]);
        assert_eq!(PackageLock::from_text(&lock.to_text().unwrap()).unwrap(), lock);
        assert_eq!(lock.deb[1].file_name(), "passwd_1%3a4.16_arm64.deb");
    }

    #[test]
    fn lock_with_a_changed_byte_is_refused() {
        let text = test_lock(vec![locked_test_package("bash", "5.2-1", 10)]).to_text().unwrap();
        for (offset, _) in text.char_indices() {
            let mut bytes = text.clone().into_bytes();
            bytes[offset] = if bytes[offset] == b'0' { b'1' } else { b'0' };
            let changed_text = String::from_utf8(bytes).unwrap();
            assert!(PackageLock::from_text(&changed_text).is_err(), "byte {offset}");
        }
    }

    #[test]
    fn fallback_url_has_the_time_one_day_after_the_release() {
        let mut lock = test_lock(vec![locked_test_package("bash", "5.2-1", 10)]);
        let suite: DebianSuite = toml::from_str(
            "keyring = 'k'\nfallback = 'https://snap/archive/@ARCHIVE@/@TIME@/'\n\
             [[sources]]\nuri = 'http://deb.debian.org/debian'\nsuites = ['t']\ncodename = 't'\ncomponents = ['main']\n\
             [[sources]]\nuri = 'http://s/debian-security'\nsuites = ['t']\ncodename = 't'\ncomponents = ['main']\n\
             optional = true\n",
        )
        .unwrap();
        assert_eq!(lock.fallback_url(&suite, &lock.deb[0]), None, "without a release the time is unknown");
        lock.release.push(LockedRelease {
            uri: "http://deb.debian.org/debian".into(),
            suite: "t".into(),
            version: "13.8".into(),
            date: "2026-11-30T19:15:44Z".into(),
            inrelease_sha256: String::new(),
            signers: Vec::new(),
        });
        assert_eq!(
            lock.fallback_url(&suite, &lock.deb[0]).as_deref(),
            Some("https://snap/archive/debian/20261201T191544Z/pool/main/bash.deb")
        );
        let missing_sources: Vec<&str> =
            lock.missing_sources(&suite).iter().map(|s| s.uri.get_ref().as_str()).collect();
        assert_eq!(missing_sources, ["http://s/debian-security"]);
        let (suite_name, date) = ("t-backports".into(), "2026-12-24T08:00:00Z".into());
        lock.release.push(LockedRelease { suite: suite_name, date, ..lock.release[0].clone() });
        assert!(lock.fallback_url(&suite, &lock.deb[0]).unwrap().contains("/20261225T080000Z/"));
    }

    #[test]
    fn lock_with_valid_hash_and_hostile_packages_is_refused() {
        let parse_error_after = |change: &dyn Fn(&mut LockedDeb)| {
            let mut invalid_package = locked_test_package("bash", "5.2-1", 10);
            change(&mut invalid_package);
            let text = test_lock(vec![locked_test_package("a", "1", 1), invalid_package]).to_text().unwrap();
            format!("{:#}", PackageLock::from_text(&text).unwrap_err())
        };
        assert!(parse_error_after(&|d| d.path = "pool/../../../etc/passwd".into()).contains("bash"));
        assert!(parse_error_after(&|d| d.name = "../../x".into()).contains("../../x"));
        assert!(parse_error_after(&|d| d.version = "1/../../../x".into()).contains("bash"));
        assert!(parse_error_after(&|d| d.sha256 = "00".into()).contains("bash"));
        assert!(parse_error_after(&|d| d.size = u64::MAX / 4).contains("more than any package"));
        assert!(parse_error_after(&|d| (d.name, d.version) = ("a".into(), "1".into())).contains("twice"));
    }

    #[test]
    fn changes_are_listed_with_versions_and_sizes() {
        let old = test_lock(vec![
            locked_test_package("a", "1", 1024),
            locked_test_package("b", "2", 2048),
            locked_test_package("c", "1", 10),
        ]);
        let new = test_lock(vec![
            locked_test_package("a", "2", 4096),
            locked_test_package("c", "1", 10),
            locked_test_package("d", "1", 512),
        ]);
        assert_eq!(
            new.changes_since(Some(&old)),
            ["  a 1 -> 2 (1.00 KiB -> 4.00 KiB)", "- b 2 (2.00 KiB)", "+ d 1 (512 B)"]
        );
        assert!(old.changes_since(Some(&old)).is_empty());
        assert!(old.changes_since(Some(&new))[0].contains("(older!)"));
    }
}
