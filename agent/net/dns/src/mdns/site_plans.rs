//! Tells the multicast DNS responder which names lead to which address, and reports names that other machines have.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use cluster::join::ClusterNetworks;
use cluster::member_roster::MemberRoster;
use cluster::pki::{CLUSTER_LOCAL_NAME, LOCAL_DOMAIN};
use floating_address::FloatingAddresses;
use futures::future::join_all;
use problem_kinds::{FaultRegistry, ObjectFault, PhysicalTask, ProblemKind, Remedy, UpdateImpact};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{MdnsPlan, TakenHosts, run_mdns_responder};
use crate::node::resolv_conf;

/// Limits the multicasts and lookups that the Ingresses of a cluster can cause.
const MAX_SITE_HOSTS: usize = 200;
const LOOKUP_INTERVAL: Duration = Duration::from_secs(600);
/// A node with a new address looks like another machine until the responder's next attempt.
const FAULT_DELAY: Duration = Duration::from_secs(90);

/// The hosts of sites, each with its addresses in the LAN's name servers. `None` until the sites are known.
type UnicastAddresses = Option<BTreeMap<String, Vec<Ipv4Addr>>>;

pub struct MulticastNames {
    pub own_address: Ipv4Addr,
    pub settings: ClusterNetworks,
    /// Empty if the node uses the servers of its `resolv.conf`.
    pub upstream_dns: Vec<SocketAddr>,
    pub site_hosts: watch::Receiver<Option<BTreeSet<String>>>,
    pub floating_addresses: FloatingAddresses,
    pub roster: MemberRoster,
    pub faults: FaultRegistry,
}

impl MulticastNames {
    /// Runs until the future is dropped. No goodbye is sent then, because sites continue while the agent restarts.
    pub async fn run(self) {
        let reporter = self.faults.add_reporter(FAULT_DELAY).judging(&[ProblemKind::LocalNameTaken]);
        let report = |taken: &TakenHosts| {
            reporter.set(taken.iter().map(|(host, address)| describe_taken_host(host, *address)));
        };
        let plan = watch::Sender::new(MdnsPlan::without_sites(self.own_address));
        let hosts = watch::Sender::new(None);
        tokio::join!(
            self.look_up_hosts(&hosts),
            self.publish_plans(hosts.subscribe(), &plan),
            run_mdns_responder(self.own_address, plan.subscribe(), &report),
        );
    }

    async fn look_up_hosts(&self, results: &watch::Sender<UnicastAddresses>) {
        let mut site_hosts = self.site_hosts.clone();
        while let Ok(hosts) = site_hosts.wait_for(Option::is_some).await.map(|hosts| hosts.clone()) {
            let hosts: Vec<String> = hosts
                .into_iter()
                .flatten()
                .filter(|host| self.is_site_name(host))
                .take(MAX_SITE_HOSTS)
                .collect();
            let has_hosts = !hosts.is_empty();
            let mut servers = self.upstream_dns.clone();
            if has_hosts && servers.is_empty() {
                servers = sys::run_blocking(resolv_conf::nameserver_addresses).await;
            }
            // A public server knows no such name, and need not learn it.
            servers.retain(|server| matches!(server.ip(), IpAddr::V4(address) if address.is_private()));
            let answers =
                join_all(hosts.iter().map(|host| crate::look_up_ipv4_addresses(&servers, host))).await;
            results.send_modify(|results| {
                let mut earlier = results.take().unwrap_or_default();
                let entries = hosts.into_iter().zip(answers).map(|(host, answer)| {
                    let addresses = answer.or_else(|| earlier.remove(&host)).unwrap_or_default();
                    (host, addresses)
                });
                *results = Some(entries.collect());
            });
            tokio::select! {
                change = site_hosts.changed() => if change.is_err() { return },
                () = sleep(LOOKUP_INTERVAL), if has_hosts => {}
            }
        }
    }

    /// Many clients send only names with two labels to multicast DNS.
    fn is_site_name(&self, host: &str) -> bool {
        host.strip_suffix(LOCAL_DOMAIN).is_some_and(|label| !label.contains(['.', '*']))
            && host != CLUSTER_LOCAL_NAME
            && host != self.settings.domain
    }

    async fn publish_plans(
        &self,
        mut hosts: watch::Receiver<UnicastAddresses>,
        plan: &watch::Sender<MdnsPlan>,
    ) {
        let mut members = self.roster.subscribe();
        let mut statuses = self.floating_addresses.statuses.subscribe();
        let mut address_settings = self.floating_addresses.settings.subscribe();
        loop {
            let new_plan = self.build_plan(&hosts.borrow_and_update());
            if *plan.borrow() != new_plan {
                plan.send_replace(new_plan);
            }
            tokio::select! {
                _ = hosts.changed() => {}
                _ = statuses.changed() => {}
                _ = address_settings.changed() => {}
                Ok(()) = members.changed() => {}
            }
        }
    }

    fn build_plan(&self, hosts: &UnicastAddresses) -> MdnsPlan {
        let answer = match self.floating_addresses.reachable_cluster_address() {
            Some(IpAddr::V4(cluster_address)) => cluster_address,
            _ => self.own_address,
        };
        let members = self.roster.get();
        let mut cluster_addresses = BTreeSet::from([self.own_address, answer].map(IpAddr::from));
        cluster_addresses.extend(members.iter().flat_map(|member| &member.addresses));
        // An announcement would take the visitors away from a reverse proxy that the owner has entered in a name server.
        let leads_elsewhere =
            |address: &Ipv4Addr| address.is_private() && !cluster_addresses.contains(&IpAddr::V4(*address));
        let is_node_name = |host: &str| {
            members.iter().any(|member| host.strip_suffix(LOCAL_DOMAIN) == Some(member.name.as_str()))
        };
        let site_hosts = hosts.as_ref().map(|hosts| {
            let free = hosts
                .iter()
                .filter(|(host, addresses)| !is_node_name(host) && !addresses.iter().any(leads_elsewhere));
            free.map(|(host, _)| host.clone()).collect()
        });
        cluster_addresses.extend(self.floating_addresses.statuses.borrow().keys());
        let serves_cluster_name =
            members.iter().all(|member| member.vote || !member.addresses.contains(&answer.into()));
        MdnsPlan {
            answer,
            serves_cluster_name,
            site_hosts,
            cluster_addresses,
            pod_networks: self.settings.cluster_cidrs(),
        }
    }
}

fn describe_taken_host(host: &str, address: IpAddr) -> ObjectFault {
    let remedy = Remedy::new()
        .physical(
            format!("Rename the machine at {address}, or give the site another host"),
            PhysicalTask::CheckNetwork,
        )
        .advise("If that machine is your reverse proxy for the site, mute this problem");
    ObjectFault::new(ProblemKind::LocalNameTaken, "Host", "", host)
        .with_explanation(format!(
            "The machine at {address} has the name {host}, so visitors reach that machine instead of your site."
        ))
        .with_remedy(remedy)
        .with_update_impact(UpdateImpact::Harmless)
}
