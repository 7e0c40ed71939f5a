//! Loads the profiles of a container, and refuses the security settings that the node cannot enforce. Ignoring them would run a container with less isolation
//! than its pod requests. `worker/tests/security_fields.rs` lists what happens with each field of a pod.

mod apparmor;
mod seccomp;
mod sysctls;

use std::path::Path;

use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::{Container, Pod, SELinuxOptions};
use k8s_openapi::api::node::v1::RuntimeClass;

pub use sysctls::{DEFAULT_ALLOWED_UNSAFE_SYSCTLS, check_sysctls_are_allowed};

/// SELinux does not confine processes of these types. Network and storage plugins request them.
const UNCONFINED_SELINUX_TYPES: [&str; 2] = ["spc_t", "unconfined_t"];
/// Handlers that isolate with namespaces and cgroups, as the node's runtime does. Others, such as those of gVisor
/// and Kata Containers, promise more.
const RUNTIME_HANDLERS: [&str; 3] = ["runc", "crun", "youki"];

/// Why a container must not start.
#[derive(Debug, thiserror::Error)]
pub enum PodSecurityError {
    #[error("securityContext.procMount: Unmasked needs hostUsers: false")]
    UnmaskedProc,
    #[error("cannot apply {field}")]
    AppArmor { field: String, source: apparmor::AppArmorError },
    #[error("cannot apply securityContext.seccompProfile")]
    Seccomp(#[from] seccomp::SeccompProfileError),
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

/// The profiles that a container requests. `None` selects the runtime's default for seccomp, and no profile for AppArmor.
#[derive(Debug, Default)]
pub struct SecurityProfiles {
    pub seccomp: Option<serde_json::Value>,
    pub apparmor: Option<String>,
}

/// Checks the settings that apply to one container. Its own security context overrides that of its pod. Blocks.
pub fn load_security_profiles(
    pod: &Pod,
    container: &Container,
    kubelet_dir: &Path,
) -> Result<SecurityProfiles, PodSecurityError> {
    let Some(spec) = &pod.spec else { return Ok(SecurityProfiles::default()) };
    let own = container.security_context.clone().unwrap_or_default();
    let shared = spec.security_context.clone().unwrap_or_default();
    // The API server checks this too, but not for static pods.
    if own.proc_mount.as_deref() == Some("Unmasked") && spec.host_users != Some(false) {
        return Err(PodSecurityError::UnmaskedProc);
    }
    sysctls::check_sysctls_are_namespaced(spec)?;
    let seccomp =
        own.seccomp_profile.or(shared.seccomp_profile).filter(|profile| profile.type_ == "Localhost");
    let seccomp = seccomp
        .map(|profile| seccomp::read_profile(kubelet_dir, &profile.localhost_profile.unwrap_or_default()));
    let (field, request) = apparmor::find_request(pod, container);
    Ok(SecurityProfiles {
        seccomp: seccomp.transpose()?,
        apparmor: apparmor::prepare_profile(&request, own.privileged == Some(true))
            .map_err(|source| PodSecurityError::AppArmor { field, source })?,
    })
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
