//! The format of the log file: a header and frames. Each frame is one append, and is on disk before the next
//! one is written. So a power failure can only damage the last frame, and a damaged frame before a valid one
//! means that the file is corrupt.
//!
//! A crate such as `raft-log` is not used, because the log has to continue on a full disk and to write little to
//! the card.
//!
//! The log starts after its base position. The space after the last frame contains zeros, or frames of an
//! older log whose file is used again. Their checksums contain another salt, so they are not valid.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{Entry, HardState};

use crate::disk::open_error::FileDamage;
use crate::disk::sector_file::SECTOR_BYTES;
use crate::replication::in_memory_log::LogPosition;
use crate::wire::{self, LogBatch};

pub(crate) const LOG_MAGIC: &[u8; 8] = b"BRAMLOG1";
const LOG_HEADER_BYTES: usize = 36;
const FRAME_HEADER_BYTES: usize = 16;
/// A log has far fewer frames. Other numbers at the position of a sequence number belong to no frame.
const MAX_FRAMES: u32 = 1 << 24;

/// Where the next frame belongs, and what its checksum and number are based on.
pub(crate) struct LogEnd {
    /// A random number in the frames' checksums.
    pub salt: u64,
    pub next_sequence: u32,
    pub next_offset: u64,
}

/// The content of a log file, up to its end or to the first damage.
#[derive(Debug, Default)]
pub(crate) struct ParsedLog {
    pub salt: u64,
    pub base: LogPosition,
    pub hard_state: HardState,
    pub entries: Vec<Entry>,
    /// Number of the next frame.
    pub next_sequence: u32,
    /// Offset of the next frame.
    pub next_offset: u64,
    /// When the last frame was written, if the agent that wrote it recorded this.
    pub written_at: Option<SystemTime>,
    pub damage: Option<LogDamage>,
}

/// The first damage in a log file.
#[derive(Debug)]
pub(crate) struct LogDamage {
    pub offset: u64,
    pub reason: FileDamage,
    /// The last entry that can be read after the damage.
    pub last_index: Option<u64>,
}

impl ParsedLog {
    /// Returns the term of an entry, or of the base.
    pub(crate) fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.base.index)? {
            0 => Some(self.base.term),
            n => self.entries.get(usize::try_from(n).ok()? - 1).map(|entry| entry.term),
        }
    }

    fn add_frame(&mut self, payload: &[u8]) -> Result<(), FileDamage> {
        let batch = LogBatch::decode(payload)?;
        for bytes in &batch.entries {
            let entry = wire::decode_entry(bytes)?;
            let Some(offset) = entry.index.checked_sub(self.base.index + 1) else { continue };
            if offset > self.entries.len() as u64 {
                return Err(FileDamage::MissingEntry(self.base.index + 1 + self.entries.len() as u64));
            }
            self.entries.truncate(offset as usize);
            self.entries.push(entry);
        }
        self.hard_state = HardState { term: batch.term, vote: batch.vote, commit: batch.commit };
        if batch.written_at != 0 {
            self.written_at = Some(UNIX_EPOCH + Duration::from_secs(batch.written_at));
        }
        Ok(())
    }
}

/// Reads a log file with the magic bytes of this format.
pub(crate) fn parse_log(bytes: &[u8]) -> ParsedLog {
    let mut log = ParsedLog { next_offset: LOG_HEADER_BYTES as u64, ..ParsedLog::default() };
    if bytes.len() < LOG_HEADER_BYTES
        || &bytes[..8] != LOG_MAGIC
        || crc32fast::hash(&bytes[..32]) != read_u32(bytes, 32)
    {
        log.damage = Some(LogDamage { offset: 0, reason: FileDamage::InvalidHeader, last_index: None });
        return log;
    }
    log.salt = read_u64(bytes, 8);
    log.base = LogPosition { index: read_u64(bytes, 16), term: read_u64(bytes, 24) };
    let mut offset = LOG_HEADER_BYTES;
    let mut undecodable = None;
    while let Some(payload) = parse_valid_frame(log.salt, &bytes[offset..], |n| n == log.next_sequence) {
        if let Err(reason) = log.add_frame(payload) {
            undecodable = Some(reason);
            break;
        }
        offset += FRAME_HEADER_BYTES + payload.len();
        log.next_offset = offset as u64;
        log.next_sequence += 1;
    }
    let later_frames = LaterFrames { log: &log, bytes, offset: offset + 1 };
    let (first_offset, last_index) = later_frames.fold((None, None), |(first, last_index), (at, payload)| {
        (first.or(Some(at)), last_entry_index(payload).or(last_index))
    });
    let reason = undecodable.or(first_offset.map(FileDamage::InvalidFrame));
    log.damage = reason.map(|reason| LogDamage { offset: offset as u64, reason, last_index });
    log
}

/// Finds the valid frames after the first invalid one.
struct LaterFrames<'a> {
    log: &'a ParsedLog,
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Iterator for LaterFrames<'a> {
    /// The offset of the frame and its payload.
    type Item = (usize, &'a [u8]);

    fn next(&mut self) -> Option<Self::Item> {
        let later_sequences = self.log.next_sequence + 1..MAX_FRAMES;
        while self.offset + FRAME_HEADER_BYTES <= self.bytes.len() {
            let offset = self.offset;
            self.offset += 1;
            // This excludes most offsets without the calculation of a checksum.
            if !later_sequences.contains(&read_u32(self.bytes, offset + 4)) {
                continue;
            }
            if let Some(payload) = parse_valid_frame(self.log.salt, &self.bytes[offset..], |_| true) {
                self.offset = offset + FRAME_HEADER_BYTES + payload.len();
                return Some((offset, payload));
            }
        }
        None
    }
}

