use super::*;
use crate::store::now_seconds;

fn write_files(root: &Path) {
    for directory in ["photos/old", "database"] {
        fs::create_dir_all(root.join(directory)).unwrap();
    }
    for (name, length) in [
        ("photos/old/a", 2 << 20),
        ("photos/b", 10),
        ("database/table", 3 << 20),
        ("database/log", 9000),
        ("empty", 0),
    ] {
        fs::write(root.join(name), random_bytes(length, length as u64)).unwrap();
    }
    fs::hard_link(root.join("photos/b"), root.join("database/b")).unwrap();
    std::os::unix::fs::symlink("/etc", root.join("link")).unwrap();
}

/// Returns a time that is after the ctime of all earlier changes, and not after the ctime of later changes.
fn wait_for_next_second() -> i64 {
    let second = now_seconds() + 1;
    while now_seconds() < second {
        wait_for_ctime_tick();
    }
    wait_for_ctime_tick();
    second.cast_signed()
}

#[test]
fn converted_directory_keeps_its_files() {
    let fixture = Fixture::new();
    write_files(&fixture.source);
    let inode = |root: &Path| root.join("database/table").metadata().unwrap().ino();
    let (expected, expected_inode) = (describe_tree(&fixture.source), inode(&fixture.source));
    convert_to_copy(&fixture.source, &fixture.store, CopyOrigin::default()).unwrap();
    fs::remove_dir_all(&fixture.source).unwrap();
    assert!(describe_tree(&fixture.restore()) == expected);
    assert_eq!(inode(&fixture.path("restored")), expected_inode);
}

#[test]
fn each_change_of_a_resting_part_is_noticed() {
    let changes = [
        "printf x 1<>photos/old/a",
        "rm photos/old/a",
        "touch photos/old/new",
        "mv database moved",
        "chmod 600 database/table",
    ];
    let fixtures = changes.map(|_| Fixture::new());
    fixtures.iter().for_each(|fixture| write_files(&fixture.source));
    let changed_since = wait_for_next_second();
    for (change, Fixture { source, writers, directory, .. }) in changes.iter().zip(&fixtures) {
        fs::write(source.join("database/log"), "new").unwrap();
        let snapshot = DirectorySnapshot::take(
            source,
            &directory.path().join("scratch"),
            changed_since,
            |usage| usage.bytes <= 1 << 20,
            writers,
        )
        .unwrap();
        snapshot.verify().unwrap();
        assert!(
            std::process::Command::new("sh")
                .args(["-c", change])
                .current_dir(source)
                .status()
                .unwrap()
                .success()
        );
        assert!(matches!(snapshot.verify(), Err(CopyError::Changed(_))), "{change}");
    }
}

mod as_root {
    use super::*;

    #[test]
    fn snapshot_shows_one_instant_and_copies_only_recent_files() {
        let fixture = Fixture::new();
        let (source, scratch, target) = (&fixture.source, fixture.path("scratch"), fixture.path("target"));
        write_files(source);
        fs::create_dir(&target).unwrap();
        let changed_since = wait_for_next_second();
        let assert_shows = |snapshot: &DirectorySnapshot, expected| {
            snapshot.mount(&target).unwrap();
            let inodes = ["photos/b", "database/b"].map(|name| target.join(name).metadata().unwrap().ino());
            let files = describe_tree(&target);
            sys::unmount_below(&target).unwrap();
            assert!(files == expected && inodes[0] == inodes[1]);
            snapshot.verify().unwrap();
        };
        let take = || {
            DirectorySnapshot::take(
                source,
                &scratch,
                changed_since,
                |usage| usage.bytes <= 1 << 20,
                &fixture.writers,
            )
            .unwrap()
        };
        assert_shows(&take(), describe_tree(source));
        assert!(!scratch.exists());

        fs::write(source.join("database/log"), "at the instant").unwrap();
        let (snapshot, expected) = (take(), describe_tree(source));
        assert_eq!(describe_tree(&scratch).values().map(|(_, content)| content.len()).sum::<usize>(), 14);
        fs::write(source.join("database/log"), "later").unwrap();
        fs::write(source.join("database/next-log"), "later").unwrap();
        assert_shows(&snapshot, expected);
    }
}
