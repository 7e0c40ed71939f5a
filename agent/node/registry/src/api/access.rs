//! Decides who may pull, push and delete images. Clients authenticate with a token of the Kubernetes API or
//! with a client certificate of the cluster, and RBAC decides what they may do with the repository's object.

use std::collections::HashMap;
use std::time::Duration;

use api_client::{ApiClient, ResourceApi};
use base64::Engine;
use http::{HeaderMap, HeaderValue, header};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use parking_lot::Mutex;
use serde_json::{Value, json};
use subtle::ConstantTimeEq;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::api::error::RegistryApiError;
use crate::api::repository_name::repository_object_name;
use crate::objects::image_repository::{API_GROUP, API_VERSION, PLURAL};
use crate::objects::settings::RegistrySettings;

/// How long an accepted token or a granted permission is remembered. A push sends dozens of requests.
const DECISION_LIFETIME: Duration = Duration::from_secs(60);
/// The token of clients without credentials. Docker always requests a token, also to pull public images.
const ANONYMOUS_TOKEN: &str = "anonymous";
/// Where clients exchange a password for a token.
pub(crate) const TOKEN_PATH: &str = "/token";

/// A user of the Kubernetes API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryUser {
    pub name: String,
    pub groups: Vec<String>,
}

/// What is known about a client's connection. The server has to add it to each request as an extension.
#[derive(Clone, Debug, Default)]
pub struct RegistryConnection {
    /// The user that the client's certificate names.
    pub certificate_user: Option<RegistryUser>,
    pub is_encrypted: bool,
    /// Whether the client runs on this node.
    pub is_local: bool,
    /// Only clients in the home network can pull without credentials.
    pub is_from_home: bool,
}

impl RegistryConnection {
    /// Whether other machines cannot read what the client sends.
    fn is_confidential(&self) -> bool {
        self.is_encrypted || self.is_local
    }

    /// Refuses the steps of a login if other machines could read the credentials.
    ///
    /// crane and cosign also send `/v2/` over plain HTTP, and use the scheme that responds first. After the status 200
    /// or 401 they send their credentials with that scheme, whatever the challenge says. Any other status ends the
    /// attempt.
    fn require_confidentiality(&self) -> Result<(), RegistryApiError> {
        if self.is_confidential() {
            return Ok(());
        }
        Err(RegistryApiError::denied(
            "this request needs HTTPS, because others in the network could read passwords and tokens: let the \
             client trust the cluster's CA",
        ))
    }
}

/// What a client does with a repository, as a verb of the Kubernetes API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RepositoryAccess {
    Pull,
    Push,
    Delete,
}

