//! Checks the content of a node's files that have no checksum: those that an earlier version or a user has written.

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use crate::pki::{self, CertificateAndKey};

/// Checks that there is at least one CA, and that each has signed itself.
pub fn verify_cas(cas: &str) -> Result<()> {
    let certificates = CertificateDer::pem_slice_iter(cas.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    ensure!(!certificates.is_empty(), "it contains no certificate");
    let is_signed = |certificate| pki::find_issuer(certificate, cas).is_some();
    ensure!(certificates.iter().all(is_signed), "the signature of a certificate is invalid");
    Ok(())
}

/// Checks a certificate against its key and the trusted CAs. Each of them is `None` if it is lost.
pub fn verify_certificate(certificate: &str, key: Option<&str>, cas: Option<&str>) -> Result<()> {
    let der = CertificateDer::from_pem_slice(certificate.as_bytes())?;
    ensure!(cas.is_none_or(|cas| pki::find_issuer(&der, cas).is_some()), "no trusted CA has signed it");
    let Some(key) = key else { return Ok(()) };
    let pair = CertificateAndKey { certificate: certificate.to_owned(), key: key.to_owned() };
    pki::to_rustls_certified_key(&pair)?.keys_match().context("the certificate belongs to another key")
}

/// Accepts what users may add to a kubeconfig, such as other clusters and users.
pub fn verify_kubeconfig(kubeconfig: &str) -> Result<()> {
    for section in ["clusters", "users", "contexts"] {
        ensure!(kubeconfig.contains(section), "it has no {section}");
    }
    let decode_fields = |name: &str| -> Result<Vec<String>> {
        let values = kubeconfig.lines().filter_map(|line| line.trim().strip_prefix(name));
        values
            .map(|value| Ok(String::from_utf8(BASE64.decode(value.trim().trim_matches(['"', '\'']))?)?))
            .collect()
    };
    for cas in decode_fields("certificate-authority-data:")? {
        CertificateDer::from_pem_slice(cas.as_bytes())?;
    }
    match (&*decode_fields("client-certificate-data:")?, &*decode_fields("client-key-data:")?) {
        ([certificate], [key]) => verify_certificate(certificate, Some(key), None),
        _ => Ok(()),
    }
}
