//! The URLs of notifications. They are in a Secret, which is encrypted in the store and is part of each backup.

use agent_socket::NotificationFormat;
use anyhow::{Context, Result};
use api_client::{ApiClient, ResourceApi};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube_core::params::DeleteParams;
use notifications::SecretUrl;
use serde::{Deserialize, Serialize};

const SECRET_NAMESPACE: &str = "kube-system";
const SECRET_NAME: &str = "bramble-notifications";
const SECRET_FIELD: &str = "settings.json";
/// Where the store has the Secret. Nodes read it from their replicas, which works without a leader.
pub(super) const SETTINGS_STORE_KEY: &str = "/registry/core/secrets/kube-system/bramble-notifications";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationSettings {
    pub destination: Option<NotificationDestination>,
    pub heartbeat: Option<SecretUrl>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotificationDestination {
    /// A random number. The records of what was sent contain it, so that a new destination gets all current problems.
    pub id: u32,
    pub url: SecretUrl,
    pub format: NotificationFormat,
}

impl NotificationSettings {
    /// Has no error, because that of the parser can quote a URL.
    pub(super) fn from_secret(secret: &Secret) -> Option<Self> {
        serde_json::from_slice(&secret.data.as_ref()?.get(SECRET_FIELD)?.0).ok()
    }
}

/// The Secret as an administrator has read it through the API.
pub struct NotificationSecret {
    api: ResourceApi<Secret>,
    secret: Option<Secret>,
}

impl NotificationSecret {
    pub async fn read(client: ApiClient) -> Result<Self> {
        let api = ResourceApi::namespaced(client, SECRET_NAMESPACE);
        let secret = api.get_opt(SECRET_NAME).await.context("cannot read the settings of notifications")?;
        Ok(Self { api, secret })
    }

    pub fn exists(&self) -> bool {
        self.secret.is_some()
    }

    /// An invalid Secret counts as empty, so that the command can replace it.
    pub fn settings(&self) -> NotificationSettings {
        self.secret.as_ref().and_then(NotificationSettings::from_secret).unwrap_or_default()
    }

    /// Fails if another command has changed the Secret since it was read.
    pub async fn write(self, settings: &NotificationSettings) -> Result<()> {
        let (exists, is_needed) = (self.exists(), *settings != NotificationSettings::default());
        let mut secret = self.secret.unwrap_or_default();
        secret.metadata.name = Some(SECRET_NAME.to_owned());
        secret.data = Some([(SECRET_FIELD.to_owned(), ByteString(serde_json::to_vec(settings)?))].into());
        let result = match (exists, is_needed) {
            (false, false) => Ok(()),
            (false, true) => self.api.create(&secret).await.map(drop),
            (true, true) => self.api.replace(SECRET_NAME, &secret).await.map(drop),
            (true, false) => self.api.delete(SECRET_NAME, &DeleteParams::default()).await,
        };
        result.context("cannot store the settings of notifications")
    }
}
