//! Incarnations of a cluster. Restoring a backup creates a new one, whose only voter is the restored node.
//!
//! Members of the older incarnation may still run, or start again later, with newer Raft logs and an intact
//! majority. Three things keep them from disturbing the restored cluster:
//!
//! * Each member has a new Raft id in the restored state, so no message of an old Raft group is accepted.
//! * A connection between nodes names the incarnation, and nodes of an older one refuse it
//!   ([`crate::peers::node_stream`]).
//! * The restored leader connects to all members. A member of an older incarnation then asks the new leader for
//!   its record, deletes its own replica, and continues as a member with its new Raft id. Its containers keep
//!   running.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster::member_roster::MemberRoster;
use cluster::members::{ClusterMember, new_raft_id};
use cluster::node_files::{NodeFiles, NodeMembershipState};
use cluster::pki;
use http::{Response, StatusCode};
use store::StoreStatus;
use sys::Backoff;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::health::membership_loss::{MembershipLoss, MembershipStatus};
use crate::keys::node_tls::NodeCredentials;
use crate::peers::member_client::{MemberClient, get_from_node};
use crate::peers::node_client::MEMBERSHIP_API_PREFIX;
use crate::peers::node_stream::{self, NodeStreamKind};

/// The header of the membership API's responses that contains the leader's incarnation.
pub const INCARNATION_HEADER: &str = "bramble-incarnation";
/// The first and the longest pause between attempts to reach the members of a restored cluster.
const ANNOUNCEMENT_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// Longest duration of a request to the leader of a newer incarnation.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// Connects to the members of a restored cluster while this node leads, until each has accepted the
/// connection. Does nothing if the cluster was never restored.
pub async fn announce_incarnation(
    roster: MemberRoster,
    own_raft_id: u64,
    mut status: watch::Receiver<StoreStatus>,
) {
    if roster.incarnation() == 0 {
        return;
    }
    let mut members = roster.subscribe();
    let mut current_keys = HashSet::new();
    let mut backoff = ANNOUNCEMENT_BACKOFF;
    while status.wait_for(|status| status.leading).await.is_ok() {
        let outdated_members: Vec<ClusterMember> = members
            .borrow_and_update()
            .iter()
            .filter(|member| member.id != own_raft_id && !current_keys.contains(&member.key))
            .cloned()
            .collect();
        let attempts = outdated_members.iter().map(|member| async {
            let stream =
                node_stream::connect_to_member(member, NodeStreamKind::Raft, roster.incarnation()).await;
            stream.is_ok().then(|| member.key.clone())
        });
        let accepted_keys = futures::future::join_all(attempts).await;
        current_keys.extend(accepted_keys.into_iter().flatten());
        if outdated_members.iter().all(|member| current_keys.contains(&member.key)) {
            if members.changed().await.is_err() {
                return;
            }
            continue;
        }
        backoff.wait().await;
    }
}

/// Makes this node a member of a newer incarnation of its cluster as soon as there is one.
pub struct SuccessorFollower {
    pub files: NodeFiles,
    pub roster: MemberRoster,
    pub credentials: watch::Receiver<Arc<NodeCredentials>>,
    pub api_port: u16,
    pub membership: MembershipStatus,
    /// Restarts the node's services, with the new content of `node.json`.
    pub restart_request: Arc<Notify>,
}

impl SuccessorFollower {
    pub async fn run(self) {
        let mut hints = self.roster.subscribe_to_successor_hints();
        loop {
            let host = match hints.recv().await {
                Ok(host) => host,
                Err(RecvError::Lagged(_)) => continue,
                Err(RecvError::Closed) => return,
            };
            let result = timeout(REQUEST_TIMEOUT, self.follow_successor_at(host)).await;
            match result.unwrap_or_else(|_| Err(anyhow::anyhow!("the host does not answer"))) {
                // The services of this node restart now.
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    let error = format_args!("{error:#}");
                    tracing::debug!(%host, error, "host does not lead to a newer incarnation of the cluster");
                }
            }
        }
    }

    /// Returns whether this node now belongs to a newer incarnation.
    async fn follow_successor_at(&self, host: IpAddr) -> Result<bool> {
        let (incarnation, members) = self.request_members(host).await?;
        if incarnation <= self.roster.incarnation() {
            return Ok(false);
        }
        let state = self.files.load_state()?.context("this node left its cluster")?;
        let Some(new_state) = members.and_then(|members| state_in_successor(&state, incarnation, members))
        else {
            self.membership.record(Some(MembershipLoss::NotInBackup));
            return Ok(false);
        };
        let files = self.files.clone();
        sys::run_blocking(move || {
            // The empty store replaces this node's replica when `node.json` contains the new Raft id.
            store::create_empty_store_directory(&files.pending_raft_directory(new_state.member.id))?;
            files.update_state(|state| *state = new_state)
        })
        .await?;
        tracing::info!(%host, "the cluster was restored from a backup, following it");
        self.restart_request.notify_one();
        Ok(true)
    }

    /// Asks the leader that a host is or knows for its incarnation and its members. They are `None` if this
    /// node is not one of them. The leader proves with its certificate that it has the CA's key.
    async fn request_members(&self, host: IpAddr) -> Result<(u64, Option<Vec<ClusterMember>>)> {
        let address = SocketAddr::new(host, self.api_port);
        let credentials = self.credentials.borrow().clone();
        let response = request_members_at(address, self.roster.incarnation(), &credentials).await?;
        let incarnation = incarnation_of_response(&response)?;
        if response.status() == StatusCode::FORBIDDEN {
            return Ok((incarnation, None));
        }
        ensure!(response.status().is_success(), "{}", response.status());
        Ok((incarnation, Some(serde_json::from_slice(response.body())?)))
    }
}

