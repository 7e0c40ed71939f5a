//! Completes the fields `clusterIPs`, `ipFamilies` and `ipFamilyPolicy` of a Service. Clients can leave out any of them, and
//! older clients know only `clusterIP`.

use std::net::IpAddr;

use resources::{StatusCause, ip_family};
use serde_json::{Value, json};

use crate::object::{self, array_at, str_at};

const SINGLE_STACK: &str = "SingleStack";
const PREFER_DUAL_STACK: &str = "PreferDualStack";
const REQUIRE_DUAL_STACK: &str = "RequireDualStack";

/// The addresses and IP families of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ServiceAddresses {
    /// Empty if the client has not set it.
    policy: String,
    families: Vec<String>,
    cluster_ips: Vec<String>,
}

impl ServiceAddresses {
    fn read(service: &Value) -> Self {
        let strings =
            |path| array_at(service, path).iter().filter_map(Value::as_str).map(str::to_owned).collect();
        Self {
            policy: str_at(service, "/spec/ipFamilyPolicy").to_owned(),
            families: strings("/spec/ipFamilies"),
            cluster_ips: strings("/spec/clusterIPs"),
        }
    }

    fn write_to(self, service: &mut Value) {
        let spec = object::map_field_mut(object::ensure_map(service), "spec");
        spec.insert("ipFamilyPolicy".into(), self.policy.into());
        spec.insert("ipFamilies".into(), self.families.into());
        if !self.cluster_ips.is_empty() {
            spec.insert("clusterIPs".into(), self.cluster_ips.into());
        }
    }
}

/// Makes `clusterIP` the first entry of `clusterIPs`, whichever of them the client has set.
pub(super) fn sync_cluster_ip(old: Option<&Value>, service: &mut Value) {
    let cluster_ip = str_at(service, "/spec/clusterIP").to_owned();
    let is_unchanged = old.is_some_and(|old| old["spec"]["clusterIPs"] == service["spec"]["clusterIPs"]);
    let cluster_ips = array_at(service, "/spec/clusterIPs");
    let first_ip = cluster_ips.first().and_then(Value::as_str).unwrap_or_default().to_owned();
    let spec = object::map_field_mut(object::ensure_map(service), "spec");
    if cluster_ip.is_empty() && !first_ip.is_empty() {
        spec.insert("clusterIP".into(), first_ip.into());
    } else if !cluster_ip.is_empty() && (first_ip.is_empty() || (is_unchanged && cluster_ip != first_ip)) {
        spec.insert("clusterIPs".into(), json!([cluster_ip]));
    }
}

/// Sets the IP families of a Service as upstream does. `cluster_families` are the families of the cluster's ranges, the
/// default one first.
pub(super) fn assign_ip_families(
    cluster_families: &[&str],
    old: Option<&Value>,
    service: &mut Value,
) -> Result<(), Vec<StatusCause>> {
    if str_at(service, "/spec/type") == "ExternalName" {
        return Ok(());
    }
    let mut causes = resources::validate_service_addresses(service);
    if !causes.is_empty() {
        return Err(causes);
    }
    let mut addresses = ServiceAddresses::read(service);
    let old_addresses = old.map(ServiceAddresses::read);
    // A cluster that becomes dual-stack does not change its existing Services.
    let has_same_type = old.is_some_and(|old| old["spec"]["type"] == service["spec"]["type"]);
    if addresses.policy == PREFER_DUAL_STACK && has_same_type && old_addresses.as_ref() == Some(&addresses) {
        return Ok(());
    }
    let has_selector = service["spec"]["selector"].as_object().is_some_and(|selector| !selector.is_empty());
    let has_foreign_endpoints = !has_selector && str_at(service, "/spec/clusterIP") == "None";
    if addresses.policy.is_empty() {
        let old_policy =
            old_addresses.as_ref().map(|old| old.policy.clone()).filter(|policy| !policy.is_empty());
        let default_policy = if has_foreign_endpoints { REQUIRE_DUAL_STACK } else { SINGLE_STACK };
        addresses.policy = old_policy.unwrap_or_else(|| default_policy.to_owned());
    }
    if let Some(old) = &old_addresses {
        release_second_family(old, &mut addresses, &mut causes);
    }
    check_single_stack(&addresses, &mut causes);
    for (i, address) in addresses.cluster_ips.iter().enumerate().skip(addresses.families.len()) {
        let Ok(ip) = address.parse::<IpAddr>() else { break };
        if !cluster_families.contains(&ip_family(ip)) {
            let message = format!("{} is not configured on this cluster", ip_family(ip));
            causes.push(invalid_field(
                format!("spec.clusterIPs[{i}]"),
                &json!(addresses.cluster_ips),
                &message,
            ));
        }
    }
    if !causes.is_empty() {
        return Err(causes);
    }
    let ips = addresses.cluster_ips.iter().skip(addresses.families.len());
    let inferred_families = ips.filter_map(|ip| Some(ip_family(ip.parse().ok()?).to_owned()));
    addresses.families.extend(inferred_families.collect::<Vec<_>>());
    // Other programs manage the endpoints of these Services, so their addresses may be of any family.
    if !has_foreign_endpoints {
        check_cluster_families(cluster_families, &addresses, &mut causes);
        if !causes.is_empty() {
            return Err(causes);
        }
    }
    if addresses.families.is_empty() {
        addresses.families.extend(cluster_families.first().map(|family| (*family).to_owned()));
    }
    let may_be_dual_stack = has_foreign_endpoints || cluster_families.len() > 1;
    if addresses.policy != SINGLE_STACK && addresses.families.len() == 1 && may_be_dual_stack {
        let other_family = if addresses.families[0] == "IPv4" { "IPv6" } else { "IPv4" };
        addresses.families.push(other_family.to_owned());
    }
    addresses.write_to(service);
    Ok(())
}

