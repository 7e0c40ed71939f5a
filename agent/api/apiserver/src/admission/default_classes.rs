//! The admission plugins for StorageClasses and IngressClasses.

use k8s_openapi::api::networking::v1::IngressClass;
use resources::rules::ingress_classes::IngressOwner;
use resources::rules::storage::{DEFAULT_CLASS_ANNOTATION, STORAGE_CLASS_ANNOTATION, newest_default_class};
use resources::values::quantity::ResourceQuantity;
use serde_json::Value;

use super::{AdmissionOperation, AdmissionPlugin, MutationRequest, ValidationRequest};
use crate::object::{ensure_map, map_field_mut, str_at};
use crate::status::Result;
use crate::storage::ObjectStorage;

const DEFAULT_INGRESS_CLASS_ANNOTATION: &str = "ingressclass.kubernetes.io/is-default-class";
/// The annotation by which older Ingresses name their class, instead of `spec.ingressClassName`.
const LEGACY_INGRESS_CLASS_ANNOTATION: &str = "/metadata/annotations/kubernetes.io~1ingress.class";

/// Copies the legacy annotation of a new claim or volume to an absent `spec.storageClassName`, because the controllers
/// read only that field. Upstream's controllers read the annotation first.
pub(super) struct LegacyStorageClass;

impl AdmissionPlugin for LegacyStorageClass {
    fn mutate(&self, _: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        for plural in ["persistentvolumeclaims", "persistentvolumes"] {
            if let Some(object) = request.created_object("", plural)
                && !object["spec"]["storageClassName"].is_string()
                && let Some(class) = object["metadata"]["annotations"].get(STORAGE_CLASS_ANNOTATION).cloned()
            {
                map_field_mut(ensure_map(object), "spec").insert("storageClassName".to_owned(), class);
            }
        }
        Ok(())
    }
}

/// Sets the StorageClass of new claims that name none.
pub(super) struct DefaultStorageClass;

impl AdmissionPlugin for DefaultStorageClass {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        if let Some(claim) = request.created_object("", "persistentvolumeclaims") {
            set_default_storage_class(&storage.list_objects("storage.k8s.io", "storageclasses", ""), claim);
        }
        Ok(())
    }
}

/// Rejects an update that enlarges a claim whose StorageClass does not allow volume expansion.
pub(super) struct PersistentVolumeClaimResize;

impl AdmissionPlugin for PersistentVolumeClaimResize {
    fn validate(&self, storage: &ObjectStorage, request: &mut ValidationRequest<'_>) -> Result<()> {
        let attributes = &request.attributes;
        let (Some(old), Some(new)) = (attributes.old_object, attributes.object) else { return Ok(()) };
        if !attributes.concerns(AdmissionOperation::Update, "", "persistentvolumeclaims") {
            return Ok(());
        }
        let class = str_at(old, "/spec/storageClassName");
        let class = storage.get_object("storage.k8s.io", "storageclasses", "", class);
        claim_resize_error(old, new, class.as_ref())
            .map_or(Ok(()), |message| Err(attributes.forbidden(message)))
    }
}

/// Sets the IngressClass of new Ingresses that name none.
pub(super) struct DefaultIngressClass;

impl AdmissionPlugin for DefaultIngressClass {
    fn mutate(&self, storage: &ObjectStorage, request: &mut MutationRequest<'_>) -> Result<()> {
        if let Some(ingress) = request.created_object("networking.k8s.io", "ingresses") {
            let classes = storage.list_objects("networking.k8s.io", "ingressclasses", "");
            set_default_ingress_class(&classes, ingress);
        }
        Ok(())
    }
}

/// Sets `spec.storageClassName` to the default class, if there is one. An empty name requests no class and is
/// left unchanged.
fn set_default_storage_class(classes: &[Value], claim: &mut Value) {
    if claim.pointer("/spec/storageClassName").is_some_and(Value::is_string) {
        return;
    }
    if let Some(class) = find_default_class(classes, DEFAULT_CLASS_ANNOTATION) {
        map_field_mut(ensure_map(claim), "spec").insert("storageClassName".to_owned(), class);
    }
}

/// Returns the error message if the new claim requests more storage than the old one, but may not. `class` is
/// the claim's StorageClass, if it exists.
fn claim_resize_error(old: &Value, new: &Value, class: Option<&Value>) -> Option<&'static str> {
    let size = |claim: &Value| match claim.pointer("/spec/resources/requests/storage") {
        Some(Value::String(text)) => ResourceQuantity::parse(text).ok(),
        Some(number) => ResourceQuantity::parse(&number.to_string()).ok(),
        None => None,
    };
    let (old_size, new_size) = size(old).zip(size(new))?;
    let allows_expansion = class.is_some_and(|class| class["allowVolumeExpansion"] == true);
    (new_size > old_size && !allows_expansion).then_some(
        "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support \
         resize",
    )
}

