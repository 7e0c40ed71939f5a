//! Verifies OpenPGP cleartext signatures with `gpgv`, as apt does.

use crate::host::programs::run_program_with_any_status;
use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use std::fs;
use std::path::Path;
use std::process::Command;

/// The first byte of a public key packet, in the old formats and in the new one (RFC 9580, section 4.2).
const PUBLIC_KEY_TAGS: [u8; 4] = [0x98, 0x99, 0x9a, 0xc6];
/// The OpenPGP numbers of MD5, SHA-1 and RIPEMD-160, which apt refuses too.
const WEAK_HASH_ALGORITHMS: [&str; 3] = ["1", "2", "3"];
const CLEARTEXT_MARKERS: [&str; 3] =
    ["-----BEGIN PGP SIGNED MESSAGE-----", "-----BEGIN PGP SIGNATURE-----", "-----END PGP SIGNATURE-----"];

/// The OpenPGP certificates that can sign a release.
#[derive(Debug)]
pub struct Keyring {
    /// The certificates in binary form, because gpgv cannot read armored ones.
    packets: Vec<u8>,
    /// If set, only signatures of the key with this fingerprint count.
    only_key: Option<String>,
}

/// The part of a file that a valid signature covers.
#[derive(Debug)]
pub struct VerifiedText {
    pub text: String,
    /// Fingerprints of the certificates with a valid signature.
    pub signers: Vec<String>,
}

impl Keyring {
    /// Reads a keyring file, binary or ASCII-armored.
    pub fn read(path: &Path) -> Result<Self> {
        let bytes = fs::read(path).with_context(|| {
            format!("keyring {}: on Debian, install the package debian-archive-keyring", path.display())
        })?;
        Self::parse(bytes).with_context(|| format!("keyring {}", path.display()))
    }

    pub(crate) fn parse(bytes: Vec<u8>) -> Result<Self> {
        let packets = if bytes.starts_with(b"-----BEGIN") {
            remove_armor(&String::from_utf8_lossy(&bytes))?
        } else {
            bytes
        };
        ensure!(packets.first().is_some_and(|tag| PUBLIC_KEY_TAGS.contains(tag)), "has no certificate");
        Ok(Self { packets, only_key: None })
    }

    /// Restricts a downloaded keyring to one key. Its subkeys do not count either, because gpgv trusts the whole file.
    pub(crate) fn with_only_key(self, fingerprint: &str) -> Self {
        Self { only_key: Some(fingerprint.to_owned()), ..self }
    }

    /// Verifies a file with a cleartext signature. One valid signature is enough, because Debian also signs
    /// with keys that an older keyring lacks.
    pub fn verify_cleartext(&self, file: &str) -> Result<VerifiedText> {
        // The signed text cannot contain a marker, because its lines that begin with a dash are escaped.
        let markers = file.lines().filter(|line| line.starts_with("-----")).map(str::trim_end);
        ensure!(markers.eq(CLEARTEXT_MARKERS), "is not a signed text");
        let directory = tempfile::tempdir().context("creating a directory for gpgv")?;
        let [keyring, input, output] =
            ["keyring.gpg", "signed", "text"].map(|name| directory.path().join(name));
        fs::write(&keyring, &self.packets).with_context(|| keyring.display().to_string())?;
        fs::write(&input, file).with_context(|| input.display().to_string())?;
        let mut gpgv = Command::new("gpgv");
        gpgv.args(["--status-fd", "1", "--ignore-time-conflict", "--homedir"]).arg(directory.path());
        gpgv.arg("--keyring").arg(&keyring).arg("--output").arg(&output).arg(&input);
        // The exit code is 0 for an expired or revoked key, and 2 if one of several keys is unknown.
        let result = run_program_with_any_status(&mut gpgv, "gpgv")?;
        ensure!(result.status.code().is_some(), "gpgv: {}", result.status);
        let signers = parse_signers(&String::from_utf8_lossy(&result.stdout), self.only_key.as_deref())?;
        let text = fs::read_to_string(&output).context("reading the text that gpgv has verified")?;
        Ok(VerifiedText { text, signers })
    }
}

