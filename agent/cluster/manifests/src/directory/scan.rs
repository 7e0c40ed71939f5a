//! Reads the files of a directory of manifests or charts.

use std::collections::{BTreeSet, HashSet};
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use resources::rules::static_charts::MAX_STATIC_CHART_BYTES;

use super::copy::DirectoryCopy;
use crate::file::{FileContent, ManifestFile};
use crate::foreign_files::read_kustomization;
use crate::static_chart::static_chart_manifest;

const MANIFEST_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const CHART_EXTENSIONS: [&str; 2] = ["tgz", "gz"];
/// A file `web.yaml.skip` keeps changes of `web.yaml` from being applied.
const SKIP_EXTENSION: &str = "skip";
/// Contains a random id, which tells this directory from an empty one on a new card or below a missing mount.
pub(super) const ID_FILE: &str = ".bramble-id";
/// Larger files would take too much memory.
const MAX_MANIFEST_BYTES: u64 = 8 << 20;

/// What the files of a directory are.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ManifestDirectoryKind {
    Manifests,
    StaticCharts,
}

impl ManifestDirectoryKind {
    pub(crate) const ALL: [Self; 2] = [Self::Manifests, Self::StaticCharts];

    /// The name of the directory in the node's data directory.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Manifests => "manifests",
            Self::StaticCharts => "static",
        }
    }

    fn includes_file(self, path: &Path) -> bool {
        let extensions: &[&str] = match self {
            Self::Manifests => &MANIFEST_EXTENSIONS,
            Self::StaticCharts => &CHART_EXTENSIONS,
        };
        path.extension()
            .and_then(|extension| extension.to_str())
            .is_some_and(|text| extensions.contains(&text))
    }

    fn max_file_bytes(self) -> u64 {
        match self {
            Self::Manifests => MAX_MANIFEST_BYTES,
            Self::StaticCharts => MAX_STATIC_CHART_BYTES,
        }
    }

    fn read_file(self, path: &Path, relative_path: &str) -> io::Result<ScannedFile> {
        match self {
            Self::Manifests => text_file::read_text(path)
                .map(|text| ScannedFile { bytes: text.clone().into(), manifest: text }),
            Self::StaticCharts => std::fs::read(path).map(|bytes| ScannedFile {
                manifest: static_chart_manifest(relative_path, bytes.clone()),
                bytes,
            }),
        }
    }
}

struct ScannedFile {
    manifest: String,
    /// What the file of another master has to contain.
    bytes: Vec<u8>,
}

/// Tells a directory from others with the same path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DirectoryIdentity {
    /// The content of `ID_FILE`.
    pub id: String,
    device: u64,
    inode: u64,
    /// A new directory can get the inode of a deleted directory.
    created: Option<SystemTime>,
}

/// The content of the directory and all directories in it.
pub(super) struct DirectoryContent {
    pub identity: DirectoryIdentity,
    pub directories: Vec<PathBuf>,
    pub files: Vec<ManifestFile>,
    pub copy: DirectoryCopy,
}

impl DirectoryContent {
    /// The objects of a file that cannot be read stay as they are: the card may be failing.
    fn add_file(
        &mut self,
        path: &Path,
        relative_path: String,
        result: io::Result<ScannedFile>,
        is_open: bool,
    ) {
        let (mut content, bytes) = match result {
            _ if is_open => (FileContent::Ignored, None),
            Ok(ScannedFile { manifest, bytes }) => (FileContent::Text(manifest), Some(bytes)),
            Err(error) => (unreadable(&error), None),
        };
        if path.with_added_extension(SKIP_EXTENSION).exists() {
            // A Kustomization is never applied, and only its text tells which files are patches.
            if !matches!(&content, FileContent::Text(text) if read_kustomization(path, text).is_some()) {
                content = FileContent::Ignored;
            }
            self.copy.files.insert(format!("{relative_path}.{SKIP_EXTENSION}"), Some(Vec::new()));
        }
        self.copy.files.insert(relative_path.clone(), bytes);
        self.files.push(ManifestFile { path: relative_path, content });
    }
}

/// Reads all manifests, sorted by path. Follows links, and reads each directory once.
pub(super) fn read_directory(
    root: &Path,
    kind: ManifestDirectoryKind,
    open_files: &HashSet<PathBuf>,
    known_identity: Option<&DirectoryIdentity>,
) -> io::Result<DirectoryContent> {
    let identity = load_identity(root, known_identity)?;
    let mut content = DirectoryContent {
        identity,
        directories: Vec::new(),
        files: Vec::new(),
        copy: DirectoryCopy::default(),
    };
    let real_root = root.canonicalize()?;
    // Links come last, so that a directory with two paths is read under its own name.
    let (mut directories, mut linked_directories) = (vec![root.to_owned()], BTreeSet::new());
    let mut visited = HashSet::new();
    while let Some(directory) = directories.pop().or_else(|| linked_directories.pop_first()) {
        let real_path = directory.canonicalize()?;
        // A link to a directory above the manifests would include all of the node's data.
        let is_above_root = real_path != real_root && real_root.starts_with(&real_path);
        if is_above_root || !visited.insert(real_path) {
            continue;
        }
        for entry in std::fs::read_dir(&directory)? {
            let entry = entry?;
            let path = entry.path();
            // Editors and `kubectl cp` use hidden files for incomplete versions.
            if is_hidden(&path) {
                continue;
            }
            let is_link = entry.file_type()?.is_symlink();
            let relative_path = path.strip_prefix(root).unwrap_or(&path).to_string_lossy().into_owned();
            let result = match std::fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() => {
                    if is_link {
                        linked_directories.insert(path);
                    } else {
                        directories.push(path);
                    }
                    continue;
                }
                Ok(metadata) if kind.includes_file(&path) => {
                    read_manifest(kind, &path, &relative_path, &metadata)
                }
                // The target of a link can be a directory on a disk that is not mounted.
                Err(error) if !is_missing(&path) => Err(error),
                _ => continue,
            };
            content.add_file(&path, relative_path, result, open_files.contains(&path));
        }
        content.directories.push(directory);
    }
    content.files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(content)
}

