//! Restores random files into a pipe, so nothing is written to the card. restic verifies the checksum of each block.

use std::io::{self, BufRead, Read};

use serde::Deserialize;

use crate::error::Result;
use crate::repository::process::{ResticSession, RunMode};
use crate::rules::failure::FailureCause;

const FILES_PER_SNAPSHOT: usize = 2;
/// Of a larger file, only the beginning is restored, because providers charge for downloads.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// A line of `restic ls --json`. Only a regular file has a size.
#[derive(Deserialize)]
struct SampleFile {
    path: String,
    size: u64,
}

/// Gives each file the same chance, without keeping the list in memory.
fn choose_sample(listing: &mut dyn BufRead) -> Vec<SampleFile> {
    let files = listing.lines().map_while(io::Result::ok).filter_map(|line| serde_json::from_str(&line).ok());
    // JSON cannot express a name that is not UTF-8.
    let files =
        files.filter(|file: &SampleFile| file.size > 0 && !file.path.contains(char::REPLACEMENT_CHARACTER));
    rand::seq::IteratorRandom::sample(files, &mut rand::rng(), FILES_PER_SNAPSHOT)
}

impl ResticSession {
    pub(crate) fn restore_sample(&self, id: &str) -> Result<()> {
        let mut sample = Vec::new();
        let mut choose = |listing: &mut dyn BufRead| sample = choose_sample(listing);
        self.execute(RunMode::Long, &["ls", "--no-lock", "--json", id], Some(&mut choose))?
            .ensure_success()?;
        for SampleFile { path, size } in sample {
            let mut received = 0;
            let mut count = |content: &mut dyn BufRead| {
                received = io::copy(&mut content.take(MAX_FILE_BYTES), &mut io::sink()).unwrap_or_default();
            };
            let run = self.execute(RunMode::Long, &["dump", "--no-lock", id, &path], Some(&mut count))?;
            // restic fails when the pipe is closed before the end of a large file.
            if received != size.min(MAX_FILE_BYTES) {
                run.ensure_success()?;
                let detail = format!("{path:?} of the backup {id} has {received} instead of {size} bytes");
                return Err(FailureCause::Damaged.with_detail(detail).into());
            }
        }
        Ok(())
    }
}
