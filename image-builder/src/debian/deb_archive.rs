//! Unpacks the files of a `.deb` package, an ar archive with a `data.tar.*`. Maintainer scripts are not run;
//! `root_fs` does their work.
//!
//! The format is stable and packages are verified before they are read, so the crate `ar` is not needed.

use crate::root_fs::file_tree::{FileKind, FileNode, FileTree};
use crate::schema::validate_relative_path;
use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeSet;
use std::io::Read;
use tar::EntryType;

/// Maximum size of an unpacked package in bytes. The largest one, a kernel with all its modules, is smaller.
const MAX_UNPACKED_SIZE: u64 = 2 * 1024 * 1024 * 1024;
const MAX_FILES: usize = 200_000;

/// Adds the files of a package to `tree`.
pub fn unpack_deb(deb: &[u8], tree: &mut FileTree) -> Result<()> {
    let (name, data) = find_member(deb, "data.tar")?;
    let mut archive = tar::Archive::new(SizeLimitedReader {
        reader: decompress_by_file_extension(name, data)?,
        remaining: MAX_UNPACKED_SIZE,
    });
    let mut paths = BTreeSet::new();
    for (count, entry) in archive.entries()?.enumerate() {
        if count > MAX_FILES {
            bail!("more than {MAX_FILES} files");
        }
        let entry = entry?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        insert_tar_entry(entry, tree, &mut paths).with_context(|| format!("file {name:?}"))?;
    }
    Ok(())
}

/// Returns the file `control` of a package, which has the fields of its entry in a package index.
pub fn read_control_file(deb: &[u8]) -> Result<String> {
    let (name, data) = find_member(deb, "control.tar")?;
    let reader = decompress_by_file_extension(name, data)?;
    let mut archive = tar::Archive::new(SizeLimitedReader { reader, remaining: MAX_UNPACKED_SIZE });
    for entry in archive.entries()? {
        let entry = entry?;
        if matches!(&*entry.path_bytes(), b"./control" | b"control") {
            return Ok(std::io::read_to_string(entry)?);
        }
    }
    bail!("is not a .deb package: it has no control file")
}

fn insert_tar_entry<R: Read>(
    mut entry: tar::Entry<'_, R>,
    tree: &mut FileTree,
    paths: &mut BTreeSet<String>,
) -> Result<()> {
    let raw = entry.path_bytes().into_owned();
    let text = std::str::from_utf8(&raw).context("its path is not UTF-8")?;
    let path = text.strip_prefix("./").unwrap_or(text).trim_end_matches('/');
    if path.is_empty() || path == "." {
        return Ok(());
    }
    let path = validate_relative_path(path)?;
    let header = entry.header();
    let mode = u16::try_from(header.mode()? & 0o7777)?;
    let (uid, gid) = (u32::try_from(header.uid()?)?, u32::try_from(header.gid()?)?);
    let link_target = || -> Result<String> {
        let target = entry.link_name_bytes().context("the link has no target")?;
        Ok(std::str::from_utf8(&target).context("its target is not UTF-8")?.to_owned())
    };
    let node = match header.entry_type() {
        EntryType::Directory => return Ok(tree.insert(path, FileNode::directory(mode).with_owner(uid, gid))?),
        EntryType::Symlink => FileNode::symlink(link_target()?).with_owner(uid, gid),
        EntryType::Link => {
            let target = link_target()?;
            let target = validate_relative_path(target.strip_prefix("./").unwrap_or(&target))?;
            tree.hard_link(path, target)?
        }
        EntryType::Regular => {
            let size = entry.size();
            let mut bytes = Vec::new();
            entry.read_to_end(&mut bytes)?;
            ensure!(bytes.len() as u64 == size, "the archive is cut off");
            FileNode::file(bytes, mode).with_owner(uid, gid)
        }
        other => bail!("unsupported entry type {other:?}"),
    };
    ensure!(paths.insert(path.to_owned()), "the package has it twice");
    // Two packages with the same file are an error, as for dpkg, because one of them would lose its file.
    if tree.get(path).is_some_and(|old| old.kind != FileKind::Directory && old.kind != node.kind) {
        bail!("another package has it with different content");
    }
    Ok(tree.insert(path, node)?)
}

