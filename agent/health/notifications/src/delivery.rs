//! Sends notifications and heartbeats over HTTP.

use std::time::Duration;

use agent_socket::NotificationFormat;
use base64::prelude::{BASE64_STANDARD, Engine};
use problem_kinds::ProblemSeverity;
use reqwest::header::RETRY_AFTER;
use reqwest::{Client, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use tls_trust::{TrustError, TrustedCertificates, client_config_builder};

use crate::message::{Notification, NotificationKind};
use crate::secret_url::{SecretUrl, WebhookService};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// ntfy turns a body of more than 4096 bytes into an attachment. Telegram takes 4096 characters, including the title.
const MAX_BODY_BYTES: usize = 3600;
/// Discord takes 2000 characters, including the title.
const MAX_DISCORD_BODY_BYTES: usize = 1750;
/// The size for a server with an unknown limit, after it has refused the full message.
const SHORT_BODY_BYTES: usize = 750;
/// Discord's message flag against previews of links.
const SUPPRESS_EMBEDS: u32 = 1 << 2;
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);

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
    #[error("the server answers 429 Too Many Requests")]
    RateLimited { retry_after: Duration },
    #[error("a URL of Telegram has to end with /sendMessage?chat_id=CHAT")]
    NoTelegramChat,
}

impl DeliveryError {
    /// Whether the server may accept another text. A firewall answers 403 to a text that looks like a command.
    fn may_concern_text(&self) -> bool {
        matches!(self, Self::Refused(status) if matches!(status.as_u16(), 400 | 403 | 406 | 413 | 414 | 422 | 431 | 500))
    }
}

fn advice_for_status(status: StatusCode) -> &'static str {
    match status.as_u16() {
        300..=399 => ": use the URL to which it redirects",
        401 | 403 => ": check the token or the password in the URL",
        404 => ": check the path of the URL",
        _ => "",
    }
}

/// A refused message is repeated at once in two shorter forms, because it would otherwise hold up all later messages.
pub async fn send_notification(
    url: &SecretUrl,
    format: NotificationFormat,
    notification: &Notification,
) -> Result<(), DeliveryError> {
    let max_bytes = match url.service() {
        WebhookService::Telegram if telegram_chat(url).is_none() => {
            return Err(DeliveryError::NoTelegramChat);
        }
        WebhookService::Discord | WebhookService::DiscordAsSlack => MAX_DISCORD_BODY_BYTES,
        _ => MAX_BODY_BYTES,
    };
    let mut result = post_message(url, format, notification, notification.body(max_bytes)).await;
    for shorter in [notification, &notification.to_minimal()] {
        if result.as_ref().is_err_and(DeliveryError::may_concern_text) {
            result = post_message(url, format, shorter, shorter.body(SHORT_BODY_BYTES)).await;
        }
    }
    result
}

/// A user and a password in the URL are sent as basic authentication. ntfy takes a token as the password of an empty user.
async fn post_message(
    url: &SecretUrl,
    format: NotificationFormat,
    notification: &Notification,
    body: String,
) -> Result<(), DeliveryError> {
    send_request(url, |client| {
        let request = client.post(url.0.clone());
        if format == NotificationFormat::Json {
            return request.json(&to_json(notification, &body, url));
        }
        let (priority, tag) = match (notification.kind, notification.severity) {
            (NotificationKind::Test, _) => ("3", "bell"),
            (NotificationKind::Problem, Some(ProblemSeverity::Advice)) => ("2", "bulb"),
            (NotificationKind::Problem, Some(ProblemSeverity::Down)) => ("4", "rotating_light"),
            (NotificationKind::Problem, _) => ("4", "warning"),
            (NotificationKind::Resolved | NotificationKind::Updated, _) => ("2", "white_check_mark"),
            (NotificationKind::Ended, _) => ("2", "information_source"),
        };
        // As an encoded word of RFC 2047, any text passes proxies and cannot end the header.
        let title = format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(&notification.title));
        let request = request.header("x-title", title).header("x-priority", priority).header("x-tags", tag);
        request.header("content-type", "text/plain; charset=utf-8").body(body)
    })
    .await
}

