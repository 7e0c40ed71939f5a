//! The page of a pod: why it does not run, and the log of a container. The log is read with the user's token.

use axum::extract::{Path, Query, State};
use axum::response::Response;
use jiff::Timestamp;

use crate::data::cluster_watcher::PodLookupError;
use crate::pages::handler::{HandlerState, UserToken, html_response, not_found, unavailable};
use crate::pages::render::{ContainerLog, PodPageTemplate};
use crate::pages::text::sanitize_log;
use crate::rows::PodRow;
use crate::web::sign_in::TokenError;

/// The page shows so many of the last lines.
const MAX_LOG_LINES: usize = 200;
/// The page shows at most this much of them, so that it stays small.
const MAX_LOG_BYTES: usize = 40_000;
/// The API sends at most this much. It counts from the first of the lines, so this is larger than `MAX_LOG_BYTES`.
const MAX_REQUESTED_LOG_BYTES: usize = 1 << 20;

#[derive(serde::Deserialize)]
pub(crate) struct LogQuery {
    container: Option<String>,
    /// Show the log of the container before its last restart.
    #[serde(default)]
    previous: bool,
}

pub(crate) async fn get_pod_page(
    State(state): State<HandlerState>,
    Path((namespace, name)): Path<(String, String)>,
    Query(query): Query<LogQuery>,
    UserToken(token): UserToken,
) -> Response {
    let pod = match state.cluster_watcher.find_pod(&namespace, &name).await {
        Ok(pod) => pod,
        Err(PodLookupError::NotFound) => return not_found("this pod no longer exists\n"),
        Err(PodLookupError::NotSynced) => {
            return unavailable("the state of this pod is not available yet: try again\n");
        }
    };
    let requested_container =
        pod.containers.iter().find(|container| Some(*container) == query.container.as_ref());
    let container = requested_container.or(pod.containers.first()).map(String::as_str).unwrap_or_default();
    let log = match &token {
        Some(token) => read_log(&state, token, &log_path(&pod, container, query.previous)).await,
        None => ContainerLog::SignInRequired,
    };
    let is_signed_in = token.is_some() && log != ContainerLog::SignInRequired;
    html_response(&PodPageTemplate {
        config: &state.config,
        pod: &pod,
        container,
        log: &log,
        now: Timestamp::now(),
        is_signed_in,
    })
}

/// The path of a log in the API. Names of objects need no encoding.
fn log_path(pod: &PodRow, container: &str, previous: bool) -> String {
    format!(
        "/api/v1/namespaces/{}/pods/{}/log?container={container}&tailLines={MAX_LOG_LINES}\
         &limitBytes={MAX_REQUESTED_LOG_BYTES}&previous={previous}",
        pod.namespace, pod.name
    )
}

async fn read_log(state: &HandlerState, token: &str, path: &str) -> ContainerLog {
    match state.token_client.read_log(token, path).await {
        Ok(log) if log.is_empty() => {
            ContainerLog::Unavailable("The container has written nothing.".to_owned())
        }
        Ok(log) => ContainerLog::Text(sanitize_log(&log, MAX_LOG_BYTES)),
        Err(TokenError::Invalid) => ContainerLog::SignInRequired,
        Err(TokenError::ApiUnavailable) => {
            ContainerLog::Unavailable("The API does not answer. Try again in a moment.".to_owned())
        }
        Err(TokenError::Forbidden(message) | TokenError::Refused(message)) => {
            ContainerLog::Unavailable(sanitize_log(&message, MAX_LOG_BYTES))
        }
    }
}
