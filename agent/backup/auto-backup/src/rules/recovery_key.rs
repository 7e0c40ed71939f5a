//! Everything that is needed to open the backups. Its text is a list of shell variables, which stock restic understands.

mod private_ca;
mod text;

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};

pub(crate) use self::private_ca::CA_VARIABLE;

pub const REPOSITORY_VARIABLE: &str = "RESTIC_REPOSITORY";
pub(crate) const PASSWORD_VARIABLE: &str = "RESTIC_PASSWORD";
/// With this variable, the repository is a path within the file system that has this UUID.
pub const DISK_VARIABLE: &str = "BRAMBLE_DISK_UUID";
pub const DIRECTORY_ON_DISK: &str = "bramble-backups";
/// The first two are required.
pub const S3_VARIABLES: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_DEFAULT_REGION"];
/// A private key in base64.
pub const SSH_KEY_VARIABLE: &str = "BRAMBLE_SSH_KEY";
/// A line of `known_hosts` in base64.
pub(crate) const SSH_HOST_VARIABLE: &str = "BRAMBLE_SSH_HOST_KEY";
/// Only the agent sets this variable, and never in a key that it stores or prints.
const READ_ONLY_VARIABLE: &str = "BRAMBLE_READ_ONLY";
const OTHER_VARIABLES: [&str; 6] =
    [REPOSITORY_VARIABLE, PASSWORD_VARIABLE, DISK_VARIABLE, SSH_KEY_VARIABLE, SSH_HOST_VARIABLE, CA_VARIABLE];

fn is_known_variable(name: &str) -> bool {
    OTHER_VARIABLES.contains(&name) || S3_VARIABLES.contains(&name)
}

/// No variant quotes the key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryKeyError {
    #[error(
        "{0} differs from the key that Bramble has printed. Use another copy of the key. If you have changed the value on \
         purpose, delete the line `# checksums`"
    )]
    ChangedVariable(String),
    #[error(
        "a line of the key is missing. Use another copy of the key. If you have deleted the line on purpose, also delete \
         the line `# checksums`"
    )]
    MissingLine,
    #[error("the text has several different keys: pass only one")]
    SeveralKeys,
    #[error("the value of {0} lacks its closing quote")]
    UnclosedQuote(String),
    #[error("{0} is not a variable of a recovery key")]
    UnknownVariable(String),
    #[error("{0} is missing or incomplete")]
    MissingVariable(&'static str),
    #[error(
        "the target is none of these: a disk such as /dev/sda, a directory such as /mnt/nas/backups, \
         nfs://HOST/DIRECTORY, smb://[USER@]HOST/SHARE/DIRECTORY, \
         sftp:USER@HOST:DIRECTORY, s3:https://HOST/BUCKET, rest:https://[USER@]HOST/"
    )]
    UnknownTarget,
    #[error(transparent)]
    AmbiguousTarget(#[from] url_credentials::AmbiguousUrlError),
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryKey(BTreeMap<String, String>);

impl RecoveryKey {
    /// Accepts a key without a password, which describes only a target.
    pub fn parse_target(text: &str) -> Result<Self, RecoveryKeyError> {
        Self::validate_target(text::parse_variables(text)?)
    }

    fn validate_target(variables: BTreeMap<String, String>) -> Result<Self, RecoveryKeyError> {
        let key = Self(variables);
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

    /// Refuses a URL of which restic or a mount helper could print a part of the password as the host. Stored keys are not
    /// checked, because their backups have to stay readable.
    pub fn check_new_target(&self) -> Result<(), RecoveryKeyError> {
        match self.repository().split_once(':') {
            Some(("smb" | "rest" | "s3", _)) => Ok(url_credentials::check_unambiguous(self.repository())?),
            _ => Ok(()),
        }
    }

    pub fn parse(text: &str) -> Result<Self, RecoveryKeyError> {
        let key = Self::parse_target(text)?;
        key.require(PASSWORD_VARIABLE)?;
        Ok(key)
    }

    /// For a repository that can belong to another cluster, and is therefore not even repaired.
    pub fn parse_read_only(text: &str) -> Result<Self, RecoveryKeyError> {
        let mut key = Self::parse(text)?;
        key.set(READ_ONLY_VARIABLE, "true");
        Ok(key)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.get(READ_ONLY_VARIABLE).is_some()
    }

    /// Takes the entries of a Secret. The SSH server of an unchanged target has to keep the key that `present` knows.
    pub(crate) fn from_variables(
        variables: BTreeMap<String, String>,
        present: Option<&Self>,
    ) -> Result<Self, RecoveryKeyError> {
        if let Some(name) = variables.keys().find(|name| !is_known_variable(name)) {
            return Err(RecoveryKeyError::UnknownVariable(name.clone()));
        }
        let mut key = Self::validate_target(variables)?;
        key.require(PASSWORD_VARIABLE)?;
        let unchanged = present.filter(|present| present.repository() == key.repository());
        if unchanged.is_none() {
            key.check_new_target()?;
        }
        if let Some(host_key) = unchanged.and_then(|present| present.get(SSH_HOST_VARIABLE)) {
            key.0.entry(SSH_HOST_VARIABLE.to_owned()).or_insert_with(|| host_key.to_owned());
        }
        Ok(key)
    }

    /// Returns the entries of a Secret that [`Self::from_variables`] reads.
    pub(crate) fn into_variables(self) -> BTreeMap<String, String> {
        self.0
    }

    pub fn to_text(&self) -> String {
        text::format_variables(&self.0)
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
    fn credentials_are_hidden_in_a_quoted_url() {
        let mut key = RecoveryKey::default();
        key.set(REPOSITORY_VARIABLE, r#"rest:http://HOME\me:a"b@nas/"#);
        assert_eq!(key.hide_credentials(r#"parse "http://HOME\\me:a\"b@nas/""#), r#"parse "http://nas/""#);
        assert_eq!(key.describe_target(), "rest:http://nas/");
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
            ("# key\nRESTIC_PASSWORD_COMMAND=id", UnknownVariable("RESTIC_PASSWORD_COMMAND".to_owned())),
        ] {
            assert_eq!(RecoveryKey::parse(text).err(), Some(error), "{text}");
        }
    }

    #[test]
    fn new_target_with_an_unescaped_password_is_refused() {
        for (target, is_valid) in [
            ("rest:https://me:p@ss#1@nas/", false),
            ("smb://me:p@ss/1@nas/share", false),
            ("rest:https://me:p@ss%231@nas/", true),
        ] {
            let variables = [(REPOSITORY_VARIABLE, target), (PASSWORD_VARIABLE, "key")];
            let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(RecoveryKey::from_variables(variables.into(), None).is_ok(), is_valid, "{target}");
        }
    }
}
