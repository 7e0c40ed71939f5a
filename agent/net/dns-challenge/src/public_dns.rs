//! Looks up names as the CA sees them. The node's resolver is not asked, because home networks override their own domains.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures::future::join_all;
use hickory_proto::{
    op::{DnsResponse, Message, ResponseCode},
    rr::{Name, Record, RecordType},
};
use reqwest::{
    Url,
    header::{ACCEPT, CONTENT_TYPE},
};

use crate::{
    error::{DnsFailureKind, Result},
    records::{format_name, ip_address, is_conclusive, name_and_parents, new_query, target_names},
    transport::{DNS_PORT, exchange, exchange_with_host, fetch, parse_response, with_default_port},
};

/// The resolvers of Cloudflare and Google. A router that redirects port 53 cannot change their answers.
const DEFAULT_RESOLVERS: [&str; 2] = ["https://1.1.1.1/dns-query", "https://8.8.8.8/dns-query"];
pub(crate) const DNS_MESSAGE_TYPE: &str = "application/dns-message";
const HTTPS_TIMEOUT: Duration = Duration::from_secs(8);
/// The number of a zone's NS records that are used. The zone `com` has this many.
const MAX_NAME_SERVERS: usize = 13;
const MAX_ADDRESSES_PER_SERVER: usize = 6;

#[derive(Clone)]
pub(crate) enum Resolver {
    /// `HOST:PORT` for UDP and TCP.
    Plain(String),
    /// DNS over HTTPS (RFC 8484).
    Https(Url),
}

impl Resolver {
    fn parse(text: &str) -> Result<Self> {
        let server = with_default_port(text);
        if server.parse::<SocketAddr>().is_ok() {
            return Ok(Self::Plain(server));
        }
        Url::parse(text).ok().filter(|url| url.scheme() == "https").map(Self::Https).ok_or_else(|| {
            DnsFailureKind::InvalidSettings.error("a resolver is neither an IP address nor an https:// URL")
        })
    }

    /// Leaves out the path of a URL, which can identify an account.
    fn host(&self) -> &str {
        match self {
            Self::Plain(server) => server,
            Self::Https(url) => url.host_str().unwrap_or_default(),
        }
    }
}

#[derive(Clone)]
pub struct PublicDns {
    pub(crate) resolvers: Vec<Resolver>,
    pub(crate) http: reqwest::Client,
    /// The port of authoritative servers. Only tests change it.
    pub(crate) name_server_port: u16,
}

impl PublicDns {
    /// Each resolver is `IP`, `IP:PORT` or the URL of DNS over HTTPS. An empty list means `DEFAULT_RESOLVERS`, except
    /// for a private CA: public resolvers neither know its names, nor should they learn them.
    pub fn new(resolvers: &[String], is_private_ca: bool, http: reqwest::Client) -> Result<Self> {
        let defaults = DEFAULT_RESOLVERS.into_iter().filter(|_| resolvers.is_empty() && !is_private_ca);
        let resolvers = resolvers.iter().map(String::as_str).chain(defaults).map(Resolver::parse);
        Ok(Self { resolvers: resolvers.collect::<Result<_>>()?, http, name_server_port: DNS_PORT })
    }

    /// Returns the name at the end of a chain of CNAME records, or `start` if it is no alias.
    pub(crate) async fn follow_cnames(&self, start: Name) -> Result<Name> {
        const MAX_CHAIN_LEN: usize = 8;
        let mut name = start.clone();
        for _ in 0..=MAX_CHAIN_LEN {
            let servers = self.find_authoritative_servers(&name).await;
            // A resolver returns a corrected record only after its TTL.
            let records = match ask_authoritative_servers(&servers, &name, RecordType::CNAME).await.pop() {
                Some((_, response)) => response.answers,
                None => self.ask_resolvers(&name, RecordType::CNAME).await?.answers,
            };
            match target_names(&records, &name, RecordType::CNAME).pop() {
                Some(target) => name = target,
                None => return Ok(name),
            }
        }
        Err(DnsFailureKind::LookupFailed.error(format!(
            "the CNAME records of {} form a loop, or a chain of more than {MAX_CHAIN_LEN}",
            format_name(&start)
        )))
    }

    /// Returns the servers of the name's zone that this node reaches directly. The list is empty if the router blocks or
    /// redirects port 53.
    pub(crate) async fn find_authoritative_servers(&self, name: &Name) -> Vec<SocketAddr> {
        let Some((mut zone, mut servers)) = self.find_enclosing_zone(name).await else { return Vec::new() };
        // A resolver that overrides `example.com` still knows the servers of `com`, which refer to the real servers.
        loop {
            let responses = ask_servers(&servers, name, RecordType::TXT).await;
            servers = responses.iter().map(|(server, _)| *server).collect();
            let referral = responses.iter().find_map(|(_, response)| {
                let child = referred_zone(response, &zone, name)?;
                Some((target_names(&response.authorities, &child, RecordType::NS), child, response))
            });
            let Some((hosts, child, response)) = referral else { break };
            servers = self.resolve_name_servers(&hosts, &response.additionals).await;
            zone = child;
        }
        // A home's resolver that gets redirected queries also sets the flag AA for its overrides. Unlike a public
        // authoritative server, it offers recursion or lacks the zone's NS records.
        let mut responses = ask_authoritative_servers(&servers, &zone, RecordType::NS).await;
        responses.retain(|(server, response)| {
            (!response.recursion_available || self.resolver_at(server.ip()).is_some())
                && !target_names(&response.answers, &zone, RecordType::NS).is_empty()
        });
        responses.iter().map(|(server, _)| *server).collect()
    }

