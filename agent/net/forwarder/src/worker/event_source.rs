//! Tells to which socket an event of epoll(7) belongs.

use rustix::event::epoll::{self, EventData, EventFlags};
use std::os::fd::{AsFd, OwnedFd};

/// The socket that an event belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventSource {
    Inbox,
    TcpListener(u32),
    TcpClient(u32),
    TcpEndpoint(u32),
    UdpListener(u32),
    UdpFlow(u32),
}

impl EventSource {
    pub(crate) fn encode(self) -> EventData {
        let (kind, number) = match self {
            Self::Inbox => (0, 0),
            Self::TcpListener(id) => (1, id),
            Self::TcpClient(slot) => (2, slot),
            Self::TcpEndpoint(slot) => (3, slot),
            Self::UdpListener(slot) => (4, slot),
            Self::UdpFlow(slot) => (5, slot),
        };
        EventData::new_u64(kind << 32 | u64::from(number))
    }

    pub(crate) fn decode(data: EventData) -> Self {
        let (kind, number) = (data.u64() >> 32, data.u64() as u32);
        match kind {
            1 => Self::TcpListener(number),
            2 => Self::TcpClient(number),
            3 => Self::TcpEndpoint(number),
            4 => Self::UdpListener(number),
            5 => Self::UdpFlow(number),
            _ => Self::Inbox,
        }
    }
}

/// Lets epoll report events of a socket until it is closed. Returns whether that is possible.
pub(crate) fn watch_socket(
    epoll: &OwnedFd,
    socket: impl AsFd,
    source: EventSource,
    events: EventFlags,
) -> bool {
    let result = epoll::add(epoll, socket, source.encode(), events);
    result.inspect_err(|errno| tracing::warn!(error = %errno, "cannot watch a socket")).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_source_can_be_decoded() {
        for source in [
            EventSource::Inbox,
            EventSource::TcpListener(7),
            EventSource::TcpClient(0),
            EventSource::TcpEndpoint(u32::MAX),
            EventSource::UdpListener(1),
            EventSource::UdpFlow(2),
        ] {
            assert_eq!(EventSource::decode(source.encode()), source);
        }
    }
}
