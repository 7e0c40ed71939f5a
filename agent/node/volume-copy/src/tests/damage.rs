use prost::Message;

use super::*;
use crate::block::{BAD_SECTOR_BYTE, BLOCK_BYTES};
use crate::protocol::Inode;

#[derive(Clone, Copy, Debug)]
enum Damage {
    Flip(usize),
    Truncate(usize),
    Delete,
    BadSector,
}

impl Damage {
    fn list_for(path: &Path) -> Vec<Self> {
        let length = fs::metadata(path).unwrap().len() as usize;
        let mut damages = vec![Self::Delete];
        if length > 0 {
            damages.extend([0, length / 2, length - 1].map(Self::Flip));
            damages.extend([Self::Truncate(0), Self::Truncate(length / 2), Self::BadSector]);
        }
        damages
    }

    fn apply(self, path: &Path) {
        let mut bytes = fs::read(path).unwrap();
        match self {
            Self::Flip(offset) => bytes[offset] ^= 1 << (offset % 8),
            Self::Truncate(length) => bytes.truncate(length),
            Self::Delete => return fs::remove_file(path).unwrap(),
            Self::BadSector => bytes.chunks_mut(BLOCK_BYTES).next().unwrap().fill(BAD_SECTOR_BYTE),
        }
        fs::write(path, bytes).unwrap();
    }
}

/// A shard as older agents decode it.
#[derive(Clone, PartialEq, Message)]
struct OldShard {
    #[prost(message, repeated, tag = "1")]
    inodes: Vec<Inode>,
}

impl Fixture {
    fn with_copied_files() -> Self {
        let fixture = Self::new();
        let path = |name: &str| fixture.source.join(name);
        fs::create_dir_all(path("a/b")).unwrap();
        fs::write(path("large"), random_bytes(100_000, 1)).unwrap();
        fs::write(path("a/medium"), random_bytes(50_000, 2)).unwrap();
        fs::write(path("a/b/small"), "small").unwrap();
        fs::write(path("empty"), "").unwrap();
        fs::hard_link(path("a/b/small"), path("hard-link")).unwrap();
        std::os::unix::fs::symlink("large", path("symlink")).unwrap();
        fixture.copy();
        fixture
    }

    fn id(&self, name: &str) -> u64 {
        fs::symlink_metadata(self.source.join(name)).unwrap().ino()
    }

    fn object(&self, name: &str) -> PathBuf {
        self.store.object_path(self.id(name))
    }

    fn list_store(&self) -> Vec<PathBuf> {
        let paths = describe_tree(self.store.path()).into_keys().map(|name| self.store.path().join(name));
        paths.filter(|path| path.is_file()).collect()
    }

    /// Returns a function that undoes all later changes of the store.
    fn save_store(&self) -> impl Fn() {
        let files: Vec<_> =
            self.list_store().into_iter().map(|path| (fs::read(&path).unwrap(), path)).collect();
        move || {
            self.store.delete().unwrap();
            for (bytes, path) in &files {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, bytes).unwrap();
            }
        }
    }

    fn verify(&self) -> CopyHealth {
        let mut verifier = CopyVerifier::default();
        while !verifier.verify_next_part(&self.store).unwrap() {}
        self.store.read_health().unwrap()
    }

    fn assert_healthy(&self) {
        assert_eq!(self.store.read_health().unwrap().damaged_files, 0);
        assert!(matches!(self.verify(), CopyHealth { verified_at: Some(_), damaged_files: 0 }));
        assert_same_tree(&describe_tree(&self.source), &self.restore());
    }

    /// Rewrites the info and the shards as an older agent does, which drops the fields that it does not know.
    fn rewrite_as_older_agent(&self) {
        for shard in self.store.list_shards().unwrap() {
            let path = self.store.path().join(format!("inodes/{shard}"));
            let mut shard = OldShard::decode(&*fs::read(&path).unwrap()).unwrap();
            shard.inodes.iter_mut().for_each(|inode| inode.content_checksum = None);
            fs::write(path, shard.encode_to_vec()).unwrap();
        }
        let path = self.store.path().join("info");
        let mut info = CopyInfo::decode(&*fs::read(&path).unwrap()).unwrap();
        (info.has_checksums, info.origin.epoch) = (false, 7);
        fs::write(path, info.encode_to_vec()).unwrap();
    }

    /// Checks that each path is either reported or as in one of the trees. Returns the reported paths.
    fn restore_checked(
        &self,
        check: RestoreCheck,
        trees: &[&BTreeMap<PathBuf, (String, Vec<u8>)>],
    ) -> Vec<PathBuf> {
        let damaged_paths = self.restore_with(check);
        let restored = describe_tree(&self.path("restored"));
        assert!(!damaged_paths.is_empty() || trees.contains(&&restored));
        for (path, (_, content)) in &restored {
            assert!(
                trees.iter().flat_map(|tree| tree.values()).any(|(_, known)| known == content),
                "{path:?}"
            );
        }
        let is_reported = |path: &Path| {
            damaged_paths.iter().any(|damaged| damaged == Path::new(".") || path.starts_with(damaged))
        };
        let is_intact_in = |tree: &&BTreeMap<_, _>| {
            tree.keys().all(|path: &PathBuf| is_reported(path) || restored.get(path) == tree.get(path))
        };
        assert!(trees.iter().any(is_intact_in), "{damaged_paths:?}");
        for path in &damaged_paths {
            assert!(!self.path("restored").join(path).is_file(), "{path:?}");
        }
        damaged_paths
    }
}

