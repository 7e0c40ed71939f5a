//! Explains why a load balancer has no address.

use k8s_openapi::api::core::v1::Service;
use kube_core::ResourceExt;
use problem_kinds::{ObjectFault, OwnerInput, ProblemKind, Remedy, RemedyCommand};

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
    let (namespace, name) = (service.namespace().unwrap_or_default(), service.name_any());
    let correct_service = |text| Remedy::new().correct_object(text, "Service", &namespace, &name);
    let create_pool = RemedyCommand::new("kube-config address-pool").input(OwnerInput::FreeAddressRange);
    let mut detail = String::new();
    let (cause, remedy) = if !cx.config.load_balancer {
        (
            "Bramble's load balancer is turned off, and no other one has assigned an address",
            Remedy::new()
                .advise("Repair your own load balancer")
                .correct_object("To use Bramble's load balancer, set `loadBalancer: true`", "ClusterSettings", "", "cluster")
                .advise("If /etc/bramble/config.toml of a node has `load_balancer = false`, remove that key, and restart its agent"),
        )
    } else if let Some(message) = find_pool_refusal(service) {
        message.clone_into(&mut detail);
        (
            "the address that it asks for is not in the address pool, or belongs to another Service",
            Remedy::new()
                .inspect("Show the pool", "kube-config address-pool")
                .followed_by(correct_service("Ask for a free address of the pool, or for no address")),
        )
    } else if requests_other_address(service, cx) {
        detail = format!("the requested address is {:?}", requested_address(service).unwrap_or_default());
        (
            "it asks for an address that no node has, and no address pool provides it",
            correct_service("Correct or remove `loadBalancerIP` or the annotation with the address")
                .run("Or create a pool with that address", create_pool),
        )
    } else if let Some(message) = ports_error_message(service) {
        // The message is safe to show, because this controller has built it only from port numbers and names.
        (
            message,
            correct_service("Choose another port")
                .run("Or give load balancers addresses of their own", create_pool),
        )
    } else if is_policy_local(service) && !endpoints::find_backends(service, cx).iter().any(|pod| pod.ready) {
        // The application is stopped, or its pods have a problem of their own.
        return None;
    } else {
        (
            "no node that could serve it is ready, has its IP version, and accepts load balancers",
            Remedy::new().inspect(
                "Show the nodes",
                "kubectl get nodes -o wide -L node.kubernetes.io/exclude-from-external-load-balancers",
            ),
        )
    };
    let fault = ObjectFault::new(ProblemKind::NoAddress, "Service", &namespace, &name);
    let explanation = format!("The load balancer {name} has no address: {cause}.");
    Some(fault.with_explanation(explanation).with_remedy(remedy).with_detail(detail))
}