impl RepositoryAccess {
    fn verb(self) -> &'static str {
        match self {
            Self::Pull => "get",
            Self::Push => "create",
            Self::Delete => "delete",
        }
    }

    /// The actions in the scope of a token, as the distribution project defines them.
    fn scope_actions(self) -> &'static str {
        match self {
            Self::Pull => "pull",
            Self::Push => "pull,push",
            Self::Delete => "delete",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClientIdentity {
    Anonymous,
    /// The container runtime of this node.
    Runtime,
    User(RegistryUser),
}

pub(crate) struct AccessControl {
    client: ApiClient,
    settings: watch::Receiver<RegistrySettings>,
    /// The hash of the password with which this node's runtime pulls images.
    runtime_password_hash: String,
    /// The users of valid tokens, by the hash of the token.
    users: Mutex<HashMap<String, (RegistryUser, Instant)>>,
    /// When permissions were granted, by user and repository.
    permissions: Mutex<HashMap<(String, RepositoryAccess, String), Instant>>,
}

impl AccessControl {
    pub(crate) fn new(
        client: ApiClient,
        settings: watch::Receiver<RegistrySettings>,
        runtime_password: &str,
    ) -> Self {
        Self {
            client,
            settings,
            runtime_password_hash: runtime::sha256_digest(runtime_password.as_bytes()),
            users: Mutex::default(),
            permissions: Mutex::default(),
        }
    }

    /// Finds out who sent a request.
    pub(crate) async fn authenticate(
        &self,
        connection: &RegistryConnection,
        headers: &HeaderMap,
    ) -> Result<ClientIdentity, RegistryApiError> {
        let Some(token) = read_token(headers) else {
            let user = connection.certificate_user.clone();
            return Ok(user.map_or(ClientIdentity::Anonymous, ClientIdentity::User));
        };
        if !connection.is_confidential() {
            return Err(RegistryApiError::denied(
                "passwords and tokens are only accepted over HTTPS: trust the cluster's CA instead of \
                 declaring this registry insecure. Change this token now, because others could read it",
            ));
        }
        let token_hash = runtime::sha256_digest(token.as_bytes());
        if connection.is_local && token_hash.as_bytes().ct_eq(self.runtime_password_hash.as_bytes()).into() {
            return Ok(ClientIdentity::Runtime);
        }
        let known_user = recent_entry(&mut self.users.lock(), &token_hash);
        let user = match known_user {
            Some(user) => Some(user),
            None => self.review_token(token).await?,
        };
        let user = user.ok_or_else(|| {
            RegistryApiError::unauthorized(
                "the password is not a valid token of this cluster: it may have expired",
                self.challenge(connection, headers, None),
            )
        })?;
        self.users.lock().entry(token_hash).or_insert_with(|| (user.clone(), Instant::now()));
        Ok(ClientIdentity::User(user))
    }

    async fn review_token(&self, token: String) -> Result<Option<RegistryUser>, RegistryApiError> {
        let review =
            TokenReview { spec: TokenReviewSpec { token, audiences: None }, ..TokenReview::default() };
        let reviews: ResourceApi<TokenReview> = ResourceApi::all(self.client.clone());
        let review = reviews.create(&review).await;
        let status = review.map_err(|error| RegistryApiError::from_api_error(&error))?.status;
        let status = status.filter(|status| status.authenticated == Some(true));
        Ok(status.and_then(|status| status.user).map(|user| RegistryUser {
            name: user.username.unwrap_or_default(),
            groups: user.groups.unwrap_or_default(),
        }))
    }

    /// Returns an error if a client may not access a repository in this way.
    pub(crate) async fn authorize(
        &self,
        connection: &RegistryConnection,
        headers: &HeaderMap,
        access: RepositoryAccess,
        repository: &str,
    ) -> Result<(), RegistryApiError> {
        let identity = self.authenticate(connection, headers).await?;
        let is_pull = access == RepositoryAccess::Pull;
        if is_pull && (identity == ClientIdentity::Runtime || self.allows_anonymous_pull(connection)) {
            return Ok(());
        }
        let ClientIdentity::User(user) = identity else {
            connection.require_confidentiality()?;
            return Err(RegistryApiError::unauthorized(
                "log in with a token of the cluster, for example from `kubectl -n kube-system create token \
                 registry-push`",
                self.challenge(connection, headers, Some((access, repository))),
            ));
        };
        let key = (user.name.clone(), access, repository.to_owned());
        let is_recent = |granted_at: &Instant| granted_at.elapsed() < DECISION_LIFETIME;
        if self.permissions.lock().get(&key).is_some_and(is_recent) {
            return Ok(());
        }
        if !self.review_access(&user, access, repository).await? {
            return Err(RegistryApiError::denied(format!(
                "user {:?} cannot {} {PLURAL}.{API_GROUP} {:?}",
                user.name,
                access.verb(),
                repository_object_name(repository)
            )));
        }
        let mut permissions = self.permissions.lock();
        permissions.retain(|_, granted_at| is_recent(granted_at));
        permissions.insert(key, Instant::now());
        Ok(())
    }

    fn allows_anonymous_pull(&self, connection: &RegistryConnection) -> bool {
        connection.is_from_home && self.settings.borrow().anonymous_pull
    }

    async fn review_access(
        &self,
        user: &RegistryUser,
        access: RepositoryAccess,
        repository: &str,
    ) -> Result<bool, RegistryApiError> {
        let attributes = ResourceAttributes {
            verb: Some(access.verb().to_owned()),
            group: Some(API_GROUP.to_owned()),
            version: Some(API_VERSION.to_owned()),
            resource: Some(PLURAL.to_owned()),
            name: Some(repository_object_name(repository)),
            ..ResourceAttributes::default()
        };
        let review = SubjectAccessReview {
            spec: SubjectAccessReviewSpec {
                user: Some(user.name.clone()),
                groups: Some(user.groups.clone()),
                resource_attributes: Some(attributes),
                ..SubjectAccessReviewSpec::default()
            },
            ..SubjectAccessReview::default()
        };
        let reviews: ResourceApi<SubjectAccessReview> = ResourceApi::all(self.client.clone());
        let review = reviews.create(&review).await;
        let status = review.map_err(|error| RegistryApiError::from_api_error(&error))?.status;
        Ok(status.is_some_and(|status| status.allowed))
    }

    /// Tells clients that test the registry with `/v2/` how to log in. Docker sends no credentials otherwise.
    pub(crate) async fn check_version_request(
        &self,
        connection: &RegistryConnection,
        headers: &HeaderMap,
    ) -> Result<(), RegistryApiError> {
        let identity = self.authenticate(connection, headers).await?;
        connection.require_confidentiality()?;
        let has_token = headers.contains_key(header::AUTHORIZATION);
        let is_accepted =
            identity != ClientIdentity::Anonymous || has_token && self.allows_anonymous_pull(connection);
        if is_accepted {
            return Ok(());
        }
        let challenge = self.challenge(connection, headers, None);
        Err(RegistryApiError::unauthorized("authentication required", challenge))
    }

    /// Answers a client that exchanges its password for a token. The password is a token already.
    pub(crate) async fn issue_token(
        &self,
        connection: &RegistryConnection,
        headers: &HeaderMap,
    ) -> Result<Value, RegistryApiError> {
        self.authenticate(connection, headers).await?;
        connection.require_confidentiality()?;
        let token = read_token(headers).unwrap_or_else(|| ANONYMOUS_TOKEN.to_owned());
        Ok(json!({"token": token, "access_token": token, "expires_in": 3600}))
    }

    fn challenge(
        &self,
        connection: &RegistryConnection,
        headers: &HeaderMap,
        scope: Option<(RepositoryAccess, &str)>,
    ) -> Option<HeaderValue> {
        let host = headers.get(header::HOST)?.to_str().ok().filter(|host| !host.contains('"'))?;
        let scheme = if connection.is_encrypted { "https" } else { "http" };
        let mut challenge =
            format!("Bearer realm=\"{scheme}://{host}{TOKEN_PATH}\",service=\"bramble-registry\"");
        if let Some((access, repository)) = scope {
            challenge += &format!(",scope=\"repository:{repository}:{}\"", access.scope_actions());
        }
        HeaderValue::from_bytes(challenge.as_bytes()).ok()
    }
}

/// Removes outdated entries and returns a current one.
fn recent_entry<T: Clone>(entries: &mut HashMap<String, (T, Instant)>, key: &str) -> Option<T> {
    entries.retain(|_, (_, added_at)| added_at.elapsed() < DECISION_LIFETIME);
    entries.get(key).map(|(value, _)| value.clone())
}

/// Reads the token of a request. It is the password of clients that only support passwords, with any user
/// name.
fn read_token(headers: &HeaderMap) -> Option<String> {
    let (scheme, credentials) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let credentials = credentials.trim();
    let token = if scheme.eq_ignore_ascii_case("basic") {
        let decoded = base64::engine::general_purpose::STANDARD.decode(credentials).ok()?;
        String::from_utf8(decoded).ok()?.split_once(':')?.1.to_owned()
    } else {
        credentials.to_owned()
    };
    Some(token).filter(|token| !token.is_empty() && token != ANONYMOUS_TOKEN)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::Body;
    use bytes::Bytes;
    use http::{Request, Response, StatusCode};

    use super::*;

    const HTTPS: RegistryConnection = RegistryConnection {
        certificate_user: None,
        is_encrypted: true,
        is_local: false,
        is_from_home: true,
    };

    /// A Kubernetes API that knows the token `good` of the user `bob`, who may push to `app`.
    fn test_client() -> ApiClient {
        let answer = |request: Request<http_body_util::Full<Bytes>>| async move {
            let body = axum::body::to_bytes(Body::new(request.into_body()), 1 << 20).await.unwrap();
            let mut review: Value = serde_json::from_slice(&body).unwrap();
            let spec = review["spec"].clone();
            let attributes = &spec["resourceAttributes"];
            review["status"] = if attributes.is_null() {
                json!({"authenticated": spec["token"] == "good", "user": {"username": "bob"}})
            } else {
                json!({"allowed": spec["user"] == "bob" && attributes["name"] == "app" && attributes["verb"] != "delete"})
            };
            Ok::<_, Infallible>(Response::new(Body::from(review.to_string())))
        };
        ApiClient::new(tower::service_fn(answer))
    }

    fn headers(authorization: Option<&str>) -> HeaderMap {
        let mut headers =
            HeaderMap::from_iter([(header::HOST, HeaderValue::from_static("node1.local:5000"))]);
        if let Some(value) = authorization {
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
        }
        headers
    }

    fn basic(password: &str) -> String {
        let credentials = base64::engine::general_purpose::STANDARD.encode(format!("any:{password}"));
        format!("Basic {credentials}")
    }

    #[tokio::test]
    async fn pushing_needs_a_token_with_permission() {
        let (settings, receiver) = watch::channel(RegistrySettings::default());
        let access = AccessControl::new(test_client(), receiver, "secret");
        let status = async |authorization: Option<&str>, kind, repository| {
            let result = access.authorize(&HTTPS, &headers(authorization), kind, repository).await;
            result.map_or_else(|error| error.status.as_u16(), |()| 200)
        };
        assert_eq!(status(None, RepositoryAccess::Pull, "app").await, 401);
        settings.send_modify(|settings| settings.anonymous_pull = true);
        assert_eq!(status(None, RepositoryAccess::Pull, "app").await, 200);
        assert_eq!(status(None, RepositoryAccess::Push, "app").await, 401);
        assert_eq!(status(Some("Bearer anonymous"), RepositoryAccess::Push, "app").await, 401);
        assert_eq!(status(Some("Bearer bad"), RepositoryAccess::Pull, "app").await, 401);
        assert_eq!(status(Some(&basic("secret")), RepositoryAccess::Pull, "app").await, 401, "not local");
        for authorization in ["Bearer good", &basic("good")] {
            assert_eq!(status(Some(authorization), RepositoryAccess::Push, "app").await, 200);
            assert_eq!(status(Some(authorization), RepositoryAccess::Push, "other").await, 403);
            assert_eq!(status(Some(authorization), RepositoryAccess::Delete, "app").await, 403);
        }
        settings.send_modify(|settings| settings.anonymous_pull = false);
        assert_eq!(status(None, RepositoryAccess::Pull, "app").await, 401);
        assert_eq!(status(Some("Bearer good"), RepositoryAccess::Pull, "app").await, 200);
    }

    #[tokio::test]
    async fn tokens_without_encryption_are_accepted_only_from_this_node() {
        let (_settings, receiver) = watch::channel(RegistrySettings::default());
        let access = AccessControl::new(test_client(), receiver, "secret");
        let remote = RegistryConnection::default();
        let local = RegistryConnection { is_local: true, ..RegistryConnection::default() };
        let token = headers(Some("Bearer good"));
        let error = access.authenticate(&remote, &token).await.unwrap_err();
        assert_eq!(error.status, StatusCode::FORBIDDEN);
        assert!(matches!(access.authenticate(&local, &token).await, Ok(ClientIdentity::User(_))));
        let runtime_password = headers(Some(&basic("secret")));
        let pull = access.authorize(&local, &runtime_password, RepositoryAccess::Pull, "other");
        assert!(pull.await.is_ok());
        let push = access.authorize(&local, &runtime_password, RepositoryAccess::Push, "app");
        assert!(push.await.is_err());
    }

    #[tokio::test]
    async fn other_machines_are_not_asked_for_credentials_without_encryption() {
        let (settings, receiver) = watch::channel(RegistrySettings::default());
        let access = AccessControl::new(test_client(), receiver, "secret");
        let plain = RegistryConnection { is_from_home: true, ..RegistryConnection::default() };
        for anonymous_pull in [true, false] {
            settings.send_modify(|settings| settings.anonymous_pull = anonymous_pull);
            for headers in [headers(None), headers(Some("Bearer anonymous"))] {
                let pull = access.authorize(&plain, &headers, RepositoryAccess::Pull, "app").await;
                assert_eq!(pull.is_ok(), anonymous_pull);
                let errors = [
                    access.check_version_request(&plain, &headers).await.unwrap_err(),
                    access.issue_token(&plain, &headers).await.unwrap_err(),
                    access.authorize(&plain, &headers, RepositoryAccess::Push, "app").await.unwrap_err(),
                    access.authorize(&plain, &headers, RepositoryAccess::Delete, "app").await.unwrap_err(),
                ];
                for error in errors.into_iter().chain(pull.err()) {
                    let response = axum::response::IntoResponse::into_response(error);
                    assert_eq!(response.status(), StatusCode::FORBIDDEN);
                    assert!(!response.headers().contains_key(header::WWW_AUTHENTICATE));
                }
            }
        }
    }

    #[tokio::test]
    async fn docker_is_told_where_to_get_a_token() {
        let (_settings, receiver) =
            watch::channel(RegistrySettings { anonymous_pull: true, ..RegistrySettings::default() });
        let access = AccessControl::new(test_client(), receiver, "secret");
        let response = access.check_version_request(&HTTPS, &headers(None)).await.unwrap_err();
        let response = axum::response::IntoResponse::into_response(response);
        let challenge = response.headers()[header::WWW_AUTHENTICATE].to_str().unwrap();
        assert!(challenge.starts_with(r#"Bearer realm="https://node1.local:5000/token""#), "{challenge}");
        let token = access.issue_token(&HTTPS, &headers(None)).await.unwrap();
        let authorization = format!("Bearer {}", token["token"].as_str().unwrap());
        assert!(access.check_version_request(&HTTPS, &headers(Some(&authorization))).await.is_ok());
        let token = access.issue_token(&HTTPS, &headers(Some(&basic("good")))).await.unwrap();
        assert_eq!(token["token"], "good");
        assert!(access.issue_token(&HTTPS, &headers(Some(&basic("bad")))).await.is_err());
    }
}
