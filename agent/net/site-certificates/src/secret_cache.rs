//! Remembers what the TLS Secrets contain. Otherwise each change of one site would read and parse the Secrets of all sites.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::{ApiClient, ApiError};
use certificate_rules::{SecretContent, SecretContents, TlsSecretName, WantedCertificate};
use parking_lot::Mutex;
use store::{Kv, Revision};

use crate::secrets::{CA_ENTRY, EditedSecret};

pub(crate) fn secret_store_key(name: &TlsSecretName) -> String {
    format!("/registry/core/secrets/{name}")
}

pub(crate) fn secret_names(certificates: &[WantedCertificate]) -> Vec<TlsSecretName> {
    certificates.iter().map(|wanted| wanted.secret.clone()).collect()
}

/// Each read compares the entries with the revisions in the leader's store, so no result is outdated.
pub(crate) struct SecretCache {
    kv: Arc<dyn Kv>,
    entries: Mutex<BTreeMap<TlsSecretName, CachedSecret>>,
}

struct CachedSecret {
    revision: Option<Revision>,
    content: SecretContent,
    has_ca_entry: bool,
}

impl SecretCache {
    pub fn new(kv: Arc<dyn Kv>) -> Self {
        Self { kv, entries: Mutex::default() }
    }

    pub fn revision_of(&self, name: &TlsSecretName) -> Option<Revision> {
        self.kv.get(&secret_store_key(name)).map(|record| record.mod_revision)
    }

    pub async fn read_contents(
        &self,
        client: &ApiClient,
        names: &[TlsSecretName],
    ) -> Result<SecretContents, ApiError> {
        self.entries.lock().retain(|name, cached| cached.revision == self.revision_of(name));
        let mut contents = SecretContents::new();
        for name in names {
            let revision = self.revision_of(name);
            if revision.is_some() && !self.entries.lock().contains_key(name) {
                let secret = EditedSecret::read(client, name).await?;
                let (content, has_ca_entry) = (secret.tls_content(), !secret.entry(CA_ENTRY).is_empty());
                self.entries.lock().insert(name.clone(), CachedSecret { revision, content, has_ca_entry });
            }
            let content = self.entries.lock().get(name).map(|cached| cached.content.clone());
            contents.insert(name.clone(), content.unwrap_or(SecretContent::Missing));
        }
        Ok(contents)
    }

    /// Whether the Secret had a certificate of this issuer, but no `ca.crt`, when it was last read.
    pub fn lacks_ca_entry(&self, name: &TlsSecretName, issuer: &str) -> bool {
        self.entries.lock().get(name).is_some_and(|cached| {
            !cached.has_ca_entry && cached.content.certificate().is_some_and(|issued| issued.issuer == issuer)
        })
    }
}
