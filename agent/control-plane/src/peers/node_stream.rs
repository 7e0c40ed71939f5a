//! Connections between nodes on the API port. They begin with eight bytes, [`NODE_STREAM_PREFACE`] and a
//! [`NodeStreamKind`]; TLS follows inside once the other node has accepted.
//!
//! A node can thus forward a client's TLS connection to the leader without decrypting it. The kind prevents
//! forwarding loops.
//!
//! If the cluster was restored from a backup, the kind is a lower-case letter, and the cluster's incarnation
//! follows. So nodes of a newer incarnation do not reach a leader of an older one ([`crate::recovery::incarnation`]).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::members::ClusterMember;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use store::{Store, StoreStatus};
use tcp_connections::enable_tcp_keepalive;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use cluster::member_roster::MemberRoster;

/// The first seven bytes of a connection between nodes. Neither TLS nor HTTP begins like this.
pub const NODE_STREAM_PREFACE: &[u8; 7] = b"BRAMBLE";
/// The response to the preface if the node accepts the connection.
pub const STREAM_ACCEPTED: u8 = b'+';
/// The response to the preface if the node neither leads nor can reach the leader.
pub const STREAM_REJECTED: u8 = b'-';
/// Longest wait for a TCP connection. Nodes are in the same network.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const PREFACE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A node whose kernel acknowledges nothing for this long is considered gone, or has a different address.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(4);

/// Closes a connection when written data is not acknowledged in time (`TCP_USER_TIMEOUT`, RFC 5482). This
/// suits Raft, which writes all the time. Client connections use a
/// [`MonitoredStream`](tcp_connections::MonitoredStream) instead, because a client that stops reading, such as a
/// pager, must not be disconnected.
fn set_tcp_user_timeout(stream: &TcpStream, peer_timeout: Duration) -> io::Result<()> {
    let limit = u32::try_from(peer_timeout.as_millis()).unwrap_or(u32::MAX);
    Ok(rustix::net::sockopt::set_tcp_user_timeout(stream, limit)?)
}

/// The time between the starts of two attempts to reach the leader through other members, as in RFC 8305. Offline members
/// do not delay the next attempt, and nodes without a leader do not flood the voters with connections.
const RELAY_ATTEMPT_DELAY: Duration = Duration::from_millis(10);

/// The purpose of a connection between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NodeStreamKind {
    /// A client's connection, which only the leader accepts.
    ToLeader,
    /// A client's connection that the other node may forward to the leader.
    ViaRelay,
    Raft,
    /// Requests for image layers and blobs of the cluster's registry ([`crate::peers::image_node_stream`]).
    Images,
    /// The copy of a local volume ([`crate::peers::member_stream`]).
    Volumes,
    /// A task of automatic backups, or access to their repository.
    Backups,
}

impl NodeStreamKind {
    pub fn to_byte(self) -> u8 {
        match self {
            Self::ToLeader => b'L',
            Self::ViaRelay => b'R',
            Self::Raft => b'P',
            Self::Images => b'I',
            Self::Volumes => b'V',
            Self::Backups => b'B',
        }
    }

    pub fn from_byte(byte: u8) -> Option<Self> {
        let byte = byte.to_ascii_uppercase();
        [Self::ToLeader, Self::ViaRelay, Self::Raft, Self::Images, Self::Volumes, Self::Backups]
            .into_iter()
            .find(|kind| kind.to_byte() == byte)
    }
}

fn encode_preface(kind: NodeStreamKind, incarnation: u64) -> Vec<u8> {
    let mut preface = NODE_STREAM_PREFACE.to_vec();
    if incarnation == 0 {
        preface.push(kind.to_byte());
    } else {
        preface.push(kind.to_byte().to_ascii_lowercase());
        preface.extend_from_slice(&incarnation.to_be_bytes());
    }
    preface
}

