//! The header by which a proxy tells a server who its client is (PROXY protocol, version 2).
//!
//! Writing it takes too few lines to justify the crate `ppp`.

use std::net::{IpAddr, SocketAddr};

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Version 2, command `PROXY`.
const VERSION_AND_COMMAND: u8 = 0x21;
const TCP_OVER_IPV4: u8 = 0x11;
const TCP_OVER_IPV6: u8 = 0x21;

/// Returns the header of a TCP connection from `client` to `destination`, the address to which the client connected.
pub(crate) fn encode_proxy_header(client: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let (family, addresses) = match (client.ip().to_canonical(), destination.ip().to_canonical()) {
        (IpAddr::V4(client), IpAddr::V4(destination)) => {
            (TCP_OVER_IPV4, [client.octets(), destination.octets()].concat())
        }
        (client, destination) => {
            let octets = |ip: IpAddr| match ip {
                IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
                IpAddr::V6(ip) => ip.octets(),
            };
            (TCP_OVER_IPV6, [octets(client), octets(destination)].concat())
        }
    };
    let length = (addresses.len() + 4) as u16;
    let mut header = SIGNATURE.to_vec();
    header.extend([VERSION_AND_COMMAND, family]);
    header.extend(length.to_be_bytes());
    header.extend(addresses);
    header.extend(client.port().to_be_bytes());
    header.extend(destination.port().to_be_bytes());
    header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_contains_both_addresses() {
        let encode = |client: &str, destination: &str| {
            encode_proxy_header(client.parse().unwrap(), destination.parse().unwrap())
        };
        let header = encode("192.168.1.50:4660", "10.0.0.5:80");
        assert_eq!(header[..12], [0x0d, 0x0a, 0x0d, 0x0a, 0, 0x0d, 0x0a, 0x51, 0x55, 0x49, 0x54, 0x0a]);
        assert_eq!(header[12..16], [0x21, 0x11, 0, 12]);
        assert_eq!(header[16..], [192, 168, 1, 50, 10, 0, 0, 5, 0x12, 0x34, 0, 80]);
        assert_eq!(encode("[::ffff:192.168.1.50]:4660", "[::ffff:10.0.0.5]:80"), header);
        let header = encode("[fd00::1]:1", "[fd00::2]:2");
        assert_eq!((header.len(), &header[12..16]), (52, &[0x21, 0x21, 0, 36][..]));
        assert_eq!(header[48..], [0, 1, 0, 2]);
    }
}
