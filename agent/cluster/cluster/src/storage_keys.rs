//! The keys with which Secrets and private keys are encrypted before they are stored.
//!
//! An encrypted value consists of [`ENCRYPTED_VALUE_PREFIX`], the id of its key, a colon, a nonce and the
//! ciphertext. The algorithm is ChaCha20-Poly1305 (RFC 8439), because Raspberry Pis have no instructions for
//! AES. The store's key of the value is authenticated as well, so that nobody can move a value to another
//! object.

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};

/// The first bytes of encrypted values. JSON and DER begin differently.
pub const ENCRYPTED_VALUE_PREFIX: &[u8] = b"bramble:encrypted:1:";
const SECRET_LENGTH: usize = 32;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StorageKeyError {
    #[error("the storage key {0} is missing")]
    MissingKey(String),
    #[error("the value or its storage key is damaged, or the value was encrypted for another object")]
    InvalidValue,
    #[error("cannot encrypt with the storage key {0}")]
    Encryption(String),
}

/// One key with its id.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageKey {
    pub id: String,
    /// Seconds since the epoch. It is later than that of all previous keys, even if the clock is slow.
    created: i64,
    secret: [u8; SECRET_LENGTH],
}

impl std::fmt::Debug for StorageKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StorageKey({}, …)", self.id)
    }
}

impl StorageKey {
    fn cipher(&self) -> Result<LessSafeKey, StorageKeyError> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &self.secret);
        key.map(LessSafeKey::new).map_err(|_| StorageKeyError::Encryption(self.id.clone()))
    }
}

/// The storage keys of a node, the newest first. None is ever deleted: the active one may be older than several
/// others that some members still lack, and copies of the state need those with which they were made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct StorageKeys(Vec<StorageKey>);

impl StorageKeys {
    pub fn newest(&self) -> Option<&StorageKey> {
        self.0.first()
    }

    pub fn contains(&self, id: &str) -> bool {
        self.0.iter().any(|key| key.id == id)
    }

    pub fn ids(&self) -> Vec<String> {
        self.0.iter().map(|key| key.id.clone()).collect()
    }

    pub fn to_vec(&self) -> Vec<StorageKey> {
        self.0.clone()
    }

    /// Adds a random key. `now` is in seconds since the epoch.
    pub fn add_random(&mut self, now: i64) {
        let created = self.newest().map_or(now, |newest| now.max(newest.created.saturating_add(1)));
        self.merge([StorageKey {
            id: format!("{:08x}", rand::random::<u32>()),
            created,
            secret: rand::random(),
        }]);
    }

    /// Adds the keys that are missing. Returns whether there were any.
    pub fn merge(&mut self, keys: impl IntoIterator<Item = StorageKey>) -> bool {
        let before = self.0.clone();
        for key in keys {
            if !self.contains(&key.id) {
                self.0.push(key);
            }
        }
        self.0.sort_by(|a, b| (b.created, &b.id).cmp(&(a.created, &a.id)));
        self.0 != before
    }

    /// Returns these keys together with `preferred_keys`, which replace those with the same id.
    pub fn overridden_by(&self, preferred_keys: Vec<StorageKey>) -> Self {
        let mut keys = Self::default();
        keys.merge(preferred_keys.into_iter().chain(self.to_vec()));
        keys
    }

