//! Creates the FAT32 file system of the boot partition with mkfs.vfat and mtools.

use crate::host::programs::run_program;
use crate::root_fs::file_tree::{FileKind, FileTree};
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use std::fs::{self, File, FileTimes};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

/// Writes a file system of `size` bytes with the files of `tree`.
pub fn write_fat(tree: &FileTree, label: &str, size: u64, id: u32, epoch: u32, path: &Path) -> Result<()> {
    let mut mkfs = Command::new("mkfs.vfat");
    mkfs.env("PATH", crate::host::programs::search_path()).env("SOURCE_DATE_EPOCH", epoch.to_string());
    mkfs.args(["--invariant", "-F", "32", "-S", "512", "-n", label, "-i", &format!("{id:08x}"), "-C"]);
    mkfs.arg(path).arg((size / 1024).to_string());
    run_program(&mut mkfs, "dosfstools")?;
    let mut names = BTreeSet::new();
    if let Some((duplicate, _)) = tree.iter().find(|(file_path, _)| !names.insert(file_path.to_lowercase())) {
        bail!("{duplicate}: exists twice on the boot partition, which is not case-sensitive");
    }
    let scratch = tempfile::tempdir()?;
    let time = UNIX_EPOCH + Duration::from_secs(epoch.into());
    write_staging_files(tree, scratch.path(), time)?;
    // mtools copies a directory in the order in which the build machine lists it. Therefore the files are
    // copied one by one, in a fixed order.
    for (file_path, node) in tree.iter() {
        let target = format!("::/{file_path}");
        let mut command = match &node.kind {
            FileKind::Directory => Command::new("mmd"),
            FileKind::File(_) => Command::new("mcopy"),
            FileKind::Symlink(_) => bail!("{file_path}: FAT does not support symbolic links"),
        };
        command.env("SOURCE_DATE_EPOCH", epoch.to_string()).arg("-i").arg(path);
        if let FileKind::File(_) = node.kind {
            command.arg("-m").arg(scratch.path().join(file_path));
        }
        run_program(command.arg(target), "mtools").with_context(|| file_path.to_owned())?;
    }
    Ok(())
}

fn write_staging_files(tree: &FileTree, directory: &Path, time: std::time::SystemTime) -> Result<()> {
    for (path, node) in tree.iter() {
        let target = directory.join(path);
        if let FileKind::File(bytes) = &node.kind {
            fs::write(&target, bytes)?;
            File::options().write(true).open(&target)?.set_times(FileTimes::new().set_modified(time))?;
        } else {
            fs::create_dir_all(&target)?;
        }
    }
    Ok(())
}

/// Returns the parts of a FAT32 image that are in use, as offset and length in bytes: the area before the
/// first cluster, and each allocated cluster.
pub fn used_fat_ranges(image: &[u8]) -> Result<Vec<(u64, u64)>> {
    let field = |offset: usize, size: usize| -> Option<u64> {
        let bytes = image.get(offset..offset + size)?;
        Some(bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte)))
    };
    let read = || -> Option<(u64, u64, u64, u64)> {
        let sector = field(11, 2)?;
        let cluster = field(13, 1)? * sector;
        let table = field(14, 2)? * sector;
        let data = table + field(16, 1)? * field(36, 4)? * sector;
        (sector >= 512 && cluster > 0).then_some((
            cluster,
            table,
            data,
            (image.len() as u64).checked_sub(data)? / cluster,
        ))
    };
    let (cluster, table, data, count) = read().context("not a FAT32 file system")?;
    let mut ranges = vec![(0, data)];
    for number in 0..count {
        let offset = usize::try_from(table + (number + 2) * 4)?;
        if field(offset, 4).context("the file allocation table is incomplete")? & 0x0fff_ffff != 0 {
            ranges.push((data + number * cluster, cluster));
        }
    }
    Ok(ranges)
}
