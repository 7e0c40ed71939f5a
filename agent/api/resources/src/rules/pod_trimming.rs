//! Removes the parts of a pod that only its kubelet needs, so that controllers and the scheduler can keep all
//! pods in memory.

use k8s_openapi::api::core::v1::{Container, Pod};

use crate::rules::storage::ephemeral_volume_claim;

/// Removes most of a pod's volumes and container settings, which take most of its memory. Claims stay, and a
/// generic ephemeral volume gets the name of the claim that is created for it.
pub fn trim_pod_for_cache(pod: &mut Pod) {
    let Some(spec) = &mut pod.spec else { return };
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let claims = spec.volumes.take().into_iter().flatten().filter_map(|mut volume| {
        if volume.ephemeral.is_some() {
            volume.persistent_volume_claim = Some(ephemeral_volume_claim(name, &volume.name));
        }
        volume.persistent_volume_claim.is_some().then_some(volume)
    });
    spec.volumes = Some(claims.collect()).filter(|claims: &Vec<_>| !claims.is_empty());
    spec.ephemeral_containers = None;
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        *container = Container {
            name: std::mem::take(&mut container.name),
            image: container.image.take(),
            ports: container.ports.take(),
            resources: container.resources.take(),
            restart_policy: container.restart_policy.take(),
            ..Container::default()
        };
    }
}
