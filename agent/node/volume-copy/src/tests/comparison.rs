use super::*;
use crate::block::BAD_SECTOR_BYTE;
use crate::protocol::{ComparedBatch, ComparedEntry, SenderRequest};

fn compare(old: &Path, new: &Path) -> Result<Vec<PathBuf>, CopyError> {
    compare_with_versions(old, new, &old.with_file_name("missing"))
}

pub(super) fn compare_with_versions(
    old: &Path,
    new: &Path,
    versions: &Path,
) -> Result<Vec<PathBuf>, CopyError> {
    let (sending_end, answering_end) = UnixStream::pair().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut channel = CopyChannel::new(answering_end);
            assert_eq!(channel.read_peer_request().unwrap(), PeerRequest::Compare(CopyOrigin::default()));
            answer_comparison(new, &mut channel)
        });
        send_comparison(old, CopyOrigin::default(), CopyChannel::new(sending_end), versions)
    })
}

/// Changes a file as a card does, not as a pod does.
fn change_keeping_mtime(path: &Path, change: impl FnOnce(&Path) -> io::Result<()>) {
    let metadata = fs::symlink_metadata(path).unwrap();
    change(path).unwrap();
    let time = rustix::fs::Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
    let times = rustix::fs::Timestamps { last_access: time, last_modification: time };
    rustix::fs::utimensat(rustix::fs::CWD, path, &times, rustix::fs::AtFlags::SYMLINK_NOFOLLOW).unwrap();
}

#[test]
fn comparison_reports_damage_and_skips_the_changes_of_a_pod() {
    let fixture = Fixture::new();
    for name in
        ["bad-sector", "short", "written", "card/lost", "pod/deleted", "pod/replaced/file", "pod/fifo"]
    {
        fs::create_dir_all(fixture.source.join(name).parent().unwrap()).unwrap();
        fs::write(fixture.source.join(name), "data").unwrap();
    }
    fs::write(fixture.source.join("large"), random_bytes(9 << 20, 1)).unwrap();
    File::create(fixture.source.join("sparse")).unwrap().set_len(1 << 30).unwrap();
    std::os::unix::fs::symlink("a", fixture.source.join("link")).unwrap();
    fixture.copy();
    let new = fixture.restore();
    assert_eq!(compare(&fixture.source, &new).unwrap(), Vec::<PathBuf>::new());

    let write_at = |path: &Path, bytes: &[u8], offset| {
        File::options().write(true).open(path)?.write_all_at(bytes, offset)
    };
    change_keeping_mtime(&new.join("bad-sector"), |path| fs::write(path, [BAD_SECTOR_BYTE; 4]));
    change_keeping_mtime(&new.join("short"), |path| fs::write(path, "da"));
    change_keeping_mtime(&new.join("large"), |path| write_at(path, b"flipped", 17 << 19));
    change_keeping_mtime(&new.join("sparse"), |path| write_at(path, &random_bytes(9 << 20, 2), 1 << 20));
    change_keeping_mtime(&new.join("card"), |path| fs::remove_file(path.join("lost")));
    change_keeping_mtime(&new.join("link"), |path| {
        fs::remove_file(path).and_then(|()| std::os::unix::fs::symlink("b", path))
    });
    fs::write(new.join("written"), "other data").unwrap();
    fs::remove_file(new.join("pod/deleted")).unwrap();
    fs::remove_file(new.join("pod/fifo")).unwrap();
    rustix::fs::mkfifoat(rustix::fs::CWD, new.join("pod/fifo"), rustix::fs::Mode::RUSR).unwrap();
    // Following the link would find a difference.
    fs::rename(new.join("pod/replaced"), new.join("pod/moved")).unwrap();
    change_keeping_mtime(&new.join("pod/moved/file"), |path| fs::write(path, "other data"));
    std::os::unix::fs::symlink("moved", new.join("pod/replaced")).unwrap();
    let expected = ["bad-sector", "card/lost", "large", "link", "short", "sparse"].map(PathBuf::from);
    assert_eq!(compare(&fixture.source, &new).unwrap(), expected);
}

#[test]
fn comparison_returns_at_most_1000_paths() {
    let (fixture, padding) = (Fixture::new(), "x".repeat(240));
    (0..3000).for_each(|number| fs::write(fixture.source.join(format!("{number}{padding}")), "").unwrap());
    fs::create_dir(fixture.path("new")).unwrap();
    let mtime = fs::metadata(&fixture.source).unwrap().modified().unwrap();
    File::open(fixture.path("new")).unwrap().set_modified(mtime).unwrap();
    assert_eq!(compare(&fixture.source, &fixture.path("new")).unwrap().len(), 1000);
    assert!(matches!(compare(&fixture.source, &fixture.path("missing")), Err(CopyError::Refused(_))));
}

#[test]
fn comparison_refuses_paths_outside_of_the_directory() {
    let fixture = Fixture::new();
    for path in [Path::new("../copy"), fixture.store.path()] {
        let (sending_end, answering_end) = UnixStream::pair().unwrap();
        let entries = vec![ComparedEntry { path: path.to_str().unwrap().into(), ..Default::default() }];
        let mut channel = CopyChannel::new(sending_end);
        channel.queue_request(SenderRequest::CompareBatch(ComparedBatch { entries }));
        channel.flush().unwrap();
        let result = answer_comparison(&fixture.source, &mut CopyChannel::new(answering_end));
        assert!(matches!(result, Err(CopyError::Protocol(_))));
    }
}