#[test]
fn any_damage_of_any_file_is_noticed_and_repaired() {
    let fixture = Fixture::with_copied_files();
    let (tree, info) = (describe_tree(&fixture.source), fixture.store.read_info().unwrap());
    fixture.verify();
    let (paths, reset_store) = (fixture.list_store(), fixture.save_store());
    for path in &paths {
        reset_store();
        let has_file_data =
            fs::metadata(path).unwrap().len() > 0 && path.parent() != Some(fixture.store.path());
        for damage in Damage::list_for(path) {
            for check in [None, Some(RestoreCheck::AllContent), Some(RestoreCheck::ChangedContent)] {
                println!("{path:?} {damage:?} {check:?}");
                reset_store();
                damage.apply(path);
                assert_eq!(fixture.store.read_info().unwrap(), info);
                match check {
                    Some(check) => {
                        assert_eq!(!fixture.restore_checked(check, &[&tree]).is_empty(), has_file_data)
                    }
                    None => assert!(fixture.verify().verified_at.is_some()),
                }
                assert_eq!(fixture.store.read_health().unwrap().damaged_files > 0, has_file_data);
                let [info, backup] =
                    ["info", "info-backup"].map(|name| fs::read(fixture.store.path().join(name)).unwrap());
                assert_eq!(info, backup);
                let bytes = fixture.copy_at_most(usize::MAX).unwrap().transferred_bytes;
                assert!(bytes < 10_000 || path.starts_with(fixture.store.path().join("objects")), "{bytes}");
                fixture.assert_healthy();
            }
        }
    }
}

#[test]
fn damage_of_an_unfinished_commit_is_noticed_and_repaired() {
    let fixture = Fixture::with_copied_files();
    let old_tree = describe_tree(&fixture.source);
    fs::write(fixture.source.join("large"), random_bytes(90_000, 3)).unwrap();
    fs::write(fixture.source.join("a/medium"), random_bytes(60_000, 4)).unwrap();
    fs::set_permissions(fixture.source.join("empty"), fs::Permissions::from_mode(0o600)).unwrap();
    // The commit fails at this object, after it has patched the object with the lower ID.
    let object = fixture.store.object_path(fixture.id("large").max(fixture.id("a/medium")));
    fs::rename(&object, fixture.path("object")).unwrap();
    std::os::unix::fs::symlink("missing/object", &object).unwrap();
    wait_for_ctime_tick();
    assert!(fixture.copy_at_most(usize::MAX).is_err() && fixture.store.has_journal());
    fs::rename(fixture.path("object"), &object).unwrap();
    let (new_tree, paths, reset_store) =
        (describe_tree(&fixture.source), fixture.list_store(), fixture.save_store());
    for path in
        paths.iter().filter(|path| path.ends_with("journal") || path.parent().unwrap().ends_with("pending"))
    {
        reset_store();
        for damage in Damage::list_for(path) {
            println!("{path:?} {damage:?}");
            reset_store();
            damage.apply(path);
            // The loss of a patch that was already applied damages nothing.
            fixture.restore_checked(RestoreCheck::ChangedContent, &[&old_tree, &new_tree]);
            reset_store();
            damage.apply(path);
            fixture.transfer(CopyOrigin::default(), true, usize::MAX).unwrap();
            fixture.assert_healthy();
        }
    }
}

#[test]
fn flipped_bit_in_a_shard_loses_one_inode() {
    let fixture = Fixture::with_copied_files();
    let shard = crate::store::shard_of(fixture.id("large"));
    let path = fixture.store.path().join(format!("inodes/{shard}"));
    let read_inodes = || fixture.store.read_shard(shard, crate::store::ReadSource::Cache).unwrap().inodes;
    let (inodes, bytes) = (read_inodes(), fs::read(&path).unwrap());
    for bit in 0..bytes.len() * 8 {
        let mut bytes = bytes.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, bytes).unwrap();
        let remaining = read_inodes();
        assert_eq!(
            remaining.values().filter(|inode| inodes.get(&inode.id) == Some(inode)).count(),
            inodes.len() - 1
        );
        assert_eq!(remaining.len(), inodes.len() - 1, "{bit}");
    }
}

