mod comparison;
mod damage;
mod export;
mod handover;
mod instants;
pub(crate) mod power_cuts;
mod progress;
mod snapshot;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};

use super::*;

/// Writers hold this lock while they change files.
#[derive(Default)]
struct LockedWriters {
    lock: Mutex<()>,
    is_pause_requested: AtomicBool,
}

impl VolumeWriters for LockedWriters {
    fn run_paused(&self, _: Instant, capture: &mut dyn FnMut()) -> io::Result<bool> {
        self.is_pause_requested.store(true, Ordering::SeqCst);
        let _lock = self.lock.lock();
        capture();
        self.is_pause_requested.store(false, Ordering::SeqCst);
        Ok(true)
    }
}

/// Fails after a number of written bytes.
struct LimitedStream(UnixStream, usize);

impl Read for LimitedStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for LimitedStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.0.write(&bytes[..bytes.len().min(self.1)])?;
        self.1 -= length;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) struct Fixture {
    directory: tempfile::TempDir,
    pub source: PathBuf,
    store: CopyStore,
    writers: LockedWriters,
}

impl Fixture {
    fn new_in(parent: &str) -> Self {
        let directory = tempfile::tempdir_in(parent).unwrap();
        let (source, store) =
            (directory.path().join("source"), CopyStore::new(directory.path().join("copy")));
        fs::create_dir(&source).unwrap();
        Self { directory, source, store, writers: LockedWriters::default() }
    }

    /// In memory, because a commit syncs the whole file system.
    fn new() -> Self {
        Self::new_in("/dev/shm")
    }

    fn transfer(
        &self,
        origin: CopyOrigin,
        verifies_first: bool,
        bytes: usize,
    ) -> Result<CopyStatistics, CopyError> {
        let (sending_end, receiving_end) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            let channel = CopyChannel::new(LimitedStream(sending_end, bytes));
            let sender = scope.spawn(|| {
                let copy = StartedCopy::begin(&self.source, origin, verifies_first, channel)?;
                Ok(send_copies(vec![copy], &self.writers)?[0])
            });
            // The receiver runs in the test's thread, whose reads and syncs a test can observe.
            let mut channel = CopyChannel::new(receiving_end);
            if let Ok(PeerRequest::Copy { origin, verifies_first, .. }) = channel.read_peer_request() {
                let _ = receive_copy(&self.store, origin, verifies_first, &mut channel);
            }
            drop(channel);
            sender.join().unwrap()
        })
    }

    fn copy_at_most(&self, bytes: usize) -> Result<CopyStatistics, CopyError> {
        self.transfer(CopyOrigin::default(), false, bytes)
    }

    fn copy(&self) -> CopyStatistics {
        wait_for_ctime_tick();
        self.copy_at_most(usize::MAX).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Returns the damaged paths.
    fn restore_with(&self, check: RestoreCheck) -> Vec<PathBuf> {
        restore_copy(&self.store, &self.path("restored"), &self.path("damaged"), check, || Ok(())).unwrap()
    }

    fn restore(&self) -> PathBuf {
        assert_eq!(self.restore_with(RestoreCheck::AllContent), Vec::<PathBuf>::new());
        assert!(!self.path("damaged").exists());
        self.path("restored")
    }

    /// Copies while `write` is called again and again with a counter, and passes each copy to `check`.
    fn copy_during_writes(&self, copies: usize, write: impl Fn(u64) + Sync, check: impl Fn(&Path)) {
        let is_finished = AtomicBool::new(false);
        let results = std::thread::scope(|scope| {
            scope.spawn(|| {
                for counter in (1..).take_while(|_| !is_finished.load(Ordering::SeqCst)) {
                    while self.writers.is_pause_requested.load(Ordering::SeqCst) {
                        std::thread::sleep(Duration::from_millis(1));
                    }
                    let lock = self.writers.lock.lock();
                    write(counter);
                    drop(lock);
                    std::thread::sleep(Duration::from_millis(2));
                }
            });
            let check_copies = || {
                // On a busy machine, a pause can be too short. That must only delay the copy.
                let results = std::iter::repeat_with(|| self.copy_at_most(usize::MAX)).take(10 * copies);
                let results = results.filter(|result| !matches!(result, Err(CopyError::TooManyChanges)));
                results.take(copies).map(Result::unwrap).inspect(|_| check(&self.restore())).count()
            };
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(check_copies));
            is_finished.store(true, Ordering::SeqCst);
            result
        });
        assert_eq!(results.unwrap(), copies);
    }
}

