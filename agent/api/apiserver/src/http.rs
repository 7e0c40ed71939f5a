//! The HTTP layer: routes, authenticates and authorizes requests, and answers them with the verbs.

pub(crate) mod audit;
pub(crate) mod auth;
mod client_limits;
mod computed_resources;
pub(crate) mod discovery;
pub(crate) mod encoding;
pub(crate) mod forwarding;
pub(crate) mod health;
mod metrics;
mod openapi;
mod request_options;
mod request_span;
mod resource_requests;
mod route;

pub use audit::{AuditLogLimits, AuditLogger, AuditPolicy, AuditPolicyError, ClientAddress};
pub use auth::static_tokens::{StaticTokens, StaticTokensError};
pub(crate) use client_limits::ComponentRequest;
pub use client_limits::ResponseAbortToken;
pub(crate) use forwarding::aggregated_apis::ApiServiceProxy;
pub use forwarding::aggregated_apis::FRONT_PROXY_STORE_KEY;
pub use forwarding::connection::relay_streams;
pub use forwarding::kubelet_proxy::KubeletConnector;
pub(crate) use health::HealthChecks;
pub use health::{ReadinessCheck, ReadinessSource};
pub use metrics::{ClientCertificateExpiry, ForwardedScrape};

use crate::authorization::denied_accounts::DeniedAccounts;
use crate::authorization::{AuthorizationDecision, MASTERS_GROUP, RequestAttributes, User, authorize};
use crate::config::ApiServerConfig;
use crate::request::{NodeAuthorizationQueue, QueryParams, RequestAccount, RequestChanges, WebhookTime};
use crate::service_account_tokens::ServiceAccountTokens;
use crate::status::{Result, Status};
use crate::storage::{BINDINGS_RESOURCE, ObjectStorage};
use crate::verbs::ResourceVerbs;
use audit::AuditTrail;
use auth::authentication::Authenticator;
use axum::body::Body;
use client_limits::{ClientLimits, REQUEST_BYTES, RequestWork, STREAMED_RESPONSE_BYTES, admit_with_body};
use computed_resources::ComputedResources;
use encoding::response_format::{ErrorResponder, ResponseFormat, header_str};
use encoding::responses::{json_response, response_with_etag, without_body};
use encoding::unread_responses::charged_body;
use forwarding::kubelet_proxy::KubeletProxy;
use forwarding::proxy::BackendProxy;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use metrics::{ApiServerMetrics, TerminatedRequest};
use openapi::OpenApiDocuments;
use request_options::{read_deadline, run_until};
use resources::rules::KUBECONFIG_USER_PREFIX;
use route::Route;
use serde_json::json;
use std::pin::pin;
use std::sync::Arc;
use tokio::sync::watch;
use tracing::Instrument;

/// Answers the requests of clients.
pub(crate) struct RequestHandler {
    config: Arc<ApiServerConfig>,
    storage: Arc<ObjectStorage>,
    verbs: Arc<ResourceVerbs>,
    tokens: Arc<ServiceAccountTokens>,
    authenticator: Authenticator,
    client_limits: ClientLimits,
    node_authorizations: NodeAuthorizationQueue,
    is_leader: watch::Receiver<bool>,
    pub health: Arc<HealthChecks>,
    pub metrics: ApiServerMetrics,
    pub denied_accounts: DeniedAccounts,
    openapi_documents: OpenApiDocuments,
    pub api_services: ApiServiceProxy,
    kubelet_proxy: Arc<KubeletProxy>,
    backend_proxy: BackendProxy,
    computed_resources: ComputedResources,
}

impl RequestHandler {
    /// A kubeconfig of `kube-config` has no group, and is an administrator's through its binding.
    fn is_administrator(&self, user: &User) -> bool {
        let everything =
            RequestAttributes { verb: "*", group: "*", plural: "*", ..RequestAttributes::default() };
        user.is_in_group(MASTERS_GROUP)
            || (user.name.starts_with(KUBECONFIG_USER_PREFIX)
                && matches!(authorize(user, &everything, &*self.storage), AuthorizationDecision::Allow(_)))
    }

