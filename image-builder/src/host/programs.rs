//! Runs programs of the build machine, such as mkfs.vfat, mtools, mke2fs and depmod.

use anyhow::{Context, Result, bail};
use std::process::Command;

/// Runs a program and returns its output. If it is missing, the error names the Debian package to install.
pub fn run_program(command: &mut Command, package: &str) -> Result<Vec<u8>> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command
        .env("LC_ALL", "C")
        .env("TZ", "UTC")
        .output()
        .with_context(|| format!("cannot run {name}: on Debian, install the package {package}"))?;
    if !output.status.success() {
        let error_output = String::from_utf8_lossy(&output.stderr);
        bail!(
            "{name}: {}: {}",
            output.status,
            error_output.lines().rev().take(5).collect::<Vec<_>>().join(" / ")
        );
    }
    Ok(output.stdout)
}

/// Returns `PATH` with the directories of Debian's administration programs, which only root has in its
/// `PATH`.
pub fn search_path() -> String {
    format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default())
}
