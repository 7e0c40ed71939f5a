//! The users of HTTP basic authentication, from a Secret.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;

use crate::auth::password_hash::is_des_hash;

/// The key of a Secret with the content of an htpasswd file.
const AUTH_FILE_KEY: &str = "auth";

/// How a Secret contains users: the annotation `auth-secret-type`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PasswordSecretFormat {
    /// The key `auth` contains an htpasswd file.
    #[default]
    File,
    /// Each key is the name of a user, and its value the hash of the password.
    Map,
}

#[derive(Clone, Debug)]
pub struct BasicAuth {
    pub realm: String,
    /// `None` if the Secret does not exist or has no users. Then all sign-ins fail.
    pub users: Option<Arc<PasswordFile>>,
}

/// The hashed passwords of users.
#[derive(Debug, Default)]
pub struct PasswordFile(HashMap<String, String>);

impl PasswordFile {
    /// Returns `None` if the Secret has no users in this format.
    pub fn from_secret(data: &BTreeMap<String, ByteString>, format: PasswordSecretFormat) -> Option<Self> {
        let text = |bytes: &ByteString| String::from_utf8_lossy(&bytes.0).trim().to_owned();
        let users = match format {
            PasswordSecretFormat::File => parse_htpasswd(&text(data.get(AUTH_FILE_KEY)?)),
            PasswordSecretFormat::Map => data.iter().map(|(user, hash)| (user.clone(), text(hash))).collect(),
        };
        Some(Self(users)).filter(|file| !file.0.is_empty())
    }

    /// Reads a Secret as Traefik does. It has the keys `username` and `password`, or one key with an htpasswd file.
    pub fn from_traefik_secret(secret: &Secret) -> Option<Self> {
        let (data, text) =
            (secret.data.as_ref()?, |bytes: &ByteString| String::from_utf8_lossy(&bytes.0).into_owned());
        let users = if secret.type_.as_deref() == Some("kubernetes.io/basic-auth") {
            let password = Some(text(data.get("password")?)).filter(|password| !password.is_empty())?;
            HashMap::from([(text(data.get("username")?), format!("{{PLAIN}}{password}"))])
        } else {
            parse_htpasswd(&text(data.values().next().filter(|_| data.len() == 1)?))
        };
        Some(Self(users)).filter(|file| !file.0.is_empty())
    }

    pub fn password_hash(&self, user: &str) -> Option<&str> {
        self.0.get(user).map(String::as_str)
    }

    pub fn des_hash_count(&self) -> usize {
        self.0.values().filter(|hash| is_des_hash(hash)).count()
    }
}

/// Each line is `user:hash`, and may have a comment after another colon.
fn parse_htpasswd(text: &str) -> HashMap<String, String> {
    let lines = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let entries = lines.filter_map(|line| {
        let (user, rest) = line.split_once(':')?;
        let hash = rest.split_once(':').map_or(rest, |(hash, _)| hash);
        Some((user.to_owned(), hash.to_owned()))
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_of_secrets_are_read() {
        let data = |key: &str, value: &str| {
            BTreeMap::from([(key.to_owned(), ByteString(value.as_bytes().to_vec()))])
        };
        let file_data = data("auth", "# users\nme:$apr1$a$b\r\nyou:{SHA}x:comment\n\n");
        let file = PasswordFile::from_secret(&file_data, PasswordSecretFormat::File).unwrap();
        assert_eq!(
            (file.password_hash("me"), file.password_hash("you")),
            (Some("$apr1$a$b"), Some("{SHA}x"))
        );
        assert_eq!(file.password_hash(""), None);
        let map = PasswordFile::from_secret(&data("me", "$1$a$b\n"), PasswordSecretFormat::Map).unwrap();
        assert_eq!(map.password_hash("me"), Some("$1$a$b"));
        assert!(PasswordFile::from_secret(&data("users", "me:x"), PasswordSecretFormat::File).is_none());
        assert!(PasswordFile::from_secret(&data("auth", ""), PasswordSecretFormat::File).is_none());
    }
}
