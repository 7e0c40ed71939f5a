//! The messages of `kube-config notify`.

use serde::{Deserialize, Serialize};

/// The body of `POST /notify`. The result is a [`NotifyStatus`]. It has no `Debug`, because URLs are secrets.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NotifyRequest {
    Show,
    /// Sends a test message to the stored URL.
    Test,
    /// Without a format, the agent derives it from the URL.
    SetDestination {
        url: String,
        format: Option<NotificationFormat>,
    },
    /// `None` removes the heartbeat.
    SetHeartbeat(Option<String>),
    /// Removes both URLs.
    Remove,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NotificationFormat {
    Ntfy,
    Json,
}

/// Shows only the scheme, host and port of each URL, because the rest can be secret.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NotifyStatus {
    pub server: Option<String>,
    pub format: Option<NotificationFormat>,
    pub heartbeat_server: Option<String>,
    /// Why the leader cannot send messages or heartbeats.
    pub failures: Vec<String>,
}
