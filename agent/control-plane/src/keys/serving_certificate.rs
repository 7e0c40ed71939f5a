//! The API's serving certificate. Each node signs its own as soon as its replica contains the CA, and again
//! when a member or an address changes, or when two thirds of its lifetime are over. So any node can serve clients when it becomes the leader.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use anyhow::{Result, ensure};
use cluster::join::ClusterNetworks;
use cluster::key_sync::MemberKeys;
use cluster::member_roster::CA_KEY;
use cluster::pki::{self, CERTIFICATE_LIFETIME, CertificateAndKey, CertificateAuthority, LOCAL_DOMAIN};
use futures::future::select_all;
use parking_lot::RwLock;
use rustls::pki_types::DnsName;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use store::Kv;
use sys::unix_now;

use crate::keys::ca_rotation::ClusterCas;
use crate::keys::cluster_keys::{ClusterKeys, KEY_REPORT_PREFIX, SETTINGS_NAMESPACE_KEY};
use crate::state::system_clock;

/// Seconds between attempts to sign the certificate, for example until this node has the storage keys.
const RETRY_SECONDS: i64 = 2;
const MAX_TLS_SAN_ENTRIES: usize = 100;

/// A TLS server certificate that can be replaced while the server runs.
#[derive(Debug, Default)]
pub struct ServingCertificate {
    certified_key: RwLock<Option<Arc<CertifiedKey>>>,
}

impl ServingCertificate {
    /// Creates a `ServingCertificate` that has this certificate from the start.
    pub fn from_certificate_and_key(pair: &CertificateAndKey) -> Result<Arc<Self>> {
        let certificate = Self::default();
        certificate.replace(pair)?;
        Ok(Arc::new(certificate))
    }

    pub fn is_available(&self) -> bool {
        self.certified_key.read().is_some()
    }

    /// Uses this certificate for all further handshakes.
    pub fn replace(&self, pair: &CertificateAndKey) -> Result<()> {
        *self.certified_key.write() = Some(pki::to_rustls_certified_key(pair)?);
        Ok(())
    }

    /// Signs the API's serving certificate now, after each change of its names or the CA, and in time before it expires.
    pub async fn keep_up_to_date(
        self: Arc<Self>,
        keys: ClusterKeys,
        settings: ClusterNetworks,
        private_key: String,
    ) {
        let mut members = keys.roster.subscribe();
        loop {
            // The watches start before the records are read, so that no change is missed. That of the CA also includes
            // the state of a rotation.
            let watches = [CA_KEY, KEY_REPORT_PREFIX, SETTINGS_NAMESPACE_KEY]
                .map(|key| keys.kv.watch(key, keys.kv.revision()));
            let now = unix_now();
            let result = ClusterCas::load(&keys.kv)
                .and_then(|cas| Ok(cas.serving_authority()?.with_limited_lifetime(now)))
                .and_then(|ca| {
                    let (names, addresses) = api_names(&keys.members(), keys.cluster_address(), &settings);
                    let names: Vec<&str> = names.iter().map(String::as_str).collect();
                    self.replace(&ca.sign_api_serving_certificate(&private_key, &names, &addresses)?)
                });
            let renewal_time = match result {
                Ok(()) => now + CERTIFICATE_LIFETIME / 3 * 2,
                Err(error) => {
                    tracing::debug!(error = format_args!("{error:#}"), "cannot sign serving certificate yet");
                    now + RETRY_SECONDS
                }
            };
            let Ok(mut watches) = watches.into_iter().collect::<Result<Vec<_>, _>>() else {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                continue;
            };
            tokio::select! {
                changed = members.changed() => if changed.is_err() { return },
                () = system_clock::sleep_until(renewal_time) => {}
                (event, ..) = select_all(watches.iter_mut().map(|watch| watch.next())) => if event.is_none() {
                    // A watch ends when a snapshot replaces the content of the replica.
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                },
            }
        }
    }
}

/// The DNS names and addresses at which clients reach the API of this cluster.
fn api_names(
    members: &[MemberKeys],
    cluster_address: Option<IpAddr>,
    settings: &ClusterNetworks,
) -> (BTreeSet<String>, Vec<IpAddr>) {
    let mut names = BTreeSet::from([format!("kubernetes.default.svc.{}", settings.domain)]);
    let mut addresses = BTreeSet::from([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    addresses.extend(settings.api_service_ips().into_iter().chain(cluster_address));
    for MemberKeys { member, report } in members {
        names.extend([member.name.clone(), format!("{}{LOCAL_DOMAIN}", member.name)]);
        addresses.extend(member.addresses.iter().copied());
        // An invalid name of one member must not make the certificate unusable.
        for entry in report
            .iter()
            .map(|report| &report.tls_san)
            .filter(|list| validate_tls_san(list).is_ok())
            .flatten()
        {
            match entry.parse::<IpAddr>() {
                Ok(address) => addresses.insert(address),
                Err(_) => names.insert(entry.to_lowercase()),
            };
        }
    }
    (names, addresses.into_iter().collect())
}

/// Checks the setting `tls_san`.
pub fn validate_tls_san(entries: &[String]) -> Result<()> {
    ensure!(entries.len() <= MAX_TLS_SAN_ENTRIES, "it has more than {MAX_TLS_SAN_ENTRIES} entries");
    for entry in entries {
        let name = entry.strip_prefix("*.").unwrap_or(entry);
        ensure!(
            entry.parse::<IpAddr>().is_ok() || (DnsName::try_from(name).is_ok() && !name.ends_with('.')),
            "{entry:?} is neither a DNS name nor an IP address: write it without https:// and without a port"
        );
    }
    Ok(())
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.certified_key.read().clone()
    }
}

/// Loads the CA that signs certificates of nodes and users from this node's replica of the store.
pub fn load_certificate_authority(kv: &dyn Kv) -> Result<CertificateAuthority> {
    ClusterCas::load(kv)?.signing_authority()
}

#[cfg(test)]
mod tests {
    use cluster::key_sync::KeyReport;
    use cluster::members::ClusterMember;

    use super::*;

    #[test]
    fn certificate_has_the_valid_names_of_all_members() {
        let member = |name: &str, tls_san: &[&str]| MemberKeys {
            member: ClusterMember {
                name: name.into(),
                id: 1,
                addresses: Vec::new(),
                port: 6443,
                vote: true,
                key: String::new(),
                format: 1,
            },
            report: Some(KeyReport {
                tls_san: tls_san.iter().map(|entry| (*entry).into()).collect(),
                ..KeyReport::default()
            }),
        };
        let members = [
            member("a", &["K8s.example.org", "*.lab.example", "100.64.0.7"]),
            member("b", &["https://b:6443"]),
        ];
        let cluster_address = IpAddr::from([192, 168, 1, 50]);
        let (names, addresses) = api_names(&members, Some(cluster_address), &ClusterNetworks::default());
        let expected =
            "*.lab.example a a.local b b.local k8s.example.org kubernetes.default.svc.cluster.local";
        assert_eq!(Vec::from_iter(names).join(" "), expected);
        assert!(addresses.contains(&cluster_address) && addresses.contains(&[100, 64, 0, 7].into()));
    }
}
