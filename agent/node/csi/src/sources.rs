//! The API objects that the kubelet reads and caches for the volumes of pods.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;

pub type SourceError = Box<dyn std::error::Error + Send + Sync>;

#[async_trait::async_trait]
pub trait VolumeSources: Send + Sync {
    async fn read_secret(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<BTreeMap<String, Vec<u8>>, SourceError>;
    /// Returns a token of the pod's service account. An empty `audience` means the API server.
    async fn issue_token(&self, pod: &Pod, audience: &str, seconds: i64) -> Result<String, SourceError>;
}
