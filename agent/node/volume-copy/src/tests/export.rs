//! GNU tar unpacks the archives.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

use rustix::fs::XattrFlags;

use super::*;

impl Fixture {
    fn export_to(&self, output: &mut dyn Write) -> Result<Vec<PathBuf>, CopyError> {
        let mut damaged = Vec::new();
        export_copy(&self.store, &self.store.try_lock()?, output, &mut |path| damaged.push(path.to_owned()))?;
        damaged.sort();
        Ok(damaged)
    }

    /// Returns the unpacked directory and the damaged paths.
    pub(super) fn export(&self) -> (PathBuf, Vec<PathBuf>) {
        let (stored_files, target) = (describe_tree(self.store.path()), self.path("unpacked"));
        let damaged = self.export_to(&mut File::create(self.path("tar")).unwrap()).unwrap();
        assert_same_tree(&stored_files, self.store.path());
        sys::remove_tree(&target).and_then(|()| fs::create_dir(&target)).unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--xattrs", "--xattrs-include=*", "--warning=no-timestamp", "-xpf"]).arg(self.path("tar"));
        let output = tar.arg("-C").arg(&target).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
        (target, damaged)
    }

    fn object_of(&self, name: &str) -> PathBuf {
        self.store.object_path(fs::symlink_metadata(self.source.join(name)).unwrap().ino())
    }
}

#[test]
fn archive_keeps_names_links_holes_and_attributes() {
    let fixture = Fixture::new();
    let directory = fixture.source.join("é".repeat(100)).join(OsStr::from_bytes(b"a\n\xff"));
    fs::create_dir_all(directory.join("empty")).unwrap();
    let (file, sparse) = (directory.join("file"), directory.join("sparse"));
    fs::write(&file, random_bytes(20_000, 1)).unwrap();
    fs::write(fixture.source.join(OsStr::from_bytes(b"\xfe")), "").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o4750)).unwrap();
    // Only root can change the owner, and the test also runs without root.
    let _ = std::os::unix::fs::chown(&directory, Some(3_000_000_000), Some(7));
    let has_xattr = rustix::fs::setxattr(&file, &b"user.a=%3D\xff"[..], b"\0\n", XattrFlags::empty()).is_ok();
    File::open(&file).unwrap().set_modified(std::time::UNIX_EPOCH - Duration::from_millis(1250)).unwrap();
    fs::hard_link(&file, directory.join("link")).unwrap();
    std::os::unix::fs::symlink(format!("a//{}/", "b".repeat(200)), directory.join("symlink")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, directory.join("fifo"), rustix::fs::Mode::RUSR).unwrap();
    let sparse_file = File::create(&sparse).unwrap();
    (1..80).for_each(|index| sparse_file.write_all_at(b"data", index * 50_001).unwrap());
    sparse_file.set_len(20 << 20).unwrap();
    File::create(fixture.source.join("hole")).unwrap().set_len(100).unwrap();
    File::create(fixture.source.join("tail")).unwrap().write_all_at(b"end", 100_000).unwrap();
    fixture.copy();
    let (unpacked, damaged) = fixture.export();
    assert!(damaged.is_empty(), "{damaged:?}");
    assert_same_tree(&describe_tree(&fixture.source), &unpacked);
    let unpacked = unpacked.join(directory.strip_prefix(&fixture.source).unwrap());
    let metadata = |name: &str| fs::metadata(unpacked.join(name)).unwrap();
    assert_eq!(metadata("link").ino(), metadata("file").ino());
    assert!(metadata("sparse").blocks() < 2000 && fs::metadata(fixture.path("tar")).unwrap().len() < 1 << 20);
    let xattr = rustix::fs::getxattr(unpacked.join("file"), &b"user.a=%3D\xff"[..], &mut [0u8; 8][..]);
    assert_eq!(xattr.ok(), has_xattr.then_some(2));
}

#[test]
fn damaged_files_are_named_and_all_others_are_exported() {
    let fixture = Fixture::new();
    fs::create_dir_all(fixture.source.join("lost/below")).unwrap();
    for name in ["flipped", "missing", "bad-sector", "lost+found", "lost/below/file"] {
        fs::write(fixture.source.join(name), name).unwrap();
    }
    fs::hard_link(fixture.source.join("flipped"), fixture.source.join("link")).unwrap();
    fixture.copy();
    fs::write(fixture.object_of("flipped"), "Flipped").unwrap();
    fs::write(fixture.object_of("bad-sector"), [crate::block::BAD_SECTOR_BYTE; 10]).unwrap();
    ["missing", "lost"].into_iter().for_each(|name| fs::remove_file(fixture.object_of(name)).unwrap());
    let (unpacked, damaged) = fixture.export();
    assert_eq!(damaged, ["bad-sector", "flipped", "link", "lost", "missing"].map(PathBuf::from));
    let files = describe_tree(&unpacked).into_iter().filter(|(_, (_, content))| !content.is_empty());
    let id = fs::metadata(fixture.source.join("lost/below")).unwrap().ino();
    let expected = ["lost+found".to_owned(), format!("lost+found.1/#{id}/file")].map(PathBuf::from);
    assert_eq!(files.map(|(path, _)| path).collect::<Vec<_>>(), expected);
}

#[test]
fn journal_that_was_not_applied_is_part_of_the_export() {
    let fixture = Fixture::new();
    let write = |name: &str, bytes: Vec<u8>| fs::write(fixture.source.join(name), bytes).unwrap();
    ["first", "shrinks", "grows"].into_iter().for_each(|name| write(name, random_bytes(30_000, 1)));
    fixture.copy();
    write("shrinks", random_bytes(10_000, 1));
    write("grows", [vec![0; 9000], random_bytes(20_000, 2), vec![0; 50_000], vec![1]].concat());
    write("first", b"new".to_vec());
    write("added", b"added".to_vec());
    // The commit stops at this object, which can be read as an empty object but cannot be written.
    let object = fixture.object_of("first");
    fs::rename(&object, fixture.path("object")).unwrap();
    std::os::unix::fs::symlink("missing/object", &object).unwrap();
    assert!(fixture.copy_at_most(usize::MAX).is_err() && fixture.store.path().join("journal").exists());
    fs::rename(fixture.path("object"), &object).unwrap();
    let (unpacked, damaged) = fixture.export();
    assert!(damaged.is_empty(), "{damaged:?}");
    assert_same_tree(&describe_tree(&fixture.source), &unpacked);
}

/// Calls a function at the first write.
struct InterruptedOutput<F>(Option<F>);

impl<F: FnOnce()> Write for InterruptedOutput<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.take().into_iter().for_each(|interrupt| interrupt());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn export_refuses_transfers_and_notices_other_changes() {
    let fixture = Fixture::new();
    fs::write(fixture.source.join("file"), "old").unwrap();
    fixture.copy();
    fs::write(fixture.source.join("file"), "new").unwrap();
    let transfer = || assert!(fixture.copy_at_most(usize::MAX).unwrap_err().to_string().contains("exported"));
    assert!(fixture.export_to(&mut InterruptedOutput(Some(transfer))).unwrap().is_empty());
    fixture.copy();
    let delete = || fixture.store.delete().unwrap();
    assert!(matches!(fixture.export_to(&mut InterruptedOutput(Some(delete))), Err(CopyError::Changed(_))));
}