/// Reads the incarnation that follows the byte of the kind in a preface.
pub async fn read_incarnation(kind_byte: u8, stream: &mut (impl AsyncRead + Unpin)) -> io::Result<u64> {
    if kind_byte.is_ascii_lowercase() { stream.read_u64().await } else { Ok(0) }
}

/// Connects to a member at any of its addresses and waits until it accepts the connection. `incarnation` is
/// that of the cluster to which this node belongs.
pub async fn connect_to_member(
    member: &ClusterMember,
    kind: NodeStreamKind,
    incarnation: u64,
) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the member has no address");
    for address in &member.addresses {
        match connect_to_address(SocketAddr::new(*address, member.port), kind, incarnation).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Connects to a node and waits until it accepts the connection.
pub async fn connect_to_address(
    address: SocketAddr,
    kind: NodeStreamKind,
    incarnation: u64,
) -> io::Result<TcpStream> {
    let mut stream =
        timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.map_err(|_| timeout_error())??;
    enable_tcp_keepalive(&stream, PEER_TIMEOUT)?;
    if kind == NodeStreamKind::Raft {
        set_tcp_user_timeout(&stream, PEER_TIMEOUT)?;
    }
    stream.write_all(&encode_preface(kind, incarnation)).await?;
    let response =
        timeout(PREFACE_RESPONSE_TIMEOUT, stream.read_u8()).await.map_err(|_| timeout_error())??;
    if response != STREAM_ACCEPTED {
        return Err(io::Error::new(
            io::ErrorKind::NotConnected,
            "the node is not the leader and cannot reach it",
        ));
    }
    Ok(stream)
}

fn timeout_error() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "the node did not respond in time")
}

/// Opens connections to the leader, directly or through another member.
#[derive(Clone, Debug)]
pub struct LeaderDialer {
    pub own_raft_id: u64,
    pub roster: MemberRoster,
    /// Raft's status on this node.
    pub raft_status: watch::Receiver<StoreStatus>,
    /// Notified when the leader cannot be reached through any member.
    pub leader_unreachable: Arc<Notify>,
}

impl LeaderDialer {
    pub fn new(own_raft_id: u64, roster: MemberRoster, store: &Store) -> Self {
        Self { own_raft_id, roster, raft_status: store.status(), leader_unreachable: Arc::default() }
    }

    /// The leader that this node's replica knows, unless it is this node.
    pub fn known_leader(&self) -> Option<ClusterMember> {
        let leader = self.raft_status.borrow().leader.filter(|id| *id != self.own_raft_id)?;
        self.roster.find_by_raft_id(leader)
    }

    /// The member that listens at this address.
    pub fn member_at(&self, address: SocketAddr) -> Option<ClusterMember> {
        let members = self.roster.get();
        let is_at_address =
            |m: &&ClusterMember| m.port == address.port() && m.addresses.contains(&address.ip());
        members.iter().find(is_at_address).cloned()
    }

    /// Connects to the leader. With `may_relay` this also tries to reach it through other members: this node
    /// may have no replica, or its replica may name no leader or a former one because Raft no longer updates
    /// it. Fails as soon as this node becomes the leader.
    pub async fn connect_to_leader(&self, may_relay: bool) -> io::Result<TcpStream> {
        let known_leader = self.known_leader();
        let mut raft_status = self.raft_status.clone();
        let previous_leader_id = raft_status.borrow_and_update().leader;
        let new_leader_elected = async {
            let is_new_leader =
                |id| Some(id) != previous_leader_id && self.roster.find_by_raft_id(id).is_some();
            let _ = raft_status.wait_for(|s| s.leader.is_some_and(is_new_leader)).await;
        };
        tokio::select! {
            stream = self.connect_directly_or_via_relay(known_leader, may_relay) => stream,
            // A finished election is faster than waiting for nodes that do not respond.
            () = new_leader_elected => self.connect_directly_or_via_relay(self.known_leader(), false).await,
        }
    }

