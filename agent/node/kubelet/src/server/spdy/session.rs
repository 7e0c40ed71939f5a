//! The server's side of a SPDY session. Only the client opens streams.
//!
//! The crate `spdy-mux` cannot be used, because its licence is GPL-3.0.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{SpdyCodec, SpdyFrame, SpdyHeaders};

/// How often a client is pinged while its input is blocked, to notice that it has disconnected.
pub const PING_INTERVAL: Duration = Duration::from_secs(5);
/// How long a client may take to close the connection after its session has ended.
pub const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of open streams per connection.
const MAX_STREAMS: usize = 512;
/// Maximum number of data messages that wait in each stream. If a stream's queue is full, the whole
/// connection waits.
const STREAM_QUEUE_CAPACITY: usize = 8;
/// Maximum number of frames that wait to be written.
const WRITE_QUEUE_CAPACITY: usize = 16;

/// Status codes of the frame RST_STREAM, as in the SPDY specification.
const STATUS_REFUSED_STREAM: u32 = 3;
const STATUS_CANCEL: u32 = 5;

/// Message to the task that writes to the connection.
enum WriterMessage {
    Frame(SpdyFrame),
    /// Closes the connection after all earlier frames.
    Close,
}

/// A stream that the client has opened.
pub struct SpdyStream {
    pub headers: SpdyHeaders,
    /// Data from the client. Ends when the client finishes or resets the stream.
    pub incoming: mpsc::Receiver<Bytes>,
    pub outgoing: SpdyStreamSender,
}

impl SpdyStream {
    /// Returns the value of a header, whose name is case-insensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }
}

/// Sends data to the client on one stream.
#[derive(Clone)]
pub struct SpdyStreamSender {
    id: u32,
    queue: mpsc::Sender<WriterMessage>,
    reset: CancellationToken,
    /// The session counts the stream as open while a clone of this sender exists.
    _alive: Arc<()>,
}

impl SpdyStreamSender {
    /// Sends data. Returns `false` if the client has reset the stream or disconnected.
    pub async fn send(&self, bytes: Bytes) -> bool {
        !self.reset.is_cancelled()
            && self.send_frame(SpdyFrame::Data { id: self.id, bytes, fin: false }).await
    }

    /// Tells the client that no more data follows.
    pub async fn finish(&self) {
        if !self.reset.is_cancelled() {
            self.send_frame(SpdyFrame::Data { id: self.id, bytes: Bytes::new(), fin: true }).await;
        }
    }

    /// Resets the stream, which ends both directions.
    pub async fn send_reset(&self) {
        self.send_frame(SpdyFrame::RstStream { id: self.id, status: STATUS_CANCEL }).await;
    }

    /// Waits until the client has reset the stream or disconnected.
    pub async fn wait_until_reset(&self) {
        self.reset.cancelled().await;
    }

    async fn send_frame(&self, frame: SpdyFrame) -> bool {
        self.queue.send(WriterMessage::Frame(frame)).await.is_ok()
    }
}

/// A SPDY session with one client. Dropping it closes the connection.
pub struct SpdySession {
    streams: mpsc::Receiver<SpdyStream>,
    queue: mpsc::Sender<WriterMessage>,
    reader: AbortOnDropHandle<()>,
    writer: AbortOnDropHandle<()>,
}

impl SpdySession {
    /// Starts the tasks that read from and write to the connection.
    pub fn new<S>(io: S) -> io::Result<SpdySession>
    where
        S: AsyncRead + AsyncWrite + Send + 'static,
    {
        let (read_half, write_half) = tokio::io::split(io);
        let (queue, outbox) = mpsc::channel(WRITE_QUEUE_CAPACITY);
        let (new_streams, streams) = mpsc::channel(STREAM_QUEUE_CAPACITY);
        let (decoder, encoder) = (SpdyCodec::new()?, SpdyCodec::new()?);
        let disconnected = CancellationToken::new();
        let is_input_blocked = Arc::new(AtomicBool::new(false));
        let reader = SessionReader {
            queue: queue.clone(),
            new_streams,
            streams: HashMap::new(),
            last_stream_id: 0,
            is_input_blocked: is_input_blocked.clone(),
            disconnected: disconnected.clone(),
        };
        let writer = async move {
            if let Err(error) = write_frames(write_half, encoder, outbox, &is_input_blocked).await {
                tracing::debug!(%error, "failed to write to SPDY connection");
                disconnected.cancel();
            }
        };
        Ok(SpdySession {
            streams,
            queue,
            reader: AbortOnDropHandle::new(sys::spawn_boxed(reader.run(read_half, decoder))),
            writer: AbortOnDropHandle::new(sys::spawn_boxed(writer)),
        })
    }

    /// Returns the next stream that the client opens, or `None` if it has disconnected.
    pub async fn accept(&mut self) -> Option<SpdyStream> {
        self.streams.recv().await
    }

    /// Waits until all output has been written, then gives the client some time to close the connection.
    /// Closing it first, with unread input, would reset it, and the client would lose output.
    pub async fn close(self) {
        let SpdySession { streams, queue, reader, writer } = self;
        drop(streams);
        // The writer may have ended already.
        let _ = queue.send(WriterMessage::Close).await;
        // The writer ends after `WriterMessage::Close`, or when the connection fails.
        let _ = writer.await;
        let _ = tokio::time::timeout(CLIENT_CLOSE_TIMEOUT, reader).await;
    }
}

