//! Tells the multicast DNS responder and cluster DNS which names lead to which address, and reports the names of sites that
//! are not announced.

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
use tokio::time::{Instant, sleep_until};

use super::lookup::is_multicast_name;
use super::responder::{MdnsPlan, NameConflicts};
use super::run_mdns_responder;
use crate::custom_names::{CustomNames, parse_name};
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
    /// Gets the names that the nodes announce, for cluster DNS.
    pub announced_names: watch::Sender<CustomNames>,
}

impl MulticastNames {
    /// Runs until the future is dropped. No goodbye is sent then, because sites continue while the agent restarts.
    pub async fn run(self) {
        let plan = watch::Sender::new(MdnsPlan::without_sites(self.own_address));
        let (hosts, conflicts) = (watch::Sender::new(None), watch::Sender::default());
        tokio::join!(
            self.look_up_hosts(&hosts),
            self.publish_plans(hosts.subscribe(), conflicts.subscribe(), &plan),
            run_mdns_responder(self.own_address, plan.subscribe(), &conflicts),
        );
    }

    async fn look_up_hosts(&self, results: &watch::Sender<UnicastAddresses>) {
        let (mut site_hosts, mut next_round) = (self.site_hosts.clone(), Instant::now());
        while let Ok(hosts) = site_hosts.wait_for(Option::is_some).await.map(|hosts| hosts.clone()) {
            let hosts = Vec::from_iter(hosts.into_iter().flatten().filter(|host| self.is_site_host(host)));
            let earlier = results.borrow().clone().unwrap_or_default();
            let is_round_due = Instant::now() >= next_round;
            if is_round_due {
                next_round = Instant::now() + LOOKUP_INTERVAL;
            }
            let mut servers = self.upstream_dns.clone();
            if !hosts.is_empty() && servers.is_empty() {
                servers = sys::run_blocking(resolv_conf::nameserver_addresses).await;
            }
            // A public server knows no such name, and need not learn it.
            servers.retain(|server| matches!(server.ip(), IpAddr::V4(address) if address.is_private()));
            let look_up = async |(index, host): (usize, &String)| {
                // Between two rounds, only new hosts are looked up. A restore would otherwise exceed the rate limit of Pi-hole.
                let is_due = index < MAX_SITE_HOSTS && (is_round_due || !earlier.contains_key(host));
                let answer = if is_due { crate::look_up_ipv4_addresses(&servers, host).await } else { None };
                (host.clone(), answer.or_else(|| earlier.get(host).cloned()).unwrap_or_default())
            };
            let mut lookups = Vec::new();
            for host in hosts.iter().enumerate() {
                lookups.push(look_up(host));
            }
            results.send_replace(Some(join_all(lookups).await.into_iter().collect()));
            tokio::select! {
                change = site_hosts.changed() => if change.is_err() { return },
                () = sleep_until(next_round), if !hosts.is_empty() => {}
            }
        }
    }

    /// False for the names that the cluster has anyway.
    fn is_site_host(&self, host: &str) -> bool {
        host != CLUSTER_LOCAL_NAME && !format!(".{host}").ends_with(&format!(".{}", self.settings.domain))
    }

    async fn publish_plans(
        &self,
        mut hosts: watch::Receiver<UnicastAddresses>,
        mut conflicts: watch::Receiver<NameConflicts>,
        plan: &watch::Sender<MdnsPlan>,
    ) {
        let kinds = [ProblemKind::LocalNameTaken, ProblemKind::LocalNameNotAnnounced];
        let reporter = self.faults.add_reporter(FAULT_DELAY).judging(&kinds);
        let mut members = self.roster.subscribe();
        let mut statuses = self.floating_addresses.statuses.subscribe();
        let mut address_settings = self.floating_addresses.settings.subscribe();
        loop {
            let new_plan = self.build_plan(&hosts.borrow_and_update());
            let current_conflicts = conflicts.borrow_and_update().clone();
            if current_conflicts.is_complete {
                reporter.set(list_faults(&new_plan, &hosts.borrow(), &current_conflicts));
            }
            let names = self.list_announced_names(&new_plan, &hosts.borrow(), &current_conflicts);
            self.announced_names.send_if_modified(|value| std::mem::replace(value, names) != *value);
            plan.send_if_modified(|value| std::mem::replace(value, new_plan) != *value);
            tokio::select! {
                _ = hosts.changed() => {}
                _ = conflicts.changed() => {}
                _ = statuses.changed() => {}
                _ = address_settings.changed() => {}
                Ok(()) = members.changed() => {}
            }
        }
    }

