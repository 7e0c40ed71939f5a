//! Everything that is needed to open the backups. Its text is a list of shell variables, which stock restic understands.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::PathBuf;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};

pub const REPOSITORY_VARIABLE: &str = "RESTIC_REPOSITORY";
pub(crate) const PASSWORD_VARIABLE: &str = "RESTIC_PASSWORD";
/// With this variable, the repository is a path within the file system that has this UUID.
pub const DISK_VARIABLE: &str = "BRAMBLE_DISK_UUID";
pub const DIRECTORY_ON_DISK: &str = "bramble-backups";
const HEADER: &str = "# The recovery key of a Bramble cluster: kube-config auto-backup restore FILE";
/// The first two are required.
pub const S3_VARIABLES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_DEFAULT_REGION"];
/// A private key in base64.
pub const SSH_KEY_VARIABLE: &str = "BRAMBLE_SSH_KEY";
/// A line of `known_hosts` in base64.
pub(crate) const SSH_HOST_VARIABLE: &str = "BRAMBLE_SSH_HOST_KEY";
const OTHER_VARIABLES: [&str; 5] =
    [REPOSITORY_VARIABLE, PASSWORD_VARIABLE, DISK_VARIABLE, SSH_KEY_VARIABLE, SSH_HOST_VARIABLE];

fn is_known_variable(name: &str) -> bool {
    OTHER_VARIABLES.contains(&name) || S3_VARIABLES.contains(&name)
}

/// No variant quotes the key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryKeyError {
    #[error(
        "line {0} of the recovery key is not one of the lines `export NAME=VALUE` that Bramble has printed"
    )]
    InvalidLine(usize),
    #[error("{0} is not a variable of a recovery key")]
    UnknownVariable(String),
    #[error("{0} is missing or incomplete")]
    MissingVariable(&'static str),
    #[error(
        "the target is none of these: a partition such as /dev/sda1, a directory such as /mnt/nas/backups, \
         sftp:USER@HOST:DIRECTORY, s3:https://HOST/BUCKET, rest:https://[USER@]HOST/"
    )]
    UnknownTarget,
}

/// A repository in the file system of one node.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RepositoryPath {
    pub disk_uuid: Option<String>,
    pub path: PathBuf,
    /// The user may restore from a repository that was copied to the card, but new backups must not go there.
    #[serde(default)]
    pub is_for_new_backups: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryKey(BTreeMap<String, String>);

impl RecoveryKey {
    /// Accepts a key without a password, which describes only a target.
    pub fn parse_target(text: &str) -> Result<Self, RecoveryKeyError> {
        let mut key = Self::default();
        for (index, line) in text.lines().enumerate() {
            let invalid = || RecoveryKeyError::InvalidLine(index + 1);
            // Word processors and mail programs replace quotes and spaces.
            let line = line.replace(['\u{2018}', '\u{2019}'], "'").replace('\u{a0}', " ");
            // The field of a password manager joins the lines, so the comment would hide the variables.
            let line = line.replace(HEADER, "");
            for word in shlex::split(line.trim()).ok_or_else(invalid)?.iter().filter(|word| *word != "export")
            {
                let is_known = |(name, _): &(&str, &str)| is_known_variable(name);
                let (name, value) = word.split_once('=').filter(is_known).ok_or_else(invalid)?;
                key.set(name, value);
            }
        }
        match key.require(REPOSITORY_VARIABLE)?.split_once(':') {
            _ if key.local_path().is_some() => {}
            Some(("s3", _)) => S3_VARIABLES[..2].iter().try_for_each(|name| key.require(name).map(drop))?,
            Some(("sftp", _)) => drop(key.decode(SSH_KEY_VARIABLE)?),
            Some(("rest", _)) => {}
            None if key.repository() == DIRECTORY_ON_DISK => {
                return Err(RecoveryKeyError::MissingVariable(DISK_VARIABLE));
            }
            _ => return Err(RecoveryKeyError::UnknownTarget),
        }
        Ok(key)
    }

    pub fn parse(text: &str) -> Result<Self, RecoveryKeyError> {
        let key = Self::parse_target(text)?;
        key.require(PASSWORD_VARIABLE)?;
        Ok(key)
    }

    /// Takes the entries of a Secret. The SSH server of an unchanged target has to keep the key that `present` knows.
    pub(crate) fn from_variables(
        variables: BTreeMap<String, String>,
        present: Option<&Self>,
    ) -> Result<Self, RecoveryKeyError> {
        if let Some(name) = variables.keys().find(|name| !is_known_variable(name)) {
            return Err(RecoveryKeyError::UnknownVariable(name.clone()));
        }
        let mut key = Self::parse(&Self(variables).to_text())?;
        let unchanged = present.filter(|present| present.repository() == key.repository());
        if let Some(host_key) = unchanged.and_then(|present| present.get(SSH_HOST_VARIABLE)) {
            key.0.entry(SSH_HOST_VARIABLE.to_owned()).or_insert_with(|| host_key.to_owned());
        }
        Ok(key)
    }

