//! Cuts the power before each sync of a small commit, on a model of a disk that guarantees only what was synced.

use std::cell::RefCell;

use rand::rngs::StdRng;

use super::*;
use crate::block::pad_block;

const IMAGES_PER_CUT: usize = 6;

/// The files and directories of a store, by inode number.
#[derive(Default)]
struct DiskState {
    files: BTreeMap<u64, Vec<u8>>,
    directories: BTreeMap<u64, Vec<(PathBuf, u64)>>,
}

impl DiskState {
    fn read_tree(root: &Path) -> Self {
        let mut state = Self::default();
        describe_tree(root).keys().for_each(|name| state.record(&root.join(name)));
        state
    }

    fn record(&mut self, path: &Path) {
        let Ok(metadata) = fs::metadata(path) else { return };
        if metadata.is_dir() {
            let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
            let entries = entries.map(|entry| (entry.file_name().into(), entry.metadata().unwrap().ino()));
            self.directories.insert(metadata.ino(), entries.collect());
        } else {
            self.files.insert(metadata.ino(), fs::read(path).unwrap());
        }
    }
}

struct ModelledDisk {
    root: PathBuf,
    synced: DiskState,
    random: StdRng,
    /// The stores that the power cuts have left.
    images: Vec<Fixture>,
}

thread_local!(static DISK: RefCell<Option<ModelledDisk>> = const { RefCell::new(None) });

pub(crate) fn observe_sync(path: &Path) {
    DISK.with_borrow_mut(|disk| {
        if let Some(disk) = disk {
            disk.cut_power();
            disk.synced.record(path);
        }
    });
}

impl ModelledDisk {
    fn cut_power(&mut self) {
        let (current, root) = (DiskState::read_tree(&self.root), fs::metadata(&self.root).unwrap().ino());
        for _ in 0..IMAGES_PER_CUT {
            let image = Fixture::new();
            self.write_image(&current, root, image.store.path());
            self.images.push(image);
        }
    }

    /// Each listing and each size is old or new. Each changed page is old, new or torn.
    fn write_image(&mut self, current: &DiskState, inode: u64, path: &Path) {
        let listings = [&self.synced, current].map(|state| state.directories.get(&inode).cloned());
        if listings.iter().any(Option::is_some) {
            fs::create_dir(path).unwrap();
            for (name, child) in listings[self.random.random_range(0..2)].iter().flatten() {
                self.write_image(current, *child, &path.join(name));
            }
            return;
        }
        let old = self.synced.files.get(&inode).cloned().unwrap_or_default();
        let (new, mut bytes) = (current.files.get(&inode).unwrap_or(&old), Vec::new());
        let length = if self.random.random() { old.len() } else { new.len() };
        for page in 0..length.div_ceil(4096) {
            let [old, new] = [&old, new].map(|bytes| bytes.chunks(4096).nth(page).unwrap_or_default());
            let choice = if pad_block(old) == pad_block(new) { 0 } else { self.random.random_range(0..3) };
            bytes.extend_from_slice([old, new, b"torn"][choice]);
            bytes.resize((page + 1) * 4096, 0);
        }
        fs::write(path, &bytes[..length]).unwrap();
    }
}

impl Fixture {
    fn copy_with_power_cuts(&self, seed: u64) -> ModelledDisk {
        let (root, random) = (self.store.path().to_owned(), StdRng::seed_from_u64(seed));
        DISK.set(Some(ModelledDisk {
            synced: DiskState::read_tree(&root),
            root,
            random,
            images: Vec::new(),
        }));
        self.copy();
        DISK.take().unwrap()
    }
}

#[test]
fn power_cut_leaves_the_previous_or_the_new_copy() {
    let (fixture, mut random) = (Fixture::new(), StdRng::seed_from_u64(3));
    fs::write(fixture.source.join("0"), random_bytes(140_000, 1)).unwrap();
    fixture.copy();
    let mut small_commits = 0;
    for round in 0..16 {
        let old_tree = describe_tree(&fixture.source);
        for name in [0, random.random_range(1..3)] {
            let path = fixture.source.join(name.to_string());
            let file = File::options().write(true).create(true).truncate(false).open(&path).unwrap();
            let length = file.metadata().unwrap().len();
            match random.random_range(0..6) {
                0 if name > 0 => fs::remove_file(path),
                1 => file.set_len(length.saturating_sub(3000)),
                2 => file.write_all_at(&[0; 17_000], length / 2),
                3 => file.write_all_at(&random_bytes(9000, round), length / 2),
                _ => file.write_all_at(b"line\n", length),
            }
            .unwrap();
        }
        let (new_tree, mut disk) = (describe_tree(&fixture.source), fixture.copy_with_power_cuts(round));
        for image in disk.images.drain(..) {
            let tree = describe_tree(&image.restore());
            assert!(tree == old_tree || tree == new_tree, "round {round}");
            assert_eq!(image.store.read_health().unwrap().damaged_files, 0);
        }
        // The model does not see the syncs of a large commit.
        if fixture.store.path().join("pending").exists() {
            small_commits += 1;
            disk.cut_power();
            disk.images.iter().for_each(|image| assert_same_tree(&new_tree, &image.restore()));
        }
    }
    assert!(small_commits >= 8, "{small_commits}");
}

#[test]
fn appended_line_creates_no_file_and_changes_few_pages() {
    let fixture = Fixture::new();
    (0..300).for_each(|name| fs::write(fixture.source.join(name.to_string()), [1; 200]).unwrap());
    let mut log = File::options().append(true).open(fixture.source.join("0")).unwrap();
    let [_, old, new] = [1, 0, 999_999_999].map(|nanoseconds| {
        log.write_all(b"line\n").unwrap();
        log.set_modified(SystemTime::UNIX_EPOCH + Duration::new(1, nanoseconds)).unwrap();
        fixture.copy();
        DiskState::read_tree(fixture.store.path()).files
    });
    assert!(old.keys().eq(new.keys()));
    let pages = old.values().zip(new.values()).flat_map(|(old, new)| old.chunks(4096).zip(new.chunks(4096)));
    assert!(pages.filter(|(old, new)| old != new).count() <= 7);
}

#[test]
fn large_new_file_is_not_committed_in_place() {
    let fixture = Fixture::new();
    fixture.copy();
    fs::write(fixture.source.join("large"), random_bytes(1 << 20, 1)).unwrap();
    assert!(fixture.copy_at_most(900 << 10).is_err());
    fixture.copy();
    assert!(!fixture.store.path().join("journal-spare").exists());
}
