//! Provides the images of containers and of image volumes. It applies the pull policy, uses the pod's
//! credentials and records events.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};
use resources::rules::image::{PullFailure, PullFailureCause};
use runtime::{Image, RegistryAuth, RuntimeError};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::container::pull_records::{PullKey, PullRecord, select_fallback_images};
use crate::container::pull_secrets;
use crate::container::spec::{label, restart_count_of};
use crate::node::local_node::LocalNode;
use crate::state_machine::types::{ContainerStartError, KubernetesEvent};

/// How long a container that has a fallback image waits for the manifest. It allows for one mirror whose connection times out.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Applies for [`OUTAGE_DURATION`] after a fallback, because the timeouts of a pod's containers add up.
const MANIFEST_TIMEOUT_IN_OUTAGE: Duration = Duration::from_secs(3);
const OUTAGE_DURATION: Duration = Duration::from_secs(30);

enum PullOutcome {
    Pulled(Image),
    /// The registry is unreachable, and has provided this image earlier.
    Fallback {
        image: Image,
        cause: String,
    },
}

/// An image that a container needs.
struct ImageRequest<'a> {
    node: &'a LocalNode,
    pod: &'a Pod,
    container: &'a Container,
    reference: &'a str,
    pull_policy: Option<&'a str>,
    /// The image provides the files of a volume. Its events are about the pod instead of the container.
    is_for_volume: bool,
}

/// Returns the image that the container runs, and pulls it if necessary.
pub async fn ensure_container_image(
    node: &LocalNode,
    pod: &Pod,
    container: &Container,
) -> Result<Image, ContainerStartError> {
    ImageRequest::for_container(node, pod, container).ensure_image().await
}

/// Returns the images of the volumes that the container mounts, by volume name, and pulls them if necessary.
pub async fn ensure_volume_images(
    node: &LocalNode,
    pod: &Pod,
    container: &Container,
) -> Result<BTreeMap<String, Image>, ContainerStartError> {
    let mut images = BTreeMap::new();
    let is_mounted = |name: &String| container.volume_mounts.iter().flatten().any(|m| m.name == *name);
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        if let Some(source) = volume.image.as_ref().filter(|_| is_mounted(&volume.name)) {
            let request = ImageRequest {
                node,
                pod,
                container,
                reference: source.reference.as_deref().unwrap_or_default(),
                pull_policy: source.pull_policy.as_deref(),
                is_for_volume: true,
            };
            images.insert(volume.name.clone(), request.ensure_image().await?);
        }
    }
    Ok(images)
}

impl<'a> ImageRequest<'a> {
    fn for_container(node: &'a LocalNode, pod: &'a Pod, container: &'a Container) -> Self {
        let reference = container.image.as_deref().unwrap_or_default();
        let pull_policy = container.image_pull_policy.as_deref();
        Self { node, pod, container, reference, pull_policy, is_for_volume: false }
    }

    fn policy(&self) -> &str {
        match self.pull_policy {
            Some(policy) => policy,
            None if self.reference.ends_with(":latest") => "Always",
            None => "IfNotPresent",
        }
    }

    async fn ensure_image(&self) -> Result<Image, ContainerStartError> {
        let (reference, policy) = (self.reference, self.policy());
        let existing_image =
            if policy == "Always" { None } else { self.node.runtime.get_image(reference).await };
        match (existing_image, policy) {
            (Some(image), _) => {
                self.record_present_image();
                Ok(image)
            }
            (None, "Never") => {
                let message =
                    format!("Container image {reference:?} is not present with pull policy of Never");
                self.record_event(true, "ErrImageNeverPull", message.clone());
                Err(self.new_start_failure("ErrImageNeverPull", message))
            }
            (None, _) => self.pull_image().await,
        }
    }

    async fn pull_image(&self) -> Result<Image, ContainerStartError> {
        let reference = self.reference;
        self.record_event(false, "Pulling", format!("Pulling image {reference:?}"));
        let started_at = Instant::now();
        let errors = match self.pull_with_credentials().await {
            Ok(PullOutcome::Fallback { image, cause }) => {
                let message = format!(
                    "Using the image {reference:?} of an earlier pull, because its registry cannot be reached: {cause}"
                );
                self.record_event(true, "RegistryUnreachable", message);
                self.record_present_image();
                return Ok(image);
            }
            Ok(PullOutcome::Pulled(image)) => {
                let (seconds, size) = (started_at.elapsed().as_secs_f64(), image.size);
                let message = format!(
                    "Successfully pulled image {reference:?} in {seconds:.3}s. Image size: {size} bytes."
                );
                self.record_event(false, "Pulled", message);
                return Ok(image);
            }
            Err(errors) => errors,
        };
        let reason = match errors[..] {
            [RuntimeError::InvalidReference { .. }] => "InvalidImageName",
            _ => "ErrImagePull",
        };
        let cause = match errors.last() {
            Some(RuntimeError::ImageNotFound { .. }) => PullFailureCause::NotFound,
            Some(RuntimeError::WrongArchitecture { .. }) => PullFailureCause::WrongPlatform,
            Some(RuntimeError::PullRefused { .. }) => PullFailureCause::Refused,
            Some(RuntimeError::RegistryUnreachable { .. }) => PullFailureCause::Unreachable,
            _ => PullFailureCause::Other,
        };
        let detail = Vec::from_iter(errors.iter().map(RuntimeError::to_string)).join("; ");
        let message = PullFailure { image: reference, cause, detail: &detail }.to_string();
        self.record_event(true, "Failed", message.clone());
        Err(self.new_start_failure(reason, message))
    }

