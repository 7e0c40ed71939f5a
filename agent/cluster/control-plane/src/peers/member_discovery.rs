//! Finds members whose addresses have changed. It asks by multicast DNS for `bramble.local` and verifies
//! which member answers.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use cluster::members::ClusterMember;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use store::StoreStatus;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::peers::node_stream::{self, NodeStreamKind};
use crate::peers::raft_transport;
use crate::state::member_roster::MemberRoster;

/// How long to wait for answers to a multicast DNS query.
const MDNS_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two multicast DNS queries.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// Time to connect to a host and verify that it is a certain member.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How many hosts are checked after a query. There may be other clusters in the network.
const MAX_HOSTS_PER_QUERY: usize = 16;

/// Searches for members that have moved when this node cannot reach a leader.
pub struct MemberDiscovery {
    pub own_member: ClusterMember,
    pub roster: MemberRoster,
    /// Raft's status on this node.
    pub raft_status: watch::Receiver<StoreStatus>,
    /// Notified when this node cannot reach the leader through any member.
    pub leader_unreachable: Arc<Notify>,
    /// Authenticates this node to other members.
    pub tls: watch::Receiver<Arc<ClientConfig>>,
}

impl MemberDiscovery {
    /// Searches for members whenever the leader is unreachable.
    pub async fn search_when_leader_is_unreachable(self, own_address: Ipv4Addr) {
        loop {
            self.leader_unreachable.notified().await;
            if self.raft_status.borrow().leader.is_none() {
                match dns::mdns::discover_nodes(own_address, MDNS_ANSWER_TIMEOUT).await {
                    Ok(addresses) => self.identify_members(own_address, addresses).await,
                    Err(error) => tracing::debug!(%error, "cannot search for members by multicast DNS"),
                }
            }
            tokio::time::sleep(QUERY_INTERVAL).await;
        }
    }

    async fn identify_members(&self, own_address: Ipv4Addr, addresses: BTreeSet<Ipv4Addr>) {
        for address in addresses.into_iter().filter(|a| *a != own_address).take(MAX_HOSTS_PER_QUERY) {
            // The cluster may have been restored on a node that this one does not know.
            self.roster.suggest_successor(address.into());
            for member in self.roster.get().iter().filter(|m| m.id != self.own_member.id) {
                match timeout(VERIFICATION_TIMEOUT, self.verify_member_at(member, address)).await {
                    Ok(Ok(())) => {
                        let known_member = self.roster.find_by_raft_id(member.id);
                        if !known_member.is_some_and(|m| m.addresses.contains(&address.into())) {
                            tracing::info!(node = %member.name, %address, "found node at new address");
                        }
                        self.roster.record_source_address(&member.key, address.into());
                        break;
                    }
                    Ok(Err(error)) => {
                        let error = format_args!("{error:#}");
                        tracing::debug!(%address, node = %member.name, error, "host is not this member");
                    }
                    Err(_) => break,
                }
            }
        }
    }

    /// Succeeds if the host at this address is this member. The other node then also learns this node's
    /// address.
    async fn verify_member_at(&self, member: &ClusterMember, address: Ipv4Addr) -> Result<()> {
        let member_at_address = ClusterMember { addresses: vec![address.into()], ..member.clone() };
        let incarnation = self.roster.incarnation();
        let stream =
            node_stream::connect_to_member(&member_at_address, NodeStreamKind::Raft, incarnation).await?;
        let name = ServerName::try_from(member.name.clone())?;
        let connector = TlsConnector::from(self.tls.borrow().clone());
        let stream = connector.connect(name, stream).await?;
        raft_transport::verify_member_certificate(member, stream.get_ref().1.peer_certificates())
    }
}
