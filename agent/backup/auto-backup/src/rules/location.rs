//! Where a repository is that one node serves to the others: in a directory, on a disk or on a share.

use std::path::PathBuf;

use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use super::recovery_key::{DISK_VARIABLE, RecoveryKey};

/// A repository in the file system of one node.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct RepositoryPath {
    pub disk_uuid: Option<String>,
    /// With a share, `path` is empty, so an agent that knows no shares refuses the location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<Box<ShareAddress>>,
    pub path: PathBuf,
    /// The user may restore from a repository that was copied to the card, but new backups must not go there.
    #[serde(default)]
    pub is_for_new_backups: bool,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ShareProtocol {
    Nfs,
    /// A guest has an empty user.
    Smb {
        user: String,
        password: String,
    },
}

/// `nfs://HOST[:PORT]/PATH` or `smb://[USER[:PASSWORD]@]HOST[:PORT]/SHARE[/PATH]`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShareAddress {
    pub protocol: ShareProtocol,
    /// An IPv6 address has its brackets.
    pub host: String,
    pub port: Option<u16>,
    /// The components of the path. For SMB, the first one is the share.
    pub directories: Vec<String>,
}

impl ShareAddress {
    pub(crate) fn parse(url: &str) -> Option<Self> {
        let decode = |text: &str| percent_decode_str(text).decode_utf8().ok().map(String::from);
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_once('/')?;
        let (login, server) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let server: http::uri::Authority = server.trim_end_matches(':').parse().ok()?;
        let (host, port, user, path) = (server.host(), server.port_u16(), decode(user)?, decode(path)?);
        let directories: Vec<String> =
            path.split('/').filter(|name| !name.is_empty()).map(str::to_owned).collect();
        // The mount helpers would take these as further options.
        let has_options = host.starts_with('-') || host.contains(',') || user.contains(',');
        let has_invalid_port = port.is_none() && host != server.as_str();
        if host.is_empty() || has_options || has_invalid_port || directories.iter().any(|name| name == "..") {
            return None;
        }
        let protocol = match scheme {
            "nfs" if login.is_empty() => ShareProtocol::Nfs,
            "smb" if !directories.first()?.contains(',') => {
                ShareProtocol::Smb { user, password: decode(password)? }
            }
            _ => return None,
        };
        Some(Self { protocol, host: host.to_owned(), port, directories })
    }
}

impl RepositoryPath {
    /// The text has no credentials.
    pub(crate) fn describe(&self) -> String {
        match (&self.share, &self.disk_uuid) {
            (Some(share), _) => format!("/{} on {}", share.directories.join("/"), share.host),
            (None, Some(uuid)) => format!("the disk {uuid}"),
            (None, None) => self.path.display().to_string(),
        }
    }

    pub(crate) fn is_same_repository(&self, other: &Self) -> bool {
        self.disk_uuid == other.disk_uuid && self.share == other.share && self.path == other.path
    }
}

impl RecoveryKey {
    /// Returns `None` if restic itself connects to the target.
    pub(crate) fn local_path(&self) -> Option<RepositoryPath> {
        let (disk_uuid, path) =
            (self.get(DISK_VARIABLE).map(str::to_owned), PathBuf::from(self.repository()));
        let location = RepositoryPath::default();
        match ShareAddress::parse(self.repository()) {
            Some(share) => {
                disk_uuid.is_none().then(|| RepositoryPath { share: Some(Box::new(share)), ..location })
            }
            None => (disk_uuid.is_some() != path.is_absolute()).then_some(RepositoryPath {
                disk_uuid,
                path,
                ..location
            }),
        }
    }

    pub(crate) fn describe_target(&self) -> String {
        match self.get(DISK_VARIABLE) {
            Some(uuid) => format!("the disk {uuid}"),
            None => self.hide_credentials(self.repository()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_that_would_reach_another_place_are_refused() {
        for url in [
            "nfs://nas",
            "nfs:///backups",
            "nfs://me@nas/backups",
            "nfs://-o/backups",
            "nfs://nas:99999/backups",
            "smb://nas/",
            "smb://me:pass/word@nas/share",
            "smb://me%2Cuid=1@nas/share",
            "smb://nas/share,ip=other",
            "smb://nas/share/%2E%2E/other",
            "ftp://nas/backups",
        ] {
            assert!(ShareAddress::parse(url).is_none(), "{url}");
        }
    }

    #[test]
    fn share_is_described_without_its_password() {
        let key = RecoveryKey::parse_target("RESTIC_REPOSITORY=smb://me:secret@nas/share/pi").unwrap();
        assert_eq!(key.describe_target(), "smb://nas/share/pi");
        assert_eq!(key.local_path().unwrap().describe(), "/share/pi on nas");
    }
}