pub async fn send_heartbeat(url: &SecretUrl) -> Result<(), DeliveryError> {
    send_request(url, |client| client.get(url.0.clone())).await
}

/// Gotify reads `title`, `message` and `priority`. Slack reads `text`. Home Assistant passes all fields to an automation.
fn to_json(notification: &Notification, body: &str, url: &SecretUrl) -> Value {
    let Notification { kind, title, severity, transitions, .. } = notification;
    let text = format!("{title}\n{body}");
    let is_quiet = !matches!(kind, NotificationKind::Test | NotificationKind::Problem)
        || *severity == Some(ProblemSeverity::Advice);
    match url.service() {
        WebhookService::Discord => {
            json!({"content": text, "allowed_mentions": {"parse": []}, "flags": SUPPRESS_EMBEDS})
        }
        // Without `parse_mode`, Telegram reads no markup.
        WebhookService::Telegram => json!({
            "chat_id": telegram_chat(url), "text": text,
            "disable_notification": is_quiet, "link_preview_options": {"is_disabled": true},
        }),
        service => {
            let problems =
                transitions.iter().map(|(id, transition)| json!({"id": id, "transition": transition}));
            let mut document = json!({
                "status": kind, "severity": severity, "problems": Value::from_iter(problems),
                "title": title, "message": body, "text": escape_for_slack(&text), "mrkdwn": false,
            });
            // In Mattermost's webhooks, a field of this name is an object.
            if service == WebhookService::Gotify {
                document["priority"] = json!(if is_quiet { 2 } else { 5 });
            }
            document
        }
    }
}

