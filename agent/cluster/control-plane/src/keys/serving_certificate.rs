//! The API's serving certificate. Each node signs its own as soon as its replica contains the CA, and again
//! when a member or an address changes, or when two thirds of its lifetime are over. So any node can serve clients when it becomes the leader.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, PoisonError, RwLock};

use anyhow::Result;
use cluster::join::ClusterSettings;
use cluster::pki::{self, CERTIFICATE_LIFETIME, CertificateAndKey, CertificateAuthority};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use store::Kv;

use crate::keys::ca_rotation::ClusterCas;
use crate::state::join_tokens::current_unix_time;
use crate::state::member_roster::{CA_KEY, MemberRoster};
use crate::state::system_clock;

/// Seconds between attempts to sign the certificate, for example until this node has the storage keys.
const RETRY_SECONDS: i64 = 2;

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
        self.certified_key.read().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// Uses this certificate for all further handshakes.
    pub fn replace(&self, pair: &CertificateAndKey) -> Result<()> {
        *self.certified_key.write().unwrap_or_else(PoisonError::into_inner) =
            Some(pki::to_rustls_certified_key(pair)?);
        Ok(())
    }

    /// Signs the API's serving certificate now, after each change of the members or the CA, and in time before
    /// it expires.
    pub async fn keep_up_to_date(
        self: Arc<Self>,
        kv: Arc<dyn Kv>,
        roster: MemberRoster,
        settings: ClusterSettings,
        private_key: String,
    ) {
        let mut members = roster.subscribe();
        loop {
            // The watch starts before the CA is read, so that no change is missed. It also includes the state
            // of a rotation.
            let ca_changes = kv.watch(CA_KEY, kv.revision());
            let now = current_unix_time();
            let result = ClusterCas::load(&*kv)
                .and_then(|cas| Ok(cas.serving_authority()?.with_limited_lifetime(now)))
                .and_then(|ca| self.sign_for_members(&ca, &roster, &settings, &private_key));
            let renewal_time = match result {
                Ok(()) => now + CERTIFICATE_LIFETIME / 3 * 2,
                Err(error) => {
                    tracing::debug!(error = format_args!("{error:#}"), "cannot sign serving certificate yet");
                    now + RETRY_SECONDS
                }
            };
            let Ok(mut ca_watch) = ca_changes else {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                continue;
            };
            tokio::select! {
                changed = members.changed() => if changed.is_err() { return },
                () = system_clock::sleep_until(renewal_time) => {}
                event = ca_watch.next() => if event.is_none() {
                    // The watch ends when a snapshot replaces the content of the replica.
                    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                },
            }
        }
    }

    fn sign_for_members(
        &self,
        ca: &CertificateAuthority,
        roster: &MemberRoster,
        settings: &ClusterSettings,
        key: &str,
    ) -> Result<()> {
        let members = roster.get();
        let names: Vec<&str> = members.iter().map(|m| m.name.as_str()).collect();
        let qualified_service_name = format!("kubernetes.default.svc.{}", settings.domain);
        let names: Vec<&str> = names.into_iter().chain([qualified_service_name.as_str()]).collect();
        let mut addresses: Vec<IpAddr> =
            vec![Ipv4Addr::LOCALHOST.into(), std::net::Ipv6Addr::LOCALHOST.into()];
        addresses.extend(settings.api_service_ips());
        addresses.extend(members.iter().flat_map(|m| m.addresses.iter().copied()));
        self.replace(&ca.sign_api_serving_certificate(key, &names, &addresses)?)
    }
}

impl ResolvesServerCert for ServingCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.certified_key.read().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Loads the CA that signs certificates of nodes and users from this node's replica of the store.
pub fn load_certificate_authority(kv: &dyn Kv) -> Result<CertificateAuthority> {
    ClusterCas::load(kv)?.signing_authority()
}
