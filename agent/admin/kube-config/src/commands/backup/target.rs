//! Collects what is needed to reach the target of automatic backups.

use std::io::{self, IsTerminal, Read};
use std::path::Path;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use auto_backup::{
    DIRECTORY_ON_DISK, DISK_VARIABLE, REPOSITORY_VARIABLE, RecoveryKey, S3_VARIABLES, SSH_KEY_VARIABLE,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::disks::identify_disk;
use super::open_backup;
use crate::output::hidden_input::read_line_without_echo;

/// The key is only for backups, because it becomes a part of the recovery key.
pub(super) const SSH_KEY_PATH: &str = "/root/.ssh/bramble-backups";
const MAX_KEY_BYTES: u64 = 64 << 10;

pub(crate) fn read_recovery_key(path: &Path) -> Result<String> {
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
    key.check_new_target()?;
    if target.starts_with("/dev/") {
        key.set(DISK_VARIABLE, &identify_disk(Path::new(target)).await?);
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
    } else if target.starts_with("smb:") {
        key.set(REPOSITORY_VARIABLE, &add_password(target, env::var("SMB_PASSWORD").ok(), "SMB_PASSWORD")?);
    } else if target.starts_with("rest:") {
        let target = add_user(target, env::var("RESTIC_REST_USERNAME").ok());
        let password = env::var("RESTIC_REST_PASSWORD").ok();
        key.set(REPOSITORY_VARIABLE, &add_password(&target, password, "RESTIC_REST_PASSWORD")?);
    }
    if let Some(path) = env::var_os("RESTIC_CACERT").filter(|path| !path.is_empty()) {
        let path = Path::new(&path);
        if target.starts_with("s3:") || target.starts_with("rest:") {
            let pem =
                text_file::read_pem_text(path).with_context(|| format!("cannot read {}", path.display()))?;
            ensure!(
                key.set_ca_certificates(&pem).is_ok(),
                "{} has no certificate in the PEM format",
                path.display()
            );
        } else {
            eprintln!("warning: RESTIC_CACERT is not used, because the target is no S3 or REST server");
        }
    }
    Ok(key)
}

/// A user in the address wins, as in restic.
fn add_user(target: &str, user: Option<String>) -> String {
    match (target.split_once("://"), user.filter(|user| !user.is_empty())) {
        (Some((scheme, address)), Some(user))
            if !address.split('/').next().unwrap_or_default().contains('@') =>
        {
            format!("{scheme}://{}@{address}", utf8_percent_encode(&user, NON_ALPHANUMERIC))
        }
        _ => target.to_owned(),
    }
}

/// `password` is the value of the environment variable `variable`.
fn add_password(target: &str, password: Option<String>, variable: &str) -> Result<String> {
    let Some((start, end)) = split_at_missing_password(target) else {
        if password.is_some_and(|password| !password.is_empty()) {
            eprintln!("warning: {variable} is not used, because the target does not have the form USER@HOST");
        }
        return Ok(target.to_owned());
    };
    Ok(match ask_unless_set(password, "Password for the server")?.as_str() {
        "" => target.to_owned(),
        password => format!("{start}:{}{end}", utf8_percent_encode(password, NON_ALPHANUMERIC)),
    })
}

/// Splits the address of a server after its user, unless a password follows.
fn split_at_missing_password(target: &str) -> Option<(&str, &str)> {
    let (_, address) = target.split_once("://")?;
    let (user, _) = address.split('/').next()?.rsplit_once('@')?;
    (!user.contains(':')).then(|| target.split_at(target.len() - address.len() + user.len()))
}

async fn ensure_ssh_key() -> Result<Vec<u8>> {
    let path = Path::new(SSH_KEY_PATH);
    if !path.exists() {
        sys::create_private_directory(&path.with_file_name(""))?;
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
        value = read_line_without_echo(prompt).context("cannot read the answer")?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_of_the_environment_complete_the_address() {
        for (target, expected) in [
            ("rest:http://nas/a@b", "rest:http://me:a%2Fb@nas/a@b"),
            ("rest:http://you@nas/", "rest:http://you:a%2Fb@nas/"),
        ] {
            let target = add_user(target, Some("me".into()));
            assert_eq!(add_password(&target, Some("a/b".into()), "").unwrap(), expected);
        }
    }

    #[test]
    fn only_a_user_without_a_password_needs_one() {
        for (target, expected) in [
            ("rest:https://me@nas:8000/a", Some(("rest:https://me", "@nas:8000/a"))),
            ("rest:http://me@example.com@[fd00::1]", Some(("rest:http://me@example.com", "@[fd00::1]"))),
            ("rest:https://me:secret@nas/", None),
            ("rest:https://nas/me@home", None),
            ("smb://me@nas/a", Some(("smb://me", "@nas/a"))),
        ] {
            assert_eq!(split_at_missing_password(target), expected, "{target}");
        }
    }
}
