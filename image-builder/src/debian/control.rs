//! Parses Debian's control format (deb822): paragraphs of `Field: value`, package indexes, and relations
//! between packages.
//!
//! The format is stable and indexes are verified before they are parsed, so the crate `debian-control` is not
//! needed.

use crate::debian::version::DebianVersion;
use std::cmp::Ordering;

pub fn parse_paragraphs(text: &str) -> impl Iterator<Item = ControlParagraph<'_>> {
    text.split("\n\n").map(|p| p.trim_matches('\n')).filter(|p| !p.is_empty()).map(ControlParagraph)
}

/// A paragraph of a control file, which describes one package or release.
#[derive(Clone, Copy, Debug)]
pub struct ControlParagraph<'a>(&'a str);

impl<'a> ControlParagraph<'a> {
    /// Returns the value of a field, including its continuation lines.
    pub fn get(&self, field: &str) -> Option<&'a str> {
        let mut offset = 0;
        while offset < self.0.len() {
            let rest = &self.0[offset..];
            if let Some((name, value)) = rest.split_once(':')
                && name.eq_ignore_ascii_case(field)
            {
                return Some(value[..value_length(value)].trim());
            }
            offset += rest.find('\n').map_or(rest.len(), |i| i + 1);
        }
        None
    }
}

/// Returns the length of a value. It ends at the first line that does not begin with a blank.
fn value_length(value: &str) -> usize {
    let bytes = value.as_bytes();
    let ends = |i: usize| bytes[i] == b'\n' && !matches!(bytes.get(i + 1), Some(b' ' | b'\t'));
    (0..bytes.len()).find(|i| ends(*i)).unwrap_or(bytes.len())
}

/// A package of a Debian package index.
#[derive(Clone, Debug)]
pub struct DebianPackage {
    pub name: String,
    pub version: DebianVersion,
    /// Debian's name of the architecture, or `all`.
    pub arch: String,
    /// `Pre-Depends` and `Depends`. Of each inner list, one alternative has to be installed.
    pub depends: Vec<Vec<PackageRelation>>,
    /// `Conflicts` and `Breaks`: packages that cannot be installed together with this one.
    pub conflicts: Vec<PackageRelation>,
    /// Virtual packages that this package provides, with their version if they have one.
    pub provides: Vec<(String, Option<DebianVersion>)>,
    /// Path of the `.deb` file in the archive.
    pub path: String,
    /// Size of the `.deb` file in bytes.
    pub size: u64,
    /// Hash of the `.deb` file in lower-case hexadecimal.
    pub sha256: String,
}

/// A relation to another package, such as `libc6 (>= 2.38)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackageRelation {
    /// Name of a real or virtual package.
    pub name: String,
    pub bound: Option<(VersionBound, DebianVersion)>,
}

/// How a relation restricts the version of a package.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionBound {
    /// `<<`
    Less,
    /// `<=`
    AtMost,
    /// `=`
    Exactly,
    /// `>=`
    AtLeast,
    /// `>>`
    More,
}

impl PackageRelation {
    pub fn allows_version(&self, version: &DebianVersion) -> bool {
        let Some((bound, required_version)) = &self.bound else { return true };
        let order = version.cmp(required_version);
        match bound {
            VersionBound::Less => order == Ordering::Less,
            VersionBound::AtMost => order != Ordering::Greater,
            VersionBound::Exactly => order == Ordering::Equal,
            VersionBound::AtLeast => order != Ordering::Less,
            VersionBound::More => order == Ordering::Greater,
        }
    }

    /// Checks whether a package satisfies the relation by its name or by `Provides`. A `Provides` without a
    /// version satisfies no versioned relation.
    pub fn is_satisfied_by(&self, package: &DebianPackage) -> bool {
        if package.name == self.name {
            return self.allows_version(&package.version);
        }
        package.provides.iter().any(|(name, version)| {
            *name == self.name
                && (self.bound.is_none() || version.as_ref().is_some_and(|v| self.allows_version(v)))
        })
    }
}

impl std::fmt::Display for PackageRelation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)?;
        let Some((bound, version)) = &self.bound else { return Ok(()) };
        let sign = match bound {
            VersionBound::Less => "<<",
            VersionBound::AtMost => "<=",
            VersionBound::Exactly => "=",
            VersionBound::AtLeast => ">=",
            VersionBound::More => ">>",
        };
        write!(f, " ({sign} {version})")
    }
}

/// Why a package index is invalid.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ControlError {
    #[error("package {package:?} has no {field}")]
    MissingField {
        /// Empty if the paragraph has no name either.
        package: String,
        field: &'static str,
    },
    #[error("package {package:?}: {field} is {value:?}")]
    InvalidField { package: String, field: &'static str, value: String },
}

/// Parses a `Packages` file.
pub fn parse_package_index(text: &str) -> Result<Vec<DebianPackage>, ControlError> {
    parse_paragraphs(text).map(|p| parse_package(&p)).collect()
}

