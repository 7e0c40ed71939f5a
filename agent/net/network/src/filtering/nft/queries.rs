//! Reads chains, counters and tracked connections from the kernel.

use super::{
    NFNL_SUBSYS_NFTABLES, NFT_MSG_GETCHAIN, NFTA_RULE_USERDATA, NLA_F_NESTED, NLMSG_ERROR, NLMSG_HDRLEN,
    NetlinkAttributes, NftBatch, NftFamily, NftTable, OWN_RULE_TAG, align_to_four_bytes, open_socket,
    read_u32,
};
use std::io;
use std::net::SocketAddrV4;

// From linux/netlink.h, and the headers in linux/netfilter.
const NLM_F_DUMP: u16 = 0x300;
const NLMSG_DONE: u16 = 3;
const NFT_MSG_GETRULE: u16 = 7;
const NFPROTO_UNSPEC: u8 = 0;
const NFPROTO_INET: u8 = 1;
const NFNL_SUBSYS_CTNETLINK: u16 = 1;
const IPCTNL_MSG_CT_GET: u16 = 1;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_STATUS_MASK: u16 = 26;
const IPS_DST_NAT: u32 = 1 << 5;
/// The TCP states of conntrack from `ESTABLISHED` to `CLOSE_WAIT`, in which at least one side can still send.
const OPEN_TCP_STATES: std::ops::RangeInclusive<u8> = 3..=5;
/// The length of the family, the version and the resource after the netlink header.
const NFGENMSG_LEN: usize = 4;
/// The kernel sends at most 32 KiB in one datagram of a dump.
const DATAGRAM_CAPACITY: usize = 64 << 10;

/// A chain that the kernel calls for IPv4 packets.
#[derive(Debug)]
pub(crate) struct BaseChain {
    pub(crate) table: String,
    /// One of the constants of [`NftHook`](super::NftHook).
    pub(crate) hook: u32,
}

/// An open TCP connection whose destination the kernel replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnatConnection {
    /// The address to which the client has connected.
    pub destination: SocketAddrV4,
    pub endpoint: SocketAddrV4,
}

/// Lists the base chains of all programs.
pub(crate) async fn list_ipv4_base_chains() -> io::Result<Vec<BaseChain>> {
    let request = dump_request(NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETCHAIN, NFPROTO_UNSPEC, |_| {});
    let parse_chain = |family, attributes: &[u8]| {
        let table = std::ffi::CStr::from_bytes_until_nul(find_attribute(attributes, &[1])?).ok()?;
        let hook = u32::from_be_bytes(read_attribute(attributes, &[4, 1])?);
        let has_ipv4 = [NFPROTO_INET, NftFamily::Ipv4.protocol_number()].contains(&family);
        has_ipv4.then(|| BaseChain { table: table.to_string_lossy().into_owned(), hook })
    };
    read_netlink_dump(request, parse_chain).await
}

/// Returns the number of packets of each rule that has a counter, in the order of the chain.
pub(crate) async fn read_rule_counters(table: NftTable, chain: &str) -> io::Result<Vec<u64>> {
    let parse_counter = |_, attributes: &[u8]| {
        let mut expressions = split_attributes(find_attribute(attributes, &[4])?);
        let (_, counter) =
            expressions.find(|(_, expression)| find_attribute(expression, &[1]) == Some(b"counter\0"))?;
        read_attribute(counter, &[2, 2]).map(u64::from_be_bytes)
    };
    read_netlink_dump(rules_request(table, chain), parse_counter).await
}

/// Whether a chain has rules, and an agent has added all of them. That is false after another program has removed or
/// flushed the table, or has loaded a saved copy of it.
pub async fn is_chain_intact(table: NftTable, chain: &str) -> io::Result<bool> {
    let has_tag =
        |_, attributes: &[u8]| Some(read_attribute(attributes, &[NFTA_RULE_USERDATA]) == Some(OWN_RULE_TAG));
    let tags = read_netlink_dump(rules_request(table, chain), has_tag).await?;
    Ok(!tags.is_empty() && !tags.contains(&false))
}

fn rules_request(table: NftTable, chain: &str) -> Vec<u8> {
    dump_request(NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_GETRULE, table.family.protocol_number(), |a| {
        a.put_string(1, table.name);
        a.put_string(2, chain);
    })
}

