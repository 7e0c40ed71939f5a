//! Finds the newest release for a system in an update index. The signed manifest of the bundle has to confirm
//! what the index says.

use std::io::ErrorKind;
use std::path::Path;

use update_bundle::{
    BundleManifest, BundleReadError, MAX_BUNDLE_HEAD_SIZE, MAX_INDEX_SIZE, ManifestError,
    PUBLISHER_INDEX_FILE, ReleaseNotice, TrustedKeys, UpdateIndex, UpdateIndexError,
};
use url_credentials::hide_credentials;

use crate::source::{BundleSourceError, is_web_address, read_head};

/// A signed bundle that is newer than a system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AvailableUpdate {
    /// A file or an http(s) address.
    pub location: String,
    pub manifest: BundleManifest,
    /// The notices of the releases after the system's version.
    pub notices: Vec<ReleaseNotice>,
    /// A still newer version in the index, whose key or format this system does not know.
    pub skipped_version: Option<String>,
}

impl AvailableUpdate {
    /// Tells the user about [`Self::skipped_version`].
    #[must_use]
    pub fn describe_skipped_version(&self) -> Option<String> {
        let (skipped, version) = (self.skipped_version.as_ref()?, &self.manifest.version);
        Some(format!(
            "The index also lists {skipped}, with a key or format that this node does not know. Try again after \
             the upgrade to {version}."
        ))
    }
}

