//! The transport of Raft messages between nodes: one outgoing TLS connection for each peer, with
//! length-prefixed messages.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster::member_roster::MemberRoster;
use cluster::members::ClusterMember;
use cluster::pki;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use store::{MAX_MESSAGE_BYTES, Store, WeakStore, is_snapshot_message};
use sys::Backoff;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::sync::{OnceCell, mpsc, watch};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::peers::node_stream::{self, NodeStreamKind};

/// How many messages can wait for a peer. Further ones are dropped: Raft sends them again, and a longer queue
/// would only contain outdated messages.
const MESSAGE_QUEUE_LENGTH: usize = 256;
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first and the longest pause between attempts to connect to a peer.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(1000));

/// Sends Raft messages to all peers.
pub struct RaftPeers {
    roster: MemberRoster,
    tls: watch::Receiver<Arc<ClientConfig>>,
    store: OnceCell<WeakStore>,
    message_queues: Mutex<HashMap<u64, mpsc::Sender<Bytes>>>,
    raft_runtime: tokio::runtime::Handle,
    shutdown: CancellationToken,
}

impl RaftPeers {
    /// `tls` contains the certificate of this node. The connections run on `raft_runtime`.
    pub fn new(
        roster: MemberRoster,
        tls: watch::Receiver<Arc<ClientConfig>>,
        raft_runtime: tokio::runtime::Handle,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            roster,
            tls,
            store: OnceCell::new(),
            message_queues: Mutex::default(),
            raft_runtime,
            shutdown,
        })
    }

    /// Sets the store to which failed transmissions are reported.
    pub fn set_store(&self, store: &Store) {
        // This is called once, right after the store was opened.
        let _ = self.store.set(store.downgrade());
    }

    fn store(&self) -> Option<Store> {
        self.store.get()?.upgrade()
    }

    fn message_queue(self: &Arc<Self>, peer_id: u64) -> mpsc::Sender<Bytes> {
        let mut queues = self.message_queues.lock();
        // Queues of members that left the cluster are deleted.
        queues.retain(|id, _| *id == peer_id || self.roster.find_by_raft_id(*id).is_some());
        let start_sender = || {
            let (sender, receiver) = mpsc::channel(MESSAGE_QUEUE_LENGTH);
            self.raft_runtime.spawn(self.clone().send_queued_messages(peer_id, receiver));
            sender
        };
        queues.entry(peer_id).or_insert_with(start_sender).clone()
    }

    async fn send_queued_messages(self: Arc<Self>, peer_id: u64, mut queue: mpsc::Receiver<Bytes>) {
        let mut backoff = RECONNECT_BACKOFF;
        loop {
            let result = tokio::select! {
                () = self.shutdown.cancelled() => return,
                result = self.send_over_one_connection(peer_id, &mut queue) => result,
            };
            match result {
                Ok(false) => return,
                Ok(true) => backoff.reset(),
                Err(error) => {
                    let error = format_args!("{error:#}");
                    tracing::debug!(node = self.node_name(peer_id), error, "Raft connection ended");
                }
            }
            if let Some(store) = self.store() {
                store.report_unreachable(peer_id);
            }
            while let Ok(message) = queue.try_recv() {
                self.report_if_snapshot(peer_id, &message, false);
            }
            backoff.wait().await;
        }
    }

    fn node_name(&self, peer_id: u64) -> Option<tracing::field::DisplayValue<String>> {
        self.roster.find_by_raft_id(peer_id).map(|member| tracing::field::display(member.name))
    }

    /// Reports to Raft whether a snapshot was sent. Raft needs no report for other messages.
    fn report_if_snapshot(&self, peer_id: u64, message: &[u8], was_sent: bool) {
        if is_snapshot_message(message)
            && let Some(store) = self.store()
        {
            store.report_snapshot(peer_id, was_sent);
        }
    }

    /// Waits for a message, connects to the peer, and sends messages until the connection ends. Returns
    /// `false` if the queue was closed.
    async fn send_over_one_connection(
        &self,
        peer_id: u64,
        queue: &mut mpsc::Receiver<Bytes>,
    ) -> Result<bool> {
        let Some(first_message) = queue.recv().await else { return Ok(false) };
        match self.connect_to_peer(peer_id).await {
            Ok(stream) => {
                send_messages(stream, queue, first_message, |message, ok| {
                    self.report_if_snapshot(peer_id, message, ok)
                })
                .await
            }
            Err(error) => {
                self.report_if_snapshot(peer_id, &first_message, false);
                Err(error)
            }
        }
    }

    async fn connect_to_peer(&self, peer_id: u64) -> Result<impl AsyncRead + AsyncWrite + Send + 'static> {
        let member = self.roster.find_by_raft_id(peer_id).context("not a member")?;
        let stream =
            node_stream::connect_to_member(&member, NodeStreamKind::Raft, self.roster.incarnation()).await?;
        let name = ServerName::try_from(member.name.clone())?;
        let handshake = TlsConnector::from(self.tls.borrow().clone()).connect(name, stream);
        let stream =
            timeout(TLS_HANDSHAKE_TIMEOUT, handshake).await.context("the TLS handshake took too long")??;
        verify_member_certificate(&member, stream.get_ref().1.peer_certificates())?;
        Ok(stream)
    }
}