/// Returns the payload of the frame at the start of `bytes`, if the frame is complete, belongs to this log,
/// and has a sequence number for which `accepts_sequence` is true.
fn parse_valid_frame(salt: u64, bytes: &[u8], accepts_sequence: impl Fn(u32) -> bool) -> Option<&[u8]> {
    let header = bytes.get(..FRAME_HEADER_BYTES)?;
    if header_checksum(salt, &header[..12]) != read_u32(header, 12) || !accepts_sequence(read_u32(header, 4))
    {
        return None;
    }
    let payload = bytes.get(FRAME_HEADER_BYTES..)?.get(..read_u32(header, 0) as usize)?;
    (crc32fast::hash(payload) == read_u32(header, 8)).then_some(payload)
}

fn last_entry_index(payload: &[u8]) -> Option<u64> {
    let batch = LogBatch::decode(payload).ok()?;
    batch.entries.last().and_then(|bytes| wire::decode_entry(bytes).ok()).map(|entry| entry.index)
}

fn header_checksum(salt: u64, header: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&salt.to_le_bytes());
    hasher.update(header);
    hasher.finalize()
}

pub(crate) fn encode_log_header(salt: u64, base: LogPosition) -> Vec<u8> {
    let mut header = Vec::with_capacity(LOG_HEADER_BYTES);
    header.extend_from_slice(LOG_MAGIC);
    for number in [salt, base.index, base.term] {
        header.extend_from_slice(&number.to_le_bytes());
    }
    header.extend_from_slice(&crc32fast::hash(&header).to_le_bytes());
    header
}

/// Encodes the next frame, which contains the appended entries and Raft's hard state after them. It ends at the
/// end of a sector, so that the next append does not write a sector again that contains acknowledged entries.
pub(crate) fn encode_frame(
    log_end: &LogEnd,
    hard_state: &HardState,
    entries: &[Entry],
) -> std::io::Result<Vec<u8>> {
    let entries: Vec<Bytes> = entries.iter().map(wire::encode_entry).collect();
    let written_at = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs());
    let (term, vote, commit) = (hard_state.term, hard_state.vote, hard_state.commit);
    let mut payload = LogBatch { term, vote, commit, entries, written_at }.encode_to_vec();
    let unpadded_end = log_end.next_offset + (FRAME_HEADER_BYTES + payload.len()) as u64;
    add_padding(&mut payload, (unpadded_end.next_multiple_of(SECTOR_BYTES) - unpadded_end) as usize);
    let length = u32::try_from(payload.len()).map_err(std::io::Error::other)?;
    let mut frame = Vec::with_capacity(FRAME_HEADER_BYTES + payload.len());
    frame.extend_from_slice(&length.to_le_bytes());
    frame.extend_from_slice(&log_end.next_sequence.to_le_bytes());
    frame.extend_from_slice(&crc32fast::hash(&payload).to_le_bytes());
    let checksum = header_checksum(log_end.salt, &frame);
    frame.extend_from_slice(&checksum.to_le_bytes());
    frame.extend_from_slice(&payload);
    Ok(frame)
}

/// Adds `length` bytes to an encoded message, or one sector more. Decoders skip them as an unknown field.
fn add_padding(message: &mut Vec<u8>, length: usize) {
    // The tag of field 15, and two bytes for the length.
    const FIELD_HEADER_BYTES: usize = 3;
    let content_length = match length {
        0 => return,
        1..FIELD_HEADER_BYTES => length + SECTOR_BYTES as usize - FIELD_HEADER_BYTES,
        _ => length - FIELD_HEADER_BYTES,
    };
    message.extend([15 << 3 | 2, content_length as u8 | 0x80, (content_length >> 7) as u8]);
    // Not zeros, because a sector that was not written can contain zeros.
    message.resize(message.len() + content_length, 0xff);
}

pub(crate) fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    bytes[offset..offset + 4].iter().rev().fold(0, |n, b| n << 8 | u32::from(*b))
}

pub(crate) fn read_u64(bytes: &[u8], offset: usize) -> u64 {
    bytes[offset..offset + 8].iter().rev().fold(0, |n, b| n << 8 | u64::from(*b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_frame_ends_at_the_end_of_a_sector() {
        let hard_state = HardState { term: 1, vote: 2, commit: 3 };
        for size in 0..1200 {
            let entry = Entry { index: 1, term: 1, data: vec![7; size], ..Entry::default() };
            let mut bytes = encode_log_header(9, LogPosition::default());
            let log_end = LogEnd { salt: 9, next_sequence: 0, next_offset: bytes.len() as u64 };
            bytes.extend(encode_frame(&log_end, &hard_state, std::slice::from_ref(&entry)).unwrap());
            assert_eq!(bytes.len() as u64 % SECTOR_BYTES, 0, "{size}");
            let log = parse_log(&bytes);
            assert_eq!((log.entries, log.hard_state), (vec![entry], hard_state.clone()));
            assert_eq!(log.next_offset, bytes.len() as u64);
        }
    }
}
