//! Removes the parts of a pod that only its kubelet needs, so that controllers and the scheduler can keep all
//! pods in memory.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus};

use crate::rules::storage::ephemeral_volume_claim;

/// Removes most of a pod's volumes and container settings, which take most of its memory. Claims stay, and a
/// generic ephemeral volume gets the name of the claim that is created for it. The statuses of containers are trimmed too, so
/// the status of a bound pod must only be written back with a patch.
pub fn trim_pod_for_cache(pod: &mut Pod) {
    shrink_list(&mut pod.metadata.owner_references);
    pod.status.iter_mut().for_each(trim_status);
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
    shrink_pod_spec(spec);
}

fn trim_status(status: &mut PodStatus) {
    shrink_list(&mut status.conditions);
    shrink_list(&mut status.host_ips);
    shrink_list(&mut status.pod_ips);
    status.ephemeral_container_statuses = None;
    // The scheduler needs the allocated resources only while they differ from the requests.
    let is_resize_pending = status.conditions.iter().flatten().any(|c| c.type_ == "PodResizePending");
    status.allocated_resources.take_if(|_| !is_resize_pending);
    status.resources = None;
    for containers in [&mut status.container_statuses, &mut status.init_container_statuses] {
        shrink_list(containers);
        for container in containers.iter_mut().flatten() {
            container.allocated_resources.take_if(|_| !is_resize_pending);
            container.resources = None;
            container.user = None;
            container.volume_mounts = None;
        }
    }
}

/// Frees the unused capacity of the lists with large elements. A container or a volume takes more than 1 KB even if
/// it is empty.
pub fn shrink_pod_spec(spec: &mut PodSpec) {
    spec.containers.shrink_to_fit();
    shrink_list(&mut spec.init_containers);
    shrink_list(&mut spec.volumes);
    shrink_list(&mut spec.tolerations);
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        shrink_list(&mut container.env);
        shrink_list(&mut container.ports);
        shrink_list(&mut container.volume_mounts);
    }
}

/// Frees the unused capacity of a list. The JSON parser reserves space for up to four times as many elements as
/// there are.
pub fn shrink_list<T>(list: &mut Option<Vec<T>>) {
    list.iter_mut().for_each(Vec::shrink_to_fit);
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::ContainerStatus;

    use super::*;

    #[test]
    fn cached_pod_has_no_room_for_further_containers() {
        let mut pod = Pod::default();
        pod.spec.get_or_insert_default().containers.reserve(4);
        pod.spec.get_or_insert_default().containers.push(Container::default());
        let status =
            ContainerStatus { restart_count: 3, resources: Some(Default::default()), ..Default::default() };
        pod.status.get_or_insert_default().container_statuses.insert(Vec::with_capacity(4)).push(status);
        trim_pod_for_cache(&mut pod);
        let statuses = pod.status.unwrap().container_statuses.unwrap();
        assert_eq!((pod.spec.unwrap().containers.capacity(), statuses.capacity()), (1, 1));
        assert_eq!((statuses[0].restart_count, &statuses[0].resources), (3, &None));
    }
}
