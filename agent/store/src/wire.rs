//! Encodes log entries, snapshots, frames of the log file and Raft messages. All agent versions must decode
//! the same bytes to the same values, so fields are only added and never renumbered.
//!
//! Decoders skip unknown fields, so an older agent would apply an entry without its new field. If a new field
//! changes the meaning of an entry, increase [`LOG_FORMAT_VERSION`] and set the entry's `needs` to it. An
//! agent with an older format then stops before the entry. The leader writes only what all members support
//! ([`crate::Store::set_supported_format`]), and [`crate::kv::Txn`] converts transactions until then.

mod snapshots;

pub(crate) use snapshots::{
    StoreSnapshot, encode_keyspace, encode_snapshot_message, encoded_snapshot_length, read_snapshot,
    write_snapshot,
};

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Entry, Message};

use crate::kv::{KvRecord, KvWrite, Precondition, Revision, Txn};

/// The newest format of log entries and snapshots that this agent supports.
///
/// * 0: the first format
/// * 1: adds [`Precondition::CheckOnly`]
pub const LOG_FORMAT_VERSION: u32 = 1;

/// Why data of the store cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("cannot decode {what}: {source}")]
    Malformed { what: &'static str, source: prost::DecodeError },
    #[error("cannot decode snapshot: {}", newer_format_message(*needs, LOG_FORMAT_VERSION))]
    NewerFormat { needs: u32 },
}

/// Converts a decoding error, and adds what could not be decoded.
fn malformed(what: &'static str) -> impl Fn(prost::DecodeError) -> DecodeError {
    move |source| DecodeError::Malformed { what, source }
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnMessage {
    #[prost(message, repeated, tag = "1")]
    writes: Vec<WriteMessage>,
    /// The log format that a member must support to apply this transaction.
    #[prost(uint32, tag = "2")]
    needs: u32,
}

/// The only field of a transaction that can be read in every format, also in later ones.
#[derive(Clone, PartialEq, prost::Message)]
struct TxnFormatMessage {
    #[prost(uint32, tag = "2")]
    needs: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WriteMessage {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "bytes", optional, tag = "2")]
    value: Option<Bytes>,
    /// The `mod_revision` that the key must have. 0 means that the key must not exist. Without this field,
    /// the key may have any revision.
    #[prost(uint64, optional, tag = "3")]
    expect: Option<u64>,
    /// The key is only checked and not written.
    #[prost(bool, tag = "4")]
    stays: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyspaceMessage {
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(message, repeated, tag = "2")]
    records: Vec<RecordMessage>,
    /// The log format that a member must support to load this snapshot.
    #[prost(uint32, tag = "3")]
    needs: u32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RecordMessage {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
    #[prost(uint64, tag = "3")]
    created: u64,
    #[prost(uint64, tag = "4")]
    modified: u64,
}

/// The content of one frame in the log file: the appended entries, and Raft's hard state after them.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LogBatch {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    #[prost(uint64, tag = "3")]
    pub commit: u64,
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub entries: Vec<Bytes>,
    /// When the frame was written, in seconds since 1970, or 0 if this is unknown.
    #[prost(uint64, tag = "5")]
    pub written_at: u64,
}

/// All records at one revision. Clones are cheap, because they share keys and values.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceSnapshot {
    pub revision: Revision,
    pub records: Vec<KvRecord>,
}

pub(crate) fn encode_txn(txn: Txn) -> Vec<u8> {
    let needs = txn.required_format();
    let writes = txn.writes.into_iter().map(|write| WriteMessage {
        stays: matches!(write.precondition, Precondition::CheckOnly(_)),
        key: write.key,
        value: write.value,
        expect: match write.precondition {
            Precondition::Any => None,
            Precondition::Absent => Some(0),
            Precondition::ModRevision(revision) | Precondition::CheckOnly(revision) => Some(revision),
        },
    });
    TxnMessage { writes: writes.collect(), needs }.encode_to_vec()
}

/// Returns the log format that an entry needs. Undecodable bytes need none, because all members skip them.
pub(crate) fn entry_format(entry: &[u8]) -> u32 {
    TxnFormatMessage::decode(entry).map_or(0, |entry| entry.needs)
}

pub(crate) fn decode_txn(bytes: Bytes) -> Result<Txn, DecodeError> {
    let message = TxnMessage::decode(bytes).map_err(malformed("transaction"))?;
    let writes = message.writes.into_iter().map(|write| KvWrite {
        key: write.key,
        value: write.value,
        precondition: match write.expect {
            None => Precondition::Any,
            Some(revision) if write.stays => Precondition::CheckOnly(revision),
            Some(0) => Precondition::Absent,
            Some(revision) => Precondition::ModRevision(revision),
        },
    });
    Ok(Txn { writes: writes.collect() })
}

/// The error message for an entry or snapshot with a newer log format.
pub(crate) fn newer_format_message(required_format: u32, supported_format: u32) -> String {
    format!(
        "the cluster's state was written by a newer agent (format {required_format}, this one supports {supported_format}): upgrade this node"
    )
}

