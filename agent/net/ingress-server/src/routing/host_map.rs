//! Values by host name, with wildcards.

use std::collections::BTreeMap;

/// Maps host names and wildcards such as `*.example.com` to values.
#[derive(Debug)]
pub struct HostMap<T> {
    exact: BTreeMap<String, T>,
    /// The key of `*.example.com` is `example.com`.
    wildcards: BTreeMap<String, T>,
    any: Option<T>,
}

impl<T> Default for HostMap<T> {
    fn default() -> Self {
        Self { exact: BTreeMap::new(), wildcards: BTreeMap::new(), any: None }
    }
}

impl<T> HostMap<T> {
    /// Returns the value for a host name or wildcard. An empty name stands for all hosts.
    pub fn get_or_default(&mut self, host: &str) -> &mut T
    where
        T: Default,
    {
        match (host, host.strip_prefix("*.")) {
            ("" | "*", _) => self.any.get_or_insert_with(T::default),
            (_, Some(domain)) => self.wildcards.entry(domain.to_owned()).or_default(),
            (_, None) => self.exact.entry(host.to_owned()).or_default(),
        }
    }

    /// Returns the values that apply to a host, the most specific first. The number says how many labels of the host
    /// a wildcard stands for; it is 0 for all other values.
    pub fn matches<'a>(&'a self, host: &str) -> impl Iterator<Item = (usize, &'a T)> {
        let exact = self.exact.get(host).map(|value| (0, value));
        let domains = host.match_indices('.').map(|(index, _)| &host[index + 1..]);
        let wildcards =
            domains.enumerate().filter_map(|(index, domain)| Some((index + 1, self.wildcards.get(domain)?)));
        exact.into_iter().chain(wildcards).chain(self.any.iter().map(|value| (0, value)))
    }

    pub fn is_empty(&self) -> bool {
        self.exact.is_empty() && self.wildcards.is_empty() && self.any.is_none()
    }

    pub fn get_exact(&self, host: &str) -> Option<&T> {
        self.exact.get(host)
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.exact.values().chain(self.wildcards.values()).chain(&self.any)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.exact.values_mut().chain(self.wildcards.values_mut()).chain(&mut self.any)
    }
}

/// Whether a wildcard includes a host name or another wildcard.
pub fn is_below(host: &str, wildcard: &str) -> bool {
    let Some(domain) = wildcard.strip_prefix('*') else { return false };
    host.len() > domain.len() && host.ends_with(domain)
}

/// Whether `pattern` is the host, or a wildcard that stands for the first label of the host.
pub fn includes_host(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, rest)| rest == domain),
        None => pattern == host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_hosts_come_first() {
        let mut map = HostMap::<&str>::default();
        for host in ["", "*.com", "*.example.com", "a.example.com"] {
            *map.get_or_default(host) = host;
        }
        let values =
            |host: &str| map.matches(host).map(|(labels, value)| (labels, *value)).collect::<Vec<_>>();
        assert_eq!(
            values("a.example.com"),
            [(0, "a.example.com"), (1, "*.example.com"), (2, "*.com"), (0, "")]
        );
        assert_eq!(values("b.a.example.com"), [(2, "*.example.com"), (3, "*.com"), (0, "")]);
        assert_eq!(values("example.com"), [(1, "*.com"), (0, "")]);
        assert_eq!(values("localhost"), [(0, "")]);
        assert_eq!(values(""), [(0, "")]);
    }
}
