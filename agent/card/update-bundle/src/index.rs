//! The update index: a JSON file that lists the bundles of one or more releases.
//!
//! The index is not signed, and nodes do not trust it. They believe an entry only after the signed manifest
//! of its bundle has confirmed the board and the version. A forged index can therefore hide a release, but
//! cannot make a node report or install anything that is unsigned, or older than its system.

use serde::{Deserialize, Serialize};

use crate::version::SystemVersion;

/// The supported format of an update index. Another format needs another file name, because nodes of all
/// versions read the same address.
pub const INDEX_FORMAT: &str = "bramble-update-index/1";
/// Name of the update index in the directory of a release.
pub const INDEX_FILE_NAME: &str = "update-index.json";
/// The file, relative to the root, with the address of the update index of the image's publisher. It is part of the
/// slot, so an update adds or replaces it.
pub const PUBLISHER_INDEX_FILE: &str = "usr/share/bramble/update-index";
/// Maximum size of an update index in bytes.
pub const MAX_INDEX_SIZE: usize = 256 * 1024;

/// The annotation of a Node with the version of a newer release in the node's update index.
pub const UPDATE_AVAILABLE_ANNOTATION: &str = "bramble.io/update-available";
/// The value of [`UPDATE_AVAILABLE_ANNOTATION`] while the node cannot check its index.
pub const UPDATE_CHECK_FAILED: &str = "unknown";

const MAX_ENTRIES: usize = 512;
const MAX_NAME_LENGTH: usize = 128;
const MAX_URL_LENGTH: usize = 1024;

/// A bundle that an update index lists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UpdateIndexEntry {
    /// The version in the bundle's manifest.
    pub version: String,
    /// The board in the bundle's manifest.
    pub board: String,
    /// The address of the bundle: relative to the index, like a link in a web page, or an http(s) address.
    pub url: String,
}

/// The validated content of `update-index.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UpdateIndex {
    format: &'static str,
    bundles: Vec<UpdateIndexEntry>,
}