    pub fn new(
        config: Arc<ApiServerConfig>,
        storage: Arc<ObjectStorage>,
        verbs: Arc<ResourceVerbs>,
        tokens: Arc<ServiceAccountTokens>,
        is_leader: watch::Receiver<bool>,
        kubelets: Arc<dyn KubeletConnector>,
    ) -> Self {
        let health = Arc::new(HealthChecks::new(is_leader.clone(), config.readiness.clone()));
        let kubelet_proxy = Arc::new(KubeletProxy::new(Arc::clone(&verbs), Arc::clone(&kubelets)));
        Self {
            authenticator: Authenticator::new(
                config.static_tokens.clone(),
                Arc::clone(&tokens),
                config.issuer.clone(),
            ),
            client_limits: ClientLimits::new(&config),
            node_authorizations: NodeAuthorizationQueue::new(config.refusals.clone()),
            api_services: ApiServiceProxy::new(Arc::clone(&storage)),
            backend_proxy: BackendProxy::new(Arc::clone(&storage), Arc::clone(&verbs), kubelets),
            computed_resources: ComputedResources::new(
                Arc::clone(&verbs),
                Arc::clone(&kubelet_proxy),
                Arc::clone(&health),
            ),
            metrics: ApiServerMetrics::default(),
            denied_accounts: DeniedAccounts::default(),
            openapi_documents: OpenApiDocuments::default(),
            config,
            storage,
            verbs,
            tokens,
            is_leader,
            health,
            kubelet_proxy,
        }
    }

    pub async fn handle(&self, mut request: Request<Body>) -> Response<Body> {
        if let Some(uri) = route::convert_deprecated_watch_path(request.uri()) {
            *request.uri_mut() = uri;
        }
        let find_kind =
            |group: &str, version: &str, plural: &str| self.storage.find_kind(group, version, plural);
        let route = route::parse_route(request.uri().path(), &find_kind);
        let in_flight = self.metrics.requests.start_request(&request, &route);
        let token_result = encoding::websocket::take_bearer_token(request.headers_mut());
        let user = token_result.and_then(|()| self.authenticator.authenticate(&mut request));
        let id = audit::audit_id(&request);
        let span = request_span::request_span(&request, &route, user.as_ref().ok(), &id);
        let is_head = request.method() == Method::HEAD;
        let webhook_time = WebhookTime::default();
        let response =
            webhook_time.record_during(self.answer(route, user, request, &id)).instrument(span.clone()).await;
        let mut response = if is_head { without_body(response) } else { response };
        if let Ok(id) = HeaderValue::try_from(id) {
            response.headers_mut().insert(audit::AUDIT_ID_HEADER, id);
        }
        in_flight.record_response(&response, webhook_time.total());
        request_span::keep_in_body(response, span)
    }

    /// Answers a request, and records it in the audit log.
    async fn answer(
        &self,
        route: Route,
        user: Result<User>,
        mut request: Request<Body>,
        id: &str,
    ) -> Response<Body> {
        let audit = self.config.audit.as_ref();
        let trail = AuditTrail::new(audit, &request, &route, user.as_ref().ok(), id);
        trail.record_request_received().await;
        trail.add_to_request(&mut request);
        let error_responder = ErrorResponder::from_request(&request);
        let (response, failure) = match self.dispatch_route(route, user, request).await {
            Ok(response) => (response, None),
            Err(status) => {
                let mut response = error_responder.error_response(&status);
                // A 504 with `retry_after` is not a timeout: it refuses a future resource version at once.
                if status.code == StatusCode::GATEWAY_TIMEOUT && status.retry_after.is_none() {
                    response.extensions_mut().insert(TerminatedRequest);
                }
                (response, Some(status.to_value()))
            }
        };
        trail.record_response(response, failure).await
    }

