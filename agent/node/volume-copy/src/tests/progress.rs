use std::sync::mpsc;

use super::*;

type Reports = mpsc::Receiver<(u64, Option<u64>)>;

fn connect_observed() -> [(CopyChannel, Reports); 2] {
    <[UnixStream; 2]>::from(UnixStream::pair().unwrap()).map(|stream| {
        let (mut channel, (sender, reports)) = (CopyChannel::new(stream), mpsc::channel());
        channel.observe_progress(move |done, total| sender.send((done, total)).unwrap());
        (channel, reports)
    })
}

/// Checks that the bytes grow up to the total, and returns the largest step.
fn check_reports(reports: &Reports, total: u64) -> u64 {
    let (done, totals): (Vec<u64>, Vec<Option<u64>>) = reports.try_iter().unzip();
    assert!(totals.iter().all(|reported| *reported == Some(total)), "{totals:?}");
    assert!(done.is_sorted() && done.last() == Some(&total), "{done:?}");
    done.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
}

#[test]
fn copies_verifications_and_comparisons_count_up_to_their_total() {
    let fixture = Fixture::new();
    fs::write(fixture.source.join("large"), vec![1; 9 << 20]).unwrap();
    fs::write(fixture.source.join("small"), "x").unwrap();
    File::create(fixture.source.join("sparse")).unwrap().set_len(1 << 20).unwrap();
    wait_for_ctime_tick();
    let source_bytes = sys::measure_disk_usage(&[&fixture.source]).bytes;
    let origin = CopyOrigin { source_bytes, ..CopyOrigin::default() };
    for verifies_first in [false, true] {
        let [(channel, sent), (mut other_end, verified)] = connect_observed();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                other_end.read_peer_request().unwrap();
                receive_copy(&fixture.store, origin.clone(), verifies_first, &mut other_end).unwrap();
            });
            let copy = StartedCopy::begin(&fixture.source, origin.clone(), verifies_first, channel).unwrap();
            send_copies(vec![copy], &fixture.writers).unwrap();
        });
        if verifies_first {
            // The unchanged files are skipped.
            assert_eq!(check_reports(&sent, source_bytes), 9 << 20);
            assert!(check_reports(&verified, (10 << 20) + 1) <= 9 << 20);
        } else {
            assert_eq!(check_reports(&sent, source_bytes), 8 << 10);
        }
    }
    let [(channel, compared), (mut other_end, _)] = connect_observed();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            other_end.read_peer_request().and_then(|_| answer_comparison(&fixture.source, &mut other_end))
        });
        send_comparison(&fixture.source, origin, channel, &fixture.path("missing")).unwrap();
    });
    assert!(check_reports(&compared, source_bytes) <= 8 << 20);
}
