//! Creates a lock: downloads Debian's signed releases and package indexes, verifies them, and selects the
//! packages of all boards.

use crate::debian::archive_client::ArchiveClient;
use crate::debian::control::{DebianPackage, parse_package_index};
use crate::debian::deb_archive::decompress_by_file_extension;
use crate::debian::dependencies::{PackagePool, PackageRequest};
use crate::debian::keyring::Keyring;
use crate::debian::lock::{LockedRelease, PackageLock, ResolvedBoard};
use crate::debian::release::SignedRelease;
use crate::host::hash;
use crate::schema::{Arch, DebianSuite, PackageSource};
use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use std::collections::{BTreeMap, HashMap};
use std::io::Read;

const MAX_KEY_SIZE: u64 = 1024 * 1024;
const MAX_INRELEASE_SIZE: u64 = 8 * 1024 * 1024;
const MAX_INDEX_SIZE: u64 = 64 * 1024 * 1024;
const MAX_UNCOMPRESSED_INDEX_SIZE: u64 = 512 * 1024 * 1024;

/// The inputs from which a package lock is created.
#[derive(Debug)]
pub struct LockInputs<'a> {
    pub suite_name: &'a str,
    pub suite: &'a DebianSuite,
    /// The certificates that can sign the releases of sources without their own keyring.
    pub keyring: &'a Keyring,
    pub arch: Arch,
    /// The requested packages of each board, by the board's name.
    pub requests: &'a BTreeMap<String, PackageRequest>,
    /// The lock to replace. Releases that are older than its own are refused.
    pub previous: Option<&'a PackageLock>,
    /// Current time, to check whether releases have expired.
    pub now: Timestamp,
}

/// A package index whose hash differs from the one in the signed release.
#[derive(Debug, thiserror::Error)]
#[error(
    "{url}: its sha256 is {found}, but the signed InRelease has {signed}: the mirror is damaged or being updated; try again later"
)]
pub(crate) struct IndexMismatch {
    url: String,
    found: String,
    signed: String,
}

impl LockInputs<'_> {
    /// Returns the release of this source in the previous lock.
    fn previous_release(&self, source: &PackageSource) -> Option<&LockedRelease> {
        self.previous?.release_of(source)
    }
}

/// Creates the lock. Calls `note` for each source or suite that was skipped, with the reason.
pub fn create_lock(
    client: &ArchiveClient,
    inputs: &LockInputs<'_>,
    note: &mut dyn FnMut(String),
) -> Result<PackageLock> {
    let mut pool = PackagePool::default();
    let mut releases = Vec::new();
    let mut archive_by_hash: HashMap<String, String> = HashMap::new();
    let mut listed_packages = Vec::new();
    for source in &inputs.suite.sources {
        match read_package_source(client, inputs, source, note) {
            Ok((release, packages)) => {
                for package in &packages {
                    // If several archives have the same file, the first one is used, as in
                    // `PackagePool::add`.
                    archive_by_hash
                        .entry(package.sha256.clone())
                        .or_insert_with(|| source.uri.get_ref().clone());
                }
                if source.packages.is_empty() {
                    pool.add(packages);
                } else {
                    listed_packages.push(select_listed_packages(source, packages)?);
                }
                releases.push(release);
            }
            // An optional source can be missing if its index is invalid, but not if the previous lock had it:
            // an attacker between this machine and the mirror could otherwise remove all security updates.
            Err(error)
                if source.optional
                    && error.is::<IndexMismatch>()
                    && inputs.previous_release(source).is_none() =>
            {
                note(format!("skipped {} {}: {error:#}", source.uri.get_ref(), source.codename))
            }
            Err(error) => return Err(error),
        }
    }
    listed_packages.into_iter().for_each(|packages| pool.replace(packages));
    let mut resolved_boards = Vec::new();
    for (board, request) in inputs.requests {
        let selection = pool.resolve(request).with_context(|| format!("board {board}, {}", inputs.arch))?;
        let archive_of =
            |package: &'_ DebianPackage| archive_by_hash.get(&package.sha256).map_or("", String::as_str);
        let packages = selection.into_values().map(|p| (p, archive_of(p))).collect();
        resolved_boards.push(ResolvedBoard { board, request, packages });
    }
    Ok(PackageLock::from_resolved_boards(inputs.suite_name, inputs.arch, releases, &resolved_boards))
}

/// Returns the packages that the list `packages` of their source allows.
fn select_listed_packages(
    source: &PackageSource,
    mut packages: Vec<DebianPackage>,
) -> Result<Vec<DebianPackage>> {
    let source_name = format!("source {} {}", source.uri.get_ref(), source.codename);
    let mut globs = Vec::new();
    for entry in &source.packages {
        let glob = globset::Glob::new(entry).with_context(|| source_name.clone())?.compile_matcher();
        // With a misspelt entry, the package would silently come from another source.
        if !packages.iter().any(|package| glob.is_match(&package.name)) {
            bail!("{source_name}: has no package that matches {entry:?} of its list `packages`");
        }
        globs.push(glob);
    }
    packages.retain(|package| globs.iter().any(|glob| glob.is_match(&package.name)));
    Ok(packages)
}

