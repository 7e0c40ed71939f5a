//! Decides when a node needs new certificates, and issues them on the leader. A node renews them for the same
//! key when two thirds of their lifetime are over, the CA was replaced, they lack an address of the node, or
//! strict clients reject them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use cluster::key_sync::NodeCertificates;
use cluster::members::ClusterMember;
use cluster::pki::{self, CERTIFICATE_LIFETIME, CertificateAuthority};
use parking_lot::Mutex;
use problem_kinds::{ObjectFault, ProblemKind, Remedy};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// A new certificate that meets the same requirements replaces the old one only if it is valid for this much
/// longer, in seconds. Each write wears out the SD card.
const MIN_EXTENSION: i64 = CERTIFICATE_LIFETIME / 10;
/// With this remaining lifetime in seconds, the renewal has failed for at least a month.
const OVERDUE_REMAINING_LIFETIME: i64 = CERTIFICATE_LIFETIME / 4;
/// A node has three certificates, and gets three more in a renewal.
const MAX_KNOWN_ISSUERS: usize = 8;

/// The results of `find_issuer` by its arguments. An idle node would otherwise verify the same signatures several times a minute.
static KNOWN_ISSUERS: Mutex<BTreeMap<(String, String), Option<String>>> = Mutex::new(BTreeMap::new());

/// Issues certificates for the key of a member. This runs on the leader. An address that another member has
/// as well is omitted, because nodes report their addresses themselves.
///
/// With a certificate for the cluster address, a node can impersonate the API. Only voters get one, since they have the
/// CA's key anyway.
pub fn issue_node_certificates(
    authority: &CertificateAuthority,
    members: &[ClusterMember],
    member: &ClusterMember,
    cluster_address: Option<IpAddr>,
    csr: &str,
) -> Result<NodeCertificates> {
    let belongs_to_another_member = |address: &IpAddr| {
        members.iter().any(|other| other.name != member.name && other.addresses.contains(address))
    };
    let mut addresses = member.addresses.clone();
    addresses.retain(|address| !belongs_to_another_member(address) && Some(*address) != cluster_address);
    addresses.extend(cluster_address.filter(|_| member.vote));
    let (node, key) = authority.sign_node_certificate(csr, &member.name)?;
    ensure!(
        key == member.key,
        "the signing request has a different key than the member record of {}",
        member.name
    );
    let (kubelet, _) =
        authority.sign_kubelet_serving_certificate(csr, &member.name, &addresses, member.vote)?;
    Ok(NodeCertificates { node, kubelet })
}

/// When a certificate (PEM) expires, in seconds since the epoch. An unreadable one has expired.
fn expiry(certificate: &str) -> i64 {
    CertificateDer::from_pem_slice(certificate.as_bytes())
        .ok()
        .and_then(|certificate| pki::certificate_expiry(&certificate).ok())
        .unwrap_or(0)
}

/// Returns a fault if a node's certificates should have been renewed long ago. `now` is in seconds since the epoch.
pub fn find_expiry_fault(
    node: &str,
    certificates: &NodeCertificates,
    now: i64,
    renewal_error: Option<&anyhow::Error>,
) -> Option<ObjectFault> {
    let end = expiry(&certificates.node).min(expiry(&certificates.kubelet));
    if end - now > OVERDUE_REMAINING_LIFETIME {
        return None;
    }
    let date = jiff::Timestamp::from_second(end).unwrap_or_default().strftime("%Y-%m-%d").to_string();
    let remedy = Remedy::new()
        .inspect("Compare the node's clock with the leader's clock", "date -u")
        .inspect("The renewal needs the leader and a writable disk, so check the node", "kube-config check")
        .on_node(node);
    let fault = ObjectFault::new(ProblemKind::CertificateNotRenewed, "Node", "", node)
        .with_explanation(format!(
            "The certificates of {node} are valid only until {date}, and their automatic renewal fails."
        ))
        .with_detail(renewal_error.map(|error| format!("{error:#}")).unwrap_or_default());
    Some(fault.with_remedy(remedy).blocking_updates())
}

/// The id of the CA that signed a certificate (PEM), if it is one of the trusted ones.
pub fn find_issuer(certificate: &str, trusted_cas: &str) -> Option<String> {
    let verify =
        || pki::find_issuer(&CertificateDer::from_pem_slice(certificate.as_bytes()).ok()?, trusted_cas);
    let mut issuers = KNOWN_ISSUERS.lock();
    if issuers.len() >= MAX_KNOWN_ISSUERS {
        issuers.clear();
    }
    issuers.entry((certificate.to_owned(), trusted_cas.to_owned())).or_insert_with(verify).clone()
}