/// Removes the second address and family if the policy has become `SingleStack`. With another policy, clients cannot
/// remove them.
fn release_second_family(old: &ServiceAddresses, new: &mut ServiceAddresses, causes: &mut Vec<StatusCause>) {
    if new.policy == SINGLE_STACK {
        if new.cluster_ips == old.cluster_ips {
            new.cluster_ips.truncate(1);
        }
        if new.families == old.families {
            new.families.truncate(1);
        }
        return;
    }
    for (old, new_items, name) in
        [(&old.cluster_ips, &new.cluster_ips, "cluster IP"), (&old.families, &new.families, "IP family")]
    {
        if !new_items.is_empty() && new_items.len() < old.len() {
            let message = format!("must be 'SingleStack' to release the secondary {name}");
            causes.push(invalid_field("spec.ipFamilyPolicy", &json!(new.policy), &message));
        }
    }
}

fn check_single_stack(addresses: &ServiceAddresses, causes: &mut Vec<StatusCause>) {
    for (items, name) in [(&addresses.cluster_ips, "cluster IPs"), (&addresses.families, "IP families")] {
        if addresses.policy == SINGLE_STACK && items.len() == 2 {
            let message =
                format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {name} are specified");
            causes.push(invalid_field("spec.ipFamilyPolicy", &json!(addresses.policy), &message));
        }
    }
}

fn check_cluster_families(
    cluster_families: &[&str],
    addresses: &ServiceAddresses,
    causes: &mut Vec<StatusCause>,
) {
    if addresses.policy == REQUIRE_DUAL_STACK && cluster_families.len() < 2 {
        let message = "this cluster is not configured for dual-stack services";
        causes.push(invalid_field("spec.ipFamilyPolicy", &json!(addresses.policy), message));
    }
    for (i, family) in addresses.families.iter().enumerate() {
        if !cluster_families.contains(&family.as_str()) {
            let field = format!("spec.ipFamilies[{i}]");
            causes.push(invalid_field(field, &json!(family), "not configured on this cluster"));
        }
    }
}

