//! The API server of a new cluster, in memory and without a listener.

use std::sync::Arc;

use api_client::{ApiClient, ApiError};
use apiserver::{ApiServer, ApiServerConfig, BidirectionalStream, KubeletConnector, User};
use axum::body::{Body, to_bytes};
use http::{Method, Request, StatusCode, header};
use serde_json::Value;
use store::InMemoryKv;
use tokio::sync::watch;

use crate::{ManifestCheckError, TargetClusterSettings};

/// Webhooks would be called over the network. The other plugins need objects that controllers write.
const DISABLED_ADMISSION_PLUGINS: [&str; 4] =
    ["MutatingAdmissionWebhook", "ResourceQuota", "ServiceAccount", "ValidatingAdmissionWebhook"];
/// How many changes the stores keep for watches.
const KEPT_REVISIONS: usize = 1024;

pub(crate) struct TrialCluster {
    server: ApiServer,
    pub(crate) client: ApiClient,
    _leadership: watch::Sender<bool>,
}

pub(crate) struct TrialResponse {
    pub(crate) code: StatusCode,
    /// The object, or a Status after an error.
    pub(crate) body: Value,
    pub(crate) warnings: Vec<String>,
}

struct NoKubelets;

#[async_trait::async_trait]
impl KubeletConnector for NoKubelets {
    async fn connect(&self, _: &Value) -> std::io::Result<Box<dyn BidirectionalStream>> {
        Err(std::io::Error::other("the trial cluster has no nodes"))
    }
}

impl TrialCluster {
    pub(crate) async fn start(settings: &TargetClusterSettings) -> Result<Self, ManifestCheckError> {
        let config = ApiServerConfig {
            service_cidrs: settings.service_cidrs.clone(),
            dns_address: Some(settings.dns_address),
            disabled_admission_plugins: DISABLED_ADMISSION_PLUGINS.map(str::to_owned).into(),
            ..ApiServerConfig::default()
        };
        let (leadership, is_leader) = watch::channel(true);
        let new_store = || Arc::new(InMemoryKv::new(KEPT_REVISIONS));
        let server = ApiServer::new(config, new_store(), new_store(), is_leader, Arc::new(NoKubelets));
        server.bootstrap().await?;
        let client = server.in_process_client(User::admin());
        manifests::apply_builtin_definitions(&client).await?;
        cluster_settings::ensure_definition(&client).await?;
        ingress::create_ingress_class(&client).await?;
        Ok(Self { server, client, _leadership: leadership })
    }

    /// Sends an object, or with `PATCH` a merge patch. Unlike [`ApiClient`], this returns the server's warnings.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        object: &Value,
    ) -> Result<TrialResponse, ApiError> {
        let media_type =
            if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, media_type);
        let request = request.extension(User::admin()).body(Body::from(object.to_string()));
        let request = request.map_err(kube_core::request::Error::BuildRequest)?;
        let (head, body) = self.server.handle_in_process(request).await.into_parts();
        let bytes = to_bytes(body, usize::MAX).await.map_err(|error| ApiError::Service(error.into()))?;
        let warnings = head.headers.get_all(header::WARNING).iter().map(|value| {
            // Apart from its code, a warning is a quoted string with the escapes of JSON.
            let text = String::from_utf8_lossy(value.as_bytes());
            serde_json::from_str(text.trim_start_matches("299 - ")).unwrap_or_else(|_| text.to_string())
        });
        let body = serde_json::from_slice(&bytes).map_err(ApiError::InvalidResponse)?;
        Ok(TrialResponse { code: head.status, body, warnings: warnings.collect() })
    }
}