/// Decodes all blocks of an armored keyring.
fn remove_armor(text: &str) -> Result<Vec<u8>> {
    let mut packets = Vec::new();
    for block in text.split("-----BEGIN PGP PUBLIC KEY BLOCK-----").skip(1) {
        let (block, _) = block.split_once("-----END").context("has an armored block without an end")?;
        // Only headers contain a colon, and only the checksum begins with `=` and has five characters.
        let is_data = |line: &&str| !(line.contains(':') || line.starts_with('=') && line.len() == 5);
        let data: String = block.lines().map(str::trim).filter(is_data).collect();
        STANDARD.decode_vec(data, &mut packets).context("has an invalid armored block")?;
    }
    Ok(packets)
}

/// Returns the fingerprints of the certificates with a valid signature, from gpgv's status lines. GnuPG's
/// `doc/DETAILS` describes them: each signature has one verdict, such as `GOODSIG`. `VALIDSIG` follows with the
/// details, but also for expired and revoked keys.
fn parse_signers(status: &str, only_key: Option<&str>) -> Result<Vec<String>> {
    let (mut signers, mut problems) = (Vec::new(), Vec::new());
    let (mut is_good, mut text_count) = (false, 0);
    for line in status.lines().filter_map(|line| line.strip_prefix("[GNUPG:] ")) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["PLAINTEXT", ..] => text_count += 1,
            ["NEWSIG", ..] => is_good = false,
            ["GOODSIG", ..] => is_good = true,
            ["VALIDSIG", key, _, _, _, _, _, _, hash, _, certificate, ..] if is_good => {
                is_good = false;
                if WEAK_HASH_ALGORITHMS.contains(&hash) {
                    problems.push(format!("the signature of {certificate} has a weak hash"));
                } else if let Some(only_key) = only_key.filter(|only_key| *only_key != key) {
                    problems
                        .push(format!("key {key} has signed, but the source's `fingerprint` is {only_key}"));
                } else if !signers.iter().any(|signer| signer == certificate) {
                    signers.push(certificate.to_owned());
                }
            }
            ["EXPSIG", key, ..] => problems.push(format!("the signature of key {key} has expired")),
            ["EXPKEYSIG", key, ..] => problems.push(format!("key {key} has expired")),
            ["REVKEYSIG", key, ..] => problems.push(format!("key {key} is revoked")),
            ["NO_PUBKEY", key, ..] => problems.push(format!("key {key} is not in the keyring")),
            ["BADSIG", key, ..] => bail!("no signature is valid: key {key} has signed a different text"),
            ["ERROR" | "NODATA" | "UNEXPECTED" | "BADARMOR", ..] => {
                bail!("is not a signed text: gpgv reports {line}")
            }
            _ => {}
        }
    }
    if signers.is_empty() {
        let problems: String = problems.iter().map(|problem| format!("; {problem}")).collect();
        bail!("no signature is valid for any certificate of the keyring{problems}");
    }
    ensure!(text_count == 1, "is not a signed text: gpgv has found {text_count} texts");
    Ok(signers)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::debian::test_packages::TestArchiveKey;

    const TEXT: &str = "Codename: trixie\n-----BEGIN PGP SIGNATURE-----\n";
    /// Options of gpg that set its clock to the past.
    const IN_2020: &str = "--faked-system-time=20200101T000000!";

    #[track_caller]
    fn assert_refused(keyring: &Keyring, file: &str, reason: &str) {
        let error = format!("{:#}", keyring.verify_cleartext(file).unwrap_err());
        assert!(error.contains(reason), "{error}");
    }

    #[test]
    fn expired_key_is_refused() {
        let key = TestArchiveKey::with_lifetime("archive", "1y", &[IN_2020]);
        assert_refused(&key.keyring(), &key.sign_with_options(TEXT, &[IN_2020]), "has expired");
    }

    #[test]
    fn expired_signature_is_refused() {
        let key = TestArchiveKey::with_lifetime("archive", "never", &[IN_2020]);
        key.keyring().verify_cleartext(&key.sign_with_options(TEXT, &[IN_2020])).unwrap();
        let file = key.sign_with_options(TEXT, &[IN_2020, "--default-sig-expire=1d"]);
        assert_refused(&key.keyring(), &file, "the signature of key");
    }

    #[test]
    fn revoked_key_is_refused() {
        let key = TestArchiveKey::new("archive");
        let file = key.sign(TEXT);
        key.revoke();
        assert_refused(&key.keyring(), &file, "is revoked");
    }

    #[test]
    fn weak_hash_is_refused() {
        let status = |hash: u8| {
            format!(
                "[GNUPG:] PLAINTEXT 74 0\n[GNUPG:] NEWSIG\n[GNUPG:] GOODSIG 1A archive\n\
                 [GNUPG:] VALIDSIG 001A 2026-12-28 1798420380 0 4 0 1 {hash} 01 002B\n"
            )
        };
        assert_eq!(parse_signers(&status(8), None).unwrap(), ["002B"]);
        assert!(parse_signers(&status(2), None).unwrap_err().to_string().contains("weak hash"));
    }

    #[test]
    fn one_known_signer_is_enough() {
        let key = TestArchiveKey::new("archive");
        let keyring = key.keyring();
        key.run_gpg(&["--quick-generate-key", "next", "ed25519", "sign"], b"");
        let file = key.sign_with_options(TEXT, &["--local-user=next", "--local-user=archive"]);
        let verified = keyring.verify_cleartext(&file).unwrap();
        assert_eq!((verified.text.as_str(), verified.signers), (TEXT, vec![key.fingerprint()]));
        assert_eq!(key.keyring().verify_cleartext(&file).unwrap().signers.len(), 2);
    }

    #[test]
    fn signer_of_a_subkey_is_its_certificate() {
        let key = TestArchiveKey::new("archive");
        // gpg signs with the newest subkey.
        key.run_gpg(&["--quick-add-key", &key.fingerprint(), "ed25519", "sign"], b"");
        assert_eq!(key.keyring().verify_cleartext(&key.sign(TEXT)).unwrap().signers, [key.fingerprint()]);
    }

    #[test]
    fn restricted_keyring_refuses_its_other_keys_and_subkeys() {
        let (key, other_key) = (TestArchiveKey::new("archive"), TestArchiveKey::new("other"));
        let file = key.sign(TEXT);
        key.run_gpg(&["--quick-add-key", &key.fingerprint(), "ed25519", "sign"], b"");
        let keyring = Keyring::parse([key.certificate(), other_key.certificate()].concat()).unwrap();
        let keyring = keyring.with_only_key(&key.fingerprint());
        assert_eq!(keyring.verify_cleartext(&file).unwrap().signers, [key.fingerprint()]);
        assert_refused(&keyring, &other_key.sign(TEXT), "but the source's `fingerprint` is");
        assert_refused(&keyring, &key.sign(TEXT), "but the source's `fingerprint` is");
    }

    #[test]
    fn second_message_is_refused() {
        let key = TestArchiveKey::new("archive");
        let file = key.sign(TEXT);
        assert_refused(&key.keyring(), &(file.replace("trixie", "sid") + &file), "is not a signed text");
    }

    #[test]
    fn armored_keyring_can_have_several_blocks() {
        let keys = [TestArchiveKey::new("first"), TestArchiveKey::new("second")];
        let export = |key: &TestArchiveKey| key.run_gpg(&["--armor", "--comment=a key", "--export"], b"");
        let keyring = Keyring::parse(keys.iter().flat_map(export).collect()).unwrap();
        for key in &keys {
            assert_eq!(keyring.verify_cleartext(&key.sign(TEXT)).unwrap().signers, [key.fingerprint()]);
        }
    }

    #[test]
    fn keyring_without_certificates_is_refused() {
        for content in ["", "<html>", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"] {
            assert_eq!(Keyring::parse(content.into()).unwrap_err().to_string(), "has no certificate");
        }
    }
}
