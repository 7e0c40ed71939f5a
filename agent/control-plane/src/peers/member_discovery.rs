//! Finds members whose addresses have changed. It asks by multicast DNS for `bramble.local` and verifies
//! which member answers.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use cluster::member_roster::MemberRoster;
use cluster::members::ClusterMember;
use cluster::pki::{self, CertificateSubject};
use rand::seq::SliceRandom;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use store::StoreStatus;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::peers::node_stream::{self, NodeStreamKind};
use crate::peers::raft_transport;

/// How long to wait for answers to a multicast DNS query.
const MDNS_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two multicast DNS queries.
const QUERY_INTERVAL: Duration = Duration::from_secs(5);
/// Time to connect to a host and verify that it is a certain member.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(3);
/// How many hosts with unknown addresses are checked after a query. There may be other clusters in the network.
const MAX_UNKNOWN_HOSTS_PER_QUERY: usize = 16;
/// How many hosts with the addresses of members are checked, since members may have swapped addresses. After a power cut,
/// all nodes search at once, and each check needs TLS handshakes.
const MAX_KNOWN_HOSTS_PER_QUERY: usize = 4;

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

    async fn identify_members(&self, own_address: Ipv4Addr, mut addresses: BTreeSet<Ipv4Addr>) {
        addresses.remove(&own_address);
        for address in select_hosts(addresses, &self.roster.get()) {
            // The cluster may have been restored on a node that this one does not know.
            self.roster.suggest_successor(address.into());
            if let Ok(Err(error)) = timeout(VERIFICATION_TIMEOUT, self.identify_member_at(address)).await {
                tracing::debug!(%address, error = format_args!("{error:#}"), "host is not a member");
            }
        }
    }

    async fn identify_member_at(&self, address: Ipv4Addr) -> Result<()> {
        let subject = self.read_unverified_subject(address).await?;
        let member = subject.node_name().and_then(|name| self.roster.find_by_name(name));
        let member = member.filter(|m| m.id != self.own_member.id).context("no other member has its name")?;
        self.verify_member_at(&member, address).await?;
        if !member.addresses.contains(&address.into()) {
            tracing::info!(node = %member.name, %address, "found node at new address");
        }
        self.roster.record_source_address(&member.key, address.into());
        Ok(())
    }

    /// Reads which node a host claims to be. That saves a handshake for each member that it could be.
    async fn read_unverified_subject(&self, address: Ipv4Addr) -> Result<CertificateSubject> {
        let host = SocketAddr::from((address, self.own_member.port));
        let stream =
            node_stream::connect_to_address(host, NodeStreamKind::Raft, self.roster.incarnation()).await?;
        let connector = TlsConnector::from(pki::unverified_tls_client_config()?);
        let stream = connector.connect(ServerName::IpAddress(host.ip().into()), stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        Ok(CertificateSubject::from_certificate(certificate.context("it has no certificate")?)?)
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

/// Selects the hosts to check. The choice is random, so that repeated queries reach all hosts of a large network.
fn select_hosts(addresses: BTreeSet<Ipv4Addr>, members: &[ClusterMember]) -> Vec<Ipv4Addr> {
    let mut addresses = Vec::from_iter(addresses);
    addresses.shuffle(&mut rand::rng());
    let is_known = |address: &Ipv4Addr| members.iter().any(|m| m.addresses.contains(&(*address).into()));
    let (known, unknown): (Vec<_>, Vec<_>) = addresses.into_iter().partition(is_known);
    let unknown = unknown.into_iter().take(MAX_UNKNOWN_HOSTS_PER_QUERY);
    unknown.chain(known.into_iter().take(MAX_KNOWN_HOSTS_PER_QUERY)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_member_of_a_large_cluster_is_checked_first() {
        let address = |host| Ipv4Addr::new(192, 0, 2, host);
        let member = |host: u8| ClusterMember {
            name: format!("node{host}"),
            id: host.into(),
            addresses: vec![address(host).into()],
            port: 6443,
            vote: true,
            key: String::new(),
            format: 0,
        };
        let members: Vec<ClusterMember> = (1..=90).map(member).collect();
        let hosts = select_hosts((2..=91).map(address).collect(), &members);
        assert_eq!((hosts[0], hosts.len()), (address(91), 1 + MAX_KNOWN_HOSTS_PER_QUERY));
    }
}
