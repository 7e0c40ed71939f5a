//! Sends and receives the Ethernet frames of one interface. Each type has its own socket, because a socket for all types
//! would slow down every packet of the node.

use std::future::poll_fn;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::task::Poll;

use etherparse::{EtherType, Ethernet2Header};
use nix::libc;
use socket2::{Domain, SockAddr, SockAddrStorage, SockFilter, SockRef, Socket, Type};
use sys::register_async_fd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::error::AddressError;
use crate::frames::{MESSAGE_ETHER_TYPE, ReceivedFrame, parse_frame};

const MAX_FRAME_BYTES: usize = 1514;

const LOAD_BYTE: u16 = (libc::BPF_LD | libc::BPF_B | libc::BPF_ABS) as u16;
const JUMP_IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
/// Accepts IPv6 frames whose next header is ICMPv6 (58) with the type 136.
const NEIGHBOUR_ADVERTISEMENT_FILTER: [SockFilter; 6] = [
    SockFilter::new(LOAD_BYTE, 0, 0, 20),
    SockFilter::new(JUMP_IF_EQUAL, 0, 3, 58),
    SockFilter::new(LOAD_BYTE, 0, 0, 54),
    SockFilter::new(JUMP_IF_EQUAL, 0, 1, 136),
    SockFilter::new(RETURN, 0, 0, u32::MAX),
    SockFilter::new(RETURN, 0, 0, 0),
];

/// The offset of the low byte of an ARP packet's operation in its frame.
const ARP_OPERATION_OFFSET: u32 = 21;
const ARP_REPLY: u8 = 2;

pub(crate) struct LinkSockets {
    index: u32,
    has_ipv6: bool,
    is_promiscuous: bool,
    /// Messages come first, so that a flood of ARP packets does not hide them.
    sockets: Vec<AsyncFd<OwnedFd>>,
}

impl LinkSockets {
    pub(crate) fn open(index: u32, has_ipv6: bool) -> Result<Self, AddressError> {
        let types =
            [MESSAGE_ETHER_TYPE, EtherType::ARP].into_iter().chain(has_ipv6.then_some(EtherType::IPV6));
        let sockets = types.map(|ether_type| open_socket(index, ether_type)).collect::<io::Result<_>>();
        let sockets = sockets.map_err(AddressError::socket("open a packet socket"))?;
        Ok(Self { index, has_ipv6, is_promiscuous: false, sockets })
    }

    /// Lets the kernel drop all frames except ARP replies and the messages that begin with this byte. Otherwise each ARP
    /// request in the network, and each message of an election, would wake the receiver.
    pub(crate) fn keep_only_replies_and_messages(&self, first_byte: u8) -> Result<(), AddressError> {
        let rules = [(Ethernet2Header::LEN as u32, first_byte), (ARP_OPERATION_OFFSET, ARP_REPLY)];
        for (socket, (offset, value)) in self.sockets.iter().zip(rules) {
            let filter = [
                SockFilter::new(LOAD_BYTE, 0, 0, offset),
                SockFilter::new(JUMP_IF_EQUAL, 0, 1, value.into()),
                SockFilter::new(RETURN, 0, 0, u32::MAX),
                SockFilter::new(RETURN, 0, 0, 0),
            ];
            SockRef::from(socket)
                .attach_filter(&filter)
                .map_err(AddressError::socket("filter a packet socket"))?;
        }
        Ok(())
    }

    pub(crate) fn is_open_for(&self, index: u32, has_ipv6: bool) -> bool {
        (self.index, self.has_ipv6) == (index, has_ipv6)
    }

    /// Requests the promiscuous mode of the interface, or withdraws the request. The kernel counts the requests of all
    /// programs, and withdraws this one when the socket is closed, also after a crash (packet(7)).
    #[allow(unsafe_code)]
    pub(crate) fn set_promiscuous(&mut self, is_promiscuous: bool) -> Result<(), AddressError> {
        if is_promiscuous == self.is_promiscuous {
            return Ok(());
        }
        let option = if is_promiscuous { libc::PACKET_ADD_MEMBERSHIP } else { libc::PACKET_DROP_MEMBERSHIP };
        let request = libc::packet_mreq {
            mr_ifindex: self.index.cast_signed(),
            mr_type: libc::PACKET_MR_PROMISC as u16,
            mr_alen: 0,
            mr_address: [0; 8],
        };
        // SAFETY: the pointer is valid during the call, and the length is that of the request.
        let result = unsafe {
            libc::setsockopt(
                self.sockets[0].as_raw_fd(),
                libc::SOL_PACKET,
                option,
                (&raw const request).cast(),
                size_of_val(&request) as libc::socklen_t,
            )
        };
        nix::errno::Errno::result(result)
            .map_err(io::Error::from)
            .map_err(AddressError::socket("set the promiscuous mode of the Wi-Fi interface"))?;
        self.is_promiscuous = is_promiscuous;
        Ok(())
    }

    /// A frame that cannot be sent, for example without a cable, counts as lost.
    pub(crate) fn send(&self, frame: &[u8]) {
        let Ok((header, _)) = Ethernet2Header::from_slice(frame) else { return };
        if let Err(error) =
            SockRef::from(&self.sockets[0]).send_to(frame, &link_address(self.index, header.ether_type))
        {
            tracing::debug!(%error, "cannot send frame");
        }
    }

    /// Returns `None` for a frame that is not of interest, and for the error with which the kernel reports that the
    /// interface went down.
    pub(crate) async fn receive(&self) -> Option<ReceivedFrame> {
        let mut buffer = [0; MAX_FRAME_BYTES];
        tokio::task::consume_budget().await;
        let length = poll_fn(|context| {
            for socket in &self.sockets {
                while let Poll::Ready(Ok(mut guard)) = socket.poll_read_ready(context) {
                    if let Ok(result) = guard.try_io(|socket| (&*SockRef::from(socket)).read(&mut buffer)) {
                        return Poll::Ready(result.ok());
                    }
                }
            }
            Poll::Pending
        });
        let length = length.await?;
        parse_frame(&buffer[..length])
    }
}

fn open_socket(index: u32, ether_type: EtherType) -> io::Result<AsyncFd<OwnedFd>> {
    // Without a protocol, the socket receives nothing until it is bound.
    let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None)?;
    if ether_type == EtherType::IPV6 {
        socket.attach_filter(&NEIGHBOUR_ADVERTISEMENT_FILTER)?;
    }
    socket.bind(&link_address(index, ether_type))?;
    register_async_fd(socket.into(), Interest::READABLE)
}

#[allow(unsafe_code)]
fn link_address(index: u32, ether_type: EtherType) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: `sockaddr_ll` is a socket address of Linux, and zero is valid for all its fields.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = ether_type.0.to_be();
    address.sll_ifindex = index.cast_signed();
    // SAFETY: the storage contains an address of this family and length.
    unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) }
}
