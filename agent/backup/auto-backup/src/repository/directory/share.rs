//! Mounts a share of an NFS or SMB server.

use std::io;
use std::net::{TcpStream, ToSocketAddrs};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use resources::rules::storage::NFS_VERSIONS;

use super::mount::{MOUNT_OPTIONS, MOUNT_POINT, PrivateMount, system_command};
use crate::error::{AutoBackupError, Result};
use crate::rules::failure::FailureCause;
use crate::rules::location::{ShareAddress, ShareProtocol};

/// With `soft`, a request to a dead server fails after a minute instead of waiting forever. restic needs no file locks.
const NFS_OPTIONS: &str = "soft,timeo=200,retrans=2,retry=0,nolock,nosharecache";
/// Without `nosharesock`, a connection to a server that has since rebooted could be used again.
const SMB_OPTIONS: &str = "soft,nosharesock,iocharset=utf8";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the mount, and the path of the repository within the mount.
pub(super) fn mount_share(share: &ShareAddress) -> Result<(PrivateMount, PathBuf)> {
    let mount = |depth: usize| -> Result<_> {
        let mount_version = |version: &str| {
            PrivateMount::create(&mut mount_command(share, depth, version), FailureCause::ShareUnusable)
        };
        let is_server_silent = || {
            find_connect_error(share).is_some_and(|error| error.kind() != io::ErrorKind::ConnectionRefused)
        };
        let mount = match share.protocol {
            ShareProtocol::Nfs => try_nfs_versions(mount_version, is_server_silent)?,
            ShareProtocol::Smb { .. } => mount_version("")?,
        };
        Ok((mount, share.directories.iter().skip(depth).collect()))
    };
    let result = match (&share.protocol, share.directories.len()) {
        (ShareProtocol::Smb { .. }, _) => mount(1),
        (ShareProtocol::Nfs, 0) => mount(0),
        // The address does not tell where the export ends, and the last directory may have to be created.
        (ShareProtocol::Nfs, depth) => mount(depth).or_else(|error| mount(depth - 1).map_err(|_| error)),
    };
    // For a server that is off, mount.nfs can report "an incorrect mount option".
    result.map_err(|error| match find_connect_error(share) {
        Some(cause) => {
            FailureCause::ShareUnusable.with_detail(format!("cannot reach {}: {cause}", share.host)).into()
        }
        None => error,
    })
}

/// mount.nfs itself would begin with version 4.2. The error is that of the first version that the server has.
fn try_nfs_versions<T>(mount: impl Fn(&str) -> Result<T>, is_server_silent: impl Fn() -> bool) -> Result<T> {
    let mut failure: Option<AutoBackupError> = None;
    for version in NFS_VERSIONS {
        match mount(version) {
            // Each further version would wait for the same timeout.
            Err(error) if is_server_silent() => return Err(error),
            Err(error) => {
                failure = failure
                    .filter(|first| !first.to_failure().detail.contains("not supported"))
                    .or(Some(error))
            }
            mounted => return mounted,
        }
    }
    Err(failure.unwrap_or_else(|| FailureCause::ShareUnusable.into()))
}

/// Returns the error of the server's first address, unless one of its addresses accepts a connection.
fn find_connect_error(share: &ShareAddress) -> Option<io::Error> {
    let port = share.port.unwrap_or(if share.protocol == ShareProtocol::Nfs { 2049 } else { 445 });
    let addresses = match format!("{}:{port}", share.host).to_socket_addrs() {
        Ok(addresses) => addresses,
        Err(error) => return Some(error),
    };
    let errors = addresses.map(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).err());
    errors.collect::<Option<Vec<_>>>()?.into_iter().next()
}

/// The command mounts the first `depth` directories of the address.
fn mount_command(share: &ShareAddress, depth: usize, nfs_version: &str) -> Command {
    let path = share.directories[..depth.min(share.directories.len())].join("/");
    let port = share.port.map(|port| format!(",port={port}")).unwrap_or_default();
    let (mut command, source, options) = match &share.protocol {
        ShareProtocol::Nfs => (
            system_command("mount.nfs"),
            format!("{}:/{path}", share.host),
            format!("{NFS_OPTIONS},vers={nfs_version}"),
        ),
        ShareProtocol::Smb { user, password } => {
            let login = match user.split_once([';', '\\']) {
                Some((domain, user)) => format!("domain={domain},username={user}"),
                None if user.is_empty() => "guest".to_owned(),
                None => format!("username={user}"),
            };
            let mut command = system_command("mount.cifs");
            // Every user of the node can read the arguments of a process.
            command.env("PASSWD", password);
            (
                command,
                format!("//{}/{path}", share.host.trim_matches(['[', ']'])),
                format!("{SMB_OPTIONS},{login}"),
            )
        }
    };
    command.args([&source, MOUNT_POINT, "-n", "-o", &format!("{MOUNT_OPTIONS},{options}{port}")]);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_that_is_off_has_a_connect_error() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let share = ShareAddress::parse(&format!("nfs://{}/a", server.local_addr().unwrap())).unwrap();
        assert!(find_connect_error(&share).is_none());
        // Nothing can listen on port 0.
        assert!(find_connect_error(&ShareAddress { port: Some(0), ..share }).is_some());
    }

    #[test]
    fn first_version_that_the_server_has_is_mounted() {
        let mount = |versions: &[&str], is_exported: bool, is_silent: bool| {
            let mount_version = |version: &str| match (versions.contains(&version), is_exported) {
                (true, true) => Ok(version.to_owned()),
                (true, false) => Err(FailureCause::ShareUnusable.with_detail("access denied").into()),
                (false, _) => Err(FailureCause::ShareUnusable.with_detail("Protocol not supported").into()),
            };
            try_nfs_versions(mount_version, || is_silent).unwrap_or_else(|error| error.to_failure().detail)
        };
        assert_eq!(mount(&["3", "4.0", "4.1", "4.2"], true, false), "4.1");
        assert_eq!(mount(&["3"], true, false), "3");
        assert_eq!(mount(&["4.0"], false, false), "access denied");
        assert_eq!(mount(&["3"], true, true), "Protocol not supported");
    }

    #[test]
    fn address_becomes_the_arguments_of_a_mount_helper() {
        for (url, source, last_options, password) in [
            ("nfs://nas.local:/volume1/pi/", "nas.local:/volume1", ",vers=4.1", None),
            ("nfs://[fd00::1]:2050/a", "[fd00::1]:/a", ",port=2050", None),
            ("smb://nas/My%20Files/pi", "//nas/My Files", ",guest", Some("")),
            (
                "smb://me@example.com:a%2C%2Fb@[fd00::1]/a",
                "//fd00::1/a",
                ",username=me@example.com",
                Some("a,/b"),
            ),
            ("smb://HOME;me:x@nas:4450/a", "//nas/a", ",domain=HOME,username=me,port=4450", Some("x")),
        ] {
            let command = mount_command(&ShareAddress::parse(url).unwrap(), 1, "4.1");
            let arguments: Vec<_> = command.get_args().map(|argument| argument.to_str().unwrap()).collect();
            assert!(arguments[0] == source && arguments[4].ends_with(last_options), "{arguments:?}");
            let variable = command.get_envs().find(|(name, _)| *name == "PASSWD");
            assert_eq!(variable.and_then(|(_, value)| value?.to_str()), password);
        }
    }
}