async fn request_members_at(
    address: SocketAddr,
    incarnation: u64,
    credentials: &NodeCredentials,
) -> Result<Response<bytes::Bytes>> {
    let stream = node_stream::connect_to_address(address, NodeStreamKind::ViaRelay, incarnation).await?;
    let (tls, path) = (credentials.client_config(b"http/1.1")?, format!("{MEMBERSHIP_API_PREFIX}members"));
    get_from_node(stream, tls, pki::API_SERVER_DNS_NAME, &path, MAX_RESPONSE_BYTES).await
}

/// Returns whether a newer incarnation answers at the address of another member. A restore that has replaced all nodes
/// announces itself to none of them, so old nodes with a majority have to ask.
pub async fn has_successor(client: &MemberClient) -> bool {
    let (incarnation, members) = (client.roster.incarnation(), client.roster.get());
    let credentials = client.tls.credentials.borrow().clone();
    let mut requests = Vec::new();
    for member in members.iter().filter(|member| member.name != client.own_name) {
        for host in &member.addresses {
            let address = SocketAddr::new(*host, member.port);
            requests.push(timeout(REQUEST_TIMEOUT, request_members_at(address, incarnation, &credentials)));
        }
    }
    let mut responses = futures::future::join_all(requests).await.into_iter().flatten().flatten();
    responses.any(|response| incarnation_of_response(&response).is_ok_and(|other| other > incarnation))
}

/// Returns the incarnation of the leader that sent a response of the membership API.
pub fn incarnation_of_response<B>(response: &Response<B>) -> Result<u64> {
    let value = response.headers().get(INCARNATION_HEADER);
    value.map_or(Ok(0), |value| Ok(value.to_str()?.parse()?))
}

/// The content of `node.json` in a newer incarnation. Returns `None` if this node is not a member there.
fn state_in_successor(
    state: &NodeMembershipState,
    incarnation: u64,
    members: Vec<ClusterMember>,
) -> Option<NodeMembershipState> {
    let is_own = |m: &&ClusterMember| m.name == state.member.name && m.key == state.member.key;
    let mut id = members.iter().find(is_own)?.id;
    if id == state.member.id {
        // This node reported its old id to the new leader before it knew of the restore. With the empty store, it
        // needs another one, which it reports when it has restarted.
        id = new_raft_id();
    }
    let member = ClusterMember { id, ..state.member.clone() };
    Some(NodeMembershipState {
        member,
        members,
        incarnation,
        first: false,
        is_only_voter: Some(false),
        has_checked_member_versions: true,
        ..state.clone()
    })
}

/// Returns whether a node of this cluster's incarnation answers that leads or can reach the leader.
pub async fn is_cluster_running(members: Vec<ClusterMember>, incarnation: u64) -> bool {
    let attempts = members.iter().map(|member| async move {
        node_stream::connect_to_member(member, NodeStreamKind::ViaRelay, incarnation).await.is_ok()
    });
    futures::future::join_all(attempts).await.contains(&true)
}

#[cfg(test)]
mod tests {
    use cluster::join::ClusterNetworks;

    use super::*;

    fn member(name: &str, id: u64, key: &str) -> ClusterMember {
        ClusterMember {
            name: name.into(),
            id,
            addresses: Vec::new(),
            port: 6443,
            vote: true,
            key: key.into(),
            format: 1,
        }
    }

    #[test]
    fn member_continues_with_the_raft_id_of_the_restored_cluster() {
        let state = NodeMembershipState {
            cluster_id: "c".into(),
            member: member("b", 2, "key-b"),
            settings: ClusterNetworks::default(),
            members: vec![member("a", 1, "key-a"), member("b", 2, "key-b")],
            pod_cidr: Some("10.1.2.0/24".parse().unwrap()),
            ipv6_pod_cidr: None,
            first: true,
            incarnation: 0,
            is_only_voter: Some(true),
            has_checked_member_versions: true,
            fixed_address: None,
        };
        let restored_members = vec![member("new", 7, "key-new"), member("b", 8, "key-b")];
        let new_state = state_in_successor(&state, 5, restored_members.clone()).unwrap();
        assert_eq!((new_state.member.id, new_state.incarnation, new_state.first), (8, 5, false));
        assert_eq!(new_state.is_only_voter, Some(false));
        assert_eq!((&new_state.members, new_state.pod_cidr), (&restored_members, state.pod_cidr));
        // The node has written its old id to the restored cluster.
        let new_state = state_in_successor(&state, 5, vec![member("b", 2, "key-b")]).unwrap();
        assert_ne!(new_state.member.id, 2);
        // Another node has this name now.
        assert_eq!(state_in_successor(&state, 5, vec![member("b", 8, "key-x")]), None);
    }
}
