//! Runs the system's programs for disks and files.

use std::process::{Command, Output};

use crate::error::{DataDiskError, Result};

/// How many lines of a program's output an error shows.
const MAX_OUTPUT_LINES: usize = 4;

#[derive(Clone, Copy)]
pub(crate) struct SystemProgram {
    name: &'static str,
    package: &'static str,
}

pub(crate) const BLKID: SystemProgram = SystemProgram { name: "blkid", package: "util-linux" };
pub(crate) const LSBLK: SystemProgram = SystemProgram { name: "lsblk", package: "util-linux" };
pub(crate) const WIPEFS: SystemProgram = SystemProgram { name: "wipefs", package: "util-linux" };
pub(crate) const MKFS: SystemProgram = SystemProgram { name: "mkfs.ext4", package: "e2fsprogs" };
pub(crate) const E2FSCK: SystemProgram = SystemProgram { name: "e2fsck", package: "e2fsprogs" };
pub(crate) const CP: SystemProgram = SystemProgram { name: "cp", package: "coreutils" };

impl SystemProgram {
    /// Runs the program and returns its output, whatever its exit code.
    pub(crate) fn output(self, configure: impl FnOnce(&mut Command) -> &mut Command) -> Result<Output> {
        let mut command = Command::new(self.name);
        // After `su`, PATH lacks the directories for administrators.
        command.env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("LC_ALL", "C");
        configure(&mut command).output().map_err(|source| DataDiskError::ProgramStart {
            program: self.name,
            package: self.package,
            source,
        })
    }

    /// Runs the program and returns its standard output. Fails unless its exit code is 0.
    pub(crate) fn run(self, configure: impl FnOnce(&mut Command) -> &mut Command) -> Result<String> {
        let output = self.output(configure)?;
        if !output.status.success() {
            return Err(self.failure(&output));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    pub(crate) fn failure(self, output: &Output) -> DataDiskError {
        DataDiskError::ProgramFailed { program: self.name, output: summarize_output(output) }
    }
}

pub(crate) fn summarize_output(output: &Output) -> String {
    let texts = [&output.stderr, &output.stdout].map(|bytes| String::from_utf8_lossy(bytes));
    let lines = texts.iter().flat_map(|text| text.lines()).map(str::trim).filter(|line| !line.is_empty());
    let lines: Vec<&str> = lines.take(MAX_OUTPUT_LINES).collect();
    if lines.is_empty() { output.status.to_string() } else { lines.join(" ") }
}

/// Runs blkid, which exits with 2 if it finds nothing.
pub(crate) fn run_blkid(configure: impl FnOnce(&mut Command) -> &mut Command) -> Result<String> {
    let output = BLKID.output(configure)?;
    match output.status.code() {
        Some(0 | 2) => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        _ => Err(BLKID.failure(&output)),
    }
}

/// Returns the paths of the devices that have a tag such as `UUID=...`. Does not use blkid's cache, which can be outdated.
pub(crate) fn find_devices(tag: &str) -> Result<Vec<String>> {
    let devices = run_blkid(|blkid| blkid.args(["-c", "/dev/null", "-o", "device", "-t", tag]))?;
    Ok(devices.lines().map(str::to_owned).collect())
}
