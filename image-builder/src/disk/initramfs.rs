//! Creates the initramfs, a cpio archive ("newc") compressed with zstd: `/init`, kernel modules, and their
//! list.

use crate::root_fs::file_tree::{FileKind, FileNode, FileTree};
use crate::root_fs::kernel_modules::{read_module_file, uncompressed_module_path};
use crate::root_fs::module_selection::ModuleSelection;
use anyhow::{Context, Result};

/// zstd level. Debian's kernels support zstd on all boards.
pub const COMPRESSION_LEVEL: i32 = 19;

/// Creates the archive. `root` must have all modules of the kernel package, not only those that the image
/// keeps.
pub fn build_initramfs(
    root: &FileTree,
    selection: Option<&ModuleSelection<'_>>,
    init: &[u8],
    epoch: u32,
    level: i32,
) -> Result<Vec<u8>> {
    let mut tree = FileTree::default();
    for (path, mode) in [("dev", 0o755), ("etc", 0o755), ("proc", 0o555), ("run", 0o755), ("sys", 0o555)] {
        tree.insert(path, FileNode::directory(mode))?;
    }
    tree.insert("init", FileNode::file(init, 0o755))?;
    let mut list = String::new();
    if let Some(ModuleSelection { modules, initramfs, .. }) = selection {
        for stage in modules.load_stages(initramfs) {
            for file in stage {
                let bytes = read_module_file(root, &modules.module_path(file))?;
                let path = format!("lib/modules/{}/{}", modules.version, uncompressed_module_path(file));
                list += &format!("/{path}\n");
                tree.insert(&path, FileNode::file(bytes, 0o644))?;
            }
            list.push('\n');
        }
    }
    tree.insert("etc/modules", FileNode::file(list.into_bytes(), 0o644))?;
    zstd::encode_all(&*build_cpio(&tree, epoch)?, level).context("compressing the initramfs")
}

fn build_cpio(tree: &FileTree, epoch: u32) -> Result<Vec<u8>> {
    let mut archive = Vec::new();
    for (number, (path, node)) in (1..).zip(tree.iter()) {
        let (kind, bytes): (u32, &[u8]) = match &node.kind {
            FileKind::File(bytes) => (0o100_000, bytes),
            FileKind::Directory => (0o040_000, &[]),
            FileKind::Symlink(target) => (0o120_000, target.as_bytes()),
        };
        let mode = kind | u32::from(node.mode);
        append_cpio_entry(&mut archive, path, bytes, [number, mode, node.uid, node.gid, epoch])?;
    }
    append_cpio_entry(&mut archive, "TRAILER!!!", &[], [0; 5])?;
    Ok(archive)
}

fn append_cpio_entry(
    archive: &mut Vec<u8>,
    path: &str,
    bytes: &[u8],
    [number, mode, uid, gid, time]: [u32; 5],
) -> Result<()> {
    let size = u32::try_from(bytes.len()).context("a file of more than 4 GiB")?;
    let name = u32::try_from(path.len() + 1)?;
    let fields = [number, mode, uid, gid, 1, time, size, 0, 0, 0, 0, name, 0];
    archive.extend(b"070701");
    archive.extend(fields.iter().flat_map(|f| format!("{f:08X}").into_bytes()));
    archive.extend(path.bytes().chain([0]));
    archive.resize(archive.len().next_multiple_of(4), 0);
    archive.extend(bytes);
    archive.resize(archive.len().next_multiple_of(4), 0);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpio_entries_are_aligned_and_followed_by_a_trailer() {
        let mut tree = FileTree::default();
        tree.insert("etc/modules", FileNode::file(*b"abcde", 0o644)).unwrap();
        let archive = build_cpio(&tree, 7).unwrap();
        assert!(archive.len().is_multiple_of(4));
        let text = String::from_utf8_lossy(&archive);
        let headers: Vec<usize> = text.match_indices("070701").map(|(offset, _)| offset).collect();
        assert_eq!(headers.len(), 3);
        assert!(headers.iter().all(|offset| offset % 4 == 0));
        assert_eq!(&archive[headers[1] + 14..headers[1] + 22], b"000081A4");
        assert!(text.contains("etc/modules\0") && text.contains("TRAILER!!!\0"));
    }
}
