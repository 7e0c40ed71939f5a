//! The network namespace in which cluster IPs are served. It contains nothing else, so a Service and a
//! program on the node can use the same port.
//!
//! ```text
//!   pods, the node ── route SERVICE CIDR ── bramble.svc ── veth ── node   (all of SERVICE CIDR is local there)
//! ```
//!
//! The namespace is mounted at a file, so it outlives the agent. The next agent continues to use it, and open
//! connections through it stay.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ipnet::Ipv4Net;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rtnetlink::packet_route::link::{InfoData, InfoKind, InfoVeth};
use rtnetlink::{Handle, LinkMessageBuilder, LinkUnspec, LinkVeth};

use crate::NetworkError;
use crate::error::NetlinkContext;
use crate::kernel::links;
use crate::kernel::netns::{self, NetworkNamespace};
use crate::routing::routes;

/// The name of the veth interface on the node's side.
pub(crate) const NODE_SIDE_INTERFACE: &str = "bramble.svc";
/// The name of the veth interface inside the namespace.
pub(crate) const SERVICE_SIDE_INTERFACE: &str = "node";
/// The addresses of the two veth interfaces, which the routes need. Packets from the node itself to a service
/// use the node's side as their source address.
pub(crate) const NODE_SIDE_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 98, 1);
pub(crate) const SERVICE_SIDE_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 98, 2);
pub(crate) const VETH_PREFIX_LEN: u8 = 30;

/// The network namespace in which the service proxy binds cluster IPs.
#[derive(Clone, Debug)]
pub struct ClusterIpNamespace(NetworkNamespace);

impl ClusterIpNamespace {
    /// Opens the namespace that is mounted at `path`, or creates it there. It exists until
    /// [`ClusterIpNamespace::unmount`] or a reboot.
    pub fn open_or_create(path: &Path) -> Result<Self, NetworkError> {
        let mount_error =
            |error: io::Error| NetworkError::file_access("mount a network namespace at", path, error);
        if is_namespace(path) {
            return Ok(Self(NetworkNamespace::open(path)?));
        }
        let namespace = Self::new()?;
        File::create(path).map_err(mount_error)?;
        let source = format!("/proc/self/fd/{}", namespace.0.raw_fd());
        let no_text = None::<&str>;
        mount(Some(source.as_str()), path, no_text, MsFlags::MS_BIND, no_text)
            .map_err(|errno| mount_error(errno.into()))?;
        Ok(namespace)
    }

    /// Removes the mount of [`ClusterIpNamespace::open_or_create`]. It is not an error if there is none.
    pub fn unmount(path: &Path) -> Result<(), NetworkError> {
        let unmount_error =
            |error| NetworkError::file_access("unmount the network namespace at", path, error);
        while is_namespace(path) {
            umount2(path, MntFlags::MNT_DETACH).map_err(|errno| unmount_error(errno.into()))?;
        }
        sys::ignore_missing(std::fs::remove_file(path)).map(drop).map_err(unmount_error)
    }

    /// Creates an empty namespace. No packets reach it before [`ClusterIpNamespace::connect_service_cidr`].
    pub fn new() -> Result<Self, NetworkError> {
        NetworkNamespace::create().map(Self)
    }

    pub(crate) fn namespace(&self) -> &NetworkNamespace {
        &self.0
    }

    /// The file of the namespace, as `/proc/PID/ns/net`.
    pub fn file(&self) -> &File {
        self.0.file()
    }

    /// Routes packets for the service CIDR from this node and its pods to this namespace. Further calls can
    /// change the CIDR. Must be called in the network namespace of the node.
    pub async fn connect_service_cidr(&self, service_cidr: Ipv4Net) -> Result<(), NetworkError> {
        let (handle, _connection) = &crate::open_netlink().await?;
        let index = match self.find_veth(handle).await? {
            Some(index) => index,
            None => self.create_veth_pair(handle).await?,
        };
        links::set_link_up(handle, index).await.with_context(|| format!("bring {NODE_SIDE_INTERFACE} up"))?;
        links::set_only_address(handle, index, NODE_SIDE_ADDRESS, VETH_PREFIX_LEN).await?;
        self.0
            .run_inside(move |handle| async move { configure_service_side(&handle, service_cidr).await })
            .await?;
        routes::route_service_cidr(handle, service_cidr, SERVICE_SIDE_ADDRESS, index).await
    }

    /// Returns the index of the node's veth interface if its peer is in this namespace. If a killed agent
    /// left the interface behind, it is deleted.
    async fn find_veth(&self, handle: &Handle) -> Result<Option<u32>, NetworkError> {
        let Some(link) = links::find_link(handle, NODE_SIDE_INTERFACE).await? else { return Ok(None) };
        let index = link.header.index;
        let service_side = self
            .0
            .run_inside(|handle| async move { links::find_link(&handle, SERVICE_SIDE_INTERFACE).await })
            .await?;
        if service_side.as_ref().and_then(links::veth_peer_index) == Some(index) {
            return Ok(Some(index));
        }
        links::delete_link(handle, index).await?;
        Ok(None)
    }

    async fn create_veth_pair(&self, handle: &Handle) -> Result<u32, NetworkError> {
        let service_side = LinkMessageBuilder::<LinkUnspec>::new()
            .name(SERVICE_SIDE_INTERFACE)
            .setns_by_fd(self.0.raw_fd())
            .build();
        let pair = LinkMessageBuilder::<LinkVeth>::new_with_info_kind(InfoKind::Veth)
            .name(NODE_SIDE_INTERFACE)
            .set_info_data(InfoData::Veth(InfoVeth::Peer(service_side)))
            .build();
        handle.link().add(pair).execute().await.with_context(|| format!("create {NODE_SIDE_INTERFACE}"))?;
        Ok(links::get_link(handle, NODE_SIDE_INTERFACE).await?.header.index)
    }

    /// Runs `work` in this namespace. Sockets that it opens stay in the namespace. If the caller is in an
    /// async runtime, `work` runs in its context.
    pub fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let runtime = tokio::runtime::Handle::try_current().ok();
        let enter = || {
            let _context = runtime.as_ref().map(tokio::runtime::Handle::enter);
            netns::enter_namespace(self.0.file())?;
            Ok(work())
        };
        let result = std::thread::scope(|scope| scope.spawn(enter).join());
        result.unwrap_or_else(|_| Err(io::Error::other("the thread panicked")))
    }
}

/// Whether a namespace is mounted at `path`. Then it is on another file system than its directory.
fn is_namespace(path: &Path) -> bool {
    let device = |path: &Path| std::fs::metadata(path).map(|file| file.dev()).ok();
    device(path).is_some_and(|own_device| path.parent().and_then(device) != Some(own_device))
}

/// Configures the veth interface inside the namespace, and makes the service CIDR local there.
async fn configure_service_side(handle: &Handle, service_cidr: Ipv4Net) -> Result<(), NetworkError> {
    links::configure_namespace_interface(
        handle,
        SERVICE_SIDE_INTERFACE,
        SERVICE_SIDE_ADDRESS,
        VETH_PREFIX_LEN,
        NODE_SIDE_ADDRESS,
    )
    .await?;
    routes::make_network_local(handle, service_cidr).await
}
