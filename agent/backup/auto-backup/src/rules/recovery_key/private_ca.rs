//! The certificates of a private CA are a part of the recovery key, so that each node and a new card trust the server.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::{RecoveryKey, RecoveryKeyError};

/// A PEM file in base64.
pub(crate) const CA_VARIABLE: &str = "BRAMBLE_CA_CERTIFICATE";

fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, RecoveryKeyError> {
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().unwrap_or_default();
    if certificates.is_empty() {
        Err(RecoveryKeyError::MissingVariable(CA_VARIABLE))
    } else {
        Ok(certificates)
    }
}

impl RecoveryKey {
    /// Takes only the certificates, because a server's PEM file often also has its private key.
    pub fn set_ca_certificates(&mut self, pem: &str) -> Result<(), RecoveryKeyError> {
        let blocks = parse_certificates(pem.as_bytes())?.into_iter().map(|certificate| {
            format!(
                "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
                BASE64.encode(certificate)
            )
        });
        self.set_encoded(CA_VARIABLE, String::from_iter(blocks).as_bytes());
        Ok(())
    }

    pub(crate) fn ca_certificates(&self) -> Result<Vec<CertificateDer<'static>>, RecoveryKeyError> {
        self.get(CA_VARIABLE).map_or(Ok(Vec::new()), |_| parse_certificates(&self.decode(CA_VARIABLE)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_key_stays_out_of_the_recovery_key() {
        let block = |kind| format!("-----BEGIN {kind}-----\nAAAA\n-----END {kind}-----\n");
        let mut key = RecoveryKey::default();
        assert!(key.set_ca_certificates(&block("PRIVATE KEY")).is_err());
        key.set_ca_certificates(&(block("PRIVATE KEY") + &block("CERTIFICATE"))).unwrap();
        assert_eq!(key.decode(CA_VARIABLE).unwrap(), block("CERTIFICATE").as_bytes());
    }
}
