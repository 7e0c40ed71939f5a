//! Installs packet-filter rules with nf_tables over netlink. An [`NftBatch`] is one transaction: its messages take
//! effect together or not at all. [`NftRule`] builds the rules in it.
//!
//! The messages are encoded here because the licence of the crate `rustables` is GPL-3.0, and `nftnl` needs a C
//! library.
//!
//! Users save their firewall with `nft list ruleset`, which includes these tables. `nft` has to accept its own output
//! for each of them, or it loads nothing of the file. The kernel is less strict than `nft`: it compares values of any
//! type, and accepts ranges with a single value.

mod queries;
mod rule;

pub(crate) use self::queries::{BaseChain, list_dnat_connections, list_ipv4_base_chains, read_rule_counters};
pub use self::queries::{DnatConnection, is_chain_intact};
pub use self::rule::{ConntrackField, IpField, MetaField, NftRule, Operator, PayloadBase};

use netlink_sys::protocols::NETLINK_NETFILTER;
use netlink_sys::{Socket, SocketAddr};
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use std::io;
use std::net::IpAddr;

// From nfnetlink.h and nf_tables.h in linux/netfilter.
const NFNL_MSG_BATCH_BEGIN: u16 = 0x10;
const NFNL_MSG_BATCH_END: u16 = 0x11;
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const NFT_MSG_NEWTABLE: u16 = 0;
const NFT_MSG_DELTABLE: u16 = 2;
const NFT_MSG_NEWCHAIN: u16 = 3;
const NFT_MSG_GETCHAIN: u16 = 4;
const NFT_MSG_NEWRULE: u16 = 6;
const NFT_MSG_NEWSET: u16 = 9;
const NFT_MSG_NEWSETELEM: u16 = 12;
const NFT_MSG_DELSETELEM: u16 = 14;
/// The multicast group for changes of nf_tables rules.
const NFNLGRP_NFTABLES: u32 = 7;
const NFPROTO_NETDEV: u8 = 5;
const NF_NETDEV_EGRESS: u32 = 1;
const NLA_F_NESTED: u16 = 0x8000;

// From linux/netlink.h and sys/socket.h.
const NLM_F_REQUEST: u16 = 0x1;
const NLM_F_ACK: u16 = 0x4;
const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;
const NLMSG_ERROR: u16 = 2;
const NLMSG_HDRLEN: usize = 16;
const MSG_DONTWAIT: i32 = 0x40;
const ENOBUFS: i32 = nix::errno::Errno::ENOBUFS as i32;

/// The user data of each rule: one field of libnftnl's format, with a type that `nft` does not know and does not print.
/// So a rule without it comes from another program, or from a saved copy of the ruleset.
const OWN_RULE_TAG: [u8; 3] = [0x62, 1, 1];
const NFTA_RULE_USERDATA: u16 = 7;
const NFTA_SET_USERDATA: u16 = 13;
// From udata.h of libnftnl, and datatype.h of nftables.
const NFTNL_UDATA_SET_KEYBYTEORDER: u8 = 0;
const BYTEORDER_HOST_ENDIAN: u32 = 1;

/// The list of elements in a message is one netlink attribute, which has at most 64 KiB.
const MAX_ELEMENTS_PER_MESSAGE: usize = 1000;
/// The kernel's default limit for the size of a message is about 200 KiB. A larger one needs a larger buffer.
const DEFAULT_SEND_BUFFER_SIZE: usize = 100 << 10;

/// The IP version of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NftFamily {
    Ipv4,
    Ipv6,
}

