//! Published settings: the objects in `kube-system` in which the leader stores the values that it has checked. They are output
//! only, and the parts of the agent act on them.

use std::collections::BTreeMap;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube_core::params::DeleteParams;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::spec::SettingsSpec;

pub const SECRET_NAMESPACE: &str = "kube-system";
/// The Secret with the settings that each node acts on.
pub const RECORD_NAME: &str = "bramble-settings";
const SECRET_FIELD: &str = "settings.json";

/// The status of the object shows its text, so it must not quote a Secret.
pub type SectionError = Box<dyn std::error::Error + Send + Sync>;

/// The fields of the spec that the leader publishes for one part of the agent. Only the leader calls it.
#[async_trait::async_trait]
pub trait SettingsSection: Send + Sync {
    /// A word for messages, such as `backups`.
    fn name(&self) -> &'static str;
    /// The object with the published values, for messages.
    fn published_object(&self) -> &'static str;
    /// The keys of the store on which the result of `read` depends.
    fn store_keys(&self) -> &'static [&'static str];
    /// The Secret from which `apply` takes values.
    fn input_secret<'a>(&self, _spec: &'a SettingsSpec) -> Option<&'a str> {
        None
    }
    async fn read(&self, client: &ApiClient) -> Result<SectionState, SectionError>;
    /// Checks and publishes the values of the spec. Returns whether the published values had to be changed.
    async fn apply(&self, client: &ApiClient, spec: &SettingsSpec) -> Result<bool, SectionError>;
}

#[derive(Default)]
pub struct SectionState {
    /// The published values. It is empty if they cannot be parsed.
    pub in_effect: SettingsSpec,
    /// Further fields for the status of the object.
    pub status: Value,
}

/// Returns the entries of a Secret that the spec names. A final line break is removed, because editors add one to files.
pub async fn read_referenced_secret(
    client: &ApiClient,
    name: &str,
) -> Result<BTreeMap<String, String>, ApiError> {
    let secret = ResourceApi::<Secret>::namespaced(client.clone(), SECRET_NAMESPACE).get(name).await?;
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches(['\r', '\n']).to_owned();
    Ok(secret.data.into_iter().flatten().map(|(key, value)| (key, to_text(&value.0))).collect())
}

/// Returns no error, because the error of the parser can quote a password.
pub fn parse_settings_secret<T: DeserializeOwned>(secret: &Secret) -> Option<T> {
    serde_json::from_slice(&secret.data.as_ref()?.get(SECRET_FIELD)?.0).ok()
}

/// A Secret with settings, as it was read through the API.
pub struct SettingsSecret {
    api: ResourceApi<Secret>,
    name: &'static str,
    secret: Option<Secret>,
}

impl SettingsSecret {
    pub async fn read(client: &ApiClient, name: &'static str) -> Result<Self, ApiError> {
        let api = ResourceApi::namespaced(client.clone(), SECRET_NAMESPACE);
        Ok(Self { secret: api.get_opt(name).await?, api, name })
    }

    pub fn exists(&self) -> bool {
        self.secret.is_some()
    }

    /// A missing Secret is older than any other.
    pub(crate) fn is_newer_than(&self, other: &Self) -> bool {
        let revision = |this: &Self| this.secret.as_ref().map(api_client::resource_version_number);
        revision(self) > revision(other)
    }

    /// Returns `None` if the Secret is missing or invalid.
    pub fn parse<T: DeserializeOwned>(&self) -> Option<T> {
        self.secret.as_ref().and_then(parse_settings_secret)
    }

    /// Writes nothing if the content stays the same. Fails if the Secret was changed since it was read.
    pub async fn write(&mut self, settings: &impl Serialize) -> Result<(), ApiError> {
        let bytes = serde_json::to_vec(settings).map_err(|error| ApiError::Service(error.into()))?;
        self.write_entries([(SECRET_FIELD.to_owned(), bytes)]).await
    }

    /// Replaces all entries, as [`Self::write`] does.
    pub(crate) async fn write_entries(
        &mut self,
        entries: impl IntoIterator<Item = (String, impl Into<Vec<u8>>)>,
    ) -> Result<(), ApiError> {
        let mut secret = self.secret.clone().unwrap_or_default();
        secret.metadata.name = Some(self.name.to_owned());
        secret.data = Some(entries.into_iter().map(|(key, value)| (key, ByteString(value.into()))).collect());
        self.secret = Some(match &self.secret {
            Some(stored) if *stored == secret => secret,
            Some(_) => self.api.replace(self.name, &secret).await?,
            None => self.api.create(&secret).await?,
        });
        Ok(())
    }

    pub async fn delete(self) -> Result<(), ApiError> {
        if self.exists() { self.api.delete(self.name, &DeleteParams::default()).await } else { Ok(()) }
    }
}
