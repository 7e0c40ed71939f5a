//! Selects the AppArmor profile of a container, and loads the default profile when a container first requests it.

use std::io::{self, Write};
use std::process::{Command, Stdio};

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod};
use kube_core::ResourceExt;

/// The form of `appArmorProfile` before Kubernetes 1.30. The name of a container follows.
const ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
const ENABLED_FILE: &str = "/sys/module/apparmor/parameters/enabled";
const PROFILES_FILE: &str = "/sys/kernel/security/apparmor/profiles";
const DEFAULT_PROFILE_NAME: &str = "bramble-default";
const DEFAULT_PROFILE: &str = include_str!("bramble-default.apparmor");

#[derive(Debug, thiserror::Error)]
pub enum AppArmorError {
    #[error("the kernel of this node runs without AppArmor")]
    Disabled,
    #[error("{0:?} is not a valid profile")]
    InvalidRequest(String),
    #[error("cannot read {PROFILES_FILE}")]
    ListProfiles(#[source] io::Error),
    #[error("the AppArmor profile {0:?} is not loaded: load it on this node with apparmor_parser")]
    NotLoaded(String),
    #[error("cannot load the default profile with apparmor_parser, which is in the package apparmor")]
    LoadDefault(#[source] io::Error),
}

/// Returns the field that selects a container's profile, and its value in the form of the annotation.
pub(super) fn find_request(pod: &Pod, container: &Container) -> (String, String) {
    let from_field = |profile: &AppArmorProfile| {
        let request = match profile.type_.as_str() {
            "Unconfined" => "unconfined".to_owned(),
            "RuntimeDefault" => "runtime/default".to_owned(),
            "Localhost" => format!("localhost/{}", profile.localhost_profile.as_deref().unwrap_or_default()),
            other => other.to_owned(),
        };
        ("securityContext.appArmorProfile".to_owned(), request)
    };
    let annotation = format!("{ANNOTATION_PREFIX}{}", container.name);
    let own = container.security_context.as_ref().and_then(|context| context.app_armor_profile.as_ref());
    let shared =
        pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref()?.app_armor_profile.as_ref());
    // The annotation counts less than the container's field, and more than the pod's.
    let from_annotation =
        || Some((format!("the annotation {annotation}"), pod.annotations().get(&annotation)?.clone()));
    own.map(from_field).or_else(from_annotation).or(shared.map(from_field)).unwrap_or_default()
}

/// Returns the name of the loaded profile for a request. Blocks.
pub(super) fn prepare_profile(request: &str, is_privileged: bool) -> Result<Option<String>, AppArmorError> {
    let name = match request {
        "" | "unconfined" => return Ok(None),
        // As in containerd, because the default profile forbids mounts.
        "runtime/default" if is_privileged => return Ok(None),
        "runtime/default" => DEFAULT_PROFILE_NAME,
        _ => request
            .strip_prefix("localhost/")
            .ok_or_else(|| AppArmorError::InvalidRequest(request.to_owned()))?,
    };
    if !std::fs::read_to_string(ENABLED_FILE).is_ok_and(|text| text.starts_with('Y')) {
        return Err(AppArmorError::Disabled);
    }
    // Each line has a name, and the mode in parentheses.
    let profiles = std::fs::read_to_string(PROFILES_FILE).map_err(AppArmorError::ListProfiles)?;
    if !profiles.lines().filter_map(|line| line.rsplit_once(" (")).any(|(loaded_name, _)| loaded_name == name)
    {
        if name != DEFAULT_PROFILE_NAME {
            return Err(AppArmorError::NotLoaded(name.to_owned()));
        }
        load_default_profile().map_err(AppArmorError::LoadDefault)?;
    }
    Ok(Some(name.to_owned()))
}

fn load_default_profile() -> io::Result<()> {
    let mut command = Command::new("apparmor_parser");
    let mut parser =
        command.args(["--replace", "--skip-cache"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let write_result = parser.stdin.take().map(|mut input| input.write_all(DEFAULT_PROFILE.as_bytes()));
    let output = parser.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim()));
    }
    write_result.unwrap_or(Ok(()))
}
