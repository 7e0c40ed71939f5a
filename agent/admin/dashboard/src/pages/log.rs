//! Reads the log of a container or an agent with the user's token.

use problems::text::sanitize_log;

use crate::web::sign_in::{TokenClient, TokenError};

/// The page shows at most this much of the end, so that it stays small.
const MAX_LOG_BYTES: usize = 40_000;

/// The log on a page, or the reason why the page has no log.
#[derive(Debug, PartialEq)]
pub(crate) enum LogContent {
    SignInRequired,
    /// The reason, in a sentence for users.
    Unavailable(String),
    Text(String),
}

/// `path` is that of the log in the API, which decides whether the user may read it.
pub(crate) async fn read_log(client: &TokenClient, token: Option<&str>, path: &str) -> LogContent {
    let Some(token) = token else { return LogContent::SignInRequired };
    let unavailable = |reason: &str| LogContent::Unavailable(sanitize_log(reason, MAX_LOG_BYTES));
    match client.read_log(token, path).await {
        Ok(log) if log.is_empty() => unavailable("The log is empty."),
        Ok(log) => LogContent::Text(sanitize_log(&log, MAX_LOG_BYTES)),
        Err(TokenError::Invalid) => LogContent::SignInRequired,
        Err(TokenError::ApiUnavailable) => {
            unavailable("The API or the node does not answer. Try again in a moment.")
        }
        // An agent answers without a text at paths that it does not know.
        Err(TokenError::Refused(message)) if message.trim().is_empty() => {
            unavailable("The node does not serve this log.")
        }
        Err(TokenError::Forbidden(message) | TokenError::Refused(message)) => unavailable(&message),
    }
}
