//! The versions of files, and a file that records which versions the other node has got.
//!
//! That file has pairs of an inode number and a version, and a later pair replaces an earlier one. It needs no checksum,
//! because damage makes files count as changed.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;

use rustix::fs::Statx;
use sys::ignore_missing;
use twox_hash::XxHash3_64;

use crate::error::{Result, file_error};
use crate::inode_map::InodeMap;
use crate::protocol::UNSETTLED_VERSION;

/// The version differs after a change of the file, except after a write through a memory mapping to a dirty page.
pub fn version_of(status: &Statx) -> u64 {
    let (ctime, mtime) = (status.stx_ctime, status.stx_mtime);
    let fields = [
        ctime.tv_sec.cast_unsigned(),
        ctime.tv_nsec.into(),
        mtime.tv_sec.cast_unsigned(),
        mtime.tv_nsec.into(),
        status.stx_size,
    ];
    XxHash3_64::oneshot(fields.map(u64::to_le_bytes).as_flattened()).max(1)
}

/// Returns when the pairs are on the disk.
pub(crate) fn append_versions(file: &File, versions: impl Iterator<Item = (u64, u64)>) -> io::Result<()> {
    let mut writer = BufWriter::new(file);
    for (id, version) in versions {
        writer.write_all([id, version].map(u64::to_le_bytes).as_flattened())?;
    }
    writer.flush().and_then(|()| file.sync_all())
}

pub(crate) struct SentVersions(InodeMap<u64>);

impl SentVersions {
    /// Returns `None` if the file does not exist.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>> {
        let read = || -> io::Result<Self> {
            let (mut reader, mut versions) = (BufReader::new(File::open(path)?), InodeMap::default());
            while !reader.fill_buf()?.is_empty() {
                let mut pair = [[0; 8]; 2];
                reader.read_exact(pair.as_flattened_mut())?;
                versions.insert(u64::from_le_bytes(pair[0]), u64::from_le_bytes(pair[1]));
            }
            Ok(Self(versions))
        };
        ignore_missing(read()).map_err(file_error("read", path))
    }

    /// A file has an unsettled version only if it was read after its writers had ended.
    pub(crate) fn has_file(&self, status: &Statx) -> bool {
        self.0.get(status.stx_ino).is_some_and(|sent| [UNSETTLED_VERSION, version_of(status)].contains(&sent))
    }
}
