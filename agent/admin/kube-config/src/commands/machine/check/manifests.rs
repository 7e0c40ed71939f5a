//! `kube-config check --manifests`: reads manifests, and prints what a cluster would refuse or treat differently.

use std::collections::HashSet;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::ExitCode;

use agent_socket::{FindingStatus, ManifestFinding, ManifestReport, ManifestText};
use anyhow::{Context, Result, ensure};

use crate::output::json::print_json;

const MANIFEST_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const STANDARD_INPUT_NAME: &str = "standard input";

/// Checks manifests with the API server and the controllers of this program, without a running agent.
pub type ManifestChecker = fn(Vec<ManifestText>) -> Pin<Box<dyn Future<Output = Result<ManifestReport>>>>;

/// Fails if something would be refused, or if there is nothing to check: the command before a pipe may have failed.
pub(super) async fn run(path: &Path, json: bool, check_manifests: ManifestChecker) -> Result<ExitCode> {
    let ManifestFiles { texts, mut unreadable_files, .. } = ManifestFiles::read(path)?;
    let mut report = check_manifests(texts).await?;
    report.findings.append(&mut unreadable_files);
    let count = |status| report.findings.iter().filter(|finding| finding.status == status).count();
    let problems = count(FindingStatus::Problem);
    if !json {
        report.findings.iter().for_each(|finding| println!("{}", format_finding(finding)));
    }
    ensure!(
        report.checked_objects + report.skipped_objects + problems > 0,
        "found no Kubernetes objects in {}",
        if path == Path::new("-") { STANDARD_INPUT_NAME.into() } else { path.to_string_lossy() }
    );
    if json {
        print_json(&report)?;
    } else {
        println!(
            "Objects: {} checked, {} skipped that a cluster creates itself. Problems: {problems}, warnings: {}, unknown: {}.",
            report.checked_objects,
            report.skipped_objects,
            count(FindingStatus::Warning),
            count(FindingStatus::Unknown)
        );
    }
    Ok(if problems == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn format_finding(finding: &ManifestFinding) -> String {
    let status = match finding.status {
        FindingStatus::Unknown => "unknown",
        FindingStatus::Warning => "warning",
        FindingStatus::Problem => "problem",
    };
    let subject = match &finding.object {
        None => finding.file.clone(),
        Some(object) => format!("{object} ({})", finding.file),
    };
    let mut lines = vec![format!("{status}  {subject}"), finding.message.clone()];
    lines.extend(finding.remedy.iter().map(|remedy| format!("Remedy: {remedy}")));
    if !finding.further_objects.is_empty() {
        lines.push(format!("Also: {}", finding.further_objects.join(", ")));
    }
    lines.join("\n         ")
}

#[derive(Debug, Default)]
struct ManifestFiles {
    texts: Vec<ManifestText>,
    unreadable_files: Vec<ManifestFinding>,
    /// Links can lead to a directory several times, or in a cycle.
    visited_directories: HashSet<PathBuf>,
}

impl ManifestFiles {
    /// Reads a directory, one file with any name, or for `-` the standard input.
    fn read(path: &Path) -> Result<Self> {
        let mut files = Self::default();
        if path == Path::new("-") {
            let mut bytes = Vec::new();
            io::stdin().read_to_end(&mut bytes).context("cannot read the standard input")?;
            let text = text_file::decode_text(&bytes).context("cannot read the standard input")?;
            files.texts.push(ManifestText { name: STANDARD_INPUT_NAME.to_owned(), text: text.into_owned() });
        } else {
            let result = if path.is_dir() { files.add_directory(path) } else { files.add_file(path) };
            result.with_context(|| format!("cannot read {}", path.display()))?;
        }
        Ok(files)
    }

    fn add_directory(&mut self, directory: &Path) -> io::Result<()> {
        if !self.visited_directories.insert(directory.canonicalize()?) {
            return Ok(());
        }
        let mut paths =
            directory.read_dir()?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        for path in paths {
            let extension = path.extension().and_then(|extension| extension.to_str());
            let result = match path.file_name() {
                Some(name) if name.as_encoded_bytes().starts_with(b".") => continue,
                _ if path.is_dir() => self.add_directory(&path),
                _ if extension.is_some_and(|extension| MANIFEST_EXTENSIONS.contains(&extension)) => {
                    self.add_file(&path)
                }
                _ => continue,
            };
            if let Err(error) = result {
                let (name, message) = (path.display().to_string(), format!("cannot be read: {error}"));
                let remedy = "make it readable, or move it out of the directory";
                self.unreadable_files.push(ManifestFinding::for_file(
                    FindingStatus::Problem,
                    &name,
                    message,
                    remedy,
                ));
            }
        }
        Ok(())
    }

    fn add_file(&mut self, path: &Path) -> io::Result<()> {
        self.texts.push(ManifestText { name: path.display().to_string(), text: text_file::read_text(path)? });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finding_names_all_its_objects() {
        let finding = ManifestFinding {
            object: Some("Secret a".to_owned()),
            further_objects: vec!["Secret b".to_owned(), "Secret c".to_owned()],
            ..ManifestFinding::for_file(
                FindingStatus::Unknown,
                "a.yaml",
                "is encrypted".to_owned(),
                "decrypt it",
            )
        };
        assert_eq!(
            format_finding(&finding).split("\n         ").collect::<Vec<_>>(),
            ["unknown  Secret a (a.yaml)", "is encrypted", "Remedy: decrypt it", "Also: Secret b, Secret c"]
        );
    }

    #[test]
    fn directories_are_read_once_and_unreadable_files_are_problems() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        std::fs::create_dir(path("apps")).unwrap();
        let utf16: Vec<u8> = "\u{feff}kind: Pod".encode_utf16().flat_map(u16::to_le_bytes).collect();
        std::fs::write(path("apps/a.yml"), utf16).unwrap();
        for name in ["README.md", ".hidden.yaml"] {
            std::fs::write(path(name), "text").unwrap();
        }
        std::os::unix::fs::symlink(directory.path(), path("apps/cycle")).unwrap();
        std::os::unix::fs::symlink("missing", path("b.yaml")).unwrap();
        let files = ManifestFiles::read(directory.path()).unwrap();
        let name = |name: &str| path(name).display().to_string();
        assert_eq!(files.texts, [ManifestText { name: name("apps/a.yml"), text: "kind: Pod".to_owned() }]);
        assert_eq!(files.unreadable_files.iter().map(|f| &f.file).collect::<Vec<_>>(), [&name("b.yaml")]);
        assert!(ManifestFiles::read(&path("missing")).is_err());
    }
}
