//! Frees the unused capacity of lists in cached objects. The JSON parser reserves space for up to four times as many
//! elements as there are. With thousands of services, that is a quarter of the memory of the cache.

use std::sync::Arc;

use super::Object;

/// Frees the unused capacity of the lists of services and their endpoints.
pub(crate) fn shrink_lists(object: &mut Object) {
    match object {
        Object::Service(service) => {
            if let Some(spec) = &mut Arc::make_mut(service).spec {
                shrink(&mut spec.ports);
                shrink(&mut spec.cluster_ips);
                shrink(&mut spec.ip_families);
            }
        }
        Object::Endpoints(endpoints) => {
            let subsets = &mut Arc::make_mut(endpoints).subsets;
            shrink(subsets);
            for subset in subsets.iter_mut().flatten() {
                shrink(&mut subset.addresses);
                shrink(&mut subset.not_ready_addresses);
                shrink(&mut subset.ports);
            }
        }
        Object::EndpointSlice(slice) => {
            let slice = Arc::make_mut(slice);
            shrink(&mut slice.ports);
            shrink(&mut slice.endpoints);
            slice.endpoints.iter_mut().flatten().for_each(|endpoint| endpoint.addresses.shrink_to_fit());
        }
        _ => {}
    }
}

fn shrink<T>(list: &mut Option<Vec<T>>) {
    list.iter_mut().for_each(Vec::shrink_to_fit);
}
