//! The Secrets of a section whose command stores a key or URLs, and the migration of their stored content.

use std::collections::BTreeMap;
use std::time::Duration;

use api_client::{ApiClient, ApiError};
use serde::de::DeserializeOwned;

use crate::section::{SettingsSecret, read_referenced_secret};

/// A command of 25db34d3 writes the published Secret, and then names it in the object. The leader drops a waiting section
/// two seconds after a change of the object.
const OBJECT_CHANGE_TIMEOUT: Duration = Duration::from_secs(6);

/// The names of the Secrets in `kube-system`.
pub struct SectionSecrets {
    /// The leader's output.
    pub published: &'static str,
    /// The command writes it. An object that names no Secret, or the published Secret, also selects it.
    pub command: &'static str,
    /// Up to 25db34d3, it has the values of the command while the object turns them off or names other values.
    pub previous: &'static str,
}

/// The content of the Secret that `secretName` selects.
pub struct SelectedSecret {
    pub name: String,
    /// The Secret that the object names, unless that is the published Secret.
    pub source: Option<String>,
    pub entries: BTreeMap<String, String>,
}

impl SectionSecrets {
    /// Returns the Secret that `secretName` selects.
    pub fn select<'a>(&self, secret_name: Option<&'a str>) -> &'a str {
        secret_name.filter(|name| *name != self.published).unwrap_or(self.command)
    }

    /// Returns `None` if the object names no Secret of the owner, and no command has stored values.
    pub async fn read_selected(
        &self,
        client: &ApiClient,
        secret_name: Option<String>,
    ) -> Result<Option<SelectedSecret>, ApiError> {
        let source = secret_name.filter(|name| name != self.published);
        let name = self.select(source.as_deref()).to_owned();
        match read_referenced_secret(client, &name).await {
            Err(error) if source.is_none() && error.status_code() == Some(404) => Ok(None),
            result => Ok(Some(SelectedSecret { name, source, entries: result? })),
        }
    }

    /// Copies the values that a command up to 25db34d3 has stored to the command's Secret. `to_entries` returns `None` for
    /// values that are the leader's output.
    pub async fn migrate<T: DeserializeOwned>(
        &self,
        client: &ApiClient,
        published: &SettingsSecret,
        secret_name: Option<&str>,
        to_entries: impl Fn(T) -> Option<BTreeMap<String, String>>,
    ) -> Result<(), ApiError> {
        let mut command = SettingsSecret::read(client, self.command).await?;
        let is_selected = secret_name.is_none_or(|name| name == self.published);
        let previous = SettingsSecret::read(client, self.previous).await?;
        for (name, stored) in [(self.published, published), (self.previous, &previous)] {
            let entries = stored.parse().and_then(&to_entries).filter(|_| stored.is_newer_than(&command));
            match entries {
                Some(entries) if is_selected || !command.exists() => {
                    return command.write_entries(entries).await;
                }
                Some(_) if name == self.published => tokio::time::sleep(OBJECT_CHANGE_TIMEOUT).await,
                _ => {}
            }
        }
        Ok(())
    }

    /// Deletes the values of the command, after the leader has turned the section off.
    pub async fn delete_values_of_command(&self, client: &ApiClient) -> Result<(), ApiError> {
        SettingsSecret::read(client, self.previous).await?.delete().await?;
        SettingsSecret::read(client, self.command).await?.delete().await
    }
}
