//! URLs that contain a token, a password or a secret topic.

use std::fmt;

use agent_socket::NotificationFormat;
use reqwest::Url;
use serde::{Deserialize, Serialize};

/// An HTTP or HTTPS URL that cannot be printed by mistake: it has no `Display`, and `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SecretUrl(pub(crate) Url);

#[derive(Debug, thiserror::Error)]
#[error("the URL is invalid: it has to look like https://ntfy.sh/TOPIC or http://HOST:PORT/PATH")]
pub struct InvalidUrlError;

/// The services that need a document of their own. They are no [`NotificationFormat`], because an earlier agent could not
/// read the stored settings then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WebhookService {
    Discord,
    /// Discord's endpoint for documents in the format of Slack.
    DiscordAsSlack,
    Gotify,
    Telegram,
    Other,
}

impl SecretUrl {
    /// The scheme, host and port, for the administrator.
    pub fn server(&self) -> String {
        // A stored URL may be ambiguous, and its host may then be a part of the password.
        match url_credentials::check_unambiguous(self.0.as_str()) {
            Ok(()) => self.0.origin().ascii_serialization(),
            Err(_) => format!("{}://HOST", self.0.scheme()),
        }
    }

    /// The path of an ntfy topic has one segment. The webhooks of Home Assistant, Slack and Mattermost have several.
    pub fn guess_format(&self) -> NotificationFormat {
        let path = self.0.path().trim_start_matches('/');
        let is_topic = !path.is_empty() && !path.contains('/') && self.service() == WebhookService::Other;
        if is_topic { NotificationFormat::Ntfy } else { NotificationFormat::Json }
    }

    pub(crate) fn service(&self) -> WebhookService {
        let is_number = |text: &str| text.parse::<u64>().is_ok();
        match self.0.path().trim_matches('/').split('/').collect::<Vec<_>>()[..] {
            ["api", .., "webhooks", id, _, "slack"] if is_number(id) => WebhookService::DiscordAsSlack,
            ["api", .., "webhooks", id, _] if is_number(id) => WebhookService::Discord,
            [bot, method] if bot.starts_with("bot") && method.eq_ignore_ascii_case("sendMessage") => {
                WebhookService::Telegram
            }
            [.., "message"] => WebhookService::Gotify,
            _ => WebhookService::Other,
        }
    }
}

impl TryFrom<String> for SecretUrl {
    type Error = InvalidUrlError;

    fn try_from(text: String) -> Result<Self, InvalidUrlError> {
        let url = Url::parse(&text).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        url.map(Self).ok_or(InvalidUrlError)
    }
}

impl From<SecretUrl> for String {
    fn from(url: SecretUrl) -> Self {
        url.0.into()
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SecretUrl")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_follows_from_the_path() {
        for (url, format) in [
            ("https://ntfy.sh/topic", NotificationFormat::Ntfy),
            ("http://:tk_1@nas.example:2586/topic?auth=x", NotificationFormat::Ntfy),
            ("https://gotify.example/message?token=x", NotificationFormat::Json),
            ("http://home.example:8123/api/webhook/x", NotificationFormat::Json),
            ("https://hooks.slack.com/services/T/B/x", NotificationFormat::Json),
        ] {
            assert_eq!(SecretUrl::try_from(url.to_owned()).unwrap().guess_format(), format, "{url}");
        }
    }

    #[test]
    fn only_http_is_accepted_and_only_the_server_is_shown() {
        for text in ["", "ntfy.sh/topic", "ftp://nas.example/topic"] {
            assert!(SecretUrl::try_from(text.to_owned()).is_err(), "{text}");
        }
        let url = SecretUrl::try_from("https://me:pw@nas.example:8443/topic?a=b".to_owned()).unwrap();
        assert_eq!(format!("{url:?} {}", url.server()), "SecretUrl https://nas.example:8443");
    }

    #[test]
    fn part_of_a_password_is_not_shown_as_the_server() {
        for password in ["p@ss#1", "p@ss/1", "p@ss?1", "123/ss"] {
            let url = SecretUrl::try_from(format!("https://me:{password}@nas.example/topic")).unwrap();
            assert_eq!(url.server(), "https://HOST");
        }
    }
}
