//! The node's DNS servers. Pods with `dnsPolicy: Default` use them, and cluster DNS forwards external names
//! to them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::node::fallback_server::find_fallback_server;

pub const NODE_DNS_IP: Ipv4Addr = *network::NODE_DNS_ADDRESS.ip();
const NODE_DNS_COMMENT: &str =
    "# Bramble resolves the names of services, and asks the servers below about others.";

/// systemd-resolved writes the real servers to this file. `/etc/resolv.conf` may only name its local stub.
pub const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// The node's resolver configuration in the format of resolv.conf(5). If possible, it has servers that pods
/// can reach.
pub fn read_resolv_conf() -> String {
    let text = read_without_agent();
    let servers: Vec<IpAddr> = parse_nameservers(&text).collect();
    // A pod keeps its file. If a pod with the node's network starts before DHCP has answered, the agent gives it the
    // answers of the later servers.
    let further_server =
        if servers.is_empty() { Some(NODE_DNS_IP.into()) } else { find_fallback_server(&servers) };
    match further_server {
        Some(server) => format!("{text}\nnameserver {server}\n"),
        None => text,
    }
}

pub fn nameserver_addresses() -> Vec<SocketAddr> {
    // A program that writes the file can format the agent's own line in another way.
    let mut servers: Vec<IpAddr> =
        parse_nameservers(&read_without_agent()).filter(|ip| *ip != NODE_DNS_IP).collect();
    servers.extend(find_fallback_server(&servers));
    servers.into_iter().map(|ip| SocketAddr::new(ip, 53)).collect()
}

pub fn search_domains() -> Vec<String> {
    parse_search_domains(&read_without_agent())
}

/// The last line with one of the two keywords counts, as in glibc.
fn parse_search_domains(text: &str) -> Vec<String> {
    let domains = text
        .lines()
        .map(str::split_whitespace)
        .rev()
        .find_map(|mut words| matches!(words.next(), Some("search" | "domain")).then_some(words));
    domains.into_iter().flatten().map(str::to_owned).collect()
}

fn read_without_agent() -> String {
    let read = |path| remove_node_dns(&std::fs::read_to_string(path).unwrap_or_default());
    select_resolv_conf(["/etc/resolv.conf", SYSTEMD_RESOLV_CONF].map(read))
}

/// Selects the file with servers that pods can reach. A loopback address does not work, because each pod has
/// its own loopback interface.
fn select_resolv_conf([etc_resolv_conf, systemd_resolv_conf]: [String; 2]) -> String {
    let has_reachable_server = |text: &str| parse_nameservers(text).any(|ip| !ip.is_loopback());
    if !has_reachable_server(&etc_resolv_conf) && has_reachable_server(&systemd_resolv_conf) {
        systemd_resolv_conf
    } else {
        etc_resolv_conf
    }
}

pub fn parse_nameservers(text: &str) -> impl Iterator<Item = IpAddr> {
    text.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        (words.next() == Some("nameserver")).then(|| words.next()?.parse().ok())?
    })
}

/// Adds the agent as the first name server. The lines before the first server stay in front, because some programs
/// recognize their own file by its first line.
pub fn add_node_dns(text: &str) -> String {
    let text = remove_node_dns(text);
    let is_nameserver = |line: &str| line.trim_start().starts_with("nameserver");
    let offset = text.split_inclusive('\n').take_while(|line| !is_nameserver(line)).map(str::len).sum();
    let (before, after) = text.split_at(offset);
    format!("{before}{NODE_DNS_COMMENT}\nnameserver {NODE_DNS_IP}\n{after}")
}

/// Undoes [`add_node_dns`].
pub fn remove_node_dns(text: &str) -> String {
    let own_server = format!("nameserver {NODE_DNS_IP}");
    let is_own_line = |line: &str| line.trim_end() == NODE_DNS_COMMENT || line.trim_end() == own_server;
    text.split_inclusive('\n').filter(|line| !is_own_line(line)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STUB_RESOLV_CONF: &str = "# stub\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch lan\n";
    const NETWORK_RESOLV_CONF: &str = "nameserver 192.168.1.1\nnameserver fe80::1%eth0\nsearch lan\n";

    #[test]
    fn pods_do_not_get_loopback_nameservers() {
        let select = |main: &str, resolved: &str| select_resolv_conf([main.to_owned(), resolved.to_owned()]);
        assert_eq!(select(STUB_RESOLV_CONF, NETWORK_RESOLV_CONF), NETWORK_RESOLV_CONF);
        assert_eq!(select(STUB_RESOLV_CONF, ""), STUB_RESOLV_CONF, "there is no other file");
        assert_eq!(
            select(STUB_RESOLV_CONF, "search lan\n"),
            STUB_RESOLV_CONF,
            "the other file has no servers yet"
        );
        assert_eq!(select("nameserver 9.9.9.9\n", NETWORK_RESOLV_CONF), "nameserver 9.9.9.9\n");
        assert_eq!(select("", NETWORK_RESOLV_CONF), NETWORK_RESOLV_CONF);
    }

    #[test]
    fn agent_is_added_as_first_nameserver_and_removed() {
        let text =
            "# Generated by NetworkManager\nsearch lan\nnameserver 192.168.1.1\nnameserver fe80::1%eth0\n";
        let with_agent = add_node_dns(text);
        assert!(with_agent.starts_with("# Generated by NetworkManager\n"), "{with_agent}");
        let servers: Vec<String> = parse_nameservers(&with_agent).map(|ip| ip.to_string()).collect();
        assert_eq!(servers, ["127.0.0.98", "192.168.1.1"]);
        assert_eq!(add_node_dns(&with_agent), with_agent);
        assert_eq!(remove_node_dns(&with_agent), text);
    }

    #[test]
    fn nameservers_are_parsed_like_in_glibc() {
        let text = "#nameserver 1.1.1.1\n nameserver\t10.0.0.1 # mine\nnameservers 2.2.2.2\nnameserver\nnameserver ::1\n";
        let expected: [IpAddr; 2] = ["10.0.0.1".parse().unwrap(), "::1".parse().unwrap()];
        assert_eq!(parse_nameservers(text).collect::<Vec<_>>(), expected);
        assert_eq!(
            parse_search_domains("domain old\nsearch\tlan fritz.box.\n#search other\n"),
            ["lan", "fritz.box."]
        );
    }
}
