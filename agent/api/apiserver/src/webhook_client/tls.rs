//! TLS configurations for outgoing connections. Servers are verified with a CA bundle, with the system's CAs,
//! or, where upstream does not verify them either, not at all.

use parking_lot::Mutex;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, Error};
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use tls_trust::{
    AcceptAnyServerCertificate, TrustError, TrustedCertificates, client_config_builder, load_certified_key,
};

/// Why a TLS configuration cannot be built. API clients see these messages.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsConfigError {
    #[error("cannot read the client certificate")]
    InvalidClientCertificate(#[source] rustls::pki_types::pem::Error),
    #[error("cannot use the client certificate")]
    UnusableClientCertificate(#[source] Error),
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    NoCertificates,
    #[error("unable to load root certificates")]
    InvalidPem(#[source] rustls::pki_types::pem::Error),
    #[error("unable to load root certificates")]
    InvalidRoots(#[source] TrustError),
    #[error("this host has no CA certificates: set caBundle")]
    NoSystemCertificates,
}

const MAX_CACHED_CONFIGS: usize = 64;
const MAX_CERTIFICATES_PER_BUNDLE: usize = 256;

/// TLS client configurations. They are cached, so that later connections can resume a TLS session.
#[derive(Default)]
pub(crate) struct TlsClientConfigs {
    /// Sent to servers that ask for a client certificate; most do not.
    client_certificate: Option<Arc<SingleCertAndKey>>,
    by_ca_bundle: Mutex<HashMap<Vec<u8>, Arc<ClientConfig>>>,
    insecure: OnceLock<Arc<ClientConfig>>,
}

impl TlsClientConfigs {
    /// Returns configurations that present this client certificate (PEM).
    pub fn with_client_certificate(certificate: &[u8], key: &[u8]) -> Result<Self, TlsConfigError> {
        let key = PrivateKeyDer::from_pem_slice(key).map_err(TlsConfigError::InvalidClientCertificate)?;
        let certified_key = load_certified_key(parse_certificates(certificate)?, key);
        let client_certificate =
            SingleCertAndKey::from(certified_key.map_err(TlsConfigError::UnusableClientCertificate)?);
        Ok(Self { client_certificate: Some(Arc::new(client_certificate)), ..Self::default() })
    }

    /// Returns a configuration that trusts the CAs in a PEM bundle, or the system's CAs if the bundle is
    /// empty.
    pub fn for_ca_bundle(&self, bundle: &[u8]) -> Result<Arc<ClientConfig>, TlsConfigError> {
        let find_config = |map: &HashMap<Vec<u8>, Arc<ClientConfig>>| map.get(bundle).cloned();
        if let Some(config) = find_config(&self.by_ca_bundle.lock()) {
            return Ok(config);
        }
        let trusted = if bundle.is_empty() {
            TrustedCertificates::from_system().map_err(|_| TlsConfigError::NoSystemCertificates)?
        } else {
            TrustedCertificates::new(parse_certificates(bundle)?).map_err(TlsConfigError::InvalidRoots)?
        };
        let config = Arc::new(self.build_client_config(trusted));
        let mut map = self.by_ca_bundle.lock();
        if map.len() >= MAX_CACHED_CONFIGS {
            map.clear();
        }
        map.insert(bundle.to_vec(), Arc::clone(&config));
        Ok(config)
    }

    /// Returns a configuration that accepts every server certificate. The API proxy needs it for pods and
    /// services, whose CAs are unknown.
    pub fn insecure(&self) -> Arc<ClientConfig> {
        Arc::clone(
            self.insecure
                .get_or_init(|| Arc::new(self.build_client_config(AcceptAnyServerCertificate::default()))),
        )
    }

    fn build_client_config(&self, verifier: impl ServerCertVerifier + 'static) -> ClientConfig {
        let builder = client_config_builder(verifier);
        match &self.client_certificate {
            Some(certificate) => builder.with_client_cert_resolver(certificate.clone()),
            None => builder.with_no_client_auth(),
        }
    }
}

fn parse_certificates(bundle: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsConfigError> {
    let result: Result<Vec<_>, _> =
        CertificateDer::pem_slice_iter(bundle).take(MAX_CERTIFICATES_PER_BUNDLE).collect();
    match result {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(TlsConfigError::NoCertificates),
        Err(error) => Err(TlsConfigError::InvalidPem(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ca_bundle_is_refused() {
        let error = TlsClientConfigs::default().for_ca_bundle(b"no certificate").unwrap_err();
        assert_eq!(error.to_string(), "unable to load root certificates: unable to parse bytes as PEM block");
    }
}
