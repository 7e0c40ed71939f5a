//! Writes and reads bundles, also with damaged, unsigned and hostile content.

use std::io;

use compatibility::recorded_interfaces;
use proptest::prelude::*;

use crate::*;

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
struct TestSinkError(#[from] BundleReadError);

/// Stores the files of a bundle in memory.
#[derive(Debug, Default)]
struct MemorySink {
    accepted: bool,
    files: Vec<(String, Vec<u8>)>,
    complete: Vec<String>,
}

impl BundleSink for MemorySink {
    type Error = TestSinkError;

    fn accept_manifest(&mut self, _: &BundleManifest) -> Result<(), TestSinkError> {
        self.accepted = true;
        Ok(())
    }

    fn write_chunk(&mut self, file: &BundleFile, offset: u64, bytes: &[u8]) -> Result<(), TestSinkError> {
        assert!(self.accepted);
        if offset == 0 {
            self.files.push((file.name.clone(), Vec::new()));
        }
        let (_, content) = self.files.last_mut().unwrap();
        assert_eq!(content.len() as u64, offset);
        content.extend_from_slice(bytes);
        Ok(())
    }

    fn finish_file(&mut self, file: &BundleFile) -> Result<(), TestSinkError> {
        self.complete.push(file.name.clone());
        Ok(())
    }
}

fn test_files() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("boot/cmdline.txt", b"bramble.slot=a".to_vec()),
        ("boot/overlays/x.dtbo", vec![7; 1000]),
        ("root.squashfs", (0..250).collect::<Vec<u8>>().repeat(6000)),
    ]
}

fn test_manifest() -> BundleManifest {
    BundleManifest {
        format: MANIFEST_FORMAT.to_owned(),
        version: "0.2.0".to_owned(),
        board: "rpi-3".to_owned(),
        arch: "arm64".to_owned(),
        files: test_files()
            .iter()
            .map(|(name, content)| describe_file(name, content.as_slice()).unwrap())
            .collect(),
    }
}

fn write_test_bundle(key: &SigningKey, manifest: &BundleManifest) -> Result<Vec<u8>, BundleWriteError> {
    let mut bundle = Vec::new();
    write_bundle(&mut bundle, manifest, key, |entry| {
        let (_, content) = test_files().into_iter().find(|(name, _)| *name == entry.name).unwrap();
        Ok(io::Cursor::new(content))
    })?;
    Ok(bundle)
}

fn generate_key_pair() -> (SigningKey, TrustedKeys) {
    let (key, _) = SigningKey::generate().unwrap();
    let mut trusted_keys = TrustedKeys::default();
    trusted_keys.add_pem("test", &key.public_key_pem()).unwrap();
    (key, trusted_keys)
}

fn read_into_memory(bytes: &[u8], keys: &TrustedKeys) -> (Result<BundleManifest, TestSinkError>, MemorySink) {
    let mut sink = MemorySink::default();
    (read_bundle(bytes, keys, &mut sink), sink)
}

#[test]
fn written_bundle_can_be_read() {
    let (key, trusted_keys) = generate_key_pair();
    let bytes = write_test_bundle(&key, &test_manifest()).unwrap();
    assert_eq!(bytes, write_test_bundle(&key, &test_manifest()).unwrap(), "reproducible");
    let (manifest, sink) = read_into_memory(&bytes, &trusted_keys);
    assert_eq!(manifest.unwrap(), test_manifest());
    let expected: Vec<_> =
        test_files().into_iter().map(|(name, content)| (name.to_owned(), content)).collect();
    assert_eq!(sink.files, expected);
    assert_eq!(sink.complete.len(), 3);
}

#[test]
fn bundle_with_an_empty_file_is_not_written() {
    let mut manifest = test_manifest();
    manifest.files.push(describe_file("boot/overlays/README", io::empty()).unwrap());
    let error = write_test_bundle(&generate_key_pair().0, &manifest).unwrap_err().to_string();
    assert!(error.contains("README") && error.contains("empty"), "{error}");
}

#[test]
fn bundles_of_earlier_versions_are_read() {
    for entry in std::fs::read_dir(recorded_interfaces::fixture_path("update")).unwrap() {
        let directory = entry.unwrap().path();
        let keys = TrustedKeys::load_directory(&directory)
            .unwrap_or_else(|error| recorded_interfaces::fail_incompatible(error));
        let bytes = std::fs::read(directory.join("bramble.update")).unwrap();
        let (manifest, sink) = read_into_memory(&bytes, &keys);
        let manifest = manifest.unwrap_or_else(|error| {
            recorded_interfaces::fail_incompatible(format_args!("{}: {error}", directory.display()));
        });
        assert_eq!((manifest.board.as_str(), manifest.arch.as_str()), ("rpi-3", "arm64"));
        assert_eq!(sink.complete.len(), manifest.files.len());
        assert!(sink.complete.contains(&ROOT_FILE_NAME.to_owned()));
    }
}

#[test]
fn bundle_of_untrusted_key_is_refused_before_any_file() {
    let bytes = write_test_bundle(&generate_key_pair().0, &test_manifest()).unwrap();
    let (result, sink) = read_into_memory(&bytes, &generate_key_pair().1);
    assert!(matches!(result.unwrap_err().0, BundleReadError::UntrustedSignature));
    assert!(!sink.accepted);
    let (result, _) = read_into_memory(&bytes, &TrustedKeys::default());
    assert!(matches!(result.unwrap_err().0, BundleReadError::UntrustedSignature));
}