/// Sets `spec.ingressClassName` to the default class, unless the Ingress already names a class.
fn set_default_ingress_class(classes: &[Value], ingress: &mut Value) {
    let has_class = ["/spec/ingressClassName", LEGACY_INGRESS_CLASS_ANNOTATION]
        .iter()
        .any(|pointer| ingress.pointer(pointer).is_some_and(Value::is_string));
    if let Some(class) = find_default_class(classes, DEFAULT_INGRESS_CLASS_ANNOTATION).filter(|_| !has_class)
    {
        map_field_mut(ensure_map(ingress), "spec").insert("ingressClassName".to_owned(), class);
    }
}

/// Warns about an Ingress that probably no ingress controller serves. Some controllers, such as Traefik, need
/// no IngressClass.
pub(crate) fn unserved_ingress_warning(classes: &[IngressClass], ingress: &Value) -> Option<String> {
    let class_name = str_at(ingress, "/spec/ingressClassName");
    // Controllers also serve an Ingress that names them by the legacy annotation, without an IngressClass.
    if classes.iter().any(|class| class_name.is_empty() || class.metadata.name.as_deref() == Some(class_name))
        || !str_at(ingress, LEGACY_INGRESS_CLASS_ANNOTATION).is_empty()
        || IngressOwner::of_class(class_name, classes).is_served_by_nodes()
    {
        return None;
    }
    let cause = if class_name.is_empty() {
        "there is no IngressClass".to_owned()
    } else {
        format!("IngressClass {class_name:?} does not exist")
    };
    Some(format!(
        "{cause}: this Ingress has no effect unless an ingress controller serves it without an IngressClass"
    ))
}

fn find_default_class(classes: &[Value], annotation: &str) -> Option<Value> {
    let metadata: Vec<_> =
        classes.iter().flat_map(|class| serde_json::from_value(class["metadata"].clone())).collect();
    newest_default_class(&metadata, annotation).map(Value::from)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn claim_grows_only_if_its_storage_class_allows_it() {
        let claim = |size: &str| json!({"spec": {"resources": {"requests": {"storage": size}}}});
        let class = |allows: Value| json!({"allowVolumeExpansion": allows});
        let is_refused = |new_size: &str, class: Option<Value>| {
            claim_resize_error(&claim("1Gi"), &claim(new_size), class.as_ref()).is_some()
        };
        assert!(!is_refused("2Gi", Some(class(true.into()))));
        for storage_class in [None, Some(class(Value::Null)), Some(class(false.into()))] {
            assert!(
                is_refused("2Gi", storage_class.clone()) && !is_refused("1024Mi", storage_class),
                "only more is refused"
            );
        }
    }

    #[test]
    fn ingress_without_controller_causes_warning() {
        let class = |name: &str, controller: &str| -> IngressClass {
            serde_json::from_value(json!({"metadata": {"name": name}, "spec": {"controller": controller}}))
                .unwrap()
        };
        let nginx = [class("nginx", "k8s.io/ingress-nginx")];
        let ingress_with_class = |class: &str| json!({"spec": {"ingressClassName": class}});
        assert_eq!(unserved_ingress_warning(&nginx, &ingress_with_class("nginx")), None);
        assert_eq!(unserved_ingress_warning(&nginx, &json!({"spec": {}})), None);
        let own = [class("bramble", "bramble.io/ingress")];
        assert_eq!(unserved_ingress_warning(&own, &ingress_with_class("traefik")), None);
        assert!(unserved_ingress_warning(&own, &ingress_with_class("public")).is_some());
        let annotated_ingress =
            json!({"metadata": {"annotations": {"kubernetes.io/ingress.class": "traefik"}}});
        assert_eq!(unserved_ingress_warning(&[], &annotated_ingress), None);
        let warning = unserved_ingress_warning(&nginx, &ingress_with_class("traefik")).expect("warning");
        assert!(warning.starts_with("IngressClass \"traefik\" does not exist: "), "{warning}");
        let warning = unserved_ingress_warning(&[], &json!({"spec": {}})).expect("warning");
        assert!(
            warning.ends_with("unless an ingress controller serves it without an IngressClass"),
            "{warning}"
        );
    }

    #[test]
    fn newest_default_class_is_chosen() {
        let class = |name: &str, default: &str, day: u8| {
            json!({"metadata": {"name": name, "creationTimestamp": format!("2026-01-0{day}T00:00:00Z"),
                "annotations": {"storageclass.kubernetes.io/is-default-class": default}}})
        };
        let classes = [class("a", "true", 1), class("b", "true", 2), class("c", "false", 3)];
        let choose_class = |classes: &[Value], mut claim: Value| {
            set_default_storage_class(classes, &mut claim);
            claim["spec"]["storageClassName"].clone()
        };
        assert_eq!(choose_class(&classes, json!({"spec": {}})), "b");
        assert_eq!(choose_class(&classes, json!({"spec": {"storageClassName": ""}})), "");
        assert_eq!(choose_class(&classes, json!({"spec": {"storageClassName": "c"}})), "c");
        assert_eq!(choose_class(&classes[2..], json!({"spec": {}})), Value::Null);
    }
}