    /// Encrypts the value of a key in the store.
    pub fn encrypt(&self, key_id: &str, store_key: &str, value: &[u8]) -> Result<Vec<u8>, StorageKeyError> {
        let key = self.find(key_id)?;
        // One key encrypts far fewer than 2^32 values, the limit for random nonces.
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut ciphertext = value.to_vec();
        key.cipher()?
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(store_key.as_bytes()),
                &mut ciphertext,
            )
            .map_err(|_| StorageKeyError::Encryption(key_id.to_owned()))?;
        Ok([ENCRYPTED_VALUE_PREFIX, key_id.as_bytes(), b":", &nonce, &ciphertext].concat())
    }

    /// Decrypts the value of a key in the store. Returns `None` if it is not encrypted.
    pub fn decrypt(&self, store_key: &str, value: &[u8]) -> Result<Option<Vec<u8>>, StorageKeyError> {
        let Some((id, encrypted)) = split_encrypted_value(value) else { return Ok(None) };
        let (nonce, ciphertext) =
            encrypted.split_first_chunk::<NONCE_LEN>().ok_or(StorageKeyError::InvalidValue)?;
        let mut plaintext = ciphertext.to_vec();
        let length = self
            .find(id)?
            .cipher()?
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(store_key.as_bytes()),
                &mut plaintext,
            )
            .map_err(|_| StorageKeyError::InvalidValue)?
            .len();
        plaintext.truncate(length);
        Ok(Some(plaintext))
    }

    fn find(&self, id: &str) -> Result<&StorageKey, StorageKeyError> {
        let key = self.0.iter().find(|key| key.id == id);
        key.ok_or_else(|| StorageKeyError::MissingKey(id.to_owned()))
    }
}

/// The id of the key with which a value is encrypted, or `None` if it is not encrypted.
pub fn storage_key_id(value: &[u8]) -> Option<&str> {
    split_encrypted_value(value).map(|(id, _)| id)
}

/// Returns the id of the key, and the nonce with the ciphertext.
fn split_encrypted_value(value: &[u8]) -> Option<(&str, &[u8])> {
    let rest = value.strip_prefix(ENCRYPTED_VALUE_PREFIX)?;
    let id_length = rest.iter().position(|byte| *byte == b':')?;
    Some((std::str::from_utf8(&rest[..id_length]).ok()?, &rest[id_length + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &[u8] = b"{\"data\":{\"password\":\"aHVudGVyMg==\"}}";

    #[test]
    fn value_is_only_readable_at_its_own_place_with_its_own_key() {
        let mut keys = StorageKeys::default();
        keys.add_random(1_000);
        let id = keys.newest().unwrap().id.clone();
        let value = keys.encrypt(&id, "/a", SECRET).unwrap();
        assert!(!value.windows(8).any(|part| SECRET.windows(8).any(|secret| part == secret)));
        assert_ne!(value, keys.encrypt(&id, "/a", SECRET).unwrap(), "each value has its own nonce");
        assert_eq!(storage_key_id(&value), Some(id.as_str()));
        assert_eq!(keys.decrypt("/a", &value).unwrap().as_deref(), Some(SECRET));
        assert_eq!(keys.decrypt("/b", &value), Err(StorageKeyError::InvalidValue));
        assert_eq!(keys.decrypt("/a", &value[..value.len() - 1]), Err(StorageKeyError::InvalidValue));
        assert_eq!(keys.decrypt("/a", &value[..30]), Err(StorageKeyError::InvalidValue));
        assert_eq!(keys.decrypt("/a", SECRET), Ok(None));
        assert_eq!(StorageKeys::default().decrypt("/a", &value), Err(StorageKeyError::MissingKey(id)));
    }

    #[test]
    fn newest_keys_come_first_on_all_nodes() {
        let mut leader = StorageKeys::default();
        leader.add_random(1_000);
        let first_key = leader.newest().unwrap().clone();
        // The clock is slow after a power cut.
        leader.add_random(10);
        assert_ne!(leader.newest().unwrap().id, first_key.id);
        let mut member = StorageKeys::default();
        assert!(member.merge([first_key]));
        assert!(member.merge(leader.to_vec()) && !member.merge(leader.to_vec()));
        assert_eq!(member, leader);
        // Nodes are revoked one after another, while an offline member lacks all new keys.
        let active_key = leader.newest().unwrap().id.clone();
        let value = leader.encrypt(&active_key, "/a", SECRET).unwrap();
        for _ in 0..10 {
            leader.add_random(2_000);
        }
        assert_eq!(leader.decrypt("/a", &value).unwrap().as_deref(), Some(SECRET));
        let stored: StorageKeys = serde_json::from_str(&serde_json::to_string(&leader).unwrap()).unwrap();
        assert_eq!(stored, leader);
    }
}
