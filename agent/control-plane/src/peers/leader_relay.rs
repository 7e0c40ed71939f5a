//! Forwards a client's connection to the leader, without decrypting it.
//!
//! When another node becomes the leader, the former one finishes its requests, and sessions such as `kubectl exec`
//! continue. But if it is frozen or disconnected, the client would wait for a response that never comes: the kernel
//! of a frozen process still acknowledges what it receives. So the connection ends then, and the client can try again.

use std::io;
use std::time::Duration;

use cluster::members::ClusterMember;
use store::StoreStatus;
use tcp_connections::{MonitoredStream, record_connection_purpose};
use tokio::time::timeout;

use crate::peers::node_stream::{self, LeaderDialer, NodeStreamKind};
use crate::peers::raft_status::is_replica_current;

/// Pause between attempts to reach a node that may no longer lead.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Forwards data until the connection ends. `leader` is the member at its other end, if that is known.
pub async fn relay_to_leader(
    client_stream: MonitoredStream,
    leader_stream: MonitoredStream,
    leader: Option<ClusterMember>,
    dialer: &LeaderDialer,
) {
    record_connection_purpose("relay");
    tokio::select! {
        () = apiserver::relay_streams(client_stream, leader_stream) => {}
        () = wait_until_silent(leader, dialer, PROBE_INTERVAL) => {
            tracing::debug!("closing connection to a node that does not respond and may no longer lead");
        }
    }
}

/// Waits until the member at the other end does not respond and no longer leads. A node without a current replica does
/// not learn of a new leader. Then the member may also be a busy leader, so it has to be silent twice.
async fn wait_until_silent(leader: Option<ClusterMember>, dialer: &LeaderDialer, probe_interval: Duration) {
    let Some(leader) = leader else { return std::future::pending().await };
    let mut raft_status = dialer.raft_status.clone();
    let names_other_leader =
        |status: &StoreStatus| is_replica_current(status) && status.leader != Some(leader.id);
    let mut was_silent = false;
    loop {
        let status_change = timeout(probe_interval, raft_status.wait_for(names_other_leader)).await;
        let is_replaced = match status_change.map(|result| result.is_ok()) {
            Ok(true) => true,
            // The status ends at the shutdown, which also ends the connection.
            Ok(false) => return std::future::pending().await,
            Err(_) if is_replica_current(&raft_status.borrow()) => continue,
            Err(_) => false,
        };
        let is_silent = is_silent(&leader, dialer.roster.incarnation()).await;
        if is_silent && (is_replaced || was_silent) {
            return;
        }
        was_silent = is_silent;
        if is_replaced {
            // The former leader still finishes its requests.
            tokio::time::sleep(probe_interval).await;
        }
    }
}

/// Whether a member does not respond at all. One that runs rejects the connection if it does not lead.
async fn is_silent(member: &ClusterMember, incarnation: u64) -> bool {
    let result = node_stream::connect_to_member(member, NodeStreamKind::ToLeader, incarnation).await;
    result.is_err_and(|error| error.kind() == io::ErrorKind::TimedOut)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::watch;

    use super::*;
    use cluster::member_roster::MemberRoster;

    const PEER_TIMEOUT: Duration = Duration::from_secs(30);

    async fn connected_pair(listener: &TcpListener) -> (TcpStream, MonitoredStream) {
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (listener.accept().await.unwrap().0, MonitoredStream::new(stream, PEER_TIMEOUT, None).unwrap())
    }

    /// Returns a leader that listens here, and the dialer of a node with this status.
    fn leader_and_dialer(
        listener: &TcpListener,
        status: StoreStatus,
    ) -> (ClusterMember, LeaderDialer, watch::Sender<StoreStatus>) {
        let leader = ClusterMember {
            name: "n2".into(),
            id: 2,
            addresses: vec![std::net::Ipv4Addr::LOCALHOST.into()],
            port: listener.local_addr().unwrap().port(),
            vote: true,
            key: String::new(),
            format: 0,
        };
        let (status_sender, raft_status) = watch::channel(status);
        let roster = MemberRoster::new(vec![leader.clone()], 0);
        let dialer = LeaderDialer { own_raft_id: 1, roster, raft_status, leader_unreachable: Arc::default() };
        (leader, dialer, status_sender)
    }

    /// Replaces the leader of a forwarded connection. Returns whether the connection still works afterwards.
    async fn connection_survives_new_leader(response_of_former_leader: Option<u8>) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (mut leader_end, leader_stream) = connected_pair(&listener).await;
        let (mut client_end, client_stream) = connected_pair(&listener).await;
        let status = StoreStatus { id: 1, leader: Some(2), voters: vec![1, 2, 3], ..StoreStatus::default() };
        let (leader, dialer, status_sender) = leader_and_dialer(&listener, status);
        let relay = tokio::spawn(async move {
            relay_to_leader(client_stream, leader_stream, Some(leader), &dialer).await;
        });
        status_sender.send_modify(|status| status.leader = Some(3));
        let (mut probe, _) = listener.accept().await.unwrap();
        if let Some(response) = response_of_former_leader {
            probe.write_all(&[response]).await.unwrap();
            drop(probe);
            assert!(timeout(Duration::from_millis(100), client_end.read_u8()).await.is_err());
            client_end.write_all(b"x").await.unwrap();
            return leader_end.read_u8().await.is_ok();
        }
        timeout(Duration::from_secs(10), relay).await.expect("the connection ends").unwrap();
        client_end.read_u8().await.is_ok()
    }

    #[tokio::test]
    async fn connection_ends_only_if_the_former_leader_is_silent() {
        assert!(connection_survives_new_leader(Some(node_stream::STREAM_REJECTED)).await);
        assert!(!connection_survives_new_leader(None).await);
    }

    #[tokio::test]
    async fn node_without_a_replica_notices_a_leader_that_is_silent_twice() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (leader, dialer, _status) = leader_and_dialer(&listener, StoreStatus::default());
        let probe_interval = Duration::from_millis(10);
        let wait =
            tokio::spawn(async move { wait_until_silent(Some(leader), &dialer, probe_interval).await });
        let _first_probe = listener.accept().await.unwrap();
        let _second_probe = listener.accept().await.unwrap();
        timeout(Duration::from_secs(10), wait).await.expect("the connection ends").unwrap();
    }
}
