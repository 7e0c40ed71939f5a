//! Collects what has to accompany a published image or package: the licence texts, and the list of Debian's
//! source packages.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use crate::artifacts::sbom::CrateInfo;
use crate::debian::{control, deb_archive};
use crate::root_fs::file_tree::FileTree;

const LICENSES_INTRODUCTION: &str = "\
Bramble is under the Apache License 2.0. Its programs also contain the crates below and Rust's standard library
(MIT or Apache-2.0). Those for ARM are statically linked with libseccomp (LGPL-2.1), and /init of a card with the GNU
C Library (LGPL-2.1 or later); Debian has that licence in /usr/share/common-licenses/LGPL-2.1. The kernel module
bramble-rpi-power of a card is under GPL-2.0-only or MIT. Each text follows the names of the files that have it.
";

const SOURCES_INTRODUCTION: &str = "\
# Source packages, each followed by the binary packages that were built from it.
# `apt-get source NAME=VERSION` downloads one. https://snapshot.debian.org keeps the versions that Debian has replaced.
";

/// Beginnings of the names of a crate's files that have licence terms, in upper case.
const LICENSE_FILE_PREFIXES: [&str; 6] =
    ["COPYING", "COPYRIGHT", "LICENCE", "LICENSE", "NOTICE", "UNLICENSE"];

/// The licence texts and source packages of an image or a package.
#[derive(Debug, Default)]
pub struct LicenseNotices {
    /// Each distinct text with the names of its files. Hundreds of crates have the same text.
    texts: BTreeMap<String, BTreeSet<String>>,
    /// `NAME=VERSION` of each source package, with the names of its binary packages.
    sources: BTreeMap<String, BTreeSet<String>>,
}

impl LicenseNotices {
    /// Starts with Bramble's own licence, from the repository at `root`, and the licences of the crates.
    pub fn of_programs(root: &Path, crates: &[CrateInfo]) -> Result<Self> {
        let mut notices = Self::default();
        notices.add_file("Bramble: LICENSE".to_owned(), &root.join("LICENSE"))?;
        // Crates without a checksum are Bramble's own.
        for info in crates.iter().filter(|info| info.sha256.is_some()) {
            notices.add_crate(info).with_context(|| format!("the licence of the crate {}", info.name))?;
        }
        Ok(notices)
    }

    fn add_crate(&mut self, info: &CrateInfo) -> Result<()> {
        let name = format!("crate {} {}", info.name, info.version);
        let mut has_file = false;
        for entry in fs::read_dir(&info.directory).with_context(|| info.directory.display().to_string())? {
            let entry = entry?;
            let file_name = entry.file_name().to_string_lossy().into_owned();
            let upper_case = file_name.to_ascii_uppercase();
            if entry.path().is_file() && LICENSE_FILE_PREFIXES.iter().any(|p| upper_case.starts_with(p)) {
                self.add_file(format!("{name}: {file_name}"), &entry.path())?;
                has_file = true;
            }
        }
        if !has_file {
            let license = info.license.as_ref().context("it has neither a licence file nor a `license`")?;
            self.add_text(
                name,
                format!("No licence file is included. Cargo.toml says: {license}").as_bytes(),
            );
        }
        Ok(())
    }

    /// Adds the copyright file and the sources of a Debian package.
    pub fn add_debian_package(&mut self, deb: &[u8]) -> Result<()> {
        let control_file = deb_archive::read_control_file(deb)?;
        let fields = control::parse_paragraphs(&control_file).next().context("its control file is empty")?;
        let name = fields.get("Package").context("its control file has no Package")?;
        for source in list_source_packages(name, fields)? {
            self.sources.entry(source).or_default().insert(name.to_owned());
        }
        let mut tree = FileTree::default();
        deb_archive::unpack_deb(deb, &mut tree)?;
        // Debian policy 12.5: the directory can be a link to that of a dependency from the same source.
        let directory = format!("usr/share/doc/{name}");
        ensure!(tree.get(&directory).is_some(), "it has no /{directory} with its licence");
        for (path, _) in tree.descendants("usr/share") {
            let is_license = path.starts_with("usr/share/common-licenses/")
                || (path.starts_with("usr/share/doc/") && path.ends_with("/copyright"));
            if let Some(text) = tree.read_file(path).filter(|_| is_license) {
                self.add_text(format!("Debian package {name}: /{path}"), text);
            }
        }
        Ok(())
    }

    fn add_file(&mut self, name: String, path: &Path) -> Result<()> {
        self.add_text(name, &fs::read(path).with_context(|| path.display().to_string())?);
        Ok(())
    }

    fn add_text(&mut self, name: String, text: &[u8]) {
        let text = String::from_utf8_lossy(text).replace("\r\n", "\n").trim_end().to_owned();
        self.texts.entry(text).or_default().insert(name);
    }