/// Reads the id of the directory, and creates it if there is none. An id that is not the known one came with the files of
/// another directory that are being copied, or with another disk. It is replaced, because files that are not copied yet
/// would count as deleted.
fn load_identity(root: &Path, known: Option<&DirectoryIdentity>) -> io::Result<DirectoryIdentity> {
    let (path, metadata) = (root.join(ID_FILE), std::fs::metadata(root)?);
    let identity = |id| DirectoryIdentity {
        id,
        device: metadata.dev(),
        inode: metadata.ino(),
        created: metadata.created().ok(),
    };
    let stored_id = match std::fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).trim().to_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        Err(error) => return Err(error),
    };
    if !stored_id.is_empty() && known.is_none_or(|known| known.id == stored_id) {
        return Ok(identity(stored_id));
    }
    let new_id = match known {
        // Programs such as `rsync --delete` remove the file. An owner who removes everything makes room for a new clone.
        Some(known)
            if stored_id.is_empty() && *known == identity(known.id.clone()) && has_visible_entry(root) =>
        {
            known.id.clone()
        }
        _ => format!("{:016x}", rand::random::<u64>()),
    };
    match std::fs::write(&path, &new_id) {
        // Such a directory cannot be the empty one below a missing mount.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(identity(stored_id)),
        result => result.map(|()| identity(new_id)),
    }
}

fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

fn has_visible_entry(directory: &Path) -> bool {
    !sys::list_directory(directory).iter().all(|path| is_hidden(path))
}

