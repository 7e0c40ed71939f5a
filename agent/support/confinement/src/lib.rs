//! Takes the rights of root away from the processes that read data from the internet: the ingress and the forwarder.
//!
//! A confined thread has a user of its own, and only the capabilities to bind low ports and to mark its packets. It cannot
//! start programs, and where the kernel has Landlock, it opens files only in the listed directories. Threads inherit all
//! of this, but threads that exist already are not affected.

mod system_calls;

use std::io;
use std::net::{Ipv4Addr, UdpSocket};

use landlock::{ABI, Access, AccessFs, Ruleset, RulesetAttr, RulesetCreatedAttr, path_beneath_rules};
use nix::sys::socket::{setsockopt, sockopt};
use rustix::thread::{self, CapabilitySet, CapabilitySets, Gid, Uid};

/// What a process may still do.
#[derive(Clone, Copy, Debug)]
pub struct Confinement {
    /// The id of the user and of the group. The user needs no entry in `/etc/passwd`.
    pub user_id: u32,
    readable_directories: &'static [&'static str],
}

impl Confinement {
    /// systemd assigns neither this id nor the next one. The C library reads the directories to resolve names.
    pub const INGRESS: Self = Self {
        user_id: 65530,
        readable_directories: &[
            "/etc",
            "/lib",
            "/run/NetworkManager",
            "/run/resolvconf",
            "/run/systemd/resolve",
            "/usr/lib",
        ],
    };
    pub const FORWARDER: Self = Self { user_id: 65531, readable_directories: &[] };

    /// Confines the calling thread, which has to run as root.
    pub fn apply_to_thread(self) -> Result<(), ConfinementError> {
        // Newer kinds of access would include the connections to Unix sockets.
        Ruleset::default()
            .handle_access(AccessFs::from_all(ABI::V3))?
            .create()?
            .add_rules(path_beneath_rules(self.readable_directories, AccessFs::ReadFile))?
            .restrict_self()?;
        change_user(self.user_id).map_err(ConfinementError::User)?;
        Ok(system_calls::load_filter()?)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ConfinementError {
    #[error("cannot restrict the access to files")]
    Files(#[from] landlock::RulesetError),
    #[error("cannot change the user")]
    User(#[source] io::Error),
    #[error("cannot load the seccomp filter: use a kernel with CONFIG_SECCOMP_FILTER")]
    SystemCalls(#[from] libseccomp::error::SeccompError),
}

fn change_user(id: u32) -> io::Result<()> {
    let (user, group) = (Uid::from_raw(id), Gid::from_raw(id));
    thread::set_no_new_privs(true)?;
    thread::set_keep_capabilities(true)?;
    thread::set_thread_groups(&[])?;
    thread::set_thread_res_gid(group, group, group)?;
    thread::set_thread_res_uid(user, user, user)?;
    let set_capabilities = |effective, permitted| {
        thread::set_capabilities(
            None,
            CapabilitySets { effective, permitted, inheritable: CapabilitySet::empty() },
        )
    };
    let fewest = CapabilitySet::NET_BIND_SERVICE | CapabilitySet::NET_RAW;
    let with_admin = fewest | CapabilitySet::NET_ADMIN;
    set_capabilities(fewest, with_admin)?;
    // Before Linux 5.17, only NET_ADMIN allows marks.
    let needed = if can_mark_packets() { fewest } else { with_admin };
    Ok(set_capabilities(needed, needed)?)
}

fn can_mark_packets() -> bool {
    UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))
        .is_ok_and(|socket| setsockopt(&socket, sockopt::Mark, &1).is_ok())
}

#[cfg(test)]
mod as_root {
    use std::fs::{self, Permissions};
    use std::net::TcpListener;
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    use rustix::net::{AddressFamily, SocketType, ipproto, socket};

    use super::*;

    #[test]
    fn confined_thread_serves_clients_but_reads_no_keys_and_starts_no_programs() {
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
        let key = directory.path().join("storage-keys.json");
        fs::write(&key, "key").unwrap();
        fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
        let check_from_inside = || {
            assert_eq!(fs::read(&key).unwrap_err().kind(), io::ErrorKind::PermissionDenied);
            assert!(fs::write(std::env::temp_dir().join("written-by-the-ingress"), "").is_err());
            assert!(Command::new("/bin/true").status().is_err());
            assert!(socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::TCP)).is_err());
            assert!(socket(AddressFamily::PACKET, SocketType::DGRAM, None).is_err());
            assert!(thread::set_thread_uid(Uid::ROOT).is_err());
            assert!(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).is_ok() && can_mark_packets());
        };
        for confinement in [Confinement::INGRESS, Confinement::FORWARDER] {
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    confinement.apply_to_thread().unwrap();
                    check_from_inside();
                    std::thread::scope(|scope| drop(scope.spawn(check_from_inside)));
                });
            });
        }
    }
}
