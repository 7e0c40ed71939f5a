//! Frees the unused capacity of lists in cached objects. With thousands of services, that is a quarter of the
//! memory of the cache.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PodTemplateSpec;
use resources::{shrink_list, shrink_pod_spec};

use super::Object;

/// Frees the unused capacity of the lists in those kinds of which clusters have many objects.
pub(crate) fn shrink_lists(object: &mut Object) {
    match object {
        Object::Service(service) => {
            if let Some(spec) = &mut Arc::make_mut(service).spec {
                shrink_list(&mut spec.ports);
                shrink_list(&mut spec.cluster_ips);
                shrink_list(&mut spec.ip_families);
            }
        }
        Object::Endpoints(endpoints) => {
            let subsets = &mut Arc::make_mut(endpoints).subsets;
            shrink_list(subsets);
            for subset in subsets.iter_mut().flatten() {
                shrink_list(&mut subset.addresses);
                shrink_list(&mut subset.not_ready_addresses);
                shrink_list(&mut subset.ports);
            }
        }
        Object::EndpointSlice(slice) => {
            let slice = Arc::make_mut(slice);
            shrink_list(&mut slice.ports);
            shrink_list(&mut slice.endpoints);
            slice.endpoints.iter_mut().flatten().for_each(|endpoint| endpoint.addresses.shrink_to_fit());
        }
        Object::Deployment(deployment) => {
            shrink_template(Arc::make_mut(deployment).spec.as_mut().map(|spec| &mut spec.template));
        }
        Object::ReplicaSet(set) => {
            shrink_template(Arc::make_mut(set).spec.as_mut().and_then(|spec| spec.template.as_mut()));
        }
        Object::Job(job) => shrink_template(Arc::make_mut(job).spec.as_mut().map(|spec| &mut spec.template)),
        _ => {}
    }
}

fn shrink_template(template: Option<&mut PodTemplateSpec>) {
    template.and_then(|template| template.spec.as_mut()).into_iter().for_each(shrink_pod_spec);
}
