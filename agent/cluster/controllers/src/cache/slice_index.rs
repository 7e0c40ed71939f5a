//! An index of the cached EndpointSlices by their service. With thousands of services, searching all slices for those of
//! one service would take longer than the rest of a reconcile.

use std::collections::{BTreeSet, HashMap};

use api_client::endpoint_slice::service_name;
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::cache::kind::{Object, TypedKind};

/// Names of EndpointSlices by the namespace and name of their service.
#[derive(Default)]
pub(crate) struct SliceIndex(HashMap<(String, String), BTreeSet<String>>);

impl SliceIndex {
    /// Adds an object if it is a slice.
    pub(crate) fn add(&mut self, object: &Object) {
        if let Some((service, slice)) = index_entry(object) {
            self.0.entry(service).or_default().insert(slice);
        }
    }

    /// Returns the names of the slices of a service.
    pub(crate) fn slices_of_service(&self, namespace: &str, name: &str) -> impl Iterator<Item = &String> {
        self.0.get(&(namespace.to_owned(), name.to_owned())).into_iter().flatten()
    }

    /// Removes an object if it is a slice.
    pub(crate) fn remove(&mut self, object: &Object) {
        let Some((service, slice)) = index_entry(object) else { return };
        if let Some(slices) = self.0.get_mut(&service) {
            slices.remove(&slice);
            if slices.is_empty() {
                self.0.remove(&service);
            }
        }
    }
}

fn index_entry(object: &Object) -> Option<((String, String), String)> {
    let slice = EndpointSlice::from_object(object)?;
    let namespace = slice.metadata.namespace.clone().unwrap_or_default();
    let service = service_name(slice)?.to_owned();
    Some(((namespace, service), slice.metadata.name.clone()?))
}
