//! Test fixtures: OpenPGP keys that sign releases, and Debian packages.

use crate::debian::keyring::Keyring;
use crate::host::programs::run_program;
use std::fs;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// An OpenPGP key that signs the releases of a test's archive. It has its own home directory of gpg.
pub struct TestArchiveKey {
    home: TempDir,
}

impl TestArchiveKey {
    pub fn new(name: &str) -> Self {
        Self::with_lifetime(name, "never", &[])
    }

    /// `lifetime` is in gpg's notation, such as `1y`.
    pub fn with_lifetime(name: &str, lifetime: &str, gpg_options: &[&str]) -> Self {
        let key = Self { home: tempfile::tempdir().unwrap() };
        // If gpg started the agent, it would wait only a few seconds for it. The agent exits when its home
        // directory is deleted.
        let mut agent = Command::new("gpg-agent");
        agent.arg("--homedir").arg(key.home.path()).args(["--daemon", "--disable-scdaemon"]);
        let status = agent.stdout(Stdio::null()).stderr(Stdio::null()).status();
        assert!(status.expect("hack/setup --check installs gpg-agent").success());
        key.run_gpg(
            &[gpg_options, &["--quick-generate-key", name, "ed25519", "sign", lifetime]].concat(),
            b"",
        );
        key
    }

    /// Returns the standard output.
    pub fn run_gpg(&self, arguments: &[&str], input: &[u8]) -> Vec<u8> {
        let input_path = self.home.path().join("input");
        fs::write(&input_path, input).unwrap();
        let mut gpg = Command::new("gpg");
        gpg.arg("--homedir").arg(self.home.path());
        gpg.args(["--batch", "--no-autostart", "--pinentry-mode=loopback", "--passphrase", ""])
            .args(arguments);
        run_program(gpg.stdin(fs::File::open(input_path).unwrap()), "gpg").unwrap()
    }

    pub fn fingerprint(&self) -> String {
        let keys = String::from_utf8(self.run_gpg(&["--with-colons", "--list-keys"], b"")).unwrap();
        keys.lines().find_map(|line| line.strip_prefix("fpr:")).unwrap().trim_matches(':').to_owned()
    }

    /// Imports the revocation certificate that gpg has created with the key.
    pub fn revoke(&self) {
        let path = self.home.path().join(format!("openpgp-revocs.d/{}.rev", self.fingerprint()));
        // The colon protects against an accidental import.
        self.run_gpg(&["--import"], fs::read_to_string(path).unwrap().replace(":-----", "-----").as_bytes());
    }

    /// Returns the certificate in binary form.
    pub fn certificate(&self) -> Vec<u8> {
        self.run_gpg(&["--export"], b"")
    }

    /// Returns a keyring that only has this key's certificate.
    pub fn keyring(&self) -> Keyring {
        Keyring::parse(self.certificate()).unwrap()
    }

    /// Returns the text with a cleartext signature, like an `InRelease` file.
    pub fn sign(&self, text: &str) -> String {
        self.sign_with_options(text, &[])
    }

    pub fn sign_with_options(&self, text: &str, gpg_options: &[&str]) -> String {
        // The clock of a virtual machine can step back to before the creation of the key.
        let arguments = [gpg_options, &["--ignore-time-conflict", "--clearsign"]].concat();
        String::from_utf8(self.run_gpg(&arguments, text.as_bytes())).unwrap()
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