    async fn connect_directly_or_via_relay(
        &self,
        leader: Option<ClusterMember>,
        may_relay: bool,
    ) -> io::Result<TcpStream> {
        let direct_result = match leader {
            Some(leader) => {
                connect_to_member(&leader, NodeStreamKind::ToLeader, self.roster.incarnation()).await
            }
            None => Err(io::Error::new(io::ErrorKind::NotConnected, "no leader is known")),
        };
        if direct_result.is_ok() || !may_relay {
            return direct_result;
        }
        self.connect_via_relay().await.inspect_err(|_| self.leader_unreachable.notify_one())
    }

    /// Connects to the leader through the first member that can reach it.
    async fn connect_via_relay(&self) -> io::Result<TcpStream> {
        let incarnation = self.roster.incarnation();
        let mut members = self.roster.members_with_voters_first();
        members.retain(|member| member.id != self.own_raft_id);
        let mut attempts = FuturesUnordered::new();
        for (position, member) in (0..).zip(members) {
            attempts.push(async move {
                sleep(RELAY_ATTEMPT_DELAY * position).await;
                connect_to_member(&member, NodeStreamKind::ViaRelay, incarnation).await
            });
        }
        let mut last_error = io::Error::new(io::ErrorKind::NotConnected, "no leader is known");
        while let Some(attempt) = attempts.next().await {
            match attempt {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    fn test_member(id: u64, port: u16) -> ClusterMember {
        let addresses = vec![std::net::Ipv4Addr::LOCALHOST.into()];
        ClusterMember {
            name: format!("n{id}"),
            id,
            addresses,
            port,
            vote: true,
            key: String::new(),
            format: 0,
        }
    }

    /// Starts a node that gives this response to every preface. Returns its port, and the last byte of each
    /// preface that it receives.
    async fn start_test_node(response: u8) -> (u16, tokio::sync::mpsc::UnboundedReceiver<u8>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (sender, kind_bytes) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut preface = [0; 8];
                // The client closes the connection if another node was faster.
                if stream.read_exact(&mut preface).await.is_ok()
                    && stream.write_all(&[response]).await.is_ok()
                {
                    let _ = sender.send(preface[7]);
                }
            }
        });
        (port, kind_bytes)
    }

    fn leader_dialer(
        members: Vec<ClusterMember>,
        status: StoreStatus,
    ) -> (LeaderDialer, watch::Sender<StoreStatus>) {
        let (sender, status) = watch::channel(status);
        (
            LeaderDialer {
                own_raft_id: 1,
                roster: MemberRoster::new(members, 0),
                raft_status: status,
                leader_unreachable: Arc::default(),
            },
            sender,
        )
    }

    #[tokio::test]
    async fn node_with_outdated_replica_reaches_the_leader_via_others() {
        let (port, mut kind_bytes) = start_test_node(STREAM_ACCEPTED).await;
        // Raft removed this node while it was offline. Its replica still names it as a voter and knows no
        // leader.
        let outdated_status = StoreStatus { id: 1, voters: vec![1, 2, 3], ..StoreStatus::default() };
        let (dialer, _status) =
            leader_dialer(vec![test_member(1, 1), test_member(2, port)], outdated_status.clone());
        dialer.connect_to_leader(true).await.unwrap();
        assert_eq!(kind_bytes.recv().await, Some(NodeStreamKind::ViaRelay.to_byte()));
        assert!(
            dialer.connect_to_leader(false).await.is_err(),
            "a forwarded connection is not forwarded again"
        );
        // Here the replica names a former leader.
        let (former_leader_port, mut former_leader_requests) = start_test_node(STREAM_REJECTED).await;
        let stale_status = StoreStatus { leader: Some(3), ..outdated_status };
        let (second_dialer, _status) = leader_dialer(
            vec![test_member(1, 1), test_member(2, port), test_member(3, former_leader_port)],
            stale_status,
        );
        second_dialer.connect_to_leader(true).await.unwrap();
        assert_eq!((kind_bytes.recv().await, former_leader_requests.recv().await), (Some(b'R'), Some(b'L')));
    }