    /// Returns the closest zone above or at `name` that the resolvers know, with the addresses of its servers.
    async fn find_enclosing_zone(&self, name: &Name) -> Option<(Name, Vec<SocketAddr>)> {
        for zone in name_and_parents(name) {
            let Ok(response) = self.ask_resolvers(&zone, RecordType::NS).await else { continue };
            let hosts = target_names(&response.answers, &zone, RecordType::NS);
            if !hosts.is_empty() {
                return Some((zone, self.resolve_name_servers(&hosts, &response.additionals).await));
            }
        }
        None
    }

    async fn resolve_name_servers(&self, hosts: &[Name], glue: &[Record]) -> Vec<SocketAddr> {
        let mut servers = Vec::new();
        for host in hosts.iter().take(MAX_NAME_SERVERS) {
            let mut addresses: Vec<_> =
                glue.iter().filter(|record| record.name == *host).filter_map(ip_address).collect();
            if addresses.is_empty() {
                for record_type in [RecordType::A, RecordType::AAAA] {
                    if let Ok(response) = self.ask_resolvers(host, record_type).await {
                        addresses.extend(response.answers.iter().filter_map(ip_address));
                    }
                }
            }
            addresses.truncate(MAX_ADDRESSES_PER_SERVER);
            for address in addresses {
                servers.push(self.resolver_at(address).unwrap_or((address, self.name_server_port).into()));
            }
        }
        servers
    }

    /// In a private network, one server can be both the resolver and authoritative, on any port.
    fn resolver_at(&self, address: IpAddr) -> Option<SocketAddr> {
        let mut servers =
            self.resolvers.iter().filter_map(|resolver| resolver.host().parse::<SocketAddr>().ok());
        servers.find(|server| server.ip() == address)
    }

    async fn ask_resolvers(&self, name: &Name, record_type: RecordType) -> Result<Message> {
        let mut query = new_query(name, record_type);
        query.metadata.recursion_desired = true;
        let (mut kind, mut reason) = (DnsFailureKind::ResolverUnreachable, "no resolver is set".to_owned());
        for resolver in &self.resolvers {
            let result = match resolver {
                Resolver::Plain(server) => exchange_with_host(server, &query).await,
                Resolver::Https(url) => self.exchange_over_https(url, &query).await,
            };
            let host = resolver.host();
            reason = match result {
                Ok(response) if is_conclusive(&response) => return Ok(response.into_message()),
                _ if kind == DnsFailureKind::LookupFailed => continue,
                Ok(response) => {
                    if response.response_code == ResponseCode::ServFail {
                        kind = DnsFailureKind::LookupFailed;
                    }
                    format!("the resolver {host} answered \"{}\"", response.response_code)
                }
                Err(error) => format!("the resolver {host} is unreachable ({error})"),
            };
        }
        Err(kind.error(format!("cannot look up {}: {reason}", format_name(name))))
    }

    async fn exchange_over_https(&self, url: &Url, query: &Message) -> io::Result<DnsResponse> {
        let request = self.http.post(url.clone()).timeout(HTTPS_TIMEOUT);
        let request = request.header(CONTENT_TYPE, DNS_MESSAGE_TYPE).header(ACCEPT, DNS_MESSAGE_TYPE);
        let (status, body) = fetch(request.body(query.to_vec().map_err(io::Error::other)?)).await?;
        if !status.is_success() {
            return Err(io::Error::other(format!("HTTP status {}", status.as_u16())));
        }
        parse_response(query, body)
    }
}

/// Returns the zone to which a server of `zone` refers for `name`. It is below `zone`, so referrals cannot form a loop.
fn referred_zone(response: &Message, zone: &Name, name: &Name) -> Option<Name> {
    let child = &response.authorities.iter().find(|record| record.record_type() == RecordType::NS)?.name;
    (!response.authoritative && child != zone && zone.zone_of(child) && child.zone_of(name))
        .then(|| child.clone())
}

/// Asks all servers at once, and returns the conclusive responses.
async fn ask_servers(
    servers: &[SocketAddr],
    name: &Name,
    record_type: RecordType,
) -> Vec<(SocketAddr, Message)> {
    let query = new_query(name, record_type);
    let results = join_all(servers.iter().map(|server| exchange(*server, &query))).await;
    let responses = servers
        .iter()
        .zip(results)
        .filter_map(|(server, result)| Some((*server, result.ok()?.into_message())));
    responses.filter(|(_, response)| is_conclusive(response)).collect()
}

/// Asks all servers at once, and returns the responses that do not come from a cache.
pub(crate) async fn ask_authoritative_servers(
    servers: &[SocketAddr],
    name: &Name,
    record_type: RecordType,
) -> Vec<(SocketAddr, Message)> {
    let mut responses = ask_servers(servers, name, record_type).await;
    responses.retain(|(_, response)| response.authoritative);
    responses
}
