//! Finds programs that the default seccomp profile stops. On k3s, a container without a profile is unconfined. Most
//! programs do not notice the difference, so only those that are known to create namespaces get a finding.

use agent_socket::FindingStatus;
use resources::{array_at, str_at};

use crate::findings::{FindingList, InputObject};

/// Words in the names of images and in commands.
const NAMESPACE_PROGRAMS: [&str; 8] =
    ["buildah", "buildkit", "buildkitd", "bwrap", "dind", "podman", "rootlesskit", "unshare"];

pub(crate) fn report_default_profile(input: &InputObject, findings: &mut FindingList) {
    let Some(pod_spec) = input.pod_spec() else { return };
    for container in ["/initContainers", "/containers"].iter().flat_map(|list| array_at(pod_spec, list)) {
        let context = &container["securityContext"];
        let has_profile = [context, &pod_spec["securityContext"]]
            .iter()
            .any(|context| context["seccompProfile"].is_object());
        if has_profile || context["privileged"] == true {
            continue;
        }
        let command = ["/command", "/args"].iter().flat_map(|list| array_at(container, list));
        let texts = command.filter_map(|argument| argument.as_str()).chain([str_at(container, "/image")]);
        let mut words = texts.flat_map(|text| text.split(|character: char| !character.is_alphanumeric()));
        if let Some(program) = words.find(|word| NAMESPACE_PROGRAMS.contains(word)) {
            let message = format!(
                "uses {program}, which the default seccomp profile can keep from creating containers. k3s applies no profile"
            );
            let remedy = "set securityContext.seccompProfile.type: Unconfined for the container";
            findings.add(FindingStatus::Warning, input, message, remedy);
        }
    }
}