    #[tokio::test]
    async fn connects_to_the_leader_elected_meanwhile() {
        // This listener accepts connections but never responds, like a node that was just unplugged.
        let unresponsive_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, mut kind_bytes) = start_test_node(STREAM_ACCEPTED).await;
        let members = vec![
            test_member(1, 1),
            test_member(2, unresponsive_listener.local_addr().unwrap().port()),
            test_member(3, port),
        ];
        let voters = vec![1, 2, 3];
        let (dialer, status) =
            leader_dialer(members, StoreStatus { id: 1, voters, leader: Some(2), ..StoreStatus::default() });
        let connection_task = tokio::spawn(async move { dialer.connect_to_leader(true).await.map(drop) });
        status.send_modify(|s| s.leader = Some(3));
        connection_task.await.unwrap().unwrap();
        assert!(kind_bytes.recv().await.is_some());
    }

    #[tokio::test]
    async fn connection_attempt_ends_when_this_node_becomes_the_leader() {
        let unresponsive_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let members =
            vec![test_member(1, 1), test_member(2, unresponsive_listener.local_addr().unwrap().port())];
        let (dialer, status) =
            leader_dialer(members, StoreStatus { id: 1, leader: Some(2), ..StoreStatus::default() });
        let connection_task = tokio::spawn(async move { dialer.connect_to_leader(true).await.map(drop) });
        let _first_attempt = unresponsive_listener.accept().await.unwrap();
        status.send_modify(|s| s.leader = Some(1));
        let error = connection_task.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotConnected, "{error}");
    }

    #[tokio::test]
    async fn preface_contains_the_incarnation_of_a_restored_cluster() {
        // Earlier versions know only this form.
        assert_eq!(encode_preface(NodeStreamKind::ViaRelay, 0), b"BRAMBLER");
        for incarnation in [0, 1, 1_800_000_000] {
            let preface = encode_preface(NodeStreamKind::Raft, incarnation);
            assert_eq!(NodeStreamKind::from_byte(preface[7]), Some(NodeStreamKind::Raft));
            assert_eq!(read_incarnation(preface[7], &mut &preface[8..]).await.unwrap(), incarnation);
        }
    }

    #[tokio::test]
    async fn connections_detect_vanished_nodes() {
        use rustix::net::sockopt;
        let (port, _kind_bytes) = start_test_node(STREAM_ACCEPTED).await;
        let stream = connect_to_member(&test_member(2, port), NodeStreamKind::Raft, 0).await.unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        assert_eq!(sockopt::tcp_user_timeout(&stream).unwrap(), 4000);
        let stream = connect_to_member(&test_member(2, port), NodeStreamKind::ToLeader, 0).await.unwrap();
        assert_eq!(sockopt::tcp_user_timeout(&stream).unwrap(), 0, "a client may stop reading for long");
    }

    /// A node that searched for too long would miss its heartbeats, and lose its pods.
    #[tokio::test]
    async fn offline_members_do_not_delay_the_search_for_the_leader() {
        let unresponsive_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let unresponsive_port = unresponsive_listener.local_addr().unwrap().port();
        let (port, _kind_bytes) = start_test_node(STREAM_ACCEPTED).await;
        let members = (2..32).map(|id| test_member(id, unresponsive_port)).chain([test_member(32, port)]);
        let (dialer, _status) = leader_dialer(members.collect(), StoreStatus::default());
        timeout(PREFACE_RESPONSE_TIMEOUT * 4, dialer.connect_to_leader(true)).await.unwrap().unwrap();
    }

    #[test]
    fn last_leader_and_voters_are_tried_first() {
        let members = (1..=5).map(|id| ClusterMember { vote: id != 1, ..test_member(id, 1) });
        let roster = MemberRoster::new(members.collect(), 0);
        roster.record_voters(["n5", "n3", "n5", "removed"].map(String::from).into());
        let ids: Vec<u64> = roster.members_with_voters_first().iter().map(|member| member.id).collect();
        assert_eq!(ids, [5, 3, 2, 4, 1]);
    }
}