/// What the certificates of a node have to meet.
pub struct CertificateRequirements<'a> {
    pub addresses: &'a [IpAddr],
    pub may_vote: bool,
    /// The CAs that the node trusts, in PEM.
    pub trusted_cas: &'a str,
    /// The id of the CA that signs certificates now, if the node knows it.
    pub signing_ca: Option<&'a str>,
    /// Seconds since the epoch.
    pub now: i64,
    /// The fingerprint of the node's key, from which the time of the renewal is derived. So not all nodes
    /// renew at once.
    pub key_fingerprint: &'a str,
}

impl CertificateRequirements<'_> {
    pub fn are_met_by(&self, certificates: &NodeCertificates) -> bool {
        self.check(certificates).iter().all(|is_met| *is_met)
    }

    /// Whether new certificates are better than the current ones.
    pub fn prefer(&self, new: &NodeCertificates, current: &NodeCertificates) -> bool {
        self.check(new) != self.check(current) || expiry(&new.node) - expiry(&current.node) > MIN_EXTENSION
    }

    /// Whether the certificate is due for renewal or was signed by an old CA.
    pub fn is_current(&self, certificate: &str) -> bool {
        let remaining_seconds = expiry(certificate) - self.now;
        let jitter = u16::from_str_radix(self.key_fingerprint.get(..4).unwrap_or_default(), 16);
        let jitter = i64::from(jitter.unwrap_or(0)) * (CERTIFICATE_LIFETIME / 20) / i64::from(u16::MAX);
        // Certificates of earlier versions are valid until 2056.
        let is_valid_for_long =
            (CERTIFICATE_LIFETIME / 3 + jitter..2 * CERTIFICATE_LIFETIME).contains(&remaining_seconds);
        let issuer = || find_issuer(certificate, self.trusted_cas);
        is_valid_for_long && self.signing_ca.is_none_or(|id| issuer().as_deref() == Some(id))
    }

    /// Returns for each requirement whether it is met: each of the two certificates is current and accepted by
    /// strict clients, and the kubelet's certificate contains the names of the registry and each address.
    fn check(&self, certificates: &NodeCertificates) -> Vec<bool> {
        let is_named =
            |address| pki::is_valid_for_strict_clients(&certificates.kubelet, std::slice::from_ref(address));
        // A certificate with the cluster's name has the other names of the registry too.
        let registry_name = if self.may_vote { pki::CLUSTER_LOCAL_NAME } else { pki::REGISTRY_DNS_NAMES[0] };
        [&certificates.node, &certificates.kubelet]
            .into_iter()
            .flat_map(|pem| [self.is_current(pem), pki::is_valid_for_strict_clients(pem, &[])])
            .chain([pki::has_dns_name(&certificates.kubelet, registry_name)])
            .chain(self.addresses.iter().map(is_named))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_800_000_000;

    fn member_with_key(name: &str, key: &str, addresses: &[&str]) -> ClusterMember {
        ClusterMember {
            name: name.into(),
            id: 1,
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
            port: 6443,
            vote: true,
            key: pki::public_key_fingerprint(key).unwrap(),
            format: 0,
        }
    }

    fn requirements<'a>(node: &'a ClusterMember, ca: &'a str, now: i64) -> CertificateRequirements<'a> {
        CertificateRequirements {
            addresses: &node.addresses,
            may_vote: node.vote,
            trusted_cas: ca,
            signing_ca: None,
            now,
            key_fingerprint: &node.key,
        }
    }

    #[test]
    fn certificates_are_issued_for_the_members_own_key_and_addresses() {
        let authority = CertificateAuthority::create("test").unwrap().with_limited_lifetime(NOW);
        let ca = &authority.certificate_and_key().certificate;
        let (key, other_key) = (pki::generate_private_key().unwrap(), pki::generate_private_key().unwrap());
        let master = member_with_key("node1", &other_key, &["192.168.1.1"]);
        let node = member_with_key("node2", &key, &["192.168.1.2", "192.168.1.1"]);
        let members = [master, node.clone()];
        let issue = |members: &[ClusterMember], key: &str| {
            issue_node_certificates(
                &authority,
                members,
                &node,
                None,
                &pki::create_signing_request(key).unwrap(),
            )
        };
        assert!(issue(&members, &other_key).is_err());
        let (first, second) = (issue(&members, &key).unwrap(), issue(&members, &key).unwrap());
        let other_authority = CertificateAuthority::create("other").unwrap();
        let other_ca = &other_authority.certificate_and_key().certificate;
        for (cas, issuer) in [(ca, pki::ca_ids(ca).pop()), (other_ca, None), (ca, pki::ca_ids(ca).pop())] {
            assert_eq!(find_issuer(&first.node, cas), issuer);
        }
        let requirements = requirements(&node, ca, NOW);
        assert_eq!(
            requirements.check(&first),
            [true, true, true, true, true, true, false],
            "node1 has the address"
        );
        assert!(!requirements.prefer(&second, &first), "the same result is not stored again");
        let without_conflict = issue(&members[1..], &key).unwrap();
        assert!(requirements.are_met_by(&without_conflict), "the other member has left");
        assert!(requirements.prefer(&without_conflict, &first));
    }

    #[test]
    fn only_voters_get_a_certificate_for_the_cluster_address() {
        let authority = CertificateAuthority::create("test").unwrap().with_limited_lifetime(NOW);
        let ca = &authority.certificate_and_key().certificate;
        let key = pki::generate_private_key().unwrap();
        let csr = pki::create_signing_request(&key).unwrap();
        for vote in [true, false] {
            let node =
                ClusterMember { vote, ..member_with_key("node1", &key, &["192.168.1.1", "192.168.1.50"]) };
            let certificates =
                issue_node_certificates(&authority, &[], &node, "192.168.1.50".parse().ok(), &csr).unwrap();
            assert_eq!(requirements(&node, ca, NOW).are_met_by(&certificates), vote);
            assert_eq!(pki::has_dns_name(&certificates.kubelet, pki::CLUSTER_LOCAL_NAME), vote);
            // Up to 25db34d3, no node has got the cluster's name.
            let kubelet =
                authority.sign_kubelet_serving_certificate(&csr, "node1", &node.addresses, false).unwrap().0;
            assert_eq!(
                requirements(&node, ca, NOW).are_met_by(&NodeCertificates { kubelet, ..certificates }),
                !vote
            );
        }
    }

    #[test]
    fn certificates_are_renewed_after_two_thirds_of_their_lifetime_or_by_a_new_ca() {
        const DAY: i64 = 24 * 3600;
        let key = pki::generate_private_key().unwrap();
        let node = member_with_key("node1", &key, &["192.168.1.1"]);
        let csr = pki::create_signing_request(&key).unwrap();
        let issue = |authority: &CertificateAuthority| {
            issue_node_certificates(authority, &[], &node, None, &csr).unwrap()
        };
        let authority = CertificateAuthority::create("test").unwrap();
        let ca = authority.certificate_and_key().certificate.clone();
        let of_earlier_version = issue(&authority);
        let authority = authority.with_limited_lifetime(NOW);
        let certificates = issue(&authority);
        assert!(!requirements(&node, &ca, NOW).are_met_by(&of_earlier_version));
        for (day, is_current) in [(0, true), (200, true), (244, false), (400, false)] {
            let requirements = requirements(&node, &ca, NOW + day * DAY);
            assert_eq!(requirements.are_met_by(&certificates), is_current, "day {day}");
        }
        for (day, has_fault) in [(0, false), (250, false), (280, true), (400, true)] {
            let fault = find_expiry_fault("node1", &certificates, NOW + day * DAY, None);
            assert_eq!(fault.is_some(), has_fault, "day {day}");
        }
        let renewed = issue(&authority.with_limited_lifetime(NOW + 250 * DAY));
        assert!(requirements(&node, &ca, NOW + 250 * DAY).prefer(&renewed, &certificates));
        // The clock of this node is far ahead, so both seem to have expired. The leader accepts only the new
        // one.
        assert!(requirements(&node, &ca, NOW + 9000 * DAY).prefer(&renewed, &certificates));
        let new_ca = CertificateAuthority::create("new").unwrap();
        let trusted_cas = format!("{ca}{}", new_ca.certificate_and_key().certificate);
        let id = new_ca.id();
        let requirements =
            CertificateRequirements { signing_ca: Some(&id), ..requirements(&node, &trusted_cas, NOW) };
        assert!(!requirements.are_met_by(&certificates));
        assert!(requirements.are_met_by(&issue(&new_ca.with_limited_lifetime(NOW))));
    }
}
