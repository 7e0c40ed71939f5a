//! Encodes and decodes snapshots one record at a time. The bytes are those of the whole protobuf messages, which
//! would need several copies of the state in memory.

use std::io::{self, BufRead, Read, Write};

use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{self, WireType};
use raft::eraftpb::{ConfState, Message, Snapshot, SnapshotMetadata};

use super::{KeyspaceMessage, KeyspaceSnapshot, RecordMessage, malformed};
use crate::kv::KvRecord;
use crate::replication::log_position::LogPosition;

/// The numbers of the protobuf fields `Message.snapshot`, `Snapshot.data` and `KeyspaceMessage.records`.
const SNAPSHOT_FIELD: u32 = 9;
const DATA_FIELD: u32 = 1;
const RECORDS_FIELD: u32 = 2;
const MAX_VARINT_BYTES: usize = 10;

/// The replicated state at a position of the log. Clones share keys and values.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreSnapshot {
    pub position: LogPosition,
    pub conf_state: ConfState,
    pub keyspace: KeyspaceSnapshot,
}

impl StoreSnapshot {
    pub(crate) fn from_metadata(metadata: &SnapshotMetadata, keyspace: KeyspaceSnapshot) -> Self {
        let position = LogPosition { index: metadata.index, term: metadata.term };
        Self { position, conf_state: metadata.get_conf_state().clone(), keyspace }
    }

    /// Returns what the `raft` crate gets instead of this snapshot, because it copies snapshots several times.
    pub(crate) fn without_records(&self) -> Snapshot {
        let LogPosition { index, term } = self.position;
        let metadata = SnapshotMetadata { conf_state: Some(self.conf_state.clone()), index, term };
        Snapshot { data: Vec::new(), metadata: Some(metadata) }
    }
}

/// The bytes before the content of a length-delimited field.
fn field_header(field: u32, content_length: u64) -> Vec<u8> {
    let mut header = Vec::with_capacity(1 + MAX_VARINT_BYTES);
    encoding::encode_key(field, WireType::LengthDelimited, &mut header);
    encoding::encode_varint(content_length, &mut header);
    header
}

fn record_message(record: &KvRecord) -> RecordMessage {
    RecordMessage {
        key: record.key.to_string(),
        value: record.value.clone(),
        created: record.create_revision,
        modified: record.mod_revision,
    }
}

fn keyspace_without_records(keyspace: &KeyspaceSnapshot) -> KeyspaceMessage {
    KeyspaceMessage { revision: keyspace.revision, records: Vec::new(), needs: 0 }
}

fn encoded_keyspace_length(keyspace: &KeyspaceSnapshot) -> u64 {
    let record_length =
        |record| encoding::message::encoded_len(RECORDS_FIELD, &record_message(record)) as u64;
    keyspace_without_records(keyspace).encoded_len() as u64
        + keyspace.records.iter().map(record_length).sum::<u64>()
}

/// Returns the encoded keyspace in parts of at most one record.
fn keyspace_parts(keyspace: &KeyspaceSnapshot) -> impl Iterator<Item = Vec<u8>> {
    let encode_record = |record| {
        let message = record_message(record);
        let mut bytes = Vec::with_capacity(encoding::message::encoded_len(RECORDS_FIELD, &message));
        encoding::message::encode(RECORDS_FIELD, &message, &mut bytes);
        bytes
    };
    let start = keyspace_without_records(keyspace).encode_to_vec();
    std::iter::once(start).chain(keyspace.records.iter().map(encode_record))
}

pub(crate) fn encoded_snapshot_length(snapshot: &StoreSnapshot) -> u64 {
    let data_length = encoded_keyspace_length(&snapshot.keyspace);
    data_length
        + (field_header(DATA_FIELD, data_length).len() + snapshot.without_records().encoded_len()) as u64
}

pub(crate) fn write_snapshot(writer: &mut impl Write, snapshot: &StoreSnapshot) -> io::Result<()> {
    writer.write_all(&field_header(DATA_FIELD, encoded_keyspace_length(&snapshot.keyspace)))?;
    keyspace_parts(&snapshot.keyspace).try_for_each(|part| writer.write_all(&part))?;
    writer.write_all(&snapshot.without_records().encode_to_vec())
}

pub(crate) fn encode_keyspace(keyspace: &KeyspaceSnapshot) -> Vec<u8> {
    append_keyspace(Vec::new(), keyspace, encoded_keyspace_length(keyspace))
}

fn append_keyspace(mut bytes: Vec<u8>, keyspace: &KeyspaceSnapshot, encoded_length: u64) -> Vec<u8> {
    bytes.reserve_exact(usize::try_from(encoded_length).unwrap_or(0));
    keyspace_parts(keyspace).for_each(|part| bytes.extend_from_slice(&part));
    bytes
}

/// Encodes a message whose snapshot has no records, and adds these. The field of the snapshot then occurs twice,
/// and protobuf decoders merge both.
pub(crate) fn encode_snapshot_message(message: &Message, keyspace: &KeyspaceSnapshot) -> Bytes {
    let data_length = encoded_keyspace_length(keyspace);
    let data_header = field_header(DATA_FIELD, data_length);
    let snapshot_header = field_header(SNAPSHOT_FIELD, data_header.len() as u64 + data_length);
    append_keyspace([message.encode_to_vec(), snapshot_header, data_header].concat(), keyspace, data_length)
        .into()
}

