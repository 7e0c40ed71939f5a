//! Keeps the pods of a namespace's users away from the node and its devices, from the NAS, and from the private images of others.

use std::collections::BTreeSet;

use serde_json::Value;

use super::LimitedWrite;
use crate::admission::pods::pod_security::{baseline_violations, find_pod_or_template};
use crate::admission::{AdmissionAttributes, AdmissionOperation, MutationRequest};
use crate::object::array_at;
use crate::storage::ObjectStorage;

pub(super) const ENFORCE_LABEL: &str = "pod-security.kubernetes.io/enforce";
/// Starts the names of the resources for cameras, serial ports, buses and named USB devices.
const DEVICE_PREFIX: &str = "bramble.io/";
/// The lists of a pod spec that name images: the path of the image's source in an item, and its two fields.
const IMAGE_FIELDS: [(&str, &str, &str, &str); 4] = [
    ("/containers", "", "image", "imagePullPolicy"),
    ("/initContainers", "", "image", "imagePullPolicy"),
    ("/ephemeralContainers", "", "image", "imagePullPolicy"),
    ("/volumes", "/image", "reference", "pullPolicy"),
];

pub(super) fn has_pod(attributes: &AdmissionAttributes<'_>) -> bool {
    ["", "ephemeralcontainers"].contains(&attributes.subresource())
        && attributes.object.is_some_and(|object| find_pod_or_template(attributes.kind, object).is_some())
}

impl<'a> LimitedWrite<'a> {
    fn pod_of(&self, object: &'a Value) -> &'a Value {
        find_pod_or_template(self.attributes.kind, object).unwrap_or(&Value::Null)
    }

    fn is_in_privileged_namespace(&self) -> bool {
        self.namespace_object()["metadata"]["labels"][ENFORCE_LABEL] == "privileged"
    }

    /// The images that a node would take from its cache, where the private images of other namespaces are too.
    fn added_cached_images(&self) -> impl Iterator<Item = &'a str> {
        self.added(|object| {
            let spec = &self.pod_of(object)["spec"];
            let images = IMAGE_FIELDS.iter().flat_map(|(list, path, image, policy)| {
                let sources = array_at(spec, list).iter().filter_map(|item| item.pointer(path));
                sources
                    .filter(|source| source[*policy] != "Always")
                    .filter_map(|source| source[*image].as_str())
            });
            images.collect()
        })
    }
}

/// Sets the pull policy `Always` for added images, so that the registry checks the pod's own credentials.
pub(super) fn require_pulls(storage: &ObjectStorage, request: &mut MutationRequest<'_>) {
    let attributes = request.attributes();
    // The policy of a pod's container cannot change.
    let is_fixed = attributes.concerns(AdmissionOperation::Update, "", "pods");
    let write =
        (has_pod(&attributes) && !is_fixed).then(|| LimitedWrite::new(storage, &attributes)).flatten();
    let Some(write) = write.filter(|write| !write.is_in_privileged_namespace()) else { return };
    let images: BTreeSet<String> = write.added_cached_images().map(str::to_owned).collect();
    let Some((field, _)) =
        resources::find_pod_spec(&attributes.kind.group, &attributes.kind.plural, write.new)
    else {
        return;
    };
    let warning = |image| {
        format!("{image} gets the pull policy Always, because you have rights only in some namespaces")
    };
    request.context.add_warnings(images.iter().map(warning));
    let Some(object) = &mut request.object else { return };
    for (list, path, image, policy) in IMAGE_FIELDS {
        let items =
            object.pointer_mut(&format!("/{}{list}", field.replace('.', "/"))).and_then(Value::as_array_mut);
        for source in items.into_iter().flatten().filter_map(|item| item.pointer_mut(path)) {
            if source[image].as_str().is_some_and(|image| images.contains(image)) {
                source[policy] = "Always".into();
            }
        }
    }
}

pub(super) fn check_pod(write: &LimitedWrite<'_>) -> Option<String> {
    let privilege =
        write.added(|object| list_privileges(write.pod_of(object))).next().map(|(reason, _)| reason);
    let cached_image =
        || write.added_cached_images().next().map(|image| format!("{image} without the pull policy Always"));
    let reason = privilege.or_else(cached_image).filter(|_| !write.is_in_privileged_namespace())?;
    Some(format!(
        "gets the pod security level baseline without nfs volumes and devices, and cannot add: {reason}. An administrator \
         can create the object, or allow everything in this namespace with: kubectl label --overwrite namespace {} {ENFORCE_LABEL}=privileged",
        write.namespace
    ))
}

/// The pods that controllers create get the defaults of a LimitRange, and those pods are not checked.
pub(super) fn check_limit_range(write: &LimitedWrite<'_>) -> Option<String> {
    let default_devices = |range| {
        array_at(range, "/spec/limits").iter().flat_map(|item| list_devices(&item["default"])).collect()
    };
    let device: &str = write.added(default_devices).next().filter(|_| !write.is_in_privileged_namespace())?;
    Some(format!("cannot give pods the device {device}: ask an administrator to create this LimitRange"))
}

fn list_devices(limits: &Value) -> impl Iterator<Item = &str> {
    let requested =
        limits.as_object().into_iter().flatten().filter(|(_, amount)| **amount != "0" && **amount != 0);
    requested.map(|(name, _)| name.as_str()).filter(|name| name.starts_with(DEVICE_PREFIX))
}

/// Returns each kind of violation with each name or value that it concerns, so that a write can remove one of them.
fn list_privileges(pod: &Value) -> BTreeSet<(String, String)> {
    let mut privileges = BTreeSet::new();
    for violation in baseline_violations(pod) {
        let (reason, detail) = violation.split_once(" (").unwrap_or((&violation, ""));
        let words = detail.split([' ', ',', ';', ')']);
        let values = words.filter(|word| word.contains(|c: char| c == '"' || c == '=' || c.is_ascii_digit()));
        privileges.extend(values.chain([""]).map(|value| (reason.to_owned(), value.to_owned())));
    }
    for volume in array_at(pod, "/spec/volumes") {
        let sources = ["hostPath", "nfs"].into_iter().filter(|source| !volume[source].is_null());
        privileges.extend(sources.map(|source| (format!("{source} volumes"), volume[source].to_string())));
    }
    for container in array_at(pod, "/spec/initContainers").iter().chain(array_at(pod, "/spec/containers")) {
        let devices = list_devices(&container["resources"]["limits"]);
        privileges.extend(devices.map(|name| (format!("the device {name}"), String::new())));
    }
    privileges
}