#[test]
fn restore_keeps_remains_and_orphans() {
    let fixture = Fixture::with_copied_files();
    std::os::unix::fs::symlink("a", fixture.source.join("lost+found")).unwrap();
    fixture.copy();
    Damage::Truncate(10).apply(&fixture.object("large"));
    Damage::Delete.apply(&fixture.object("a"));
    for _ in 0..2 {
        assert_eq!(fixture.restore_with(RestoreCheck::AllContent), ["a", "large"].map(PathBuf::from));
        assert_eq!(fs::read(fixture.path("damaged/large")).unwrap(), random_bytes(10, 1));
        let orphan = |name| fixture.path(&format!("restored/lost+found.1/#{}", fixture.id(name)));
        assert_eq!(fs::read(orphan("a/medium")).unwrap(), random_bytes(50_000, 2));
        assert_eq!(fs::read(orphan("a/b").join("small")).unwrap(), b"small");
    }
}

#[test]
fn remains_keep_their_names_if_all_inodes_are_lost() {
    let fixture = Fixture::with_copied_files();
    fs::remove_dir_all(fixture.store.path().join("inodes")).unwrap();
    assert!(fixture.restore_with(RestoreCheck::AllContent).contains(&"a/medium".into()));
    assert_eq!(fs::read(fixture.path("damaged/a/medium")).unwrap(), random_bytes(50_000, 2));
}

#[test]
fn transfer_replaces_an_unusable_info() {
    let fixture = Fixture::with_copied_files();
    for name in ["info", "info-backup"] {
        Damage::Flip(12).apply(&fixture.store.path().join(name));
    }
    assert!(matches!(fixture.store.read_info(), Err(CopyError::Damaged(_))));
    assert!(fixture.transfer(CopyOrigin::default(), true, usize::MAX).unwrap().transferred_bytes < 2000);
    fixture.assert_healthy();
}

#[test]
fn transfer_keeps_the_files_below_a_damaged_listing() {
    let fixture = Fixture::with_copied_files();
    Damage::Flip(3).apply(&fixture.object("a"));
    fs::write(fixture.source.join("a/b/new"), "new").unwrap();
    fixture.copy();
    assert_eq!(fixture.store.read_health().unwrap().damaged_files, 1);
    assert!(fixture.copy().transferred_bytes < 2000);
    fixture.assert_healthy();
}

#[test]
fn change_of_a_damaged_file_does_not_absorb_the_damage() {
    let fixture = Fixture::with_copied_files();
    Damage::Flip(50_000).apply(&fixture.object("large"));
    File::options().write(true).open(fixture.source.join("large")).unwrap().write_all_at(b"x", 0).unwrap();
    assert!(fixture.copy().transferred_bytes < 20_000);
    fixture.assert_healthy();
}

#[test]
fn copy_without_checksums_is_restored_and_gains_them() {
    for is_rollback in [false, true] {
        let fixture = Fixture::with_copied_files();
        fixture.verify();
        fixture.rewrite_as_older_agent();
        if !is_rollback {
            ["info-backup", "health"]
                .iter()
                .for_each(|name| Damage::Delete.apply(&fixture.store.path().join(name)));
        }
        assert_eq!(fixture.store.read_info().unwrap().unwrap().origin.epoch, 7);
        assert_same_tree(&describe_tree(&fixture.source), &fixture.restore());
        assert_eq!(fixture.verify(), CopyHealth::default());
        Damage::Flip(0).apply(&fixture.object("large"));
        assert!(fixture.copy().transferred_bytes < 10_000);
        fixture.assert_healthy();
        Damage::Flip(0).apply(&fixture.object("a/medium"));
        assert_eq!(fixture.verify().damaged_files, 1);
    }
}

#[test]
fn names_that_leave_the_directory_are_refused() {
    let fixture = Fixture::new();
    fs::write(fixture.source.join("xx_evil"), "data").unwrap();
    fixture.copy();
    fixture.rewrite_as_older_agent();
    let mut bytes = fs::read(fixture.object("")).unwrap();
    let name_offset = bytes.len() - "xx_evil\0".len();
    bytes[name_offset..][..3].copy_from_slice(b"../");
    fs::write(fixture.object(""), bytes).unwrap();
    assert_eq!(fixture.restore_with(RestoreCheck::AllContent), [Path::new(".")]);
    assert!(!fixture.path("evil").exists());
}