    /// Includes the names of the nodes, because systemd-resolved ignores queries from its own machine.
    fn list_announced_names(
        &self,
        plan: &MdnsPlan,
        hosts: &UnicastAddresses,
        conflicts: &NameConflicts,
    ) -> CustomNames {
        let mut names = CustomNames::default();
        let sites = plan.site_hosts.iter().flatten().filter(|host| {
            // For pods, an entry in the LAN's name server comes first.
            let addresses = hosts.as_ref().and_then(|hosts| hosts.get(*host));
            addresses.is_none_or(Vec::is_empty) && !conflicts.competitors.contains_key(*host)
        });
        for host in sites.map(String::as_str).chain(plan.serves_cluster_name.then_some(CLUSTER_LOCAL_NAME)) {
            names.add_address(host, plan.answer.into());
        }
        for member in self.roster.get().iter() {
            for address in &member.addresses {
                names.add_address(&format!("{}{LOCAL_DOMAIN}", member.name), *address);
            }
        }
        names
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
            let free = hosts.iter().take(MAX_SITE_HOSTS).filter(|(host, addresses)| {
                can_be_announced(host) && !is_node_name(host) && !addresses.iter().any(leads_elsewhere)
            });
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

fn can_be_announced(host: &str) -> bool {
    parse_name(host).is_some_and(|name| is_multicast_name(&name))
}

fn list_faults(plan: &MdnsPlan, hosts: &UnicastAddresses, conflicts: &NameConflicts) -> Vec<ObjectFault> {
    // A name that another responder leads to the cluster, such as an alias of Avahi, is not taken.
    let taken = conflicts.competitors.iter().filter(|(_, address)| !plan.cluster_addresses.contains(address));
    let mut faults = Vec::from_iter(taken.map(|(host, address)| describe_taken_host(host, *address)));
    for (index, (host, addresses)) in hosts.iter().flatten().enumerate() {
        if index >= MAX_SITE_HOSTS {
            let reason = format!("they announce only the first {MAX_SITE_HOSTS} names in alphabetical order");
            faults.push(describe_unannounced_host(host, &reason));
        } else if addresses.is_empty() && !can_be_announced(host) {
            faults.push(describe_unannounced_host(
                host,
                "most devices ask only for names of the form NAME.local",
            ));
        }
    }
    faults
}

fn describe_unannounced_host(host: &str, reason: &str) -> ObjectFault {
    let remedy = Remedy::new()
        .physical(
            "Give the site another host, or enter the name with the site's address in your router or name server",
            PhysicalTask::ConfigureRouter,
        )
        .advise("If your devices resolve the name in another way, mute this problem");
    ObjectFault::new(ProblemKind::LocalNameNotAnnounced, "Host", "", host)
        .with_explanation(format!("The nodes do not announce the name {host}, because {reason}."))
        .with_remedy(remedy)
        .with_update_impact(UpdateImpact::Harmless)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_that_lead_elsewhere_or_nowhere_are_faults() {
        let (node, printer) = (Ipv4Addr::new(192, 168, 1, 2), Ipv4Addr::new(192, 168, 1, 9));
        let plan = MdnsPlan { cluster_addresses: [node.into()].into(), ..MdnsPlan::without_sites(node) };
        let competitors = [("alias.local", node), ("printer.local", printer)];
        let competitors = competitors.map(|(host, address)| (host.to_owned(), address.into())).into();
        let names = ["*.local", "alias.local", "printer.local", "shopping.local", "wiki.pi.local"];
        let mut hosts = BTreeMap::from(names.map(|host| (host.to_owned(), Vec::new())));
        hosts.insert("entered.pi.local".to_owned(), vec![node]);
        hosts.extend((0..MAX_SITE_HOSTS - 4).map(|number| (format!("z{number:03}.local"), Vec::new())));
        let faults = list_faults(&plan, &Some(hosts), &NameConflicts { competitors, is_complete: true });
        assert_eq!(
            Vec::from_iter(faults.iter().map(|fault| format!("{} {}", fault.name, fault.reason))),
            [
                "printer.local LocalNameTaken",
                "*.local LocalNameNotAnnounced",
                "wiki.pi.local LocalNameNotAnnounced",
                "z194.local LocalNameNotAnnounced",
                "z195.local LocalNameNotAnnounced"
            ]
        );
    }
}