impl NftFamily {
    pub fn of_address(address: &IpAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    fn protocol_number(self) -> u8 {
        match self {
            Self::Ipv4 => 2,
            Self::Ipv6 => 10,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NftTable {
    pub family: NftFamily,
    pub name: &'static str,
}

/// Replaces a table whose only chain sees the Ethernet frames that an interface sends. This needs Linux 5.16.
pub(crate) async fn replace_egress_table(name: &str, interface: &str, rules: Vec<NftRule>) -> io::Result<()> {
    const CHAIN: &str = "egress";
    let mut batch = NftBatch::new();
    for (kind, flags) in
        [(NFT_MSG_NEWTABLE, NLM_F_CREATE), (NFT_MSG_DELTABLE, 0), (NFT_MSG_NEWTABLE, NLM_F_CREATE)]
    {
        batch.add_family_message(kind, flags, NFPROTO_NETDEV, |a| a.put_string(1, name));
    }
    batch.add_family_message(NFT_MSG_NEWCHAIN, NLM_F_CREATE, NFPROTO_NETDEV, |a| {
        a.put_string(1, name);
        a.put_string(3, CHAIN);
        a.put_nested(4, |hook| {
            hook.put_u32(1, NF_NETDEV_EGRESS);
            hook.put_u32(2, 0);
            hook.put_string(3, interface);
        });
        a.put_string(7, "filter");
    });
    for rule in rules {
        batch.add_family_rule(NFPROTO_NETDEV, name, CHAIN, rule);
    }
    batch.commit().await
}

/// Where the packets of a base chain come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NftHook {
    /// `filter`, `nat` or `route`.
    pub chain_type: &'static str,
    /// The number of the hook: one of the constants of this type.
    pub hook: u32,
    /// Chains with a lower priority come first.
    pub priority: i32,
}

impl NftHook {
    pub const PREROUTING: u32 = 0;
    pub const INPUT: u32 = 1;
    pub const FORWARD: u32 = 2;
    pub const OUTPUT: u32 = 3;
    pub const POSTROUTING: u32 = 4;

    /// Before conntrack.
    pub const PRIORITY_RAW: i32 = -300;
    pub const PRIORITY_MANGLE: i32 = -150;
    pub const PRIORITY_DESTINATION_NAT: i32 = -100;
    pub const PRIORITY_FILTER: i32 = 0;
    pub const PRIORITY_SOURCE_NAT: i32 = 100;
}

/// A field in the key of a set. Each field is padded to a multiple of four bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetKeyField {
    Address(NftFamily),
    Port,
    /// The mark of a packet, in the byte order of the machine.
    Mark,
}

impl SetKeyField {
    /// The number by which the command `nft` recognises the type of the field.
    fn type_number(self) -> u32 {
        match self {
            Self::Address(NftFamily::Ipv4) => 7,
            Self::Address(NftFamily::Ipv6) => 8,
            Self::Port => 13,
            Self::Mark => 19,
        }
    }

    fn padded_len(self) -> u32 {
        match self {
            Self::Address(NftFamily::Ipv6) => 16,
            Self::Address(NftFamily::Ipv4) | Self::Port | Self::Mark => 4,
        }
    }
}

/// Whether a chain exists.
pub async fn is_chain_installed(table: NftTable, chain: &str) -> io::Result<bool> {
    let mut request = NftBatch::default();
    request.add_nft_message(NFT_MSG_GETCHAIN, 0, table.family, |a| {
        a.put_string(1, table.name);
        a.put_string(3, chain);
    });
    match request.send().await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        other => other.map(|()| true),
    }
}

/// Removes a table with all its rules. It is not an error if the table does not exist.
pub async fn remove_table(table: NftTable) -> io::Result<()> {
    let mut batch = NftBatch::new();
    batch.delete_table(table);
    batch.commit().await
}

/// Removes a table if it has this chain. Otherwise the ruleset does not change, and kernels without the table's IP
/// version cause no error.
pub async fn remove_table_with_chain(table: NftTable, chain: &str) -> io::Result<()> {
    if is_chain_installed(table, chain).await.unwrap_or(false) {
        remove_table(table).await?;
    }
    Ok(())
}

/// Notifications of the kernel that a program changed the nf_tables rules.
pub struct RulesetNotifications(TokioSocket);

impl RulesetNotifications {
    pub fn subscribe() -> io::Result<Self> {
        let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
        socket.socket_mut().bind_auto()?;
        socket.socket_mut().add_membership(NFNLGRP_NFTABLES)?;
        Ok(Self(socket))
    }

