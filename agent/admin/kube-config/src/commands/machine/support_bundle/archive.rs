//! The archive of a support bundle: texts of limited size, without secrets.

use std::fmt::Display;
use std::io;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;

use crate::host::redaction::SecretFilter;

/// Only the end of a longer text is kept: the newest lines of a log.
const MAX_FILE_BYTES: usize = 4 << 20;
/// The size of all files before the compression, which reduces logs to about a tenth.
const MAX_TOTAL_BYTES: usize = 24 << 20;

#[derive(Debug)]
pub(super) struct BundleArchive {
    filter: SecretFilter,
    /// The files by their names, in the order in which they were added.
    files: Vec<(String, String)>,
    missing: Vec<String>,
}

impl BundleArchive {
    /// `filter` is applied to all texts.
    pub(super) fn new(filter: SecretFilter) -> Self {
        Self { filter, files: Vec::new(), missing: Vec::new() }
    }

    /// The missing files with the reasons.
    pub(super) fn missing(&self) -> &[String] {
        &self.missing
    }

    /// Adds a text, or records why it is missing.
    pub(super) fn add_text(&mut self, name: &str, text: Result<String, impl Display>) {
        match text {
            Ok(text) if text.trim().is_empty() => self.missing.push(format!("{name}: there are no entries")),
            Ok(text) => {
                let text = self.filter.redact_text(last_lines(&text, MAX_FILE_BYTES));
                self.add_file(name, text);
            }
            Err(error) => self.add_missing(name, &error),
        }
    }

    /// Adds a document, or records why it is missing.
    pub(super) fn add_json(&mut self, name: &str, document: Result<Value, impl Display>) {
        match document {
            Ok(mut document) => {
                self.filter.redact_json(&mut document);
                self.add_file(name, format!("{document:#}\n"));
            }
            Err(error) => self.add_missing(name, &error),
        }
    }

    pub(super) fn add_missing(&mut self, name: &str, error: &dyn Display) {
        self.missing.push(self.filter.redact_text(&format!("{name}: {error:#}")));
    }

    fn add_file(&mut self, name: &str, text: String) {
        let total: usize = self.files.iter().map(|(_, text)| text.len()).sum();
        if total + text.len() > MAX_TOTAL_BYTES {
            self.missing.push(format!("{name}: the bundle has reached its maximum size"));
        } else {
            self.files.push((name.to_owned(), text));
        }
    }

    /// Returns the compressed archive. All files are in one directory, with the same time in seconds since 1970.
    pub(super) fn encode(&self, directory: &str, time: i64) -> io::Result<Vec<u8>> {
        let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        let mut append = |name: &str, text: &str| {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(u64::try_from(time).unwrap_or(0));
            archive.append_data(&mut header, format!("{directory}/{name}"), text.as_bytes())
        };
        for (name, text) in &self.files {
            append(name, text)?;
        }
        if !self.missing.is_empty() {
            append("missing.txt", &(self.missing.join("\n") + "\n"))?;
        }
        archive.into_inner()?.finish()
    }
}

/// Returns the last complete lines of a text with at most this many bytes.
fn last_lines(text: &str, max_bytes: usize) -> &str {
    if text.len() <= max_bytes {
        return text;
    }
    let start = text.len() - max_bytes;
    let first_newline = text.as_bytes()[start..].iter().position(|byte| *byte == b'\n');
    first_newline.map_or("", |offset| &text[start + offset + 1..])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io::Read;

    use flate2::read::GzDecoder;
    use serde_json::json;

    use super::*;

    fn read_archive(bytes: &[u8]) -> BTreeMap<String, String> {
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(GzDecoder::new(bytes)).entries().unwrap() {
            let mut entry = entry.unwrap();
            let name = entry.path().unwrap().display().to_string();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            files.insert(name, text);
        }
        files
    }

    #[test]
    fn archive_lists_missing_files_and_has_no_secrets() {
        let mut archive = BundleArchive::new(SecretFilter::new(vec!["open sesame".into()]).unwrap());
        archive.add_text("agent.log", Ok::<_, &str>("Wi-Fi uses open sesame\n".to_owned()));
        archive.add_json("info.json", Ok::<_, &str>(json!({"problem": "open sesame is wrong"})));
        archive.add_text("kernel.log", Err("open sesame is no program"));
        archive.add_text("processes.txt", Ok::<_, &str>("\n".to_owned()));
        let files = read_archive(&archive.encode("bundle", 0).unwrap());
        assert_eq!(files["bundle/agent.log"], "Wi-Fi uses (removed)\n");
        assert_eq!(files["bundle/info.json"], "{\n  \"problem\": \"(removed) is wrong\"\n}\n");
        assert_eq!(
            files["bundle/missing.txt"],
            "kernel.log: (removed) is no program\nprocesses.txt: there are no entries\n"
        );
    }

    #[test]
    fn size_is_limited() {
        assert_eq!(last_lines("old\nnew\n", 6), "new\n");
        assert_eq!(last_lines("old\nnew\n", 8), "old\nnew\n");
        let mut archive = BundleArchive::new(SecretFilter::new(Vec::new()).unwrap());
        for name in ["a", "b", "c"] {
            archive.add_file(name, "x".repeat(MAX_TOTAL_BYTES / 2));
        }
        assert_eq!(archive.files.len(), 2);
        assert_eq!(archive.missing(), ["c: the bundle has reached its maximum size"]);
    }
}
