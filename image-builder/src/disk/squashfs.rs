//! Writes the root file system as a squashfs image.

use crate::root_fs::file_tree::{FileKind, FileTree};
use anyhow::{Context, Result};
use backhand::compression::{CompressionOptions, Compressor, Zstd};
use backhand::{FilesystemCompressor, FilesystemWriter, NodeHeader};
use indicatif::ProgressBar;
use std::fs::File;
use std::io::{BufWriter, Cursor};
use std::path::Path;

/// zstd level. Higher ones take minutes and save about one percent.
pub const COMPRESSION_LEVEL: u32 = 15;
const BLOCK_SIZE: u32 = 128 * 1024;

/// Writes the files of `tree`. The progress bar counts their uncompressed bytes.
pub fn write_squashfs(tree: &FileTree, epoch: u32, level: u32, path: &Path, bar: &ProgressBar) -> Result<()> {
    let mut writer = FilesystemWriter::default();
    writer.set_time(epoch);
    writer.set_block_size(BLOCK_SIZE);
    writer.set_root_mode(0o755);
    writer.set_kib_padding(4);
    let options = CompressionOptions::Zstd(Zstd { compression_level: level });
    writer.set_compressor(FilesystemCompressor::new(Compressor::Zstd, Some(options))?);
    for (path, node) in tree.iter() {
        let header = NodeHeader::new(node.mode, node.uid, node.gid, epoch);
        match &node.kind {
            FileKind::Directory => writer.push_dir(path, header),
            FileKind::Symlink(target) => writer.push_symlink(target, path, header),
            FileKind::File(bytes) => writer.push_file(bar.wrap_read(Cursor::new(&**bytes)), path, header),
        }
        .with_context(|| path.to_owned())?;
    }
    let file = File::create(path).with_context(|| path.display().to_string())?;
    writer.write(BufWriter::new(file)).context("writing the squashfs")?;
    Ok(())
}
