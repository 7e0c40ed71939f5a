//! Authentication: by a client certificate, which the listener has verified, or by a bearer token.

use std::sync::Arc;

use axum::body::Body;
use http::{HeaderMap, Request, header};

use crate::authorization::User;
use crate::http::auth::static_tokens::StaticTokens;
use crate::http::encoding::response_format::header_str;
use crate::service_account_tokens::{ServiceAccountTokens, TokenError};
use crate::status::{Result, Status};

const MAX_TOKEN_BYTES: usize = 8 << 10;

/// The result of a successful token authentication.
pub(in crate::http) struct AuthenticatedToken {
    pub user: User,
    /// The requested audiences for which the token is valid.
    pub audiences: Vec<String>,
}

/// Finds out who sends a request.
pub(in crate::http) struct Authenticator {
    static_tokens: StaticTokens,
    tokens: Arc<ServiceAccountTokens>,
    /// The audience of tokens for this API.
    own_audience: String,
}

impl Authenticator {
    pub fn new(static_tokens: StaticTokens, tokens: Arc<ServiceAccountTokens>, own_audience: String) -> Self {
        Self { static_tokens, tokens, own_audience }
    }

    /// Returns the sender of a request, or the error `Unauthorized`.
    pub fn authenticate(&self, request: &mut Request<Body>) -> Result<User> {
        if let Some(user) = request.extensions_mut().remove::<User>() {
            return Ok(user.with_authenticated_group());
        }
        let token = bearer_token(request.headers()).ok_or_else(Status::unauthorized)?;
        let authenticated_token = self.authenticate_token(token, &[]).map_err(|error| {
            tracing::debug!(%error, "rejected bearer token");
            Status::unauthorized()
        })?;
        Ok(authenticated_token.user)
    }

    /// Authenticates a token for one of these audiences, or for this API if there are none. The error is the
    /// reason for a rejection.
    pub fn authenticate_token(
        &self,
        token: &str,
        audiences: &[String],
    ) -> std::result::Result<AuthenticatedToken, TokenError> {
        if token.len() > MAX_TOKEN_BYTES {
            return Err(TokenError::TooLong);
        }
        let default_audiences = [self.own_audience.clone()];
        let audiences = if audiences.is_empty() { &default_audiences[..] } else { audiences };
        if let Some(user) = self.static_tokens.user_for_token(token) {
            // Static tokens are valid for this API only.
            let granted_audiences: Vec<String> =
                audiences.iter().filter(|a| default_audiences.contains(a)).cloned().collect();
            if granted_audiences.is_empty() {
                return Err(TokenError::OtherAudience);
            }
            return Ok(AuthenticatedToken {
                user: user.clone().with_authenticated_group(),
                audiences: granted_audiences,
            });
        }
        let (user, audiences) = self.tokens.authenticate(token, audiences)?;
        Ok(AuthenticatedToken { user: user.with_authenticated_group(), audiences })
    }
}

/// Returns the token of an `Authorization: Bearer` header (RFC 6750, section 2.1).
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = header_str(headers, header::AUTHORIZATION).trim().split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}
