//! Pauses all processes below a cgroup. The processes get no signal.

use std::fs;
use std::io;
use std::path::PathBuf;

use super::CgroupHierarchy;

#[derive(Debug, PartialEq, Eq)]
pub struct CgroupFreezer {
    directory: PathBuf,
    is_v2: bool,
}

impl CgroupFreezer {
    /// Returns the freezers of those cgroups that exist.
    pub fn find_all(paths: impl IntoIterator<Item = String>) -> io::Result<Vec<Self>> {
        let (hierarchy, mut freezers) = (CgroupHierarchy::detect()?, Vec::new());
        for path in paths {
            let directory = hierarchy.controller_dir("freezer", &path);
            let directory =
                directory.ok_or_else(|| io::Error::other("the cgroup controller freezer is not mounted"))?;
            if directory.try_exists()? {
                freezers.push(Self { directory, is_v2: hierarchy.is_v2() });
            }
        }
        Ok(freezers)
    }

    /// Processes freeze when their system calls have ended.
    pub fn set_frozen(&self, is_frozen: bool) -> io::Result<()> {
        let (file, value) = match (self.is_v2, is_frozen) {
            (true, true) => ("cgroup.freeze", "1"),
            (true, false) => ("cgroup.freeze", "0"),
            (false, true) => ("freezer.state", "FROZEN"),
            (false, false) => ("freezer.state", "THAWED"),
        };
        fs::write(self.directory.join(file), value)
    }

    pub fn is_frozen(&self) -> io::Result<bool> {
        let (file, line) =
            if self.is_v2 { ("cgroup.events", "frozen 1") } else { ("freezer.state", "FROZEN") };
        Ok(fs::read_to_string(self.directory.join(file))?.lines().any(|actual_line| actual_line == line))
    }
}
