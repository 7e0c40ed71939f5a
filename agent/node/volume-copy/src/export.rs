//! Writes the files of a copy as a tar archive, and changes nothing in the copy.

mod archive;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::io::Write;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::FileType;
use tar::EntryType;

use self::archive::{ArchiveWriter, EntryContent};
use crate::error::{CopyError, Result};
use crate::protocol::{Inode, Listing};
use crate::store::{CopyLock, CopyReader, CopyStore};

/// Further holes of a file are written as zeros, which limits the memory.
const MAX_DATA_RANGES: usize = 1 << 16;

/// Calls `report_damage` with the path of each file that is damaged or missing, and leaves these files out. Intact files
/// whose directory is lost are below `lost+found`, or below `lost+found.1` if the volume uses that name.
///
/// The memory is eight bytes for each file, and the names in the directories that lead to the current file.
pub fn export_copy(
    store: &CopyStore,
    _lock: &CopyLock,
    output: &mut dyn Write,
    report_damage: &mut dyn FnMut(&Path),
) -> Result<()> {
    let mut exporter = TreeExporter {
        reader: CopyReader::open(store)?,
        archive: ArchiveWriter::new(output),
        store,
        report_damage,
        first_names: HashMap::new(),
        root_names: HashSet::new(),
        has_lost_listing: false,
    };
    let result = exporter.export_tree();
    // The lock does not stop a recovery, a deletion, or an agent of an earlier version.
    if store.read_info().ok().flatten().as_ref() != Some(&exporter.reader.info) {
        return Err(CopyError::Changed(store.path.clone()));
    }
    result.and_then(|()| exporter.archive.finish())
}

/// A directory whose entries are being exported.
struct OpenDirectory {
    path: Vec<u8>,
    names: Vec<u8>,
    /// Each ID with the position of its name. They are sorted, so that each shard is read once.
    remaining: Vec<(u64, Range<usize>)>,
}

impl OpenDirectory {
    fn new(path: Vec<u8>, listing: Listing) -> Self {
        let (mut remaining, mut start) = (Vec::with_capacity(listing.ids.len()), 0);
        for (id, name) in listing.entries() {
            remaining.push((id, start..start + name.len()));
            start += name.len() + 1;
        }
        remaining.sort_unstable_by_key(|(id, _)| std::cmp::Reverse(*id));
        Self { path, names: listing.names, remaining }
    }
}

struct TreeExporter<'a, 'b> {
    reader: CopyReader<'a>,
    archive: ArchiveWriter<'b>,
    store: &'a CopyStore,
    report_damage: &'a mut dyn FnMut(&Path),
    /// Has the inodes with several names, and the path under which each is in the archive.
    first_names: HashMap<u64, Option<Vec<u8>>>,
    /// The names in the root that begin with `lost+found`.
    root_names: HashSet<Vec<u8>>,
    /// Whether intact files may have lost their directory.
    has_lost_listing: bool,
}

impl TreeExporter<'_, '_> {
    fn export_tree(&mut self) -> Result<()> {
        let listed_ids = self.list_named_inodes()?;
        self.first_names =
            listed_ids.windows(2).filter(|ids| ids[0] == ids[1]).map(|ids| (ids[0], None)).collect();
        self.export_subtree(self.reader.info.root, b".".to_vec())?;
        // After the last changes of a move, a copy still has the inodes of deleted files.
        if !self.has_lost_listing {
            return Ok(());
        }
        let numbered_names = (1u64..).map(|number| format!("lost+found.{number}"));
        let mut names = std::iter::once("lost+found".to_owned()).chain(numbered_names);
        let directory = names.find(|name| !self.root_names.contains(name.as_bytes())).unwrap_or_default();
        for shard in self.reader.list_shards()? {
            for id in self.reader.read_shard(shard)?.into_keys() {
                if listed_ids.binary_search(&id).is_err() {
                    self.export_subtree(id, format!("./{directory}/#{id}").into_bytes())?;
                }
            }
        }
        Ok(())
    }

    /// Returns the root, and an ID for each name in an intact listing, in ascending order.
    fn list_named_inodes(&mut self) -> Result<Vec<u64>> {
        let mut ids = vec![self.reader.info.root];
        for shard in self.reader.list_shards()? {
            for inode in self.reader.read_shard(shard)?.values().filter(|inode| inode.file_type().is_dir()) {
                let listing = self.reader.read_listing(inode)?.unwrap_or_default();
                if inode.id == self.reader.info.root {
                    let names = listing.entries().map(|(_, name)| name);
                    self.root_names =
                        names.filter(|name| name.starts_with(b"lost+found")).map(Vec::from).collect();
                }
                ids.extend(listing.ids);
            }
        }
        ids.sort_unstable();
        Ok(ids)
    }

