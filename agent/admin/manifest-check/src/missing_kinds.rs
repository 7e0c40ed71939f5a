//! Explains kinds that the API does not serve, or that no part of Bramble acts on.

use agent_socket::FindingStatus;
use manifests::ObjectId;

use crate::findings::{FindingList, InputObject};

/// The API groups of programs that Bramble replaces, with what to do with their objects.
const REPLACED_GROUPS: [(&str, &str); 6] = [
    ("gateway.networking.k8s.io", "use a LoadBalancer service, or install a controller for this kind"),
    ("k3s.cattle.io", "leave it out"),
    ("metallb.io", "leave it out and use `kube-config address-pool`, or for BGP install MetalLB"),
    ("traefik.containo.us", TRAEFIK_REMEDY),
    ("traefik.io", TRAEFIK_REMEDY),
    ("upgrade.cattle.io", "leave it out, and upgrade with `kube-config upgrade`"),
];
const TRAEFIK_REMEDY: &str =
    "leave it out and publish TCP ports with a LoadBalancer service, or install Traefik";

fn find_replacement(id: &ObjectId) -> Option<&'static str> {
    REPLACED_GROUPS.iter().find(|(group, _)| *group == id.group()).map(|(_, remedy)| *remedy)
}

/// `defined_versions` are the API versions in which the manifests or an add-on define the kind.
pub(crate) fn report_unserved_kind(
    input: &InputObject,
    defined_versions: &[String],
    findings: &mut FindingList,
) {
    let id = &input.object.id;
    let message = format!("the API has no kind {} in {}", id.kind, id.api_version);
    let builtin_kinds = resources::builtin_kinds();
    // Groups without a dot, such as `extensions`, cannot have CustomResourceDefinitions.
    let is_builtin_group =
        !id.group().contains('.') || builtin_kinds.iter().any(|kind| kind.group == id.group());
    let builtin_version = builtin_kinds.iter().find(|kind| is_builtin_group && kind.kind == id.kind);
    let builtin_version = builtin_version.map(|kind| resources::api_version(&kind.group, &kind.version));
    let (status, remedy) = if let Some(version) = builtin_version.as_ref().or(defined_versions.first()) {
        (FindingStatus::Problem, format!("convert the object to {version}"))
    } else if let Some(remedy) = find_replacement(id) {
        (FindingStatus::Problem, remedy.to_owned())
    } else if is_builtin_group {
        (FindingStatus::Problem, "check the spelling of the kind, or leave the object out".to_owned())
    } else {
        let remedy =
            "install its CustomResourceDefinition first. Add that to the manifests to check these objects";
        (FindingStatus::Unknown, remedy.to_owned())
    };
    findings.add(status, input, message, &remedy);
}

/// Reports an object whose definition is in the manifests, if it belongs to a program that Bramble replaces.
pub(crate) fn report_kind_without_controller(input: &InputObject, findings: &mut FindingList) {
    let id = &input.object.id;
    if let Some(remedy) = find_replacement(id) {
        let message =
            format!("the kind {} of {} is stored, but Bramble does not act on it", id.kind, id.group());
        findings.add(FindingStatus::Warning, input, message, remedy);
    }
}