/// Returns an upper bound for the encoded size of a transaction, without encoding it.
pub(crate) fn max_encoded_size(txn: &Txn) -> usize {
    txn.writes.iter().map(|w| w.key.len() + w.value.as_ref().map_or(0, Bytes::len) + 32).sum()
}

pub(crate) fn decode_keyspace(bytes: &[u8]) -> Result<KeyspaceSnapshot, DecodeError> {
    // Decoding from a slice copies each value. Values that share one large buffer would keep all of it in
    // memory.
    KeyspaceMessage::decode(bytes).map_err(malformed("snapshot"))?.into_snapshot()
}

impl KeyspaceMessage {
    fn into_snapshot(self) -> Result<KeyspaceSnapshot, DecodeError> {
        if self.needs > LOG_FORMAT_VERSION {
            return Err(DecodeError::NewerFormat { needs: self.needs });
        }
        let records = self.records.into_iter().map(|record| KvRecord {
            key: Arc::from(record.key),
            value: record.value,
            create_revision: record.created,
            mod_revision: record.modified,
        });
        Ok(KeyspaceSnapshot { revision: self.revision, records: records.collect() })
    }
}

pub(crate) fn encode_entry(entry: &Entry) -> Bytes {
    entry.encode_to_vec().into()
}

pub(crate) fn decode_entry(bytes: &[u8]) -> Result<Entry, DecodeError> {
    Entry::decode(bytes).map_err(malformed("log entry"))
}

pub(crate) fn encode_message(message: &Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Decoding from a slice would copy the records of a snapshot twice.
pub(crate) fn decode_message(bytes: Bytes) -> Result<Message, DecodeError> {
    Message::decode(bytes).map_err(malformed("Raft message"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_decode_or_fail_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode_txn(Bytes::from(bytes.clone()));
            let _ = decode_keyspace(&bytes);
            let _ = read_snapshot(&mut bytes.as_slice());
            let _ = decode_message(bytes.into());
        }

        #[test]
        fn a_transaction_is_unchanged_after_encoding_and_decoding(
            writes in proptest::collection::vec((".{0,40}", any::<Option<Vec<u8>>>(), 0u64..6), 0..8),
        ) {
            let writes = writes.into_iter().map(|(key, value, expect)| KvWrite {
                key,
                value: value.map(Bytes::from),
                precondition: match expect {
                    0 => Precondition::Any,
                    1 => Precondition::Absent,
                    2 | 3 => Precondition::ModRevision(expect),
                    _ => Precondition::CheckOnly(expect),
                },
            });
            let txn = Txn { writes: writes.collect() };
            let bytes = encode_txn(txn.clone());
            prop_assert!(bytes.len() <= max_encoded_size(&txn));
            prop_assert_eq!(decode_txn(Bytes::from(bytes)).unwrap(), txn);
        }
    }

    /// Log entries that agents have written. Clusters still have these bytes in their logs, so their meaning
    /// must never change.
    #[test]
    fn old_entries_keep_their_meaning() {
        let write = |key: &str, value: Option<&'static [u8]>, precondition| KvWrite {
            key: key.to_owned(),
            value: value.map(Bytes::from_static),
            precondition,
        };
        let old_entries: [(&[u8], KvWrite, u32); 6] = [
            (b"\x0a\x07\x0a\x02/a\x12\x01v", write("/a", Some(b"v"), Precondition::Any), 0),
            (b"\x0a\x09\x0a\x02/a\x12\x01v\x18\x00", write("/a", Some(b"v"), Precondition::Absent), 0),
            (
                b"\x0a\x09\x0a\x02/a\x12\x01v\x18\x07",
                write("/a", Some(b"v"), Precondition::ModRevision(7)),
                0,
            ),
            (b"\x0a\x06\x0a\x02/a\x18\x07", write("/a", None, Precondition::ModRevision(7)), 0),
            // Agents wrote this entry before entries contained the format that they need.
            (b"\x0a\x08\x0a\x02/a\x18\x07\x20\x01", write("/a", None, Precondition::CheckOnly(7)), 0),
            (b"\x0a\x08\x0a\x02/a\x18\x07\x20\x01\x10\x01", write("/a", None, Precondition::CheckOnly(7)), 1),
        ];
        for (bytes, write, format) in old_entries {
            let txn = Txn { writes: vec![write] };
            assert_eq!(decode_txn(Bytes::from_static(bytes)).unwrap(), txn);
            assert_eq!(entry_format(bytes), format);
            assert!(encode_txn(txn.clone()) == bytes || txn.required_format() > format, "{txn:?}");
        }
    }

    #[test]
    fn the_required_format_is_readable_in_any_later_format() {
        // `writes` has a different type in this entry, and there is an unknown field.
        let entry = b"\x08\x05\x10\x63\x7a\x03abc";
        assert!(decode_txn(Bytes::from_static(entry)).is_err());
        assert_eq!(entry_format(entry), 99);
        let message = KeyspaceMessage { revision: 5, records: Vec::new(), needs: LOG_FORMAT_VERSION + 1 };
        let error = decode_keyspace(&message.encode_to_vec()).unwrap_err();
        assert!(error.to_string().contains("upgrade this node"), "{error}");
    }
}
