//! Reads and writes Secrets. A write fails if the Secret was created or changed after it was read.

use api_client::{ApiClient, ApiError, ResourceApi};
use certificate_rules::{
    CERTIFICATES_NAMESPACE, CertificateFailure, CertificateFailureCause, ISSUER_ANNOTATION, MANAGED_LABEL,
    MANAGED_LABEL_VALUE, SecretContent, TlsSecretName, is_managed_secret,
};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube_core::ResourceExt;
use kube_core::params::{DeleteParams, Preconditions};

use crate::chain::ChainWithKey;
use crate::new_failure;

const CHAIN_ENTRY: &str = "tls.crt";
const KEY_ENTRY: &str = "tls.key";
pub(crate) const CA_ENTRY: &str = "ca.crt";

pub(crate) fn system_secret_name(name: &str) -> TlsSecretName {
    TlsSecretName::new(CERTIFICATES_NAMESPACE, name)
}

pub(crate) fn describe_write_error(error: ApiError) -> CertificateFailure {
    new_failure(CertificateFailureCause::SecretNotWritten, &error.user_message())
}

/// A Secret as it was read. A missing Secret is empty, and `save` creates it.
pub(crate) struct EditedSecret {
    api: ResourceApi<Secret>,
    secret: Secret,
    is_changed: bool,
}

impl EditedSecret {
    pub async fn read(client: &ApiClient, name: &TlsSecretName) -> Result<Self, ApiError> {
        let api = ResourceApi::<Secret>::namespaced(client.clone(), &name.namespace);
        let mut secret = api.get_opt(&name.name).await?.unwrap_or_default();
        secret.metadata.name = Some(name.name.clone());
        Ok(Self { api, secret, is_changed: false })
    }

    pub fn exists(&self) -> bool {
        self.secret.metadata.resource_version.is_some()
    }

    pub fn entries(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.secret.data.iter().flatten().map(|(key, value)| (key.as_str(), value.0.as_slice()))
    }

    /// A missing entry is empty.
    pub fn entry(&self, key: &str) -> &[u8] {
        self.entries().find(|entry| entry.0 == key).unwrap_or_default().1
    }

    pub fn text(&self, key: &str) -> &str {
        str::from_utf8(self.entry(key)).unwrap_or_default()
    }

    pub fn set_entry(&mut self, key: &str, value: &[u8]) {
        self.is_changed |= self.entry(key) != value;
        self.secret.data.get_or_insert_default().insert(key.to_owned(), ByteString(value.to_vec()));
    }

    /// Writes nothing if no entry has changed.
    pub async fn save(&mut self) -> Result<(), ApiError> {
        if self.is_changed {
            self.secret = match self.exists() {
                true => self.api.replace(&self.secret.name_any(), &self.secret).await?,
                false => self.api.create(&self.secret).await?,
            };
            self.is_changed = false;
        }
        Ok(())
    }

    pub async fn delete(self) -> Result<(), ApiError> {
        let preconditions = Preconditions { resource_version: self.secret.resource_version(), uid: None };
        self.api.delete(&self.secret.name_any(), &DeleteParams::default().preconditions(preconditions)).await
    }

    pub fn is_foreign(&self) -> bool {
        self.exists() && !is_managed_secret(self.secret.labels(), self.secret.annotations())
    }