/// Whether a file was deleted after its directory was read. A link without a target is not missing.
fn is_missing(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

fn read_manifest(
    kind: ManifestDirectoryKind,
    path: &Path,
    relative_path: &str,
    metadata: &Metadata,
) -> io::Result<ScannedFile> {
    let invalid = |message: String| Err(io::Error::new(io::ErrorKind::InvalidData, message));
    match metadata.len() {
        _ if !metadata.is_file() => invalid("it is not a regular file".to_owned()),
        size if size <= kind.max_file_bytes() => kind.read_file(path, relative_path),
        size => {
            let limit = kind.max_file_bytes() >> 20;
            invalid(format!("the file has {} KiB, and at most {limit} MiB are possible", size.div_ceil(1024)))
        }
    }
}

fn unreadable(error: &io::Error) -> FileContent {
    let is_temporary = error.kind() != io::ErrorKind::InvalidData;
    FileContent::Unreadable { message: format!("cannot be read: {error}"), is_temporary }
}

#[cfg(test)]
mod tests {
    use super::ManifestDirectoryKind::{Manifests, StaticCharts};
    use super::*;

    #[test]
    fn charts_become_secrets_unless_they_are_too_large() {
        let directory = tempfile::tempdir().unwrap();
        let charts = directory.path().join("charts");
        sys::create_private_directory(&charts).unwrap();
        for (name, size) in [("a.tgz", 3), ("b.tgz", (1 << 20) + 1), ("index.yaml", 1)] {
            std::fs::write(charts.join(name), vec![0xff; size]).unwrap();
        }
        let files = read_directory(directory.path(), StaticCharts, &HashSet::new(), None).unwrap().files;
        let message = "cannot be read: the file has 1025 KiB, and at most 1 MiB are possible".to_owned();
        let expected = [
            FileContent::Text(static_chart_manifest("charts/a.tgz", vec![0xff; 3])),
            FileContent::Unreadable { message, is_temporary: false },
        ];
        assert_eq!(files.into_iter().map(|file| file.content).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn manifests_in_all_directories_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("manifests");
        let write = |path: &str, text: &str| {
            let path = root.join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        sys::create_private_directory(&root).unwrap();
        assert!(read_directory(&root, Manifests, &HashSet::new(), None).unwrap().files.is_empty());
        for path in [
            "b.yml",
            "apps/a.json",
            "skipped.yaml",
            "skipped.yaml.skip",
            "open.yaml",
            ".hidden.yaml",
            "notes.txt",
        ] {
            write(path, path);
        }
        std::os::unix::fs::symlink(root.join("notes.txt"), root.join("link.yaml")).unwrap();
        std::os::unix::fs::symlink(root.join("missing"), root.join("dangling.yaml")).unwrap();
        let open_files = HashSet::from([root.join("open.yaml")]);
        let content = read_directory(&root, Manifests, &open_files, None).unwrap();
        assert_eq!(content.directories, [root.clone(), root.join("apps")]);
        let text = |text: &str| FileContent::Text(text.to_owned());
        let files: Vec<_> = content.files.into_iter().map(|file| (file.path, file.content)).collect();
        let expected_files = [
            ("apps/a.json", text("apps/a.json")),
            ("b.yml", text("b.yml")),
            ("dangling.yaml", unreadable(&rustix::io::Errno::NOENT.into())),
            ("link.yaml", text("notes.txt")),
            ("open.yaml", FileContent::Ignored),
            ("skipped.yaml", FileContent::Ignored),
        ];
        assert_eq!(files, expected_files.map(|(path, content)| (path.to_owned(), content)));

        // The files of the copy have the same effect on another master, and a file without a copy keeps its objects.
        let other_root = directory.path().join("other");
        DirectoryCopy::decode(&content.copy.encode().unwrap()).unwrap().write_files(&other_root).unwrap();
        let other = read_directory(&other_root, Manifests, &HashSet::new(), None).unwrap();
        assert_eq!(other.copy.digest(), content.copy.digest());
        let other_files: Vec<_> = other.files.into_iter().map(|file| (file.path, file.content)).collect();
        let mut expected_files = files;
        expected_files[4].1 = unreadable(&rustix::io::Errno::NOENT.into());
        assert_eq!(other_files, expected_files);
    }

    #[test]
    fn skipped_kustomization_still_names_its_patches() {
        let directory = tempfile::tempdir().unwrap();
        let patches = "patches: [{path: patch.yaml}]";
        let flux = "{apiVersion: kustomize.toolkit.fluxcd.io/v1, kind: Kustomization}";
        std::fs::write(directory.path().join("kustomization.yaml.skip"), "").unwrap();
        for (text, content) in
            [(patches, FileContent::Text(patches.to_owned())), (flux, FileContent::Ignored)]
        {
            std::fs::write(directory.path().join("kustomization.yaml"), text).unwrap();
            let files = read_directory(directory.path(), Manifests, &HashSet::new(), None).unwrap().files;
            assert_eq!(files[0].content, content);
        }
    }

    #[test]
    fn linked_directories_are_read_once() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for name in ["manifests/own", "repo"] {
            sys::create_private_directory(&path(name)).unwrap();
            std::fs::write(path(name).join("a.yaml"), b"\xff\xfea\0\r\0\n\0").unwrap();
        }
        std::fs::write(path("state.json"), "{}").unwrap();
        std::fs::write(path("repo/latin1.yaml"), b"a: \xe4").unwrap();
        for (link, target) in [
            ("manifests/alias", "own"),
            ("manifests/disk", "../missing"),
            ("manifests/repo", "../repo"),
            ("manifests/up", ".."),
            ("repo/back", "../manifests"),
            ("repo/itself", "."),
        ] {
            std::os::unix::fs::symlink(target, path(link)).unwrap();
        }
        let content = read_directory(&path("manifests"), Manifests, &HashSet::new(), None).unwrap();
        assert_eq!(content.directories, ["manifests", "manifests/own", "manifests/repo"].map(path));
        let describe = |file: &ManifestFile| match &file.content {
            FileContent::Unreadable { is_temporary, .. } => format!("{} temporary={is_temporary}", file.path),
            content => format!("{} {content:?}", file.path),
        };
        let expected = [
            "disk temporary=true",
            r#"own/a.yaml Text("a\n")"#,
            r#"repo/a.yaml Text("a\n")"#,
            "repo/latin1.yaml temporary=false",
        ];
        assert_eq!(content.files.iter().map(describe).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn directory_keeps_its_id_and_refuses_a_copied_one() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let identity = load_identity(root, None).unwrap();
        assert_eq!(load_identity(root, None).unwrap(), identity);
        assert_eq!(load_identity(root, Some(&identity)).unwrap(), identity);
        std::fs::write(root.join(ID_FILE), "copied").unwrap();
        let new_identity = load_identity(root, Some(&identity)).unwrap();
        assert!(new_identity.id != "copied" && new_identity != identity);
        std::fs::remove_file(root.join(ID_FILE)).unwrap();
        assert_ne!(
            load_identity(root, Some(&new_identity)).unwrap().id,
            new_identity.id,
            "emptied for a clone"
        );
        std::fs::rename(root.join(ID_FILE), root.join("a.yaml")).unwrap();
        assert_eq!(load_identity(root, Some(&new_identity)).unwrap(), new_identity, "rsync --delete");
        // Another disk was mounted or removed.
        std::fs::remove_file(root.join(ID_FILE)).unwrap();
        let on_other_disk = DirectoryIdentity { device: 0, ..new_identity.clone() };
        assert_ne!(load_identity(root, Some(&on_other_disk)).unwrap().id, new_identity.id);
    }
}
