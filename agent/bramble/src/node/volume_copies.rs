//! Connects the copies of local volumes to the other members of the cluster.

use std::io;

use bramble_control_plane::peers::member_client::MemberClient;
use bramble_control_plane::peers::member_stream::{MemberStream, MemberStreamHandlers};
use bramble_control_plane::peers::node_stream::NodeStreamKind;
use local_volumes::{PeerConnection, PeerStream, VolumePeers};
use tokio::sync::mpsc;

/// Further connections are closed, and their senders try again.
const MAX_WAITING_CONNECTIONS: usize = 16;

pub struct MemberConnector(pub MemberClient);

#[async_trait::async_trait]
impl VolumePeers for MemberConnector {
    async fn connect(&self, node: &str) -> io::Result<Box<dyn PeerStream>> {
        Ok(Box::new(self.0.open_stream(node, NodeStreamKind::Volumes).await.map_err(io::Error::other)?))
    }

    async fn wait_for_new_card(&self, node: &str) {
        let (mut members, old_key) =
            (self.0.roster.subscribe(), self.0.roster.find_by_name(node).map(|member| member.key));
        // The roster has the sender, so this cannot fail.
        let _ = members
            .wait_for(|all| {
                all.iter().any(|member| member.name == node && Some(&member.key) != old_key.as_ref())
            })
            .await;
    }
}

/// Returns the connections of the nodes that send copies.
pub fn accept_volume_streams(handlers: &MemberStreamHandlers) -> mpsc::Receiver<PeerConnection> {
    let (sender, receiver) = mpsc::channel(MAX_WAITING_CONNECTIONS);
    handlers.set(NodeStreamKind::Volumes, move |MemberStream { node, stream }| {
        drop(sender.try_send(PeerConnection { node, stream: Box::new(stream) }));
        Box::pin(std::future::ready(Ok(())))
    });
    receiver
}
