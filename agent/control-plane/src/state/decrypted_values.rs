//! Shares the plain text of an encrypted value between its readers, as the store shares all other values. Otherwise each
//! concurrent list of Secrets would have its own copy of them. The plain text is freed with its last reader.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use store::{KvRecord, Revision};

/// The key and revision of a record, and the authentication tag at the end of its value. Revisions alone can repeat after
/// a restore.
type CiphertextId = (Arc<str>, Revision, Option<[u8; 16]>);

/// Clones share the decrypted values.
#[derive(Clone, Default)]
pub struct DecryptedValues(Arc<Mutex<BTreeMap<CiphertextId, Weak<Plaintext>>>>);

struct Plaintext {
    bytes: Vec<u8>,
    id: CiphertextId,
    values: DecryptedValues,
}

struct SharedPlaintext(Arc<Plaintext>);

impl DecryptedValues {
    /// Calls `decrypt` unless another reader has the plain text of this record. `None` means that it is not encrypted.
    pub fn get_or_decrypt<E>(
        &self,
        record: &KvRecord,
        decrypt: impl FnOnce() -> Result<Option<Vec<u8>>, E>,
    ) -> Result<Option<Bytes>, E> {
        let id = (Arc::clone(&record.key), record.mod_revision, record.value.last_chunk().copied());
        let known_plaintext = self.0.lock().get(&id).and_then(Weak::upgrade);
        let plaintext = match known_plaintext {
            Some(plaintext) => Some(plaintext),
            None => decrypt()?.map(|bytes| self.insert(id, bytes)),
        };
        Ok(plaintext.map(|plaintext| Bytes::from_owner(SharedPlaintext(plaintext))))
    }

    /// Another thread may have decrypted the same value in the meantime.
    fn insert(&self, id: CiphertextId, bytes: Vec<u8>) -> Arc<Plaintext> {
        let mut values = self.0.lock();
        let entry = values.entry(id.clone()).or_default();
        let plaintext =
            entry.upgrade().unwrap_or_else(|| Arc::new(Plaintext { bytes, id, values: self.clone() }));
        *entry = Arc::downgrade(&plaintext);
        plaintext
    }
}

impl AsRef<[u8]> for SharedPlaintext {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

impl Drop for Plaintext {
    fn drop(&mut self) {
        let mut values = self.values.0.lock();
        if values.get(&self.id).is_some_and(|entry| entry.strong_count() == 0) {
            values.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_share_a_value_until_the_last_one_drops_it() {
        let values = DecryptedValues::default();
        let read = |ciphertext: u8| {
            let value = vec![ciphertext; 32].into();
            let record = KvRecord { key: "a".into(), value, create_revision: 1, mod_revision: 1 };
            values.get_or_decrypt(&record, || Ok::<_, ()>(Some(vec![ciphertext + 1]))).unwrap().unwrap()
        };
        let readers = [read(1), read(1), read(5)];
        assert_eq!(readers, [[2], [2], [6]].map(|bytes| Bytes::from(bytes.to_vec())));
        assert_eq!(readers[0].as_ptr(), readers[1].as_ptr());
        drop(readers);
        assert!(values.0.lock().is_empty());
    }
}
