//! Builds the expressions of a rule. The first ones load a field of the packet into a register, and the next ones
//! compare it. A rule ends at the first comparison that fails.

use std::net::{IpAddr, SocketAddrV4};

use ipnet::IpNet;

use super::{NetlinkAttributes, NftFamily};

// From linux/netfilter.h and linux/netfilter/nf_tables.h.
const NFT_REG_VERDICT: u32 = 0;
const NFT_REG_1: u32 = 1;
const NFT_REG_2: u32 = 2;
/// The number of the first register of four bytes. Four of them share their memory with `NFT_REG_1`.
const NFT_REG32_00: u32 = 8;
const NF_DROP: i32 = 0;
const NF_ACCEPT: i32 = 1;
const NFT_JUMP: i32 = -3;
const NFT_GOTO: i32 = -4;
const NFT_CT_ZONE: u32 = 17;
const IP_CT_DIR_ORIGINAL: u8 = 0;
const IPS_DST_NAT: u32 = 1 << 5;
const NFT_NAT_SNAT: u32 = 0;
const NFT_NAT_DNAT: u32 = 1;
const NFT_LOOKUP_F_INV: u32 = 1;
const NFT_REJECT_ICMP_UNREACH: u32 = 0;
const NFT_REJECT_TCP_RST: u32 = 1;
const INTERFACE_NAME_SIZE: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operator {
    Equal,
    NotEqual,
    LessOrEqual,
    GreaterOrEqual,
}

impl Operator {
    fn number(self) -> u32 {
        match self {
            Self::Equal => 0,
            Self::NotEqual => 1,
            Self::LessOrEqual => 3,
            Self::GreaterOrEqual => 5,
        }
    }
}

/// A property of the packet that is not part of its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetaField {
    /// The mark of the packet: four bytes in the order of the machine.
    Mark,
    InputInterface,
    OutputInterface,
    /// The `ARPHRD_` number of the input interface: two bytes in the order of the machine.
    InputInterfaceType,
    /// The protocol above IP: one byte.
    TransportProtocol,
}

impl MetaField {
    fn number(self) -> u32 {
        match self {
            Self::Mark => 3,
            Self::InputInterface => 6,
            Self::OutputInterface => 7,
            Self::InputInterfaceType => 8,
            Self::TransportProtocol => 16,
        }
    }
}

/// A property of the packet's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConntrackField {
    /// A bit for each state, in four bytes in the order of the machine.
    State,
    /// One byte: 0 if the packet goes in the direction of the connection's first packet, 1 for replies.
    Direction,
    /// Flags in four bytes in the order of the machine.
    Status,
    /// Like [`MetaField::Mark`], but all packets of the connection have it.
    Mark,
}

impl ConntrackField {
    pub const STATE_ESTABLISHED: u32 = 2;
    pub const STATE_RELATED: u32 = 4;

    fn number(self) -> u32 {
        match self {
            Self::State => 0,
            Self::Direction => 1,
            Self::Status => 2,
            Self::Mark => 3,
        }
    }
}

/// The header in which the offset of a payload begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadBase {
    LinkLayer,
    Network,
    Transport,
}

/// An address in the IP header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpField {
    Source,
    Destination,
}

impl IpField {
    /// The offset and the length of the address.
    fn position(self, family: NftFamily) -> (u32, u32) {
        match (family, self) {
            (NftFamily::Ipv4, Self::Source) => (12, 4),
            (NftFamily::Ipv4, Self::Destination) => (16, 4),
            (NftFamily::Ipv6, Self::Source) => (8, 16),
            (NftFamily::Ipv6, Self::Destination) => (24, 16),
        }
    }
}

/// The expressions of a rule. Without a verdict at the end, the packet continues with the next rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NftRule(Vec<u8>);

impl NftRule {
    pub fn new() -> Self {
        Self::default()
    }

    pub(super) fn into_expressions(self) -> Vec<u8> {
        self.0
    }

    pub fn load_meta(self, field: MetaField) -> Self {
        self.expression("meta", |e| {
            e.put_u32(1, NFT_REG_1);
            e.put_u32(2, field.number());
        })
    }

    pub fn load_conntrack(self, field: ConntrackField) -> Self {
        self.expression("ct", |e| {
            e.put_u32(1, NFT_REG_1);
            e.put_u32(2, field.number());
        })
    }

    pub fn load_payload(self, base: PayloadBase, offset: u32, len: u32) -> Self {
        self.load_payload_into(NFT_REG_1, base, offset, len)
    }