/// Why an update index is refused.
#[derive(Debug, thiserror::Error)]
pub enum UpdateIndexError {
    #[error("it is not the JSON of an update index")]
    InvalidJson(#[from] serde_json::Error),
    #[error(transparent)]
    Encoding(#[from] text_file::TextDecodeError),
    #[error("it has the format {0:?}, but this version of Bramble only supports {INDEX_FORMAT:?}")]
    UnsupportedFormat(String),
    #[error("it is larger than {} KiB or lists more than {MAX_ENTRIES} bundles", MAX_INDEX_SIZE / 1024)]
    TooLarge,
    #[error("bundles[{index}].{field} is not {expected}")]
    InvalidEntry { index: usize, field: &'static str, expected: &'static str },
    #[error("expected the http(s) address or the absolute path of an {INDEX_FILE_NAME}")]
    InvalidLocation,
}

/// Validates the setting `update_index`.
///
/// # Errors
/// If it is neither an http(s) address nor an absolute path.
pub fn validate_index_location(location: &str) -> Result<(), UpdateIndexError> {
    let is_valid = match location.strip_prefix("http://").or_else(|| location.strip_prefix("https://")) {
        Some(rest) => !rest.is_empty() && !rest.starts_with('/') && !rest.contains(char::is_whitespace),
        None => location.starts_with('/'),
    };
    if is_valid && !location.contains(char::is_control) {
        Ok(())
    } else {
        Err(UpdateIndexError::InvalidLocation)
    }
}

impl UpdateIndex {
    /// Creates an index. Of several bundles with the same board and version, nodes try the first one first.
    ///
    /// # Errors
    /// If nodes would refuse it.
    pub fn new(bundles: Vec<UpdateIndexEntry>) -> Result<Self, UpdateIndexError> {
        if bundles.len() > MAX_ENTRIES {
            return Err(UpdateIndexError::TooLarge);
        }
        for (index, entry) in bundles.iter().enumerate() {
            let (field, expected) =
                if !is_name(&entry.version) || !SystemVersion::parse(&entry.version).is_numbered() {
                    ("version", "a version such as 1.2.0 or 1.2.0-rc1")
                } else if !is_name(&entry.board) {
                    ("board", "the name of a board")
                } else if !is_bundle_url(&entry.url) {
                    ("url", "a relative or an http(s) address")
                } else {
                    continue;
                };
            return Err(UpdateIndexError::InvalidEntry { index, field, expected });
        }
        Ok(Self { format: INDEX_FORMAT, bundles })
    }

    /// Parses and validates an index.
    ///
    /// # Errors
    /// If it is too large, has another format, or has an invalid entry.
    pub fn parse(bytes: &[u8]) -> Result<Self, UpdateIndexError> {
        #[derive(Deserialize)]
        struct FormatField {
            format: String,
        }
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct IndexFields {
            #[serde(rename = "format")]
            _format: serde::de::IgnoredAny,
            bundles: Vec<UpdateIndexEntry>,
        }
        if bytes.len() > MAX_INDEX_SIZE {
            return Err(UpdateIndexError::TooLarge);
        }
        let text = text_file::decode_text(bytes)?;
        let FormatField { format } = serde_json::from_str(&text)?;
        if format != INDEX_FORMAT {
            return Err(UpdateIndexError::UnsupportedFormat(format));
        }
        Self::new(serde_json::from_str::<IndexFields>(&text)?.bundles)
    }

    /// Returns the content of the file.
    ///
    /// # Errors
    /// If it is too large for nodes.
    pub fn to_json(&self) -> Result<String, UpdateIndexError> {
        let text = serde_json::to_string_pretty(self)? + "\n";
        if text.len() > MAX_INDEX_SIZE { Err(UpdateIndexError::TooLarge) } else { Ok(text) }
    }

    #[must_use]
    pub fn bundles(&self) -> &[UpdateIndexEntry] {
        &self.bundles
    }

    /// Returns the bundles that are an upgrade for a system, the newest first. A system that runs a final
    /// release is offered only final releases.
    #[must_use]
    pub fn upgrades_for(&self, board: &str, running_version: &str) -> Vec<&UpdateIndexEntry> {
        let running = SystemVersion::parse(running_version);
        let is_upgrade = |entry: &&UpdateIndexEntry| {
            let version = SystemVersion::parse(&entry.version);
            entry.board == board
                && running.is_older_than(&version)
                && (version.is_final() || !running.is_final())
        };
        let mut upgrades: Vec<_> = self.bundles.iter().filter(is_upgrade).collect();
        upgrades
            .sort_by_cached_key(|entry| std::cmp::Reverse(SystemVersion::parse(&entry.version).sort_key()));
        upgrades
    }
}

fn is_name(text: &str) -> bool {
    (1..=MAX_NAME_LENGTH).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._+~-".contains(&byte))
}

fn is_bundle_url(url: &str) -> bool {
    let is_web_address = url.starts_with("http://") || url.starts_with("https://");
    (1..=MAX_URL_LENGTH).contains(&url.len())
        && url.bytes().all(|byte| byte.is_ascii_graphic() && !b"\\{}".contains(&byte))
        && (is_web_address || !url.contains(':') && !url.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(version: &str, board: &str, url: &str) -> UpdateIndexEntry {
        UpdateIndexEntry { version: version.to_owned(), board: board.to_owned(), url: url.to_owned() }
    }

    /// Published indexes have this text, so it must stay readable.
    const FIRST_FORMAT: &str = r#"{
  "format": "bramble-update-index/1",
  "bundles": [
    {
      "version": "0.2.0",
      "board": "rpi-3",
      "url": "bramble-rpi-3-0.2.0.update"
    }
  ]
}
"#;

    #[test]
    fn index_is_read_and_written_in_its_first_format() {
        let index = UpdateIndex::new(vec![entry("0.2.0", "rpi-3", "bramble-rpi-3-0.2.0.update")]).unwrap();
        assert_eq!(index.to_json().unwrap(), FIRST_FORMAT);
        assert_eq!(UpdateIndex::parse(FIRST_FORMAT.as_bytes()).unwrap(), index);
        let from_windows = format!("\u{feff}{}", FIRST_FORMAT.replace('\n', "\r\n"));
        assert_eq!(UpdateIndex::parse(from_windows.as_bytes()).unwrap(), index);
    }

    #[test]
    fn invalid_indexes_are_refused_with_the_cause() {
        let error = |text: &str| UpdateIndex::parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error("<html>").contains("not the JSON"));
        assert!(error(&FIRST_FORMAT.replace("index/1", "index/2")).contains("index/2"));
        assert!(error(&FIRST_FORMAT.replace("\"board\"", "\"size\": 1, \"board\"")).contains("not the JSON"));
        assert!(error(&format!("{FIRST_FORMAT}{}", " ".repeat(MAX_INDEX_SIZE))).contains("larger"));
        assert!(error(&FIRST_FORMAT.replace("\"0.2.0\"", "\"latest\"")).contains("bundles[0].version"));
        assert!(error(&FIRST_FORMAT.replace("\"rpi-3\"", "\"<b>\"")).contains("bundles[0].board"));
        for url in ["", "file:///a.update", "/a.update", "//host/a.update", "a b", "a\\b", "{board}.update"] {
            assert!(UpdateIndex::new(vec![entry("1", "rpi-3", url)]).is_err(), "{url}");
        }
        assert!(UpdateIndex::new(vec![entry("1", "rpi-3", "a"); MAX_ENTRIES + 1]).is_err());
    }

    #[test]
    fn index_location_is_an_address_or_an_absolute_path() {
        for location in ["https://example.org/update-index.json", "/media/my stick/update-index.json"] {
            assert!(validate_index_location(location).is_ok(), "{location}");
        }
        for location in ["", "example.org/update-index.json", "ftp://example.org/a", "http://", "/a\nb"] {
            assert!(validate_index_location(location).is_err(), "{location}");
        }
    }

    #[test]
    fn upgrades_are_newer_and_for_the_board() {
        let index = UpdateIndex::new(vec![
            entry("0.9.0", "rpi-3", "a"),
            entry("0.10.0", "rpi-3", "b"),
            entry("0.10.0", "rpi-3", "b-previous-key"),
            entry("0.11.0-rc1", "rpi-3", "c"),
            entry("0.12.0", "rpi-2", "d"),
        ])
        .unwrap();
        let urls = |version| -> Vec<&str> {
            index.upgrades_for("rpi-3", version).iter().map(|entry| entry.url.as_str()).collect()
        };
        assert_eq!(urls("0.8.0"), ["b", "b-previous-key", "a"]);
        assert!(urls("0.10.0").is_empty());
        assert_eq!(urls("0.10.0-gdf7a876912"), ["c", "b", "b-previous-key"]);
        assert!(urls("0.11.0-rc1").is_empty());
    }
}
