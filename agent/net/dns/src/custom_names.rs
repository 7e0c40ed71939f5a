//! Names and domains that users or the agent add to those of the cluster.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use hickory_proto::rr::Name;

const DNS_PORT: u16 = 53;

/// The mistake in an entry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CustomNameError {
    #[error("{0:?} is not a DNS name")]
    InvalidName(String),
    #[error("{0:?} is not an IP address")]
    InvalidAddress(String),
    #[error("{0:?} is not the address of a name server, such as 192.168.1.1 or 192.168.1.1:53")]
    InvalidServer(String),
}

/// Hosts with their addresses, and domains with their own name servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CustomNames {
    /// The name `*.home.` stands for all names below `home.` without an entry of their own.
    hosts: BTreeMap<Name, Vec<IpAddr>>,
    stub_domains: BTreeMap<Name, Arc<[SocketAddr]>>,
}

impl CustomNames {
    /// Adds an address of a host.
    pub fn add_host(&mut self, name: &str, address: &str) -> Result<(), CustomNameError> {
        let host = parse_name(name).filter(|host| !host.is_root() && name != "*");
        let host = host.ok_or_else(|| CustomNameError::InvalidName(name.to_owned()))?;
        let address = address.parse().map_err(|_| CustomNameError::InvalidAddress(address.to_owned()))?;
        self.insert_host(host, address);
        Ok(())
    }

    /// Adds an address of a name that the API has validated.
    pub fn add_address(&mut self, name: &str, address: IpAddr) {
        if let Some(host) = parse_name(name) {
            self.insert_host(host, address);
        }
    }

    fn insert_host(&mut self, host: Name, address: IpAddr) {
        let addresses = self.hosts.entry(host).or_default();
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }

    /// Makes these servers answer all questions about a domain. The root domain stands for all names outside the
    /// cluster.
    pub fn add_stub_domain<'a>(
        &mut self,
        domain: &str,
        servers: impl IntoIterator<Item = &'a str>,
    ) -> Result<(), CustomNameError> {
        let domain = parse_name(domain).ok_or_else(|| CustomNameError::InvalidName(domain.to_owned()))?;
        let servers = servers.into_iter().map(parse_server).collect::<Result<Arc<[_]>, _>>()?;
        if !servers.is_empty() {
            self.stub_domains.insert(domain, servers);
        }
        Ok(())
    }

    pub(crate) fn find(&self, name: &Name) -> Option<&[IpAddr]> {
        self.hosts.get(name).map(Vec::as_slice)
    }

    /// Finds the entry with a wildcard that matches most labels of a name.
    pub(crate) fn find_wildcard(&self, name: &Name) -> Option<&[IpAddr]> {
        let parents = std::iter::successors(Some(name.base_name()), |name| Some(name.base_name()));
        let mut wildcards = parents
            .take_while(|parent| !parent.is_root())
            .filter_map(|parent| self.hosts.get(&parent.prepend_label("*").ok()?));
        wildcards.next().map(Vec::as_slice)
    }

    pub(crate) fn names_of_address(&self, address: IpAddr) -> impl Iterator<Item = &Name> {
        let hosts = self.hosts.iter().filter(move |(_, addresses)| addresses.contains(&address));
        hosts.map(|(name, _)| name).filter(|name| !name.is_wildcard())
    }

    /// Returns the smallest domain with its own servers that contains a name.
    pub(crate) fn find_stub_domain(&self, name: &Name) -> Option<(&Name, &Arc<[SocketAddr]>)> {
        let matching_domains = self.stub_domains.iter().filter(|(domain, _)| domain.zone_of(name));
        matching_domains.max_by_key(|(domain, _)| domain.num_labels())
    }
}

/// Parses a name as fully qualified, and converts it to lower case.
pub(crate) fn parse_name(text: &str) -> Option<Name> {
    let mut name =
        Name::from_ascii(text).ok().filter(|_| !text.is_empty() && !text.contains('/'))?.to_lowercase();
    name.set_fqdn(true);
    Some(name)
}

fn parse_server(text: &str) -> Result<SocketAddr, CustomNameError> {
    let address = text.strip_prefix("dns://").unwrap_or(text);
    let with_default_port = || address.parse().map(|ip: IpAddr| SocketAddr::new(ip, DNS_PORT));
    address
        .parse()
        .or_else(|_| with_default_port())
        .map_err(|_| CustomNameError::InvalidServer(text.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::from_ascii(text).unwrap()
    }

    #[test]
    fn exact_names_take_precedence_over_wildcards() {
        let mut names = CustomNames::default();
        names.add_host("*.apps.home", "192.168.1.2").unwrap();
        names.add_host("NAS.apps.home.", "192.168.1.3").unwrap();
        names.add_host("nas.apps.home", "fd00::3").unwrap();
        let find = |text: &str| names.find(&name(text)).or_else(|| names.find_wildcard(&name(text)));
        let nas_addresses = ["192.168.1.3".parse().unwrap(), "fd00::3".parse().unwrap()];
        assert_eq!(find("nas.apps.home."), Some(&nas_addresses[..]));
        let wildcard_address = ["192.168.1.2".parse().unwrap()];
        for text in ["Blog.Apps.home.", "a.b.apps.home."] {
            assert_eq!(find(text), Some(&wildcard_address[..]), "{text}");
        }
        assert_eq!((find("apps.home."), find("home."), find(".")), (None, None, None));
        let names_of = |address: &str| names.names_of_address(address.parse().unwrap()).collect::<Vec<_>>();
        assert_eq!(names_of("fd00::3"), [&name("nas.apps.home.")]);
        assert!(names_of("192.168.1.2").is_empty(), "a wildcard is not the name of an address");
    }

    #[test]
    fn smallest_stub_domain_is_selected() {
        let mut names = CustomNames::default();
        names.add_stub_domain(".", ["9.9.9.9"]).unwrap();
        names.add_stub_domain("corp.example", ["10.9.0.1", "dns://[fd00::1]:5353"]).unwrap();
        let servers = |text: &str| names.find_stub_domain(&name(text)).unwrap().1.to_vec();
        let corp_servers: [SocketAddr; 2] =
            ["10.9.0.1:53".parse().unwrap(), "[fd00::1]:5353".parse().unwrap()];
        assert_eq!(servers("a.CORP.example."), corp_servers);
        assert_eq!(servers("corp.example."), corp_servers);
        assert_eq!(servers("xcorp.example."), ["9.9.9.9:53".parse().unwrap()]);
    }

    #[test]
    fn invalid_entries_are_rejected() {
        let mut names = CustomNames::default();
        let invalid_name = |text: &str| Err(CustomNameError::InvalidName(text.to_owned()));
        assert_eq!(names.add_host("a..b", "10.0.0.1"), invalid_name("a..b"));
        assert_eq!(names.add_host("*", "10.0.0.1"), invalid_name("*"));
        let error = names.add_host("nas", "192.168.1").unwrap_err();
        assert_eq!(error.to_string(), "\"192.168.1\" is not an IP address");
        let error = names.add_stub_domain("corp", ["10.0.0.1", "tls://1.1.1.1"]).unwrap_err();
        assert_eq!(error, CustomNameError::InvalidServer("tls://1.1.1.1".to_owned()));
        assert_eq!(names, CustomNames::default());
    }
}
