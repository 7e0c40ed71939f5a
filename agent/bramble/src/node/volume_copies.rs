//! Connects the copies of local volumes to the other members of the cluster.

use std::io;
use std::sync::Arc;

use bramble_control_plane::ControlPlane;
use bramble_control_plane::peers::member_stream::open_member_stream;
use bramble_control_plane::peers::node_stream::NodeStreamKind;
use bramble_control_plane::state::member_roster::MemberRoster;
use local_volumes::{PeerConnection, PeerStream, VolumePeers};
use rustls::ClientConfig;
use tokio::sync::{mpsc, watch};

/// Further connections are closed, and their senders try again.
const MAX_WAITING_CONNECTIONS: usize = 16;

pub struct MemberConnector {
    roster: MemberRoster,
    tls: watch::Receiver<Arc<ClientConfig>>,
}

impl MemberConnector {
    pub fn new(plane: &ControlPlane) -> Self {
        Self { roster: plane.roster.clone(), tls: plane.tls.raft_client.subscribe() }
    }
}

#[async_trait::async_trait]
impl VolumePeers for MemberConnector {
    async fn connect(&self, node: &str) -> io::Result<Box<dyn PeerStream>> {
        let member = self
            .roster
            .find_by_name(node)
            .ok_or_else(|| io::Error::other("it is no member of the cluster"))?;
        let tls = self.tls.borrow().clone();
        let stream = open_member_stream(&member, NodeStreamKind::Volumes, &self.roster, tls).await;
        Ok(Box::new(stream.map_err(io::Error::other)?))
    }
}

/// Returns the connections of the nodes that send copies.
pub fn accept_volume_streams(plane: &ControlPlane) -> mpsc::Receiver<PeerConnection> {
    let (sender, receiver) = mpsc::channel(MAX_WAITING_CONNECTIONS);
    let handler =
        move |node, stream| drop(sender.try_send(PeerConnection { node, stream: Box::new(stream) }));
    // This is set once for each start of the node's services.
    let _ = plane.volume_stream_handler.set(Box::new(handler));
    receiver
}
