//! The URLs of notifications. Their working copy is a Secret, which is encrypted in the store and is part of each backup.

use std::collections::BTreeMap;

use agent_socket::NotificationFormat;
use api_client::{ApiClient, ApiError};
use cluster_settings::{
    NotificationsSpec, SectionError, SectionState, SettingsSecret, SettingsSection, SettingsSpec,
    read_referenced_secret,
};
use serde::{Deserialize, Serialize};

use crate::delivery::DeliveryError;
use crate::secret_url::{InvalidUrlError, SecretUrl};

pub(crate) const SECRET_NAME: &str = "bramble-notifications";
/// Keeps the URLs of `kube-config notify` while the object ClusterSettings turns them off or names other URLs.
pub(crate) const PREVIOUS_SECRET_NAME: &str = "bramble-notifications-previous";
/// Where the store has the Secret. Nodes read it from their replicas, which works without a leader.
pub const SETTINGS_STORE_KEY: &str = "/registry/core/secrets/kube-system/bramble-notifications";

/// No variant quotes the path of a URL.
#[derive(Debug, thiserror::Error)]
pub enum NotifyError {
    #[error("cannot read or store the settings of notifications")]
    Api(#[from] ApiError),
    #[error(transparent)]
    Url(#[from] InvalidUrlError),
    #[error("nothing was changed, because the {request} to {server} failed")]
    Delivery { request: &'static str, server: String, source: DeliveryError },
    #[error(
        "no URL is set: type `kube-config notify URL`, or name a Secret in spec.notifications.secretName"
    )]
    NoUrl,
    #[error(
        "the Secret kube-system/{0} needs the key url or heartbeat, and its key format can only be ntfy or json"
    )]
    InvalidSecret(String),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationSettings {
    pub destination: Option<NotificationDestination>,
    pub heartbeat: Option<SecretUrl>,
    /// The owner's Secret from which the URLs were copied. A command removes it, also the command of an earlier agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationDestination {
    /// A random number. The records of what was sent contain it, so that a new destination gets all current problems.
    pub id: u32,
    pub url: SecretUrl,
    pub format: NotificationFormat,
}

impl NotificationSettings {
    pub(crate) fn is_enabled(&self) -> bool {
        self.destination.is_some() || self.heartbeat.is_some()
    }

    pub(crate) fn new_destination(
        &self,
        url: SecretUrl,
        format: Option<NotificationFormat>,
    ) -> NotificationDestination {
        let unchanged = self.destination.as_ref().filter(|destination| destination.url == url);
        let id = unchanged.map_or_else(rand::random, |destination| destination.id);
        NotificationDestination { id, format: format.unwrap_or_else(|| url.guess_format()), url }
    }

    pub(crate) fn to_spec(&self) -> SettingsSpec {
        let enabled = self.is_enabled();
        let secret_name = enabled.then(|| self.source.as_deref().unwrap_or(SECRET_NAME).to_owned());
        SettingsSpec {
            notifications: Some(NotificationsSpec { enabled, secret_name }),
            ..SettingsSpec::default()
        }
    }

    fn with_urls_of_secret(
        &self,
        name: &str,
        mut entries: BTreeMap<String, String>,
    ) -> Result<Self, NotifyError> {
        let invalid = || NotifyError::InvalidSecret(name.to_owned());
        let format =
            entries.remove("format").map(|text| serde_json::from_value(text.into()).map_err(|_| invalid()));
        let format = format.transpose()?;
        let [url, heartbeat] =
            ["url", "heartbeat"].map(|key| entries.remove(key).map(SecretUrl::try_from).transpose());
        let destination = url?.map(|url| self.new_destination(url, format));
        let settings = Self { destination, heartbeat: heartbeat?, source: Some(name.to_owned()) };
        if settings.is_enabled() { Ok(settings) } else { Err(invalid()) }
    }
}

/// `spec.notifications` of the object ClusterSettings.
pub struct NotificationSection;

#[async_trait::async_trait]
impl SettingsSection for NotificationSection {
    fn name(&self) -> &'static str {
        "notifications"
    }

    fn store_keys(&self) -> &'static [&'static str] {
        &[SETTINGS_STORE_KEY]
    }

    async fn read(&self, client: &ApiClient) -> Result<SectionState, SectionError> {
        let secret = SettingsSecret::read(client, SECRET_NAME).await?;
        let settings = if secret.exists() { secret.parse() } else { Some(NotificationSettings::default()) };
        let in_effect = settings.as_ref().map(NotificationSettings::to_spec).unwrap_or_default();
        Ok(SectionState { in_effect, ..SectionState::default() })
    }

    async fn apply(&self, client: &ApiClient, spec: &SettingsSpec) -> Result<bool, SectionError> {
        let Some(spec) = &spec.notifications else { return Ok(false) };
        let mut secret = SettingsSecret::read(client, SECRET_NAME).await?;
        let mut previous = SettingsSecret::read(client, PREVIOUS_SECRET_NAME).await?;
        let present: NotificationSettings = secret.parse().unwrap_or_default();
        let is_from_command = present.is_enabled() && present.source.is_none();
        let wanted = match spec.secret_name.as_deref().unwrap_or(SECRET_NAME) {
            _ if !spec.enabled => NotificationSettings::default(),
            SECRET_NAME if is_from_command => return Ok(false),
            SECRET_NAME => previous.parse().ok_or(NotifyError::NoUrl)?,
            name => present.with_urls_of_secret(name, read_referenced_secret(client, name).await?)?,
        };
        if wanted == present {
            return Ok(false);
        }
        if is_from_command {
            previous.write(&present).await?;
        }
        if wanted.is_enabled() {
            secret.write(&wanted).await?
        } else {
            secret.delete().await?
        }
        Ok(true)
    }
}
