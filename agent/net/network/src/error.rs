use ipnet::Ipv4Net;
use std::io;
use std::path::{Path, PathBuf};

/// An error of the pod network. The message names the operation that failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkError {
    #[error("network configuration: {0}")]
    InvalidConfig(String),
    #[error(
        "IPv6 is disabled in this node's kernel: remove `ipv6.disable=1` from its command line, or `disable_ipv6` from /etc/sysctl.d, and reboot"
    )]
    Ipv6Disabled,
    #[error("invalid pod ID {0:?}")]
    InvalidPodId(String),
    #[error("no free pod address in {0}")]
    AddressesExhausted(Ipv4Net),
    /// An interface of this name exists, but it has a different type or a different owner.
    #[error("cannot use interface {name}: it exists and is {why}")]
    InterfaceConflict { name: String, why: &'static str },
    #[error("interface {0} does not exist")]
    InterfaceMissing(String),
    /// Access to a file under /proc or to a network namespace failed.
    #[error("cannot {action} {}", path.display())]
    File {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot {action}")]
    Netlink {
        /// The operation that failed, such as `list the routes`.
        action: String,
        #[source]
        source: rtnetlink::Error,
    },
    #[error("cannot install the masquerade rule")]
    MasqueradeRule(#[source] io::Error),
    #[error(
        "cannot install the rules for client addresses (the kernel module nft_ct or nft_nat may be missing)"
    )]
    TransparentSocketRule(#[source] io::Error),
    #[error("cannot install the DNAT rules of services (the kernel module nft_nat may be missing)")]
    DnatRule(#[source] io::Error),
    #[error("cannot install the packet rules of the ingress")]
    IngressRule(#[source] io::Error),
    #[error("cannot install the rules that keep the packets of pods inside their tunnel")]
    GuardRule(#[source] io::Error),
    #[error("cannot install the nf_tables rules that check the source addresses of a pod")]
    SourceRule(#[source] io::Error),
    #[error("cannot read the connections of the DNAT rules")]
    DnatStatistics(#[source] io::Error),
    #[error("the kernel has no WireGuard")]
    WireGuardMissing,
    #[error("cannot configure WireGuard")]
    WireGuard(#[source] io::Error),
    #[error("cannot open a socket of the probe pod")]
    ProbeSocket(#[source] io::Error),
    #[error("another pod network has replaced this one")]
    Replaced,
    #[error("cannot open a netlink socket")]
    NetlinkSocket(#[source] io::Error),
    #[error("cannot enter the network namespace")]
    EnterNamespace(#[source] io::Error),
}

impl NetworkError {
    pub(crate) fn netlink_socket(source: io::Error) -> Self {
        Self::NetlinkSocket(source)
    }

    pub(crate) fn file_access(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File { action, path: path.to_owned(), source }
    }
}

/// Adds the operation that failed to a netlink error.
pub(crate) trait NetlinkContext<T> {
    fn with_context(self, action: impl FnOnce() -> String) -> Result<T, NetworkError>;
}

impl<T> NetlinkContext<T> for Result<T, rtnetlink::Error> {
    fn with_context(self, action: impl FnOnce() -> String) -> Result<T, NetworkError> {
        self.map_err(|source| NetworkError::Netlink { action: action(), source })
    }
}

/// Whether the kernel returned this error number.
pub(crate) fn has_errno(error: &rtnetlink::Error, errno: nix::errno::Errno) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(message) if message.raw_code() == -(errno as i32))
}

/// Treats a deletion as successful if the object does not exist.
pub(crate) fn ignore_missing(result: Result<(), rtnetlink::Error>) -> Result<(), rtnetlink::Error> {
    use nix::errno::Errno;
    match result {
        Err(error)
            if [Errno::ENODEV, Errno::ESRCH, Errno::ENOENT, Errno::EADDRNOTAVAIL]
                .iter()
                .any(|errno| has_errno(&error, *errno)) =>
        {
            Ok(())
        }
        other => other,
    }
}