/// Waits until all earlier changes have a settled version. The next copy would otherwise read those files again.
fn wait_for_ctime_tick() {
    let settled_at = SystemTime::now() + crate::sender::CLOCK_TICK;
    while let Ok(remaining) = settled_at.duration_since(SystemTime::now()) {
        std::thread::sleep(remaining);
    }
}

/// Needs root.
pub(crate) fn with_ext4_fixture<T>(run: impl FnOnce(&Fixture) -> T) -> T {
    let shell = |script: String| {
        assert!(std::process::Command::new("sh").args(["-c", &script]).status().unwrap().success())
    };
    let disk = tempfile::tempdir_in("/dev/shm").unwrap();
    let path = disk.path().display().to_string();
    shell(format!(
        "cd {path} && truncate -s 1600M image && mkfs.ext4 -q image && mkdir root && mount -o loop image root"
    ));
    let run = || run(&Fixture::new_in(&format!("{path}/root")));
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));
    shell(format!("umount --lazy {path}/root"));
    result.unwrap()
}

fn random_bytes(length: usize, seed: u64) -> Vec<u8> {
    let pattern: [u8; 1021] = rand::rngs::StdRng::seed_from_u64(seed).random();
    pattern.repeat(length / pattern.len() + 1)[..length].to_vec()
}

fn describe_tree(root: &Path) -> BTreeMap<PathBuf, (String, Vec<u8>)> {
    let (mut files, mut paths) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = paths.pop() {
        let metadata = fs::symlink_metadata(&path).unwrap();
        if metadata.is_dir() {
            paths.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
        }
        let content = if metadata.is_file() { fs::read(&path).unwrap() } else { Vec::new() };
        let attributes =
            (metadata.mode(), metadata.uid(), metadata.modified().unwrap(), fs::read_link(&path).ok());
        files.insert(path.strip_prefix(root).unwrap().to_owned(), (format!("{attributes:?}"), content));
    }
    files
}

fn assert_same_tree(expected: &BTreeMap<PathBuf, (String, Vec<u8>)>, root: &Path) {
    let actual = describe_tree(root);
    assert_eq!(expected.keys().collect::<Vec<_>>(), actual.keys().collect::<Vec<_>>());
    for (path, (attributes, content)) in expected {
        assert_eq!(*attributes, actual[path].0, "{path:?}");
        assert!(*content == actual[path].1, "the content of {path:?} differs");
    }
}

#[test]
fn copy_keeps_types_links_holes_and_attributes() {
    let fixture = Fixture::new();
    let path = |name: &str| fixture.source.join(name);
    fs::create_dir_all(path("a/b\nc/empty")).unwrap();
    fs::write(path("a/file"), random_bytes(20_000, 1)).unwrap();
    fs::set_permissions(path("a/file"), fs::Permissions::from_mode(0o640)).unwrap();
    fs::hard_link(path("a/file"), path("link")).unwrap();
    std::os::unix::fs::symlink("/etc/passwd", path("symlink")).unwrap();
    File::create(path("sparse")).unwrap().write_all_at(b"end", 40 << 20).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, path("fifo"), rustix::fs::Mode::RUSR).unwrap();
    let has_xattr =
        rustix::fs::setxattr(path("link"), "user.test", b"value", rustix::fs::XattrFlags::empty()).is_ok();
    assert!(fixture.copy().transferred_bytes < 50_000);
    let restored = fixture.restore();
    assert_same_tree(&describe_tree(&fixture.source), &restored);
    let metadata = |name: &str| fs::metadata(restored.join(name)).unwrap();
    assert_eq!(metadata("link").ino(), metadata("a/file").ino());
    assert!(metadata("sparse").blocks() < 100);
    assert_eq!(
        rustix::fs::getxattr(restored.join("link"), "user.test", &mut [0u8; 8][..]).is_ok(),
        has_xattr
    );
}

#[test]
fn only_changes_are_sent_and_written() {
    let fixture = Fixture::new();
    fs::write(fixture.source.join("large"), random_bytes(8 << 20, 1)).unwrap();
    fixture.copy();
    let stored_files = describe_tree(fixture.store.path());
    let statistics = fixture.copy();
    assert!(statistics.transferred_bytes < 200 && statistics.pause.is_zero(), "{statistics:?}");
    assert_same_tree(&stored_files, fixture.store.path());
    fs::rename(fixture.source.join("large"), fixture.source.join("renamed")).unwrap();
    File::options()
        .write(true)
        .open(fixture.source.join("renamed"))
        .unwrap()
        .write_all_at(b"x", 5 << 20)
        .unwrap();
    assert!(fixture.copy().transferred_bytes < 30_000);
    assert_same_tree(&describe_tree(&fixture.source), &fixture.restore());
}