    /// Waits for a change, and discards all notifications that have arrived by then.
    pub async fn wait_for_change(&self) -> io::Result<()> {
        // Only the arrival of a notification matters, so the kernel can truncate its content.
        let mut notification = Vec::with_capacity(64);
        let mut result = self.0.recv(&mut notification).await;
        loop {
            match result {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                // Some notifications were lost, which also means that rules have changed.
                Err(error) if error.raw_os_error() == Some(ENOBUFS) => {}
                other => other?,
            }
            notification.clear();
            result = self.0.socket_ref().recv(&mut notification, MSG_DONTWAIT).map(drop);
        }
    }
}

/// Waits for a change of the nf_tables rules. Never completes without a subscription.
pub async fn wait_for_ruleset_change(notifications: Option<&RulesetNotifications>) -> io::Result<()> {
    match notifications {
        Some(notifications) => notifications.wait_for_change().await,
        None => std::future::pending().await,
    }
}

/// Netlink messages that take effect together or not at all.
#[derive(Debug, Default)]
pub struct NftBatch {
    bytes: Vec<u8>,
    message_count: u32,
    /// The position of the last message that the kernel can acknowledge.
    last_nft_message: usize,
}

impl NftBatch {
    pub fn new() -> Self {
        let mut batch = Self::default();
        batch.add_message(NFNL_MSG_BATCH_BEGIN, 0, 0, NFNL_SUBSYS_NFTABLES, |_| {});
        batch
    }

    /// Deletes a table if it exists.
    pub fn delete_table(&mut self, table: NftTable) {
        // The deletion of a missing table would fail, so the table is first created if necessary.
        self.create_table(table);
        self.add_nft_message(NFT_MSG_DELTABLE, 0, table.family, |a| a.put_string(1, table.name));
    }

    /// Replaces a table with an empty one.
    pub fn replace_table(&mut self, table: NftTable) {
        self.delete_table(table);
        self.create_table(table);
    }

    fn create_table(&mut self, table: NftTable) {
        self.add_nft_message(NFT_MSG_NEWTABLE, NLM_F_CREATE, table.family, |a| a.put_string(1, table.name));
    }

    /// Adds a chain to which other chains can jump.
    pub fn add_chain(&mut self, table: NftTable, name: &str) {
        self.add_nft_message(NFT_MSG_NEWCHAIN, NLM_F_CREATE, table.family, |a| {
            a.put_string(1, table.name);
            a.put_string(3, name);
        });
    }

    /// Adds a chain that the kernel calls for the packets of a hook.
    pub fn add_base_chain(&mut self, table: NftTable, name: &str, hook: NftHook) {
        self.add_nft_message(NFT_MSG_NEWCHAIN, NLM_F_CREATE, table.family, |a| {
            a.put_string(1, table.name);
            a.put_string(3, name);
            a.put_nested(4, |attributes| {
                attributes.put_u32(1, hook.hook);
                attributes.put_u32(2, hook.priority.cast_unsigned());
            });
            a.put_string(7, hook.chain_type);
        });
    }

    /// Adds a rule to the end of a chain.
    pub fn add_rule(&mut self, table: NftTable, chain: &str, rule: NftRule) {
        self.add_family_rule(table.family.protocol_number(), table.name, chain, rule);
    }

    fn add_family_rule(&mut self, family: u8, table: &str, chain: &str, rule: NftRule) {
        self.add_family_message(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, family, |a| {
            a.put_string(1, table);
            a.put_string(2, chain);
            a.put_nested(4, |expressions| expressions.0.extend(rule.into_expressions()));
            a.put_bytes(NFTA_RULE_USERDATA, &OWN_RULE_TAG);
        });
    }

    pub fn add_set(&mut self, table: NftTable, name: &str, key: &[SetKeyField]) {
        // `nft` shifts the numbers of concatenated types by six bits each.
        let key_type = key.iter().fold(0, |number, field| number << 6 | field.type_number());
        let key_len = key.iter().map(|field| field.padded_len()).sum();
        let id = self.message_count;
        self.add_nft_message(NFT_MSG_NEWSET, NLM_F_CREATE, table.family, |a| {
            a.put_string(1, table.name);
            a.put_string(2, name);
            a.put_u32(3, 0);
            a.put_u32(4, key_type);
            a.put_u32(5, key_len);
            a.put_u32(10, id);
            if key == [SetKeyField::Mark] {
                // Otherwise `nft` prints the elements with their bytes reversed.
                let header = [NFTNL_UDATA_SET_KEYBYTEORDER, 4];
                a.put_bytes(NFTA_SET_USERDATA, &[&header[..], &BYTEORDER_HOST_ENDIAN.to_ne_bytes()].concat());
            }
        });
    }

    /// Adds elements to a set. Each element consists of the padded fields of the set's key.
    pub fn add_set_elements<E: AsRef<[u8]>>(&mut self, table: NftTable, set: &str, elements: &[E]) {
        self.change_set_elements(NFT_MSG_NEWSETELEM, NLM_F_CREATE, table, set, elements);
    }

