//! Tells whether a webhook works, without sending it a request.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::Value;

use super::{OutboundError, ServiceObjects, WebhookClient, connect_any_tls, resolve_endpoint, webhook_url};
use crate::object::str_at;
use crate::status::describe_error;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_BAD_ANSWERS: u32 = 3;
const MAX_FAILED_WEBHOOKS: usize = 256;

/// The webhooks whose last call has failed, by their URL.
#[derive(Default)]
pub(super) struct FailedCalls(Mutex<HashMap<String, FailedCall>>);

#[derive(Clone)]
struct FailedCall {
    /// The calls since the last success that have failed in a way that a handshake does not show.
    bad_answers: u32,
    message: String,
}

/// Why a webhook does not work.
pub struct WebhookFailure {
    pub message: String,
    /// True if another API server would not find the failure before its own calls fail.
    pub needs_calls: bool,
}

impl FailedCalls {
    pub(super) fn record(&self, client_config: &Value, error: Option<&OutboundError>) {
        let (url, mut calls) = (webhook_url(client_config), self.0.lock());
        let earlier_count = calls.remove(&url).map_or(0, |call| call.bad_answers);
        let Some(error) = error else { return };
        let bad_answers = match error {
            OutboundError::ErrorResponse(_) | OutboundError::Decode(_) | OutboundError::DeadlineExceeded => {
                earlier_count.saturating_add(1)
            }
            _ => earlier_count,
        };
        if calls.len() >= MAX_FAILED_WEBHOOKS {
            calls.clear();
        }
        calls.insert(url, FailedCall { bad_answers, message: describe_error(error) });
    }
}

impl WebhookClient {
    /// A server outside the cluster is contacted only after a call has failed.
    pub async fn find_failure(
        &self,
        services: &dyn ServiceObjects,
        client_config: &Value,
    ) -> Option<WebhookFailure> {
        let url = webhook_url(client_config);
        let last_call = self.failed_calls.0.lock().get(&url).cloned();
        if last_call.is_none() && client_config["url"].is_string() {
            return None;
        }
        let connect = async {
            let endpoint = resolve_endpoint(services, client_config, &url).await?;
            let bundle = STANDARD.decode(str_at(client_config, "/caBundle")).unwrap_or_default();
            let config = self.tls_configs.for_ca_bundle(&bundle)?;
            connect_any_tls(&endpoint.addresses, config, endpoint.tls_server_name).await.map(drop)
        };
        let bad_call = last_call.filter(|call| call.bad_answers >= MIN_BAD_ANSWERS);
        let needs_calls = bad_call.is_some() || client_config["url"].is_string();
        let message = match tokio::time::timeout(HANDSHAKE_TIMEOUT, connect)
            .await
            .unwrap_or(Err(OutboundError::DialTimeout))
        {
            Ok(()) => bad_call?.message,
            Err(error) => {
                self.failed_calls.record(client_config, Some(&error));
                describe_error(&error)
            }
        };
        Some(WebhookFailure { message, needs_calls })
    }
}
