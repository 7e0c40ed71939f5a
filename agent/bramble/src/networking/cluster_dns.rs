//! Runs cluster DNS on this node, for its pods and its own programs.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use api_client::ApiClient;
use api_client::watch::WatchHealth;
use cluster::join::ClusterNetworks;
use cluster::member_roster::MemberRoster;
use cluster::members::ClusterMember;
use dns::node::resolv_conf;
use dns::node::resolver::{NodeResolver, restore_resolv_conf};
use dns::{CustomNames, DnsConfig, DnsMetrics, DnsServer, DnsSockets, UpstreamServers};
use forwarder::ForwarderLauncher;
use pod_network::NodePodNetwork;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::AgentConfig;
use crate::networking::forwarder_process;

const DNS_PORT: u16 = 53;

#[derive(Clone)]
pub struct ClusterDns {
    pub config: Arc<AgentConfig>,
    pub settings: ClusterNetworks,
    pub node_name: String,
    pub network: NodePodNetwork,
    pub forwarder: Arc<ForwarderLauncher>,
    pub client: ApiClient,
    pub roster: MemberRoster,
    pub announced_names: watch::Receiver<CustomNames>,
    pub multicast_address: Option<Ipv4Addr>,
    pub watch_health: WatchHealth,
    pub metrics: Arc<DnsMetrics>,
    pub faults: problem_kinds::FaultRegistry,
}

impl ClusterDns {
    /// Answers queries until `shutdown`. The server listens in the network namespace that receives packets to the
    /// service range.
    pub async fn run(self, shutdown: CancellationToken) -> Result<()> {
        tokio::select! {
            () = shutdown.cancelled() => return Ok(()),
            // An error means that the node stops without a network. Sockets that are bound before their address is local
            // answer from another address, and the forwarder would keep them.
            Ok(()) = self.network.wait_until_ready() => {}
        }
        let namespace = self.network.service_namespace.clone();
        let (udp, tcp) =
            forwarder_process::open_dns_sockets(self.forwarder.clone(), namespace, self.service_address())
                .await?;
        let sockets = DnsSockets { udp, tcp };
        let member_names = watch::Sender::new(CustomNames::default());
        let mut server = DnsServer::bind(self.dns_config(sockets, member_names.subscribe()))?;
        let resolves_on_node = self.config.dns.resolve_on_node && listen_for_node(&mut server);
        tokio::select! {
            result = server.run(self.client.clone(), shutdown) => Ok(result?),
            () = self.configure_node(resolves_on_node) => Ok(()),
            () = follow_members(self.roster.subscribe(), member_names) => Ok(()),
        }
    }

    fn dns_config(&self, sockets: DnsSockets, member_names: watch::Receiver<CustomNames>) -> DnsConfig {
        let (custom_names, problems) = self.config.dns.custom_names();
        for problem in problems {
            tracing::warn!(%problem, "ignored entry of /etc/bramble/config.toml");
        }
        let upstream = if self.config.upstream_dns.is_empty() {
            UpstreamServers::FromNode(resolv_conf::nameserver_addresses)
        } else {
            UpstreamServers::Fixed(self.config.upstream_dns.clone())
        };
        let reverse_networks = [self.settings.service_cidrs(), self.settings.cluster_cidrs()].concat();
        DnsConfig {
            sockets: Some(sockets),
            custom_names,
            config_map_file: Some(self.config.data_dir.join("coredns-custom.json")),
            member_names: Some(member_names),
            announced_names: Some(self.announced_names.clone()),
            multicast_address: self.multicast_address,
            read_search_domains: resolv_conf::search_domains,
            node_name: self.node_name.clone(),
            watch_health: self.watch_health.clone(),
            metrics: self.metrics.clone(),
            faults: self.faults.clone(),
            ..DnsConfig::new(
                vec![self.service_address()],
                self.settings.domain.clone(),
                upstream,
                reverse_networks,
            )
        }
    }

    fn service_address(&self) -> SocketAddr {
        SocketAddr::new(self.settings.dns_service_ip().into(), DNS_PORT)
    }

    /// Lets the programs of this node use cluster DNS, or stops that. Never returns.
    async fn configure_node(&self, resolves_on_node: bool) {
        if resolves_on_node {
            let (cluster_dns, domain) = (self.service_address().ip(), self.settings.domain.clone());
            NodeResolver { cluster_dns, domain }.keep_configured().await;
        }
        if let Err(error) = sys::run_blocking(restore_resolv_conf).await {
            tracing::warn!(error = format_args!("{error:#}"), "cannot restore /etc/resolv.conf");
        }
        std::future::pending().await
    }
}

/// Returns whether the server receives the queries of this node's programs.
fn listen_for_node(server: &mut DnsServer) -> bool {
    let result =
        DnsSockets::bind(network::NODE_DNS_LISTEN_ADDRESS.into()).map(|sockets| server.add_sockets(sockets));
    if let Err(error) = &result {
        tracing::warn!(error = error as &dyn std::error::Error, "service names do not resolve on this node");
    }
    result.is_ok()
}

/// Publishes the names and addresses of all nodes after each change, as k3s does with `NodeHosts`. Never returns.
async fn follow_members(
    mut members: watch::Receiver<Arc<Vec<ClusterMember>>>,
    names: watch::Sender<CustomNames>,
) {
    loop {
        let new_names = member_names(&members.borrow_and_update());
        names.send_if_modified(|names| std::mem::replace(names, new_names) != *names);
        if members.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

fn member_names(members: &[ClusterMember]) -> CustomNames {
    let mut names = CustomNames::default();
    for member in members {
        for address in &member.addresses {
            names.add_address(&member.name, *address);
        }
    }
    names
}
