//! Checks the name of the node and the networks that it is connected to.

use std::path::Path;

use card_settings::validate_hostname;
use cluster::join::ClusterNetworks;
use ipnet::Ipv4Net;
use serde::Deserialize;

use super::CheckResult;
use crate::host::agent_settings::AgentSettings;

/// Names that new installations of common systems have.
const DEFAULT_HOSTNAMES: [&str; 5] = ["raspberrypi", "raspberry", "debian", "ubuntu", "dietpi"];
pub(super) const NAME_REMEDY: &str =
    "give each node a name of its own, for example `hostnamectl set-hostname node2`";

/// The interface of routes that reject packets. The agent has such a route for services.
const NO_INTERFACE: &str = "*";

pub(super) fn check_name(name: &str, is_member: bool) -> CheckResult {
    const NAME: &str = "name";
    // The agent also accepts several labels.
    if let Err(error) = validate_hostname(&name.replace('.', "-")) {
        return CheckResult::problem(
            NAME,
            format!("{name:?} cannot be the name of a node: {error}"),
            NAME_REMEDY,
        );
    }
    if !is_member && DEFAULT_HOSTNAMES.contains(&name) {
        let found = format!("{name}, like all machines with a new system");
        return CheckResult::warning(NAME, found, NAME_REMEDY);
    }
    CheckResult::ok(NAME, name)
}

/// The IPv4 networks that this machine is connected to, without those of pods.
#[derive(Clone, Debug, Default)]
struct ConnectedNetworks {
    networks: Vec<Ipv4Net>,
    has_default_route: bool,
    /// Whether the kernel supports IPv6.
    has_ipv6: bool,
}

impl ConnectedNetworks {
    fn read() -> procfs::ProcResult<Self> {
        let routes = procfs::net::route()?;
        let has_default_route = routes.iter().any(|route| route.mask.is_unspecified());
        let is_connected = |route: &&procfs::net::RouteEntry| {
            route.gateway.is_unspecified()
                && !route.mask.is_unspecified()
                && !route.iface.starts_with(sys::CLUSTER_INTERFACE_PREFIX)
                && route.iface != NO_INTERFACE
        };
        let networks = routes.iter().filter(is_connected);
        let networks = networks.filter_map(|route| Ipv4Net::with_netmask(route.destination, route.mask).ok());
        // The file is missing if the kernel was started with `ipv6.disable=1`.
        let is_disabled = std::fs::read_to_string("/proc/sys/net/ipv6/conf/all/disable_ipv6");
        let has_ipv6 = is_disabled.is_ok_and(|text| text.trim() == "0");
        Ok(Self { networks: networks.collect(), has_default_route, has_ipv6 })
    }
}

/// Returns the network in which other nodes probably are, or a placeholder for it.
pub(super) fn local_network() -> String {
    let networks = ConnectedNetworks::read().unwrap_or_default().networks;
    networks.first().map_or_else(|| "NETWORK".to_owned(), |network| network.trunc().to_string())
}

pub(super) fn check_networks(settings: &AgentSettings) -> CheckResult {
    let cluster = read_cluster_settings(&settings.data_dir);
    match ConnectedNetworks::read() {
        Ok(connected) => describe_networks(&connected, cluster.as_ref(), settings),
        Err(error) => CheckResult::unknown("network", format!("the routes cannot be read: {error}")),
    }
}

/// Returns the settings of the cluster that this node is in.
fn read_cluster_settings(data_dir: &Path) -> Option<ClusterNetworks> {
    #[derive(Deserialize)]
    struct NodeState {
        settings: ClusterNetworks,
    }
    let text = std::fs::read(data_dir.join(agent_socket::NODE_STATE_FILE)).ok()?;
    Some(serde_json::from_slice::<NodeState>(&text).ok()?.settings)
}

