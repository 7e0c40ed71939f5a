//! Reads the responses of registries and token servers, and describes their errors.

use std::error::Error;
use std::time::Duration;

use futures::StreamExt;
use reqwest::{Response, StatusCode};
use resources::rules::failure_texts::PULLS_LIMITED;

/// Maximum number of characters of an error response in an error message.
const MAX_ERROR_MESSAGE_LENGTH: usize = 500;

#[derive(Debug, thiserror::Error)]
pub(crate) enum RegistryError {
    #[error("not found")]
    NotFound,
    /// The registry sent a status other than success or "404 Not Found".
    #[error("{host} answered {status}{}", prefix_with_colon(text))]
    UnexpectedStatus {
        host: String,
        status: StatusCode,
        /// The registry's error message.
        text: String,
    },
    /// The registry accepts no requests until a delay (`Retry-After`) has passed.
    #[error("{host} {PULLS_LIMITED} {} s{}", wait.as_secs(), prefix_with_colon(text))]
    RateLimited {
        host: String,
        /// The registry's error message.
        text: String,
        /// Time until the registry accepts requests again.
        wait: Duration,
    },
    /// The connection failed or was interrupted.
    #[error(transparent)]
    Connection(#[from] reqwest::Error),
    /// Some routers answer all requests with their own page while they have no internet connection.
    #[error("a web server answered in place of the registry, which is unreachable")]
    NotRegistry,
    #[error("too many redirects, the last one to {0}")]
    RedirectLoop(String),
    /// An address or response is invalid, or a response is too large.
    #[error("{0}")]
    Invalid(String),
    /// An address, certificate or response cannot be read.
    #[error("{input}")]
    Unreadable { input: String, source: Box<dyn Error + Send + Sync> },
}

impl RegistryError {
    pub(crate) fn unreadable(input: String, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Unreadable { input, source: source.into() }
    }

    /// Whether the error leaves open if the registry would provide the image. This includes an untrusted certificate,
    /// which is the result of a router's page or of a wrong clock.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::NotRegistry | Self::RedirectLoop(_) | Self::RateLimited { .. } => true,
            Self::UnexpectedStatus { status, .. } if matches!(status.as_u16(), 408 | 429) => true,
            _ => self.is_transient(),
        }
    }

    /// Whether the same request may succeed a few seconds later.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Connection(_) => true,
            Self::UnexpectedStatus { status, .. } => status.is_server_error(),
            _ => false,
        }
    }
}

fn prefix_with_colon(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!(": {text}") }
}

/// Reads the body of a response. Fails if it has more than `limit` bytes.
pub(crate) async fn read_body(response: Response, limit: u64) -> Result<Vec<u8>, RegistryError> {
    let mut stream = std::pin::pin!(response.bytes_stream());
    let mut body = Vec::new();
    while let Some(part) = stream.next().await {
        let part = part?;
        if (body.len() + part.len()) as u64 > limit {
            return Err(RegistryError::Invalid(format!("the response is larger than {limit} bytes")));
        }
        body.extend_from_slice(&part);
    }
    Ok(body)
}

/// Extracts a readable message from the error response of a registry or token server.
pub(crate) fn extract_error_message(body: &[u8]) -> String {
    let text = match serde_json::from_slice::<serde_json::Value>(body) {
        Ok(value) => extract_json_error_message(&value),
        // Proxies send HTML pages, which do not belong in an error message.
        Err(_) if body.trim_ascii_start().starts_with(b"<") => String::new(),
        Err(_) => String::from_utf8_lossy(body).into_owned(),
    };
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line.chars().filter(|c| !c.is_control()).take(MAX_ERROR_MESSAGE_LENGTH).collect()
}

fn extract_json_error_message(value: &serde_json::Value) -> String {
    let field = |value: &serde_json::Value, name: &str| {
        value.get(name).and_then(|text| text.as_str()).filter(|text| !text.is_empty()).map(str::to_owned)
    };
    let format_error = |error: &serde_json::Value| {
        let (code, message) = (field(error, "code"), field(error, "message"));
        let parts: Vec<_> = [code, message, field(error, "detail")].into_iter().flatten().collect();
        parts.join(": ")
    };
    if let Some(errors) = value.get("errors").and_then(|errors| errors.as_array()) {
        return errors
            .iter()
            .map(format_error)
            .filter(|text| !text.is_empty())
            .collect::<Vec<_>>()
            .join("; ");
    }
    let names = ["details", "message", "error_description", "error", "detail"];
    names.iter().find_map(|name| field(value, name)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registry_error_messages_are_extracted() {
        for (body, expected) in [
            (
                r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"You have reached your pull rate limit.","detail":{}}]}"#,
                "TOOMANYREQUESTS: You have reached your pull rate limit.",
            ),
            (r#"{"details":"incorrect username or password"}"#, "incorrect username or password"),
            (r#"{"errors":[{"code":"DENIED"},{"message":"no\n such  plan"}]}"#, "DENIED; no such plan"),
            ("upstream\u{1b}[31m timed out\n", "upstream[31m timed out"),
            ("<html><h1>502</h1></html>", ""),
            ("{}", ""),
        ] {
            assert_eq!(extract_error_message(body.as_bytes()), expected);
        }
        assert_eq!(extract_error_message("x".repeat(9000).as_bytes()).len(), MAX_ERROR_MESSAGE_LENGTH);
    }
}
