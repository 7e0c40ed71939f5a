//! Changes the files of a repository so that each change survives a power cut, on any file system.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc::O_DIRECT;

/// The types that statfs(2) reports for NFS, SMB 1 and later versions of SMB.
const NETWORK_TYPES: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];
/// FAT, exFAT and the two drivers for NTFS.
const TYPES_WITHOUT_JOURNAL: [u32; 4] = [0x4d44, 0x2011_bab0, 0x7366_746e, 0x5346_544e];

fn has_type<const N: usize>(file: &File, types: [u32; N]) -> io::Result<bool> {
    // The field is signed on some architectures.
    let kind = i128::from(rustix::fs::fstatfs(file)?.f_type) & 0xffff_ffff;
    Ok(types.map(i128::from).contains(&kind))
}

/// Without a journal, fsync can leave the file's blocks marked as free on the disk.
fn sync_file(file: &File) -> io::Result<()> {
    if has_type(file, TYPES_WITHOUT_JOURNAL)? {
        rustix::fs::syncfs(file)?;
    }
    file.sync_all()
}

fn open_parent(path: &Path) -> io::Result<File> {
    File::open(path.parent().unwrap_or(path))
}

pub(crate) fn remove_durably(path: &Path) -> io::Result<()> {
    fs::remove_file(path)?;
    sync_file(&open_parent(path)?)
}

pub(crate) fn write_durably(path: &Path, temporary_path: &Path, content: &[u8]) -> io::Result<()> {
    let parent = open_parent(path)?;
    // Each process that the agent starts closes its copy of this file, and would wait there for the cached pages to reach
    // a dead server. Shares need no alignment for direct writes.
    let flags = if has_type(&parent, NETWORK_TYPES)? { O_DIRECT } else { 0 };
    let mut file = File::options().write(true).create_new(true).custom_flags(flags).open(temporary_path)?;
    let written = file.write_all(content).and_then(|()| sync_file(&file));
    // Some SMB servers refuse to rename an open file.
    drop(file);
    written.and_then(|()| fs::rename(temporary_path, path)).inspect_err(|_| {
        // On a full disk, the file would use the last free bytes.
        let _ = fs::remove_file(temporary_path);
    })?;
    sync_file(&parent)
}
