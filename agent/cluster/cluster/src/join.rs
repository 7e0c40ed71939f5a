//! The join protocol: a new node and the cluster prove to each other that they know the same secret.
//!
//! The secret is either baked into the card images of a batch or part of a token that `kube-config
//! enable-master` prints. The new node opens a TLS connection without verifying the certificate, since it
//! does not have the cluster's CA yet. Both sides derive the same value from this connection (RFC 5705); a
//! machine in the middle has two connections with different values. First the server sends an HMAC over this
//! value, then the node sends one over the value and its request. So the node reveals its name and key only
//! to a server that knows the secret.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net};
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::address_ranges::{DualStackCidr, Ipv6Ranges, Ipv6RangesError};
use crate::members::ClusterMember;

/// Minimum length of a secret: 26 characters of base 36 are 134 bits. The secret must be long, because an
/// attacker who captures an HMAC can try secrets offline.
pub const MIN_SECRET_LENGTH: usize = 26;
/// Token id of the secret that is baked into card images.
pub const BAKED_TOKEN_ID: &str = "baked";
/// Bytes of the value that both sides derive from their TLS connection.
pub const CHANNEL_BINDING_LENGTH: usize = 32;
pub const TLS_EXPORTER_LABEL: &[u8] = b"EXPORTER-bramble-join-1";

/// A secret that allows nodes to join, with its id. Written as `<id>.<secret>`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinToken {
    /// [`BAKED_TOKEN_ID`] or six random characters.
    pub id: String,
    pub secret: String,
}

impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "JoinToken({}.…)", self.id)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinTokenError {
    #[error("the token must look like abcdef.<{MIN_SECRET_LENGTH} or more lower-case letters and digits>")]
    InvalidFormat,
    #[error("the secret has {0} characters; it needs at least {MIN_SECRET_LENGTH}")]
    SecretTooShort(usize),
}

impl JoinToken {
    pub fn generate() -> Self {
        Self {
            id: random_lower_case_alphanumeric(6),
            secret: random_lower_case_alphanumeric(MIN_SECRET_LENGTH),
        }
    }

    /// The token for the secret that was baked into a card image.
    pub fn from_baked_secret(secret: &str) -> Result<Self, JoinTokenError> {
        let secret = secret.trim();
        if secret.len() < MIN_SECRET_LENGTH {
            return Err(JoinTokenError::SecretTooShort(secret.len()));
        }
        Ok(Self { id: BAKED_TOKEN_ID.to_owned(), secret: secret.to_owned() })
    }

    /// Parses `<id>.<secret>`.
    pub fn parse(text: &str) -> Result<Self, JoinTokenError> {
        let (id, secret) = text.trim().split_once('.').ok_or(JoinTokenError::InvalidFormat)?;
        let is_lower_case_alphanumeric =
            |s: &str| !s.is_empty() && s.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        if !is_lower_case_alphanumeric(id)
            || id.len() > 16
            || !is_lower_case_alphanumeric(secret)
            || secret.len() > 128
        {
            return Err(JoinTokenError::InvalidFormat);
        }
        if secret.len() < MIN_SECRET_LENGTH {
            return Err(JoinTokenError::SecretTooShort(secret.len()));
        }
        Ok(Self { id: id.to_owned(), secret: secret.to_owned() })
    }
}

impl std::fmt::Display for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.id, self.secret)
    }
}

fn random_lower_case_alphanumeric(length: usize) -> String {
    use rand::RngExt;
    const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut rng = rand::rng();
    (0..length).map(|_| ALPHABET[rng.random_range(0..ALPHABET.len())] as char).collect()
}

/// The side that makes a proof. It is part of the signed bytes, so that neither side can send back the
/// other's proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProofSide {
    Server,
    /// The node that wants to become a member.
    JoiningNode,
}

/// Computes the HMAC with which one side proves that it knows the secret. `channel_binding` is the value that
/// both sides derived from the TLS connection. The `request` is empty in the server's proof.
pub fn compute_join_proof(
    side: ProofSide,
    secret: &str,
    channel_binding: &[u8; CHANNEL_BINDING_LENGTH],
    request: &[u8],
) -> Vec<u8> {
    hmac::sign(&hmac_key(secret), &join_proof_message(side, channel_binding, request)).as_ref().to_vec()
}

/// Verifies the other side's proof in constant time.
pub fn verify_join_proof(
    side: ProofSide,
    secret: &str,
    channel_binding: &[u8; CHANNEL_BINDING_LENGTH],
    request: &[u8],
    proof: &[u8],
) -> bool {
    hmac::verify(&hmac_key(secret), &join_proof_message(side, channel_binding, request), proof).is_ok()
}

