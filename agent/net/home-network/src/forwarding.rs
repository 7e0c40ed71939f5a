//! Reads the headers with which proxies name their clients.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName};

pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// Proxies and tunnels add these headers, and those that begin with `x-forwarded-`. Browsers send none of them.
const OTHER_FORWARDING_HEADERS: [&str; 6] =
    ["cf-connecting-ip", "forwarded", "true-client-ip", "via", "x-client-ip", "x-real-ip"];

pub fn is_forwarding_header(name: &HeaderName) -> bool {
    name.as_str().starts_with("x-forwarded-") || OTHER_FORWARDING_HEADERS.contains(&name.as_str())
}

/// Returns the address of the client. Trusted proxies say for whom they forward.
pub fn client_address(
    peer: IpAddr,
    headers: &HeaderMap,
    is_trusted_proxy: impl Fn(IpAddr) -> bool,
) -> IpAddr {
    let peer = peer.to_canonical();
    if is_trusted_proxy(peer) { follow_proxies(peer, headers, is_trusted_proxy).0 } else { peer }
}

/// Returns the last address that trusted proxies confirm, and true if no header shows that it belongs to a further proxy.
pub(crate) fn follow_proxies(
    peer: IpAddr,
    headers: &HeaderMap,
    is_trusted_proxy: impl Fn(IpAddr) -> bool,
) -> (IpAddr, bool) {
    let mut client = peer.to_canonical();
    if !headers.contains_key(FORWARDED_FOR) {
        return (client, !headers.keys().any(is_forwarding_header));
    }
    // Each proxy appends the address that it saw, so the last ones are the most reliable.
    let values = headers.get_all(FORWARDED_FOR).into_iter().rev();
    for entry in values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b',')) {
        let address = str::from_utf8(entry).ok().and_then(|text| text.trim().parse::<IpAddr>().ok());
        match address.filter(|_| is_trusted_proxy(client)) {
            Some(address) => client = address.to_canonical(),
            None => return (client, false),
        }
    }
    (client, true)
}
