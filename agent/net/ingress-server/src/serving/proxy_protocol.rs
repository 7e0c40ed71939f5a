//! Reads the header with which a proxy in front of the nodes names its client (PROXY protocol, versions 1 and 2). Proxies
//! that forward TLS without decrypting it cannot add a header of HTTP.
//!
//! Only the address of the client is needed, which takes too few lines to justify the crate `ppp`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::TcpStream;

/// Version 2 begins with these bytes, unlike HTTP and TLS.
const V2_SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// The signature, the command, the address family, and the length of the rest.
const V2_FIXED_LENGTH: usize = 16;
/// The header of version 1 is a line.
const V1_PREFIX: &[u8] = b"PROXY ";
const MAX_V1_LENGTH: usize = 107;

/// What the first bytes of a connection say about its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderStart {
    /// The bytes may begin a header, but also a request such as `POST`.
    Ambiguous,
    /// They begin a header whose length is not known yet.
    Incomplete,
    Absent,
    TooLong,
    /// They begin a header with this number of bytes.
    Length(usize),
}

/// Reads the header of a connection, if there is one. Returns the address of the client. Health checks have none.
pub(crate) async fn read_proxy_header(stream: &mut TcpStream) -> io::Result<Option<IpAddr>> {
    match peek_header_start(stream).await? {
        HeaderStart::Ambiguous | HeaderStart::Absent => Ok(None),
        HeaderStart::Incomplete | HeaderStart::TooLong => Err(io::ErrorKind::InvalidData.into()),
        HeaderStart::Length(length) => {
            let mut header = vec![0; length];
            stream.read_exact(&mut header).await?;
            Ok(parse_client(&header))
        }
    }
}

/// Waits until the first bytes are conclusive or the peer sends nothing more. The bytes stay in the socket, because
/// they may belong to HTTP or TLS.
async fn peek_header_start(stream: &TcpStream) -> io::Result<HeaderStart> {
    loop {
        let is_closed = stream.ready(Interest::READABLE).await?.is_read_closed();
        let result = stream.try_io(Interest::READABLE, || {
            let mut buffer = [0; MAX_V1_LENGTH];
            let (length, _) = recv(stream, &mut buffer[..], RecvFlags::PEEK)?;
            match classify_header_start(&buffer[..length]) {
                // This error makes `ready` wait for the next segment. `TcpStream::peek` would return at once.
                HeaderStart::Ambiguous | HeaderStart::Incomplete if !is_closed => {
                    Err(io::ErrorKind::WouldBlock.into())
                }
                start => Ok(start),
            }
        });
        if !result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return result;
        }
    }
}

pub fn classify_header_start(start: &[u8]) -> HeaderStart {
    if start.starts_with(V2_SIGNATURE) {
        let Some(&[.., high, low]) = start.first_chunk::<V2_FIXED_LENGTH>() else {
            return HeaderStart::Incomplete;
        };
        HeaderStart::Length(V2_FIXED_LENGTH + usize::from(u16::from_be_bytes([high, low])))
    } else if start.starts_with(V1_PREFIX) {
        match start.iter().take(MAX_V1_LENGTH).position(|byte| *byte == b'\n') {
            Some(index) => HeaderStart::Length(index + 1),
            None if start.len() < MAX_V1_LENGTH => HeaderStart::Incomplete,
            None => HeaderStart::TooLong,
        }
    } else if V2_SIGNATURE.starts_with(start) || V1_PREFIX.starts_with(start) {
        HeaderStart::Ambiguous
    } else {
        HeaderStart::Absent
    }
}

/// Returns the client that a complete header names.
pub fn parse_client(header: &[u8]) -> Option<IpAddr> {
    if let Some([command, family, _, _, addresses @ ..]) = header.strip_prefix(V2_SIGNATURE) {
        let is_health_check = command & 0xf == 0;
        return parse_v2_client(*family, addresses).filter(|_| !is_health_check);
    }
    let client: IpAddr = str::from_utf8(header).ok()?.split(' ').nth(2)?.parse().ok()?;
    // Proxies that listen on IPv6 sockets write IPv4 clients as `::ffff:192.0.2.7`.
    Some(client.to_canonical())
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
    async fn header_can_arrive_in_several_segments() {
        let v2 = [&V2_SIGNATURE[..], &[0x21, 0x11, 0, 12, 192, 0, 2, 7, 10, 0, 0, 1, 1, 2, 0, 80]].concat();
        let client = Some(IpAddr::from([192, 0, 2, 7]));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (header, request, expected) in [
            (&b"PROXY TCP4 192.0.2.7 10.0.0.1 5000 80\r\n"[..], "GET /", client),
            (&v2[..], "GET /", client),
            (&[][..], "PROPFIND /", None),
            (&[][..], "PRO", None),
        ] {
            let mut proxy = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            proxy.set_nodelay(true).unwrap();
            let mut stream = listener.accept().await.unwrap().0;
            let send = async {
                for byte in [header, request.as_bytes()].concat() {
                    proxy.write_all(&[byte]).await.unwrap();
                    // The reader runs between two segments.
                    tokio::task::yield_now().await;
                }
                proxy.shutdown().await.unwrap();
            };
            let (result, ()) = tokio::join!(read_proxy_header(&mut stream), send);
            let mut rest = String::new();
            stream.read_to_string(&mut rest).await.unwrap();
            assert_eq!((result.unwrap(), rest.as_str()), (expected, request));
        }
    }

    #[tokio::test]
    async fn long_lines_are_refused() {
        let line = |length: usize| format!("{:<1$}\r\n", "PROXY UNKNOWN", length - 2);
        assert_eq!(read(line(MAX_V1_LENGTH).as_bytes()).await.0.unwrap(), None);
        read(line(MAX_V1_LENGTH + 1).as_bytes()).await.0.unwrap_err();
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
