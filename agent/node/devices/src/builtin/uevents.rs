//! Notices when the kernel adds or removes a device. udev is not needed for this.

use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The multicast group of the kernel's own events.
const KERNEL_GROUP: u32 = 1;
const MAX_EVENT_BYTES: usize = 4096;
/// The driver of a USB device creates its files within this time.
const SETTLE_TIME: Duration = Duration::from_millis(500);

pub(crate) struct UeventSocket(AsyncFd<OwnedFd>);

impl UeventSocket {
    pub(crate) fn open() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::DGRAM,
            flags,
            Some(netlink::KOBJECT_UEVENT),
        )?;
        rustix::net::bind(&socket, &SocketAddrNetlink::new(0, KERNEL_GROUP))?;
        sys::register_async_fd(socket, Interest::READABLE).map(Self)
    }

    pub(crate) async fn wait_for_change(&self) {
        while !self.receive_event().await {}
        let discard_events = async {
            loop {
                self.receive_event().await;
            }
        };
        let _ = tokio::time::timeout(SETTLE_TIME, discard_events).await;
    }

    /// Returns whether the event is about a device with a file. Those about the interfaces of pods are not.
    async fn receive_event(&self) -> bool {
        let receive = |socket: &OwnedFd| {
            let mut buffer = [0; MAX_EVENT_BYTES];
            let (length, _) = rustix::net::recv(socket, &mut buffer[..], RecvFlags::empty())?;
            Ok(buffer[..length].split(|byte| *byte == 0).any(|field| field.starts_with(b"DEVNAME=")))
        };
        // An error means that events were lost.
        self.0.async_io(Interest::READABLE, receive).await.unwrap_or(true)
    }
}
