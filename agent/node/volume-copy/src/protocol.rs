//! The messages between sender and receiver, each after its length. The store keeps inodes and listings in the same form.

use std::io::{self, BufReader, Read, Write};

use prost::{Message, Oneof};
use rustix::fs::FileType;

use crate::error::{CopyError, Result};

const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// The version of an inode that may have changed while it was read.
pub(crate) const UNSETTLED_VERSION: u64 = 0;

/// Says of which directory a copy is.
#[derive(Clone, PartialEq, Message)]
pub struct CopyOrigin {
    #[prost(string, tag = "1")]
    pub volume: String,
    /// How often the volume had changed its node.
    #[prost(uint64, tag = "2")]
    pub epoch: u64,
    /// A random number that distinguishes the directory from another one of the same volume and epoch.
    #[prost(fixed64, tag = "3")]
    pub directory_id: u64,
}

/// Everything about a file except its content and its names.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Inode {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Differs after each change of the file.
    #[prost(fixed64, tag = "2")]
    pub version: u64,
    #[prost(uint32, tag = "3")]
    pub mode: u32,
    #[prost(uint32, tag = "4")]
    pub uid: u32,
    #[prost(uint32, tag = "5")]
    pub gid: u32,
    /// The length of the content: the data of a file, a [`Listing`], or the target of a symbolic link.
    #[prost(uint64, tag = "6")]
    pub size: u64,
    #[prost(int64, tag = "7")]
    pub mtime_seconds: i64,
    #[prost(uint32, tag = "8")]
    pub mtime_nanoseconds: u32,
    #[prost(uint64, tag = "9")]
    pub device: u64,
    #[prost(message, repeated, tag = "10")]
    pub xattrs: Vec<ExtendedAttribute>,
}

impl Inode {
    pub(crate) fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExtendedAttribute {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
}

/// The content of a directory.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Listing {
    #[prost(uint64, repeated, tag = "1")]
    pub ids: Vec<u64>,
    /// The name of each ID, followed by a zero byte.
    #[prost(bytes = "vec", tag = "2")]
    pub names: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct BlockData {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// The rest of the block is zeros.
    #[prost(bytes = "vec", tag = "3")]
    pub data: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SegmentQuery {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub segment: u64,
    #[prost(fixed64, tag = "3")]
    pub seed: u64,
}

#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum SenderRequest {
    /// The replies have an ID and a version for each inode of the previous copy. The last reply is empty.
    #[prost(message, tag = "1")]
    Begin(CopyOrigin),
    /// Has no reply.
    #[prost(message, tag = "2")]
    WriteBlock(BlockData),
    /// Has no reply.
    #[prost(message, tag = "3")]
    WriteInode(Inode),
    /// The reply has the hashes of the blocks. Those of zeros at the end may be missing.
    #[prost(message, tag = "4")]
    ReadHashes(SegmentQuery),
    /// The reply says whether the earlier writes have succeeded.
    #[prost(bool, tag = "5")]
    CheckWrites(bool),
    /// Replaces the previous copy by the tree below this ID.
    #[prost(uint64, tag = "6")]
    Commit(u64),
}

#[derive(Clone, PartialEq, Message)]
struct RequestMessage {
    #[prost(oneof = "SenderRequest", tags = "1, 2, 3, 4, 5, 6")]
    request: Option<SenderRequest>,
}

#[derive(Clone, PartialEq, Message)]
struct ReplyMessage {
    #[prost(string, optional, tag = "1")]
    error: Option<String>,
    #[prost(fixed64, repeated, tag = "2")]
    numbers: Vec<u64>,
}

pub(crate) trait ByteStream: Read + Write {}
impl<T: Read + Write> ByteStream for T {}

/// One end of the connection. Messages are sent by `flush`, or before the next one is read.
pub struct CopyChannel {
    stream: BufReader<Box<dyn ByteStream + Send>>,
    unsent: Vec<u8>,
    /// In both directions.
    pub(crate) transferred_bytes: u64,
}

impl CopyChannel {
    pub fn new(stream: impl Read + Write + Send + 'static) -> Self {
        let stream = BufReader::with_capacity(64 << 10, Box::new(stream) as Box<dyn ByteStream + Send>);
        Self { stream, unsent: Vec::new(), transferred_bytes: 0 }
    }

    /// Reads the sender's first message. [`crate::receive_copy`] or [`Self::refuse`] answers it.
    pub fn read_origin(&mut self) -> Result<CopyOrigin> {
        match self.read_request()? {
            SenderRequest::Begin(origin) => Ok(origin),
            _ => Err(CopyError::Protocol("data before the name of the volume")),
        }
    }

    pub fn refuse(&mut self, reason: String) -> Result<()> {
        self.queue_message(&ReplyMessage { error: Some(reason), numbers: Vec::new() });
        self.flush()
    }

    pub(crate) fn reply(&mut self, numbers: Vec<u64>) -> Result<()> {
        self.queue_message(&ReplyMessage { error: None, numbers });
        self.flush()
    }

    pub(crate) fn queue_request(&mut self, request: SenderRequest) {
        self.queue_message(&RequestMessage { request: Some(request) });
    }

    pub(crate) fn read_request(&mut self) -> Result<SenderRequest> {
        self.read_message::<RequestMessage>()?.request.ok_or(CopyError::Protocol("an unknown request"))
    }

    pub(crate) fn read_reply(&mut self) -> Result<Vec<u64>> {
        let ReplyMessage { error, numbers } = self.read_message()?;
        error.map_or(Ok(numbers), |reason| Err(CopyError::Refused(reason)))
    }

    pub(crate) fn call(&mut self, request: SenderRequest) -> Result<Vec<u64>> {
        self.queue_request(request);
        self.read_reply()
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.unsent.len()
    }

    pub(crate) fn flush(&mut self) -> Result<()> {
        let (bytes, stream) = (std::mem::take(&mut self.unsent), self.stream.get_mut());
        self.transferred_bytes += bytes.len() as u64;
        stream.write_all(&bytes).and_then(|()| stream.flush()).map_err(CopyError::Connection)
    }

    fn queue_message(&mut self, message: &impl Message) {
        let bytes = message.encode_to_vec();
        self.unsent.extend(u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes());
        self.unsent.extend_from_slice(&bytes);
    }

    fn read_message<M: Message + Default>(&mut self) -> Result<M> {
        if !self.unsent.is_empty() {
            self.flush()?;
        }
        let mut header = [0; 4];
        self.stream.read_exact(&mut header).map_err(CopyError::Connection)?;
        let length = u32::from_be_bytes(header) as usize;
        if length > MAX_MESSAGE_BYTES {
            return Err(CopyError::Protocol("a message that is too long"));
        }
        let mut bytes = vec![0; length];
        self.stream.read_exact(&mut bytes).map_err(CopyError::Connection)?;
        self.transferred_bytes += (header.len() + length) as u64;
        M::decode(&*bytes).map_err(|error| CopyError::Connection(io::Error::other(error)))
    }
}
