//! The agent's part of `kube-config notify`.

use agent_socket::{NotifyRequest, NotifyStatus};
use api_client::ApiClient;
use cluster_settings::{change_settings, wait_until_published, write_referenced_secret};

use crate::delivery::{send_heartbeat, send_notification};
use crate::message::Notification;
use crate::secret_url::SecretUrl;
use crate::settings::{NotificationDestination, NotificationSettings, NotifyError, SECRETS, read_published};

/// A URL is stored only after its server has accepted a request. `failures` lists why the leader cannot send messages.
pub async fn run_notify_command(
    client: &ApiClient,
    node_name: &str,
    request: NotifyRequest,
    failures: impl Future<Output = Vec<String>>,
) -> Result<NotifyStatus, NotifyError> {
    let published = read_published(client).await?;
    // An invalid Secret counts as empty, so that the command can replace it.
    let mut settings = published.clone().unwrap_or_default();
    match request {
        NotifyRequest::Show if published.is_some() && !settings.is_enabled() => {
            return Ok(NotifyStatus::default());
        }
        NotifyRequest::Show => {
            return Ok(NotifyStatus { failures: failures.await, ..describe_settings(&settings) });
        }
        NotifyRequest::Test => {
            send_test_message(settings.destination.as_ref().ok_or(NotifyError::NoUrl)?, node_name).await?;
            return Ok(describe_settings(&settings));
        }
        NotifyRequest::SetDestination { url, format } => {
            url_credentials::check_unambiguous(&url)?;
            let destination = settings.new_destination(SecretUrl::try_from(url)?, format);
            send_test_message(&destination, node_name).await?;
            settings.destination = Some(destination);
        }
        NotifyRequest::SetHeartbeat(url) => {
            url.as_deref().map(url_credentials::check_unambiguous).transpose()?;
            settings.heartbeat = url.map(SecretUrl::try_from).transpose()?;
            if let Some(url) = &settings.heartbeat {
                let result = send_heartbeat(url).await;
                result.map_err(|source| NotifyError::Delivery {
                    request: "heartbeat",
                    server: url.server(),
                    source,
                })?;
            }
        }
        NotifyRequest::Remove => settings = NotificationSettings::default(),
    }
    if settings.is_enabled() {
        write_referenced_secret(client, SECRETS.command, &settings.to_entries()).await?;
    }
    settings.source = Some(SECRETS.command.to_owned());
    change_settings(client, &settings.to_spec()).await?;
    let is_wanted = |found: NotificationSettings| found.to_entries() == settings.to_entries();
    wait_until_published(|| async { read_published(client).await.ok().flatten().is_some_and(is_wanted) })
        .await?;
    if !settings.is_enabled() {
        SECRETS.delete_values_of_command(client).await?;
    }
    Ok(describe_settings(&settings))
}

async fn send_test_message(
    destination: &NotificationDestination,
    node_name: &str,
) -> Result<(), NotifyError> {
    let result =
        send_notification(&destination.url, destination.format, &Notification::test(node_name)).await;
    result.map_err(|source| NotifyError::Delivery {
        request: "test message",
        server: destination.url.server(),
        source,
    })
}

fn describe_settings(settings: &NotificationSettings) -> NotifyStatus {
    NotifyStatus {
        server: settings.destination.as_ref().map(|destination| destination.url.server()),
        format: settings.destination.as_ref().map(|destination| destination.format),
        heartbeat_server: settings.heartbeat.as_ref().map(SecretUrl::server),
        failures: Vec::new(),
    }
}
