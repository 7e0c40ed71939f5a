//! Certificates that have expired. Members of a cluster are identified by their keys and the member list, and
//! the clocks of Raspberry Pis may differ by years until a time server answers. So nodes accept an expired
//! certificate from each other, and the leader decides what its owner may do.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::{CertificateSubject, certificate_expiry};

/// Verifies certificates of servers, but not whether they have expired.
#[derive(Debug)]
pub(super) struct AcceptExpiredServers(pub Arc<dyn ServerCertVerifier>);

/// Verifies certificates of clients, but those of nodes may have expired.
#[derive(Debug)]
pub(super) struct AcceptExpiredNodes(pub Arc<dyn ClientCertVerifier>);

/// Returns `now`, or the last second at which the certificate was valid.
fn time_before_expiry(certificate: &CertificateDer<'_>, now: UnixTime) -> UnixTime {
    let expiry = certificate_expiry(certificate).ok().and_then(|expiry| u64::try_from(expiry).ok());
    expiry.map_or(now, |expiry| now.min(UnixTime::since_unix_epoch(Duration::from_secs(expiry))))
}

impl ServerCertVerifier for AcceptExpiredServers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let now = time_before_expiry(end_entity, now);
        self.0.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

impl ClientCertVerifier for AcceptExpiredNodes {
    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let is_node = CertificateSubject::from_certificate(end_entity).is_ok_and(|s| s.node_name().is_some());
        let now = if is_node { time_before_expiry(end_entity, now) } else { now };
        self.0.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