/// Sends messages until the connection or the queue ends. Returns `false` if the queue was closed. Calls
/// `on_message_done` for each message with whether it was sent.
async fn send_messages(
    stream: impl AsyncRead + AsyncWrite,
    queue: &mut mpsc::Receiver<Bytes>,
    first_message: Bytes,
    on_message_done: impl Fn(&[u8], bool),
) -> Result<bool> {
    let (mut reader, stream) = tokio::io::split(stream);
    let mut stream = BufWriter::new(stream);
    let mut next_message = first_message;
    loop {
        let mut batch = vec![next_message];
        while let Ok(message) = queue.try_recv() {
            batch.push(message);
        }
        let write_result = write_messages(&mut stream, &batch).await;
        batch.iter().for_each(|message| on_message_done(message, write_result.is_ok()));
        write_result?;
        // The peer never sends anything. Reading only detects the end of the connection.
        let mut buffer = [0];
        tokio::select! {
            message = queue.recv() => match message {
                Some(message) => next_message = message,
                None => return Ok(false),
            },
            read_result = reader.read(&mut buffer) => {
                read_result?;
                return Ok(true);
            }
        }
    }
}

async fn write_messages(stream: &mut (impl AsyncWrite + Unpin), messages: &[Bytes]) -> Result<()> {
    for message in messages {
        stream.write_u32(u32::try_from(message.len())?).await?;
        stream.write_all(message).await?;
    }
    Ok(stream.flush().await?)
}

/// Sends the store's Raft messages through [`RaftPeers`]. This wrapper exists because a trait of another
/// crate cannot be implemented for an `Arc`.
pub struct PeerTransport(pub Arc<RaftPeers>);

impl store::RaftTransport for PeerTransport {
    fn send(&self, recipient: u64, message: Bytes) {
        if message.len() > MAX_MESSAGE_BYTES {
            let node = self.0.node_name(recipient);
            tracing::error!(node, bytes = message.len(), "dropped Raft message because it is too large");
            return;
        }
        if let Err(error) = self.0.message_queue(recipient).try_send(message) {
            tracing::debug!(
                node = self.0.node_name(recipient),
                "dropped Raft message because the queue is full"
            );
            self.0.report_if_snapshot(recipient, &error.into_inner(), false);
        }
    }
}

