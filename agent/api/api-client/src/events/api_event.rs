//! The event that a component reports about an object.

use std::borrow::Cow;
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{EventSource, ObjectReference};
use kube_core::Resource;

/// An event to record about an object. `kubectl get events` shows it.
#[derive(Clone, Debug, PartialEq)]
pub struct ApiEvent {
    /// The component that reports the event. Components that run on every node add the name of their node.
    pub source: EventSource,
    pub involved_object: Box<ObjectReference>,
    /// The event's type is Warning instead of Normal.
    pub is_warning: bool,
    pub reason: Cow<'static, str>,
    pub message: String,
    /// Details for programs, as annotations of the Event object.
    pub annotations: BTreeMap<String, String>,
}

impl ApiEvent {
    pub fn normal<K>(component: &str, object: &K, reason: &'static str, message: String) -> Self
    where
        K: Resource<DynamicType = ()>,
    {
        Self {
            source: EventSource { component: Some(component.to_owned()), host: None },
            involved_object: Box::new(object_reference(object)),
            is_warning: false,
            reason: Cow::Borrowed(reason),
            message,
            annotations: BTreeMap::new(),
        }
    }

    pub fn warning<K>(component: &str, object: &K, reason: &'static str, message: String) -> Self
    where
        K: Resource<DynamicType = ()>,
    {
        Self { is_warning: true, ..Self::normal(component, object, reason, message) }
    }
}

/// Returns a reference that is complete enough for `kubectl describe` to show the event.
pub fn object_reference<K: Resource<DynamicType = ()>>(object: &K) -> ObjectReference {
    ObjectReference { resource_version: object.meta().resource_version.clone(), ..object.object_ref(&()) }
}
