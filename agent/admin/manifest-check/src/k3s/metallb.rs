//! Translates the address pools of MetalLB into the pool of the cluster.

use agent_socket::FindingStatus;
use problem_kinds::RemedyCommand;
use resources::array_at;
use resources::rules::floating_addresses::{ADDRESS_POOL_ANNOTATION, AddressPool, SETTINGS_NAMESPACE};
use serde_json::json;

use crate::findings::{FindingList, InputObject};

const GROUP: &str = "metallb.io";
const POOL_KIND: &str = "IPAddressPool";

/// Whether `kube-config address-pool` replaces the object.
pub(crate) fn is_pool_setting(input: &InputObject) -> bool {
    input.is_kind(GROUP, POOL_KIND) || input.is_kind(GROUP, "L2Advertisement")
}

/// Returns the Namespace with the recommended pool. Without a pool, the trial cluster would report conflicts between the
/// ports of load balancers that have addresses of their own.
pub(crate) fn report_address_pools(
    objects: &[InputObject],
    findings: &mut FindingList,
) -> Option<InputObject> {
    let pools: Vec<&InputObject> = objects.iter().filter(|input| input.is_kind(GROUP, POOL_KIND)).collect();
    let mut ranges = Vec::new();
    for pool in &pools {
        let spec = &pool.object.content["spec"];
        if pools.len() > 1 || spec["autoAssign"] == false || spec["serviceAllocation"].is_object() {
            let message = "without MetalLB: there is one pool, in the network of the nodes, and any load balancer can \
                get any of its addresses";
            let remedy = "leave out the ranges of other networks, and give each Service its address with the annotation \
                metallb.io/loadBalancerIPs. Or keep MetalLB";
            findings.add(FindingStatus::Warning, pool, message.to_owned(), remedy);
        }
        for range in array_at(spec, "/addresses").iter().filter_map(|range| range.as_str()) {
            if range.contains(':') {
                let message = "without MetalLB: the pool has no IPv6 addresses".to_owned();
                findings.add(FindingStatus::Warning, pool, message, "use IPv4, or keep MetalLB");
            } else {
                // MetalLB accepts spaces around the hyphen, at which a shell would split the range.
                ranges.push(range.replace(' ', ""));
            }
        }
    }
    let pool = if ranges.is_empty() { "ADDRESSES".to_owned() } else { ranges.join(",") };
    for input in objects.iter().filter(|input| is_pool_setting(input)) {
        let message = "configures MetalLB, whose work Bramble does itself".to_owned();
        let command = RemedyCommand::new("kube-config address-pool").arg(&pool);
        let remedy = format!("leave it out with MetalLB, and run `{command}`");
        findings.add(FindingStatus::Warning, input, message, &remedy);
    }
    // An invalid pool is not recommended. For example, a range can be a variable of a template.
    pool.parse::<AddressPool>().ok()?;
    let metadata = json!({"name": SETTINGS_NAMESPACE, "annotations": {ADDRESS_POOL_ANNOTATION: pool}});
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata});
    Some(InputObject::from_recommendation(&pools.first()?.file, namespace))
}
