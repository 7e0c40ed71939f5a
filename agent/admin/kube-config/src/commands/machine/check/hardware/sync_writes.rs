//! Measures small synchronous writes, like those of the Raft log, and reads them back from the disk.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use ring::rand::{SecureRandom, SystemRandom};
use rustix::fs::{Advice, fadvise};

use crate::commands::machine::check::CheckResult;

const NAME: &str = "sync writes";
const BLOCK_BYTES: usize = 4096;
const MAX_WRITES: usize = 100;
const MAX_DURATION: Duration = Duration::from_secs(20);
/// Each change in the cluster waits for such a write.
const SLOW_MEDIAN: Duration = Duration::from_millis(50);
const SLOW_MAXIMUM: Duration = Duration::from_secs(1);

pub(super) fn test_sync_writes(directory: &Path) -> CheckResult {
    // The file has no name, so it also disappears after a crash.
    match tempfile::tempfile_in(directory).and_then(|mut file| write_and_verify(&mut file)) {
        Ok(durations) => describe_durations(durations),
        Err(error) => CheckResult::problem(
            NAME,
            format!("writing to {} failed: {error}", directory.display()),
            "if the disk is not full, replace the card",
        ),
    }
}

/// Returns the duration of each write.
fn write_and_verify(file: &mut File) -> io::Result<Vec<Duration>> {
    let mut data = vec![0; MAX_WRITES * BLOCK_BYTES];
    SystemRandom::new().fill(&mut data).map_err(|_| io::Error::other("the kernel gave no random numbers"))?;
    let (start, mut durations) = (Instant::now(), Vec::new());
    for block in data.chunks(BLOCK_BYTES).take_while(|_| start.elapsed() < MAX_DURATION) {
        let write_start = Instant::now();
        file.write_all(block)?;
        file.sync_data()?;
        durations.push(write_start.elapsed());
    }
    // Without this, the data would be read from the page cache.
    fadvise(&*file, 0, None, Advice::DontNeed)?;
    let mut stored_data = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut stored_data)?;
    if stored_data != data[..durations.len() * BLOCK_BYTES] {
        return Err(io::Error::other("the disk returned other data than was written"));
    }
    Ok(durations)
}

fn describe_durations(mut durations: Vec<Duration>) -> CheckResult {
    durations.sort();
    let (Some(&median), Some(&maximum)) = (durations.get(durations.len() / 2), durations.last()) else {
        return CheckResult::unknown(NAME, "nothing was written");
    };
    let found = format!("{} writes of 4 KiB: median {median:.1?}, longest {maximum:.1?}", durations.len());
    if median > SLOW_MEDIAN || maximum > SLOW_MAXIMUM {
        return CheckResult::warning(NAME, found, "use a card of class A1 or A2, or a USB disk");
    }
    CheckResult::ok(NAME, found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn slow_cards_are_found() {
        let check =
            |milliseconds: [u64; 3]| describe_durations(milliseconds.map(Duration::from_millis).into());
        assert_eq!(
            check([90, 4, 5]),
            CheckResult::ok(NAME, "3 writes of 4 KiB: median 5.0ms, longest 90.0ms")
        );
        assert_eq!(check([60, 70, 5]).status, CheckStatus::Warning);
        assert_eq!(check([4, 1500, 5]).status, CheckStatus::Warning);
    }

    #[test]
    fn writes_leave_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let check = test_sync_writes(directory.path());
        assert!(check.message.contains("writes of 4 KiB"), "{check}");
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        assert_eq!(test_sync_writes(&directory.path().join("missing")).status, CheckStatus::Problem);
    }
}