#[test]
fn changed_content_skips_only_verified_objects() {
    let fixture = Fixture::with_copied_files();
    for name in ["large", "a/medium"] {
        Damage::Flip(0).apply(&fixture.object(name));
    }
    Damage::Truncate(1).apply(&fixture.object("hard-link"));
    // A test cannot change an object without its ctime, so it moves the verification into the future.
    fixture.store.update_health(|health| health.verification_started_at = Some(1 << 40)).unwrap();
    fixture.store.record_damage(vec![fixture.id("large")]).unwrap();
    let expected = ["a/b/small", "hard-link", "large"].map(PathBuf::from);
    assert_eq!(fixture.restore_with(RestoreCheck::ChangedContent), expected);
    // The commit notices that the clock is behind the verification.
    fixture.copy();
    assert_eq!(fixture.restore_with(RestoreCheck::ChangedContent), [Path::new("a/medium")]);
}

#[test]
fn verification_continues_after_a_transfer() {
    let fixture = Fixture::new();
    fs::write(fixture.source.join("large"), random_bytes(17 << 20, 1)).unwrap();
    fixture.copy();
    let file = File::options().write(true).open(fixture.source.join("large")).unwrap();
    let (mut verifier, mut parts) = (CopyVerifier::default(), 0u64);
    while !verifier.verify_next_part(&fixture.store).unwrap() {
        parts += 1;
        assert!(parts < 6 && fixture.store.read_health().unwrap() == CopyHealth::default());
        file.write_all_at(&parts.to_le_bytes(), 0).unwrap();
        fixture.copy();
    }
    assert!(parts >= 3 && fixture.store.read_health().unwrap().verified_at.is_some());
    fixture.assert_healthy();
}

#[test]
fn dead_sender_ends_the_verification() {
    let fixture = Fixture::with_copied_files();
    let mut channel = CopyChannel::new(LimitedStream(UnixStream::pair().unwrap().0, 0));
    let result = receive_copy(&fixture.store, CopyOrigin::default(), true, &mut channel);
    assert!(matches!(result, Err(CopyError::Connection(_))));
    assert_eq!(fixture.store.read_health().unwrap().verified_at, None);
}

impl Fixture {
    /// The file `database` has a table of digests, and the copy has the spare files of a small commit.
    fn with_copied_database() -> (Self, File) {
        let fixture = Self::new();
        let mut file = File::create(fixture.source.join("database")).unwrap();
        for length in [300_000, 10] {
            file.write_all(&random_bytes(length, 1)).unwrap();
            fixture.copy();
        }
        (fixture, file)
    }
}

#[test]
fn damage_behind_a_table_of_digests_is_found_and_repaired() {
    for offset in [100_000, 299_999] {
        let (fixture, file) = Fixture::with_copied_database();
        Damage::Flip(offset).apply(&fixture.object("database"));
        file.write_all_at(b"row", 0).unwrap();
        fixture.copy();
        assert_eq!(fixture.verify().damaged_files, 1);
        assert_eq!(fixture.restore_with(RestoreCheck::AllContent), [Path::new("database")]);
        assert!(fixture.copy().transferred_bytes < 10_000);
        fixture.assert_healthy();
    }
}

#[test]
fn damage_ends_when_its_block_is_replaced_or_cut_off() {
    let (fixture, file) = Fixture::with_copied_database();
    for damage in [Damage::BadSector, Damage::Flip(9000), Damage::Flip(290_000)] {
        damage.apply(&fixture.object("database"));
    }
    file.write_all_at(b"two blocks", 8190).unwrap();
    for length in [200_000, 400_000] {
        file.set_len(length).unwrap();
        fixture.copy();
        fixture.assert_healthy();
    }
}

#[test]
fn damage_of_tables_and_spare_files_does_not_reach_the_copy() {
    let (fixture, mut file) = Fixture::with_copied_database();
    let (mut paths, reset_store) = (fixture.list_store(), fixture.save_store());
    paths.retain(|path| {
        path.iter().any(|name| name == "digests" || name == "pending" || name == "journal-spare")
    });
    assert_eq!(paths.len(), 4);
    file.write_all(b"row").unwrap();
    wait_for_ctime_tick();
    for path in &paths {
        reset_store();
        for damage in Damage::list_for(path) {
            println!("{path:?} {damage:?}");
            reset_store();
            damage.apply(path);
            fixture.copy();
            fixture.assert_healthy();
        }
    }
}

/// An agent without tables, or a power cut, leaves the table of an earlier copy.
#[test]
fn outdated_table_does_not_hide_a_reverted_change() {
    let (fixture, file) = Fixture::with_copied_database();
    let path = fixture.store.digests_path(fixture.id("database"));
    let table = fs::read(&path).unwrap();
    for bytes in [b"row".to_vec(), random_bytes(3, 1)] {
        file.write_all_at(&bytes, 0).unwrap();
        fixture.copy();
        fixture.assert_healthy();
        fs::write(&path, &table).unwrap();
    }
    let patch = fixture.store.patch_path(fixture.id("database"));
    fs::remove_file(fixture.source.join("database")).unwrap();
    fixture.copy();
    assert!(!path.exists() && !patch.exists());
}
