//! Copies that need more than the versions of the files of one tree.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

use super::*;

/// Lets `write` change files, with the lock of the writers, until `run` has returned.
fn while_writing<T>(writers: &LockedWriters, write: impl Fn(u64) + Sync, run: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                let lock = writers.lock.lock();
                write(number);
                parking_lot::MutexGuard::unlock_fair(lock);
            }
        });
        let result = run();
        is_done.store(true, Ordering::SeqCst);
        result
    })
}

fn read_copied_file(fixture: &Fixture, name: &str) -> Vec<u8> {
    let (restored, damaged) = (fixture.path("restored"), fixture.path("damaged"));
    restore_copy(&fixture.store, &restored, &damaged, RestoreCheck::AllContent, || Ok(())).unwrap();
    fs::read(restored.join(name)).unwrap()
}

#[test]
fn trees_that_are_sent_together_show_one_instant() {
    let fixtures = [Fixture::new(), Fixture::new()];
    let write = |number: u64| {
        fixtures
            .iter()
            .for_each(|fixture| fs::write(fixture.source.join("count"), number.to_string()).unwrap())
    };
    write(0);
    let send = || {
        std::thread::scope(|scope| {
            let begin = |fixture| {
                let (fixture, (sending_end, receiving_end)): (&Fixture, _) =
                    (fixture, UnixStream::pair().unwrap());
                scope.spawn(move || {
                    let mut channel = CopyChannel::new(receiving_end);
                    channel.read_peer_request().unwrap();
                    receive_copy(&fixture.store, CopyOrigin::default(), false, &mut channel)
                });
                StartedCopy::begin(
                    &fixture.source,
                    CopyOrigin::default(),
                    false,
                    CopyChannel::new(sending_end),
                )
                .unwrap()
            };
            send_copies(fixtures.iter().map(begin).collect(), &fixtures[0].writers)
        })
    };
    while_writing(&fixtures[0].writers, write, send).unwrap();
    assert_eq!(read_copied_file(&fixtures[0], "count"), read_copied_file(&fixtures[1], "count"));
}

#[test]
fn sender_learns_whether_the_receiver_has_lost_its_copy() {
    let fixture = Fixture::new();
    assert_eq!([(); 2].map(|()| fixture.copy().had_previous_copy), [false, true]);
    fixture.store.delete().unwrap();
    assert!(!fixture.copy().had_previous_copy);
}

mod as_root {
    use super::*;

    #[repr(align(4096))]
    struct Page([u8; 4096]);

    #[test]
    fn file_with_direct_writes_is_copied_at_one_instant() {
        with_ext4_fixture(|fixture| {
            let path = fixture.source.join("table");
            fs::write(&path, vec![1; 8 << 20]).unwrap();
            let flags = rustix::fs::OFlags::DIRECT.bits().cast_signed();
            let file = File::options().write(true).custom_flags(flags).open(&path).unwrap();
            // Each round gives the same number to the first page and to the last page.
            let write = |number: u64| {
                let page = Page([number as u8; 4096]);
                [0, (8 << 20) - 4096]
                    .into_iter()
                    .for_each(|offset| file.write_all_at(&page.0, offset).unwrap());
            };
            write(0);
            while_writing(&fixture.writers, write, || fixture.copy_at_most(usize::MAX)).unwrap();
            let copied = read_copied_file(fixture, "table");
            assert_eq!(copied[..4096], copied[(8 << 20) - 4096..]);
        });
    }
}
