//! The `unpack` helper process. It unpacks one image layer and is confined to the layer's directory with
//! `chroot`, so no path in the archive can lead out of it.
//!
//! The crate `tar` only reads the archive, because its own unpacking knows no whiteouts.
//!
//! The layer is unpacked while the agent downloads it. If an entry cannot be created exactly as the archive specifies
//! it, the whole layer fails. The agent only moves the directory to its final name after the layer's digest is
//! verified and everything is synced to disk.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use ring::digest::{Context, SHA256};
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, Timespec, Timestamps, XattrFlags};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, Signal};
use serde::{Deserialize, Serialize};
use sys::{BATCH_BYTES, WriteBack};
use tar::{Entry, EntryType, Header};

use crate::image::layers::blob_reader::BlobReader;
use crate::image::layers::decompress::{self, ByteLimitReader, TarHeaderLimitReader};
use crate::image::layers::read_ahead::ReadAhead;
use crate::image::manifest;

/// Maximum number of directories in the path of an entry.
const MAX_PATH_DEPTH: usize = 256;
/// Maximum number of symbolic links that are followed in one path. The kernel has the same limit.
const MAX_SYMLINKS: usize = 40;
/// Maximum memory of the helper in bytes. Most of it is needed for the decompression window. A layer that
/// needs more is refused, to protect small nodes.
const MAX_MEMORY_BYTES: u64 = 512 << 20;

/// Size of the buffer through which file contents are copied.
const COPY_BUFFER_BYTES: usize = 256 << 10;

/// What the `unpack` helper has to do. The helper reads this as a line of JSON from standard input. The progress of the
/// blob's download follows ([`crate::image::layers::blob_reader::send_progress`]).
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct UnpackJob {
    /// The compressed layer, which may still be downloaded.
    pub(crate) blob: PathBuf,
    /// An empty directory to unpack into.
    pub(crate) target: PathBuf,
    /// Directories of the layers below this one, topmost first.
    pub(crate) lowers: Vec<PathBuf>,
    /// Maximum size of the unpacked layer.
    pub(crate) max_bytes: u64,
    /// Maximum number of files and directories.
    pub(crate) max_entries: u64,
}

/// The result of the `unpack` helper. The helper writes this as JSON to standard output.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum UnpackResult {
    /// The layer is unpacked, but not synced to disk.
    Done {
        /// SHA-256 digest of the uncompressed archive.
        diff_id: String,
        /// Total size of the files in bytes.
        size: u64,
    },
    Failed(String),
}

/// Entry point of the helper. Returns its exit code.
pub(crate) fn run_unpack_helper() -> i32 {
    // The helper inherits the agent's protection from the OOM killer. An interrupted pull is repeated, so others
    // must not be killed instead. If this fails, the helper only keeps the protection.
    let _ = fs::write("/proc/self/oom_score_adj", "0");
    // If the agent is killed, the next one deletes the layer's directory, in which no files may appear then. Without the
    // signal, the helper ends when it needs more data.
    let _ = rustix::process::set_parent_process_death_signal(Some(Signal::KILL));
    let outcome = match read_job_from_stdin().and_then(unpack_in_chroot) {
        Ok(result) => result,
        Err(e) => UnpackResult::Failed(e.to_string()),
    };
    let text = serde_json::to_vec(&outcome).unwrap_or_default();
    match io::stdout().write_all(&text) {
        Ok(()) => 0,
        Err(_) => 1,
    }
}

fn read_job_from_stdin() -> io::Result<UnpackJob> {
    let mut line = String::new();
    io::stdin().read_line(&mut line)?;
    serde_json::from_str(&line).map_err(io::Error::other)
}

fn unpack_in_chroot(job: UnpackJob) -> io::Result<UnpackResult> {
    let limit = Rlimit { current: Some(MAX_MEMORY_BYTES), maximum: Some(MAX_MEMORY_BYTES) };
    rustix::process::setrlimit(Resource::Data, limit)?;
    let blob = File::open(&job.blob)?;
    let lower_dirs = job.lowers.iter().map(|path| open_dir(path)).collect::<io::Result<Vec<_>>>()?;
    rustix::process::chroot(&job.target)?;
    std::env::set_current_dir("/")?;
    rustix::process::umask(Mode::empty());
    let archive = ReadAhead::start(move || {
        let content = decompress::open_decompressed(BlobReader::open(blob, io::stdin().lock())?)?;
        Ok(ByteLimitReader::new(content, job.max_bytes))
    })?;
    let layer = LayerUnpacker {
        lower_dirs,
        last_parent: None,
        dir_mtimes: Vec::new(),
        total_size: 0,
        bytes_left: job.max_bytes,
        copy_buffer: vec![0; COPY_BUFFER_BYTES],
        write_back: WriteBack::default(),
    };
    let (diff_id, size) = layer.unpack_archive(archive, job.max_entries)?;
    Ok(UnpackResult::Done { diff_id, size })
}