fn telegram_chat(url: &SecretUrl) -> Option<String> {
    url.0.query_pairs().find(|(name, _)| name == "chat_id").map(|(_, chat)| chat.into_owned())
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
    let response = build_request(&client).send().await.map_err(hide_url)?;
    match response.status() {
        status if status.is_success() => Ok(()),
        StatusCode::TOO_MANY_REQUESTS => {
            let seconds =
                response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
            let delay = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
            Err(DeliveryError::RateLimited { retry_after: delay.unwrap_or_default().min(MAX_RETRY_AFTER) })
        }
        status => Err(DeliveryError::Refused(status)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::message::{ProblemChange, ProblemTransition};

    const ACCEPTED: &str = "HTTP/1.1 200 OK\r\n\r\n";

    fn notification(problems: usize) -> Notification {
        let problem = agent_socket::ListedProblem {
            severity: ProblemSeverity::Down,
            headline: "Küche".to_owned(),
            explanation: "<!channel> & @all, ssh root@pi".to_owned(),
            ..Default::default()
        };
        let change = ProblemChange {
            id: "a".into(),
            transition: ProblemTransition::Began,
            ending: Default::default(),
            text: (&problem).into(),
        };
        let mut notification = Notification::of_changes(&vec![change; problems]);
        notification.title = "Küche\r\nx: y".to_owned();
        notification
    }

    fn find_complete_body(request: &[u8]) -> Option<&str> {
        let (head, body) = str::from_utf8(request).ok()?.split_once("\r\n\r\n")?;
        head.lines().any(|line| line == format!("content-length: {}", body.len())).then_some(body)
    }

    /// Sends 100 problems to a server on this machine. Returns the requests that it gets, and the result of the sender.
    async fn exchange(
        path: &str,
        respond: impl Fn(&str) -> &'static str,
    ) -> (Vec<String>, Result<(), DeliveryError>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let url = format!("http://:tk_secret@{}/{path}", listener.local_addr().expect("an address"));
        let (url, notification) = (SecretUrl::try_from(url).expect("a URL"), notification(100));
        let mut requests = Vec::new();
        let server = async {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = Vec::new();
                while find_complete_body(&request).is_none() {
                    assert_ne!(stream.read_buf(&mut request).await.expect("a request"), 0);
                }
                requests.push(String::from_utf8_lossy(&request).into_owned());
                let response = respond(find_complete_body(&request).expect("a body"));
                stream.write_all(response.as_bytes()).await.expect("an open connection");
            }
        };
        let result = tokio::select! {
            () = server => panic!("the server has failed"),
            result = send_notification(&url, url.guess_format(), &notification) => result,
        };
        (requests, result)
    }

    #[tokio::test]
    async fn discord_and_telegram_get_their_documents_within_their_limits() {
        for (path, text_field, limit, (field, value)) in [
            ("api/webhooks/1/token", "content", 2000, ("allowed_mentions", json!({"parse": []}))),
            ("api/v10/webhooks/1/token?thread_id=2", "content", 2000, ("flags", json!(4))),
            ("api/webhooks/1/token/slack", "text", 2000, ("mrkdwn", json!(false))),
            ("bot1:token/sendMessage?chat_id=-100", "text", 4096, ("chat_id", json!("-100"))),
        ] {
            let (requests, result) = exchange(path, |_| ACCEPTED).await;
            result.unwrap();
            let document: Value =
                serde_json::from_str(find_complete_body(requests[0].as_bytes()).unwrap()).unwrap();
            let text = document[text_field].as_str().unwrap();
            assert!(
                text.len() <= limit && text.contains("Down: Küche") && document[field] == value,
                "{document}"
            );
        }
        let (_, result) = exchange("bot1:token/sendMessage", |_| ACCEPTED).await;
        assert!(matches!(result, Err(DeliveryError::NoTelegramChat)));
    }

    #[tokio::test]
    async fn refused_message_is_sent_shorter_and_then_without_names() {
        let accept_if = |is_fine| if is_fine { ACCEPTED } else { "HTTP/1.1 400 Bad Request\r\n\r\n" };
        let (requests, result) = exchange("topic", |body| accept_if(body.len() < 1000)).await;
        assert!(result.is_ok() && requests.len() == 2 && requests[1].contains("Down: Küche"));
        let (requests, result) = exchange("topic", |body| accept_if(!body.contains("Küche"))).await;
        assert!(result.is_ok() && requests[2].ends_with("See the status page."));
    }

    #[tokio::test]
    async fn rate_limit_is_returned_without_another_attempt() {
        let (requests, result) = exchange("topic", |_| "HTTP/1.1 429 Slow\r\nretry-after: 65\r\n\r\n").await;
        assert!(
            matches!(result, Err(DeliveryError::RateLimited { retry_after }) if retry_after.as_secs() == 65)
        );
        assert_eq!(requests.len(), 1);
    }

    #[tokio::test]
    async fn ntfy_gets_an_encoded_title_and_the_token() {
        let (requests, result) = exchange("secret-topic", |_| ACCEPTED).await;
        let request = &requests[0];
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
            let error = exchange("secret-topic", |_| response).await.1.unwrap_err();
            let text = format!("{error} {error:?}");
            assert!(text.contains(expected) && !text.contains("secret") && !text.contains("127."), "{text}");
        }
    }

    #[test]
    fn json_has_no_markup_for_slack_and_a_priority_only_for_gotify() {
        let body = "<!channel> & @all, ssh root@pi END";
        let document = |url: &str| to_json(&notification(1), body, &url.to_owned().try_into().unwrap());
        let slack = document("https://chat.example/hooks/x");
        assert_eq!(slack["text"], "Küche\r\nx: y\n&lt;!channel&gt; &amp; @\u{200b}all, ssh root@pi END");
        assert_eq!((&slack["message"], &slack["priority"]), (&json!(body), &Value::Null));
        assert_eq!(slack["problems"], json!([{"id": "a", "transition": "began"}]));
        assert_eq!(document("https://gotify.example/message?token=x")["priority"], 5);
    }
}