    /// The entries of a directory follow it without a gap, because tar sets the directory's time after them.
    fn export_subtree(&mut self, id: u64, path: Vec<u8>) -> Result<()> {
        let mut directories = Vec::from_iter(self.export_entry(id, path)?);
        while let Some(directory) = directories.last_mut() {
            match directory.remaining.pop() {
                Some((id, name)) => {
                    let path = [&directory.path[..], b"/", &directory.names[name]].concat();
                    directories.extend(self.export_entry(id, path)?);
                }
                None => drop(directories.pop()),
            }
        }
        Ok(())
    }

    fn export_entry(&mut self, id: u64, path: Vec<u8>) -> Result<Option<OpenDirectory>> {
        let (first_name, mut listing) = (self.first_names.get(&id).cloned().flatten(), None);
        let is_intact = match (self.reader.find_inode(id)?, &first_name) {
            (None, _) => {
                self.has_lost_listing = true;
                false
            }
            // A second name of a directory could form a cycle.
            (Some(inode), Some(_)) if inode.file_type().is_dir() => false,
            // The format has no sockets. A program creates its socket again when it starts.
            (Some(inode), _) if inode.file_type().is_socket() => return Ok(None),
            (Some(inode), Some(first_name)) => {
                self.archive.begin_entry(&path, &inode, &EntryContent::Link(EntryType::Link, first_name))?;
                return Ok(None);
            }
            (Some(inode), None) if inode.file_type().is_dir() => {
                let name = [&path[..], b"/"].concat();
                self.archive.begin_entry(&name, &inode, &EntryContent::None(EntryType::Directory))?;
                listing = self.reader.read_listing(&inode)?;
                self.has_lost_listing |= listing.is_none();
                listing.is_some()
            }
            (Some(inode), None) if inode.file_type().is_file() => self.export_file(&inode, &path)?,
            (Some(inode), None) => self.export_special_file(&inode, &path)?,
        };
        if !is_intact {
            (self.report_damage)(Path::new(OsStr::from_bytes(path.strip_prefix(b"./").unwrap_or(&path))));
        } else if let Some(first_name) = self.first_names.get_mut(&id) {
            *first_name = Some(path.clone());
        }
        Ok(listing.map(|listing| OpenDirectory::new(path, listing)))
    }

    /// Returns false if the file is damaged.
    fn export_special_file(&mut self, inode: &Inode, path: &[u8]) -> Result<bool> {
        let Some(target) = self.reader.read_small_content(inode)? else { return Ok(false) };
        let content = match inode.file_type() {
            FileType::Symlink => EntryContent::Link(EntryType::Symlink, &target),
            FileType::CharacterDevice => EntryContent::None(EntryType::Char),
            FileType::BlockDevice => EntryContent::None(EntryType::Block),
            _ => EntryContent::None(EntryType::Fifo),
        };
        self.archive.begin_entry(path, inode, &content).map(|()| true)
    }

    /// Returns false if the file is damaged. It is read twice, because an entry cannot be taken back.
    fn export_file(&mut self, inode: &Inode, path: &[u8]) -> Result<bool> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let is_intact = self.reader.read_content(inode, |offset, data| {
            let (end, is_full) = (offset + data.len() as u64, ranges.len() >= MAX_DATA_RANGES);
            match ranges.last_mut() {
                Some(last) if last.end == offset || is_full => last.end = end,
                _ => ranges.push(offset..end),
            }
            Ok(())
        })?;
        if !is_intact {
            return Ok(false);
        }
        self.archive.begin_entry(path, inode, &EntryContent::Ranges(&ranges))?;
        let (archive, changed) = (&mut self.archive, || CopyError::Changed(self.store.path.clone()));
        let (mut remaining, mut range) = (ranges.into_iter(), 0..0);
        let is_intact = self.reader.read_content(inode, |offset, data| {
            if range.is_empty() {
                range = remaining.next().ok_or_else(changed)?;
            }
            if !range.contains(&offset) {
                return Err(changed());
            }
            archive.write_zeros(offset - range.start)?;
            range.start = offset + data.len() as u64;
            archive.write_data(data)
        })?;
        if is_intact && range.is_empty() && remaining.next().is_none() { Ok(true) } else { Err(changed()) }
    }
}
