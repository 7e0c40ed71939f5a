//! Collects what is needed to reach the target of automatic backups.

use std::io::{self, IsTerminal, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use auto_backup::{
    DIRECTORY_ON_DISK, DISK_VARIABLE, REPOSITORY_VARIABLE, RecoveryKey, S3_VARIABLES, SSH_KEY_VARIABLE,
};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::open_backup;
use crate::host::programs::run_program;

/// The key is only for backups, because it becomes a part of the recovery key.
pub(super) const SSH_KEY_PATH: &str = "/root/.ssh/bramble-backups";
const MAX_KEY_BYTES: u64 = 64 << 10;

pub(super) fn read_recovery_key(path: &Path) -> Result<String> {
    if path == Path::new("-") && io::stdin().is_terminal() {
        eprintln!("Paste the recovery key, and press Enter and Ctrl+D:");
    }
    let mut bytes = Vec::new();
    open_backup(path)?.take(MAX_KEY_BYTES).read_to_end(&mut bytes).context("cannot read the recovery key")?;
    let parse = || anyhow::Ok(RecoveryKey::parse(&text_file::decode_text(&bytes)?)?.to_text());
    parse().with_context(|| format!("{} is not a usable recovery key", path.display()))
}

/// Returns a key without a password.
pub(super) async fn describe_target(target: &str) -> Result<RecoveryKey> {
    let mut key = RecoveryKey::default();
    key.set(REPOSITORY_VARIABLE, target);
    if target.starts_with("/dev/") {
        key.set(DISK_VARIABLE, &read_file_system_uuid(target).await?);
        key.set(REPOSITORY_VARIABLE, DIRECTORY_ON_DISK);
    } else if target.starts_with("sftp:") {
        key.set_encoded(SSH_KEY_VARIABLE, &ensure_ssh_key().await.context("cannot create a key for SSH")?);
    } else if target.starts_with("s3:") {
        let [id, secret, region] = S3_VARIABLES;
        key.set(id, &read_credential(env::var("AWS_ACCESS_KEY_ID").ok(), id, "Access key ID")?);
        key.set(
            secret,
            &read_credential(env::var("AWS_SECRET_ACCESS_KEY").ok(), secret, "Secret access key")?,
        );
        env::var("AWS_DEFAULT_REGION").iter().for_each(|value| key.set(region, value));
    }
    Ok(key)
}

/// The name of a disk can change at each boot.
async fn read_file_system_uuid(device: &str) -> Result<String> {
    let path = fs::canonicalize(device)
        .with_context(|| format!("cannot find {device}: `lsblk -f` lists the disks"))?;
    let uuid =
        run_program(&format!("blkid --probe -o value -s UUID {}", path.display())).await.unwrap_or_default();
    ensure!(
        !uuid.trim().is_empty(),
        "{device} has no file system: name a partition from `lsblk -f`, or erase the disk with `mkfs.ext4 {device}`"
    );
    Ok(uuid.trim().to_owned())
}

async fn ensure_ssh_key() -> Result<Vec<u8>> {
    let path = Path::new(SSH_KEY_PATH);
    if !path.exists() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path.with_file_name(""))?;
        let arguments = ["-q", "-t", "ed25519", "-N", "", "-C", "bramble-backups", "-f", SSH_KEY_PATH];
        let status = tokio::process::Command::new("ssh-keygen").args(arguments).status().await;
        ensure!(status.context("install openssh-client")?.success(), "ssh-keygen has failed");
    }
    Ok(fs::read(path)?)
}

fn read_credential(value: Option<String>, variable: &str, prompt: &str) -> Result<String> {
    let mut value = value.unwrap_or_default();
    if value.is_empty() && io::stdin().is_terminal() {
        eprint!("{prompt} (not shown): ");
        value = read_line_without_echo().context("cannot read the answer")?;
    }
    ensure!(
        !value.trim().is_empty(),
        "set the environment variable {variable}, or type this command in a terminal"
    );
    Ok(value.trim().to_owned())
}

fn read_line_without_echo() -> io::Result<String> {
    let (input, mut line) = (io::stdin(), String::new());
    let original = tcgetattr(&input)?;
    let mut hidden = original.clone();
    hidden.local_modes = (hidden.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
    tcsetattr(&input, OptionalActions::Now, &hidden)?;
    let result = input.read_line(&mut line);
    tcsetattr(&input, OptionalActions::Now, &original)?;
    result.map(|_| line)
}
