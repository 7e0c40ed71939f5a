//! The addresses of sites. A link is built only from a fixed scheme, a validated host and a port number.

use std::fmt;
use std::net::IpAddr;

use resources::validation::names::validate_dns_subdomain;

/// An IP address or a DNS name, as it is written in a URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SiteHost(String);

impl SiteHost {
    /// Returns `None` for all other text, also for a name with a wildcard.
    pub fn parse(text: &str) -> Option<Self> {
        match text.parse() {
            Ok(IpAddr::V4(address)) => Some(Self(address.to_string())),
            Ok(IpAddr::V6(address)) => Some(Self(format!("[{address}]"))),
            Err(_) => validate_dns_subdomain(text).is_empty().then(|| Self(text.to_owned())),
        }
    }

    /// Chooses one of the addresses of an object. IPv6 comes last, because some networks do not route it.
    pub fn choose<'a>(addresses: impl IntoIterator<Item = &'a str>) -> Option<Self> {
        addresses.into_iter().filter_map(Self::parse).min_by_key(|host| host.0.starts_with('['))
    }

    pub fn matches(&self, pattern: &str) -> bool {
        matches_host_pattern(&self.0, pattern)
    }
}

/// Whether the host is this name, or is below a name with a wildcard such as `*.example.org`.
pub fn matches_host_pattern(host: &str, pattern: &str) -> bool {
    let suffix = pattern.strip_prefix('*').filter(|suffix| suffix.starts_with('.'));
    suffix.map_or(host == pattern, |suffix| host.ends_with(suffix))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SiteScheme {
    Https,
    Http,
}

impl SiteScheme {
    pub fn default_port(self) -> u16 {
        match self {
            Self::Https => 443,
            Self::Http => 80,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SiteAddress {
    pub host: SiteHost,
    /// `None` if the port is not known to serve HTTP.
    pub scheme: Option<SiteScheme>,
    pub port: u16,
}

impl SiteAddress {
    pub fn url(&self) -> Option<String> {
        Some(match self.scheme? {
            SiteScheme::Https => format!("https://{self}/"),
            SiteScheme::Http => format!("http://{self}/"),
        })
    }
}

/// Formats the host, and the port unless it is the default of the scheme.
impl fmt::Display for SiteAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.scheme.map(SiteScheme::default_port) == Some(self.port) {
            f.write_str(&self.host.0)
        } else {
            write!(f, "{}:{}", self.host.0, self.port)
        }
    }
}

pub fn valid_port(number: impl TryInto<u16>) -> Option<u16> {
    number.try_into().ok().filter(|port| *port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_dns_names_are_hosts() {
        for text in [
            "",
            "*.a.test",
            "a.test/x",
            "a.test:1",
            "u@a.test",
            "a.test\n",
            "a\"b",
            "javascript:f()",
            "fe80::1%a",
        ] {
            assert_eq!(SiteHost::parse(text), None, "{text:?}");
        }
        assert_eq!(SiteHost::choose(["a b", "fd00::1", "10.0.0.2", "10.0.0.1"]), SiteHost::parse("10.0.0.2"));
    }

    #[test]
    fn url_has_a_port_unless_it_is_the_default() {
        let url =
            |host, scheme, port| SiteAddress { host: SiteHost::parse(host).unwrap(), scheme, port }.url();
        assert_eq!(url("a.test", Some(SiteScheme::Https), 443).unwrap(), "https://a.test/");
        assert_eq!(url("fd00::1", Some(SiteScheme::Http), 443).unwrap(), "http://[fd00::1]:443/");
        assert_eq!(url("a.test", None, 80), None);
    }
}
