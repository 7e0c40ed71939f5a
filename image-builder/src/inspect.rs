//! Reads the content of a card image, to compare two images and to test what is in them.

use crate::host::programs::run_program;
use crate::root_fs::file_tree::{FileKind, FileNode, FileTree};
use anyhow::{Context, Result, bail};
use backhand::{FilesystemReader, InnerNode};
use std::fs::File;
use std::io::{BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

const SECTOR_SIZE: u64 = 512;
/// Maximum size in bytes of a file that is read from the root file system.
const MAX_FILE_SIZE: u64 = 1024 * 1024 * 1024;

/// The content of a card image.
#[derive(Debug)]
pub struct CardContent {
    /// The bytes before the first partition, with the partition table and the boot state.
    pub head: Vec<u8>,
    /// Start and length of each partition in bytes.
    pub partitions: Vec<(u64, u64)>,
    /// Files of the boot partition.
    pub boot: FileTree,
    /// Files of slot A's root.
    pub root: FileTree,
}

impl CardContent {
    pub fn read_image(path: &Path) -> Result<Self> {
        let file = File::open(path).with_context(|| path.display().to_string())?;
        let read = || -> Result<Self> {
            let mut head = vec![0; 512];
            file.read_exact_at(&mut head, 0)?;
            let partitions = parse_partitions(&head)?;
            let first_start = partitions.iter().map(|(start, _)| *start).min().unwrap_or(SECTOR_SIZE);
            head.resize(usize::try_from(first_start.min(16 * 1024 * 1024))?, 0);
            file.read_exact_at(&mut head, 0)?;
            let [boot, root, ..] = partitions[..] else { bail!("has fewer than two partitions") };
            Ok(Self { head, boot: read_fat(path, boot.0)?, root: read_squashfs(path, root.0)?, partitions })
        };
        read().with_context(|| path.display().to_string())
    }
}

fn parse_partitions(mbr: &[u8]) -> Result<Vec<(u64, u64)>> {
    if mbr[510..] != [0x55, 0xaa] {
        bail!("is not a card image, because it has no MBR (decompress .img.zst files first: zstd -d)");
    }
    let number = |bytes: &[u8]| bytes.iter().rev().fold(0u64, |n, b| n << 8 | u64::from(*b));
    let entry = |e: &[u8; 16]| (number(&e[8..12]) * SECTOR_SIZE, number(&e[12..16]) * SECTOR_SIZE);
    Ok(mbr[446..510].as_chunks::<16>().0.iter().filter(|e| e[4] != 0).map(entry).collect())
}

/// Copies the partition's files with mcopy, because the output of mtools' list command is hard to parse.
fn read_fat(image: &Path, offset: u64) -> Result<FileTree> {
    let scratch = tempfile::tempdir()?;
    let mut mcopy = Command::new("mcopy");
    mcopy.args(["-s", "-n", "-i", &format!("{}@@{offset}", image.display()), "::/"]).arg(scratch.path());
    run_program(&mut mcopy, "mtools")?;
    let mut tree = FileTree::default();
    crate::root_fs::builder::copy_host_directory(scratch.path(), "", &mut tree)?;
    Ok(tree)
}

fn read_squashfs(image: &Path, offset: u64) -> Result<FileTree> {
    let reader = BufReader::new(File::open(image)?);
    let squashfs = FilesystemReader::from_reader_with_offset(reader, offset).context("slot A's root")?;
    let mut tree = FileTree::default();
    for node in squashfs.files() {
        let path = node.fullpath.to_str().context("a path is not UTF-8")?.trim_start_matches('/');
        if path.is_empty() {
            continue;
        }
        let (header, mode) = (node.header, node.header.permissions & 0o7777);
        let file_node = match &node.inner {
            InnerNode::Dir(_) => FileNode::directory(mode),
            InnerNode::Symlink(link) => {
                FileNode::symlink(link.link.to_str().context("a link's target is not UTF-8")?)
            }
            InnerNode::File(file) => {
                let mut bytes = Vec::new();
                squashfs
                    .file(file)
                    .reader()
                    .take(MAX_FILE_SIZE)
                    .read_to_end(&mut bytes)
                    .with_context(|| path.to_owned())?;
                FileNode::file(bytes, mode)
            }
            _ => bail!("{path}: neither a file, a directory nor a symbolic link"),
        };
        tree.insert(path, file_node.with_owner(header.uid, header.gid))?;
    }
    Ok(tree)
}

/// Describes the differences between two images, with one line for each. Returns an empty list if they are
/// identical.
pub fn describe_differences(a: &Path, b: &Path) -> Result<Vec<String>> {
    if are_identical(a, b)? {
        return Ok(Vec::new());
    }
    let (left, right) = (CardContent::read_image(a)?, CardContent::read_image(b)?);
    let mut lines = Vec::new();
    if let Some(offset) = first_different_byte(&left.head, &right.head) {
        let area = if offset < 512 {
            "the partition table or disk id"
        } else {
            "the area before the first partition"
        };
        lines.push(format!("card: {area} differs from byte {offset}"));
    }
    if left.partitions != right.partitions {
        lines.push(format!(
            "card: partitions (start, length) {:?} and {:?}",
            left.partitions, right.partitions
        ));
    }
    lines.extend(describe_tree_differences("boot", &left.boot, &right.boot));
    lines.extend(describe_tree_differences("root", &left.root, &right.root));
    if lines.is_empty() {
        let offset = first_different_byte_of_files(a, b)?;
        lines.push(format!(
            "the files are the same, but the images differ from byte {offset} on ({}): in a time stamp, or because of a different version of mkfs.vfat or mke2fs",
            describe_position(&left.partitions, offset)
        ));
    }
    Ok(lines)
}

fn describe_position(partitions: &[(u64, u64)], offset: u64) -> String {
    let index = partitions.iter().position(|(start, length)| (*start..start + length).contains(&offset));
    index.map_or("outside of all partitions".to_owned(), |i| format!("partition {}", i + 1))
}

fn describe_tree_differences(name: &str, a: &FileTree, b: &FileTree) -> Vec<String> {
    let mut lines = Vec::new();
    for (path, node) in a.iter() {
        match b.get(path) {
            None => lines.push(format!("{name}: /{path} is only in the first")),
            Some(other) => {
                lines.extend(describe_node_difference(node, other).map(|d| format!("{name}: /{path}: {d}")))
            }
        }
    }
    lines.extend(
        b.iter()
            .filter(|(p, _)| a.get(p).is_none())
            .map(|(p, _)| format!("{name}: /{p} is only in the second")),
    );
    lines
}

fn describe_node_difference(a: &FileNode, b: &FileNode) -> Option<String> {
    match (&a.kind, &b.kind) {
        (FileKind::File(one), FileKind::File(other)) if one != other => {
            let offset = first_different_byte(one, other).unwrap_or(one.len().min(other.len()));
            return Some(format!(
                "contents differ from byte {offset} on ({} and {} bytes)",
                one.len(),
                other.len()
            ));
        }
        (FileKind::Symlink(one), FileKind::Symlink(other)) if one != other => {
            return Some(format!("points to {one} and to {other}"));
        }
        (one, other) if std::mem::discriminant(one) != std::mem::discriminant(other) => {
            return Some("have different types".to_owned());
        }
        _ => {}
    }
    let permissions = |n: &FileNode| format!("{:04o} {}:{}", n.mode, n.uid, n.gid);
    (permissions(a) != permissions(b)).then(|| format!("{} and {}", permissions(a), permissions(b)))
}

fn first_different_byte(a: &[u8], b: &[u8]) -> Option<usize> {
    a.iter().zip(b).position(|(x, y)| x != y).or((a.len() != b.len()).then_some(a.len().min(b.len())))
}

fn are_identical(a: &Path, b: &Path) -> Result<bool> {
    let sum = |path: &Path| -> Result<(String, u64)> {
        Ok(crate::host::hash::hash_reader(File::open(path).with_context(|| path.display().to_string())?)?)
    };
    Ok(sum(a)? == sum(b)?)
}

fn first_different_byte_of_files(a: &Path, b: &Path) -> Result<u64> {
    let (mut a, mut b) = (BufReader::new(File::open(a)?).bytes(), BufReader::new(File::open(b)?).bytes());
    let mut offset = 0;
    loop {
        match (a.next().transpose()?, b.next().transpose()?) {
            (Some(x), Some(y)) if x == y => offset += 1,
            _ => return Ok(offset),
        }
    }
}
