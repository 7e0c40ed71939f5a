//! Reduces workloads and claims to what the status pages of nodes show. Pod templates and annotations can contain
//! passwords, so only the listed fields are kept.

use serde_json::{Value, json};

const SUMMARY_FIELDS: [&str; 15] = [
    "/apiVersion",
    "/kind",
    "/metadata/namespace",
    "/metadata/name",
    "/metadata/uid",
    "/metadata/resourceVersion",
    "/metadata/creationTimestamp",
    "/spec/replicas",
    "/spec/completions",
    "/spec/suspend",
    "/spec/template/metadata/labels",
    "/spec/resources/requests",
    "/spec/storageClassName",
    "/spec/volumeName",
    "/status",
];

pub(super) fn summarize_object(mut object: Value) -> Value {
    let mut summary = json!({});
    for pointer in SUMMARY_FIELDS {
        if let Some(value) = object.pointer_mut(pointer) {
            *pointer.split('/').skip(1).fold(&mut summary, |parent, key| &mut parent[key]) = value.take();
        }
    }
    summary
}