pub(crate) fn read_snapshot(reader: &mut impl BufRead) -> io::Result<StoreSnapshot> {
    let (mut snapshot, mut keyspace) = (Snapshot::default(), KeyspaceMessage::default());
    while let Some(field) = FieldStart::read(reader)? {
        if field.number != DATA_FIELD {
            field.merge_into(&mut snapshot, reader)?;
            continue;
        }
        let mut data = reader.take(field.content_length);
        while let Some(field) = FieldStart::read(&mut data)? {
            field.merge_into(&mut keyspace, &mut data)?;
        }
    }
    let keyspace = keyspace.into_snapshot().map_err(invalid_data)?;
    Ok(StoreSnapshot::from_metadata(snapshot.get_metadata(), keyspace))
}

/// A protobuf field of which everything but the content has been read.
struct FieldStart {
    number: u32,
    bytes: Vec<u8>,
    content_length: u64,
}

impl FieldStart {
    /// Returns `None` at the end of the message.
    fn read(reader: &mut impl BufRead) -> io::Result<Option<Self>> {
        if reader.fill_buf()?.is_empty() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        read_varint(reader, &mut bytes)?;
        let (number, wire_type) = encoding::decode_key(&mut bytes.as_slice()).map_err(undecodable)?;
        let content_length = match wire_type {
            WireType::LengthDelimited => read_varint(reader, &mut bytes)?,
            WireType::Varint => read_varint(reader, &mut bytes).map(|_| 0)?,
            WireType::ThirtyTwoBit => 4,
            WireType::SixtyFourBit => 8,
            WireType::StartGroup | WireType::EndGroup => 0,
        };
        Ok(Some(Self { number, bytes, content_length }))
    }

    fn merge_into(mut self, message: &mut impl prost::Message, reader: &mut impl Read) -> io::Result<()> {
        reader.take(self.content_length).read_to_end(&mut self.bytes)?;
        message.merge(self.bytes.as_slice()).map_err(undecodable)
    }
}

/// Reads a varint, and appends its bytes to `bytes`.
fn read_varint(reader: &mut impl Read, bytes: &mut Vec<u8>) -> io::Result<u64> {
    let start = bytes.len();
    let mut byte = [0x80];
    while byte[0] >= 0x80 && bytes.len() - start < MAX_VARINT_BYTES {
        reader.read_exact(&mut byte)?;
        bytes.push(byte[0]);
    }
    encoding::decode_varint(&mut &bytes[start..]).map_err(undecodable)
}

fn undecodable(error: prost::DecodeError) -> io::Error {
    invalid_data(malformed("snapshot")(error))
}

fn invalid_data(error: super::DecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::wire::LOG_FORMAT_VERSION;

    proptest! {
        /// Earlier versions encode and decode whole messages.
        #[test]
        fn snapshots_have_the_bytes_of_whole_messages(
            revision in 1..u64::MAX,
            records in proptest::collection::vec((".{0,9}", proptest::collection::vec(any::<u8>(), 0..300), any::<u64>()), 0..5),
        ) {
            let records = records.into_iter().map(|(key, value, mod_revision)| {
                KvRecord { key: key.into(), value: value.into(), create_revision: 1, mod_revision }
            });
            let snapshot = StoreSnapshot {
                position: LogPosition { index: 300, term: 2 },
                conf_state: ConfState { voters: vec![1, 2], ..ConfState::default() },
                keyspace: KeyspaceSnapshot { revision, records: records.collect() },
            };
            let records = snapshot.keyspace.records.iter().map(record_message).collect();
            let data = KeyspaceMessage { revision, records, needs: 0 }.encode_to_vec();
            prop_assert_eq!(&encode_keyspace(&snapshot.keyspace), &data);
            let whole_snapshot = Snapshot { data, ..snapshot.without_records() };
            let mut bytes = Vec::new();
            write_snapshot(&mut bytes, &snapshot).unwrap();
            prop_assert_eq!(&bytes, &whole_snapshot.encode_to_vec());
            prop_assert_eq!(encoded_snapshot_length(&snapshot), bytes.len() as u64);
            let decoded = read_snapshot(&mut bytes.as_slice()).unwrap();
            prop_assert_eq!(decoded.without_records(), snapshot.without_records());
            prop_assert_eq!((decoded.keyspace.revision, &decoded.keyspace.records), (revision, &snapshot.keyspace.records));

            let message = Message { to: 2, snapshot: Some(snapshot.without_records()), ..Message::default() };
            let decoded = Message::decode(encode_snapshot_message(&message, &snapshot.keyspace)).unwrap();
            prop_assert_eq!(decoded, Message { snapshot: Some(whole_snapshot), ..message });
        }
    }

    #[test]
    fn unknown_fields_are_skipped_and_a_newer_format_is_refused() {
        let read = |needs| {
            let mut data = KeyspaceMessage { revision: 5, records: Vec::new(), needs }.encode_to_vec();
            data.extend(b"\x7a\x03abc\x75abcd\x69abcdefgh");
            read_snapshot(&mut Snapshot { data, metadata: None }.encode_to_vec().as_slice())
        };
        assert_eq!(read(LOG_FORMAT_VERSION).unwrap().keyspace.revision, 5);
        let error = read(LOG_FORMAT_VERSION + 1).unwrap_err();
        assert!(error.to_string().contains("upgrade this node"), "{error}");
    }
}
