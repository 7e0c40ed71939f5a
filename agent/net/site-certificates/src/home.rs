//! Keeps the home CA in its Secret, and signs the certificates that are due.

use api_client::{ApiClient, ApiError};
use certificate_rules::{
    CertificateFailure, CertificateFailureCause, CertificatePlan, HOME_CA_SECRET, IssuedCertificate,
    ListedCertificate, SecretContent, SecretContents, TlsSecretName, WantedCertificate,
};
use home_ca::{HomeCa, HomeCaError};

use crate::chain::ChainWithKey;
use crate::new_failure;
use crate::secret_cache::SecretCache;
use crate::secrets::{CA_ENTRY, EditedSecret, describe_write_error, system_secret_name, write_tls_secret};

/// Differs from the entry of a TLS Secret, so that no site can serve the CA's key.
const KEY_ENTRY: &str = "ca.key";

fn describe_ca_error(error: HomeCaError) -> CertificateFailure {
    new_failure(CertificateFailureCause::InvalidHomeCa, &sys::format_error_chain(&error))
}

/// A damaged CA is not replaced, because the owner's devices trust it and a backup can bring it back.
pub(crate) async fn load_or_create_home_ca(client: &ApiClient) -> Result<HomeCa, CertificateFailure> {
    let mut secret = EditedSecret::read(client, &system_secret_name(HOME_CA_SECRET))
        .await
        .map_err(describe_write_error)?;
    if !secret.exists() {
        let ca = HomeCa::create().map_err(describe_ca_error)?;
        secret.set_entry(CA_ENTRY, ca.certificate_pem().as_bytes());
        secret.set_entry(KEY_ENTRY, ca.key_pem().as_bytes());
        secret.save().await.map_err(describe_write_error)?;
        tracing::info!("created home CA");
    }
    HomeCa::load(secret.text(CA_ENTRY), secret.text(KEY_ENTRY)).map_err(describe_ca_error)
}

/// Adds the new certificates to `contents`, and lists all certificates of the home CA.
pub(crate) async fn renew_home_certificates(
    client: &ApiClient,
    secrets: &SecretCache,
    ca: &Result<HomeCa, CertificateFailure>,
    plan: &CertificatePlan,
    contents: &mut SecretContents,
) -> Vec<ListedCertificate> {
    let mut failures = Vec::new();
    if let Ok(ca) = ca {
        let fingerprint = home_ca::fingerprint(ca.certificate_pem()).unwrap_or_default();
        for wanted in plan.home.iter().filter(|wanted| secrets.lacks_ca_entry(&wanted.secret, &fingerprint)) {
            if let Err(error) = add_ca_entry(client, ca, &fingerprint, &wanted.secret).await {
                tracing::debug!(secret = %wanted.secret, error = error.user_message(), "cannot add home CA to Secret");
            }
        }
        let is_synchronized = sys::is_clock_synchronized() == Some(true);
        for wanted in plan.due_at_home(contents, &fingerprint, sys::unix_now(), is_synchronized) {
            match issue_certificate(client, ca, &fingerprint, wanted).await {
                Ok(issued) => drop(contents.insert(wanted.secret.clone(), SecretContent::Issued(issued))),
                Err(failure) => failures.push((&wanted.secret, failure)),
            }
        }
    }
    let mut list = plan.list_home(contents);
    for listed in list.iter_mut().filter(|listed| listed.failure.is_none()) {
        let own_failure = failures.iter().find(|(secret, _)| listed.secret.as_ref() == Some(*secret));
        listed.failure = own_failure.map(|(_, failure)| failure).or(ca.as_ref().err()).cloned();
    }
    list
}

/// Earlier releases have written Secrets without the CA's certificate.
async fn add_ca_entry(
    client: &ApiClient,
    ca: &HomeCa,
    fingerprint: &str,
    name: &TlsSecretName,
) -> Result<(), ApiError> {
    let mut secret = EditedSecret::read(client, name).await?;
    if !secret.is_foreign() && secret.chain().issuer == fingerprint && secret.entry(CA_ENTRY).is_empty() {
        secret.set_entry(CA_ENTRY, ca.certificate_pem().as_bytes());
    }
    secret.save().await
}

async fn issue_certificate(
    client: &ApiClient,
    ca: &HomeCa,
    fingerprint: &str,
    wanted: &WantedCertificate,
) -> Result<IssuedCertificate, CertificateFailure> {
    let now = sys::unix_now();
    let leaf = ca.issue(&wanted.hosts, now).map_err(describe_ca_error)?;
    let chain = ChainWithKey {
        chain_pem: leaf.certificate_pem.as_bytes(),
        key_pem: leaf.key_pem.as_bytes(),
        issuer: fingerprint,
    };
    let issued = chain.verify(&wanted.hosts, now)?;
    write_tls_secret(client, &wanted.secret, &chain, Some(ca.certificate_pem())).await?;
    Ok(issued)
}