/// Reads the release and packages of a source. Tries its suite names in order until one is valid.
pub fn read_package_source(
    client: &ArchiveClient,
    inputs: &LockInputs<'_>,
    source: &PackageSource,
    note: &mut dyn FnMut(String),
) -> Result<(LockedRelease, Vec<DebianPackage>)> {
    let mut reported_error: Option<anyhow::Error> = None;
    for suite in &source.suites {
        match read_release_and_packages(client, inputs, source, suite) {
            Ok(release_and_packages) => return Ok(release_and_packages),
            Err(error) => {
                let error = error.context(format!("suite {suite}, architecture {}", inputs.arch));
                note(format!("{error:#}"));
                // The caller can skip the source only for an `IndexMismatch`, so a later error must not
                // replace it.
                reported_error =
                    Some(reported_error.filter(|first| first.is::<IndexMismatch>()).unwrap_or(error));
            }
        }
    }
    Err(reported_error.unwrap_or_else(|| anyhow::anyhow!("source {} has no suite", source.uri.get_ref())))
}

fn read_release_and_packages(
    client: &ArchiveClient,
    inputs: &LockInputs<'_>,
    source: &PackageSource,
    suite: &str,
) -> Result<(LockedRelease, Vec<DebianPackage>)> {
    let dists = format!("{}/dists/{suite}", source.uri.get_ref());
    let url = format!("{dists}/InRelease");
    let bytes = client.read_limited(&url, MAX_INRELEASE_SIZE)?;
    let text = std::str::from_utf8(&bytes).with_context(|| url.clone())?;
    let own_keyring = read_own_keyring(client, source)?;
    let keyring = own_keyring.as_ref().unwrap_or(inputs.keyring);
    let release = SignedRelease::verify(keyring, text, inputs.now).with_context(|| url.clone())?;
    if release.codename != source.codename {
        bail!("{url}: is signed for {:?}, but the suite requires {:?}", release.codename, source.codename);
    }
    refuse_older_release(inputs.previous_release(source), &release)?;
    let mut packages = Vec::new();
    for component in &source.components {
        packages.extend(read_package_index(client, &dists, &release, component, inputs.arch)?);
    }
    let locked_release = LockedRelease {
        uri: source.uri.get_ref().clone(),
        suite: suite.to_owned(),
        version: release.version,
        date: release.date.to_string(),
        inrelease_sha256: hash::sha256_hex(&bytes),
        signers: release.signers,
    };
    Ok((locked_release, packages))
}

/// Returns `None` if the suite's keyring verifies the source.
fn read_own_keyring(client: &ArchiveClient, source: &PackageSource) -> Result<Option<Keyring>> {
    let Some(key) = &source.key else { return source.keyring.as_deref().map(Keyring::read).transpose() };
    let bytes = client.read_limited(&key.url, MAX_KEY_SIZE).context("downloading the archive's key")?;
    let keyring = Keyring::parse(bytes).with_context(|| format!("key {}", key.url))?;
    Ok(Some(keyring.with_only_key(&key.fingerprint)))
}

/// Refuses an old release, with which a mirror could bring back fixed vulnerabilities. All suite names of a
/// source stand for the same release, so the check does not depend on the name.
fn refuse_older_release(locked_release: Option<&LockedRelease>, release: &SignedRelease) -> Result<()> {
    let Some(locked_release) = locked_release else { return Ok(()) };
    let date: Timestamp = locked_release.date.parse().context("date in the old lock")?;
    if release.date < date {
        bail!("the mirror's release of {} is older than the lock's of {date}", release.date);
    }
    Ok(())
}

/// Downloads a package index. Tries its `by-hash` address first: such a file stays available while the mirror
/// is updated, so it always matches the release.
fn read_package_index(
    client: &ArchiveClient,
    dists: &str,
    release: &SignedRelease,
    component: &str,
    arch: Arch,
) -> Result<Vec<DebianPackage>> {
    let index = format!("{component}/binary-{arch}/Packages");
    // Many archives of third parties have only gzip.
    let listed_index =
        ["xz", "gz"].iter().find_map(|end| release.indexes.get_key_value(&format!("{index}.{end}")));
    let (path, (sha256, size)) =
        listed_index.with_context(|| format!("InRelease lists neither {index}.xz nor {index}.gz"))?;
    let url = format!("{dists}/{path}");
    if *size > MAX_INDEX_SIZE {
        bail!("{url}: {size} bytes, more than {MAX_INDEX_SIZE}");
    }
    let hash_url = format!("{dists}/{component}/binary-{arch}/by-hash/SHA256/{sha256}");
    let bytes = match client.read_limited(&hash_url, MAX_INDEX_SIZE) {
        Ok(bytes) if hash::sha256_hex(&bytes) == *sha256 => bytes,
        // Some mirrors have no by-hash files, and a proxy can respond with a page of its own.
        _ => client.read_limited(&url, MAX_INDEX_SIZE)?,
    };
    let actual_sha256 = hash::sha256_hex(&bytes);
    if actual_sha256 != *sha256 {
        return Err(IndexMismatch { url, found: actual_sha256, signed: sha256.clone() }.into());
    }
    let mut text = String::new();
    decompress_by_file_extension(path, &bytes)?
        .take(MAX_UNCOMPRESSED_INDEX_SIZE)
        .read_to_string(&mut text)
        .with_context(|| url.clone())?;
    parse_package_index(&text).with_context(|| url)
}
