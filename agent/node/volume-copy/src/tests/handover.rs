//! The last changes of a move: what arrives, and how much work it takes.

use super::*;

/// What both nodes keep between the copy of a move and its last changes.
struct PreparedMove {
    watched: Option<WatchedCopy>,
    prebuilt: PrebuiltDirectory,
}

fn final_origin() -> CopyOrigin {
    CopyOrigin { history: rand::random::<[u8; 8]>().into(), is_final: true, ..CopyOrigin::default() }
}

impl Fixture {
    fn connect<T>(&self, prebuilt: Option<&mut PrebuiltDirectory>, send: impl FnOnce(CopyChannel) -> T) -> T {
        let (sending_end, receiving_end) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut channel = CopyChannel::new(receiving_end);
                let Ok(PeerRequest::Copy { origin, base, .. }) = channel.read_peer_request() else { return };
                let _ = match prebuilt {
                    Some(prebuilt) => {
                        receive_last_changes(&self.store, origin, base.as_deref(), prebuilt, &mut channel)
                    }
                    None => receive_copy(&self.store, origin, false, &mut channel),
                };
            });
            send(CopyChannel::new(sending_end))
        })
    }

    fn prepare_move(&self) -> PreparedMove {
        ["prebuilt", "moved"].iter().for_each(|name| sys::remove_tree(&self.path(name)).unwrap());
        sys::ignore_missing(fs::remove_file(self.path("sent"))).unwrap();
        wait_for_ctime_tick();
        let (_, watched) = self.connect(None, |channel| {
            send_watched_copy(
                &self.source,
                final_origin(),
                false,
                channel,
                &self.writers,
                &self.path("versions"),
            )
            .unwrap()
        });
        let prebuilt = PrebuiltDirectory::build(&self.store, &self.path("prebuilt"), |_| Ok(())).unwrap();
        PreparedMove { watched, prebuilt }
    }

    fn hand_over(&self, PreparedMove { watched, prebuilt }: &mut PreparedMove) -> CopyStatistics {
        wait_for_ctime_tick();
        let (source, origin, writers) = (&self.source, final_origin(), &self.writers);
        let send =
            |channel| send_last_changes(source, origin, watched.take(), channel, writers, &self.path("sent"));
        self.connect(Some(prebuilt), send).unwrap()
    }

    fn finish_move(&self, prepared: PreparedMove) -> Result<(), CopyError> {
        prepared.prebuilt.finish(&self.store, &self.path("moved"), &|_, _| Ok(()))
    }

    fn compare_moved(&self) -> Vec<PathBuf> {
        comparison::compare_with_versions(&self.source, &self.path("moved"), &self.path("sent")).unwrap()
    }

    fn assert_moved(&self) {
        assert_same_tree(&describe_tree(&self.source), &self.path("moved"));
        assert_eq!(self.compare_moved(), Vec::<PathBuf>::new());
    }

    fn create_files(&self, directories: u32, files: u32) {
        for directory in 0..directories {
            fs::create_dir(self.source.join(directory.to_string())).unwrap();
            (0..files)
                .for_each(|file| fs::write(self.source.join(format!("{directory}/{file}")), "old").unwrap());
        }
    }

    /// Also moves files out of the volume and back.
    fn change_randomly(&self, random: &mut impl RngExt) {
        let [path, other_path] = [(); 2].map(|()| {
            let top = if random.random_ratio(1, 10) { self.path("outside") } else { self.source.clone() };
            top.join(
                (0..random.random_range(1..4))
                    .map(|_| random.random_range(0..3).to_string())
                    .collect::<PathBuf>(),
            )
        });
        let (number, no_follow) = (random.random_range(1..20_000), rustix::fs::AtFlags::SYMLINK_NOFOLLOW);
        let time = rustix::fs::Timespec { tv_sec: number as i64, tv_nsec: 0 };
        let times = rustix::fs::Timestamps { last_access: time, last_modification: time };
        // Errors are ignored, because a random path often has the wrong file type for the operation.
        let _ = match random.random_range(0..14) {
            0..3 => fs::create_dir_all(&path),
            3 | 4 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
            5..8 => fs::rename(&path, other_path),
            8 => fs::hard_link(&path, other_path),
            9 => std::os::unix::fs::symlink(format!("missing/{number}"), &path),
            10 => rustix::fs::utimensat(rustix::fs::CWD, &path, &times, no_follow).map_err(Into::into),
            11 => fs::set_permissions(&path, fs::Permissions::from_mode(0o700 + number as u32 % 0o100)),
            _ => fs::write(&path, random_bytes(number, random.random())),
        };
    }

    fn move_random_changes(&self, rounds: u32, uses_log: bool) {
        let mut random = rand::rngs::StdRng::seed_from_u64(3);
        fs::create_dir(self.path("outside")).unwrap();
        for _ in 0..rounds {
            let mut prepared = self.prepare_move();
            prepared.watched.take_if(|_| !uses_log);
            (0..random.random_range(0..60)).for_each(|_| self.change_randomly(&mut random));
            self.hand_over(&mut prepared);
            // Only a move that has continued from the watched copy has renamed its versions.
            assert!(!(uses_log && self.path("versions").exists()));
            self.finish_move(prepared).unwrap();
            self.assert_moved();
            assert_same_tree(&describe_tree(&self.source), &self.restore());
        }
    }
}

