//! Users sign in with a token for the Kubernetes API. The API decides what a token may read: these pages only pass it
//! on.

use api_client::{ApiClient, ApiError};
use http::{Request, header};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::{Instant, timeout};

use crate::web::list_permission::ListPermission;

/// Tokens of the API are shorter.
const MAX_TOKEN_BYTES: usize = 4000;
/// How long the API may take to check a token.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(3);
/// The API checks a token again after this time, because it can expire or lose its permissions.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// While the API is unavailable, a token that it has accepted is valid for this time. Users need the pages most then.
const OUTAGE_GRACE: Duration = Duration::from_secs(3600);
/// The number of tokens whose reviews are remembered.
const MAX_REVIEWED_TOKENS: usize = 64;

/// What a token has to allow, in the form of a SelfSubjectAccessReview.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum RequiredPermission {
    /// The pages show all pods.
    ListAllPods,
    /// As for the metrics of Kubernetes' components.
    ReadMetrics,
    /// Shows the messages of these objects.
    List(ListPermission),
}

impl RequiredPermission {
    fn review(&self) -> Value {
        let spec = match self {
            Self::ListAllPods => json!({ "resourceAttributes": { "verb": "list", "resource": "pods" } }),
            Self::ReadMetrics => json!({ "nonResourceAttributes": { "verb": "get", "path": "/metrics" } }),
            Self::List(ListPermission { namespace, group, resource }) => json!({ "resourceAttributes":
                { "verb": "list", "namespace": namespace, "group": group, "resource": resource } }),
        };
        json!({ "apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": spec })
    }
}

/// Why a token gives no access.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TokenError {
    /// The API does not know the token, or it has expired.
    Invalid,
    /// The API does not answer.
    ApiUnavailable,
    /// The user may not do this. The text is the API's.
    Forbidden(String),
    /// The API refuses the request for another reason. The text is the API's.
    Refused(String),
}

/// Sends requests to the API with the tokens of users.
pub(crate) struct TokenClient {
    /// A client without an identity of its own.
    api: ApiClient,
    /// The last answers of the API, by token.
    reviews: Mutex<HashMap<String, HashMap<RequiredPermission, AccessReview>>>,
    /// When a review has last timed out.
    timed_out_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy)]
struct AccessReview {
    is_allowed: bool,
    time: Instant,
}

impl TokenClient {
    pub(crate) fn new(api: ApiClient) -> Self {
        Self { api, reviews: Mutex::default(), timed_out_at: Mutex::default() }
    }

    /// False without a token, and if the API cannot confirm the permission.
    pub(crate) async fn allows(&self, token: Option<&str>, permission: RequiredPermission) -> bool {
        let Some(token) = token else { return false };
        self.has_permission(token, permission).await == Ok(true)
    }

    /// False if the API cannot tell.
    pub(crate) async fn has_expired(&self, token: &str) -> bool {
        let permission = RequiredPermission::List(ListPermission::new("Pod", ""));
        self.has_permission(token, permission).await == Err(TokenError::Invalid)
    }

    /// Returns whether the API gives this token a permission. The result is remembered for a short time.
    pub(crate) async fn has_permission(
        &self,
        token: &str,
        permission: RequiredPermission,
    ) -> Result<bool, TokenError> {
        let last_review =
            self.reviews.lock().get(token).and_then(|reviews| reviews.get(&permission).copied());
        // Only refused lists are cached. A refused sign-in is reviewed again, because the user may just have added the role.
        let keeps_refusal = matches!(permission, RequiredPermission::List(_));
        if let Some(review) = last_review
            && review.time.elapsed() < RECHECK_INTERVAL
            && (review.is_allowed || keeps_refusal)
        {
            return Ok(review.is_allowed);
        }
        let was_allowed =
            last_review.is_some_and(|last| last.is_allowed && last.time.elapsed() < OUTAGE_GRACE);
        let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
        match self.create_review(token, path, &permission.review()).await {
            Ok(review) => {
                let is_allowed = review["status"]["allowed"] == true;
                self.remember_review(token, permission, is_allowed);
                Ok(is_allowed)
            }
            Err(TokenError::ApiUnavailable) if was_allowed => Ok(true),
            Err(TokenError::ApiUnavailable) => Err(TokenError::ApiUnavailable),
            Err(error) => {
                self.reviews.lock().remove(token);
                Err(error)
            }
        }
    }

