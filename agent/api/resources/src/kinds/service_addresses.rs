//! Validation of the fields of a Service that concern its cluster IPs and IP families.

use std::net::IpAddr;

use serde_json::Value;

use crate::encoding::json::{array_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{
    StatusCause, StatusCauses, duplicate_value, invalid_value, unsupported_value, validate_text,
};

const IP_FAMILIES: [&str; 2] = ["IPv4", "IPv6"];
const IP_FAMILY_POLICIES: [&str; 3] = ["PreferDualStack", "RequireDualStack", "SingleStack"];

/// The name of an address's IP family in the API.
pub fn ip_family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

/// Validates `clusterIPs`, `ipFamilies` and `ipFamilyPolicy`, and their relation to each other. The API server needs this
/// before it allocates addresses.
pub fn validate_service_addresses(service: &Value) -> Vec<StatusCause> {
    let mut causes = StatusCauses::new();
    validate_cluster_ips(&service["spec"], "spec", &mut causes);
    causes
}

pub(super) fn validate_cluster_ips(spec: &Value, path: &str, causes: &mut StatusCauses) {
    if spec["type"] == "ExternalName" {
        return;
    }
    let (field, addresses) = (format!("{path}.clusterIPs"), array_at(spec, "/clusterIPs"));
    let families: Vec<&str> = array_at(spec, "/ipFamilies").iter().filter_map(Value::as_str).collect();
    if addresses.first().is_some_and(|first| *first != str_at(spec, "/clusterIP")) {
        causes.push(invalid_value(&field, addresses.to_vec(), "first value must match `clusterIP`"));
    }
    for (i, family) in families.iter().enumerate() {
        let field = format!("{path}.ipFamilies[{i}]");
        if !IP_FAMILIES.contains(family) {
            causes.push(unsupported_value(field, *family, &IP_FAMILIES));
        } else if families[..i].contains(family) {
            causes.push(duplicate_value(field, *family));
        }
    }
    if let Some(policy) =
        spec["ipFamilyPolicy"].as_str().filter(|policy| !IP_FAMILY_POLICIES.contains(policy))
    {
        causes.push(unsupported_value(format!("{path}.ipFamilyPolicy"), policy, &IP_FAMILY_POLICIES));
    }
    if addresses.first().is_some_and(|first| first == "None") {
        if addresses.len() > 1 {
            causes.push(invalid_value(&field, addresses.to_vec(), "'None' must be the first and only value"));
        }
        return;
    }
    if addresses.len() > 2 {
        causes.push(invalid_value(&field, addresses.to_vec(), "may only hold up to 2 values"));
    }
    let mut parsed_families = Vec::new();
    for (i, address) in addresses.iter().enumerate() {
        let (address, field) = (address.as_str().unwrap_or_default(), format!("{field}[{i}]"));
        validate_text(address, &field, names::validate_ip_address, causes);
        let Ok(ip) = address.parse() else { return };
        parsed_families.push(ip_family(ip));
        if let Some(expected) = families.get(i).filter(|family| **family != ip_family(ip)) {
            let message = format!("expected an {expected} value as indicated by `ipFamilies[{i}]`");
            causes.push(invalid_value(field, address, &message));
        }
    }
    if let [first, second, ..] = parsed_families[..]
        && first == second
    {
        let message = "may specify no more than one IP for each IP family";
        causes.push(invalid_value(&field, addresses.to_vec(), message));
    }
}

/// Clients rely on the cluster IPs of a Service, so only the second one can be added or removed. Headless Services can
/// change their IP families.
pub(super) fn validate_address_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let Some(old) = old else { return };
    if [old, new].iter().any(|service| str_at(service, "/spec/type") == "ExternalName") {
        return;
    }
    let is_headless = |service| str_at(service, "/spec/clusterIP") == "None";
    let (old_ip, new_ip) = (str_at(old, "/spec/clusterIP"), str_at(new, "/spec/clusterIP"));
    for (field, may_change) in
        [("clusterIPs", false), ("ipFamilies", is_headless(old) || is_headless(new) || old_ip != new_ip)]
    {
        let path = format!("/spec/{field}");
        let (old_items, new_items) = (array_at(old, &path), array_at(new, &path));
        for (i, _) in old_items.iter().zip(new_items).enumerate().filter(|(_, (a, b))| a != b && !may_change)
        {
            let message = "may not change once set";
            causes.push(invalid_value(format!("spec.{field}[{i}]"), new_items.to_vec(), message));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn format_causes(causes: Vec<StatusCause>) -> Vec<String> {
        causes.into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
    }

    #[test]
    fn cluster_ips_must_match_ip_families() {
        let errors = |spec: Value| format_causes(validate_service_addresses(&json!({"spec": spec})));
        let valid = json!({"clusterIP": "10.0.0.7", "clusterIPs": ["10.0.0.7", "fd02::7"], "ipFamilies": ["IPv4", "IPv6"],
            "ipFamilyPolicy": "PreferDualStack"});
        assert_eq!(errors(valid), [""; 0]);
        assert_eq!(
            errors(json!({"clusterIP": "None", "clusterIPs": ["None"], "ipFamilies": ["IPv6"]})),
            [""; 0]
        );
        let two_families =
            json!({"clusterIP": "10.0.0.7", "clusterIPs": ["10.0.0.7"], "ipFamilies": ["IPv6", "IPv6"]});
        assert_eq!(
            errors(two_families),
            [
                "spec.ipFamilies[1]: Duplicate value: \"IPv6\"",
                "spec.clusterIPs[0]: Invalid value: \"10.0.0.7\": expected an IPv6 value as indicated by `ipFamilies[0]`",
            ]
        );
        let two_addresses = json!({"clusterIP": "10.0.0.7", "clusterIPs": ["10.0.0.7", "10.0.0.8"]});
        assert_eq!(
            errors(two_addresses),
            [
                "spec.clusterIPs: Invalid value: [\"10.0.0.7\",\"10.0.0.8\"]: may specify no more than one IP for each IP \
                 family"
            ]
        );
        assert_eq!(
            errors(json!({"ipFamilies": ["IPv5"], "ipFamilyPolicy": "Both"})),
            [
                "spec.ipFamilies[0]: Unsupported value: \"IPv5\": supported values: \"IPv4\", \"IPv6\"",
                "spec.ipFamilyPolicy: Unsupported value: \"Both\": supported values: \"PreferDualStack\", \
                 \"RequireDualStack\", \"SingleStack\"",
            ]
        );
    }

    #[test]
    fn only_second_cluster_ip_can_be_added_or_removed() {
        let service =
            |addresses: &[&str]| json!({"spec": {"clusterIP": addresses[0], "clusterIPs": addresses}});
        let errors = |old: &[&str], new: &[&str]| {
            let mut causes = Vec::new();
            validate_address_update(&service(new), Some(&service(old)), &mut causes);
            format_causes(causes)
        };
        let (single, dual): (&[&str], &[&str]) = (&["10.0.0.7"], &["10.0.0.7", "fd02::7"]);
        assert!(errors(single, dual).is_empty() && errors(dual, single).is_empty());
        assert_eq!(
            errors(dual, &["10.0.0.7", "fd02::8"]),
            ["spec.clusterIPs[1]: Invalid value: [\"10.0.0.7\",\"fd02::8\"]: may not change once set"]
        );
        assert_eq!(errors(single, &["None"]).len(), 1);
    }
}