#[test]
fn other_files_are_not_accepted_as_bundles() {
    let (_, trusted_keys) = generate_key_pair();
    for bytes in [&b""[..], b"hello", &[0; 4096], &[0x42; 4096]] {
        assert!(
            matches!(read_into_memory(bytes, &trusted_keys).0.unwrap_err().0, BundleReadError::NotABundle(_)),
            "{bytes:?}"
        );
    }
    let mut tar = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(5);
    tar.append_data(&mut header, "etc/passwd", &b"hello"[..]).unwrap();
    assert!(matches!(
        read_into_memory(&tar.into_inner().unwrap(), &trusted_keys).0.unwrap_err().0,
        BundleReadError::NotABundle(_)
    ));
}

#[test]
fn signed_bundle_with_invalid_manifest_is_refused() {
    let (key, trusted_keys) = generate_key_pair();
    let refusal_after = |change: &dyn Fn(&mut BundleManifest)| {
        let mut manifest = test_manifest();
        change(&mut manifest);
        // The writer refuses the manifest too, but the reader must not rely on it.
        assert!(write_test_bundle(&key, &manifest).is_err());
        let text = serde_json::to_vec(&manifest).unwrap();
        let mut tar = tar::Builder::new(Vec::new());
        for (name, content) in [("manifest.json", text.clone()), ("manifest.sig", key.sign(&text))] {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            tar.append_data(&mut header, name, content.as_slice()).unwrap();
        }
        let (result, sink) = read_into_memory(&tar.into_inner().unwrap(), &trusted_keys);
        assert!(!sink.accepted);
        let error = result.unwrap_err();
        let messages = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        messages.map(ToString::to_string).collect::<Vec<_>>().join(": ")
    };
    assert!(refusal_after(&|m| m.format = "bramble-update/9".to_owned()).contains("bramble-update/9"));
    for name in [
        "boot/../../x",
        "/boot/x",
        "boot/",
        "boot//x",
        "boot/.x",
        "etc/x",
        "boot/a b",
        "boot/a\\b",
        "boot/1/2/3/4/5",
    ] {
        assert!(refusal_after(&|m| m.files[1].name = name.to_owned()).contains("refused"), "{name}");
    }
    assert!(refusal_after(&|m| m.files[1].name = "boot/CMDLINE.TXT".to_owned()).contains("twice"));
    assert!(refusal_after(&|m| m.files[1].size = 1 << 40).contains("too large"));
    assert!(refusal_after(&|m| m.files[1].sha256 = "x".to_owned()).contains("sha256"));
    assert!(refusal_after(&|m| m.files.truncate(2)).contains("root"));
}

#[test]
fn openssl_keys_are_accepted_and_invalid_keys_refused() {
    let directory = tempfile::tempdir().unwrap();
    assert!(matches!(TrustedKeys::load_directory(directory.path()), Err(UpdateKeyError::NoTrustedKeys(_))));
    let (key, text) = SigningKey::generate().unwrap();
    std::fs::write(directory.path().join("ours.pem"), key.public_key_pem()).unwrap();
    std::fs::write(directory.path().join("README"), "not a key").unwrap();
    TrustedKeys::load_directory(directory.path()).unwrap();
    std::fs::write(directory.path().join("typo.pem"), "-----BEGIN PUBLIC KEY-----\n").unwrap();
    assert!(TrustedKeys::load_directory(directory.path()).unwrap_err().to_string().contains("typo.pem"));
    assert!(SigningKey::from_pem("k", &key.public_key_pem()).is_err());
    let parsed_key = SigningKey::from_pem("k", &text).unwrap();
    assert_eq!(parsed_key.public_key_pem(), key.public_key_pem());
    // The example of RFC 8410, as openssl prints it.
    let example = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC\n-----END PRIVATE KEY-----\n";
    let public_key = SigningKey::from_pem("k", example).unwrap().public_key_pem();
    assert!(
        public_key.contains("MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE="),
        "{public_key}"
    );
}

#[test]
fn only_keys_count_towards_the_limit_of_trusted_keys() {
    let directory = tempfile::tempdir().unwrap();
    for number in 0..100 {
        std::fs::write(directory.path().join(format!("{number}.txt")), "not a key").unwrap();
    }
    let keys: Vec<SigningKey> = (0..32).map(|_| SigningKey::generate().unwrap().0).collect();
    for (number, key) in keys.iter().enumerate() {
        std::fs::write(directory.path().join(format!("{number}.pem")), key.public_key_pem()).unwrap();
    }
    let trusted_keys = TrustedKeys::load_directory(directory.path()).unwrap();
    assert!(keys.iter().all(|key| trusted_keys.verify(b"manifest", &key.sign(b"manifest"))));
    std::fs::write(directory.path().join("32.pem"), keys[0].public_key_pem()).unwrap();
    let error = TrustedKeys::load_directory(directory.path()).unwrap_err().to_string();
    assert!(error.contains("more than 32 keys"), "{error}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// After one changed byte, or a missing end, no damaged file is ever reported as complete.
    #[test]
    fn damaged_bundle_never_completes_a_wrong_file(offset in 0..1_510_000_usize, flip in 1..=255_u8, truncate: bool) {
        let (key, trusted_keys) = generate_key_pair();
        let mut bytes = write_test_bundle(&key, &test_manifest()).unwrap();
        let offset = offset % bytes.len();
        if truncate { bytes.truncate(offset) } else { bytes[offset] ^= flip }
        let (result, sink) = read_into_memory(&bytes, &trusted_keys);
        for (name, content) in test_files() {
            if sink.complete.iter().any(|n| n == name) {
                prop_assert!(sink.files.iter().any(|(n, c)| n == name && *c == content));
            }
        }
        // Changes of padding and of unused tar fields have no effect.
        if result.is_ok() {
            prop_assert_eq!(sink.complete.len(), 3);
        }
    }
}
