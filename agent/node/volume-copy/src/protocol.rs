//! The messages between sender and receiver, each after its length. The store keeps inodes and listings in the same form.

use std::io::{self, BufReader, Read, Write};

use prost::{Message, Oneof};
use rustix::fs::FileType;
use twox_hash::XxHash3_64;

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
    /// Opaque to this crate. A transfer without changes keeps the history of the previous copy.
    #[prost(bytes = "vec", tag = "4")]
    pub history: Vec<u8>,
    /// A final origin is stored even if no file has changed.
    #[prost(bool, tag = "5")]
    pub is_final: bool,
    /// `NAMESPACE/NAME`. This and `node` describe a copy to the user. They are empty in the copies of older agents.
    #[prost(string, tag = "6")]
    pub claim: String,
    #[prost(string, tag = "7")]
    pub node: String,
    /// The size of the directory, for which the receiver makes room. It is zero if the sender has not measured it.
    #[prost(uint64, tag = "8")]
    pub source_bytes: u64,
    #[prost(uint64, tag = "9")]
    pub source_inodes: u64,
    /// An optional copy uses only spare space, and nothing is deleted for it.
    #[prost(bool, tag = "10")]
    pub is_optional: bool,
}

impl CopyOrigin {
    pub(crate) fn measured_bytes(&self) -> Option<u64> {
        (self.source_bytes > 0).then_some(self.source_bytes)
    }

    /// The seed of hashes that the receiver stores between transfers. With any other seed, the receiver reads its objects.
    pub(crate) fn stable_seed(&self) -> u64 {
        XxHash3_64::oneshot(&self.directory_id.to_le_bytes())
    }
}

/// The first message of a connection. [`CopyChannel::refuse`] can answer each request.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerRequest {
    /// Answered by [`crate::receive_copy`] or [`crate::receive_last_changes`]. The sender knows all changes since the
    /// copy whose origin has the history `base`.
    Copy { origin: CopyOrigin, verifies_first: bool, base: Option<Vec<u8>> },
    /// Answered by [`crate::answer_comparison`].
    Compare(CopyOrigin),
    /// Has the name of a volume. Answered by [`CopyChannel::send_description`].
    Describe(String),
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
    /// Set by the receiver. An older agent drops the field from each shard that it rewrites.
    #[prost(fixed64, optional, tag = "11")]
    pub content_checksum: Option<u64>,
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

impl Listing {
    pub(crate) fn entries(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.ids.iter().copied().zip(self.names.split(|byte| *byte == 0))
    }

    pub(crate) fn push(&mut self, id: u64, name: &[u8]) {
        self.ids.push(id);
        self.names.extend_from_slice(name);
        self.names.push(0);
    }

