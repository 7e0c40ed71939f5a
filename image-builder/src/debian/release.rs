//! Verifies Debian's signed `InRelease` file. It has the hashes of the package indexes, which have the hashes
//! of the packages.

use crate::debian::control::parse_paragraphs;
use crate::debian::keyring::{Keyring, VerifiedText};
use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use std::collections::BTreeMap;

/// The signed content of an `InRelease` file.
#[derive(Debug)]
pub struct SignedRelease {
    /// Name of the Debian release, such as `trixie`.
    pub codename: String,
    /// Version of the Debian release, such as `13.7`. Empty for security archives.
    pub version: String,
    /// When Debian created the release.
    pub date: Timestamp,
    /// Fingerprints of the certificates with a valid signature.
    pub signers: Vec<String>,
    /// SHA-256 and size of each package index, by its path.
    pub indexes: BTreeMap<String, (String, u64)>,
}

impl SignedRelease {
    /// Verifies the signatures, and parses only the signed part of the file. `now` is compared with `Valid-Until`.
    pub fn verify(keyring: &Keyring, file: &str, now: Timestamp) -> Result<Self> {
        let VerifiedText { text, signers } = keyring.verify_cleartext(file)?;
        let text = text.replace("\r\n", "\n");
        let mut release = Self::parse(&text)?;
        release.signers = signers;
        if let Some(expiration_time) = parse_valid_until(&text)?
            && expiration_time < now
        {
            bail!("has expired: it was valid until {expiration_time}");
        }
        Ok(release)
    }

    fn parse(text: &str) -> Result<Self> {
        let paragraph = parse_paragraphs(text).next().context("is empty")?;
        let field = |name: &str| paragraph.get(name).with_context(|| format!("has no {name}"));
        let mut indexes = BTreeMap::new();
        for line in field("SHA256")?.lines() {
            let mut words = line.split_whitespace();
            let (Some(hash), Some(size), Some(path)) = (words.next(), words.next(), words.next()) else {
                continue;
            };
            if crate::host::hash::is_sha256(hash) {
                let size = size.parse().with_context(|| format!("size of {path}"))?;
                indexes.insert(path.to_owned(), (hash.to_owned(), size));
            }
        }
        Ok(Self {
            codename: field("Codename")?.to_owned(),
            version: paragraph.get("Version").unwrap_or_default().to_owned(),
            date: parse_date(field("Date")?)?,
            signers: Vec::new(),
            indexes,
        })
    }
}

fn parse_valid_until(text: &str) -> Result<Option<Timestamp>> {
    parse_paragraphs(text).next().and_then(|p| p.get("Valid-Until")).map(parse_date).transpose()
}

fn parse_date(text: &str) -> Result<Timestamp> {
    let numeric = text.replace("UTC", "+0000");
    Ok(jiff::fmt::rfc2822::parse(&numeric).with_context(|| format!("date {text:?}"))?.timestamp())
}

#[cfg(test)]
#[path = "release/tests.rs"]
mod tests;