/// Returns an error at its limit. `Read::take` would end instead, which looks like a complete file.
struct SizeLimitedReader<R> {
    reader: R,
    remaining: u64,
}

impl<R: Read> Read for SizeLimitedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.remaining = self.remaining.checked_sub(count as u64).ok_or_else(|| {
            std::io::Error::other(format!(
                "unpacks to more than {}",
                indicatif::HumanBytes(MAX_UNPACKED_SIZE)
            ))
        })?;
        Ok(count)
    }
}

/// Returns the name and content of the member whose name begins with `prefix`.
fn find_member<'a>(deb: &'a [u8], prefix: &str) -> Result<(&'a str, &'a [u8])> {
    let mut rest =
        deb.strip_prefix(b"!<arch>\n").context("is not a .deb package: it is not an ar archive")?;
    while rest.len() >= 60 {
        let (header, body) = rest.split_at(60);
        let name = std::str::from_utf8(&header[..16])?.trim_end().trim_end_matches('/');
        let size: usize =
            std::str::from_utf8(&header[48..58])?.trim_end().parse().context("size of an ar member")?;
        let member = body.get(..size).context("the archive is cut off")?;
        if name.starts_with(prefix) {
            return Ok((name, member));
        }
        rest = body.get(size.next_multiple_of(2)..).unwrap_or_default();
    }
    bail!("is not a .deb package: it has no {prefix}")
}

