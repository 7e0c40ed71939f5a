//! Test fixtures: OpenPGP keys that sign releases, and Debian packages.

use crate::debian::release::Keyring;
use pgp::composed::{
    CleartextSignedMessage, KeyType, SecretKeyParamsBuilder, SignedPublicKey, SignedSecretKey,
};
use pgp::ser::Serialize;
use pgp::types::Password;

/// An OpenPGP key that signs the releases of a test's archive.
pub struct TestArchiveKey(SignedSecretKey);

impl TestArchiveKey {
    pub fn new(name: &str) -> Self {
        let mut params = SecretKeyParamsBuilder::default();
        params
            .key_type(KeyType::Ed25519Legacy)
            .can_sign(true)
            .can_certify(true)
            .primary_user_id(name.to_owned());
        Self(params.build().unwrap().generate(rand08::thread_rng()).unwrap())
    }

    /// Returns the certificate in binary form.
    pub fn certificate(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        SignedPublicKey::from(self.0.clone()).to_writer(&mut bytes).unwrap();
        bytes
    }

    /// Returns a keyring that only has this key's certificate.
    pub fn keyring(&self) -> Keyring {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), self.certificate()).unwrap();
        Keyring::read(file.path()).unwrap()
    }

    /// Returns the text with a cleartext signature, like an `InRelease` file.
    pub fn sign(&self, text: &str) -> String {
        let key = &self.0.primary_key;
        let message =
            CleartextSignedMessage::sign(rand08::thread_rng(), text, key, &Password::empty()).unwrap();
        message.to_armored_string(Default::default()).unwrap()
    }
}

/// A file of a Debian package that a test creates.
pub enum TestDebFile<'a> {
    Directory(&'a str),
    File(&'a str, &'a [u8]),
    Symlink(&'a str, &'a str),
    HardLink(&'a str, &'a str),
    /// A file whose path is not checked, so it can be invalid.
    RawPath(&'a [u8], &'a [u8]),
}

/// Creates a `.deb` package.
pub fn build_test_deb(files: &[TestDebFile<'_>], compression: &str) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    for file in files {
        let mut header = tar::Header::new_gnu();
        header.set_uid(0);
        header.set_gid(0);
        header.set_mode(0o755);
        let mut link = |kind, path: &str, target: &str| {
            header.set_entry_type(kind);
            header.set_size(0);
            tar.append_link(&mut header.clone(), format!("./{path}"), target).unwrap();
        };
        match file {
            TestDebFile::Symlink(path, target) => link(tar::EntryType::Symlink, path, target),
            TestDebFile::HardLink(path, target) => link(tar::EntryType::Link, path, target),
            TestDebFile::Directory(path) => {
                header.set_entry_type(tar::EntryType::Directory);
                header.set_size(0);
                tar.append_data(&mut header, format!("./{path}/"), &[][..]).unwrap();
            }
            TestDebFile::RawPath(path, bytes) => {
                header.set_size(bytes.len() as u64);
                header.as_old_mut().name[..path.len()].copy_from_slice(path);
                header.set_cksum();
                tar.append(&header, *bytes).unwrap();
            }
            TestDebFile::File(path, bytes) => {
                header.set_size(bytes.len() as u64);
                tar.append_data(&mut header, format!("./{path}"), *bytes).unwrap();
            }
        }
    }
    build_test_deb_from_tar(&tar.into_inner().unwrap(), compression)
}

/// Creates a `.deb` package with this `data.tar`.
pub fn build_test_deb_from_tar(tar: &[u8], compression: &str) -> Vec<u8> {
    let data = match compression {
        "xz" => {
            let mut compressed_tar = Vec::new();
            std::io::Read::read_to_end(&mut liblzma::read::XzEncoder::new(tar, 1), &mut compressed_tar)
                .unwrap();
            compressed_tar
        }
        "zst" => zstd::encode_all(tar, 1).unwrap(),
        _ => {
            let mut compressed_tar = Vec::new();
            let level = flate2::Compression::fast();
            std::io::Read::read_to_end(&mut flate2::read::GzEncoder::new(tar, level), &mut compressed_tar)
                .unwrap();
            compressed_tar
        }
    };
    let mut deb = b"!<arch>\n".to_vec();
    for (name, bytes) in [("debian-binary", &b"2.0\n"[..]), (&format!("data.tar.{compression}"), &data)] {
        deb.extend(format!("{name:<16}{:<12}{:<6}{:<6}{:<8}{:<10}`\n", 0, 0, 0, 100644, bytes.len()).bytes());
        deb.extend(bytes);
        if bytes.len() % 2 == 1 {
            deb.push(b'\n');
        }
    }
    deb
}