/// Writes frames until the session ends. A client whose input is blocked is pinged: as its frames are not
/// read, only a failed write shows that it has disconnected.
async fn write_frames(
    mut connection: impl AsyncWrite + Unpin,
    mut codec: SpdyCodec,
    mut outbox: mpsc::Receiver<WriterMessage>,
    is_input_blocked: &AtomicBool,
) -> io::Result<()> {
    let mut buffer = BytesMut::new();
    let mut ping = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    let mut number = 0u32;
    loop {
        let frame = tokio::select! {
            message = outbox.recv() => match message {
                Some(WriterMessage::Frame(frame)) => frame,
                Some(WriterMessage::Close) | None => break,
            },
            _ = ping.tick() => {
                if !is_input_blocked.load(Ordering::Relaxed) {
                    continue;
                }
                // A server's pings have even numbers.
                number = number.wrapping_add(2);
                SpdyFrame::Ping(number)
            }
        };
        buffer.clear();
        codec.encode(&frame, &mut buffer)?;
        connection.write_all(&buffer).await?;
        if outbox.is_empty() {
            connection.flush().await?;
        }
    }
    connection.shutdown().await
}

/// What the reader knows of an open stream.
struct OpenStream {
    /// Passes data to the stream. `None` after the client's last data.
    incoming: Option<mpsc::Sender<Bytes>>,
    reset: CancellationToken,
    /// Whether a `SpdyStreamSender` of the stream still exists.
    alive: Weak<()>,
}

struct SessionReader {
    queue: mpsc::Sender<WriterMessage>,
    new_streams: mpsc::Sender<SpdyStream>,
    streams: HashMap<u32, OpenStream>,
    last_stream_id: u32,
    is_input_blocked: Arc<AtomicBool>,
    disconnected: CancellationToken,
}

impl SessionReader {
    /// Reads frames until the client disconnects, then resets all streams.
    async fn run(mut self, connection: impl AsyncRead + Unpin, codec: SpdyCodec) {
        let disconnected = self.disconnected.clone();
        let _resets = disconnected.clone().drop_guard();
        // If the writer notices that the client has disconnected, reading ends as well.
        if let Some(Err(error)) = disconnected.run_until_cancelled(self.read_frames(connection, codec)).await
        {
            tracing::debug!(%error, "failed to read from SPDY connection");
        }
    }

    async fn read_frames(
        &mut self,
        mut connection: impl AsyncRead + Unpin,
        mut codec: SpdyCodec,
    ) -> io::Result<()> {
        let mut buffer = BytesMut::with_capacity(64 << 10);
        loop {
            while let Some(frame) = codec.decode(&mut buffer)? {
                self.is_input_blocked.store(true, Ordering::Relaxed);
                self.handle_frame(frame).await?;
            }
            self.is_input_blocked.store(false, Ordering::Relaxed);
            buffer.reserve(16 << 10);
            if connection.read_buf(&mut buffer).await? == 0 {
                return Ok(());
            }
        }
    }

    async fn handle_frame(&mut self, frame: SpdyFrame) -> io::Result<()> {
        match frame {
            SpdyFrame::SynStream { id, headers, fin } => self.open_stream(id, headers, fin).await?,
            SpdyFrame::Data { id, bytes, fin } => {
                if let Some(incoming) = self.streams.get(&id).and_then(|entry| entry.incoming.as_ref())
                    && !bytes.is_empty()
                {
                    // Sending fails if nothing reads the stream. The data is then discarded.
                    let _ = incoming.send(bytes).await;
                }
                if fin && let Some(entry) = self.streams.get_mut(&id) {
                    entry.incoming = None;
                }
            }
            SpdyFrame::RstStream { id, .. } => {
                if let Some(entry) = self.streams.remove(&id) {
                    entry.reset.cancel();
                }
            }
            // Odd numbers are pings of the client. Even ones are its answers to the server's pings.
            SpdyFrame::Ping(number) if number % 2 == 1 => self.send_frame(SpdyFrame::Ping(number)).await,
            SpdyFrame::Ping(_)
            | SpdyFrame::SynReply { .. }
            | SpdyFrame::GoAway { .. }
            | SpdyFrame::Ignored(_) => {}
        }
        Ok(())
    }

    async fn open_stream(&mut self, id: u32, headers: SpdyHeaders, fin: bool) -> io::Result<()> {
        if id.is_multiple_of(2) || id <= self.last_stream_id {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "stream IDs must be odd and increase"));
        }
        self.last_stream_id = id;
        self.streams.retain(|_, entry| entry.alive.strong_count() > 0);
        if self.streams.len() >= MAX_STREAMS {
            self.send_frame(SpdyFrame::RstStream { id, status: STATUS_REFUSED_STREAM }).await;
            return Ok(());
        }
        let (sender, incoming) = mpsc::channel(STREAM_QUEUE_CAPACITY);
        let (reset, alive) = (self.disconnected.child_token(), Arc::new(()));
        let entry = OpenStream {
            incoming: (!fin).then_some(sender),
            reset: reset.clone(),
            alive: Arc::downgrade(&alive),
        };
        let outgoing = SpdyStreamSender { id, queue: self.queue.clone(), reset, _alive: alive };
        self.send_frame(SpdyFrame::SynReply { id, headers: SpdyHeaders::new() }).await;
        if self.new_streams.send(SpdyStream { headers, incoming, outgoing }).await.is_ok() {
            self.streams.insert(id, entry);
        }
        Ok(())
    }

    async fn send_frame(&self, frame: SpdyFrame) {
        // Sending fails after the session has ended, because the writer ends first.
        let _ = self.queue.send(WriterMessage::Frame(frame)).await;
    }
}