fn open_dir(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

struct HashingReader<R> {
    inner: R,
    hasher: Context,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.hasher.update(&buf[..n]);
        Ok(n)
    }
}

/// Unpacks a layer into `/`, which is the layer's directory after `chroot`.
struct LayerUnpacker {
    lower_dirs: Vec<OwnedFd>,
    /// The parent directory of the previous entry, as in the archive and without symbolic links. Most entries have the
    /// same parent as the previous one, and an entry that replaces this directory has another one.
    last_parent: Option<(PathBuf, PathBuf)>,
    /// Directories with their modification times, which are set last, because creating entries changes them.
    dir_mtimes: Vec<(PathBuf, u64)>,
    total_size: u64,
    /// How many bytes may still be written. Sparse files can be larger than their data in the archive.
    bytes_left: u64,
    copy_buffer: Vec<u8>,
    write_back: WriteBack,
}

impl LayerUnpacker {
    fn unpack_archive(mut self, stream: impl Read, max_entries: u64) -> io::Result<(String, u64)> {
        let (stream, header_limit) = TarHeaderLimitReader::new(stream);
        let mut archive = tar::Archive::new(HashingReader { inner: stream, hasher: Context::new(&SHA256) });
        let mut entry_count = 0;
        let mut entries = archive.entries()?;
        loop {
            header_limit.expect_headers();
            let Some(entry) = entries.next() else { break };
            header_limit.expect_content();
            let mut entry = entry?;
            entry_count += 1;
            if entry_count > max_entries {
                return Err(io::Error::other(format!("more than {max_entries} entries")));
            }
            let entry_name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            self.unpack_entry(&mut entry)
                .map_err(|e| io::Error::new(e.kind(), format!("{entry_name:?}: {e}")))?;
            // Skips data that was not unpacked. A sparse file is already read to its end, and could otherwise
            // supply any number of zeros.
            if entry.header().entry_type() != EntryType::GNUSparse {
                io::copy(&mut entry, &mut io::sink())?;
            }
        }
        header_limit.expect_content();
        for (path, mtime) in self.dir_mtimes.iter().rev() {
            // A later entry may have replaced or removed the directory.
            if fs::symlink_metadata(path).is_ok_and(|m| m.is_dir()) {
                set_mtime(path, *mtime)?;
            }
        }
        // Data after the end of the archive is part of the layer's digest.
        let mut remaining_data = archive.into_inner();
        io::copy(&mut remaining_data, &mut io::sink())?;
        Ok((manifest::format_sha256_digest(&remaining_data.hasher.finish()), self.total_size))
    }

