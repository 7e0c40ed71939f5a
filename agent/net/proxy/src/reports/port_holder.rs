//! Finds the program that uses a port, so that the Event about a port conflict can name it.

use crate::frontends::forwarding_table::Protocol;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The state `TCP_LISTEN` of a socket in `/proc/net/tcp`.
const TCP_LISTEN_STATE: &str = "0A";

/// Returns the program that uses an address and port in this network namespace, for example `nginx (process
/// 4711)`. Returns `None` if no program uses them, or if the program has just ended.
pub(crate) fn find_port_holder(protocol: Protocol, address: SocketAddr) -> Option<String> {
    let files = match protocol {
        Protocol::Tcp => ["tcp", "tcp6"],
        Protocol::Udp => ["udp", "udp6"],
    };
    let inode = files.iter().find_map(|file| {
        let sockets = fs::read_to_string(format!("/proc/thread-self/net/{file}")).ok()?;
        sockets.lines().skip(1).find_map(|line| parse_socket_inode(line, protocol, address))
    })?;
    let id = find_process_by_socket(&format!("socket:[{inode}]"))?;
    if id == std::process::id() {
        return Some("the Bramble agent".to_owned());
    }
    let name = fs::read_to_string(format!("/proc/{id}/comm")).ok()?;
    Some(format!("{} (process {id})", name.trim()))
}

/// Returns the inode of the socket that a line of `/proc/net/tcp` or `/proc/net/udp` describes, if the socket
/// uses the address.
fn parse_socket_inode(line: &str, protocol: Protocol, address: SocketAddr) -> Option<u64> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let (ip, port) = fields.get(1)?.split_once(':')?;
    let is_open = protocol == Protocol::Udp || *fields.get(3)? == TCP_LISTEN_STATE;
    let has_port = u16::from_str_radix(port, 16).ok()? == address.port();
    let ip = parse_proc_ip(ip)?;
    let has_address = ip == address.ip() || ip.is_unspecified() || address.ip().is_unspecified();
    if is_open && has_port && has_address { fields.get(9)?.parse().ok() } else { None }
}

/// Each group of eight hexadecimal digits is a 32-bit number in this machine's byte order.
fn parse_proc_ip(text: &str) -> Option<IpAddr> {
    let mut bytes = Vec::new();
    for start in (0..text.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(text.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    match bytes.len() {
        4 => Some(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).into()),
        16 => Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical()),
        _ => None,
    }
}

fn find_process_by_socket(socket: &str) -> Option<u32> {
    let ids =
        fs::read_dir("/proc").ok()?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut ids = ids.collect::<Vec<u32>>().into_iter();
    ids.find(|id| {
        let files = fs::read_dir(format!("/proc/{id}/fd")).into_iter().flatten().flatten();
        files.filter_map(|file| fs::read_link(file.path()).ok()).any(|target| target.as_os_str() == socket)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_holder_is_found() {
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = std::net::UdpSocket::bind("[::]:0").unwrap();
        let holder = Some("the Bramble agent".to_owned());
        assert_eq!(find_port_holder(Protocol::Tcp, tcp.local_addr().unwrap()), holder);
        let any_address = (Ipv4Addr::UNSPECIFIED, udp.local_addr().unwrap().port());
        assert_eq!(find_port_holder(Protocol::Udp, any_address.into()), holder);
        let other_address = (Ipv4Addr::new(127, 0, 0, 2), tcp.local_addr().unwrap().port());
        assert_eq!(find_port_holder(Protocol::Tcp, other_address.into()), None);
    }
}
