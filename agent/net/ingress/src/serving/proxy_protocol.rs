//! Reads the header with which a proxy in front of the nodes names its client (PROXY protocol, versions 1 and 2). Proxies
//! that forward TLS without decrypting it cannot add a header of HTTP.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

/// Version 2 begins with these bytes, unlike HTTP and TLS.
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The header of version 1 is a line.
const V1_PREFIX: &[u8] = b"PROXY ";
const MAX_V1_LENGTH: usize = 107;

/// Reads the header of a connection, if there is one. Returns the address of the client. Health checks have none.
pub(crate) async fn read_proxy_header(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    let mut buffer = [0; MAX_V1_LENGTH];
    // A proxy has to send the header in one piece.
    let length = stream.peek(&mut buffer).await?;
    let start = &buffer[..length];
    if start.starts_with(V2_SIGNATURE) {
        let mut header = [0; 16];
        stream.read_exact(&mut header).await?;
        let [.., command, family, high, low] = header;
        let mut addresses = vec![0; u16::from_be_bytes([high, low]).into()];
        stream.read_exact(&mut addresses).await?;
        let is_health_check = command & 0xf == 0;
        return Ok(parse_v2_client(family, &addresses).filter(|_| !is_health_check));
    }
    if !start.starts_with(V1_PREFIX) {
        return Ok(None);
    }
    let line = start.split_inclusive(|byte| *byte == b'\n').next().filter(|line| line.ends_with(b"\n"));
    let line = line.ok_or(io::ErrorKind::InvalidData)?;
    stream.read_exact(&mut vec![0; line.len()]).await?;
    let client = str::from_utf8(line).ok().and_then(|line| line.split(' ').nth(2)?.parse::<IpAddr>().ok());
    // Proxies that listen on IPv6 sockets write IPv4 clients as `::ffff:192.0.2.7`.
    Ok(client.map(|address| address.to_canonical()))
}

/// The client's address comes first. `family` also contains the protocol.
fn parse_v2_client(family: u8, addresses: &[u8]) -> Option<IpAddr> {
    match family >> 4 {
        1 => addresses.first_chunk::<4>().map(|bytes| Ipv4Addr::from(*bytes).into()),
        2 => addresses.first_chunk::<16>().map(|bytes| Ipv6Addr::from(*bytes).to_canonical()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    /// Returns the client that a connection names, and the bytes after the header.
    async fn read(bytes: &[u8]) -> (io::Result<Option<IpAddr>>, Vec<u8>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut proxy = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        proxy.write_all(bytes).await.unwrap();
        drop(proxy);
        let mut stream = listener.accept().await.unwrap().0;
        let result = read_proxy_header(&mut stream).await;
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await.unwrap();
        (result, rest)
    }

    #[tokio::test]
    async fn clients_of_proxies_are_recognized() {
        let v2 = |family: u8, addresses: &[u8]| {
            let length = u16::try_from(addresses.len()).unwrap().to_be_bytes();
            [&V2_SIGNATURE[..], &[0x21, family], &length, addresses, b"GET /"].concat()
        };
        let ipv6 = [&Ipv6Addr::LOCALHOST.octets()[..], &[7; 20]].concat();
        for (bytes, expected) in [
            (b"PROXY TCP4 192.0.2.7 10.0.0.1 5000 80\r\nGET /".to_vec(), Some("192.0.2.7")),
            (b"PROXY TCP6 2001:db8::1 ::1 5000 80\r\nGET /".to_vec(), Some("2001:db8::1")),
            (b"PROXY TCP6 ::ffff:192.0.2.7 ::1 5000 80\r\nGET /".to_vec(), Some("192.0.2.7")),
            (b"PROXY UNKNOWN\r\nGET /".to_vec(), None),
            (v2(0x11, &[192, 0, 2, 7, 10, 0, 0, 1, 1, 2, 0, 80, 4, 0, 1, 9]), Some("192.0.2.7")),
            (v2(0x21, &ipv6), Some("::1")),
            (v2(0, &[]), None),
            (b"GET /".to_vec(), None),
        ] {
            let (client, rest) = read(&bytes).await;
            assert_eq!(client.unwrap(), expected.map(|address| address.parse().unwrap()));
            assert_eq!(rest, b"GET /");
        }
        read(b"PROXY TCP4 192.0.2.7").await.0.unwrap_err();
    }
}
