//! Refuses the security settings that nodes cannot enforce. Ignoring them would run a container with less isolation
//! than its pod requests. `worker/tests/security_fields.rs` lists what happens with each field of a pod.

mod sysctls;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::{Container, Pod, SELinuxOptions};
use k8s_openapi::api::node::v1::RuntimeClass;
use kube_core::ResourceExt;

pub use sysctls::{DEFAULT_ALLOWED_UNSAFE_SYSCTLS, check_sysctls_are_allowed};

/// The form of `appArmorProfile` before Kubernetes 1.30. The name of a container follows.
const APPARMOR_ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
/// SELinux does not confine processes of these types. Network and storage plugins request them.
const UNCONFINED_SELINUX_TYPES: [&str; 2] = ["spc_t", "unconfined_t"];
/// Handlers that isolate with namespaces and cgroups, as the node's runtime does. Others, such as those of gVisor
/// and Kata Containers, promise more.
const RUNTIME_HANDLERS: [&str; 3] = ["runc", "crun", "youki"];

/// Why a container must not start.
#[derive(Debug, thiserror::Error)]
pub enum PodSecurityError {
    #[error("this node does not support {feature}: remove {field} to run the container without them")]
    Unsupported { feature: &'static str, field: String },
    #[error(transparent)]
    Sysctl(#[from] sysctls::ForbiddenSysctl),
    #[error("cannot read the RuntimeClass {name:?} in runtimeClassName")]
    ReadRuntimeClass { name: String, source: Box<ApiError> },
    #[error(
        "this node does not have the handler {handler:?} of the RuntimeClass {name:?}: remove runtimeClassName to \
         run the pod as an ordinary container"
    )]
    UnknownRuntimeHandler { name: String, handler: String },
}

/// Checks the settings that apply to one container. Its own security context overrides that of its pod.
pub fn check_container_security(pod: &Pod, container: &Container) -> Result<(), PodSecurityError> {
    let Some(spec) = &pod.spec else { return Ok(()) };
    let own = container.security_context.clone().unwrap_or_default();
    let shared = spec.security_context.clone().unwrap_or_default();
    let unsupported =
        |feature, field: &str| Err(PodSecurityError::Unsupported { feature, field: field.to_owned() });
    if spec.host_users == Some(false) {
        return unsupported("user namespaces", "hostUsers: false");
    }
    if own.proc_mount.is_some_and(|proc_mount| proc_mount == "Unmasked") {
        return unsupported("unmasked mounts of /proc", "securityContext.procMount");
    }
    if own.seccomp_profile.or(shared.seccomp_profile).is_some_and(|profile| profile.type_ == "Localhost") {
        return unsupported("seccomp profiles of the type Localhost", "securityContext.seccompProfile");
    }
    // The annotation counts less than the container's field, and more than the pod's.
    let annotation = format!("{APPARMOR_ANNOTATION_PREFIX}{}", container.name);
    match (own.app_armor_profile, pod.annotations().get(&annotation), shared.app_armor_profile) {
        (Some(profile), _, _) | (None, None, Some(profile)) if profile.type_ != "Unconfined" => {
            unsupported("AppArmor profiles", "securityContext.appArmorProfile")
        }
        (None, Some(profile), _) if !matches!(profile.as_str(), "" | "unconfined") => {
            unsupported("AppArmor profiles", &format!("the annotation {annotation}"))
        }
        _ => Ok(sysctls::check_sysctls_are_namespaced(spec)?),
    }
}

/// Returns a warning if the container requests an SELinux label that would confine it. It starts without the label,
/// as with upstream's kubelet on a node without SELinux.
pub fn selinux_warning(pod: &Pod, container: &Container) -> Option<&'static str> {
    let own = container.security_context.as_ref().and_then(|context| context.se_linux_options.as_ref());
    let options = own.or_else(|| pod.spec.as_ref()?.security_context.as_ref()?.se_linux_options.as_ref())?;
    let SELinuxOptions { level, role, type_, user } = options;
    let is_unconfined = type_.as_deref().is_some_and(|name| UNCONFINED_SELINUX_TYPES.contains(&name));
    let has_label = [level, role, type_, user].into_iter().flatten().any(|part| !part.is_empty());
    (has_label && !is_unconfined)
        .then_some("securityContext.seLinuxOptions has no effect: this node does not use SELinux")
}

/// Checks that the pod's RuntimeClass, if it has one, requests the runtime that the node has.
pub async fn check_runtime_class(client: &ApiClient, pod: &Pod) -> Result<(), PodSecurityError> {
    let name = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.clone());
    let Some(name) = name.filter(|name| !name.is_empty()) else { return Ok(()) };
    match ResourceApi::<RuntimeClass>::all(client.clone()).get(&name).await {
        Ok(class) if RUNTIME_HANDLERS.contains(&class.handler.as_str()) => Ok(()),
        Ok(class) => Err(PodSecurityError::UnknownRuntimeHandler { name, handler: class.handler }),
        Err(error) => Err(PodSecurityError::ReadRuntimeClass { name, source: Box::new(error) }),
    }
}
