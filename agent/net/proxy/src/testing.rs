//! Shared code of tests.

use std::borrow::Borrow;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::ProxyConfig;
use crate::frontends::forwarding_table::{ForwardingTable, FrontendConflict};
use crate::frontends::service_table::{ObjectName, ServiceTable};

/// Builds the table of a node at once.
pub(crate) fn build_forwarding_table<S: Borrow<Service>, E: Borrow<EndpointSlice>, P: Borrow<Pod>>(
    config: &ProxyConfig,
    services: &[S],
    slices: &[E],
    pods: &[P],
) -> (ForwardingTable, Vec<FrontendConflict>) {
    let mut table = ServiceTable::new(config);
    for service in services.iter().map(S::borrow) {
        table.set_service(ObjectName::of(service), Some(service.clone()));
    }
    for (index, slice) in slices.iter().map(E::borrow).enumerate() {
        // Slices of one test often have the same name.
        let ObjectName { namespace, name } = ObjectName::of(slice);
        let name = format!("{name}-{index}").into();
        table.set_slice(ObjectName { namespace, name }, Some(slice.clone()));
    }
    for pod in pods.iter().map(P::borrow) {
        table.set_pod(ObjectName::of(pod), Some(pod.clone()));
    }
    while table.update_next_owner() {}
    (table.table().clone(), table.conflicts().cloned().collect())
}