    fn unpack_entry(&mut self, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
        let kind = detect_entry_type(entry);
        let path = normalize_entry_path(&entry.path()?)?;
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            // The root directory keeps its mode and owner, because an archive of a temporary directory could
            // make it accessible to root only.
            return match kind {
                EntryType::Directory => Ok(()),
                _ => Err(io::Error::other("the root must be a directory")),
            };
        };
        let path = self.prepare_parent(parent)?.join(name);
        if name.as_bytes().starts_with(b".wh.") {
            return apply_whiteout(&path);
        }
        match kind {
            EntryType::Directory => create_layer_dir(&path)?,
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                self.write_file(create_layer_file(&path)?, entry)?;
            }
            EntryType::Link => {
                let target = normalize_entry_path(
                    &entry.link_name()?.ok_or_else(|| io::Error::other("a hard link without a target"))?,
                )?;
                let target = match (target.parent(), target.file_name()) {
                    (Some(parent), Some(name)) => resolve_symlinks(parent)?.join(name),
                    _ => return Err(io::Error::other("a hard link to the root")),
                };
                if target == path {
                    return Ok(());
                }
                remove_earlier_entry(&path)?;
                // The link shares owner and mode with its target, so nothing is left to set.
                return fs::hard_link(&target, &path);
            }
            EntryType::Symlink => {
                let target =
                    entry.link_name()?.ok_or_else(|| io::Error::other("a symbolic link without a target"))?;
                remove_earlier_entry(&path)?;
                std::os::unix::fs::symlink(&target, &path)?;
            }
            EntryType::Char | EntryType::Block | EntryType::Fifo => create_special_file(&path, kind, entry)?,
            EntryType::XGlobalHeader => return Ok(()),
            other => {
                return Err(io::Error::other(format!(
                    "entry type {} is not supported",
                    char::from(other.as_byte())
                )));
            }
        }
        set_metadata(&path, kind, entry)?;
        if kind == EntryType::Directory {
            self.dir_mtimes.push((path, read_mtime(entry.header())?));
        }
        Ok(())
    }

    /// Returns the directory of an entry without symbolic links, and creates it if it is missing.
    fn prepare_parent(&mut self, parent: &Path) -> io::Result<PathBuf> {
        if let Some((path, resolved_path)) = &self.last_parent
            && path == parent
        {
            return Ok(resolved_path.clone());
        }
        // The parent can be a symbolic link to a directory that only exists in a lower layer.
        let resolved_path = resolve_symlinks(parent)?;
        self.create_missing_parents(&resolved_path)?;
        self.last_parent = Some((parent.to_owned(), resolved_path.clone()));
        Ok(resolved_path)
    }

    fn write_file(&mut self, mut file: File, content: &mut impl Read) -> io::Result<()> {
        let mut new_bytes = 0;
        loop {
            let n = content.read(&mut self.copy_buffer)?;
            if n == 0 {
                self.write_back.add_file(file, new_bytes);
                return Ok(());
            }
            self.bytes_left = self
                .bytes_left
                .checked_sub(n as u64)
                .ok_or_else(|| io::Error::other("unpacks to more bytes than are allowed"))?;
            file.write_all(&self.copy_buffer[..n])?;
            self.total_size += n as u64;
            new_bytes += n as u64;
            if new_bytes >= BATCH_BYTES {
                self.write_back.add_file(file.try_clone()?, new_bytes);
                new_bytes = 0;
            }
        }
    }

    /// Creates parent directories that are not in the archive. Mode and owner are the same as in the layers
    /// below, or 0755 and root.
    fn create_missing_parents(&self, path: &Path) -> io::Result<()> {
        // `metadata` follows links, which cannot lead out of the layer because of `chroot`.
        if fs::metadata(path).is_ok_and(|m| m.is_dir()) {
            return Ok(());
        }
        if let Some(parent) = path.parent() {
            self.create_missing_parents(parent)?;
        }
        let was_whiteout = is_whiteout(path);
        if was_whiteout {
            fs::remove_file(path)?;
        }
        fs::create_dir(path)?;
        let (mode, uid, gid) = match self.find_lower_dir_attributes(path) {
            Some(attributes) if !was_whiteout => attributes,
            _ => (0o755, 0, 0),
        };
        std::os::unix::fs::lchown(path, Some(uid), Some(gid))?;
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        if was_whiteout { set_opaque_xattr(path) } else { Ok(()) }
    }

    fn find_lower_dir_attributes(&self, path: &Path) -> Option<(u32, u32, u32)> {
        let relative = path.strip_prefix("/").ok()?;
        for lower in &self.lower_dirs {
            let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
            let Ok(dir_fd) = rustix::fs::openat2(lower, relative, flags, Mode::empty(), resolve) else {
                continue;
            };
            let meta = File::from(dir_fd).metadata().ok()?;
            return meta.is_dir().then(|| (meta.mode() & 0o7777, meta.uid(), meta.gid()));
        }
        None
    }
}

/// Returns the absolute path of an entry in the layer, without `.` and `..`. Fails if it leads out of the
/// layer.
fn normalize_entry_path(path: &Path) -> io::Result<PathBuf> {
    let mut normalized_path = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => normalized_path.push(name),
            Component::RootDir | Component::CurDir => {}
            // In an absolute path, `..` at the root is the root itself.
            Component::ParentDir if normalized_path.pop() || path.is_absolute() => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(io::Error::other("leads out of the layer"));
            }
        }
    }
    ensure_path_depth(&normalized_path)?;
    Ok(normalized_path)
}

fn ensure_path_depth(path: &Path) -> io::Result<()> {
    // `components` also returns the root, which does not count.
    if path.components().count() > MAX_PATH_DEPTH + 1 {
        return Err(io::Error::other(format!("deeper than {MAX_PATH_DEPTH} directories")));
    }
    Ok(())
}

