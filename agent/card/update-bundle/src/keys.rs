//! The Ed25519 keys that sign and verify update bundles, as PEM files.

use std::path::{Path, PathBuf};

use ring::rand::SecureRandom;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

/// The bytes before the seed in a PKCS #8 Ed25519 key (RFC 8410).
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
/// The bytes before the key in a SubjectPublicKeyInfo (RFC 8410).
const SPKI_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 3, 0x21, 0];
const MAX_TRUSTED_KEYS: usize = 32;
const MAX_PEM_SIZE: u64 = 16 * 1024;

/// Why a key for updates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum UpdateKeyError {
    #[error("cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{what}: not an Ed25519 {kind} in PEM form (`openssl genpkey -algorithm ed25519` makes one)")]
    InvalidKey {
        what: String,
        /// `private key` or `public key`.
        kind: &'static str,
    },
    /// The directory of trusted keys has no key.
    #[error("{}: no key (*.pem) to verify updates; copy the public key of your update builds to this directory", .0.display())]
    NoTrustedKeys(PathBuf),
    #[error("{}: more than {MAX_TRUSTED_KEYS} keys (*.pem) to verify updates; delete those that no longer sign updates", .0.display())]
    TooManyTrustedKeys(PathBuf),
    #[error("creating a key: the system has no random bytes")]
    NoRandomBytes,
}

/// The private key that signs update bundles.
#[derive(Debug)]
pub struct SigningKey(Ed25519KeyPair);

impl SigningKey {
    /// Creates a key. Returns it with its PEM form.
    ///
    /// # Errors
    /// If the system has no random bytes.
    pub fn generate() -> Result<(Self, String), UpdateKeyError> {
        let mut seed = [0; 32];
        ring::rand::SystemRandom::new().fill(&mut seed).map_err(|_| UpdateKeyError::NoRandomBytes)?;
        let text = pem::encode(&pem::Pem::new("PRIVATE KEY", [&PKCS8_PREFIX[..], &seed].concat()));
        Ok((Self::from_pem("new key", &text)?, text))
    }

    /// Parses a PKCS #8 private key. Errors call the key `key_name`.
    ///
    /// # Errors
    /// If it is not an Ed25519 private key.
    pub fn from_pem(key_name: &str, text: &str) -> Result<Self, UpdateKeyError> {
        let invalid = || UpdateKeyError::InvalidKey { what: key_name.to_owned(), kind: "private key" };
        let key = pem::parse(text).ok().filter(|pem| pem.tag() == "PRIVATE KEY").ok_or_else(invalid)?;
        Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.contents()).map(Self).map_err(|_| invalid())
    }

    /// Returns the public key in PEM form, for `/etc/bramble/update-keys`.
    #[must_use]
    pub fn public_key_pem(&self) -> String {
        pem::encode(&pem::Pem::new("PUBLIC KEY", [&SPKI_PREFIX[..], self.0.public_key().as_ref()].concat()))
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.0.sign(message).as_ref().to_vec()
    }
}

/// The public keys whose updates a node accepts.
#[derive(Clone, Debug, Default)]
pub struct TrustedKeys(Vec<Vec<u8>>);

impl TrustedKeys {
    /// Reads all `*.pem` files of a directory.
    ///
    /// # Errors
    /// If the directory has no key or too many, or a file is not a public key. A damaged file is an error, so
    /// that no key is ignored silently.
    pub fn load_directory(directory: &Path) -> Result<Self, UpdateKeyError> {
        let read_error = |path: &Path, source| UpdateKeyError::Read { path: path.to_owned(), source };
        let mut keys = Self::default();
        for entry in std::fs::read_dir(directory).map_err(|e| read_error(directory, e))? {
            let path = entry.map_err(|e| read_error(directory, e))?.path();
            if path.extension().is_none_or(|e| e != "pem") {
                continue;
            }
            if keys.0.len() == MAX_TRUSTED_KEYS {
                return Err(UpdateKeyError::TooManyTrustedKeys(directory.to_owned()));
            }
            let size = std::fs::metadata(&path).map_err(|e| read_error(&path, e))?.len();
            let key_name = path.display().to_string();
            if size > MAX_PEM_SIZE {
                return Err(UpdateKeyError::InvalidKey { what: key_name, kind: "public key" });
            }
            keys.add_pem(&key_name, &text_file::read_pem_text(&path).map_err(|e| read_error(&path, e))?)?;
        }
        if keys.0.is_empty() { Err(UpdateKeyError::NoTrustedKeys(directory.to_owned())) } else { Ok(keys) }
    }

    /// Adds a public key in PEM form. Errors call the key `key_name`.
    ///
    /// # Errors
    /// If it is not an Ed25519 public key.
    pub fn add_pem(&mut self, key_name: &str, text: &str) -> Result<(), UpdateKeyError> {
        let invalid = || UpdateKeyError::InvalidKey { what: key_name.to_owned(), kind: "public key" };
        let pem = pem::parse(text).ok().filter(|pem| pem.tag() == "PUBLIC KEY").ok_or_else(invalid)?;
        let key =
            pem.contents().strip_prefix(&SPKI_PREFIX).filter(|key| key.len() == 32).ok_or_else(invalid)?;
        self.0.push(key.to_vec());
        Ok(())
    }

    pub(crate) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        self.0.iter().any(|key| UnparsedPublicKey::new(&ED25519, key).verify(message, signature).is_ok())
    }
}
