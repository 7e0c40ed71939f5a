//! Writes the pax format of tar, with GNU's extensions for holes and extended attributes.
//!
//! `tar::Builder` takes holes only from a file's own metadata, needs UTF-8 in the names of attributes, and also ends an
//! archive after an error. So only the headers come from that crate.

use std::io::{self, Read, Write};
use std::ops::Range;

use tar::{EntryType, Header};

use crate::error::{CopyError, Result};
use crate::protocol::Inode;

const RECORD_BYTES: u64 = 512;

pub(super) enum EntryContent<'a> {
    /// The ranges of a regular file that have data. The caller writes that data after the header.
    Ranges(&'a [Range<u64>]),
    Link(EntryType, &'a [u8]),
    None(EntryType),
}

pub(super) struct ArchiveWriter<'a> {
    output: &'a mut dyn Write,
    written_bytes: u64,
}

fn push_record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    // The length includes its own digits, a space, an equals sign and a newline.
    let rest = key.len() + value.len() + 3;
    let length = rest + (rest + rest.to_string().len()).to_string().len();
    records.extend([format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat());
}

fn encode_attribute_key(name: &[u8]) -> Vec<u8> {
    let mut key = b"SCHILY.xattr.".to_vec();
    for byte in name {
        match byte {
            b'%' => key.extend(b"%25"),
            b'=' => key.extend(b"%3D"),
            _ => key.push(*byte),
        }
    }
    key
}

fn format_mtime(inode: &Inode) -> String {
    let time = i128::from(inode.mtime_seconds) * 1_000_000_000 + i128::from(inode.mtime_nanoseconds);
    let sign = if time < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", time.abs() / 1_000_000_000, time.abs() % 1_000_000_000)
}

/// Stores a name in its field of the header, and also in a record if it is too long.
fn set_name(field: &mut [u8], records: &mut Vec<u8>, key: &[u8], name: &[u8]) {
    let length = name.len().min(field.len());
    field[..length].copy_from_slice(&name[..length]);
    if length < name.len() {
        push_record(records, key, name);
    }
}

/// Returns the text that precedes the data of a sparse file. An empty range at the end gives the file its size.
fn format_sparse_map(ranges: &[Range<u64>], size: u64) -> String {
    let lines: String =
        ranges.iter().map(|range| format!("{}\n{}\n", range.start, range.end - range.start)).collect();
    format!("{}\n{lines}{size}\n0\n", ranges.len() + 1)
}

impl<'a> ArchiveWriter<'a> {
    pub(super) fn new(output: &'a mut dyn Write) -> Self {
        Self { output, written_bytes: 0 }
    }

    pub(super) fn write_data(&mut self, data: &[u8]) -> Result<()> {
        self.written_bytes += data.len() as u64;
        self.output.write_all(data).map_err(CopyError::Archive)
    }

    pub(super) fn write_zeros(&mut self, count: u64) -> Result<()> {
        self.written_bytes += count;
        io::copy(&mut io::repeat(0).take(count), self.output).map(drop).map_err(CopyError::Archive)
    }

    fn fill_record(&mut self) -> Result<()> {
        self.write_zeros(self.written_bytes.next_multiple_of(RECORD_BYTES) - self.written_bytes)
    }

    fn write_header(&mut self, mut header: Header, entry_type: EntryType, size: u64) -> Result<()> {
        header.set_entry_type(entry_type);
        header.set_size(size);
        header.set_cksum();
        self.fill_record()?;
        self.write_data(header.as_bytes())
    }

    pub(super) fn begin_entry(
        &mut self,
        path: &[u8],
        inode: &Inode,
        content: &EntryContent<'_>,
    ) -> Result<()> {
        let (mut header, mut records, mut sparse_map) = (Header::new_ustar(), Vec::new(), String::new());
        header.set_mode(inode.mode & 0o7777);
        header.set_uid(inode.uid.into());
        header.set_gid(inode.gid.into());
        header.set_mtime(inode.mtime_seconds.try_into().unwrap_or(0));
        let mut extension_header = header.clone();
        header
            .set_device_major(rustix::fs::major(inode.device))
            .and_then(|()| header.set_device_minor(rustix::fs::minor(inode.device)))
            .map_err(CopyError::Archive)?;
        push_record(&mut records, b"mtime", format_mtime(inode).as_bytes());
        for xattr in &inode.xattrs {
            push_record(&mut records, &encode_attribute_key(&xattr.name), &xattr.value);
        }
        let (entry_type, size) = match *content {
            EntryContent::None(entry_type) => (entry_type, 0),
            EntryContent::Link(entry_type, target) => {
                set_name(&mut header.as_old_mut().linkname, &mut records, b"linkpath", target);
                (entry_type, 0)
            }
            EntryContent::Ranges(ranges) => {
                let data_bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
                if data_bytes < inode.size {
                    sparse_map = format_sparse_map(ranges, inode.size);
                }
                (EntryType::Regular, (sparse_map.len() as u64).next_multiple_of(RECORD_BYTES) + data_bytes)
            }
        };
        let mut name = path.to_vec();
        if !sparse_map.is_empty() {
            push_record(&mut records, b"GNU.sparse.major", b"1");
            push_record(&mut records, b"GNU.sparse.minor", b"0");
            push_record(&mut records, b"GNU.sparse.name", path);
            push_record(&mut records, b"GNU.sparse.realsize", inode.size.to_string().as_bytes());
            // A program that does not know the extension must not give the file's name to the encoded content.
            name = format!("./GNUSparseFile.0/{}", inode.id).into_bytes();
        }
        set_name(&mut header.as_old_mut().name, &mut records, b"path", &name);
        extension_header.set_path("PaxHeader").map_err(CopyError::Archive)?;
        self.write_header(extension_header, EntryType::XHeader, records.len() as u64)?;
        self.write_data(&records)?;
        self.write_header(header, entry_type, size)?;
        self.write_data(sparse_map.as_bytes())?;
        self.fill_record()
    }

    pub(super) fn finish(&mut self) -> Result<()> {
        self.fill_record()?;
        self.write_zeros(2 * RECORD_BYTES)?;
        self.output.flush().map_err(CopyError::Archive)
    }
}