fn parse_package(paragraph: &ControlParagraph<'_>) -> Result<DebianPackage, ControlError> {
    let name = paragraph.get("Package").unwrap_or_default();
    let required_field = |field: &'static str| {
        paragraph.get(field).ok_or_else(|| ControlError::MissingField { package: name.to_owned(), field })
    };
    let invalid_field = |field, value: &str| ControlError::InvalidField {
        package: name.to_owned(),
        field,
        value: value.to_owned(),
    };
    required_field("Package")?;
    let path = required_field("Filename")?;
    if crate::schema::validate_relative_path(path).is_err() {
        return Err(invalid_field("Filename", path));
    }
    let sha256 = required_field("SHA256")?;
    if !crate::host::hash::is_sha256(sha256) {
        return Err(invalid_field("SHA256", sha256));
    }
    let size = required_field("Size")?;
    let parse_relation_field = |field: &'static str| match paragraph.get(field) {
        Some(text) => parse_relations(text).ok_or_else(|| invalid_field(field, text)),
        None => Ok(Vec::new()),
    };
    let mut depends = parse_relation_field("Pre-Depends")?;
    depends.extend(parse_relation_field("Depends")?);
    let mut conflicts = parse_relation_field("Conflicts")?.concat();
    conflicts.extend(parse_relation_field("Breaks")?.concat());
    let provides = parse_relation_field("Provides")?
        .concat()
        .into_iter()
        .map(|r| (r.name, r.bound.map(|(_, v)| v)))
        .collect();
    Ok(DebianPackage {
        name: name.to_owned(),
        version: DebianVersion::new(required_field("Version")?),
        arch: required_field("Architecture")?.to_owned(),
        depends,
        conflicts,
        provides,
        path: path.to_owned(),
        size: size.parse().map_err(|_| invalid_field("Size", size))?,
        sha256: sha256.to_owned(),
    })
}

/// Parses a list of relations, such as `a (>= 1) | b, c:any`. The inner lists have the alternatives.
pub fn parse_relations(text: &str) -> Option<Vec<Vec<PackageRelation>>> {
    let groups = text.split(',').map(str::trim).filter(|g| !g.is_empty());
    groups.map(|group| group.split('|').map(|r| parse_relation(r.trim())).collect()).collect()
}

fn parse_relation(text: &str) -> Option<PackageRelation> {
    // Relations of binary packages have no architecture lists (`[linux-any]`) and no build profiles.
    let (name, rest) = match text.split_once('(') {
        Some((name, rest)) => (name.trim(), Some(rest.strip_suffix(')')?.trim())),
        None => (text, None),
    };
    let name = name.split_once(':').map_or(name, |(name, _)| name);
    if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b"+-.".contains(&b)) {
        return None;
    }
    let bound = match rest {
        None => None,
        Some(rest) => {
            let sign = rest.bytes().take_while(|b| b"<>=".contains(b)).count();
            let bound = match &rest[..sign] {
                "<<" => VersionBound::Less,
                "<=" | "<" => VersionBound::AtMost,
                "=" => VersionBound::Exactly,
                ">=" | ">" => VersionBound::AtLeast,
                ">>" => VersionBound::More,
                _ => return None,
            };
            Some((bound, DebianVersion::new(rest[sign..].trim())))
        }
    };
    Some(PackageRelation { name: name.to_owned(), bound })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const EMPTY_FILE_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    #[test]
    fn package_index_is_parsed() {
        let text = format!(
            "Package: bash\nVersion: 5.2-1\nArchitecture: arm64\nPre-Depends: libc6 (>= 2.38)\nDepends: base-files \
             (>= 2.1.12), debianutils | which:any\nDescription: shell\n Depends: not a field\nFilename: \
             pool/b/bash.deb\nSize: 12\nSHA256: {EMPTY_FILE_SHA256}\n\n\nPackage: dbus-broker\nProvides: dbus-system-bus (= 36), \
             dbus-bin\nVersion: 36\nArchitecture: arm64\nFilename: p\nSize: 1\nSHA256: {EMPTY_FILE_SHA256}\n"
        );
        let packages = parse_package_index(&text).unwrap();
        assert_eq!(packages.len(), 2);
        let formatted: Vec<String> = packages[0]
            .depends
            .iter()
            .map(|g| g.iter().map(ToString::to_string).collect::<Vec<_>>().join(" | "))
            .collect();
        assert_eq!(formatted, ["libc6 (>= 2.38)", "base-files (>= 2.1.12)", "debianutils | which"]);
        let is_satisfied =
            |relation: &str| parse_relations(relation).unwrap()[0][0].is_satisfied_by(&packages[1]);
        assert!(
            is_satisfied("dbus-system-bus (>= 30)")
                && is_satisfied("dbus-bin")
                && is_satisfied("dbus-broker (<< 37)")
        );
        assert!(
            !is_satisfied("dbus-system-bus (>= 37)")
                && !is_satisfied("dbus-bin (>= 1)")
                && !is_satisfied("dbus")
        );
    }

    #[test]
    fn index_with_hostile_path_or_invalid_hash_is_refused() {
        let entry = |path: &str, hash: &str| {
            parse_package_index(&format!(
                "Package: x\nVersion: 1\nArchitecture: all\nFilename: {path}\nSize: 1\nSHA256: {hash}\n"
            ))
        };
        assert!(entry("pool/x.deb", EMPTY_FILE_SHA256).is_ok());
        assert!(entry("../../etc/passwd", EMPTY_FILE_SHA256).is_err());
        assert!(entry("/etc/passwd", EMPTY_FILE_SHA256).is_err());
        assert!(entry("pool/x.deb", "00").is_err());
    }

    proptest! {
        #[test]
        fn formatted_relations_can_be_parsed(names in proptest::collection::vec("[a-z][a-z0-9+.-]{1,8}", 1..4), version in "[0-9][0-9a-z.+~]{0,6}") {
            let text = names.iter().map(|n| format!("{n} (>= {version})")).collect::<Vec<_>>().join(" | ");
            let relations = parse_relations(&text).unwrap();
            let formatted = relations[0].iter().map(ToString::to_string).collect::<Vec<_>>().join(" | ");
            prop_assert_eq!(formatted, text);
        }

        #[test]
        fn invalid_text_does_not_panic(text in "\\PC{0,80}") {
            parse_relations(&text);
            let _ = parse_package_index(&text);
        }
    }
}
