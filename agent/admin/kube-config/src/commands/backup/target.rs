//! Collects what is needed to reach the target of automatic backups.

use std::io::{self, IsTerminal, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use auto_backup::{
    DIRECTORY_ON_DISK, DISK_VARIABLE, REPOSITORY_VARIABLE, RecoveryKey, S3_VARIABLES, SSH_KEY_VARIABLE,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use super::open_backup;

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

/// Returns a key without the repository's password.
pub(super) async fn describe_target(target: &str) -> Result<RecoveryKey> {
    let mut key = RecoveryKey::default();
    key.set(REPOSITORY_VARIABLE, target);
    if target.starts_with("/dev/") {
        key.set(DISK_VARIABLE, &identify_disk(target)?);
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
    } else if let Some((start, end)) = split_at_missing_password(target) {
        let password = ask_unless_set(env::var("RESTIC_REST_PASSWORD").ok(), "Password for the REST server")?;
        if !password.is_empty() {
            key.set(
                REPOSITORY_VARIABLE,
                &format!("{start}:{}{end}", utf8_percent_encode(&password, NON_ALPHANUMERIC)),
            );
        }
    }
    Ok(key)
}

/// Splits the address of a REST server after its user, unless a password follows.
fn split_at_missing_password(target: &str) -> Option<(&str, &str)> {
    let (_, address) = target.strip_prefix("rest:")?.split_once("://")?;
    let (user, _) = address.split('/').next()?.rsplit_once('@')?;
    (!user.contains(':')).then(|| target.split_at(target.len() - address.len() + user.len()))
}

/// Returns the UUID of the file system, because the name of a disk can change at each boot.
fn identify_disk(device: &str) -> Result<String> {
    // blkid also finds no file system on a disk that it cannot read, and the user must not be told to erase that disk.
    fs::File::open(device)
        .and_then(|mut disk| disk.read_exact(&mut [0; 4096]))
        .with_context(|| format!("cannot read {device} (`lsblk -f` lists the disks)"))?;
    data_disk::read_file_system_uuid(Path::new(device))?.with_context(|| {
        format!(
            "{device} has no file system: name a partition from `lsblk -f`, or, if the disk has no partitions \
             and no data, format it with `mkfs.ext4 {device}`"
        )
    })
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

/// Returns an empty text if there is neither a value nor a terminal.
fn ask_unless_set(value: Option<String>, prompt: &str) -> Result<String> {
    let mut value = value.unwrap_or_default();
    if value.is_empty() && io::stdin().is_terminal() {
        eprint!("{prompt} (not shown): ");
        value = read_line_without_echo().context("cannot read the answer")?;
    }
    Ok(value.trim_end_matches(['\r', '\n']).to_owned())
}

fn read_credential(value: Option<String>, variable: &str, prompt: &str) -> Result<String> {
    let value = ask_unless_set(value, prompt)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rest_user_without_a_password_needs_one() {
        for (target, expected) in [
            ("rest:https://me@nas:8000/a", Some(("rest:https://me", "@nas:8000/a"))),
            ("rest:http://me@example.com@[fd00::1]", Some(("rest:http://me@example.com", "@[fd00::1]"))),
            ("rest:https://me:secret@nas/", None),
            ("rest:https://nas/me@home", None),
            ("sftp://me@nas/a", None),
        ] {
            assert_eq!(split_at_missing_password(target), expected, "{target}");
        }
    }
}