    /// Removes elements from a set. The batch fails if one of them does not exist.
    pub fn delete_set_elements<E: AsRef<[u8]>>(&mut self, table: NftTable, set: &str, elements: &[E]) {
        self.change_set_elements(NFT_MSG_DELSETELEM, 0, table, set, elements);
    }

    fn change_set_elements<E: AsRef<[u8]>>(
        &mut self,
        kind: u16,
        flags: u16,
        table: NftTable,
        set: &str,
        elements: &[E],
    ) {
        for chunk in elements.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            self.add_nft_message(kind, flags, table.family, |a| {
                a.put_string(1, table.name);
                a.put_string(2, set);
                a.put_nested(3, |list| {
                    for element in chunk {
                        list.put_nested(1, |a| a.put_nested(1, |key| key.put_bytes(1, element.as_ref())));
                    }
                });
            });
        }
    }

    /// Sends the batch to the kernel.
    pub async fn commit(mut self) -> io::Result<()> {
        self.add_message(NFNL_MSG_BATCH_END, 0, 0, NFNL_SUBSYS_NFTABLES, |_| {});
        self.send().await
    }

    /// Runs on another thread, because the kernel needs more than 10 ms.
    async fn send(mut self) -> io::Result<()> {
        let flags = self.last_nft_message + 6;
        self.bytes[flags] |= NLM_F_ACK.to_ne_bytes()[0];
        self.bytes[flags + 1] |= NLM_F_ACK.to_ne_bytes()[1];
        tokio::task::spawn_blocking(move || self.send_and_wait()).await.map_err(io::Error::other).flatten()
    }

    fn send_and_wait(&self) -> io::Result<()> {
        let socket = open_socket()?;
        if self.bytes.len() > DEFAULT_SEND_BUFFER_SIZE {
            setsockopt(&socket, sockopt::SndBufForce, &(2 * self.bytes.len()))?;
        }
        socket.send(&self.bytes, 0)?;
        let confirming_sequence = read_u32(&self.bytes, self.last_nft_message + 8)?;
        // The kernel processes the batch during the call of `send`, so all its replies are available now.
        loop {
            let mut reply = Vec::with_capacity(8192);
            socket.recv(&mut reply, MSG_DONTWAIT)?;
            if is_acknowledged(&reply, confirming_sequence)? {
                return Ok(());
            }
        }
    }

