//! Recognizes scrapes of the API's metrics that were sent to a node that does not lead.
//!
//! Prometheus scrapes each endpoint of the Service `kubernetes` and adds the results, but the leader answers all of them.
//! Other readers, such as kubectl or a scraper of the Service's own address, send a single request and need the leader's
//! numbers from any node.

use std::net::IpAddr;

use cluster::members::ClusterMember;
use cluster::pki::LOCAL_DOMAIN;
use http::uri::Authority;
use http::{Request, header};

/// Prometheus, VictoriaMetrics and the collectors that are based on them send this header with each scrape.
const SCRAPER_HEADER: &str = "x-prometheus-scrape-timeout-seconds";

/// Whether a scraper has sent the request to the address or name of a member other than the leader.
pub fn is_forwarded_scrape<B>(request: &Request<B>, members: &[ClusterMember], leader_id: u64) -> bool {
    if !request.headers().contains_key(SCRAPER_HEADER) {
        return false;
    }
    // HTTP/2 has the authority in the URI, and HTTP/1 in a header.
    let host_header = || Authority::try_from(request.headers().get(header::HOST)?.as_bytes()).ok();
    let Some(authority) = request.uri().authority().cloned().or_else(host_header) else { return false };
    let host = authority.host();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let name = host.strip_suffix(LOCAL_DOMAIN).unwrap_or(host);
    let is_addressed = |member: &&ClusterMember| {
        member.name == name || address.is_some_and(|address| member.addresses.contains(&address))
    };
    let mut addressed_members = members.iter().filter(is_addressed).peekable();
    addressed_members.peek().is_some() && addressed_members.all(|member| member.id != leader_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_scrapes_of_other_members_are_forwarded_scrapes() {
        let members =
            [(1, "192.0.2.1"), (2, "192.0.2.2"), (3, "2001:db8::3")].map(|(id, address)| ClusterMember {
                name: format!("node{id}"),
                id,
                addresses: vec![address.parse().unwrap()],
                port: 6443,
                vote: true,
                key: String::new(),
                format: 0,
            });
        for (host, is_other_member) in [
            ("192.0.2.1:6443", false),
            ("node1:6443", false),
            ("192.0.2.2:6443", true),
            ("[2001:db8::3]:6443", true),
            ("node2:6443", true),
            ("node2.local:6443", true),
            ("10.0.0.1", false),
            ("kubernetes.default.svc:443", false),
        ] {
            let http1 = || Request::get("/metrics").header(header::HOST, host);
            for request in [http1(), Request::get(format!("https://{host}/metrics"))] {
                let scrape = request.header(SCRAPER_HEADER, "10").body(()).unwrap();
                assert_eq!(is_forwarded_scrape(&scrape, &members, 1), is_other_member, "{host}");
            }
            assert!(!is_forwarded_scrape(&http1().body(()).unwrap(), &members, 1), "kubectl at {host}");
        }
    }
}
