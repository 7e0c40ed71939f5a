//! Provides the images of containers and of image volumes. It applies the pull policy, uses the pod's
//! credentials and records events.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};
use runtime::{Image, RegistryAuth, RuntimeError};

use crate::container::pull_secrets;
use crate::node::local_node::LocalNode;
use crate::state_machine::types::{ContainerStartError, KubernetesEvent};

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
    let request = ImageRequest {
        node,
        pod,
        container,
        reference: container.image.as_deref().unwrap_or_default(),
        pull_policy: container.image_pull_policy.as_deref(),
        is_for_volume: false,
    };
    request.ensure_image().await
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

impl ImageRequest<'_> {
    async fn ensure_image(&self) -> Result<Image, ContainerStartError> {
        let reference = self.reference;
        let policy = match self.pull_policy {
            Some(policy) => policy,
            None if reference.ends_with(":latest") => "Always",
            None => "IfNotPresent",
        };
        let existing_image =
            if policy == "Always" { None } else { self.node.runtime.get_image(reference).await };
        match (existing_image, policy) {
            (Some(image), _) => {
                let message = format!("Container image {reference:?} already present on machine");
                self.record_event(false, "Pulled", message);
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
        let started_at = tokio::time::Instant::now();
        let errors = match self.pull_with_credentials().await {
            Ok(image) => {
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
        let errors: Vec<String> = errors.iter().map(RuntimeError::to_string).collect();
        let message = format!("Failed to pull image {reference:?}: {}", errors.join("; "));
        self.record_event(true, "Failed", message.clone());
        Err(self.new_start_failure(reason, message))
    }

    /// Tries the pod's credentials one after the other, because each may have access to different
    /// repositories. If all of them fail, returns the distinct errors.
    async fn pull_with_credentials(&self) -> Result<Image, Vec<RuntimeError>> {
        let credentials = pull_secrets::image_pull_credentials(self.node, self.pod, self.reference).await;
        let attempts: Vec<Option<RegistryAuth>> =
            if credentials.is_empty() { vec![None] } else { credentials.into_iter().map(Some).collect() };
        let mut errors = Vec::new();
        for auth in attempts {
            match self.node.runtime.pull_image(self.reference, auth, None).await {
                Ok(image) => return Ok(image),
                Err(error @ (RuntimeError::PullFailed { .. } | RuntimeError::ImageNotFound { .. })) => {
                    if !errors.contains(&error) {
                        errors.push(error);
                    }
                }
                // The reference is invalid, or the registry provided the image. Other credentials would not help.
                Err(error) => return Err(vec![error]),
            }
        }
        Err(errors)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheduler_recognizes_pull_error_for_missing_architecture() {
        let error = RuntimeError::WrongArchitecture {
            reference: "docker.io/library/x:1".into(),
            wanted: "linux/arm64/v8".into(),
            offered: "linux/amd64".into(),
        };
        let message = format!("Failed to pull image \"x:1\": {error}");
        assert!(resources::is_image_platform_missing(&message), "{message}");
        let error = RuntimeError::ImageNotFound { reference: "x:1".into() };
        assert!(!resources::is_image_platform_missing(&error.to_string()));
    }
}