/// Returns a reader that decompresses the bytes. The ending of `name` determines the format.
pub fn decompress_by_file_extension<'a>(name: &str, bytes: &'a [u8]) -> Result<Box<dyn Read + 'a>> {
    Ok(match name.rsplit('.').next() {
        Some("xz") => Box::new(liblzma::read::XzDecoder::new(bytes)),
        Some("zst") => Box::new(zstd::stream::read::Decoder::with_buffer(bytes)?),
        Some("gz") => Box::new(flate2::read::GzDecoder::new(bytes)),
        Some("tar" | "ko") => Box::new(bytes),
        _ => bail!("{name}: neither .xz, .zst nor .gz"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::debian::test_packages::{TestDebFile, build_test_deb};

    #[test]
    fn all_compression_formats_are_unpacked() {
        let files = [
            TestDebFile::Directory("usr"),
            TestDebFile::File("usr/a", b"hello"),
            TestDebFile::Symlink("usr/b", "a"),
        ];
        let mut trees = Vec::new();
        for compression in ["xz", "zst", "gz"] {
            let mut tree = FileTree::default();
            unpack_deb(&build_test_deb(&files, compression), &mut tree).unwrap();
            trees.push(tree);
        }
        assert_eq!(trees[0], trees[1]);
        assert_eq!(trees[1], trees[2]);
        assert_eq!(trees[0].read_file("usr/b"), Some(&b"hello"[..]));
    }

    #[test]
    fn invalid_packages_are_refused() {
        let mut tree = FileTree::default();
        for bytes in [&b""[..], b"!<arch>\n", b"PK\x03\x04", &[0; 100]] {
            assert!(unpack_deb(bytes, &mut tree).is_err());
        }
        let deb = build_test_deb(&[TestDebFile::File("usr/a", b"hello")], "xz");
        for end in (8..deb.len() - 1).step_by(7) {
            assert!(unpack_deb(&deb[..end], &mut FileTree::default()).is_err(), "cut at {end}");
        }
        assert!(
            unpack_deb(&build_test_deb(&[TestDebFile::HardLink("a", "../../etc/passwd")], "gz"), &mut tree)
                .is_err()
        );
    }

    fn unpack_error(files: &[TestDebFile<'_>]) -> String {
        format!("{:#}", unpack_deb(&build_test_deb(files, "gz"), &mut FileTree::default()).unwrap_err())
    }

    #[test]
    fn errors_name_the_file_and_the_cause() {
        let files = [TestDebFile::File("usr/a", b"1"), TestDebFile::File("usr/a", b"2")];
        assert!(
            unpack_error(&files).contains("usr/a") && unpack_error(&files).contains("twice"),
            "{}",
            unpack_error(&files)
        );
        let error = unpack_error(&[TestDebFile::RawPath(b"./usr/\xff\xfe", b"x")]);
        assert!(error.contains("UTF-8") && error.contains("usr/"), "{error}");
        for path in [&b"./usr/../../etc/passwd"[..], b"/etc/passwd", b"./a//b", b"./a/\x07b"] {
            let error = unpack_error(&[TestDebFile::RawPath(path, b"x")]);
            assert!(error.contains("not a plain path"), "{error}");
        }
        let error = unpack_error(&[TestDebFile::HardLink("usr/b", "usr/a")]);
        assert!(error.contains("usr/b") && error.contains("usr/a"), "{error}");
        let error = unpack_error(&[
            TestDebFile::Symlink("a", "b"),
            TestDebFile::Symlink("b", "a"),
            TestDebFile::File("a/x", b""),
        ]);
        assert!(error.contains("too many symbolic links"), "{error}");
    }

    /// Files below a link to the outside are created inside of the tree, as for a program whose root is the
    /// tree.
    #[test]
    fn symlinks_cannot_leave_the_tree() {
        let mut tree = FileTree::default();
        let files = [
            TestDebFile::Symlink("x", "../../../../outside"),
            TestDebFile::Symlink("y", "/outside"),
            TestDebFile::File("x/a", b"1"),
        ];
        unpack_deb(&build_test_deb(&files, "gz"), &mut tree).unwrap();
        assert_eq!(tree.read_file("outside/a"), Some(&b"1"[..]));
        assert_eq!(tree.read_file("y/a"), Some(&b"1"[..]));
    }

    #[test]
    fn conflicting_file_of_another_package_is_refused() {
        let mut tree = FileTree::default();
        unpack_deb(&build_test_deb(&[TestDebFile::File("usr/bin/sh", b"honest")], "gz"), &mut tree).unwrap();
        // An identical file or an existing directory is not a conflict.
        unpack_deb(
            &build_test_deb(
                &[TestDebFile::Directory("usr"), TestDebFile::File("usr/bin/sh", b"honest")],
                "gz",
            ),
            &mut tree,
        )
        .unwrap();
        for files in [
            &[TestDebFile::File("usr/bin/sh", b"other")][..],
            &[TestDebFile::Symlink("s", "usr/bin"), TestDebFile::File("s/sh", b"other")],
            &[TestDebFile::Symlink("usr/bin/sh", "bash")],
        ] {
            let error = format!("{:#}", unpack_deb(&build_test_deb(files, "gz"), &mut tree).unwrap_err());
            assert!(error.contains("sh") && error.contains("another package"), "{error}");
        }
        assert_eq!(tree.read_file("usr/bin/sh"), Some(&b"honest"[..]));
    }

    #[test]
    fn size_limit_and_truncated_files_are_errors() {
        let mut reader = SizeLimitedReader { reader: &b"12345678"[..], remaining: 4 };
        let error = std::io::copy(&mut reader, &mut std::io::sink()).unwrap_err().to_string();
        assert!(error.contains("2.00 GiB"), "{error}");
        // The header has a larger size than the archive.
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(1 << 40);
        header.set_path("usr/big").unwrap();
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_cksum();
        tar.append(&header, &b"short"[..]).unwrap();
        let deb = crate::debian::test_packages::build_test_deb_from_tar(&tar.into_inner().unwrap(), "gz");
        let error = format!("{:#}", unpack_deb(&deb, &mut FileTree::default()).unwrap_err());
        assert!(error.contains("usr/big"), "{error}");
    }
}