    fn add_nft_message(
        &mut self,
        kind: u16,
        flags: u16,
        family: NftFamily,
        attributes: impl FnOnce(&mut NetlinkAttributes<'_>),
    ) {
        self.add_family_message(kind, flags, family.protocol_number(), attributes);
    }

    fn add_family_message(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        attributes: impl FnOnce(&mut NetlinkAttributes<'_>),
    ) {
        self.last_nft_message = self.bytes.len();
        self.add_message(NFNL_SUBSYS_NFTABLES << 8 | kind, flags, family, 0, attributes);
    }

    fn add_message(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        attributes: impl FnOnce(&mut NetlinkAttributes<'_>),
    ) {
        self.message_count += 1;
        let start = self.bytes.len();
        self.bytes.extend([0; 4]);
        self.bytes.extend(kind.to_ne_bytes());
        self.bytes.extend((flags | NLM_F_REQUEST).to_ne_bytes());
        self.bytes.extend(self.message_count.to_ne_bytes());
        self.bytes.extend([0; 4]);
        self.bytes.extend([family, 0]);
        self.bytes.extend(resource.to_be_bytes());
        attributes(&mut NetlinkAttributes(&mut self.bytes));
        // No message of this module is longer than 64 KiB.
        let len = (self.bytes.len() - start) as u32;
        self.bytes[start..start + 4].copy_from_slice(&len.to_ne_bytes());
    }
}

fn open_socket() -> io::Result<Socket> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

fn read_u32(bytes: &[u8], offset: usize) -> io::Result<u32> {
    let number = bytes.get(offset..offset + 4).and_then(|bytes| bytes.try_into().ok());
    Ok(number.map(u32::from_ne_bytes).ok_or(io::ErrorKind::InvalidData)?)
}

/// Searches one datagram for errors, and for the acknowledgement of the message with the sequence number
/// `last_sequence`.
fn is_acknowledged(mut datagram: &[u8], last_sequence: u32) -> io::Result<bool> {
    while datagram.len() >= NLMSG_HDRLEN {
        let len = read_u32(datagram, 0)? as usize;
        let kind = u16::from_ne_bytes([datagram[4], datagram[5]]);
        let sequence = read_u32(datagram, 8)?;
        if kind == NLMSG_ERROR {
            match read_u32(datagram, NLMSG_HDRLEN)?.cast_signed() {
                0 if sequence == last_sequence => return Ok(true),
                0 => {}
                code => return Err(io::Error::from_raw_os_error(code.saturating_neg())),
            }
        }
        datagram = datagram.get(align_to_four_bytes(len.max(NLMSG_HDRLEN))..).unwrap_or_default();
    }
    Ok(false)
}

fn align_to_four_bytes(len: usize) -> usize {
    (len + 3) & !3
}

/// Writes netlink attributes into the buffer of a message.
struct NetlinkAttributes<'a>(&'a mut Vec<u8>);

impl NetlinkAttributes<'_> {
    fn put_bytes(&mut self, kind: u16, value: &[u8]) {
        self.put_attribute(kind, |buffer| buffer.extend(value));
    }

    fn put_u32(&mut self, kind: u16, value: u32) {
        self.put_bytes(kind, &value.to_be_bytes());
    }

    fn put_string(&mut self, kind: u16, value: &str) {
        self.put_attribute(kind, |buffer| {
            buffer.extend(value.as_bytes());
            buffer.push(0);
        });
    }

    fn put_nested(&mut self, kind: u16, put_children: impl FnOnce(&mut NetlinkAttributes<'_>)) {
        self.put_attribute(kind | NLA_F_NESTED, |buffer| put_children(&mut NetlinkAttributes(buffer)));
    }

    fn put_attribute(&mut self, kind: u16, value: impl FnOnce(&mut Vec<u8>)) {
        let start = self.0.len();
        self.0.extend([0; 2]);
        self.0.extend(kind.to_ne_bytes());
        value(self.0);
        let len = (self.0.len() - start) as u16;
        self.0[start..start + 2].copy_from_slice(&len.to_ne_bytes());
        self.0.resize(start + align_to_four_bytes(usize::from(len)), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_message(sequence: u32, code: i32) -> Vec<u8> {
        let mut bytes = 36_u32.to_ne_bytes().to_vec();
        bytes.extend(NLMSG_ERROR.to_ne_bytes());
        bytes.extend([0; 2]);
        bytes.extend(sequence.to_ne_bytes());
        bytes.extend([0; 4]);
        bytes.extend(code.to_ne_bytes());
        bytes.extend([0; 16]);
        bytes
    }

    #[test]
    fn acknowledgements_and_errors_are_parsed() {
        assert!(is_acknowledged(&error_message(6, 0), 6).unwrap());
        assert!(!is_acknowledged(&error_message(2, 0), 6).unwrap());
        let messages = [error_message(2, 0), error_message(6, 0)].concat();
        assert!(is_acknowledged(&messages, 6).unwrap());
        assert_eq!(is_acknowledged(&error_message(3, -1), 6).unwrap_err().raw_os_error(), Some(1));
        assert!(is_acknowledged(&error_message(6, 0)[..18], 6).is_err());
        assert!(!is_acknowledged(&[0; 40], 6).unwrap());
    }

    #[test]
    fn attributes_are_padded_and_nested() {
        let mut bytes = Vec::new();
        NetlinkAttributes(&mut bytes).put_nested(4, |a| a.put_string(1, "nat"));
        assert_eq!(bytes.len(), 12);
        assert_eq!(bytes[..4], [12_u16.to_ne_bytes(), (4 | NLA_F_NESTED).to_ne_bytes()].concat());
        assert_eq!(bytes[4..], [&8_u16.to_ne_bytes()[..], &1_u16.to_ne_bytes(), b"nat\0"].concat());
    }

    #[test]
    fn long_lists_of_elements_are_split() {
        let table = NftTable { family: NftFamily::Ipv6, name: "t" };
        let elements = vec![[0_u8; 20]; 2 * MAX_ELEMENTS_PER_MESSAGE + 1];
        let mut batch = NftBatch::new();
        batch.add_set_elements(table, "s", &elements);
        assert_eq!(batch.message_count, 4);
        assert!(batch.bytes.len() > 32 * elements.len());
    }
}