#[test]
fn receiver_reads_only_the_changes_of_a_large_file() {
    let count_read_bytes = || -> u64 {
        fs::read_to_string("/proc/thread-self/io")
            .unwrap()
            .split_whitespace()
            .nth(1)
            .unwrap()
            .parse()
            .unwrap()
    };
    let fixture = Fixture::new();
    let file = File::create(fixture.source.join("database")).unwrap();
    // The file has two segments and a hole.
    [0, 31 << 20]
        .into_iter()
        .for_each(|offset| file.write_all_at(&random_bytes(2 << 20, 1), offset).unwrap());
    // Only the first transfer with another seed reads the object.
    for (round, directory_id) in (0..).zip([5, 5, 5, 77 << 40, 77 << 40]) {
        file.write_all_at(b"row", round * (8 << 20)).unwrap();
        file.set_len((33 << 20) - round * 10_000).unwrap();
        wait_for_ctime_tick();
        let (origin, before) = (CopyOrigin { directory_id, ..CopyOrigin::default() }, count_read_bytes());
        let sent_bytes = fixture.transfer(origin, false, usize::MAX).unwrap().transferred_bytes;
        let read_bytes = count_read_bytes() - before;
        assert!(
            round == 0 || (sent_bytes < 80_000 && (read_bytes < 400_000) == (round != 3)),
            "{round}: {read_bytes}"
        );
    }
    assert_same_tree(&describe_tree(&fixture.source), &fixture.restore());
}

#[test]
fn random_changes_arrive_and_interrupted_transfers_change_nothing() {
    let (fixture, mut random) = (Fixture::new(), rand::rngs::StdRng::seed_from_u64(7));
    fixture.copy();
    for _ in 0..60 {
        let previous_tree = describe_tree(&fixture.source);
        for _ in 0..8 {
            let [path, other_path] = [(); 2].map(|()| {
                let names = (0..random.random_range(1..3)).map(|_| random.random_range(0..4).to_string());
                fixture.source.join(names.collect::<PathBuf>())
            });
            let file = || File::options().write(true).create(true).truncate(false).open(&path);
            let offset = random.random_range(0..200_000);
            // Errors are ignored, because a random path often has the wrong file type for the operation.
            let _ = match random.random_range(0..8) {
                0 => fs::create_dir(&path),
                1 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
                2 => fs::rename(&path, other_path),
                3 => fs::hard_link(&path, other_path),
                4 => file().and_then(|file| file.set_len(offset)),
                5 => file().and_then(|file| file.write_all_at(&[0; 20_000], offset)),
                _ => {
                    file().and_then(|file| file.write_all_at(&random_bytes(30_000, random.random()), offset))
                }
            };
        }
        if fixture.copy_at_most(random.random_range(0..60_000)).is_err() {
            assert_same_tree(&previous_tree, &fixture.restore());
        }
        fixture.copy();
        assert_same_tree(&describe_tree(&fixture.source), &fixture.restore());
    }
}

#[test]
fn first_copy_continues_after_an_interruption() {
    let fixture = Fixture::new();
    fs::write(fixture.source.join("large"), random_bytes(4 << 20, 1)).unwrap();
    assert!(fixture.copy_at_most(3 << 20).is_err());
    assert_eq!(fixture.store.read_info().unwrap(), None);
    assert!(fixture.copy().transferred_bytes < 3 << 19);
    assert_same_tree(&describe_tree(&fixture.source), &fixture.restore());
}

#[test]
fn commit_that_fails_after_its_journal_is_finished_later() {
    let fixture = Fixture::new();
    fs::write(fixture.source.join("file"), "old").unwrap();
    fixture.copy();
    fs::write(fixture.source.join("file"), "newer").unwrap();
    let object = fixture.store.object_path(fs::metadata(fixture.source.join("file")).unwrap().ino());
    let (parked_object, bytes) = (fixture.directory.path().join("object"), fs::read(&object).unwrap());
    assert_eq!(bytes, b"old");
    // A link to a directory that does not exist can be read as an empty object, but cannot be written.
    fs::rename(&object, &parked_object).unwrap();
    std::os::unix::fs::symlink("missing/object", &object).unwrap();
    assert!(matches!(fixture.copy_at_most(usize::MAX), Err(CopyError::Refused(_))));
    assert!(fixture.store.path().join("journal").exists());
    fs::rename(&parked_object, &object).unwrap();
    assert_same_tree(&describe_tree(&fixture.source), &fixture.restore());
}

