use super::*;
use crate::debian::test_packages::TestArchiveKey;

const RELEASE: &str = "Origin: Debian\nCodename: trixie\nVersion: 13.7\nDate: Sat, 12 Sep 2026 07:55:41 UTC\nSHA256:\n \
                       e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855 17 main/binary-arm64/Packages.xz\n";

fn now() -> Timestamp {
    Timestamp::now()
}

#[test]
fn signed_release_is_parsed() {
    let key = TestArchiveKey::new("archive");
    let release = SignedRelease::verify(&key.keyring(), &key.sign(RELEASE), now()).unwrap();
    assert_eq!((release.codename.as_str(), release.version.as_str()), ("trixie", "13.7"));
    assert_eq!(release.date.to_string(), "2026-09-12T07:55:41Z");
    assert_eq!(release.indexes["main/binary-arm64/Packages.xz"].1, 17);
    assert_eq!(release.signers.len(), 1);
}

#[test]
fn release_with_changed_text_is_refused() {
    let key = TestArchiveKey::new("archive");
    let signed_text = key.sign(RELEASE);
    for (old_text, new_text) in [("13.7", "13.6"), ("17 main", "18 main"), ("e3b0", "e3b1")] {
        assert!(signed_text.contains(old_text));
        let error = SignedRelease::verify(&key.keyring(), &signed_text.replace(old_text, new_text), now())
            .unwrap_err();
        assert!(error.to_string().contains("no signature is valid"), "{error:#}");
    }
}

#[test]
fn release_with_unknown_or_missing_signature_is_refused() {
    let (key, other_key) = (TestArchiveKey::new("archive"), TestArchiveKey::new("archive"));
    assert!(SignedRelease::verify(&key.keyring(), &other_key.sign(RELEASE), now()).is_err());
    assert!(SignedRelease::verify(&key.keyring(), RELEASE, now()).is_err());
}

#[test]
fn text_outside_of_the_signature_is_ignored() {
    let key = TestArchiveKey::new("archive");
    let signed_text = key.sign(RELEASE);
    let text_with_prefix = format!("Codename: evil\n\n{signed_text}");
    if let Ok(release) = SignedRelease::verify(&key.keyring(), &text_with_prefix, now()) {
        assert_eq!(release.codename, "trixie");
    }
    let text_with_suffix = format!("{signed_text}\n\nCodename: evil\n");
    if let Ok(release) = SignedRelease::verify(&key.keyring(), &text_with_suffix, now()) {
        assert_eq!(release.codename, "trixie");
    }
}

#[test]
fn expired_release_is_refused() {
    let key = TestArchiveKey::new("archive");
    let signed_text = key.sign(&format!("{RELEASE}Valid-Until: Sat, 19 Sep 2026 07:55:41 UTC\n"));
    let valid_time: Timestamp = "2026-09-15T00:00:00Z".parse().unwrap();
    let expired_time: Timestamp = "2026-09-20T00:00:00Z".parse().unwrap();
    // The key was created after `valid_time`. Only the date in the release counts.
    assert!(SignedRelease::verify(&key.keyring(), &signed_text, valid_time).is_ok());
    let error = SignedRelease::verify(&key.keyring(), &signed_text, expired_time).unwrap_err();
    assert!(error.to_string().contains("valid until"), "{error:#}");
}