#[test]
fn prebuilt_directory_gets_random_changes() {
    Fixture::new().move_random_changes(40, false);
}

#[test]
fn change_after_a_pass_over_all_files_keeps_the_old_directory() {
    let fixture = Fixture::new();
    fixture.create_files(1, 2);
    let mut prepared = fixture.prepare_move();
    prepared.watched = None;
    fixture.hand_over(&mut prepared);
    fixture.finish_move(prepared).unwrap();
    fs::write(fixture.source.join("0/1"), "late").unwrap();
    assert_eq!(fixture.compare_moved(), [PathBuf::from("0/1")]);
}

#[test]
fn prebuilt_directory_reads_only_what_has_changed() {
    let fixture = Fixture::new();
    fixture.create_files(3, 3);
    let (path, flags) = (|name| fixture.source.join(name), rustix::fs::XattrFlags::empty());
    let has_xattr = rustix::fs::setxattr(path("0/0"), "user.test", b"value", flags).is_ok();
    let mut prepared = fixture.prepare_move();
    assert_eq!(rustix::fs::removexattr(path("0/0"), "user.test").is_ok(), has_xattr);
    fs::write(path("0/0"), "new").unwrap();
    fs::rename(path("1"), path("0/moved")).unwrap();
    fixture.hand_over(&mut prepared);
    for name in ["0/1", "0/moved/0", "2", "2/0"] {
        fs::remove_file(fixture.store.object_path(path(name).metadata().unwrap().ino())).unwrap();
    }
    fixture.finish_move(prepared).unwrap();
    fixture.assert_moved();
    assert!(rustix::fs::getxattr(fixture.path("moved/0/0"), "user.test", &mut [0u8; 8][..]).is_err());
}

#[test]
fn prebuilt_directory_is_refused_after_damage_or_other_commits() {
    let faults: [fn(&Fixture, &mut PreparedMove, &Path); 4] = [
        |fixture, prepared, object| {
            fixture.hand_over(prepared);
            fs::write(object, "bad").unwrap();
        },
        |fixture, prepared, object| {
            fs::remove_file(object).unwrap();
            fixture.hand_over(prepared);
        },
        |fixture, prepared, _| {
            fixture.transfer(final_origin(), false, usize::MAX).unwrap();
            fixture.hand_over(prepared);
        },
        |fixture, prepared, _| {
            fixture.hand_over(prepared);
            fixture.hand_over(prepared);
        },
    ];
    for fault in faults {
        let fixture = Fixture::new();
        fixture.create_files(1, 1);
        let (mut prepared, file) = (fixture.prepare_move(), fixture.source.join("0/0"));
        fs::write(&file, "new").unwrap();
        fault(&fixture, &mut prepared, &fixture.store.object_path(file.metadata().unwrap().ino()));
        assert!(matches!(fixture.finish_move(prepared), Err(CopyError::Damaged(_))));
        assert!(!fixture.path("moved").exists());
    }
}

