//! The settings of Traefik's Middlewares, as far as they are implemented. Fields whose names begin with an underscore
//! change nothing here, and all unknown fields are errors.

use resources::encoding::yaml::remove_null_fields;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Why a Middleware cannot be used. The texts follow its name.
#[derive(Debug, thiserror::Error)]
pub(super) enum MiddlewareError {
    #[error("needs exactly one field in its spec: split it, and combine the parts with a chain")]
    NotOneKind,
    #[error("has the kind {0}, which is not supported")]
    UnsupportedKind(String),
    #[error("has a field that is invalid or not supported: {0}")]
    InvalidSpec(#[from] serde_json::Error),
    #[error("cannot be used, because {field} has to be {expected}")]
    InvalidField { field: String, expected: &'static str },
}

impl MiddlewareError {
    pub fn invalid(field: &str, expected: &'static str) -> Self {
        Self::InvalidField { field: field.to_owned(), expected }
    }
}

pub(super) fn parse_spec<T: DeserializeOwned>(settings: &Value) -> Result<T, MiddlewareError> {
    let mut settings = settings.clone();
    remove_null_fields(&mut settings);
    Ok(serde_json::from_value(settings)?)
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct RedirectSchemeSpec {
    pub scheme: String,
    /// A number, or its text.
    pub port: Value,
    pub permanent: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RedirectRegexSpec {
    pub regex: String,
    pub replacement: String,
    #[serde(default)]
    pub permanent: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StripPrefixSpec {
    pub prefixes: Vec<String>,
    /// The path of a request always begins with a slash.
    #[serde(default, rename = "forceSlash")]
    _force_slash: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StripPrefixRegexSpec {
    pub regex: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AddPrefixSpec {
    pub prefix: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReplacePathSpec {
    pub path: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReplacePathRegexSpec {
    pub regex: String,
    pub replacement: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct AllowListSpec {
    pub source_range: Vec<String>,
    pub ip_strategy: IpStrategy,
    pub reject_status_code: u16,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct IpStrategy {
    pub depth: u32,
    #[serde(rename = "excludedIPs")]
    pub excluded_ips: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct BasicAuthSpec {
    pub secret: String,
    pub realm: String,
    pub remove_header: bool,
    pub header_field: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ForwardAuthSpec {
    pub address: String,
    pub auth_request_headers: Vec<String>,
    pub auth_response_headers: Vec<String>,
    pub auth_response_headers_regex: String,
    pub add_auth_cookies_to_response: Vec<String>,
    #[serde(rename = "authSigninURL")]
    pub auth_signin_url: String,
    pub preserve_location_header: bool,
    pub preserve_request_method: bool,
    pub forward_body: bool,
    pub tls: AuthTlsSpec,
    /// Ignored, because the setting `ingress.trusted_proxies` decides whose headers are trusted.
    #[serde(rename = "trustForwardHeader")]
    _trust_forward_header: bool,
    /// The name of the user for Traefik's access log.
    #[serde(rename = "headerField")]
    _header_field: String,
    /// `maxBodySize` and `maxResponseBodySize` are ignored, because this proxy does not buffer bodies.
    #[serde(rename = "maxBodySize")]
    _max_body_size: i64,
    #[serde(rename = "maxResponseBodySize")]
    _max_response_body_size: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct AuthTlsSpec {
    pub insecure_skip_verify: bool,
    pub ca_secret: String,
    pub cert_secret: String,
    /// Ignored, as in Traefik.
    #[serde(rename = "caOptional")]
    _ca_optional: bool,
}
