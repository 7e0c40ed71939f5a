//! The Kubernetes API server: one generic implementation for all kinds, which the crate `resources` describes
//! as data.
//!
//! It has four layers, and each uses only those below it:
//!
//! * `http` routes, authenticates and authorizes requests, and encodes responses.
//! * `verbs` creates, reads, changes and deletes objects.
//! * `admission` changes or rejects objects before they are stored.
//! * `storage` reads objects from the stores, and converts them between versions.
//!
//! Only the leader serves the API. All its state is in the store, so a new leader can continue at once. The
//! server does nothing on its own: work that follows a write, such as the removal of the objects of a deleted
//! CustomResourceDefinition, is done by controllers.

mod admission;
mod audit_policy;
mod authorization;
mod bootstrap;
mod config;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod http;
mod object;
mod processing_budget;
mod request;
mod service_account_tokens;
mod status;
mod storage;
mod verbs;
mod webhook_client;

pub use crate::http::{
    AuditLogLimits, AuditLogger, AuditPolicy, AuditPolicyError, ClientAddress, ClientCertificateExpiry,
    FRONT_PROXY_STORE_KEY, ForwardedScrape, KubeletConnector, ReadinessCheck, ReadinessSource,
    ResponseAbortToken, StaticTokens, StaticTokensError, relay_streams,
};
pub use admission::{ADMISSION_PLUGINS, replaced_node_writes, revoked_node_write};
pub use authorization::User;
pub use authorization::denied_accounts::DeniedAccount;
pub use bootstrap::ApiBootstrapError;
pub use config::ApiServerConfig;
pub use service_account_tokens::SERVICE_ACCOUNT_STORE_KEY;
pub use storage::{CONTROLLER_USER, csr_storage_key};
pub use verbs::CLUSTER_IP_PREFIX;
pub use webhook_client::BidirectionalStream;
pub use webhook_client::health::WebhookFailure;

use crate::http::{ComponentRequest, RequestHandler};
use ::http::{Request, Response};
use admission::AdmissionChain;
use api_client::ApiClient;
use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::Full;
use prometheus_text::MetricsText;
use service_account_tokens::ServiceAccountTokens;
use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use storage::ObjectStorage;
use store::Kv;
use verbs::ResourceVerbs;
use webhook_client::WebhookClient;

/// The API server. Cheap to clone.
#[derive(Clone)]
pub struct ApiServer {
    config: Arc<ApiServerConfig>,
    verbs: Arc<ResourceVerbs>,
    requests: Arc<RequestHandler>,
    storage: Arc<ObjectStorage>,
    webhook_client: Arc<WebhookClient>,
}

impl ApiServer {
    /// Uses two stores: the replicated one, and one in the leader's memory. Requests get status 503 unless
    /// `is_leader` is true.
    pub fn new(
        config: ApiServerConfig,
        durable: Arc<dyn Kv>,
        volatile: Arc<dyn Kv>,
        is_leader: tokio::sync::watch::Receiver<bool>,
        kubelets: Arc<dyn KubeletConnector>,
    ) -> Self {
        let config = Arc::new(config);
        let webhook_client = Arc::new(WebhookClient::new(config.max_body_bytes));
        let storage = Arc::new(ObjectStorage::new(durable, volatile, Arc::clone(&webhook_client)));
        let tokens = Arc::new(ServiceAccountTokens::new(
            Arc::clone(&storage),
            config.issuer.clone(),
            config.ca_certificates.clone(),
        ));
        let admission = AdmissionChain::new(
            Arc::clone(&storage),
            Arc::clone(&tokens),
            &webhook_client,
            &config.disabled_admission_plugins,
        );
        let verbs = Arc::new(ResourceVerbs::new(
            Arc::clone(&storage),
            admission,
            Arc::clone(&tokens),
            config.service_cidrs.clone(),
            config.node_port_range.clone(),
        ));
        let requests = Arc::new(RequestHandler::new(
            Arc::clone(&config),
            Arc::clone(&storage),
            Arc::clone(&verbs),
            tokens,
            is_leader,
            kubelets,
        ));
        Self { config, verbs, requests, storage, webhook_client }
    }

    /// Answers a request. The listener adds the authenticated user to the request's extensions; without a
    /// user, the request is anonymous.
    ///
    /// Without the box, each crate that awaits the future would compile its own copy of the request path.
    pub fn handle(&self, request: Request<Body>) -> BoxFuture<'_, Response<Body>> {
        Box::pin(self.requests.handle(request))
    }

    /// Answers a request of another component in that component's task. The work of both would occupy a shared thread
    /// for too long, so other tasks run before and after the server's part.
    pub async fn handle_in_process(&self, mut request: Request<Body>) -> Response<Body> {
        // The status pages pass on the tokens of users, whose limits apply.
        if request.extensions().get::<User>().is_some() {
            request.extensions_mut().insert(ComponentRequest);
        }
        tokio::task::yield_now().await;
        let response = self.handle(request).await;
        tokio::task::yield_now().await;
        response
    }

    /// Sets the function that adds the metrics of the controllers and the scheduler to `/metrics`.
    pub fn set_component_metrics(&self, append: impl Fn(&mut MetricsText) + Send + Sync + 'static) {
        self.requests.metrics.set_component_metrics(Box::new(append));
    }

    /// Returns the service accounts whose requests have been forbidden for `min_duration`. An account is forgotten after
    /// `max_pause` without such a request, or when its last request would be allowed.
    pub fn list_denied_accounts(
        &self,
        min_duration: std::time::Duration,
        max_pause: std::time::Duration,
    ) -> Vec<DeniedAccount> {
        self.requests.denied_accounts.list(min_duration, max_pause, |user, attributes| {
            let decision = authorization::authorize(user, attributes, &*self.storage);
            matches!(decision, authorization::AuthorizationDecision::Allow(_))
        })
    }

    /// Returns why the webhook with this `clientConfig` cannot be reached, or keeps failing its calls.
    pub async fn find_webhook_failure(&self, client_config: &serde_json::Value) -> Option<WebhookFailure> {
        self.webhook_client.find_failure(&*self.storage, client_config).await
    }

    /// Returns a client that calls this server in the same process.
    pub fn in_process_client(&self, user: User) -> ApiClient {
        ApiClient::new(InProcessTransport { api: self.clone(), user })
    }

    /// Creates the objects that every cluster needs, if they are missing: four namespaces, the Services
    /// `kubernetes` and `kube-dns`, the ServiceCIDR, the default StorageClass, and the APIServices of built-in APIs.
    pub async fn ensure_system_objects(&self) -> Result<(), ApiBootstrapError> {
        bootstrap::ensure_system_objects(&self.verbs, &self.config).await
    }

    /// Prepares the store for requests: creates the system's objects, PriorityClasses and RBAC roles, and the
    /// keys of this server.
    pub async fn bootstrap(&self) -> Result<(), ApiBootstrapError> {
        let (api_services, health) = (&self.requests.api_services, &self.requests.health);
        bootstrap::bootstrap(&self.verbs, &self.config, api_services, health).await
    }
}

/// Lets a client call the API server in the same process.
#[derive(Clone)]
struct InProcessTransport {
    api: ApiServer,
    user: User,
}

impl tower::Service<Request<Full<Bytes>>> for InProcessTransport {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Full<Bytes>>) -> Self::Future {
        let this = self.clone();
        Box::pin(async move {
            let mut request = request.map(Body::new);
            request.extensions_mut().insert(this.user);
            Ok(this.api.handle_in_process(request).await)
        })
    }
}