    async fn dispatch_route(
        &self,
        route: Route,
        user: Result<User>,
        request: Request<Body>,
    ) -> Result<Response<Body>> {
        let trail = AuditTrail::from_request(&request);
        let query = QueryParams::from_uri(request.uri())?;
        let deadline = read_deadline(&route, &query)?;
        match &route {
            Route::Health { name, check } => return self.health.response(name, check, &query),
            Route::Version => {
                return Ok(ResponseFormat::negotiate_encoding(request.headers(), &query, false)
                    .unwrap_or_else(|_| ResponseFormat::default_json())
                    .value_response(StatusCode::OK, &discovery::version_info(&self.config)));
            }
            _ => {}
        }
        let not_leader = || {
            Status::service_unavailable(
                "this node is not the leader: try again, or see kube-config info on a node if no leader returns",
            )
        };
        let term = self.storage.durable().leader_term().filter(|_| *self.is_leader.borrow());
        let term = term.ok_or_else(not_leader)?;
        self.metrics.requests.enter_term(term);
        let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
        let changes = RequestChanges::default();
        let account = user.as_ref().map_or_else(
            |_| Ok(RequestAccount::default()),
            |user| self.client_limits.open_account(user, self.is_administrator(user), &route, &request),
        )?;
        let serve = pin!(self.serve_on_leader(route, user, query, request, &trail));
        let result = run_until(deadline, changes.record_during(account.charge_during(serve))).await?;
        // While this process was frozen, another node may have become the leader. Then this one has read old data.
        // A request that has changed something keeps its response: a majority has confirmed the write, and clients
        // would repeat it after status 503.
        // `kubectl exec` over WebSocket is a GET request, but its command runs as soon as the connection is upgraded.
        let is_session =
            result.as_ref().is_ok_and(|response| response.status() == StatusCode::SWITCHING_PROTOCOLS);
        let is_repeatable = (is_read && !is_session) || !changes.has_any();
        let depends_on_reads = result.as_ref().err().is_none_or(|status| status.code.is_client_error());
        if is_repeatable
            && depends_on_reads
            && !run_until(deadline, self.storage.durable().confirm_leadership(term)).await?
        {
            return Err(not_leader());
        }
        match account.take_permit() {
            Some(permit) => Ok(result?.map(|body| charged_body(body, permit))),
            None => result,
        }
    }

    async fn serve_on_leader(
        &self,
        route: Route,
        user: Result<User>,
        query: QueryParams,
        request: Request<Body>,
        trail: &AuditTrail,
    ) -> Result<Response<Body>> {
        let mut user = user?;
        let impersonated_user =
            auth::impersonation::impersonated_user(&user, request.headers(), &*self.storage)?;
        if let Some(impersonated_user) = impersonated_user.filter(|impersonated| *impersonated != user) {
            trail.record_impersonation(&impersonated_user);
            user = impersonated_user;
        }
        match route {
            Route::Resource(target) => self.serve_resource(user, target, query, request).await,
            Route::Review { plural, namespace } => {
                let format = ResponseFormat::negotiate_encoding(request.headers(), &query, true)?;
                if request.method() != Method::POST {
                    return Err(Status::method_not_allowed());
                }
                let request =
                    admit_with_body(request, RequestWork::WITHOUT_OBJECT, self.config.max_body_bytes).await?;
                let (object, _) = self.read_body(request).await?;
                let result = if plural == BINDINGS_RESOURCE {
                    self.create_binding(user, &namespace, object, query, trail).await?
                } else {
                    self.answer_review(&user, &plural, &namespace, object, trail)?
                };
                Ok(format.value_response(StatusCode::CREATED, &result))
            }
            route => {
                let path = request.uri().path();
                let attributes = RequestAttributes { verb: "get", path, ..RequestAttributes::default() };
                self.authorize(&user, &attributes, trail)?;
                let is_large = matches!(
                    route,
                    Route::Metrics | Route::OpenApiV2 | Route::OpenApiV3Group { .. } | Route::GroupList
                );
                let bytes = if is_large { STREAMED_RESPONSE_BYTES } else { REQUEST_BYTES };
                RequestAccount::current().wait_for_admission(bytes).await?;
                if matches!(route, Route::Metrics) {
                    return Ok(self.metrics.response(&request, &self.config, &self.storage));
                }
                if let Route::ResourceList { group, version } = &route
                    && let Some(api) = self.storage.remote_api_service(group, version)
                {
                    return self.api_services.forward_resource_list(&user, &api, request).await;
                }
                if let Route::OpenApiV3Group { group, version } = &route
                    && let Some(api) = self.storage.remote_api_service(group, version)
                {
                    return self.api_services.forward(&user, &api, request).await;
                }
                self.serve_non_resource(&route, &query, request.headers()).await
            }
        }
    }

