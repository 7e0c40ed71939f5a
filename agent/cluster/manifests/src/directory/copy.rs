//! The copy of a directory that the cluster keeps for the next master, and its archive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path};

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use ring::digest::{Context, SHA256};
use sys::FileReplacement;
use tar::{Archive, Builder, EntryType, Header};

/// A file that the master could not read becomes a link to this missing name. The next master therefore cannot read the
/// file either, and keeps its objects.
const MISSING_TARGET: &str = ".unreadable-on-the-former-master";

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct DirectoryCopy {
    /// The content of each file by its relative path. `None` if the content is unknown.
    pub files: BTreeMap<String, Option<Vec<u8>>>,
}

impl DirectoryCopy {
    /// SHA-256 of the paths and contents. It does not depend on the compression, which changes with its library.
    pub(super) fn digest(&self) -> String {
        let mut context = Context::new(&SHA256);
        for (path, bytes) in &self.files {
            let length = bytes.as_ref().map_or_else(String::new, |bytes| bytes.len().to_string());
            context.update(format!("{path}\0{length}\0").as_bytes());
            context.update(bytes.as_deref().unwrap_or_default());
        }
        hex::encode(context.finish())
    }

    /// Takes the files at and below each unreadable path from an older copy. A dying card must not destroy its own copy.
    pub(super) fn fill_gaps(&mut self, older: Self) {
        let gaps = Vec::from_iter(
            self.files.iter().filter(|(_, bytes)| bytes.is_none()).map(|(path, _)| path.clone()),
        );
        for (path, bytes) in older.files {
            if let Some(gap) = gaps.iter().find(|gap| Path::new(&path).starts_with(gap)) {
                self.files.remove(gap);
                self.files.insert(path, bytes);
            }
        }
    }

    /// Returns a tar archive that is compressed with gzip.
    pub(super) fn encode(&self) -> io::Result<Vec<u8>> {
        let mut archive = Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
        for (path, bytes) in &self.files {
            let mut header = Header::new_gnu();
            header.set_mode(0o600);
            header.set_size(bytes.as_ref().map_or(0, Vec::len) as u64);
            if let Some(bytes) = bytes {
                archive.append_data(&mut header, path, bytes.as_slice())?;
            } else {
                header.set_entry_type(EntryType::Symlink);
                archive.append_link(&mut header, path, MISSING_TARGET)?;
            }
        }
        archive.into_inner()?.finish()
    }

    pub(super) fn decode(archive: &[u8]) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for entry in Archive::new(GzDecoder::new(archive)).entries()? {
            let (mut entry, mut bytes) = (entry?, Vec::new());
            entry.read_to_end(&mut bytes)?;
            let path = entry.path()?;
            if !path.components().all(|component| matches!(component, Component::Normal(_))) {
                return Err(io::Error::other(format!("{} is outside of the directory", path.display())));
            }
            let is_file = entry.header().entry_type().is_file();
            files.insert(path.to_string_lossy().into_owned(), is_file.then_some(bytes));
        }
        Ok(Self { files })
    }

    /// Writes and syncs the files in a directory that has none of them.
    pub(super) fn write_files(&self, root: &Path) -> io::Result<()> {
        sys::create_private_directory(root)?;
        for (path, bytes) in &self.files {
            let path = root.join(path);
            sys::create_private_directory(path.parent().unwrap_or(root))?;
            match bytes {
                Some(bytes) => write_private_file(&path, bytes)?,
                None => std::os::unix::fs::symlink(MISSING_TARGET, &path)?,
            }
        }
        // A directory that is lost in a power cut would count as deleted.
        let directories =
            BTreeSet::from_iter(self.files.keys().flat_map(|path| Path::new(path).ancestors().skip(1)));
        directories.iter().try_for_each(|directory| File::open(root.join(directory))?.sync_all())?;
        sys::sync_parent_directory(root)
    }
}

pub(super) fn write_private_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    Ok(FileReplacement::new(path, &path.with_file_name(".bramble-new")).with_mode(0o600).write(bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy_of(files: &[(&str, Option<&str>)]) -> DirectoryCopy {
        let files = files.iter().map(|(path, text)| ((*path).to_owned(), text.map(|text| text.into())));
        DirectoryCopy { files: files.collect() }
    }

    #[test]
    fn long_and_unusual_paths_survive_the_archive() {
        let long_path = format!("{0}/{0}/web.yaml", "ä ".repeat(60));
        let copy = copy_of(&[(&long_path, Some("a")), ("empty.yaml", Some("")), ("disk", None)]);
        let archive = copy.encode().unwrap();
        assert_eq!(DirectoryCopy::decode(&archive).unwrap(), copy);
        assert!(DirectoryCopy::decode(&archive[..archive.len() / 2]).is_err());
    }

    #[test]
    fn unreadable_paths_keep_their_older_files() {
        let mut copy =
            copy_of(&[("a.yaml", None), ("disk", None), ("edited.yaml", Some("2")), ("new.yaml", None)]);
        let older = ["a.yaml", "disk/b.yaml", "disk/c.yaml", "disk2/deleted.yaml", "edited.yaml"]
            .map(|path| (path, Some("1")));
        copy.fill_gaps(copy_of(&older));
        assert_eq!(
            copy,
            copy_of(&[older[0], older[1], older[2], ("edited.yaml", Some("2")), ("new.yaml", None)])
        );
    }

    #[test]
    fn digest_tells_similar_directories_apart() {
        let copies = [&[][..], &[("a", None)], &[("a", Some(""))], &[("a", Some("b"))], &[("ab", Some(""))]];
        let digests: BTreeSet<String> = copies.map(|files| copy_of(files).digest()).into();
        assert_eq!(digests.len(), copies.len());
    }
}
