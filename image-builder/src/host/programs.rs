//! Runs programs of the build machine, such as mkfs.vfat, mtools, mke2fs and depmod.

use anyhow::{Context, Result, bail};
use std::process::{Command, Output};

/// Runs a program and returns its output. If it is missing, the error names the Debian package to install.
pub fn run_program(command: &mut Command, package: &str) -> Result<Vec<u8>> {
    let output = run_program_with_any_status(command, package)?;
    if !output.status.success() {
        let name = command.get_program().to_string_lossy();
        let error_output = String::from_utf8_lossy(&output.stderr);
        bail!(
            "{name}: {}: {}",
            output.status,
            error_output.lines().rev().take(5).collect::<Vec<_>>().join(" / ")
        );
    }
    Ok(output.stdout)
}

/// Like `run_program`, but the caller judges the exit status.
pub fn run_program_with_any_status(command: &mut Command, package: &str) -> Result<Output> {
    command.env("LC_ALL", "C").env("TZ", "UTC").output().with_context(|| {
        format!("cannot run {}: on Debian, install the package {package}", command.get_program().display())
    })
}

/// Returns `PATH` with the directories of Debian's administration programs, which only root has in its
/// `PATH`.
pub fn search_path() -> String {
    format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default())
}