    /// Checks whether a user may do something, and adds the decision to the audit event.
    fn authorize(&self, user: &User, attributes: &RequestAttributes<'_>, trail: &AuditTrail) -> Result<()> {
        match authorize(user, attributes, &*self.storage) {
            AuthorizationDecision::Allow(reason) => {
                trail.record_authorization(true, &reason);
                Ok(())
            }
            AuthorizationDecision::Deny(reason) => {
                trail.record_authorization(false, &reason);
                self.denied_accounts.record(user, attributes, &reason);
                Err(Status::forbidden(attributes.group, attributes.plural, attributes.name, &reason))
            }
        }
    }

    /// Answers requests for discovery, OpenAPI and token keys.
    async fn serve_non_resource(
        &self,
        route: &Route,
        query: &QueryParams,
        headers: &HeaderMap,
    ) -> Result<Response<Body>> {
        let accept = header_str(headers, header::ACCEPT);
        let aggregated_type = discovery::accepted_aggregated_type(accept);
        let value = match route {
            Route::Root => {
                json!({"paths": ["/.well-known/openid-configuration", "/api", "/apis", "/healthz", "/livez", "/metrics",
                    "/openapi/v2", "/openapi/v3", "/openid/v1/jwks", "/readyz", "/version"]})
            }
            Route::OpenIdConfiguration => {
                return Ok(json_response("application/json", &self.tokens.openid_configuration()));
            }
            Route::OpenIdKeys => return Ok(json_response("application/jwk-set+json", &self.tokens.jwks()?)),
            Route::CoreVersions | Route::GroupList if aggregated_type.is_some() => {
                let media_type = aggregated_type.unwrap_or(discovery::AGGREGATED_DISCOVERY_V2);
                let is_core = matches!(route, Route::CoreVersions);
                let value = discovery::api_group_discovery_list(
                    &self.api_services.discoverable_kinds(),
                    is_core,
                    media_type,
                );
                let bytes = serde_json::to_vec(&value).map_err(Status::internal_error)?;
                return response_with_etag(headers, media_type, bytes.into());
            }
            Route::CoreVersions => discovery::core_api_versions(&self.config),
            Route::GroupList => discovery::api_group_list(&self.api_services.discoverable_kinds()),
            Route::Group(name) => discovery::api_group(&self.api_services.discoverable_kinds(), name)
                .ok_or_else(Status::unknown_resource)?,
            Route::ResourceList { group, version } => {
                discovery::api_resource_list(&self.storage.served_kinds(), group, version)
                    .ok_or_else(Status::unknown_resource)?
            }
            Route::OpenApiV2 => {
                let (version, kinds) = (&self.config.git_version, self.storage.served_kinds());
                return self.openapi_documents.v2_response(headers, version, kinds).await;
            }
            Route::OpenApiV3 => self
                .openapi_documents
                .v3_index(&self.config.git_version, &self.api_services.discoverable_kinds()),
            Route::OpenApiV3Group { group, version } => {
                let kinds = self.storage.served_kinds();
                return self.openapi_documents.v3_group_response(headers, group, version, kinds).await;
            }
            _ => return Err(Status::unknown_resource()),
        };
        Ok(ResponseFormat::negotiate(headers, query, false)
            .unwrap_or_else(|_| ResponseFormat::default_json())
            .value_response(StatusCode::OK, &value))
    }
}
