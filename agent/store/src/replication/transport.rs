//! The interface to the network: how Raft messages are sent to other members, and why received ones are refused.

use bytes::Bytes;

/// No store sends or accepts a larger message. [`Store::max_snapshot_bytes`](crate::Store::max_snapshot_bytes) is
/// the limit for the memory of its members.
pub const MAX_MESSAGE_BYTES: usize = 1 << 30;

/// Sends Raft messages to other members.
pub trait RaftTransport: Send + Sync + 'static {
    /// Sends a message to the member with the Raft id `recipient`, which passes it to
    /// [`Store::receive_message`](crate::Store::receive_message). This must not block, and may drop the
    /// message.
    fn send(&self, recipient: u64, message: Bytes);
}

/// Whether a Raft message contains a snapshot. After sending one, the transport calls
/// [`Store::report_snapshot`](crate::Store::report_snapshot).
pub fn is_snapshot_message(message: &[u8]) -> bool {
    // The first field of an encoded message is its type, and 7 is `MsgSnapshot`.
    message.starts_with(&[8, 7])
}

/// Why a message from another member was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// The message is larger than any correct member sends.
    #[error("a message of {0} bytes is too large")]
    TooLarge(usize),
    #[error("{0}")]
    Undecodable(String),
    /// The message is for another node: the sender uses an outdated address.
    #[error("the message is for node {0}")]
    WrongRecipient(u64),
    /// The sender in the message is not the member at the other end of the connection.
    #[error("the message claims to be from node {0}, but another node sent it")]
    WrongSender(u64),
    /// Too many messages are queued. Raft sends the refused message again later.
    #[error("too many messages are queued")]
    QueueFull,
    #[error("the store is closed")]
    Closed,
}
