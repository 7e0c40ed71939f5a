//! Authenticates at registries: parses challenges (RFC 9110) and requests tokens as the distribution project
//! specifies.

use base64::Engine;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderMap, WWW_AUTHENTICATE};
use reqwest::{Response, StatusCode, Url};
use serde::Deserialize;

use crate::api::RegistryAuth;
use crate::image::registry::response::{RegistryError, extract_error_message, read_body};

const OAUTH_CLIENT_ID: &str = "bramble";
const MAX_TOKEN_RESPONSE_BYTES: u64 = 1 << 20;

/// The authentication that a registry requires.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AuthChallenge {
    /// HTTP basic authentication with user name and password.
    Basic,
    /// A bearer token, which the token server at `realm` issues.
    Bearer { realm: Url, service: Option<String>, scope: Option<String> },
}

/// Parses the `WWW-Authenticate` headers of a response. If both schemes are offered, tokens are preferred to
/// a password.
pub(crate) fn parse_auth_challenge(headers: &HeaderMap) -> Option<AuthChallenge> {
    let mut basic = None;
    for header in headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok()) {
        for challenge in http_auth::parse_challenges(header).unwrap_or_default() {
            let get_parameter = |name: &str| {
                let parameter = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
                parameter.map(|(_, value)| value.to_unescaped()).filter(|value| !value.is_empty())
            };
            if challenge.scheme.eq_ignore_ascii_case("bearer") {
                if let Some(realm) = get_parameter("realm").and_then(|realm| Url::parse(&realm).ok()) {
                    return Some(AuthChallenge::Bearer {
                        realm,
                        service: get_parameter("service"),
                        scope: get_parameter("scope"),
                    });
                }
            } else if challenge.scheme.eq_ignore_ascii_case("basic") {
                basic = Some(AuthChallenge::Basic);
            }
        }
    }
    basic
}

/// Returns the value of an `Authorization` header.
pub(crate) fn basic_auth_header(username: &str, password: &str) -> String {
    let credentials = base64::engine::general_purpose::STANDARD.encode(format!("{username}:{password}"));
    format!("Basic {credentials}")
}

#[derive(Deserialize)]
struct TokenResponse {
    token: Option<String>,
    access_token: Option<String>,
}

/// Requests a token and returns the value of an `Authorization` header. Most token servers expect GET for a
/// password and POST for an identity token. If a server does not support that method, the other one is tried.
pub(crate) async fn fetch_bearer_token(
    http: &reqwest::Client,
    realm: Url,
    service: Option<&str>,
    scope: &str,
    auth: Option<&RegistryAuth>,
) -> Result<String, RegistryError> {
    let identity_token_auth = auth.filter(|auth| auth.is_identity_token());
    let first_response = match (identity_token_auth, auth) {
        (Some(auth), _) => request_token_with_post(http, &realm, service, scope, auth).await?,
        (None, auth) => request_token_with_get(http, &realm, service, scope, auth).await?,
    };
    let is_unsupported = |status: StatusCode| match identity_token_auth {
        Some(_) => matches!(status.as_u16(), 400 | 401 | 404 | 405),
        None => matches!(status.as_u16(), 404 | 405),
    };
    let response = match auth.filter(|_| is_unsupported(first_response.status())) {
        None => first_response,
        Some(auth) => {
            let second_response = match identity_token_auth {
                Some(_) => request_token_with_get(http, &realm, service, scope, Some(auth)).await?,
                None => request_token_with_post(http, &realm, service, scope, auth).await?,
            };
            if second_response.status().is_success() { second_response } else { first_response }
        }
    };
    let (status, host) = (response.status(), realm.host_str().unwrap_or_default().to_owned());
    let body = read_body(response, MAX_TOKEN_RESPONSE_BYTES).await?;
    if !status.is_success() {
        return Err(RegistryError::UnexpectedStatus { host, status, text: extract_error_message(&body) });
    }
    let token_response: TokenResponse = serde_json::from_slice(&body)
        .map_err(|e| RegistryError::unreadable(format!("parse the token response of {host}"), e))?;
    let token = token_response.access_token.or(token_response.token).filter(|token| !token.is_empty());
    let token =
        token.ok_or_else(|| RegistryError::Invalid(format!("the response of {host} has no token")))?;
    Ok(format!("Bearer {token}"))
}

async fn request_token_with_get(
    http: &reqwest::Client,
    realm: &Url,
    service: Option<&str>,
    scope: &str,
    auth: Option<&RegistryAuth>,
) -> Result<Response, RegistryError> {
    let mut url = realm.clone();
    {
        let mut query = url.query_pairs_mut();
        if let Some(service) = service {
            query.append_pair("service", service);
        }
        for scope in scope.split(' ') {
            query.append_pair("scope", scope);
        }
    }
    let mut request = http.get(url);
    if let Some(auth) = auth {
        request = request.header(AUTHORIZATION, basic_auth_header(&auth.username, &auth.password));
    }
    Ok(request.send().await?)
}

async fn request_token_with_post(
    http: &reqwest::Client,
    realm: &Url,
    service: Option<&str>,
    scope: &str,
    auth: &RegistryAuth,
) -> Result<Response, RegistryError> {
    // `Url` encodes a query in the same format as a form, so the body is built as the query of a URL.
    let mut form = realm.clone();
    form.set_query(None);
    {
        let mut pairs = form.query_pairs_mut();
        pairs.append_pair("client_id", OAUTH_CLIENT_ID).append_pair("scope", scope);
        if let Some(service) = service {
            pairs.append_pair("service", service);
        }
        if auth.is_identity_token() {
            pairs.append_pair("grant_type", "refresh_token").append_pair("refresh_token", &auth.password);
        } else {
            pairs.append_pair("grant_type", "password");
            pairs.append_pair("username", &auth.username).append_pair("password", &auth.password);
        }
    }
    let body = form.query().unwrap_or_default().to_owned();
    let request =
        http.post(realm.clone()).header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(body);
    Ok(request.send().await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_challenge_is_preferred_to_password() {
        let parse_headers = |lines: &[&str]| {
            let lines = lines.iter().map(|line| (WWW_AUTHENTICATE, line.parse().unwrap()));
            let mut headers = HeaderMap::new();
            lines.for_each(|(name, value)| {
                headers.append(name, value);
            });
            parse_auth_challenge(&headers)
        };
        let bearer =
            r#"Bearer realm="https://r.example/token",service="r.example",scope="repository:a/b:pull""#;
        let expected = AuthChallenge::Bearer {
            realm: "https://r.example/token".parse().unwrap(),
            service: Some("r.example".into()),
            scope: Some("repository:a/b:pull".into()),
        };
        assert_eq!(parse_headers(&[r#"Basic realm="r""#, bearer]), Some(expected));
        assert_eq!(parse_headers(&[r#"Basic realm="r""#]), Some(AuthChallenge::Basic));
        assert_eq!(parse_headers(&[r#"Bearer service="x""#, "Negotiate"]), None);
    }
}
