//! The names that only a home network resolves.

/// No public site can have a name below these domains. Routers, multicast DNS and cluster DNS use them.
const HOME_DOMAINS: [&str; 10] = [
    "fritz.box",
    "home",
    "home.arpa",
    "internal",
    "lan",
    "local",
    "localdomain",
    "localhost",
    "speedport.ip",
    "svc",
];

/// Whether only a home network can resolve a host, such as `shopping.local` or `nas`. `host` is in lower case, and has no
/// port and no final dot.
pub fn is_home_name(host: &str) -> bool {
    let is_below = |domain: &&str| host.strip_suffix(domain).is_some_and(|start| start.ends_with('.'));
    !host.contains(['.', ':']) || HOME_DOMAINS.iter().any(is_below)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_at_home_are_recognized() {
        for host in ["shopping.local", "a.b.lan", "a.home.arpa", "a.internal", "nas.fritz.box", "nas"] {
            assert!(is_home_name(host), "{host}");
        }
        for host in ["blog.example.org", "lan.example.org", "example.milan", "192.0.2.1", "[2001:db8::1]"] {
            assert!(!is_home_name(host), "{host}");
        }
    }
}