    pub fn chain(&self) -> ChainWithKey<'_> {
        let issuer = self.secret.annotations().get(ISSUER_ANNOTATION).map_or("", String::as_str);
        ChainWithKey { chain_pem: self.entry(CHAIN_ENTRY), key_pem: self.entry(KEY_ENTRY), issuer }
    }

    pub fn set_chain(
        &mut self,
        chain: &ChainWithKey<'_>,
        home_ca_pem: Option<&str>,
    ) -> Result<(), CertificateFailure> {
        if self.is_foreign() {
            return Err(CertificateFailureCause::ForeignSecret.into());
        }
        // Another `ca.crt` is the owner's, for example the CA of client certificates.
        if home_ca::fingerprint(self.text(CA_ENTRY)).is_some_and(|ca| ca == self.chain().issuer) {
            self.secret.data.get_or_insert_default().remove(CA_ENTRY);
        }
        if let Some(pem) = home_ca_pem.filter(|_| self.entry(CA_ENTRY).is_empty()) {
            self.set_entry(CA_ENTRY, pem.as_bytes());
        }
        self.secret.type_.get_or_insert_with(|| "kubernetes.io/tls".to_owned());
        self.secret.labels_mut().insert(MANAGED_LABEL.to_owned(), MANAGED_LABEL_VALUE.to_owned());
        self.secret.annotations_mut().insert(ISSUER_ANNOTATION.to_owned(), chain.issuer.to_owned());
        self.set_entry(CHAIN_ENTRY, chain.chain_pem);
        self.set_entry(KEY_ENTRY, chain.key_pem);
        Ok(())
    }

    pub fn tls_content(&self) -> SecretContent {
        if self.is_foreign() {
            return SecretContent::Foreign;
        }
        self.chain().parse().map_or(SecretContent::Missing, SecretContent::Issued)
    }
}

/// `home_ca_pem` is the certificate of the home CA if that CA has signed the chain.
pub(crate) async fn write_tls_secret(
    client: &ApiClient,
    name: &TlsSecretName,
    chain: &ChainWithKey<'_>,
    home_ca_pem: Option<&str>,
) -> Result<(), CertificateFailure> {
    let mut edited = EditedSecret::read(client, name).await.map_err(describe_write_error)?;
    edited.set_chain(chain, home_ca_pem)?;
    edited.save().await.map_err(describe_write_error)?;
    tracing::info!(secret = %name, "stored certificate");
    Ok(())
}

#[cfg(test)]
mod tests {
    use api_client::testing::FakeApiServer;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn secret_that_appears_during_an_order_is_not_overwritten() {
        let (server, path) = (FakeApiServer::new(), "/api/v1/namespaces/shop/secrets/tls");
        let stored = server.put(path, json!({"metadata": {"name": "tls", "namespace": "shop"}}));
        let chain = ChainWithKey { chain_pem: b"chain", key_pem: b"key", issuer: "" };
        let result =
            write_tls_secret(&server.client(), &TlsSecretName::new("shop", "tls"), &chain, None).await;
        assert_eq!(result, Err(CertificateFailureCause::ForeignSecret.into()));
        assert_eq!(server.get(path), Some(stored));
    }

    #[tokio::test]
    async fn renewal_keeps_the_ca_that_the_owner_has_added() {
        let (server, name) = (FakeApiServer::new(), TlsSecretName::new("shop", "tls"));
        let chain = |chain_pem| ChainWithKey { chain_pem, key_pem: b"key", issuer: "home" };
        write_tls_secret(&server.client(), &name, &chain(b"first"), Some("CA of clients")).await.unwrap();
        write_tls_secret(&server.client(), &name, &chain(b"second"), Some("home CA")).await.unwrap();
        let secret = EditedSecret::read(&server.client(), &name).await.unwrap();
        assert_eq!([secret.text(CHAIN_ENTRY), secret.text(CA_ENTRY)], ["second", "CA of clients"]);
    }

    #[tokio::test]
    async fn public_certificate_removes_only_the_home_ca_from_the_secret() {
        let (server, name) = (FakeApiServer::new(), TlsSecretName::new("shop", "tls"));
        let (client, ca) = (server.client(), home_ca::HomeCa::create().unwrap());
        let fingerprint = home_ca::fingerprint(ca.certificate_pem()).unwrap();
        let chain = |issuer| ChainWithKey { chain_pem: b"chain", key_pem: b"key", issuer };
        let public = ChainWithKey { chain_pem: b"other", ..chain("https://ca.test/") };
        for (previous_issuer, expected) in [(fingerprint.as_str(), ""), (public.issuer, ca.certificate_pem())]
        {
            write_tls_secret(&client, &name, &chain(previous_issuer), Some(ca.certificate_pem()))
                .await
                .unwrap();
            write_tls_secret(&client, &name, &public, None).await.unwrap();
            assert_eq!(EditedSecret::read(&client, &name).await.unwrap().text(CA_ENTRY), expected);
        }
    }
}
