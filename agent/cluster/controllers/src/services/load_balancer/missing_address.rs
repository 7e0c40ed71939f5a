//! Explains why a load balancer has no address.

use k8s_openapi::api::core::v1::Service;
use kube_core::ResourceExt;
use machine_monitor::ObjectFault;

use super::address_pool::find_pool_refusal;
use super::{
    is_policy_local, load_balancer_ingress, ports_error_message, requested_address, requests_other_address,
    uses_default_load_balancer,
};
use crate::framework::reconcile::ReconcileContext;
use crate::services::endpoints;

pub(super) fn find_address_fault(service: &Service, cx: &ReconcileContext<'_>) -> Option<ObjectFault> {
    if !uses_default_load_balancer(service) || !load_balancer_ingress(service).is_empty() {
        return None;
    }
    let fault = ObjectFault::new(
        "Service",
        &service.namespace().unwrap_or_default(),
        &service.name_any(),
        "NoAddress",
    );
    let edit = fault.kubectl_command("edit", "service");
    let mut detail = String::new();
    let (cause, next_step) = if !cx.config.load_balancer {
        (
            "Bramble's load balancer is turned off, and no other one has assigned an address".to_owned(),
            "Repair your own load balancer. To use Bramble's, set `loadBalancer: true` with `kubectl edit \
             clustersettings`. On each node, remove any `load_balancer = false` from /etc/bramble/config.toml, and run \
             `systemctl restart bramble`."
                .to_owned(),
        )
    } else if let Some(message) = find_pool_refusal(service) {
        message.clone_into(&mut detail);
        (
            "the address that it asks for is not in the address pool, or belongs to another Service"
                .to_owned(),
            format!(
                "`kube-config address-pool` shows the pool. Ask for a free address of it, or for none: `{edit}`."
            ),
        )
    } else if requests_other_address(service, cx) {
        detail = format!("the requested address is {:?}", requested_address(service).unwrap_or_default());
        (
            "it asks for an address that no node has, and no address pool provides it".to_owned(),
            format!(
                "Create a pool with that address: `kube-config address-pool FIRST-LAST`. Or remove `loadBalancerIP` or the \
                 annotation with the address: `{edit}`."
            ),
        )
    } else if let Some(message) = ports_error_message(service) {
        // The message is safe to show, because this controller has built it only from port numbers and names.
        (
            message.to_owned(),
            format!(
                "Choose another port with `{edit}`, or give load balancers addresses of their own: \
                 `kube-config address-pool FIRST-LAST`."
            ),
        )
    } else if is_policy_local(service) && !endpoints::find_backends(service, cx).iter().any(|pod| pod.ready) {
        // The application is stopped, or its pods have a problem of their own.
        return None;
    } else {
        (
            "no node that could serve it is ready, has its IP version, and accepts load balancers".to_owned(),
            "`kubectl get nodes -o wide -L node.kubernetes.io/exclude-from-external-load-balancers` shows the nodes."
                .to_owned(),
        )
    };
    let explanation = format!("The load balancer {} has no address: {cause}.", fault.name);
    Some(ObjectFault { explanation, next_step, detail, ..fault })
}