/// Lists the open TCP connections that the DNAT rules of any program have translated.
pub(crate) async fn list_dnat_connections() -> io::Result<Vec<DnatConnection>> {
    let family = NftFamily::Ipv4.protocol_number();
    let request = dump_request(NFNL_SUBSYS_CTNETLINK << 8 | IPCTNL_MSG_CT_GET, family, |a| {
        a.put_u32(CTA_STATUS, IPS_DST_NAT);
        a.put_u32(CTA_STATUS_MASK, IPS_DST_NAT);
    });
    let parse_connection = |_, attributes: &[u8]| {
        // Kernels before 5.15 ignore the filter in the request.
        let is_dnat = u32::from_be_bytes(read_attribute(attributes, &[CTA_STATUS])?) & IPS_DST_NAT != 0;
        let [tcp_state] = read_attribute(attributes, &[CTA_PROTOINFO, 1, 1])?;
        let read_address = |tuple, ip_field, port_field| {
            let ip: [u8; 4] = read_attribute(attributes, &[tuple, 1, ip_field])?;
            let port = u16::from_be_bytes(read_attribute(attributes, &[tuple, 2, port_field])?);
            Some(SocketAddrV4::new(ip.into(), port))
        };
        let connection = DnatConnection {
            destination: read_address(CTA_TUPLE_ORIG, 2, 3)?,
            endpoint: read_address(CTA_TUPLE_REPLY, 1, 2)?,
        };
        (is_dnat && OPEN_TCP_STATES.contains(&tcp_state)).then_some(connection)
    };
    read_netlink_dump(request, parse_connection).await
}

fn dump_request(kind: u16, family: u8, attributes: impl FnOnce(&mut NetlinkAttributes<'_>)) -> Vec<u8> {
    let mut request = NftBatch::default();
    request.add_message(kind, NLM_F_DUMP, family, 0, attributes);
    request.bytes
}

/// Sends a request on another thread. `parse` gets the family and the attributes of each message in the response.
async fn read_netlink_dump<T: Send + 'static>(
    request: Vec<u8>,
    parse: fn(u8, &[u8]) -> Option<T>,
) -> io::Result<Vec<T>> {
    let read_items = move || {
        let mut items = Vec::new();
        for_each_message(&request, &mut |family, attributes| items.extend(parse(family, attributes)))?;
        Ok(items)
    };
    tokio::task::spawn_blocking(read_items).await.map_err(io::Error::other).flatten()
}

fn for_each_message(request: &[u8], visit: &mut dyn FnMut(u8, &[u8])) -> io::Result<()> {
    let socket = open_socket()?;
    socket.send(request, 0)?;
    let mut datagram = Vec::with_capacity(DATAGRAM_CAPACITY);
    loop {
        datagram.clear();
        socket.recv(&mut datagram, 0)?;
        let mut rest = &datagram[..];
        while rest.len() >= NLMSG_HDRLEN {
            let len = read_u32(rest, 0)? as usize;
            let payload = rest.get(NLMSG_HDRLEN..len).ok_or(io::ErrorKind::InvalidData)?;
            if matches!(u16::from_ne_bytes([rest[4], rest[5]]), NLMSG_DONE | NLMSG_ERROR) {
                return match read_u32(payload, 0)?.cast_signed() {
                    code @ ..0 => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                    _ => Ok(()),
                };
            }
            let (header, attributes) =
                payload.split_at_checked(NFGENMSG_LEN).ok_or(io::ErrorKind::InvalidData)?;
            visit(header[0], attributes);
            rest = rest.get(align_to_four_bytes(len)..).unwrap_or_default();
        }
    }
}

/// Returns the type and the value of each attribute.
fn split_attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let &[len_0, len_1, kind_0, kind_1] = bytes.first_chunk()?;
        let len = usize::from(u16::from_ne_bytes([len_0, len_1]));
        let value = bytes.get(4..len)?;
        bytes = bytes.get(align_to_four_bytes(len)..).unwrap_or_default();
        Some((u16::from_ne_bytes([kind_0, kind_1]) & !NLA_F_NESTED, value))
    })
}

/// Finds a nested attribute by the types of its parents and its own type.
fn find_attribute<'a>(attributes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    path.iter().try_fold(attributes, |parent, wanted_kind| {
        split_attributes(parent).find(|(kind, _)| kind == wanted_kind).map(|(_, value)| value)
    })
}

fn read_attribute<const LEN: usize>(attributes: &[u8], path: &[u16]) -> Option<[u8; LEN]> {
    find_attribute(attributes, path)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_attributes_are_found_unless_they_are_truncated() {
        let mut bytes = Vec::new();
        NetlinkAttributes(&mut bytes).put_string(1, "table");
        NetlinkAttributes(&mut bytes).put_nested(4, |a| a.put_u32(2, 7));
        assert_eq!(read_attribute(&bytes, &[4, 2]), Some([0, 0, 0, 7]));
        assert_eq!(find_attribute(&bytes, &[4, 1]), None);
        assert_eq!(find_attribute(&bytes[..bytes.len() - 1], &[4, 2]), None);
        assert_eq!(split_attributes(&[0; 8]).count(), 0);
    }
}
