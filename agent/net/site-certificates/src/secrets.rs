//! Reads and writes Secrets. A write fails if the Secret was created or changed after it was read.

use api_client::{ApiClient, ApiError, ResourceApi};
use certificate_rules::{
    CERTIFICATES_NAMESPACE, CertificateFailure, CertificateFailureCause, ISSUER_ANNOTATION, MANAGED_LABEL,
    MANAGED_LABEL_VALUE, SecretContent, SecretContents, TlsSecretName, WantedCertificate, is_managed_secret,
};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube_core::ResourceExt;
use kube_core::params::{DeleteParams, Preconditions};

use crate::chain::ChainWithKey;
use crate::new_failure;

const CHAIN_ENTRY: &str = "tls.crt";
const KEY_ENTRY: &str = "tls.key";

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

    fn is_foreign(&self) -> bool {
        self.exists() && !is_managed_secret(self.secret.labels(), self.secret.annotations())
    }

    pub fn tls_content(&self) -> SecretContent {
        if self.is_foreign() {
            return SecretContent::Foreign;
        }
        let issuer = self.secret.annotations().get(ISSUER_ANNOTATION).map_or("", String::as_str);
        let chain =
            ChainWithKey { chain_pem: self.entry(CHAIN_ENTRY), key_pem: self.entry(KEY_ENTRY), issuer };
        chain.parse().map_or(SecretContent::Missing, SecretContent::Issued)
    }
}

pub(crate) async fn read_contents(
    client: &ApiClient,
    certificates: &[WantedCertificate],
) -> Result<SecretContents, ApiError> {
    let mut contents = SecretContents::new();
    for wanted in certificates {
        let content = EditedSecret::read(client, &wanted.secret).await?.tls_content();
        contents.insert(wanted.secret.clone(), content);
    }
    Ok(contents)
}

/// Leaves out the certificates whose Secret cannot be created, because its namespace is being deleted. The deletion can remove
/// a Secret before its site, and an order would then use up a limit of the CA for nothing.
pub(crate) async fn select_storable(
    client: &ApiClient,
    certificates: &[WantedCertificate],
    contents: &SecretContents,
) -> Result<Vec<WantedCertificate>, ApiError> {
    let namespaces = ResourceApi::<Namespace>::all(client.clone());
    let is_active = |namespace: Namespace| namespace.metadata.deletion_timestamp.is_none();
    let mut storable = Vec::new();
    for wanted in certificates {
        if contents.get(&wanted.secret) != Some(&SecretContent::Missing)
            || namespaces.get_opt(&wanted.secret.namespace).await?.is_some_and(is_active)
        {
            storable.push(wanted.clone());
        }
    }
    Ok(storable)
}

pub(crate) async fn write_tls_secret(
    client: &ApiClient,
    name: &TlsSecretName,
    chain: &ChainWithKey<'_>,
) -> Result<(), CertificateFailure> {
    let mut edited = EditedSecret::read(client, name).await.map_err(describe_write_error)?;
    if edited.is_foreign() {
        return Err(CertificateFailureCause::ForeignSecret.into());
    }
    edited.secret.type_.get_or_insert_with(|| "kubernetes.io/tls".to_owned());
    edited.secret.labels_mut().insert(MANAGED_LABEL.to_owned(), MANAGED_LABEL_VALUE.to_owned());
    edited.secret.annotations_mut().insert(ISSUER_ANNOTATION.to_owned(), chain.issuer.to_owned());
    edited.set_entry(CHAIN_ENTRY, chain.chain_pem);
    edited.set_entry(KEY_ENTRY, chain.key_pem);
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
        let result = write_tls_secret(&server.client(), &TlsSecretName::new("shop", "tls"), &chain).await;
        assert_eq!(result, Err(CertificateFailureCause::ForeignSecret.into()));
        assert_eq!(server.get(path), Some(stored));
    }

    #[tokio::test]
    async fn certificate_is_storable_only_in_an_active_namespace() {
        let server = FakeApiServer::new();
        server.put("/api/v1/namespaces/active", json!({"metadata": {"name": "active"}}));
        let metadata = json!({"name": "terminating", "deletionTimestamp": "2027-01-01T00:00:00Z"});
        server.put("/api/v1/namespaces/terminating", json!({"metadata": metadata}));
        let wanted = ["active", "terminating", "deleted"].map(|namespace| WantedCertificate {
            secret: TlsSecretName::new(namespace, "tls"),
            ..Default::default()
        });
        let contents = read_contents(&server.client(), &wanted).await.expect("the API answers");
        let storable = select_storable(&server.client(), &wanted, &contents).await.expect("the API answers");
        assert_eq!(storable, wanted[..1]);
    }
}