fn describe_networks(
    connected: &ConnectedNetworks,
    cluster: Option<&ClusterNetworks>,
    settings: &AgentSettings,
) -> CheckResult {
    const NAME: &str = "network";
    let new_cluster = match settings.cluster_settings() {
        Ok(new_cluster) => new_cluster,
        Err(error) => {
            let remedy = "correct /etc/bramble/config.toml";
            return CheckResult::problem(NAME, error.to_string(), remedy);
        }
    };
    let ranges = match cluster {
        Some(cluster) => cluster.check_no_overlap(&connected.networks).map(|()| cluster.clone()),
        None => new_cluster.avoid_overlap(&connected.networks),
    };
    let ranges = match ranges {
        Ok(ranges) => ranges,
        Err(overlap) => {
            let remedy = match cluster {
                Some(_) => "run `kube-config change-ranges`, which restarts all pods, or change that network",
                None => "set cluster_cidr and service_cidr in /etc/bramble/config.toml",
            };
            return CheckResult::problem(NAME, overlap.to_string(), remedy);
        }
    };
    if !connected.has_default_route {
        let remedy = "check the cable or the Wi-Fi, and the DHCP server of your router";
        return CheckResult::warning(NAME, "there is no route to the internet", remedy);
    }
    if ranges.ipv6.is_some() && !connected.has_ipv6 {
        let remedy = "remove `ipv6.disable=1` from the kernel's command line, or `disable_ipv6` from /etc/sysctl.d, and \
                      reboot";
        let found =
            "the cluster uses IPv6, but it is disabled in this kernel, so pods get only IPv4 addresses";
        return CheckResult::warning(NAME, found, remedy);
    }
    let names: Vec<String> = connected.networks.iter().map(|network| network.trunc().to_string()).collect();
    let ClusterNetworks { cluster_cidr, service_cidr, .. } = ranges;
    let found = format!(
        "{} do not overlap those of pods ({cluster_cidr}) and services ({service_cidr})",
        names.join(", ")
    );
    CheckResult::ok(NAME, found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::machine::check::CheckStatus;

    #[test]
    fn default_and_invalid_names_are_found() {
        assert_eq!(check_name("node1", false).status, CheckStatus::Ok);
        assert_eq!(check_name("192.168.1.102", false).status, CheckStatus::Ok);
        assert_eq!(check_name("raspberrypi", false).status, CheckStatus::Warning);
        assert_eq!(check_name("raspberrypi", true).status, CheckStatus::Ok, "the cluster has accepted it");
        assert_eq!(check_name("my_pi", false).status, CheckStatus::Problem);
        assert_eq!(check_name("localhost", false).status, CheckStatus::Problem);
    }

    #[test]
    fn overlapping_networks_are_found() {
        let connected = |networks: &[&str]| ConnectedNetworks {
            networks: networks.iter().map(|network| network.parse().unwrap()).collect(),
            has_default_route: true,
            has_ipv6: true,
        };
        let defaults = AgentSettings::default();
        let home = connected(&["192.168.1.0/24"]);
        assert_eq!(describe_networks(&home, None, &defaults).status, CheckStatus::Ok);
        // A new cluster uses other ranges, but an existing one keeps its own.
        let office = connected(&["10.1.3.0/24"]);
        let check = describe_networks(&office, None, &defaults);
        assert!(check.status == CheckStatus::Ok && check.message.contains("10.97.0.0/16"), "{check}");
        let cluster = ClusterNetworks::default();
        assert_eq!(describe_networks(&office, Some(&cluster), &defaults).status, CheckStatus::Problem);
        assert_eq!(describe_networks(&home, Some(&cluster), &defaults).status, CheckStatus::Ok);
        let offline = ConnectedNetworks { has_default_route: false, ..home.clone() };
        assert_eq!(describe_networks(&offline, None, &defaults).status, CheckStatus::Warning);
        let dual_stack = AgentSettings {
            cluster_cidr: "10.1.0.0/16,fd01::/56".parse().unwrap(),
            service_cidr: "10.0.0.0/24,fd02::/112".parse().unwrap(),
            ..AgentSettings::default()
        };
        assert_eq!(describe_networks(&home, None, &dual_stack).status, CheckStatus::Ok);
        let without_ipv6 = ConnectedNetworks { has_ipv6: false, ..home };
        assert_eq!(describe_networks(&without_ipv6, None, &dual_stack).status, CheckStatus::Warning);
        assert_eq!(describe_networks(&without_ipv6, None, &defaults).status, CheckStatus::Ok);
    }
}
