//! The URLs of notifications. The leader publishes them in a Secret, which is encrypted in the store and is part of each backup.

use std::collections::BTreeMap;

use agent_socket::NotificationFormat;
use api_client::{ApiClient, ApiError};
use cluster_settings::{
    NotPublishedError, NotificationsSpec, SectionError, SectionSecrets, SectionState, SelectedSecret,
    SettingsSecret, SettingsSection, SettingsSpec,
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::delivery::DeliveryError;
use crate::secret_url::{InvalidUrlError, SecretUrl};

pub(crate) const SECRETS: SectionSecrets = SectionSecrets {
    published: "bramble-notifications",
    command: "bramble-notification-urls",
    previous: "bramble-notifications-previous",
};
/// Where the store has the published Secret. Nodes read it from their replicas, which works without a leader.
pub const SETTINGS_STORE_KEY: &str = "/registry/core/secrets/kube-system/bramble-notifications";

/// No variant quotes the path of a URL.
#[derive(Debug, thiserror::Error)]
pub enum NotifyError {
    #[error("cannot read or store the settings of notifications")]
    Api(#[from] ApiError),
    #[error(transparent)]
    NotPublished(#[from] NotPublishedError),
    #[error(transparent)]
    Url(#[from] InvalidUrlError),
    #[error(transparent)]
    AmbiguousUrl(#[from] url_credentials::AmbiguousUrlError),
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
    /// The Secret that the object names, unless that is the published Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    /// False in stored settings that can be the only copy of the URLs.
    #[serde(default)]
    is_output: bool,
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
        let secret_name = enabled.then(|| self.source.as_deref().unwrap_or(SECRETS.published).to_owned());
        SettingsSpec {
            notifications: Some(NotificationsSpec { enabled, secret_name, advice: None }),
            ..SettingsSpec::default()
        }
    }

    /// Returns the entries of a Secret that the object can name.
    pub(crate) fn to_entries(&self) -> BTreeMap<String, String> {
        let destination = self.destination.as_ref();
        let entries = [
            ("url", destination.map(|destination| destination.url.clone().into())),
            ("format", destination.and_then(|destination| Some(json!(destination.format).as_str()?.into()))),
            ("heartbeat", self.heartbeat.clone().map(String::from)),
        ];
        entries.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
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
        let settings = Self { destination, heartbeat: heartbeat?, source: None, is_output: true };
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

    fn published_object(&self) -> &'static str {
        "the Secret kube-system/bramble-notifications"
    }

    fn store_keys(&self) -> &'static [&'static str] {
        &[SETTINGS_STORE_KEY]
    }

    fn input_secret<'a>(&self, spec: &'a SettingsSpec) -> Option<&'a str> {
        Some(SECRETS.select(spec.notifications.as_ref()?.secret_name.as_deref()))
    }

    async fn read(&self, client: &ApiClient) -> Result<SectionState, SectionError> {
        let settings = read_published(client).await?;
        let in_effect = settings.as_ref().map(NotificationSettings::to_spec).unwrap_or_default();
        Ok(SectionState { in_effect, ..SectionState::default() })
    }

    async fn apply(&self, client: &ApiClient, spec: &SettingsSpec) -> Result<bool, SectionError> {
        let spec = spec.notifications.clone().unwrap_or_default();
        let to_entries = |stored: NotificationSettings| {
            (stored.is_enabled() && stored.source.is_none() && !stored.is_output).then(|| stored.to_entries())
        };
        let mut secret = SettingsSecret::read(client, SECRETS.published).await?;
        SECRETS.migrate(client, &secret, spec.secret_name.as_deref(), to_entries).await?;
        if !spec.enabled {
            let was_published = secret.exists();
            secret.delete().await?;
            return Ok(was_published);
        }
        let present: NotificationSettings = secret.parse().unwrap_or_default();
        let SelectedSecret { name, source, entries } =
            SECRETS.read_selected(client, spec.secret_name).await?.ok_or(NotifyError::NoUrl)?;
        let urls = present.with_urls_of_secret(&name, entries)?;
        let wanted = NotificationSettings { source, ..urls };
        secret.write(&wanted).await?;
        Ok(wanted != present)
    }
}

/// Returns `None` if the Secret is invalid.
pub(crate) async fn read_published(client: &ApiClient) -> Result<Option<NotificationSettings>, ApiError> {
    let secret = SettingsSecret::read(client, SECRETS.published).await?;
    Ok(if secret.exists() { secret.parse() } else { Some(NotificationSettings::default()) })
}