    pub fn load_address(self, family: NftFamily, field: IpField) -> Self {
        let (offset, len) = field.position(family);
        self.load_payload(PayloadBase::Network, offset, len)
    }

    /// Loads the destination port of TCP, UDP or SCTP.
    pub fn load_destination_port(self) -> Self {
        self.load_payload(PayloadBase::Transport, 2, 2)
    }

    /// Loads a key for a set whose fields are an address and a port.
    pub fn load_destination_address_and_port(self, family: NftFamily) -> Self {
        let (_, address_len) = IpField::Destination.position(family);
        self.load_address(family, IpField::Destination).load_payload_into(
            NFT_REG32_00 + address_len / 4,
            PayloadBase::Transport,
            2,
            2,
        )
    }

    fn load_payload_into(self, register: u32, base: PayloadBase, offset: u32, len: u32) -> Self {
        self.expression("payload", |e| {
            e.put_u32(1, register);
            e.put_u32(2, base as u32);
            e.put_u32(3, offset);
            e.put_u32(4, len);
        })
    }

    /// Sets the bits of the loaded value to zero that are not in `mask`.
    pub fn mask(self, mask: &[u8]) -> Self {
        self.expression("bitwise", |e| {
            e.put_u32(1, NFT_REG_1);
            e.put_u32(2, NFT_REG_1);
            e.put_u32(3, mask.len() as u32);
            e.put_nested(4, |a| a.put_bytes(1, mask));
            e.put_nested(5, |a| a.put_bytes(1, &vec![0; mask.len()]));
        })
    }

    /// Continues only if the loaded value compares to `value` in this way.
    pub fn compare(self, operator: Operator, value: &[u8]) -> Self {
        self.expression("cmp", |e| {
            e.put_u32(1, NFT_REG_1);
            e.put_u32(2, operator.number());
            e.put_nested(3, |data| data.put_bytes(1, value));
        })
    }

    /// Continues only if a set contains the loaded value, or does not contain it.
    pub fn look_up(self, operator: Operator, set: &str) -> Self {
        self.expression("lookup", |e| {
            e.put_string(1, set);
            e.put_u32(2, NFT_REG_1);
            if operator == Operator::NotEqual {
                e.put_u32(5, NFT_LOOKUP_F_INV);
            }
        })
    }

    /// Compares an address with a network of the same family.
    pub fn match_network(self, field: IpField, operator: Operator, network: &IpNet) -> Self {
        let rule = self.load_address(NftFamily::of_address(&network.addr()), field);
        match network {
            IpNet::V4(network) => {
                rule.mask(&network.netmask().octets()).compare(operator, &network.network().octets())
            }
            IpNet::V6(network) => {
                rule.mask(&network.netmask().octets()).compare(operator, &network.network().octets())
            }
        }
    }

    /// Compares the name of an interface.
    pub fn match_interface(self, field: MetaField, operator: Operator, name: &str) -> Self {
        let mut padded_name = name.as_bytes().to_vec();
        padded_name.resize(INTERFACE_NAME_SIZE, 0);
        self.load_meta(field).compare(operator, &padded_name)
    }

    /// Compares the beginning of an interface's name.
    pub fn match_interface_prefix(self, field: MetaField, operator: Operator, prefix: &str) -> Self {
        self.load_meta(field).compare(operator, prefix.as_bytes())
    }

    /// Matches packets of connections that were accepted before, and of errors about them.
    pub fn match_established_connection(self) -> Self {
        let states = ConntrackField::STATE_ESTABLISHED | ConntrackField::STATE_RELATED;
        self.load_conntrack(ConntrackField::State)
            .mask(&states.to_ne_bytes())
            .compare(Operator::NotEqual, &[0; 4])
    }

    /// Matches packets of connections whose destination was replaced (DNAT).
    pub fn match_replaced_destination(self) -> Self {
        self.load_conntrack(ConntrackField::Status)
            .mask(&IPS_DST_NAT.to_ne_bytes())
            .compare(Operator::NotEqual, &[0; 4])
    }

    /// Loads a constant, which [`NftRule::set_mark`] and [`NftRule::set_connection_mark`] can use.
    pub fn load_constant(self, value: &[u8]) -> Self {
        self.load_constant_into(NFT_REG_1, value)
    }

    fn load_constant_into(self, register: u32, value: &[u8]) -> Self {
        self.expression("immediate", |e| {
            e.put_u32(1, register);
            e.put_nested(2, |data| data.put_bytes(1, value));
        })
    }

