//! Mounts volumes of type `nfs` with the kernel's client. A node may lack `mount.nfs`, so this module does that
//! program's work: it looks up the server and tries NFS versions.

use std::ffi::CString;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::NFSVolumeSource;
use resources::rules::failure_texts::NFS;
use resources::rules::storage::NFS_VERSIONS;
use rustix::io::Errno;
use rustix::mount::MountFlags;

const NFS_PORT: u16 = 2049;
/// Without this limit, the kernel would try for minutes to reach a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Mount options that mount(2) takes as flags.
const MOUNT_FLAGS: [(&str, MountFlags); 9] = [
    ("ro", MountFlags::RDONLY),
    ("noatime", MountFlags::NOATIME),
    ("nodiratime", MountFlags::NODIRATIME),
    ("relatime", MountFlags::RELATIME),
    ("nosuid", MountFlags::NOSUID),
    ("nodev", MountFlags::NODEV),
    ("noexec", MountFlags::NOEXEC),
    ("sync", MountFlags::SYNCHRONOUS),
    ("dirsync", MountFlags::DIRSYNC),
];
/// Options for the programs `mount` and `mount.nfs`. The kernel rejects them.
const USERSPACE_OPTIONS: [&str; 18] = [
    "rw", "atime", "diratime", "suid", "dev", "exec", "async", "defaults", "auto", "noauto", "nofail",
    "_netdev", "user", "nouser", "users", "bg", "fg", "retry",
];

#[derive(Debug, thiserror::Error)]
pub enum NfsError {
    #[error("look up {NFS} server {server}")]
    Lookup { server: String, source: io::Error },
    #[error("connect to {NFS} server {server} ({address})")]
    Connect { server: String, address: SocketAddr, source: io::Error },
    #[error("mount {device} ({NFS} version {version})")]
    Mount {
        /// `server:/path`
        device: String,
        /// The version that was tried last.
        version: String,
        source: NfsMountFailure,
    },
    #[error("{}", path.display())]
    Directory { path: PathBuf, source: io::Error },
}

/// The error of mount(2), with advice for the user.
#[derive(Debug, thiserror::Error)]
#[error("{error}{}", advice(error))]
pub struct NfsMountFailure {
    error: io::Error,
}

fn advice(error: &io::Error) -> &'static str {
    match Errno::from_io_error(error) {
        Some(Errno::NODEV) => ". The kernel of this node has no NFS client",
        Some(Errno::ACCESS) => ". Check that the server exports this path to the node's address",
        Some(Errno::NOENT) => ". Check that the server exports this path",
        _ => "",
    }
}

/// Mount options of an NFS volume, split into flags and what the kernel's NFS client reads.
#[derive(Debug, PartialEq, Eq)]
struct NfsMountOptions {
    flags: MountFlags,
    client_options: Vec<String>,
    version: Option<String>,
    port: u16,
    uses_udp: bool,
}

impl NfsMountOptions {
    fn parse(options: &[String], read_only: bool) -> Self {
        let mut mount_options = Self {
            flags: if read_only { MountFlags::RDONLY } else { MountFlags::empty() },
            client_options: Vec::new(),
            version: None,
            port: NFS_PORT,
            uses_udp: false,
        };
        for option in options.iter().flat_map(|options| options.split(',')).map(str::trim) {
            let (name, value) = option.split_once('=').unwrap_or((option, ""));
            if let Some((_, flag)) = MOUNT_FLAGS.iter().find(|(flag_name, _)| *flag_name == name) {
                mount_options.flags |= *flag;
            } else if ["vers", "nfsvers"].contains(&name) {
                mount_options.version = Some(value.to_owned());
            } else if let Some(version) = name.strip_prefix('v').filter(|v| v.starts_with(['2', '3', '4'])) {
                mount_options.version = Some(version.to_owned());
            } else if !name.is_empty() && !USERSPACE_OPTIONS.contains(&name) && !name.starts_with("x-") {
                match name {
                    "port" => mount_options.port = value.parse().unwrap_or(NFS_PORT),
                    "minorversion" => mount_options.version = Some("4".to_owned()),
                    "udp" => mount_options.uses_udp = true,
                    "proto" => mount_options.uses_udp = value.starts_with("udp"),
                    _ => {}
                }
                mount_options.client_options.push(option.to_owned());
            }
        }
        mount_options
    }

    fn list_versions(&self) -> Vec<&str> {
        self.version.as_deref().map_or_else(|| NFS_VERSIONS.to_vec(), |version| vec![version])
    }

    /// Returns the `data` argument of mount(2) for one NFS version.
    fn mount_data(&self, version: &str, server: IpAddr, client: Option<IpAddr>) -> String {
        let mut options = self.client_options.clone();
        options.push(format!("vers={version}"));
        options.push(format!("addr={server}"));
        if version.starts_with('4') {
            options.extend(client.map(|client| format!("clientaddr={client}")));
        } else if !self.client_options.iter().any(|option| option == "lock" || option == "nolock") {
            // Locks of version 3 need rpc.statd, which nodes do not have.
            options.push("nolock".to_owned());
        }
        options.join(",")
    }
}

