//! Finds out why an update was rolled back, from the files that its trial boots left on the data partition.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::{fmt, io};

use serde::Serialize;

/// The recipe `upgrade-report` writes the reason and the journal of a boot whose agent did not become healthy to this file.
const FAILED_UPDATE_LOG: &str = "var/log/bramble/failed-update.log";
/// The recipe `boot-report` copies the last report of `/init` to this file.
const BOOT_PROBLEM_REPORT: &str = "var/log/bramble/last-boot-problem.txt";
/// The reports of `/init` begin with these words. Other reports, such as a missing address, can be from any later boot.
const FAILED_BOOT_PREFIX: &str = "Bramble could not boot: ";
/// The reason becomes a part of an annotation.
const MAX_REASON_BYTES: u64 = 400;

/// Why the last update was rolled back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RollbackReport {
    pub reason: String,
    /// The absolute path of the failed boot's log, if that boot could write one.
    pub log: Option<String>,
}

impl RollbackReport {
    /// Empties the log of an earlier update below `root`, before a trial. The modification time of the empty file separates
    /// the reports of this trial from older ones.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn reset(root: &Path) -> io::Result<()> {
        let path = root.join(FAILED_UPDATE_LOG);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        sys::write_atomic(&path, b"")
    }

    /// Reads the report below `root`. It only has a meaning if the boot state says that the last trial failed.
    #[must_use]
    pub fn read(root: &Path) -> Self {
        let modified = |name| fs::metadata(root.join(name)).and_then(|file| file.modified()).ok();
        let report = [(FAILED_UPDATE_LOG, ""), (BOOT_PROBLEM_REPORT, FAILED_BOOT_PREFIX)]
            .into_iter()
            .filter(|(name, _)| modified(*name) >= modified(FAILED_UPDATE_LOG))
            .find_map(|(name, prefix)| {
                let reason = read_first_line(&root.join(name))?.strip_prefix(prefix)?.to_owned();
                Some(Self { reason, log: Some(format!("/{name}")) })
            });
        report.unwrap_or_else(|| Self {
            reason: "the new system left no log: its kernel did not start or found no disk, it hung, or the power failed"
                .to_owned(),
            log: None,
        })
    }
}

impl fmt::Display for RollbackReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.reason)?;
        self.log.iter().try_for_each(|log| write!(f, " (see {log} on the node)"))
    }
}

/// Returns `None` if the file is missing or its first line is empty.
fn read_first_line(path: &Path) -> Option<String> {
    let mut line = Vec::new();
    BufReader::new(File::open(path).ok()?.take(MAX_REASON_BYTES)).read_until(b'\n', &mut line).ok()?;
    Some(String::from_utf8_lossy(&line).trim().to_owned()).filter(|line| !line.is_empty())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn report_names_only_a_log_of_the_last_trial() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let write = |name: &str, text: &str, time| {
            fs::write(root.join(name), text).unwrap();
            File::open(root.join(name)).unwrap().set_modified(time).unwrap();
        };
        let (now, hour) = (SystemTime::now(), Duration::from_secs(3600));
        assert_eq!(RollbackReport::read(root).log, None);
        RollbackReport::reset(root).unwrap();
        write(BOOT_PROBLEM_REPORT, "Bramble could not boot: no data\r\n", now - hour);
        assert_eq!(RollbackReport::read(root).log, None, "the report is older than the update");
        write(BOOT_PROBLEM_REPORT, "Bramble has no address\r\n", now + hour);
        assert_eq!(RollbackReport::read(root).log, None, "a later problem is not the reason");

        write(BOOT_PROBLEM_REPORT, "Bramble could not boot: no root\r\n\r\nmore", now + hour);
        assert_eq!(
            RollbackReport::read(root).to_string(),
            "no root (see /var/log/bramble/last-boot-problem.txt on the node)"
        );
        write(FAILED_UPDATE_LOG, "version 2: no leader\n\njournal", now);
        assert_eq!(
            RollbackReport::read(root).to_string(),
            "version 2: no leader (see /var/log/bramble/failed-update.log on the node)"
        );

        fs::remove_file(root.join(BOOT_PROBLEM_REPORT)).unwrap();
        RollbackReport::reset(root).unwrap();
        assert_eq!(RollbackReport::read(root).log, None, "the log belongs to the previous update");
    }
}