    /// Sets the mark of the packet to the loaded value.
    pub fn set_mark(self) -> Self {
        self.expression("meta", |e| {
            e.put_u32(2, MetaField::Mark.number());
            e.put_u32(3, NFT_REG_1);
        })
    }

    /// Sets the mark of the connection to the loaded value.
    pub fn set_connection_mark(self) -> Self {
        self.expression("ct", |e| {
            e.put_u32(2, ConntrackField::Mark.number());
            e.put_u32(4, NFT_REG_1);
        })
    }

    /// Sets the conntrack zone of the original direction to the two loaded bytes. Replies stay in the default zone.
    pub fn set_original_zone(self) -> Self {
        self.expression("ct", |e| {
            e.put_u32(2, NFT_CT_ZONE);
            e.put_bytes(3, &[IP_CT_DIR_ORIGINAL]);
            e.put_u32(4, NFT_REG_1);
        })
    }

    /// Replaces the source address with that of the output interface.
    pub fn masquerade(self) -> Self {
        self.expression("masq", |_| {})
    }

    /// Replaces the destination of the connection (DNAT).
    pub fn replace_destination(self, destination: SocketAddrV4) -> Self {
        self.translate(NFT_NAT_DNAT, (*destination.ip()).into(), Some(destination.port()))
    }

    /// Like [`NftRule::replace_destination`], but keeps the port.
    pub fn replace_destination_address(self, address: IpAddr) -> Self {
        self.translate(NFT_NAT_DNAT, address, None)
    }

    /// Replaces the source of the connection (SNAT). No interface needs to have the address.
    pub fn replace_source_address(self, address: IpAddr) -> Self {
        self.translate(NFT_NAT_SNAT, address, None)
    }

    fn translate(self, nat_type: u32, address: IpAddr, port: Option<u16>) -> Self {
        let mut rule = match address {
            IpAddr::V4(address) => self.load_constant(&address.octets()),
            IpAddr::V6(address) => self.load_constant(&address.octets()),
        };
        if let Some(port) = port {
            rule = rule.load_constant_into(NFT_REG_2, &port.to_be_bytes());
        }
        rule.expression("nat", |e| {
            e.put_u32(1, nat_type);
            e.put_u32(2, NftFamily::of_address(&address).protocol_number().into());
            e.put_u32(3, NFT_REG_1);
            if port.is_some() {
                e.put_u32(5, NFT_REG_2);
            }
        })
    }

    /// In a chain of the type `nat`, this counts connections, because only their first packets pass it.
    pub fn count_packets(self) -> Self {
        self.expression("counter", |_| {})
    }

    pub fn accept(self) -> Self {
        self.verdict(NF_ACCEPT, None)
    }

    pub fn drop_packet(self) -> Self {
        self.verdict(NF_DROP, None)
    }

    /// Continues with another chain, and then with the next rule.
    pub fn jump(self, chain: &str) -> Self {
        self.verdict(NFT_JUMP, Some(chain))
    }

    /// Continues with another chain, and does not return.
    pub fn go_to(self, chain: &str) -> Self {
        self.verdict(NFT_GOTO, Some(chain))
    }

    /// Refuses a TCP connection.
    pub fn reject_with_tcp_reset(self) -> Self {
        self.expression("reject", |e| e.put_u32(1, NFT_REJECT_TCP_RST))
    }

    /// Drops the packet, and tells the sender that the port is unreachable.
    pub fn reject_with_port_unreachable(self, family: NftFamily) -> Self {
        let code = match family {
            NftFamily::Ipv4 => 3,
            NftFamily::Ipv6 => 4,
        };
        self.expression("reject", |e| {
            e.put_u32(1, NFT_REJECT_ICMP_UNREACH);
            e.put_bytes(2, &[code]);
        })
    }

    fn verdict(self, code: i32, chain: Option<&str>) -> Self {
        self.expression("immediate", |e| {
            e.put_u32(1, NFT_REG_VERDICT);
            e.put_nested(2, |data| {
                data.put_nested(2, |verdict| {
                    verdict.put_u32(1, code.cast_unsigned());
                    if let Some(chain) = chain {
                        verdict.put_string(2, chain);
                    }
                });
            });
        })
    }

    fn expression(mut self, name: &str, data: impl FnOnce(&mut NetlinkAttributes<'_>)) -> Self {
        NetlinkAttributes(&mut self.0).put_nested(1, |element| {
            element.put_string(1, name);
            element.put_nested(2, data);
        });
        self
    }
}
