//! Creates the ext4 file system of the data partition with mke2fs. All values that mke2fs chooses at random
//! are fixed.

use crate::host::programs::{run_program, search_path};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

/// A directory to create on the data partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDirectory {
    /// Relative to the root of the partition. Missing parent directories are created.
    pub path: String,
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
}

/// Writes a file system of `size` bytes. It has the options of a larger one, since it grows to the size of
/// the card.
pub fn write_ext4(
    directories: &[DataDirectory],
    label: &str,
    size: u64,
    uuid: &str,
    epoch: u32,
    path: &Path,
) -> Result<()> {
    let mut mke2fs = Command::new("mke2fs");
    mke2fs.env("PATH", search_path()).env("E2FSPROGS_FAKE_TIME", epoch.to_string());
    // Ignore the mke2fs.conf of the build machine.
    mke2fs.env("MKE2FS_CONFIG", "/dev/null").env("SOURCE_DATE_EPOCH", epoch.to_string());
    let features = "none,has_journal,ext_attr,resize_inode,dir_index,filetype,extent,64bit,flex_bg,sparse_super,\
                    large_file,huge_file,dir_nlink,extra_isize,metadata_csum";
    let extended_options =
        format!("hash_seed={uuid},root_owner=0:0,lazy_itable_init=1,lazy_journal_init=0,nodiscard");
    mke2fs.args([
        "-q", "-F", "-t", "ext4", "-b", "4096", "-i", "16384", "-I", "256", "-m", "1", "-J", "size=16",
    ]);
    mke2fs.args(["-O", features, "-L", label, "-U", uuid, "-E", &extended_options]);
    mke2fs.arg(path).arg(format!("{}k", size / 1024));
    run_program(&mut mke2fs, "e2fsprogs")?;
    let e2fsprogs_command = |name: &str| {
        let mut command = Command::new(name);
        command.env("PATH", search_path()).env("E2FSPROGS_FAKE_TIME", epoch.to_string());
        command
    };
    if !directories.is_empty() {
        let scratch = tempfile::NamedTempFile::new()?;
        std::fs::write(scratch.path(), build_debugfs_script(directories))?;
        run_program(
            e2fsprogs_command("debugfs").args(["-w", "-f"]).arg(scratch.path()).arg(path),
            "e2fsprogs",
        )?;
    }
    // Project quotas limit the sizes of volumes. They come last, because debugfs does not update them.
    run_program(
        e2fsprogs_command("tune2fs").args(["-O", "project", "-Q", "prjquota"]).arg(path),
        "e2fsprogs",
    )?;
    Ok(())
}

/// Returns the commands for debugfs that create the directories. debugfs continues after an error, and its
/// exit code does not report it.
fn build_debugfs_script(directories: &[DataDirectory]) -> String {
    let mut attributes: BTreeMap<&str, (u16, u32, u32)> = BTreeMap::new();
    for directory in directories {
        for (end, _) in directory.path.match_indices('/') {
            attributes.entry(&directory.path[..end]).or_insert((0o755, 0, 0));
        }
        attributes.insert(&directory.path, (directory.mode, directory.uid, directory.gid));
    }
    // Sorted by path, a directory comes before its subdirectories.
    let lines = |(path, (mode, uid, gid)): (&str, (u16, u32, u32))| {
        format!(
            "mkdir \"/{path}\"\nsif \"/{path}\" mode 04{mode:04o}\nsif \"/{path}\" uid {uid}\nsif \"/{path}\" gid {gid}\n"
        )
    };
    attributes.into_iter().map(lines).collect()
}

/// Returns the blocks that are in use according to the file system's bitmaps, as offset and length in bytes.
pub fn used_ext4_ranges(image: &[u8]) -> Result<Vec<(u64, u64)>> {
    read_used_blocks(image).context("not an ext4 file system that `write_ext4` has created")
}

fn read_used_blocks(image: &[u8]) -> Option<Vec<(u64, u64)>> {
    let field = |offset: u64, size: usize| -> Option<u64> {
        let offset = usize::try_from(offset).ok()?;
        let bytes = image.get(offset..offset + size)?;
        Some(bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    };
    let super_block = 1024;
    let block = 1024 << field(super_block + 0x18, 4)?;
    let (blocks, per_group) = (field(super_block + 0x4, 4)?, field(super_block + 0x20, 4)?);
    let descriptor_size = field(super_block + 0xfe, 2)?.max(32);
    if field(super_block + 0x38, 2)? != 0xef53 || block != 4096 || per_group == 0 {
        return None;
    }
    let mut ranges = vec![(0, block)];
    for group in 0..blocks.div_ceil(per_group) {
        let descriptor = block + group * descriptor_size;
        const BLOCK_UNINIT: u64 = 2;
        if field(descriptor + 0x12, 2)? & BLOCK_UNINIT != 0 {
            continue;
        }
        let bitmap = field(descriptor, 4)? * block;
        for bit in 0..per_group.min(blocks - group * per_group) {
            if field(bitmap + bit / 8, 1)? >> (bit % 8) & 1 == 1 {
                ranges.push(((group * per_group + bit) * block, block));
            }
        }
    }
    Some(ranges)
}