/// Resolves the symbolic links in the path of a directory. Unlike `fs::canonicalize`, it accepts directories
/// that do not exist yet. Because of `chroot`, no link leads out of the layer.
fn resolve_symlinks(path: &Path) -> io::Result<PathBuf> {
    let mut resolved_path = PathBuf::from("/");
    // A stack: the last element is the next component.
    let mut remaining_parts: Vec<OsString> = path.iter().rev().map(OsString::from).collect();
    let mut link_count = 0;
    while let Some(name) = remaining_parts.pop() {
        if name == ".." {
            resolved_path.pop();
            continue;
        }
        // If the name is `/`, because a link has an absolute target, the path starts again at the root.
        let next_path = resolved_path.join(&name);
        match fs::read_link(&next_path) {
            Ok(target) => {
                link_count += 1;
                if link_count > MAX_SYMLINKS {
                    return Err(io::Error::other("too many levels of symbolic links"));
                }
                remaining_parts.extend(target.components().rev().map(|part| part.as_os_str().to_owned()));
            }
            // Not a link, or it does not exist yet.
            Err(_) if name == "." => {}
            Err(_) => resolved_path = next_path,
        }
    }
    ensure_path_depth(&resolved_path)?;
    Ok(resolved_path)
}

/// Returns the type of an entry. The oldest tar format marks directories only by a slash at the end of the
/// name.
fn detect_entry_type(entry: &Entry<'_, impl Read>) -> EntryType {
    let header = entry.header();
    if header.as_old().linkflag[0] == 0 && entry.path_bytes().ends_with(b"/") {
        return EntryType::Directory;
    }
    header.entry_type()
}

/// Converts a whiteout of the OCI image format to overlayfs. The file `.wh.NAME` hides `NAME` in the layers
/// below, `.wh..wh..opq` hides everything in its directory.
fn apply_whiteout(path: &Path) -> io::Result<()> {
    let (Some(parent), Some(name)) = (path.parent(), path.file_name().map(OsStrExt::as_bytes)) else {
        return Err(io::Error::other("a whiteout without a name"));
    };
    if name == b".wh..wh..opq" {
        return set_opaque_xattr(parent);
    }
    let hidden_name = &name[b".wh.".len()..];
    if hidden_name.starts_with(b".wh.") {
        // Metadata of the old union file system AUFS, which is not needed.
        return Ok(());
    }
    if hidden_name.is_empty() || hidden_name == b"." || hidden_name == b".." {
        return Err(io::Error::other("invalid name of a whiteout"));
    }
    let hidden_path = parent.join(std::ffi::OsStr::from_bytes(hidden_name));
    match fs::symlink_metadata(&hidden_path) {
        // This layer also creates an entry there, so only the content of the layers below is hidden.
        Ok(m) if m.is_dir() => set_opaque_xattr(&hidden_path),
        Ok(_) => Ok(()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {
            Ok(rustix::fs::mknodat(CWD, &hidden_path, FileType::CharacterDevice, Mode::empty(), 0)?)
        }
        Err(e) => Err(e),
    }
}

fn set_opaque_xattr(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::lsetxattr(path, "trusted.overlay.opaque", b"y", XattrFlags::empty())?)
}

fn is_whiteout(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|m| m.file_type().is_char_device() && m.rdev() == 0)
}

fn create_layer_dir(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|m| m.is_dir()) {
        return Ok(());
    }
    let was_whiteout = is_whiteout(path);
    remove_earlier_entry(path)?;
    fs::create_dir(path)?;
    if was_whiteout { set_opaque_xattr(path) } else { Ok(()) }
}

fn create_layer_file(path: &Path) -> io::Result<File> {
    let create = || OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    match create() {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
            remove_earlier_entry(path)?;
            create()
        }
        result => result,
    }
}

/// Removes what an earlier entry of this layer created at a path.
fn remove_earlier_entry(path: &Path) -> io::Result<()> {
    if path == Path::new("/") {
        return Err(io::Error::other("the root must be a directory"));
    }
    match fs::symlink_metadata(path) {
        Ok(m) if m.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e),
    }
}