/// Checks that a certificate contains the key in the member's record. The name alone does not identify a
/// node.
pub fn verify_member_certificate(
    member: &ClusterMember,
    chain: Option<&[rustls::pki_types::CertificateDer<'_>]>,
) -> Result<()> {
    let subject =
        pki::CertificateSubject::from_certificate(chain.and_then(|c| c.first()).context("no certificate")?)?;
    ensure!(
        subject.key_fingerprint == member.key,
        "the certificate of {} has a different key than its member record",
        member.name
    );
    Ok(())
}

/// Receives Raft messages from one peer until the connection ends. TLS has verified `subject`.
pub async fn receive_messages(
    mut stream: impl AsyncRead + Unpin,
    subject: pki::CertificateSubject,
    roster: &MemberRoster,
    store: &Store,
) -> Result<()> {
    let name = subject.node_name().context("the certificate does not belong to a node")?.to_owned();
    let status = store.status();
    // Messages of a member without a vote are accepted while it is still in the Raft configuration.
    let is_in_raft_configuration = |id: u64| {
        let status = status.borrow();
        [&status.voters, &status.learners, &status.outgoing_voters].iter().any(|ids| ids.contains(&id))
    };
    // A node without any state does not know the voters yet, so it accepts them from all members.
    let may_send = || {
        roster.find_by_name(&name).is_some_and(|m| {
            m.key == subject.key_fingerprint
                && (m.vote || is_in_raft_configuration(m.id) || status.borrow().voters.is_empty())
        })
    };
    loop {
        let length = stream.read_u32().await? as usize;
        ensure!(
            length <= store.max_snapshot_bytes(),
            "{name} sent a raft message of {length} bytes, which is too large"
        );
        ensure!(may_send(), "rejecting raft messages from {name}, which is not in the raft configuration");
        let mut message = vec![0; length];
        stream.read_exact(&mut message).await?;
        let sender_id = roster.find_by_name(&name).filter(|m| m.key == subject.key_fingerprint).map(|m| m.id);
        store
            .receive_message(message.into(), sender_id)
            .with_context(|| format!("raft message from {name}"))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    /// Sends messages to a peer that reads this many bytes and disconnects. Returns for each snapshot whether
    /// it was reported as sent.
    async fn reported_snapshot_results(messages: &[&'static [u8]], bytes_to_read: usize) -> Vec<bool> {
        let (local_stream, mut remote_stream) = tokio::io::duplex(64);
        let (sender, mut queue) = mpsc::channel(16);
        for message in &messages[1..] {
            sender.try_send(Bytes::from_static(message)).unwrap();
        }
        let results = RefCell::new(Vec::new());
        let on_message_done = |message: &[u8], ok| {
            if is_snapshot_message(message) {
                results.borrow_mut().push(ok);
            }
        };
        let read_task = async move {
            let mut bytes = vec![0; bytes_to_read];
            remote_stream.read_exact(&mut bytes).await.unwrap();
        };
        let first_message = Bytes::from_static(messages[0]);
        let (result, ()) =
            tokio::join!(send_messages(local_stream, &mut queue, first_message, on_message_done), read_task);
        // The connection may also end without an error, if the peer has read everything.
        assert!(result.is_err() || result.unwrap());
        results.into_inner()
    }

    /// If a later step of the node's start fails, nothing closes the store.
    #[tokio::test]
    async fn dropped_store_can_be_opened_again() {
        let dir = tempfile::tempdir().unwrap();
        let (_tls, tls) = watch::channel(pki::unverified_tls_client_config().unwrap());
        let roster = MemberRoster::new(Vec::new(), 0);
        let peers = RaftPeers::new(roster, tls, tokio::runtime::Handle::current(), CancellationToken::new());
        let open_store =
            || Store::open(store::StoreConfig::new(dir.path(), 1), Arc::new(PeerTransport(peers.clone())));
        peers.set_store(&open_store().await.unwrap());
        let reopen = async {
            while open_store().await.is_err() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(10), reopen).await.expect("the directory is no longer locked");
    }

    #[tokio::test]
    async fn result_of_sending_a_snapshot_is_reported() {
        const SNAPSHOT_MESSAGE: &[u8] = &[8, 7, 1, 2, 3];
        const LARGE_SNAPSHOT_MESSAGE: &[u8] = &{
            let mut large = [0; 4096];
            (large[0], large[1]) = (8, 7);
            large
        };
        assert_eq!(reported_snapshot_results(&[b"other", SNAPSHOT_MESSAGE], 18).await, [true]);
        assert_eq!(reported_snapshot_results(&[b"other", LARGE_SNAPSHOT_MESSAGE], 100).await, [false]);
        assert_eq!(reported_snapshot_results(&[LARGE_SNAPSHOT_MESSAGE], 4100).await, [true]);
    }
}