    /// Returns `None` unless each ID has a name of its own that stays within the directory.
    pub(crate) fn decode_valid(bytes: &[u8]) -> Option<Self> {
        let listing = Self::decode(bytes).ok().filter(|listing| listing.encoded_len() == bytes.len())?;
        let mut names: Vec<&[u8]> = listing.names.split(|byte| *byte == 0).collect();
        let is_terminated = names.pop().is_some_and(<[u8]>::is_empty);
        let is_valid_name = |name: &&[u8]| !matches!(*name, b"" | b"." | b"..") && !name.contains(&b'/');
        names.sort_unstable();
        let is_valid = is_terminated
            && names.len() == listing.ids.len()
            && names.iter().all(is_valid_name)
            && names.windows(2).all(|pair| pair[0] != pair[1]);
        is_valid.then_some(listing)
    }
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

/// A name in the old directory of a comparison. A large file has an entry for each part of its content.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ComparedEntry {
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    #[prost(message, required, tag = "3")]
    pub mtime: FileTime,
    #[prost(message, required, tag = "4")]
    pub parent_mtime: FileTime,
    #[prost(uint64, tag = "5")]
    pub size: u64,
    #[prost(uint64, tag = "6")]
    pub first_block: u64,
    /// The block after the last block of this part.
    #[prost(uint64, tag = "7")]
    pub end_block: u64,
    /// The checksum of this part of a regular file, or of the target of a symbolic link.
    #[prost(fixed64, tag = "8")]
    pub checksum: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct FileTime {
    #[prost(int64, tag = "1")]
    pub seconds: i64,
    #[prost(uint32, tag = "2")]
    pub nanoseconds: u32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ComparedBatch {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<ComparedEntry>,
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
    /// Begins a comparison. The reply is empty.
    #[prost(message, tag = "7")]
    Compare(CopyOrigin),
    /// The reply has the positions of the entries that differ. An empty batch ends the comparison, and has no reply.
    #[prost(message, tag = "8")]
    CompareBatch(ComparedBatch),
    /// The reply has the description of the volume with this name.
    #[prost(string, tag = "9")]
    Describe(String),
    /// `Begin` for an optional copy. A receiver that would ignore [`CopyOrigin::is_optional`] does not know this request.
    #[prost(message, tag = "10")]
    BeginOptional(CopyOrigin),
}

#[derive(Clone, PartialEq, Message)]
struct RequestMessage {
    #[prost(oneof = "SenderRequest", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10")]
    request: Option<SenderRequest>,
    /// Belongs to `Begin`. An older receiver ignores the field.
    #[prost(bool, tag = "15")]
    verifies_first: bool,
    /// Belongs to `Begin`. An older receiver ignores the field.
    #[prost(bytes = "vec", optional, tag = "14")]
    base: Option<Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
struct ReplyMessage {
    #[prost(string, optional, tag = "1")]
    error: Option<String>,
    #[prost(fixed64, repeated, tag = "2")]
    numbers: Vec<u64>,
    /// The real reply follows later. An older sender makes no request that gets a keep-alive reply.
    #[prost(bool, tag = "3")]
    is_keep_alive: bool,
    #[prost(bytes = "vec", tag = "4")]
    description: Vec<u8>,
    /// Answers `Begin` instead of the versions, if the previous copy is the sender's base.
    #[prost(bool, tag = "5")]
    has_base: bool,
}

pub(crate) trait ByteStream: Read + Write {}
impl<T: Read + Write> ByteStream for T {}

/// One end of the connection. Messages are sent by `flush`, or before the next one is read.
pub struct CopyChannel {
    stream: BufReader<Box<dyn ByteStream + Send>>,
    unsent: Vec<u8>,
    /// In both directions.
    pub(crate) transferred_bytes: u64,
    pub(crate) progress: ProgressCounter,
}

type ProgressObserver = Box<dyn Fn(u64, Option<u64>) + Send>;

/// Counts how much of a directory this end has sent, verified or compared.
#[derive(Default)]
pub(crate) struct ProgressCounter {
    pub done_bytes: u64,
    pub total_bytes: Option<u64>,
    observer: Option<ProgressObserver>,
}

impl ProgressCounter {
    pub(crate) fn set(&mut self, done_bytes: u64) {
        self.done_bytes = done_bytes;
        self.observer.iter().for_each(|observe| observe(done_bytes, self.total_bytes));
    }
}

impl CopyChannel {
    pub fn new(stream: impl Read + Write + Send + 'static) -> Self {
        let stream = BufReader::with_capacity(64 << 10, Box::new(stream) as Box<dyn ByteStream + Send>);
        Self { stream, unsent: Vec::new(), transferred_bytes: 0, progress: ProgressCounter::default() }
    }

    /// `observer` gets the bytes of the directory that are done, and their total if it is known. It is called for each block.
    pub fn observe_progress(&mut self, observer: impl Fn(u64, Option<u64>) + Send + 'static) {
        self.progress.observer = Some(Box::new(observer));
    }

    pub fn read_peer_request(&mut self) -> Result<PeerRequest> {
        let RequestMessage { request, verifies_first, base } = self.read_message()?;
        match request {
            Some(SenderRequest::Begin(origin) | SenderRequest::BeginOptional(origin)) => {
                Ok(PeerRequest::Copy { origin, verifies_first, base })
            }
            Some(SenderRequest::Compare(origin)) => Ok(PeerRequest::Compare(origin)),
            Some(SenderRequest::Describe(volume)) => Ok(PeerRequest::Describe(volume)),
            Some(_) => Err(CopyError::Protocol("data before the name of the volume")),
            None => Err(CopyError::Protocol("an unknown request")),
        }
    }

    /// Returns the bytes that the other node passes to [`Self::send_description`].
    pub fn request_description(&mut self, volume: &str) -> Result<Vec<u8>> {
        self.queue_request(SenderRequest::Describe(volume.to_owned()));
        Ok(self.read_reply_message()?.description)
    }

    pub fn send_description(&mut self, bytes: Vec<u8>) -> Result<()> {
        self.send_reply(&ReplyMessage { description: bytes, ..Default::default() })
    }

    pub fn refuse(&mut self, reason: String) -> Result<()> {
        self.send_reply(&ReplyMessage { error: Some(reason), ..Default::default() })
    }

    /// Tells the other node about an error, unless the connection has failed.
    pub(crate) fn report_error(&mut self, result: Result<()>) -> Result<()> {
        match &result {
            Ok(()) | Err(CopyError::Connection(_)) => {}
            Err(error) => self.refuse(sys::format_error_chain(error))?,
        }
        result
    }

    pub(crate) fn reply(&mut self, numbers: Vec<u64>) -> Result<()> {
        self.send_reply(&ReplyMessage { numbers, ..Default::default() })
    }

    pub(crate) fn confirm_base(&mut self) -> Result<()> {
        self.send_reply(&ReplyMessage { has_base: true, ..Default::default() })
    }

    /// Returns the first reply to `Begin`, or `None` after [`Self::confirm_base`].
    pub(crate) fn read_first_versions(&mut self) -> Result<Option<Vec<u64>>> {
        self.read_reply_message().map(|reply| (!reply.has_base).then_some(reply.numbers))
    }

    /// Restarts the read timeout of the other node. Fails if the other node has closed the connection.
    pub(crate) fn send_keep_alive(&mut self) -> Result<()> {
        self.send_reply(&ReplyMessage { is_keep_alive: true, ..Default::default() })
    }

    fn send_reply(&mut self, reply: &ReplyMessage) -> Result<()> {
        self.queue_message(reply);
        self.flush()
    }

    pub(crate) fn queue_begin(&mut self, origin: CopyOrigin, verifies_first: bool, base: Option<Vec<u8>>) {
        self.progress.total_bytes = origin.measured_bytes();
        let begin = if origin.is_optional { SenderRequest::BeginOptional } else { SenderRequest::Begin };
        self.queue_message(&RequestMessage { request: Some(begin(origin)), verifies_first, base });
    }

    pub(crate) fn queue_request(&mut self, request: SenderRequest) {
        self.queue_message(&RequestMessage { request: Some(request), ..Default::default() });
    }

    pub(crate) fn read_request(&mut self) -> Result<SenderRequest> {
        self.read_message::<RequestMessage>()?.request.ok_or(CopyError::Protocol("an unknown request"))
    }

    pub(crate) fn read_reply(&mut self) -> Result<Vec<u64>> {
        Ok(self.read_reply_message()?.numbers)
    }

    fn read_reply_message(&mut self) -> Result<ReplyMessage> {
        loop {
            match self.read_message()? {
                ReplyMessage { error: Some(reason), .. } => return Err(CopyError::Refused(reason)),
                ReplyMessage { is_keep_alive: true, .. } => {}
                reply => return Ok(reply),
            }
        }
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