fn create_special_file(path: &Path, kind: EntryType, entry: &Entry<'_, impl Read>) -> io::Result<()> {
    let header = entry.header();
    let (file_type, device) = match kind {
        EntryType::Fifo => (FileType::Fifo, 0),
        other => {
            let number = |n: io::Result<Option<u32>>| {
                n?.ok_or_else(|| io::Error::other("a device without a major or minor number"))
            };
            let device = rustix::fs::makedev(number(header.device_major())?, number(header.device_minor())?);
            let is_char_device = other == EntryType::Char;
            (if is_char_device { FileType::CharacterDevice } else { FileType::BlockDevice }, device)
        }
    };
    remove_earlier_entry(path)?;
    Ok(rustix::fs::mknodat(CWD, path, file_type, Mode::empty(), device)?)
}

/// Some programs leave numbers in the header empty, which means 0.
fn read_number(field: &[u8], number: io::Result<u64>) -> io::Result<u64> {
    if field.iter().all(|byte| matches!(byte, 0 | b' ')) { Ok(0) } else { number }
}

fn read_mtime(header: &Header) -> io::Result<u64> {
    read_number(&header.as_old().mtime, header.mtime())
}

fn set_metadata(path: &Path, kind: EntryType, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
    let header = entry.header();
    let id =
        |n: io::Result<u64>| u32::try_from(n?).map_err(|_| io::Error::other("the owner's ID is too large"));
    let fields = header.as_old();
    let (uid, gid) =
        (id(read_number(&fields.uid, header.uid()))?, id(read_number(&fields.gid, header.gid()))?);
    let (mode, mtime) = (header.mode()?, read_mtime(header)?);
    // The owner is set first, because a change of the owner removes setuid bits and file capabilities.
    std::os::unix::fs::lchown(path, Some(uid), Some(gid))?;
    if kind != EntryType::Symlink {
        fs::set_permissions(path, Permissions::from_mode(mode & 0o7777))?;
    }
    for extension in entry.pax_extensions()?.into_iter().flatten() {
        let extension = extension?;
        let Some(name) = extension.key_bytes().strip_prefix(b"SCHILY.xattr.") else { continue };
        set_xattr(path, name, extension.value_bytes())?;
    }
    if kind != EntryType::Directory {
        set_mtime(path, mtime)?;
    }
    Ok(())
}

fn set_xattr(path: &Path, name: &[u8], value: &[u8]) -> io::Result<()> {
    // Linux does not know the attributes of other systems, such as `com.apple.provenance` of macOS. An image
    // must not set the `trusted.` attributes of overlayfs, which could lead to other layers, nor SELinux
    // labels, which belong to the host.
    let is_known = [&b"user."[..], b"security.", b"system."].iter().any(|prefix| name.starts_with(prefix));
    if !is_known || name == b"security.selinux" {
        return Ok(());
    }
    match rustix::fs::lsetxattr(path, name, value, XattrFlags::empty()) {
        // The file system does not support this attribute.
        Err(Errno::NOTSUP) => Ok(()),
        // Only files and directories can have `user.` attributes.
        Err(Errno::PERM) if name.starts_with(b"user.") && !is_file_or_dir(path) => Ok(()),
        Err(e) => {
            Err(io::Error::other(format!("set extended attribute {}: {e}", String::from_utf8_lossy(name))))
        }
        Ok(()) => Ok(()),
    }
}

fn is_file_or_dir(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|m| m.is_file() || m.is_dir())
}

fn set_mtime(path: &Path, seconds: u64) -> io::Result<()> {
    // Times before 1970 are stored as negative numbers.
    let time = Timespec { tv_sec: seconds.cast_signed(), tv_nsec: 0 };
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_numbers_in_headers_are_zero() {
        let mut header = Header::new_gnu();
        assert_eq!(read_mtime(&header).unwrap(), 0);
        header.set_mtime(7);
        assert_eq!(read_mtime(&header).unwrap(), 7);
        header.as_old_mut().mtime = *b"monday      ";
        assert!(read_mtime(&header).is_err());
    }

    #[test]
    fn entry_paths_stay_inside_layer() {
        for (path, expected) in [
            ("./a//b", Some("/a/b")),
            ("/etc/x", Some("/etc/x")),
            ("a/../b", Some("/b")),
            ("a/b/../../c/./d/..", Some("/c")),
            ("a/..", Some("/")),
            ("/../b", Some("/b")),
            ("a/../../b", None),
            ("..", None),
            (".", Some("/")),
        ] {
            assert_eq!(
                normalize_entry_path(Path::new(path)).ok().as_deref(),
                expected.map(Path::new),
                "{path}"
            );
        }
        assert!(normalize_entry_path(Path::new(&"a/".repeat(MAX_PATH_DEPTH + 1))).is_err());
    }
}