fn hmac_key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

fn join_proof_message(
    side: ProofSide,
    channel_binding: &[u8; CHANNEL_BINDING_LENGTH],
    request: &[u8],
) -> Vec<u8> {
    let side: &[u8] = match side {
        ProofSide::Server => b"bramble join 1: server\0",
        ProofSide::JoiningNode => b"bramble join 1: joiner\0",
    };
    [side, channel_binding, request].concat()
}

/// The response to `GET /bramble/v1/join?token=<id>`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServerProof {
    /// The server's [`compute_join_proof`] in base64.
    pub proof: String,
}

/// What a new node requests with `POST /bramble/v1/join`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The id of the token.
    pub token: String,
    /// The node's name, a DNS subdomain.
    pub name: String,
    /// The node's certificate signing request in PEM.
    pub csr: String,
    /// The node's own addresses, at which other nodes connect to it.
    pub addresses: Vec<std::net::IpAddr>,
    /// The IPv4 networks that the node is connected to. They must not overlap the addresses of pods and
    /// services.
    #[serde(default)]
    pub networks: Vec<Ipv4Net>,
    /// Whether the node may become a Raft voter.
    pub vote: bool,
    /// See [`ClusterMember::format`].
    #[serde(default)]
    pub format: u32,
    /// Always true. Without this field, a leader of 25db34d3 would issue a certificate that is valid for decades.
    #[serde(default)]
    pub renews_certificates: bool,
    /// True if the node's kernel cannot encrypt the packets of pods.
    #[serde(default)]
    pub lacks_wireguard: bool,
}

/// A join request with the node's proof over its exact bytes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SignedJoinRequest {
    /// A [`JoinRequest`] as JSON text.
    pub request: String,
    /// The node's [`compute_join_proof`] in base64.
    pub proof: String,
}

/// What a node receives when it has joined.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct JoinResponse {
    pub cluster_id: String,
    /// The certificates of the cluster's CAs in PEM. There are two while the CA is replaced.
    pub ca: String,
    /// The node's certificate in PEM.
    pub certificate: String,
    /// The record of the new node.
    pub member: ClusterMember,
    /// The records of all members, including the new one.
    pub members: Vec<ClusterMember>,
    pub settings: ClusterNetworks,
    /// How often the cluster was restored from a backup, as a number that grows each time.
    #[serde(default)]
    pub incarnation: u64,
    /// The server's time in seconds since the epoch. The node sets its clock by it, since a Pi has no
    /// battery-backed one.
    pub now: i64,
}

/// Settings that all nodes of a cluster share. After the creation of the cluster, IPv4 ranges can be replaced and IPv6
/// ranges added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterNetworks {
    /// The IPv4 range of pod addresses.
    pub cluster_cidr: Ipv4Net,
    /// The IPv4 range of service addresses.
    pub service_cidr: Ipv4Net,
    /// The DNS domain of the cluster.
    pub domain: String,
    /// The IPv6 ranges of a dual-stack cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Ranges>,
}

/// The first two octets of the pod range and the service range. The first pair is the default; the others
/// replace it where the node's own network has the same addresses.
pub(crate) const POD_AND_SERVICE_RANGES: [([u8; 2], [u8; 2]); 3] =
    [([10, 1], [10, 0]), ([10, 97], [10, 96]), ([172, 31], [172, 30])];

/// A node is connected to a network that has the same addresses as pods or services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node is in the network {network}, which overlaps the cluster's addresses {range}")]
pub struct NetworkOverlap {
    pub network: Ipv4Net,
    pub range: Ipv4Net,
}

impl Default for ClusterNetworks {
    fn default() -> Self {
        let (pods, services) = POD_AND_SERVICE_RANGES[0];
        Self { domain: "cluster.local".into(), ..Self::from_prefixes(pods, services, String::new()) }
    }
}

impl ClusterNetworks {
    pub fn new(
        cluster_cidr: DualStackCidr,
        service_cidr: DualStackCidr,
        domain: String,
    ) -> Result<Self, Ipv6RangesError> {
        let ipv6 = Ipv6Ranges::from_settings(&cluster_cidr, &service_cidr)?;
        Ok(Self { cluster_cidr: cluster_cidr.ipv4, service_cidr: service_cidr.ipv4, domain, ipv6 })
    }