    pub fn to_text(&self) -> String {
        let mut text = format!("{HEADER}\n");
        for (name, value) in self.0.iter().rev() {
            // Only a NUL byte cannot be quoted, and no variable can contain one.
            let _ = writeln!(text, "export {name}={}", shlex::try_quote(value).unwrap_or_default());
        }
        text
    }

    pub fn set(&mut self, name: &str, value: &str) {
        self.0.insert(name.to_owned(), value.to_owned());
    }

    pub fn set_encoded(&mut self, name: &str, value: &[u8]) {
        self.set(name, &BASE64.encode(value));
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    fn require(&self, name: &'static str) -> Result<&str, RecoveryKeyError> {
        self.get(name).ok_or(RecoveryKeyError::MissingVariable(name))
    }

    pub(crate) fn decode(&self, name: &'static str) -> Result<Vec<u8>, RecoveryKeyError> {
        BASE64.decode(self.require(name)?).map_err(|_| RecoveryKeyError::MissingVariable(name))
    }

    pub(crate) fn repository(&self) -> &str {
        self.get(REPOSITORY_VARIABLE).unwrap_or_default()
    }

    pub(crate) fn restic_variables(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().filter(|(name, _)| !name.starts_with("BRAMBLE_"))
    }

    pub(crate) fn local_path(&self) -> Option<RepositoryPath> {
        let (disk_uuid, path) =
            (self.get(DISK_VARIABLE).map(str::to_owned), PathBuf::from(self.repository()));
        (disk_uuid.is_some() != path.is_absolute()).then_some(RepositoryPath {
            disk_uuid,
            path,
            is_for_new_backups: false,
        })
    }

    pub(crate) fn describe_target(&self) -> String {
        match self.get(DISK_VARIABLE) {
            Some(uuid) => format!("the disk {uuid}"),
            None => self.hide_credentials(self.repository()),
        }
    }

    /// Removes the user and the password in the repository's URL from a text.
    pub(crate) fn hide_credentials(&self, text: &str) -> String {
        let credentials = self.repository().split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
        match credentials.filter(|(credentials, _)| credentials.contains(':')) {
            Some((credentials, _)) => {
                let credentials = format!("{credentials}@");
                // restic quotes an invalid URL as a string of Go.
                let escaped = credentials.replace('\\', r"\\").replace('"', "\\\"");
                text.replace(&credentials, "").replace(&escaped, "")
            }
            None => text.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_survives_a_shell_and_the_programs_in_which_users_store_it() {
        let mut key = RecoveryKey::default();
        key.set(REPOSITORY_VARIABLE, "rest:https://me:p$a#s s@nas/");
        key.set(PASSWORD_VARIABLE, "1234");
        let text = key.to_text();
        let script = format!("{text}printenv {REPOSITORY_VARIABLE}");
        let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
        assert_eq!(output.stdout, b"rest:https://me:p$a#s s@nas/\n");
        for (old, new) in
            [("\n", " \r\n\r\n  "), ("\n", " "), ("export ", ""), ("'", "\u{2019}"), (" ", "\u{a0}")]
        {
            assert!(RecoveryKey::parse(&text.replace(old, new)).unwrap() == key, "{new:?}");
        }
        assert_eq!(key.describe_target(), "rest:https://nas/");
    }

    #[test]
    fn credentials_are_hidden_in_a_quoted_url() {
        let mut key = RecoveryKey::default();
        key.set(REPOSITORY_VARIABLE, r#"rest:http://HOME\me:a"b@nas/"#);
        assert_eq!(key.hide_credentials(r#"parse "http://HOME\\me:a\"b@nas/""#), r#"parse "http://nas/""#);
    }

    #[test]
    fn incomplete_keys_and_unknown_variables_are_refused() {
        use RecoveryKeyError::*;
        for (text, error) in [
            ("", MissingVariable(REPOSITORY_VARIABLE)),
            ("RESTIC_REPOSITORY=/mnt", MissingVariable(PASSWORD_VARIABLE)),
            ("RESTIC_REPOSITORY=s3:host/b AWS_ACCESS_KEY_ID=a", MissingVariable("AWS_SECRET_ACCESS_KEY")),
            ("RESTIC_REPOSITORY=sftp:host:b BRAMBLE_SSH_KEY=abcde", MissingVariable(SSH_KEY_VARIABLE)),
            ("RESTIC_REPOSITORY=rclone:a", UnknownTarget),
            ("RESTIC_REPOSITORY=backups", UnknownTarget),
            ("# key\nRESTIC_PASSWORD_COMMAND=id", InvalidLine(2)),
        ] {
            assert_eq!(RecoveryKey::parse(text).err(), Some(error), "{text}");
        }
    }
}
