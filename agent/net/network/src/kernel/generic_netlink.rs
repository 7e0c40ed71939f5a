//! Sends requests to a family of generic netlink. All functions block.

use std::fmt::Debug;
use std::io;

use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_generic::{GenlFamily, GenlHeader, GenlMessage};
use netlink_sys::protocols::NETLINK_GENERIC;
use netlink_sys::{Socket, SocketAddr};
use rtnetlink::packet_core::{
    Emitable, NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload, ParseableParametrized,
};

/// The kernel sends at most 32 KiB in one datagram of a dump.
const DATAGRAM_CAPACITY: usize = 32 << 10;

/// A connection to one family, in the network namespace of the thread that has opened it.
pub(crate) struct GenericNetlink {
    socket: Socket,
    family_id: u16,
}

impl GenericNetlink {
    pub(crate) fn open<F: GenlFamily>() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_GENERIC)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // The controller, which knows the IDs of all families, has a fixed one.
        let connection = Self { socket, family_id: 0 };
        let nlas = vec![GenlCtrlAttrs::FamilyName(F::family_name().to_owned())];
        let replies = connection.request(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas }, 0)?;
        let family_id = replies.iter().flat_map(|reply| &reply.nlas).find_map(|attribute| match attribute {
            GenlCtrlAttrs::FamilyId(id) => Some(*id),
            _ => None,
        });
        Ok(Self { family_id: family_id.ok_or(io::ErrorKind::InvalidData)?, ..connection })
    }

    /// Returns the replies, which end with an acknowledgement, or with the end of a dump.
    pub(crate) fn request<F>(&self, payload: F, flags: u16) -> io::Result<Vec<F>>
    where
        F: GenlFamily + Emitable + ParseableParametrized<[u8], GenlHeader> + Debug,
    {
        let mut request = GenlMessage::from_payload(payload);
        request.set_resolved_family_id(self.family_id);
        let mut request = NetlinkMessage::from(request);
        request.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;
        request.finalize();
        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.socket.send(&bytes, 0)?;
        let mut replies = Vec::new();
        loop {
            let mut datagram = Vec::with_capacity(DATAGRAM_CAPACITY);
            self.socket.recv(&mut datagram, 0)?;
            let mut rest = datagram.as_slice();
            while !rest.is_empty() {
                // The parser's error is dropped, because its text could contain a private key.
                let message = NetlinkMessage::<GenlMessage<F>>::deserialize(rest)
                    .map_err(|_| io::ErrorKind::InvalidData)?;
                rest = rest.get((message.header.length as usize).next_multiple_of(4)..).unwrap_or_default();
                match message.payload {
                    NetlinkPayload::InnerMessage(reply) => replies.push(reply.payload),
                    NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                    NetlinkPayload::Done(done) if done.code < 0 => {
                        return Err(io::Error::from_raw_os_error(-done.code));
                    }
                    _ => return Ok(replies),
                }
            }
        }
    }
}