fn invalid_field(field: impl Into<String>, value: &Value, message: &str) -> StatusCause {
    let message = format!("Invalid value: {value}: {message}");
    StatusCause { reason: "FieldValueInvalid", message, field: field.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUAL_STACK: &[&str] = &["IPv4", "IPv6"];

    /// Returns the policy and the families of a Service, or the first error.
    fn assign(cluster_families: &[&str], old: Option<&Value>, mut spec: Value) -> String {
        spec["selector"] = json!({"app": "web"});
        let mut service = json!({"spec": spec});
        match assign_ip_families(cluster_families, old, &mut service) {
            Ok(()) => {
                let ServiceAddresses { policy, families, cluster_ips } = ServiceAddresses::read(&service);
                format!("{policy} {} {}", families.join(","), cluster_ips.join(",")).trim_end().to_owned()
            }
            Err(causes) => format!("{}: {}", causes[0].field, causes[0].message),
        }
    }

    #[test]
    fn new_services_get_families_of_cluster() {
        let ipv6_address = json!({"clusterIP": "fd02::7", "clusterIPs": ["fd02::7"]});
        for (cluster_families, spec, expected) in [
            (&["IPv4"][..], json!({}), "SingleStack IPv4"),
            (&["IPv4"], json!({"ipFamilyPolicy": "PreferDualStack"}), "PreferDualStack IPv4"),
            (
                &["IPv4"],
                json!({"ipFamilyPolicy": "RequireDualStack"}),
                "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": this cluster is not configured for dual-stack \
                 services",
            ),
            (
                &["IPv4"],
                json!({"ipFamilies": ["IPv6"]}),
                "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster",
            ),
            (
                &["IPv4"],
                ipv6_address.clone(),
                "spec.clusterIPs[0]: Invalid value: [\"fd02::7\"]: IPv6 is not configured on this cluster",
            ),
            (DUAL_STACK, json!({}), "SingleStack IPv4"),
            (DUAL_STACK, json!({"ipFamilies": ["IPv6"]}), "SingleStack IPv6"),
            (DUAL_STACK, ipv6_address, "SingleStack IPv6 fd02::7"),
            (DUAL_STACK, json!({"ipFamilyPolicy": "PreferDualStack"}), "PreferDualStack IPv4,IPv6"),
            (
                DUAL_STACK,
                json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]}),
                "RequireDualStack IPv6,IPv4",
            ),
            (
                DUAL_STACK,
                json!({"ipFamilies": ["IPv4", "IPv6"]}),
                "spec.ipFamilyPolicy: Invalid value: \"SingleStack\": must be 'RequireDualStack' or 'PreferDualStack' when \
                 multiple IP families are specified",
            ),
        ] {
            assert_eq!(assign(cluster_families, None, spec.clone()), expected, "{spec}");
        }
        let mut headless = json!({"spec": {"clusterIP": "None", "clusterIPs": ["None"]}});
        assign_ip_families(&["IPv4"], None, &mut headless).unwrap();
        assert_eq!(headless["spec"]["ipFamilies"], json!(["IPv4", "IPv6"]));
        assert_eq!(headless["spec"]["ipFamilyPolicy"], "RequireDualStack");
    }

    #[test]
    fn services_change_between_single_and_dual_stack() {
        let spec = |policy: &str, families: &[&str], ips: &[&str]| json!({"ipFamilyPolicy": policy, "ipFamilies": families, "clusterIP": ips[0], "clusterIPs": ips});
        let (one_ip, two_ips): (&[&str], &[&str]) = (&["10.0.0.7"], &["10.0.0.7", "fd02::7"]);
        let single = json!({"spec": spec("SingleStack", &["IPv4"], one_ip)});
        let dual = json!({"spec": spec("RequireDualStack", DUAL_STACK, two_ips)});
        let preferred = json!({"spec": spec("PreferDualStack", &["IPv4"], one_ip)});
        for (old, new, expected) in [
            (&single, spec("PreferDualStack", &["IPv4"], one_ip), "PreferDualStack IPv4,IPv6 10.0.0.7"),
            (&dual, spec("SingleStack", DUAL_STACK, two_ips), "SingleStack IPv4 10.0.0.7"),
            (
                &dual,
                json!({"clusterIP": "10.0.0.7", "clusterIPs": two_ips}),
                "RequireDualStack IPv4,IPv6 10.0.0.7,fd02::7",
            ),
            (
                &dual,
                spec("RequireDualStack", DUAL_STACK, one_ip),
                "spec.ipFamilyPolicy: Invalid value: \"RequireDualStack\": must be 'SingleStack' to release the secondary \
                 cluster IP",
            ),
            // The cluster has become dual-stack.
            (&preferred, preferred["spec"].clone(), "PreferDualStack IPv4 10.0.0.7"),
        ] {
            assert_eq!(assign(DUAL_STACK, Some(old), new), expected);
        }
    }

    #[test]
    fn older_clients_can_set_only_cluster_ip() {
        let old = json!({"spec": {"clusterIP": "10.0.0.7", "clusterIPs": ["10.0.0.7", "fd02::7"]}});
        for (old, new, expected) in [
            (None, json!({"clusterIP": "10.0.0.7"}), json!(["10.0.0.7", ["10.0.0.7"]])),
            (
                None,
                json!({"clusterIPs": ["10.0.0.7", "fd02::7"]}),
                json!(["10.0.0.7", ["10.0.0.7", "fd02::7"]]),
            ),
            (Some(&old), old["spec"].clone(), json!(["10.0.0.7", ["10.0.0.7", "fd02::7"]])),
            (
                Some(&old),
                json!({"clusterIP": "10.0.0.8", "clusterIPs": ["10.0.0.7", "fd02::7"]}),
                json!(["10.0.0.8", ["10.0.0.8"]]),
            ),
            (None, json!({}), json!([null, null])),
        ] {
            let mut service = json!({"spec": new});
            sync_cluster_ip(old, &mut service);
            assert_eq!(json!([service["spec"]["clusterIP"], service["spec"]["clusterIPs"]]), expected);
        }
    }
}
