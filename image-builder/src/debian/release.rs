//! Verifies Debian's signed `InRelease` file. It has the hashes of the package indexes, which have the hashes
//! of the packages.

use crate::debian::control::parse_paragraphs;
use anyhow::{Context, Result, bail};
use jiff::Timestamp;
use pgp::composed::{CleartextSignedMessage, Deserializable, SignedPublicKey};
use pgp::packet::Signature;
use pgp::types::{KeyDetails, Tag};
use std::collections::BTreeMap;
use std::path::Path;

/// The OpenPGP certificates that can sign a release.
#[derive(Debug)]
pub struct Keyring {
    certificates: Vec<SignedPublicKey>,
}

impl Keyring {
    /// Reads a keyring file, binary or ASCII-armored.
    pub fn read(path: &Path) -> Result<Self> {
        let bytes = std::fs::read(path).with_context(|| {
            format!("keyring {}: on Debian, install the package debian-archive-keyring", path.display())
        })?;
        Self::parse(&bytes).with_context(|| format!("keyring {}", path.display()))
    }

    fn parse(bytes: &[u8]) -> Result<Self> {
        let certificates: Vec<SignedPublicKey> = if bytes.starts_with(b"-----BEGIN") {
            SignedPublicKey::from_armor_many(bytes)?.0.collect::<Result<_, _>>()?
        } else {
            SignedPublicKey::from_bytes_many(bytes)?.collect::<Result<_, _>>()?
        };
        if certificates.is_empty() {
            bail!("has no certificate");
        }
        Ok(Self { certificates })
    }

    /// Returns the fingerprint of the certificate that has created the signature, if it is valid.
    fn find_signer(&self, signature: &Signature, text: &[u8], now: Timestamp) -> Option<String> {
        if is_signature_expired(signature, now) {
            return None;
        }
        self.certificates.iter().filter(|certificate| is_certificate_valid(certificate, now)).find_map(
            |certificate| {
                let primary = &certificate.primary_key;
                let is_signed_by_primary_key = signature.verify(primary, text).is_ok();
                let is_signed_by_subkey = || {
                    certificate.public_subkeys.iter().any(|subkey| {
                        subkey.verify_bindings(primary).is_ok()
                            && subkey.signatures.iter().any(|s| s.key_flags().sign())
                            && signature.verify(&subkey.key, text).is_ok()
                    })
                };
                (is_signed_by_primary_key || is_signed_by_subkey())
                    .then(|| format!("{:X}", primary.fingerprint()))
            },
        )
    }
}

fn is_signature_expired(signature: &Signature, now: Timestamp) -> bool {
    let Some(creation_time) = signature.created() else { return true };
    let creation_time = i64::from(creation_time.as_secs());
    let lifetime = signature.signature_expiration_time().map_or(0, |d| i64::from(d.as_secs()));
    lifetime != 0 && creation_time + lifetime < now.as_second()
}

/// Checks that a certificate is neither revoked nor expired. Only its self-signatures count, and the newest
/// of them has the expiration time. Keyrings also contain signatures by others.
fn is_certificate_valid(certificate: &SignedPublicKey, now: Timestamp) -> bool {
    let primary = &certificate.primary_key;
    let details = &certificate.details;
    if details.revocation_signatures.iter().any(|s| s.verify_key(primary).is_ok()) {
        return false;
    }
    let user_signatures = details.users.iter().flat_map(|user| {
        let is_self_signature =
            |s: &&Signature| s.verify_certification(primary, Tag::UserId, &user.id).is_ok();
        user.signatures.iter().filter(is_self_signature)
    });
    let direct_signatures = details.direct_signatures.iter().filter(|s| s.verify_key(primary).is_ok());
    let Some(newest_signature) =
        user_signatures.chain(direct_signatures).max_by_key(|s| s.created().map(|t| t.as_secs()))
    else {
        return false;
    };
    let lifetime = newest_signature.key_expiration_time().map_or(0, |d| i64::from(d.as_secs()));
    lifetime == 0 || i64::from(primary.created_at().as_secs()) + lifetime > now.as_second()
}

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
    /// Verifies the signatures, and parses only the signed part of the file.
    pub fn verify(keyring: &Keyring, file: &str, now: Timestamp) -> Result<Self> {
        let (message, _) = CleartextSignedMessage::from_string(file).context("is not a signed text")?;
        let text = message.signed_text();
        let valid_signers =
            message.signatures().iter().filter_map(|s| keyring.find_signer(s, text.as_bytes(), now));
        let mut signers: Vec<String> = valid_signers.collect();
        signers.dedup();
        if signers.is_empty() {
            bail!("no signature is valid for any certificate of the keyring");
        }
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