    fn from_prefixes(pod_prefix: [u8; 2], service_prefix: [u8; 2], domain: String) -> Self {
        let net = |[a, b]: [u8; 2], prefix| Ipv4Net::new_assert(Ipv4Addr::new(a, b, 0, 0), prefix);
        Self { cluster_cidr: net(pod_prefix, 16), service_cidr: net(service_prefix, 24), domain, ipv6: None }
    }

    /// Compares only the IPv4 ranges, because each node takes added IPv6 ranges from its own configuration.
    pub fn has_ranges_of(&self, other: &Self) -> bool {
        (self.cluster_cidr, self.service_cidr) == (other.cluster_cidr, other.service_cidr)
    }

    /// The ranges of pod addresses, IPv4 first.
    pub fn cluster_cidrs(&self) -> Vec<IpNet> {
        let ipv6_range = self.ipv6.map(|ranges| ranges.cluster_cidr.into());
        [self.cluster_cidr.into()].into_iter().chain(ipv6_range).collect()
    }

    /// The ranges of service addresses, IPv4 first.
    pub fn service_cidrs(&self) -> Vec<IpNet> {
        let ipv6_range = self.ipv6.map(|ranges| ranges.service_cidr.into());
        [self.service_cidr.into()].into_iter().chain(ipv6_range).collect()
    }

    /// Checks that a node in these networks can join. Its neighbours would otherwise be unreachable, because
    /// their addresses belong to pods or services.
    pub fn check_no_overlap(&self, networks: &[Ipv4Net]) -> Result<(), NetworkOverlap> {
        let overlaps = |a: &Ipv4Net, b: &Ipv4Net| a.contains(&b.network()) || b.contains(&a.network());
        let pairs = networks.iter().flat_map(|network| {
            [self.service_cidr, self.cluster_cidr]
                .map(|range| NetworkOverlap { network: network.trunc(), range })
        });
        pairs.into_iter().find(|pair| overlaps(&pair.network, &pair.range)).map_or(Ok(()), Err)
    }

    /// Replaces the default ranges with others if they overlap these networks. Ranges that the user
    /// configured are never replaced: if they overlap, or all alternatives do, this returns an error.
    pub fn avoid_overlap(self, networks: &[Ipv4Net]) -> Result<Self, NetworkOverlap> {
        let Err(overlap) = self.check_no_overlap(networks) else { return Ok(self) };
        let default = Self { domain: self.domain.clone(), ipv6: self.ipv6, ..Self::default() };
        let mut alternatives = POD_AND_SERVICE_RANGES.iter().map(|(pods, services)| Self {
            ipv6: self.ipv6,
            ..Self::from_prefixes(*pods, *services, self.domain.clone())
        });
        alternatives.find(|other| self == default && other.check_no_overlap(networks).is_ok()).ok_or(overlap)
    }

    /// The first address of each service range. The IPv4 one is the cluster IP of the Service `kubernetes`.
    pub fn api_service_ips(&self) -> Vec<IpAddr> {
        let first_ipv6_address = |ranges: Ipv6Ranges| {
            IpAddr::from(Ipv6Addr::from_bits(ranges.service_cidr.network().to_bits().saturating_add(1)))
        };
        [self.nth_service_ip(1).into()].into_iter().chain(self.ipv6.map(first_ipv6_address)).collect()
    }

    /// The cluster IP of cluster DNS: the tenth address of the service range, by convention.
    pub fn dns_service_ip(&self) -> Ipv4Addr {
        self.nth_service_ip(10)
    }

