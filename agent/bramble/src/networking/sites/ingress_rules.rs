//! Tells the pod network where clients reach the ingress, for the packet rules that keep the ingress and pods apart.

use api_client::WatchProgress;
use floating_address::FloatingAddresses;
use network::IngressFrontends;
use pod_network::NodePodNetwork;
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind, Remedy};
use tokio::sync::watch;

use crate::networking::sites::ingress_supervisor::IngressSupervisor;

/// Updates the rules until the node stops. After an error, the next notification of `node_changes` causes another attempt.
/// The watch of the settings of `floating_addresses` has to report to `progress`.
pub async fn keep_ingress_rules_current(
    pod_network: NodePodNetwork,
    ingress: IngressSupervisor,
    floating_addresses: FloatingAddresses,
    mut node_changes: watch::Receiver<()>,
    progress: WatchProgress,
    faults: FaultRegistry,
) {
    let (mut settings, mut statuses) =
        (floating_addresses.settings.subscribe(), floating_addresses.statuses.subscribe());
    // The rules from before a restart stay until the ports of the sites are known.
    ingress.wait_until_demand_is_known().await;
    if settings.wait_for(Option::is_some).await.is_err() {
        return;
    }
    ingress.publish_ports();
    let mut site_ports = ingress.subscribe_to_ports();
    while let Ok(network) = pod_network.wait_until_up().await {
        let checkpoint = progress.checkpoint();
        let cluster_address =
            settings.borrow_and_update().as_ref().and_then(|settings| settings.cluster_address);
        let cluster_address_holder = {
            let statuses = statuses.borrow_and_update();
            cluster_address.and_then(|address| statuses.get(&address)?.holder)
        };
        let frontends = IngressFrontends {
            tcp_ports: site_ports.borrow_and_update().served.clone(),
            cluster_address,
            cluster_address_holder,
        };
        let fault = network.set_ingress_frontends(frontends).await.err().map(|error| {
            let message = format!(
                "pods can pass policies for the ingress and allow lists for the LAN: {}",
                sys::format_error_chain(&error)
            );
            let remedy = Remedy::new()
                .advise("Use a kernel that has the module nft_nat")
                .inspect("See what the kernel lacks", "kube-config check");
            NodeFault::new(ProblemKind::IngressRules, FaultImpact::Warning, message, remedy)
        });
        faults.set(ProblemKind::IngressRules, fault);
        checkpoint.mark_applied();
        let change = tokio::select! {
            change = site_ports.changed() => change,
            change = settings.changed() => change,
            change = statuses.changed() => change,
            () = progress.wait_until_checkpoint_is_due() => Ok(()),
            change = node_changes.changed() => change,
        };
        if change.is_err() {
            return;
        }
    }
}
