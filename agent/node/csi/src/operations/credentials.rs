//! The Secrets and the service account tokens that drivers get with their calls.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, SecretReference};
use k8s_openapi::api::storage::v1::CSIDriver;
use serde_json::{Map, Value, json};

use crate::error::CsiError;
use crate::manager::CsiManager;
use crate::messages::{NodePublishVolumeRequest, StringMap};

const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";
const DEFAULT_TOKEN_SECONDS: i64 = 3600;

impl CsiManager {
    pub(super) async fn read_secrets(
        &self,
        reference: Option<&SecretReference>,
    ) -> Result<StringMap, CsiError> {
        let Some(SecretReference { namespace, name }) = reference else { return Ok(StringMap::new()) };
        let (namespace, name) =
            (namespace.as_deref().unwrap_or_default(), name.as_deref().unwrap_or_default());
        let data = self.sources.read_secret(namespace, name).await.map_err(CsiError::Source)?;
        let to_text = |(key, value): (String, Vec<u8>)| match String::from_utf8(value) {
            Ok(text) => Ok((key, text)),
            Err(_) => Err(CsiError::BinarySecret { secret: format!("{namespace}/{name}"), key }),
        };
        data.into_iter().map(to_text).collect()
    }

    /// Adds the tokens that a CSIDriver asks for.
    pub(super) async fn add_tokens(
        &self,
        request: &mut NodePublishVolumeRequest,
        pod: &Pod,
        object: &CSIDriver,
    ) -> Result<(), CsiError> {
        let mut tokens = Map::new();
        for wanted in object.spec.token_requests.iter().flatten() {
            let seconds = wanted.expiration_seconds.unwrap_or(DEFAULT_TOKEN_SECONDS);
            let token =
                self.sources.issue_token(pod, &wanted.audience, seconds).await.map_err(CsiError::Source)?;
            let expiration = token_expiration(&token).map(|time| time.to_string());
            tokens
                .insert(wanted.audience.clone(), json!({"token": token, "expirationTimestamp": expiration}));
        }
        if !tokens.is_empty() {
            let is_secret = object.spec.service_account_token_in_secrets == Some(true);
            let field = if is_secret { &mut request.secrets } else { &mut request.volume_context };
            field.insert(TOKENS_KEY.to_owned(), Value::Object(tokens).to_string());
        }
        Ok(())
    }
}

/// Reads the claim `exp` of a JSON web token.
fn token_expiration(token: &str) -> Option<Timestamp> {
    let claims: Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    Timestamp::from_second(claims["exp"].as_i64()?).ok()
}