/// Why it is not known whether there is a newer release.
#[derive(Debug, thiserror::Error)]
pub enum ReleaseLookupError {
    #[error("cannot read the update index")]
    ReadIndex(#[source] BundleSourceError),
    #[error("cannot read the address of the update index in /{PUBLISHER_INDEX_FILE}")]
    ReadPublisherIndex(#[source] std::io::Error),
    #[error("the update index {} is refused", hide_credentials(location))]
    InvalidIndex {
        location: String,
        #[source]
        source: UpdateIndexError,
    },
    #[error("the update index {} has no bundle for the board {board}", hide_credentials(location))]
    UnknownBoard { location: String, board: String },
    #[error("the update index has the invalid address {0:?}")]
    InvalidAddress(String),
    #[error(transparent)]
    ReadBundle(BundleSourceError),
    #[error("cannot use {}", hide_credentials(location))]
    InvalidBundle {
        location: String,
        #[source]
        source: BundleReadError,
    },
    #[error("{0} is incomplete; copy it again")]
    IncompleteBundle(String),
    #[error("the update index lists {} as {listed}, but it is {actual}", hide_credentials(location))]
    WrongBundle { location: String, listed: String, actual: String },
}

/// Returns the update index of the system below `root`: the setting `update_index`, or else the index of the
/// image's publisher. Only the images of a release have a publisher's index.
///
/// # Errors
/// If the image's file exists, but cannot be read.
pub fn select_update_index(
    setting: Option<String>,
    root: &Path,
) -> Result<Option<String>, ReleaseLookupError> {
    if setting.is_some() {
        return Ok(setting);
    }
    match std::fs::read_to_string(root.join(PUBLISHER_INDEX_FILE)) {
        Ok(text) => Ok(Some(text.trim_end().to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(ReleaseLookupError::ReadPublisherIndex(error)),
    }
}

/// An update index, and the location to which its addresses are relative.
#[derive(Debug)]
pub(crate) struct ReleaseCatalog {
    location: String,
    index: UpdateIndex,
}

impl ReleaseCatalog {
    /// Reads the index from a file or an http(s) address.
    pub(crate) async fn load(location: &str) -> Result<Self, ReleaseLookupError> {
        let bytes = read_head(location, MAX_INDEX_SIZE + 1).await.map_err(ReleaseLookupError::ReadIndex)?;
        let location = location.to_owned();
        match UpdateIndex::parse(&bytes) {
            Ok(index) => Ok(Self { location, index }),
            Err(source) => Err(ReleaseLookupError::InvalidIndex { location, source }),
        }
    }

    /// Returns the newest bundle that a system can install, or `None` if the system is up to date.
    ///
    /// Bundles with an unknown key or format are skipped, because an earlier release may introduce it. Any
    /// other failure is an error, so that a lost connection does not select an earlier release.
    pub(crate) async fn find_update(
        &self,
        board: &str,
        running_version: &str,
        keys: &TrustedKeys,
    ) -> Result<Option<AvailableUpdate>, ReleaseLookupError> {
        if !self.index.bundles().iter().any(|entry| entry.board == board) {
            let (location, board) = (self.location.clone(), board.to_owned());
            return Err(ReleaseLookupError::UnknownBoard { location, board });
        }
        let mut newest_skipped = None;
        for entry in self.index.upgrades_for(board, running_version) {
            let location = resolve_location(&self.location, &entry.url)?;
            let (manifest, mut notices) = match fetch_head(&location, keys).await {
                Ok(head) => head,
                Err(error) if has_unknown_key_or_format(&error) => {
                    newest_skipped.get_or_insert((&entry.version, error));
                    continue;
                }
                Err(error) => return Err(error),
            };
            if manifest.version != entry.version || manifest.board != entry.board {
                return Err(ReleaseLookupError::WrongBundle {
                    location,
                    listed: format!("{} for {}", entry.version, entry.board),
                    actual: format!("{} for {}", manifest.version, manifest.board),
                });
            }
            let skipped_version = newest_skipped
                .map(|(version, _)| version.clone())
                .filter(|version| *version != entry.version);
            notices.retain(|notice| notice.concerns(running_version));
            return Ok(Some(AvailableUpdate { location, manifest, notices, skipped_version }));
        }
        newest_skipped.map_or(Ok(None), |(_, error)| Err(error))
    }
}

fn has_unknown_key_or_format(error: &ReleaseLookupError) -> bool {
    matches!(
        error,
        ReleaseLookupError::InvalidBundle {
            source: BundleReadError::UntrustedSignature
                | BundleReadError::Manifest(ManifestError::UnsupportedFormat(_)),
            ..
        }
    )
}

/// Reads the start of a bundle, and returns its manifest and notices if one of the keys signed it. A file that is too
/// short, as after an interrupted copy, is refused here, before a node is drained for it.
pub(crate) async fn fetch_head(
    location: &str,
    keys: &TrustedKeys,
) -> Result<(BundleManifest, Vec<ReleaseNotice>), ReleaseLookupError> {
    let head = read_head(location, MAX_BUNDLE_HEAD_SIZE).await.map_err(ReleaseLookupError::ReadBundle)?;
    let (manifest, notices) = update_bundle::read_signed_head(head.as_slice(), keys)
        .map_err(|source| ReleaseLookupError::InvalidBundle { location: location.to_owned(), source })?;
    if !is_web_address(location)
        && tokio::fs::metadata(location).await.is_ok_and(|file| file.len() < manifest.total_size())
    {
        return Err(ReleaseLookupError::IncompleteBundle(location.to_owned()));
    }
    Ok((manifest, notices))
}

/// Resolves the address of an index entry. An index on a server cannot name a file of this node, because
/// [`UpdateIndex`] allows no other scheme than http and https.
fn resolve_location(index_location: &str, url: &str) -> Result<String, ReleaseLookupError> {
    if is_web_address(index_location) {
        let address = reqwest::Url::parse(index_location).and_then(|base| base.join(url));
        address.map(String::from).map_err(|_| ReleaseLookupError::InvalidAddress(url.to_owned()))
    } else if is_web_address(url) {
        Ok(url.to_owned())
    } else {
        Ok(Path::new(index_location).with_file_name(url).display().to_string())
    }
}

#[cfg(test)]
mod tests {
    use update_bundle::SigningKey;

    use super::*;
    use crate::testing::TestReleases;

    async fn find(
        releases: &TestReleases,
        index: &str,
        version: &str,
    ) -> Result<Option<AvailableUpdate>, String> {
        let lookup =
            async { ReleaseCatalog::load(index).await?.find_update("rpi-3", version, &releases.keys).await };
        lookup.await.map_err(|error| sys::format_error_chain(&error))
    }

    #[tokio::test]
    async fn newest_release_is_found_on_a_server_and_in_a_directory() {
        let mut releases = TestReleases::start().await;
        for (board, version) in [("rpi-3", "0.9.0"), ("rpi-3", "0.10.0"), ("rpi-2", "0.11.0")] {
            releases.publish(board, version);
        }
        let name = "bramble-rpi-3-0.10.0.update";
        for (index, bundle) in [
            (releases.url("update-index.json"), releases.url(name)),
            (releases.path("update-index.json"), releases.path(name)),
            (releases.url("latest/update-index.json"), releases.url(&format!("latest/{name}"))),
        ] {
            let update = find(&releases, &index, "0.1.0-gdf7a876912").await.unwrap().unwrap();
            assert_eq!((update.location, update.skipped_version), (bundle, None));
            assert_eq!(find(&releases, &index, "0.10.0").await, Ok(None));
        }
    }

    #[tokio::test]
    async fn index_cannot_pass_an_old_bundle_as_new() {
        let mut releases = TestReleases::start().await;
        releases.publish("rpi-3", "0.1.0");
        releases.list("rpi-3", "9.0.0", "bramble-rpi-3-0.1.0.update");
        let error = find(&releases, &releases.url("update-index.json"), "0.2.0").await.unwrap_err();
        assert!(error.ends_with("as 9.0.0 for rpi-3, but it is 0.1.0 for rpi-3"), "{error}");
    }

    #[tokio::test]
    async fn release_with_an_unknown_key_is_skipped_or_reported() {
        let mut releases = TestReleases::start().await;
        releases.publish("rpi-3", "0.2.0");
        releases.signing_key = SigningKey::generate().unwrap().0;
        releases.publish("rpi-3", "0.3.0");
        let index = releases.url("update-index.json");
        let update = find(&releases, &index, "0.1.0").await.unwrap().unwrap();
        assert_eq!((&*update.manifest.version, update.skipped_version.as_deref()), ("0.2.0", Some("0.3.0")));
        let error = find(&releases, &index, "0.2.0").await.unwrap_err();
        assert!(error.contains("0.3.0.update") && error.contains("not signed by a key"), "{error}");
        releases.keys.add_pem("new", &releases.signing_key.public_key_pem()).unwrap();
        assert_eq!(find(&releases, &index, "0.2.0").await.unwrap().unwrap().manifest.version, "0.3.0");
    }

    #[tokio::test]
    async fn errors_have_no_part_of_a_password() {
        let releases = TestReleases::start().await;
        let address = releases.url("update-index.json").replace("http://", "");
        // The second URL has an invalid port, so it causes no request.
        for start in
            ["http://me:hunter@hunter@", "http://me:hunter#hunter@", "ftp://me:hunter@", "me:hunter@"]
        {
            let error = find(&releases, &format!("{start}{address}"), "0.1.0").await.unwrap_err();
            assert!(error.contains(&address) && !error.contains("hunter"), "{error}");
        }
    }

    #[tokio::test]
    async fn failures_do_not_count_as_up_to_date() {
        let mut releases = TestReleases::start().await;
        let index = releases.url("update-index.json");
        assert!(find(&releases, &index, "0.1.0").await.unwrap_err().contains("404"));
        releases.publish("rpi-2", "0.2.0");
        assert!(
            find(&releases, &index, "0.1.0").await.unwrap_err().contains("no bundle for the board rpi-3")
        );
        releases.publish("rpi-3", "0.2.0");
        releases.list("rpi-3", "0.3.0", "missing.update");
        assert!(find(&releases, &index, "0.1.0").await.unwrap_err().contains("missing.update"));
        std::fs::write(releases.path("update-index.json"), vec![b' '; 4 * MAX_INDEX_SIZE]).unwrap();
        assert!(find(&releases, &index, "0.1.0").await.unwrap_err().contains("larger than 256 KiB"));
    }
}
