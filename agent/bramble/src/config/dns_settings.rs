//! The table `[dns]` of the configuration file.

use std::collections::BTreeMap;

use dns::CustomNames;
use serde::Deserialize;

/// Names that only this node resolves, and how its programs resolve the names of services.
#[derive(Clone, Debug, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(deny_unknown_fields, default)]
pub struct DnsSettings {
    /// Whether the programs of this node can resolve the names of services.
    pub resolve_on_node: bool,
    /// Addresses by the name of a host.
    pub hosts: BTreeMap<String, Vec<String>>,
    /// Addresses of name servers by the domain for which they are responsible.
    pub stub_domains: BTreeMap<String, Vec<String>>,
}

impl Default for DnsSettings {
    fn default() -> Self {
        Self { resolve_on_node: true, hosts: BTreeMap::new(), stub_domains: BTreeMap::new() }
    }
}

impl DnsSettings {
    /// Returns the valid entries, and a message for each other one.
    pub fn custom_names(&self) -> (CustomNames, Vec<String>) {
        let (mut names, mut problems) = (CustomNames::default(), Vec::new());
        for (name, addresses) in &self.hosts {
            for address in addresses {
                if let Err(error) = names.add_host(name, address) {
                    problems.push(format!("dns.hosts.{name:?} = {addresses:?}: {error}"));
                }
            }
        }
        for (domain, servers) in &self.stub_domains {
            if let Err(error) = names.add_stub_domain(domain, servers.iter().map(String::as_str)) {
                problems.push(format!("dns.stub_domains.{domain:?} = {servers:?}: {error}"));
            }
        }
        (names, problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_entries_are_reported_and_others_apply() {
        let text = "[hosts]\n\"nas.home\" = [\"192.168.1.50\"]\nprinter = [\"192.168.1\", \"192.168.1.60\"]\n\
                    [stub_domains]\n\"corp.example\" = [\"dns.corp.example\"]\n";
        let settings: DnsSettings = toml::from_str(text).unwrap();
        assert!(settings.resolve_on_node);
        let (names, problems) = settings.custom_names();
        let mut expected_names = CustomNames::default();
        expected_names.add_host("nas.home", "192.168.1.50").unwrap();
        expected_names.add_host("printer", "192.168.1.60").unwrap();
        assert_eq!(names, expected_names);
        assert_eq!(
            problems,
            [
                "dns.hosts.\"printer\" = [\"192.168.1\", \"192.168.1.60\"]: \"192.168.1\" is not an IP address",
                "dns.stub_domains.\"corp.example\" = [\"dns.corp.example\"]: \"dns.corp.example\" is not the address of a \
                 name server, such as 192.168.1.1 or 192.168.1.1:53",
            ]
        );
    }
}
