//! Sends notifications and heartbeats over HTTP.

use std::time::Duration;

use agent_socket::NotificationFormat;
use base64::prelude::{BASE64_STANDARD, Engine};
use reqwest::{Client, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use tls_trust::{TrustError, TrustedCertificates, client_config_builder};

use crate::message::{Notification, NotificationKind};
use crate::secret_url::SecretUrl;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// It contains no part of the URL, and nothing of the response's body, which can repeat the URL.
#[derive(Debug, thiserror::Error)]
pub enum DeliveryError {
    #[error("cannot read this node's CA certificates: {0}")]
    Certificates(#[from] TrustError),
    #[error("the server does not answer within {} s", REQUEST_TIMEOUT.as_secs())]
    Timeout,
    #[error("the connection to the server has failed: {0}")]
    Connection(String),
    #[error("the server answers {0}{advice}", advice = advice_for_status(*.0))]
    Refused(StatusCode),
}

fn advice_for_status(status: StatusCode) -> &'static str {
    match status.as_u16() {
        300..=399 => ": use the URL to which it redirects",
        401 | 403 => ": check the token or the password in the URL",
        404 => ": check the path of the URL",
        _ => "",
    }
}

/// A user and a password in the URL are sent as basic authentication. ntfy takes a token as the password of an empty user.
pub async fn send_notification(
    url: &SecretUrl,
    format: NotificationFormat,
    notification: &Notification,
) -> Result<(), DeliveryError> {
    send_request(url, |client| {
        let request = client.post(url.0.clone());
        if format == NotificationFormat::Json {
            return request.json(&to_json(notification, url));
        }
        let (priority, tag) = match notification.kind {
            NotificationKind::Test => ("3", "bell"),
            NotificationKind::Problem => ("4", "warning"),
            NotificationKind::Resolved | NotificationKind::Updated => ("2", "white_check_mark"),
        };
        // As an encoded word of RFC 2047, any text passes proxies and cannot end the header.
        let title = format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(&notification.title));
        let request = request.header("x-title", title).header("x-priority", priority).header("x-tags", tag);
        request.header("content-type", "text/plain; charset=utf-8").body(notification.body.clone())
    })
    .await
}

pub async fn send_heartbeat(url: &SecretUrl) -> Result<(), DeliveryError> {
    send_request(url, |client| client.get(url.0.clone())).await
}

/// Gotify reads `title`, `message` and `priority`. Slack reads `text`. Home Assistant passes all fields to an automation.
fn to_json(notification: &Notification, url: &SecretUrl) -> Value {
    let Notification { kind, title, body } = notification;
    let text = escape_for_slack(&format!("{title}\n{body}"));
    let mut document =
        json!({"status": kind, "title": title, "message": body, "text": text, "mrkdwn": false});
    // In Mattermost's webhooks, a field of this name is an object.
    if url.is_gotify() {
        document["priority"] =
            json!(if matches!(kind, NotificationKind::Resolved | NotificationKind::Updated) { 2 } else { 5 });
    }
    document
}

/// Slack's links and mentions are in angle brackets. Mattermost also takes `@name` as a mention, unless a zero-width
/// space separates the two.
fn escape_for_slack(text: &str) -> String {
    let mut escaped = String::new();
    for letter in text.chars() {
        match letter {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '@' if !escaped.ends_with(char::is_alphanumeric) => escaped.push_str("@\u{200b}"),
            _ => escaped.push(letter),
        }
    }
    escaped
}

/// Creates a client for each request, so that no certificates stay in memory between the rare messages.
async fn send_request(
    url: &SecretUrl,
    build_request: impl FnOnce(&Client) -> RequestBuilder,
) -> Result<(), DeliveryError> {
    let hide_url = |error: reqwest::Error| {
        if error.is_timeout() {
            return DeliveryError::Timeout;
        }
        let error = error.without_url();
        let cause = sys::error_chain(&error).last().map(ToString::to_string).unwrap_or_default();
        // Errors of TLS name the host, which is the secret part of some webhooks.
        DeliveryError::Connection(cause.replace(url.0.host_str().unwrap_or("HOST"), "HOST"))
    };
    let certificates = sys::run_blocking(TrustedCertificates::from_system).await?;
    let client = Client::builder()
        .tls_backend_preconfigured(client_config_builder(certificates).with_no_client_auth())
        // Most redirects turn a POST into a GET, which would succeed without delivering the message.
        .redirect(reqwest::redirect::Policy::none())
        .timeout(REQUEST_TIMEOUT)
        .user_agent("bramble")
        .build()
        .map_err(hide_url)?;
    let status = build_request(&client).send().await.map_err(hide_url)?.status();
    if status.is_success() { Ok(()) } else { Err(DeliveryError::Refused(status)) }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn notification() -> Notification {
        let body = "<!channel> & @all, ssh root@pi END".to_owned();
        Notification { kind: NotificationKind::Problem, title: "Küche\r\nx: y".to_owned(), body }
    }

    /// Returns the request that a server on this machine gets, and the result of the sender.
    async fn exchange(response: &str) -> (String, Result<(), DeliveryError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://:tk_secret@{}/secret-topic", listener.local_addr().expect("an address"));
        let (url, notification) = (SecretUrl::try_from(url).expect("a URL"), notification());
        let server = async {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let mut request = Vec::new();
            while !request.ends_with(b"END") {
                assert_ne!(stream.read_buf(&mut request).await.expect("a request"), 0);
            }
            stream.write_all(response.as_bytes()).await.expect("an open connection");
            String::from_utf8_lossy(&request).into_owned()
        };
        tokio::join!(server, send_notification(&url, NotificationFormat::Ntfy, &notification))
    }

    #[tokio::test]
    async fn ntfy_gets_an_encoded_title_and_the_token() {
        let (request, result) = exchange("HTTP/1.1 200 OK\r\n\r\n").await;
        result.unwrap();
        for line in [
            "POST /secret-topic HTTP/1.1",
            "authorization: Basic OnRrX3NlY3JldA==",
            "x-title: =?UTF-8?B?S8O8Y2hlDQp4OiB5?=",
            "x-priority: 4",
        ] {
            assert!(request.lines().any(|sent| sent == line), "{line}: {request}");
        }
    }

    #[tokio::test]
    async fn failures_are_errors_without_the_url() {
        for (response, expected) in [
            ("HTTP/1.1 403 Forbidden\r\n\r\nsecret-topic", "403 Forbidden: check the token"),
            ("HTTP/1.1 301 Moved\r\nlocation: /secret-topic/\r\n\r\n", "redirects"),
            ("", "the connection to the server has failed"),
        ] {
            let error = exchange(response).await.1.unwrap_err();
            let text = format!("{error} {error:?}");
            assert!(text.contains(expected) && !text.contains("secret") && !text.contains("127."), "{text}");
        }
    }

    #[test]
    fn json_has_no_markup_for_slack_and_a_priority_only_for_gotify() {
        let document = |url: &str| to_json(&notification(), &url.to_owned().try_into().unwrap());
        let slack = document("https://chat.example/hooks/x");
        assert_eq!(slack["text"], "Küche\r\nx: y\n&lt;!channel&gt; &amp; @\u{200b}all, ssh root@pi END");
        assert_eq!((&slack["message"], &slack["priority"]), (&json!(notification().body), &Value::Null));
        assert_eq!(document("https://gotify.example/message?token=x")["priority"], 5);
    }
}