    /// Returns the content of the `.licenses.txt` file.
    pub fn licenses_text(&self) -> String {
        let mut sections: Vec<_> = self.texts.iter().map(|(text, names)| (names, text)).collect();
        sections.sort();
        let rule = "=".repeat(80);
        let mut output = LICENSES_INTRODUCTION.to_owned();
        for (names, text) in sections {
            output += &format!("\n{rule}\n{}\n{rule}\n\n{text}\n", join(names, "\n"));
        }
        output
    }

    /// Returns the content of the `.sources.txt` file.
    pub fn sources_text(&self) -> String {
        let mut output = SOURCES_INTRODUCTION.to_owned();
        for (source, packages) in &self.sources {
            output += &format!("{source}\t{}\n", join(packages, " "));
        }
        output
    }
}

fn join(names: &BTreeSet<String>, separator: &str) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(separator)
}

/// Returns `NAME=VERSION` of the package's own source, and of the sources whose code it contains. The code of
/// a signed kernel, for example, is only in the latter (Debian policy 5.6.1 and 7.8).
fn list_source_packages(name: &str, fields: control::ControlParagraph<'_>) -> Result<Vec<String>> {
    let version = fields.get("Version").context("its control file has no Version")?;
    let other_sources =
        ["Built-Using", "Static-Built-Using"].into_iter().filter_map(|field| fields.get(field));
    let entries = std::iter::once(fields.get("Source").unwrap_or(name))
        .chain(other_sources.flat_map(|list| list.split(',')))
        .map(str::trim)
        .filter(|entry| !entry.is_empty());
    let to_source = |entry: &str| match entry.split_once('(') {
        Some((source, rest)) => format!("{}={}", source.trim(), rest.trim_matches(['=', ' ', ')'])),
        None => format!("{entry}={version}"),
    };
    Ok(entries.map(to_source).collect())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn build_package(fields: &str, files: &[(&str, &str)]) -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        let control = format!("{fields}Architecture: all\nMaintainer: a <a@localhost>\nDescription: a\n");
        for (path, text) in files.iter().chain(&[("DEBIAN/control", control.as_str())]) {
            let path = directory.path().join("root").join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let mut dpkg = Command::new("dpkg-deb");
        dpkg.current_dir(&directory).args(["--nocheck", "--build", "root", "a.deb"]);
        assert!(dpkg.output().unwrap().status.success());
        fs::read(directory.path().join("a.deb")).unwrap()
    }

    #[test]
    fn debian_packages_contribute_their_copyright_and_all_their_sources() {
        let mut notices = LicenseNotices::default();
        for (fields, name, text) in [
            ("Package: firmware\nVersion: 1:2-3\n", "firmware", "binary form only"),
            ("Package: liba\nSource: a (1-1)\nVersion: 1-1+b2\n", "liba", "GPL"),
            (
                "Package: kernel\nSource: signed\nVersion: 6\nBuilt-Using: linux (= 6-1),\n a (= 1-1)\n",
                "kernel",
                "GPL",
            ),
        ] {
            let (copyright, readme) =
                (format!("usr/share/doc/{name}/copyright"), format!("usr/share/doc/{name}/README"));
            notices
                .add_debian_package(&build_package(fields, &[(&copyright, text), (&readme, "manual")]))
                .unwrap();
        }
        assert_eq!(
            notices.sources_text().strip_prefix(SOURCES_INTRODUCTION).unwrap(),
            "a=1-1\tkernel liba\nfirmware=1:2-3\tfirmware\nlinux=6-1\tkernel\nsigned=6\tkernel\n"
        );
        let text = notices.licenses_text();
        assert!(text.contains("/usr/share/doc/firmware/copyright") && text.contains("binary form only"));
        assert_eq!(text.matches("\nGPL\n").count(), 1, "{text}");
        assert!(!text.contains("manual"), "{text}");
        let error = notices.add_debian_package(&build_package("Package: bare\nVersion: 1\n", &[]));
        assert!(error.unwrap_err().to_string().contains("/usr/share/doc/bare"));
    }

    #[test]
    fn crate_needs_a_licence_file_or_a_declared_licence() {
        let (root, source) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(root.path().join("LICENSE"), "own terms").unwrap();
        let licenses_text = |license: Option<&str>| {
            let info = CrateInfo {
                name: "a".to_owned(),
                version: "1.0.0".to_owned(),
                license: license.map(str::to_owned),
                sha256: Some("aa".to_owned()),
                directory: source.path().to_owned(),
            };
            LicenseNotices::of_programs(root.path(), &[info]).map(|notices| notices.licenses_text())
        };
        assert!(licenses_text(None).is_err());
        assert!(licenses_text(Some("Zlib")).unwrap().contains("Cargo.toml says: Zlib"));
        fs::write(source.path().join("License-MIT.md"), "terms of a").unwrap();
        let text = licenses_text(None).unwrap();
        assert!(text.contains("crate a 1.0.0: License-MIT.md") && text.contains("terms of a"), "{text}");
        assert!(text.contains("own terms"), "{text}");
    }
}