    fn remember_review(&self, token: &str, permission: RequiredPermission, is_allowed: bool) {
        let mut tokens = self.reviews.lock();
        // Tokens without any permission are forgotten first, so that they cannot displace the tokens of viewers.
        let last_allowed = |reviews: &HashMap<_, AccessReview>| {
            reviews.values().filter(|r| r.is_allowed).map(|r| r.time).max()
        };
        if tokens.len() >= MAX_REVIEWED_TOKENS
            && !tokens.contains_key(token)
            && let Some(oldest) =
                tokens.iter().min_by_key(|(_, reviews)| last_allowed(reviews)).map(|(token, _)| token.clone())
        {
            tokens.remove(&oldest);
        }
        let reviews = tokens.entry(token.to_owned()).or_default();
        reviews.retain(|_, review| review.time.elapsed() < OUTAGE_GRACE);
        reviews.insert(permission, AccessReview { is_allowed, time: Instant::now() });
    }

    /// Checks that the API knows a token.
    pub(crate) async fn verify_token(&self, token: &str) -> Result<(), TokenError> {
        let review = json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "SelfSubjectReview" });
        let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
        self.create_review(token, path, &review).await.map(drop)
    }

    async fn create_review(&self, token: &str, path: &str, review: &Value) -> Result<Value, TokenError> {
        let request = Request::post(path).header(header::CONTENT_TYPE, "application/json");
        // A page needs several reviews in turn. If each of them waited for a silent API, the page would count as out of date.
        if self.timed_out_at.lock().is_some_and(|time| time.elapsed() < REVIEW_TIMEOUT) {
            return Err(TokenError::ApiUnavailable);
        }
        let started_at = Instant::now();
        let response = self.send_request(request, token, review.to_string().into_bytes()).await;
        if started_at.elapsed() >= REVIEW_TIMEOUT {
            *self.timed_out_at.lock() = Some(Instant::now());
        }
        let response = response?;
        serde_json::from_slice(&response).map_err(|_| TokenError::ApiUnavailable)
    }

    /// Reads the log of a container with the permissions of the token's user.
    pub(crate) async fn read_log(&self, token: &str, path_and_query: &str) -> Result<String, TokenError> {
        let bytes = self.send_request(Request::get(path_and_query), token, Vec::new()).await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn send_request(
        &self,
        request: http::request::Builder,
        token: &str,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, TokenError> {
        let request = request.header(header::AUTHORIZATION, format!("Bearer {token}")).body(body);
        let request = request.map_err(|_| TokenError::Invalid)?;
        match timeout(REVIEW_TIMEOUT, self.api.request_bytes(request)).await {
            Ok(Ok(bytes)) => Ok(bytes.to_vec()),
            Ok(Err(ApiError::Status(status))) => Err(match status.code {
                401 => {
                    self.reviews.lock().remove(token);
                    TokenError::Invalid
                }
                403 => TokenError::Forbidden(status.message),
                500.. => TokenError::ApiUnavailable,
                _ => TokenError::Refused(status.message),
            }),
            Ok(Err(_)) | Err(_) => Err(TokenError::ApiUnavailable),
        }
    }
}

/// Whether a text can be a token. It has to fit into a header.
pub(crate) fn is_token(text: &str) -> bool {
    (1..=MAX_TOKEN_BYTES).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_fits_into_a_header() {
        assert!(is_token("abc.d-e_f"));
        assert!(!is_token("") && !is_token("a b") && !is_token("a\r\nb"));
        assert!(!is_token(&"a".repeat(MAX_TOKEN_BYTES + 1)));
    }
}
