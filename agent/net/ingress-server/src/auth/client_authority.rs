//! Verifies the certificates of clients with the CAs in a Secret.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use k8s_openapi::ByteString;
use ring::digest::{Context, SHA256};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{DistinguishedName, RootCertStore};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::x509::X509Version;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

#[derive(Clone, Debug)]
pub struct ClientAuthority {
    /// Authorities with the same digest accept the same certificates.
    pub digest: Vec<u8>,
    certificates: Vec<CertificateDer<'static>>,
    verifier: Arc<dyn ClientCertVerifier>,
    revoked: HashSet<CertificateId>,
    max_intermediates: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct CertificateId {
    issuer: Vec<u8>,
    serial: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientAuthorityError {
    #[error("it needs the key ca.crt with the certificate of the CA as PEM")]
    NoCertificate,
    #[error("its key ca.crl has to be a certificate revocation list as PEM")]
    InvalidRevocationList,
}

impl ClientAuthority {
    pub fn from_secret(
        data: &BTreeMap<String, ByteString>,
        max_intermediates: usize,
    ) -> Result<Self, ClientAuthorityError> {
        let [bundle, lists] = ["ca.crt", "ca.crl"].map(|key| data.get(key).map_or(&[][..], |value| &value.0));
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(bundle).flatten().collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), tls_trust::crypto_provider());
        let verifier = verifier.build().map_err(|_| ClientAuthorityError::NoCertificate)?;
        let revoked = read_revocation_lists(lists).ok_or(ClientAuthorityError::InvalidRevocationList)?;
        let mut digest = Context::new(&SHA256);
        for part in [&max_intermediates.to_be_bytes()[..], &bundle.len().to_be_bytes(), bundle, lists] {
            digest.update(part);
        }
        Ok(Self {
            digest: digest.finish().as_ref().to_vec(),
            certificates,
            verifier,
            revoked,
            max_intermediates,
        })
    }

    pub fn names(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    /// `chain` begins with the certificate of the client.
    pub fn accepts(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> bool {
        let chain = &chain[..chain.len().min(self.max_intermediates.saturating_add(1))];
        let parsed: Option<Vec<_>> =
            chain.iter().map(|der| Some(parse_x509_certificate(der).ok()?.1)).collect();
        let Some(parsed @ [leaf, ..]) = parsed.as_deref() else { return false };
        let is_revoked = |certificate: &X509Certificate<'_>| {
            let (issuer, serial) =
                (certificate.issuer().as_raw().to_vec(), certificate.raw_serial().to_vec());
            self.revoked.contains(&CertificateId { issuer, serial })
        };
        !parsed.iter().any(is_revoked)
            && (self.verifier.verify_client_cert(&chain[0], &chain[1..], now).is_ok()
                || self.accepts_openssl_default(leaf, now))
    }

    /// rustls refuses X.509 version 1 and certificates that are marked as a CA. nginx accepts both, and OpenSSL creates
    /// them by default. Here, they have to be signed directly by one of the CAs.
    fn accepts_openssl_default(&self, certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
        let (validity, now) = (certificate.validity(), i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        let is_for_clients = certificate
            .extended_key_usage()
            .is_ok_and(|usage| usage.is_none_or(|usage| usage.value.client_auth || usage.value.any));
        let is_version_1_or_ca =
            |fields: &X509Certificate<'_>| fields.version() == X509Version::V1 || fields.is_ca();
        let mut issuers = self.certificates.iter().filter_map(|der| parse_x509_certificate(der).ok());
        is_version_1_or_ca(certificate)
            && is_for_clients
            && (validity.not_before.timestamp()..=validity.not_after.timestamp()).contains(&now)
            && ![OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA]
                .contains(&certificate.signature_algorithm.algorithm)
            && issuers.any(|(_, issuer)| {
                issuer.subject().as_raw() == certificate.issuer().as_raw()
                    && is_version_1_or_ca(&issuer)
                    && matches!(issuer.name_constraints(), Ok(None))
                    && certificate.verify_signature(Some(issuer.public_key())).is_ok()
            })
    }
}

/// The lists come from the same Secret as the CAs, so their signatures prove nothing. rustls would refuse the lists of
/// version 1 that `openssl ca` writes.
fn read_revocation_lists(pem: &[u8]) -> Option<HashSet<CertificateId>> {
    let lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(pem).collect::<Result<_, _>>().ok()?;
    let mut revoked = HashSet::new();
    for der in &lists {
        let (_, list) = parse_x509_crl(der).ok()?;
        revoked.extend(list.iter_revoked_certificates().map(|entry| CertificateId {
            issuer: list.issuer().as_raw().to_vec(),
            serial: entry.raw_serial().to_vec(),
        }));
    }
    (!lists.is_empty() || pem.trim_ascii().is_empty()).then_some(revoked)
}
