//! The agent's part of `kube-config notify`.

use agent_socket::{NotifyRequest, NotifyStatus};
use anyhow::{Context, Result};
use notifications::{Notification, SecretUrl, send_heartbeat, send_notification};

use super::NodeAgent;
use crate::maintenance::notifier::is_notifier_problem;
use crate::maintenance::notifier::settings::{
    NotificationDestination, NotificationSecret, NotificationSettings,
};

impl NodeAgent {
    /// A URL is stored only after its server has accepted a request.
    pub async fn run_notify_command(&self, request: NotifyRequest) -> Result<NotifyStatus> {
        let node = self.require_running_node()?;
        let client = node.control_plane.administrator_access().create_client().await?;
        let secret = NotificationSecret::read(client).await?;
        let mut settings = secret.settings();
        match request {
            NotifyRequest::Show if !secret.exists() => {}
            NotifyRequest::Show => {
                let problems = node.problems.list().await.problems.into_iter().filter(is_notifier_problem);
                let failures = problems.map(|problem| problem.explanation).collect();
                return Ok(NotifyStatus { failures, ..describe_settings(&settings) });
            }
            NotifyRequest::SetDestination { url, format } => {
                let url = SecretUrl::try_from(url)?;
                let format = format.unwrap_or_else(|| url.guess_format());
                let result =
                    send_notification(&url, format, &Notification::test(&node.state.member.name)).await;
                result.with_context(|| {
                    format!("nothing was changed, because the test message to {} failed", url.server())
                })?;
                let unchanged = settings.destination.filter(|destination| destination.url == url);
                let id = unchanged.map_or_else(rand::random, |destination| destination.id);
                settings.destination = Some(NotificationDestination { id, url, format });
            }
            NotifyRequest::SetHeartbeat(url) => {
                settings.heartbeat = url.map(SecretUrl::try_from).transpose()?;
                if let Some(url) = &settings.heartbeat {
                    let result = send_heartbeat(url).await;
                    result.with_context(|| {
                        format!("nothing was changed, because the heartbeat to {} failed", url.server())
                    })?;
                }
            }
            NotifyRequest::Remove => settings = NotificationSettings::default(),
        }
        secret.write(&settings).await?;
        Ok(describe_settings(&settings))
    }
}

fn describe_settings(settings: &NotificationSettings) -> NotifyStatus {
    NotifyStatus {
        server: settings.destination.as_ref().map(|destination| destination.url.server()),
        format: settings.destination.as_ref().map(|destination| destination.format),
        heartbeat_server: settings.heartbeat.as_ref().map(SecretUrl::server),
        failures: Vec::new(),
    }
}