/// Mounts an NFS volume at a directory, unless it is already mounted. `options` are the mount options of a
/// PersistentVolume.
pub async fn mount_nfs_volume(
    source: &NFSVolumeSource,
    options: &[String],
    dir: &Path,
) -> Result<(), NfsError> {
    let directory_error = |source| NfsError::Directory { path: dir.to_owned(), source };
    if sys::is_mount_point(dir).map_err(directory_error)? {
        return Ok(());
    }
    std::fs::create_dir_all(dir).map_err(directory_error)?;
    let options = NfsMountOptions::parse(options, source.read_only == Some(true));
    let server = source.server.trim_matches(['[', ']']).to_owned();
    let address = find_reachable_address(&server, &options).await?;
    let host = if server.contains(':') { format!("[{server}]") } else { server };
    let (device, dir) = (format!("{host}:{}", source.path), dir.to_owned());
    // mount(2) blocks while the server is slow.
    let mount_task = tokio::task::spawn_blocking({
        let device = device.clone();
        move || mount_any_version(&device, &options, address, &dir)
    });
    mount_task.await.unwrap_or_else(|error| {
        let source = NfsMountFailure { error: io::Error::other(error) };
        Err(NfsError::Mount { device, version: "any".to_owned(), source })
    })
}

/// Returns the first address of the server that accepts connections.
async fn find_reachable_address(server: &str, options: &NfsMountOptions) -> Result<SocketAddr, NfsError> {
    let lookup_error = |source| NfsError::Lookup { server: server.to_owned(), source };
    let addresses = tokio::net::lookup_host((server, options.port)).await.map_err(lookup_error)?;
    let mut last_error = lookup_error(io::Error::new(io::ErrorKind::NotFound, "no address"));
    for address in addresses {
        if options.uses_udp {
            return Ok(address);
        }
        let result = tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address)).await;
        match result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(_) => return Ok(address),
            Err(source) => last_error = NfsError::Connect { server: server.to_owned(), address, source },
        }
    }
    Err(last_error)
}

fn mount_any_version(
    device: &str,
    options: &NfsMountOptions,
    server: SocketAddr,
    dir: &Path,
) -> Result<(), NfsError> {
    let client = client_address(server);
    let mut failure: Option<(Errno, &str)> = None;
    for version in options.list_versions() {
        let data = options.mount_data(version, server.ip(), client);
        let Ok(data) = CString::new(data) else { continue };
        match rustix::mount::mount(device, dir, "nfs", options.flags, data.as_c_str()) {
            Ok(()) => return Ok(()),
            // The server or the kernel lacks this version, or the server exports the path only in a different
            // version.
            Err(error @ (Errno::PROTONOSUPPORT | Errno::INVAL | Errno::NOENT | Errno::PERM)) => {
                if failure.is_none_or(|(previous_error, _)| previous_error == Errno::PROTONOSUPPORT) {
                    failure = Some((error, version));
                }
            }
            Err(error) => {
                failure = Some((error, version));
                break;
            }
        }
    }
    let (error, version) = failure.unwrap_or((Errno::INVAL, "any"));
    Err(NfsError::Mount {
        device: device.to_owned(),
        version: version.to_owned(),
        source: NfsMountFailure { error: error.into() },
    })
}

/// The node's address that an NFS 4.0 server can call back. Connecting a UDP socket sends nothing.
fn client_address(server: SocketAddr) -> Option<IpAddr> {
    let unspecified_address: IpAddr = if server.is_ipv4() { [0; 4].into() } else { [0_u16; 8].into() };
    let socket = UdpSocket::bind((unspecified_address, 0)).ok()?;
    socket.connect(server).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_options_are_split_into_flags_and_client_options() {
        let mount_options = [
            "nfsvers=4.1,hard".to_owned(),
            "noatime".to_owned(),
            "_netdev".to_owned(),
            "timeo=600".to_owned(),
        ];
        let options = NfsMountOptions::parse(&mount_options, true);
        assert_eq!(options.flags, MountFlags::RDONLY | MountFlags::NOATIME);
        assert_eq!(options.version.as_deref(), Some("4.1"));
        let (server, client) = ([192, 0, 2, 1].into(), Some([192, 0, 2, 2].into()));
        let data = "hard,timeo=600,vers=4.1,addr=192.0.2.1,clientaddr=192.0.2.2";
        assert_eq!(options.mount_data("4.1", server, client), data);
        let options = NfsMountOptions::parse(&["v3".to_owned()], false);
        assert_eq!(options.version.as_deref(), Some("3"));
        assert_eq!(options.mount_data("3", server, client), "vers=3,addr=192.0.2.1,nolock");
    }

    #[test]
    fn version_4_1_comes_first_unless_the_options_name_a_version() {
        for (option, versions) in [
            ("hard", &["4.1", "4.0", "4.2", "3"][..]),
            ("vers=4.2", &["4.2"]),
            ("vers=4", &["4"]),
            ("minorversion=2", &["4"]),
        ] {
            assert_eq!(NfsMountOptions::parse(&[option.to_owned()], false).list_versions(), versions);
        }
    }

    #[tokio::test]
    async fn error_names_the_unreachable_server() {
        let closed_address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let source =
            NFSVolumeSource { path: "/a".to_owned(), server: "127.0.0.1".to_owned(), read_only: None };
        let options = [format!("port={}", closed_address.port())];
        let error =
            mount_nfs_volume(&source, &options, &dir.path().join("v")).await.expect_err("nothing listens");
        let message = crate::error_message::ErrorMessage::new(&error).to_string();
        assert!(
            message.starts_with(&format!("connect to NFS server 127.0.0.1 ({closed_address}): ")),
            "{message}"
        );
    }
}