/// Each test has a file system of its own, so that other tests cannot overflow its log.
mod as_root {
    use std::os::fd::AsRawFd;

    use nix::libc::{MAP_FAILED, MAP_SHARED, PROT_WRITE, mmap, munmap};

    use super::*;

    /// Unlike tmpfs, ext4 gives the numbers of deleted files to new files.
    #[test]
    fn logged_random_changes_arrive() {
        with_ext4_fixture(|fixture| fixture.move_random_changes(150, true));
    }

    #[test]
    fn work_for_the_last_changes_does_not_depend_on_the_other_files() {
        let measure = |directories| {
            with_ext4_fixture(|fixture| {
                fixture.create_files(directories, 100);
                let mut prepared = fixture.prepare_move();
                (0..10).for_each(|file| fs::write(fixture.source.join(format!("0/{file}")), "new").unwrap());
                fs::write(fixture.source.join("1/new"), "new").unwrap();
                // A receiver that went through the whole copy would delete this object.
                let foreign_object = fixture.store.object_path(1 << 40);
                crate::store::open_for_writing(&foreign_object).unwrap();
                let statistics = fixture.hand_over(&mut prepared);
                fixture.finish_move(prepared).unwrap();
                fixture.assert_moved();
                assert!(foreign_object.exists() && statistics.transferred_bytes < 4000, "{statistics:?}");
                statistics.visited_files
            })
        };
        assert_eq!([measure(2), measure(40)], [14, 14]);
    }

    #[test]
    fn export_lacks_the_files_that_the_last_changes_have_deleted() {
        with_ext4_fixture(|fixture| {
            fixture.create_files(2, 2);
            let mut prepared = fixture.prepare_move();
            fs::remove_dir_all(fixture.source.join("1")).unwrap();
            fixture.hand_over(&mut prepared);
            let (unpacked, damaged) = fixture.export();
            assert!(damaged.is_empty(), "{damaged:?}");
            assert_eq!(sys::list_directory(&unpacked), [unpacked.join("0")]);
        });
    }

    #[test]
    fn overflow_of_the_log_leads_to_a_complete_pass() {
        with_ext4_fixture(|fixture| {
            fixture.create_files(2, 100);
            let mut prepared = fixture.prepare_move();
            let queue_length = fs::read_to_string("/proc/sys/fs/fanotify/max_queued_events").unwrap();
            prepared.watched.as_ref().unwrap().stall_log(|| {
                for number in 0..queue_length.trim().parse().unwrap() {
                    File::create(fixture.path(&u32::to_string(&number))).unwrap();
                }
                fs::write(fixture.source.join("0/0"), "new").unwrap();
            });
            assert!(fixture.hand_over(&mut prepared).visited_files > 200);
            fixture.finish_move(prepared).unwrap();
            fixture.assert_moved();
        });
    }

    #[test]
    #[allow(unsafe_code)]
    fn mapped_write_arrives_or_fails_the_comparison() {
        with_ext4_fixture(|fixture| {
            fixture.create_files(1, 2);
            let [ended_mapping, remaining_mapping] = ["0/0", "0/1"].map(|name| {
                let file = File::options().read(true).write(true).open(fixture.source.join(name)).unwrap();
                // SAFETY: the kernel chooses the address.
                let address =
                    unsafe { mmap(std::ptr::null_mut(), 1, PROT_WRITE, MAP_SHARED, file.as_raw_fd(), 0) };
                assert_ne!(address, MAP_FAILED);
                address
            });
            let mut prepared = fixture.prepare_move();
            // SAFETY: both mappings have one writable byte, and the first mapping is not used again.
            unsafe {
                [ended_mapping, remaining_mapping]
                    .iter()
                    .for_each(|byte| byte.cast::<u8>().write_volatile(b'!'));
                munmap(ended_mapping, 1);
            }
            fixture.hand_over(&mut prepared);
            // SAFETY: the mapping is not used again.
            unsafe { munmap(remaining_mapping, 1) };
            fixture.finish_move(prepared).unwrap();
            assert_eq!(fs::read(fixture.path("moved/0/0")).unwrap(), b"!ld");
            assert_eq!(fixture.compare_moved(), [Path::new("0/1")]);
        });
    }
}