#[test]
fn only_a_final_origin_is_stored_without_changes() {
    let fixture = Fixture::new();
    fixture.copy();
    let store_origin = |origin: &CopyOrigin| {
        fixture.transfer(origin.clone(), false, usize::MAX).unwrap();
        fixture.store.read_info().unwrap().unwrap().origin
    };
    let origin = CopyOrigin { history: vec![1], ..CopyOrigin::default() };
    assert_eq!(store_origin(&origin), CopyOrigin::default());
    for origin in [CopyOrigin { is_final: true, ..origin.clone() }, CopyOrigin { epoch: 1, ..origin }] {
        assert_eq!(store_origin(&origin), origin);
    }
}

#[test]
fn description_is_sent_or_refused() {
    let (asking_end, answering_end) = UnixStream::pair().unwrap();
    let (mut asking, mut answering) = (CopyChannel::new(asking_end), CopyChannel::new(answering_end));
    answering.send_description(vec![1, 2]).unwrap();
    answering.refuse("no such volume".to_owned()).unwrap();
    assert_eq!(asking.request_description("a").unwrap(), [1, 2]);
    assert!(matches!(asking.request_description("b"), Err(CopyError::Refused(_))));
    assert_eq!(answering.read_peer_request().unwrap(), PeerRequest::Describe("a".to_owned()));
}

fn read_counter(path: &Path, offset: u64) -> u64 {
    let mut bytes = [0; 8];
    File::open(path).unwrap().read_exact_at(&mut bytes, offset).unwrap();
    u64::from_le_bytes(bytes)
}

/// The tree is too large to be visited completely during a pause.
#[test]
fn copy_shows_one_instant_of_a_large_tree() {
    let fixture = Fixture::new();
    for directory in 0..40 {
        fs::create_dir(fixture.source.join(directory.to_string())).unwrap();
        for file in 0..100 {
            fs::write(fixture.source.join(format!("{directory}/{file}")), 0u64.to_le_bytes()).unwrap();
        }
    }
    // Every 200th write also goes to a file that has been at rest.
    let rare_file = |counter: u64| format!("20/{}", counter / 200 % 3);
    let write = |counter: u64| {
        let bytes = counter.to_le_bytes();
        let overwrite =
            |name: &str| File::options().write(true).open(fixture.source.join(name))?.write_all(&bytes);
        overwrite("0/0").unwrap();
        if counter.is_multiple_of(200) {
            overwrite(&rare_file(counter)).unwrap();
        }
        fs::write(fixture.source.join("39/new"), bytes).unwrap();
        fs::rename(fixture.source.join("39/new"), fixture.source.join("39/0")).unwrap();
    };
    fixture.copy_during_writes(3, write, |copy| {
        let counter = read_counter(&copy.join("0/0"), 0);
        assert_eq!(read_counter(&copy.join("39/0"), 0), counter);
        assert_eq!(read_counter(&copy.join(rare_file(counter)), 0), counter - counter % 200);
    });
}

mod as_root {
    use super::*;

    /// Reading the whole file takes longer than a pause may last, so this needs the tracker.
    #[test]
    fn copy_shows_one_instant_of_a_large_file_on_ext4() {
        const PLACES: u64 = 997;
        with_ext4_fixture(|fixture| {
            let file = File::create(fixture.source.join("table")).unwrap();
            let filler = vec![1; 1 << 19];
            (0..PLACES).for_each(|place| file.write_all_at(&filler, place << 19).unwrap());
            (0..PLACES).for_each(|place| file.write_all_at(&[0; 8], place << 19).unwrap());
            let write =
                |counter: u64| file.write_all_at(&counter.to_le_bytes(), (counter % PLACES) << 19).unwrap();
            fixture.copy_during_writes(2, write, |copy| {
                let counters: Vec<u64> =
                    (0..PLACES).map(|place| read_counter(&copy.join("table"), place << 19)).collect();
                let newest = *counters.iter().max().unwrap();
                for counter in newest.saturating_sub(PLACES - 1)..=newest {
                    assert_eq!(counters[(counter % PLACES) as usize], counter);
                }
            });
        });
    }
}