    /// Tries the pod's credentials one after the other, because each may have access to different
    /// repositories. If all of them fail, returns the distinct errors.
    async fn pull_with_credentials(&self) -> Result<PullOutcome, Vec<RuntimeError>> {
        let credentials = self.list_credentials().await;
        let mut errors = Vec::new();
        for (index, auth) in credentials.iter().enumerate() {
            let has_fallback = self.find_fallback(&credentials[index..]).await.is_some();
            let error = match self.pull_from_registry(auth.clone(), has_fallback).await {
                Ok(image) => {
                    if self.policy() == "Always" {
                        self.record_pull(auth.as_ref(), image.id.clone(), false).await;
                    }
                    return Ok(PullOutcome::Pulled(image));
                }
                Err(error) => error,
            };
            match &error {
                RuntimeError::RegistryUnreachable { why, .. } => {
                    if let Some(image) = self.find_fallback(&credentials[index..]).await {
                        self.node.registry_outages.lock().insert(self.registry_host(), Instant::now());
                        return Ok(PullOutcome::Fallback { image, cause: why.clone() });
                    }
                }
                RuntimeError::PullFailed { .. } => {}
                _ if error.is_refusal() => {
                    if let Some(image) = self.find_fallback(std::slice::from_ref(auth)).await {
                        self.record_pull(auth.as_ref(), image.id, true).await;
                    }
                }
                // The reference is invalid, or the registry provided the image. Other credentials would not help.
                _ => return Err(vec![error]),
            }
            if !errors.contains(&error) {
                errors.push(error);
            }
        }
        Err(errors)
    }

    /// `None` stands for a pull without a pull secret.
    async fn list_credentials(&self) -> Vec<Option<RegistryAuth>> {
        let credentials = pull_secrets::image_pull_credentials(self.node, self.pod, self.reference).await;
        if credentials.is_empty() { vec![None] } else { credentials.into_iter().map(Some).collect() }
    }

    fn registry_host(&self) -> String {
        runtime::repository_name(self.reference).unwrap_or_default().split('/').take(1).collect()
    }

    async fn pull_from_registry(
        &self,
        auth: Option<RegistryAuth>,
        has_fallback: bool,
    ) -> Result<Image, RuntimeError> {
        let last_outage = self.node.registry_outages.lock().get(&self.registry_host()).copied();
        let is_in_outage = last_outage.is_some_and(|time| time.elapsed() < OUTAGE_DURATION);
        let timeout = if is_in_outage { MANIFEST_TIMEOUT_IN_OUTAGE } else { MANIFEST_TIMEOUT };
        let (sender, mut progress) = mpsc::channel(1);
        tokio::select! {
            biased;
            result = self.node.runtime.pull_image(self.reference, auth, has_fallback.then_some(sender)) => result,
            Err(_) = tokio::time::timeout(timeout, progress.recv()), if has_fallback => {
                let why = format!("timed out after {timeout:?}");
                Err(RuntimeError::RegistryUnreachable { reference: self.reference.to_owned(), why })
            }
        }
    }

    /// Returns the image that replaces a pull with one of these credentials while the registry is unreachable.
    async fn find_fallback(&self, credentials: &[Option<RegistryAuth>]) -> Option<Image> {
        if self.policy() != "Always" {
            return None;
        }
        let records = self.node.pull_records.list(self.pod, self.reference).await;
        let (own_image, images) =
            (self.find_image_of_last_run().await, self.node.runtime.list_images().await);
        let keys = credentials.iter().map(|auth| PullKey::new(self.pod, self.reference, auth.as_ref()));
        keys.flat_map(|key| select_fallback_images(&records, &key, own_image.as_deref()))
            .find_map(|id| images.iter().find(|image| image.id == id).cloned())
    }

    /// Returns the image's ID. Runs with another value of the field `image` do not count.
    async fn find_image_of_last_run(&self) -> Option<String> {
        let uid = self.pod.metadata.uid.as_deref().filter(|_| !self.is_for_volume)?;
        let labels = [
            (label::POD_UID_LABEL, uid),
            (label::CONTAINER_NAME_LABEL, self.container.name.as_str()),
            (label::IMAGE_LABEL, self.reference),
        ];
        let mut runs = self.node.runtime.list_containers().await;
        runs.retain(|run| {
            labels.iter().all(|(name, value)| run.labels.get(*name).is_some_and(|own| own == value))
        });
        runs.into_iter().max_by_key(restart_count_of).map(|run| run.image_id)
    }

    async fn record_pull(&self, auth: Option<&RegistryAuth>, image_id: String, is_refused: bool) {
        let record = PullRecord { key: PullKey::new(self.pod, self.reference, auth), image_id, is_refused };
        self.node.pull_records.insert(record, &*self.node.runtime).await;
    }

    fn record_present_image(&self) {
        let message = format!("Container image {:?} already present on machine", self.reference);
        self.record_event(false, "Pulled", message);
    }

    fn record_event(&self, is_warning: bool, reason: &'static str, message: String) {
        let container = (!self.is_for_volume).then(|| self.container.name.clone());
        self.node.record_pod_event(
            self.pod,
            KubernetesEvent { is_warning, reason: reason.into(), message, container },
        );
    }

    /// Records that the container cannot start, and returns the cause.
    fn new_start_failure(&self, reason: &'static str, message: String) -> ContainerStartError {
        self.node.record_pod_event(
            self.pod,
            KubernetesEvent {
                is_warning: true,
                reason: "Failed".into(),
                message: format!("Error: {reason}"),
                container: Some(self.container.name.clone()),
            },
        );
        ContainerStartError::ImageUnavailable { image: self.reference.to_owned(), reason, message }
    }
}
