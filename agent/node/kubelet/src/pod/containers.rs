//! Lists the containers of a pod, including init and ephemeral containers.

use k8s_openapi::api::core::v1::{Container, EphemeralContainer, PodSpec};

use crate::state_machine::types::ContainerKind;

/// Returns all containers of a pod with their kinds. Ephemeral containers are converted to ordinary ones.
pub fn all_containers(spec: &PodSpec) -> Vec<(ContainerKind, Container)> {
    let init_containers = spec.init_containers.iter().flatten().map(|c| (init_container_kind(c), c.clone()));
    let main_containers = spec.containers.iter().map(|c| (ContainerKind::Main, c.clone()));
    let ephemeral_containers = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .map(|c| (ContainerKind::Ephemeral, ephemeral_to_container(c)));
    init_containers.chain(main_containers).chain(ephemeral_containers).collect()
}

pub fn find_container(spec: &PodSpec, name: &str) -> Option<Container> {
    all_containers(spec).into_iter().map(|(_, container)| container).find(|container| container.name == name)
}

pub fn init_container_kind(container: &Container) -> ContainerKind {
    if container.restart_policy.as_deref() == Some("Always") {
        ContainerKind::Sidecar
    } else {
        ContainerKind::Init
    }
}

pub fn ephemeral_to_container(container: &EphemeralContainer) -> Container {
    Container {
        args: container.args.clone(),
        command: container.command.clone(),
        env: container.env.clone(),
        env_from: container.env_from.clone(),
        image: container.image.clone(),
        image_pull_policy: container.image_pull_policy.clone(),
        name: container.name.clone(),
        resources: container.resources.clone(),
        security_context: container.security_context.clone(),
        stdin: container.stdin,
        stdin_once: container.stdin_once,
        termination_message_path: container.termination_message_path.clone(),
        termination_message_policy: container.termination_message_policy.clone(),
        tty: container.tty,
        volume_devices: container.volume_devices.clone(),
        volume_mounts: container.volume_mounts.clone(),
        working_dir: container.working_dir.clone(),
        ..Container::default()
    }
}
