//! Remembers which images the registries have given to pods with the pull policy `Always`, so that these pods can start
//! while a registry is unreachable.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use runtime::{ContainerRuntime, RegistryAuth};
use serde::{Deserialize, Serialize};
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};

/// Short-lived namespaces and tokens would otherwise add records for as long as their image stays on the node.
const MAX_RECORDS: usize = 256;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PullKey {
    namespace: String,
    /// As the pod's spec has it.
    reference: String,
    /// `None` for a pull without a pull secret.
    credentials_digest: Option<String>,
}

impl PullKey {
    pub fn new(pod: &Pod, reference: &str, auth: Option<&RegistryAuth>) -> Self {
        let namespace = pod.namespace().unwrap_or_default();
        let credentials_digest = auth.map(|RegistryAuth { username, password }| {
            runtime::sha256_digest(format!("{namespace}\0{reference}\0{username}\0{password}").as_bytes())
        });
        Self { namespace, reference: reference.to_owned(), credentials_digest }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PullRecord {
    pub key: PullKey,
    pub image_id: String,
    /// True if the registry has refused the image since the last successful pull.
    pub is_refused: bool,
}

/// Returns the IDs of the images that a container may use in place of a pull, in order of preference. `records` have the
/// namespace and the reference of `key`, and `own_image` is the image of the container's last run.
pub fn select_fallback_images<'a>(
    records: &'a [PullRecord],
    key: &PullKey,
    own_image: Option<&'a str>,
) -> Vec<&'a str> {
    match records.iter().find(|record| record.key == *key) {
        Some(record) if record.is_refused => Vec::new(),
        Some(record) => own_image.into_iter().chain([record.image_id.as_str()]).collect(),
        // The pull secret has changed since the last run. Such a change must not undo a refusal.
        None => own_image.filter(|_| !records.iter().any(|record| record.is_refused)).into_iter().collect(),
    }
}

pub struct PullRecords {
    path: PathBuf,
    /// Oldest first. `None` until the file has been read.
    records: Mutex<Option<Vec<PullRecord>>>,
}

impl PullRecords {
    pub fn new(state_dir: &Path) -> Self {
        Self { path: state_dir.join("images/pulls.json"), records: Mutex::default() }
    }

    async fn lock(&self) -> MappedMutexGuard<'_, Vec<PullRecord>> {
        let mut records = self.records.lock().await;
        if records.is_none() {
            let path = self.path.clone();
            *records =
                sys::run_blocking(move || state_file::load_json(&path)).await.unwrap_or_else(|error| {
                    tracing::warn!(error = sys::format_error_chain(&error), "ignored records of image pulls");
                    None
                });
        }
        MutexGuard::map(records, Option::get_or_insert_default)
    }

    /// Returns the records of a reference in the pod's namespace.
    pub async fn list(&self, pod: &Pod, reference: &str) -> Vec<PullRecord> {
        let namespace = pod.namespace().unwrap_or_default();
        let is_match =
            |record: &&PullRecord| record.key.namespace == namespace && record.key.reference == reference;
        self.lock().await.iter().filter(is_match).cloned().collect()
    }

    /// Writes nothing if the record exists, so restarts and CronJobs do not wear the card.
    pub async fn insert(&self, record: PullRecord, runtime: &dyn ContainerRuntime) {
        let mut records = self.lock().await;
        if records.contains(&record) {
            return;
        }
        let images = runtime.list_images().await;
        records.retain(|old| old.key != record.key && images.iter().any(|image| image.id == old.image_id));
        if records.len() >= MAX_RECORDS {
            records.remove(0);
        }
        records.push(record);
        let (path, content) = (self.path.clone(), records.clone());
        // A full or failed disk must not keep the container from starting.
        if let Err(error) = sys::run_blocking(move || state_file::save_json(&path, &content, 0o600)).await {
            tracing::warn!(error = sys::format_error_chain(&error), "failed to record image pull");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallback_needs_the_same_password_or_an_own_run_and_no_refusal() {
        let key = |password: &str| {
            let auth = RegistryAuth { username: "me".into(), password: password.into() };
            PullKey::new(&Pod::default(), "app", Some(&auth))
        };
        for (password, own_image, expected) in [
            ("same", None, &["recorded"][..]),
            ("same", Some("own"), &["own", "recorded"]),
            ("other", None, &[]),
            ("other", Some("own"), &["own"]),
        ] {
            let mut records =
                [PullRecord { key: key("same"), image_id: "recorded".into(), is_refused: false }];
            assert_eq!(select_fallback_images(&records, &key(password), own_image), expected);
            records[0].is_refused = true;
            assert!(select_fallback_images(&records, &key(password), own_image).is_empty());
        }
    }
}
