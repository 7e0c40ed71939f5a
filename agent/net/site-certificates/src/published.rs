//! Writes the ConfigMap that all nodes read.

use api_client::{ApiClient, ApiError, ResourceApi};
use certificate_rules::{
    CERTIFICATES_NAMESPACE, ListedCertificate, PUBLISHED_KEY, PUBLISHED_NAME, PublishedCertificates,
};
use k8s_openapi::api::core::v1::ConfigMap;

pub(crate) struct PublishedConfigMap {
    api: ResourceApi<ConfigMap>,
    stored: Option<ConfigMap>,
}

impl PublishedConfigMap {
    pub async fn read(client: &ApiClient) -> Result<Self, ApiError> {
        let api = ResourceApi::namespaced(client.clone(), CERTIFICATES_NAMESPACE);
        Ok(Self { stored: api.get_opt(PUBLISHED_NAME).await?, api })
    }

    pub fn exists(&self) -> bool {
        self.stored.is_some()
    }

    pub fn parse(&self) -> Option<PublishedCertificates> {
        PublishedCertificates::parse(self.stored.as_ref()?.data.as_ref()?).ok()
    }

    /// Writes nothing if the content stays the same.
    pub async fn write(self, content: &PublishedCertificates) -> Result<(), ApiError> {
        if self.parse().as_ref() == Some(content) {
            return Ok(());
        }
        let json = serde_json::to_string(content).map_err(|error| ApiError::Service(error.into()))?;
        let (exists, mut object) = (self.exists(), self.stored.unwrap_or_default());
        object.metadata.name = Some(PUBLISHED_NAME.to_owned());
        object.data = Some([(PUBLISHED_KEY.to_owned(), json)].into());
        match exists {
            true => self.api.replace(PUBLISHED_NAME, &object).await.map(drop),
            false => self.api.create(&object).await.map(drop),
        }
    }
}

/// A problem must not end before its certificate is issued. A new leader does not know all failures at first, and an order
/// can still fail after the CA has become reachable.
pub(crate) fn keep_previous_failures(list: &mut [ListedCertificate], previous: &[ListedCertificate]) {
    for listed in list.iter_mut().filter(|listed| listed.failure.is_none()) {
        let is_same = |old: &&ListedCertificate| {
            old.secret == listed.secret && old.hosts == listed.hosts && old.expires_at == listed.expires_at
        };
        if let Some(old) = previous.iter().find(is_same) {
            (listed.failure, listed.renews_at) = (old.failure.clone(), old.renews_at);
        }
    }
}
