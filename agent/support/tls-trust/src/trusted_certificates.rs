//! The verifier for servers whose CA is known.

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::parse_x509_certificate;

/// Why no server could be trusted.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error("no valid X.509 certificate was found")]
    NoCertificates,
    #[error("this host has no CA certificates: install the package ca-certificates")]
    NoSystemCertificates,
}

/// Accepts a server whose certificate is one of the trusted ones, or has a chain to one. In both cases, the certificate
/// has to be valid at this time, for a server, and for the server's name.
#[derive(Debug)]
pub struct TrustedCertificates {
    roots: RootCertStore,
    certificates: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustedCertificates {
    /// Trusts only these certificates. As in Go, invalid ones are skipped.
    ///
    /// # Errors
    /// If none is valid.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Self, TrustError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        if roots.is_empty() {
            return Err(TrustError::NoCertificates);
        }
        let algorithms = crate::crypto_provider().signature_verification_algorithms;
        Ok(Self { roots, certificates, algorithms })
    }

    /// Trusts the CAs of this host, which are read from its disk.
    ///
    /// # Errors
    /// If it has none.
    pub fn from_system() -> Result<Self, TrustError> {
        Self::new(rustls_native_certs::load_native_certs().certs)
            .map_err(|_| TrustError::NoSystemCertificates)
    }

    /// Also trusts the CAs of this host, if it has any.
    #[must_use]
    pub fn with_system_certificates(mut self) -> Self {
        let certificates = rustls_native_certs::load_native_certs().certs;
        self.roots.add_parsable_certificates(certificates.iter().cloned());
        self.certificates.extend(certificates);
        self
    }

    /// Whether a certificate is marked as a CA, and was signed directly by a trusted CA that may sign any name.
    /// `openssl req -x509 -CA` creates server certificates of this kind.
    fn is_ca_of_trusted_issuer(&self, certificate: &X509Certificate<'_>) -> bool {
        let algorithm = &certificate.signature_algorithm.algorithm;
        if !certificate.is_ca() || [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(algorithm) {
            return false;
        }
        let mut issuers = self.certificates.iter().filter_map(|der| parse_x509_certificate(der).ok());
        issuers.any(|(_, issuer)| {
            issuer.subject().as_raw() == certificate.issuer().as_raw()
                && issuer.is_ca()
                && matches!(issuer.name_constraints(), Ok(None))
                && certificate.verify_signature(Some(issuer.public_key())).is_ok()
        })
    }
}

impl ServerCertVerifier for TrustedCertificates {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // Like Go, the parser refuses X.509 version 1, because such a certificate cannot contain the names of a server.
        let parsed = ParsedCertificate::try_from(certificate)?;
        let (roots, algorithms) = (&self.roots, self.algorithms.all);
        if let Err(error) =
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, algorithms)
        {
            let Ok((_, fields)) = parse_x509_certificate(certificate) else { return Err(error) };
            if !self.certificates.contains(certificate) && !self.is_ca_of_trusted_issuer(&fields) {
                return Err(error);
            }
            verify_validity_and_purpose(&fields, now)?;
        }
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn verify_validity_and_purpose(
    certificate: &X509Certificate<'_>,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }
    match certificate.extended_key_usage() {
        Ok(None) => Ok(()),
        Ok(Some(usage)) if usage.value.server_auth || usage.value.any => Ok(()),
        Ok(Some(_)) => Err(CertificateError::InvalidPurpose),
        Err(_) => Err(CertificateError::BadEncoding),
    }
}