    fn nth_service_ip(&self, index: u32) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.service_cidr.network().to_bits().saturating_add(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn proof_is_valid_only_for_its_side_channel_secret_and_request() {
        let (first_channel, second_channel) = ([1; CHANNEL_BINDING_LENGTH], [2; CHANNEL_BINDING_LENGTH]);
        let server_proof = compute_join_proof(ProofSide::Server, "secret", &first_channel, b"");
        assert!(verify_join_proof(ProofSide::Server, "secret", &first_channel, b"", &server_proof));
        // The proof is invalid if it is sent back by the other side, over another connection or with another
        // secret.
        assert!(!verify_join_proof(ProofSide::JoiningNode, "secret", &first_channel, b"", &server_proof));
        assert!(!verify_join_proof(ProofSide::Server, "secret", &second_channel, b"", &server_proof));
        assert!(!verify_join_proof(ProofSide::Server, "other", &first_channel, b"", &server_proof));
        assert!(!verify_join_proof(ProofSide::Server, "secret", &first_channel, b"", &server_proof[..31]));
        let node_proof =
            compute_join_proof(ProofSide::JoiningNode, "secret", &first_channel, b"{\"name\":\"a\"}");
        assert!(!verify_join_proof(
            ProofSide::JoiningNode,
            "secret",
            &first_channel,
            b"{\"name\":\"b\"}",
            &node_proof
        ));
    }

    #[test]
    fn invalid_join_tokens_are_rejected() {
        let token = JoinToken::generate();
        assert_eq!(JoinToken::parse(&token.to_string()), Ok(token.clone()));
        assert!(!format!("{token:?}").contains(&token.secret));
        assert_eq!(JoinToken::parse("nodot"), Err(JoinTokenError::InvalidFormat));
        assert_eq!(JoinToken::parse("abc.short"), Err(JoinTokenError::SecretTooShort(5)));
        assert_eq!(JoinToken::from_baked_secret("0123"), Err(JoinTokenError::SecretTooShort(4)));
    }

    #[test]
    fn api_and_dns_have_fixed_service_ips() {
        let settings = ClusterNetworks::default();
        assert_eq!(settings.api_service_ips(), ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(settings.dns_service_ip().to_string(), "10.0.0.10");
        let service_ips = dual_stack_settings().api_service_ips();
        assert_eq!(service_ips, ["10.0.0.1", "fd02::1"].map(|ip| ip.parse::<IpAddr>().unwrap()));
    }

    fn dual_stack_settings() -> ClusterNetworks {
        let [pods, services] =
            ["10.1.0.0/16,fd01::/56", "10.0.0.0/24,fd02::/112"].map(|text| text.parse().unwrap());
        ClusterNetworks::new(pods, services, "cluster.local".to_owned()).unwrap()
    }

    #[test]
    fn settings_are_exchanged_with_versions_that_know_only_ipv4() {
        let old_text =
            r#"{"cluster_cidr":"10.1.0.0/16","service_cidr":"10.0.0.0/24","domain":"cluster.local"}"#;
        assert_eq!(serde_json::to_string(&ClusterNetworks::default()).unwrap(), old_text);
        assert_eq!(serde_json::from_str::<ClusterNetworks>(old_text).unwrap(), ClusterNetworks::default());
        let settings = dual_stack_settings();
        let text = serde_json::to_string(&settings).unwrap();
        assert!(text.starts_with(old_text.trim_end_matches('}')), "{text}");
        assert_eq!(serde_json::from_str::<ClusterNetworks>(&text).unwrap(), settings);
    }

    #[test]
    fn default_ranges_avoid_the_networks_of_the_node() {
        let service_range_beside = |networks: &[&str]| {
            let networks: Vec<Ipv4Net> = networks.iter().map(|text| text.parse().unwrap()).collect();
            ClusterNetworks::default()
                .avoid_overlap(&networks)
                .map(|settings| settings.service_cidr.to_string())
        };
        assert_eq!(service_range_beside(&["192.168.1.7/24"]).unwrap(), "10.0.0.0/24");
        assert_eq!(service_range_beside(&["192.168.1.7/24", "10.0.0.7/24"]).unwrap(), "10.96.0.0/24");
        // The node's address is outside the default service range, but its network contains that range.
        assert_eq!(service_range_beside(&["10.0.5.7/16"]).unwrap(), "10.96.0.0/24");
        assert_eq!(service_range_beside(&["10.3.5.7/8"]).unwrap(), "172.30.0.0/24");
        let error = service_range_beside(&["10.3.5.7/8", "172.16.0.1/12"]).unwrap_err().to_string();
        assert!(error.contains("10.0.0.0/8") && error.contains("10.0.0.0/24"), "{error}");
        let custom_settings = ClusterNetworks::from_prefixes([10, 5], [10, 4], "home".to_owned());
        assert!(custom_settings.clone().avoid_overlap(&["10.4.0.7/24".parse().unwrap()]).is_err());
        assert_eq!(
            custom_settings.clone().avoid_overlap(&["10.0.0.7/24".parse().unwrap()]),
            Ok(custom_settings)
        );
        let dual_stack = dual_stack_settings().avoid_overlap(&["10.0.0.7/24".parse().unwrap()]).unwrap();
        assert_eq!(dual_stack.service_cidrs(), ["10.96.0.0/24", "fd02::/112"].map(|n| n.parse().unwrap()));
    }

    proptest! {
        #[test]
        fn parsing_a_join_token_never_panics(text in ".{0,80}") {
            let _ = JoinToken::parse(&text);
        }
    }
}
