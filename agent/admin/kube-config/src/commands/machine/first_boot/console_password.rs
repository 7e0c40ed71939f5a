//! Protects the shell on the screen and the serial line with the password from Raspberry Pi Imager.
//!
//! The hash becomes root's password in `/etc/shadow`. The SSH server accepts only keys, so it ignores this password.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use crate::host::files::replace_file;

/// The units of the console read this file as an `EnvironmentFile`. Without the file, they log root in.
const LOGIN_FILE: &str = "etc/bramble/console-password";
const SHADOW_FILE: &str = "etc/shadow";

/// `new_hash` is from Imager's files. Without it, an earlier password stays.
pub fn apply_console_password(root: &Path, new_hash: Option<&str>) -> Result<()> {
    let has_password = root.join(LOGIN_FILE).exists();
    if new_hash.is_none() && !has_password {
        return Ok(());
    }
    let read = |path| fs::read_to_string(root.join(path)).with_context(|| format!("reading /{path}"));
    let (shadow, passwd) = (read(SHADOW_FILE)?, read("etc/passwd")?);
    let mut entries: Vec<Vec<&str>> = shadow.lines().map(|line| line.split(':').collect()).collect();
    // The changed file hides the file of the slot. A user from a later update could not log in without an entry.
    for (name, _) in passwd.lines().filter_map(|line| line.split_once(':')) {
        if !entries.iter().any(|entry| entry[0] == name) {
            entries.push(vec![name, "!*", "", "0", "99999", "7", "", "", ""]);
        }
    }
    let root_hash = entries.iter_mut().find(|entry| entry[0] == "root").and_then(|entry| entry.get_mut(1));
    let root_hash = root_hash.context("/etc/shadow has no entry for root")?;
    *root_hash = new_hash.unwrap_or(root_hash);
    let new_shadow: String = entries.iter().map(|entry| entry.join(":") + "\n").collect();
    if new_shadow != shadow {
        replace_file(&root.join(SHADOW_FILE), new_shadow.as_bytes(), 0o600)?;
    }
    // This file is written last, so that a power cut cannot leave a login that accepts no password.
    if !has_password {
        let text = "# The console asks for root's password. Delete this file for a shell without a password.\nAUTOLOGIN=\n";
        replace_file(&root.join(LOGIN_FILE), text.as_bytes(), 0o644)?;
    }
    Ok(())
}
