//! ServiceCIDR and IPAddress: defaults, validation and table columns.

use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use super::BASE_KIND;
use super::table_columns::{AGE_COLUMN, NAME_COLUMN, string_column};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{array_at, ensure_object, str_at};
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, invalid_value, required_value, validate_text};
use crate::{BuiltinKind, Subresource};

const BASE_NETWORKING_KIND: BuiltinKind =
    BuiltinKind { group: "networking.k8s.io", namespaced: false, no_controller: true, ..BASE_KIND };

pub const SERVICE_CIDR: BuiltinKind = BuiltinKind {
    kind: "ServiceCIDR",
    plural: "servicecidrs",
    singular: "servicecidr",
    subresources: &[Subresource::Status],
    status_metadata: &[],
    columns: &[
        NAME_COLUMN,
        string_column("CIDRs", |range, _| {
            array_at(range, "/spec/cidrs")
                .iter()
                .filter_map(Value::as_str)
                .collect::<Vec<_>>()
                .join(",")
                .into()
        }),
        AGE_COLUMN,
    ],
    defaults: |object| {
        if let Some(object) = object.as_object_mut() {
            ensure_object(object, "status");
        }
    },
    rules: &[FieldRule::METADATA, FieldRule::object(validate_service_cidrs)],
    ..BASE_NETWORKING_KIND
};

pub const IP_ADDRESS: BuiltinKind = BuiltinKind {
    kind: "IPAddress",
    plural: "ipaddresses",
    singular: "ipaddress",
    short_names: &["ip"],
    columns: &[NAME_COLUMN, string_column("ParentRef", |address, _| parent_reference(address).into())],
    rules: &[
        FieldRule::metadata(validate_ip_address_name),
        FieldRule::present("spec.parentRef", ""),
        FieldRule::fields(
            "spec.parentRef",
            &[
                FieldRule::text("group", names::validate_dns_subdomain).if_not_empty(),
                FieldRule::required_text("resource", names::validate_path_segment_name),
                FieldRule::required_text("name", names::validate_path_segment_name),
                FieldRule::text("namespace", names::validate_path_segment_name),
            ],
        ),
        FieldRule::immutable("spec.parentRef").if_present(),
    ],
    ..BASE_NETWORKING_KIND
};

/// The object that uses the address, for example `services/default/web`.
fn parent_reference(address: &Value) -> String {
    let parent_ref_field = |name: &str| str_at(address, &format!("/spec/parentRef/{name}"));
    let resource = match parent_ref_field("group") {
        "" => parent_ref_field("resource").to_owned(),
        group => format!("{}.{group}", parent_ref_field("resource")),
    };
    let parts = [resource.as_str(), parent_ref_field("namespace"), parent_ref_field("name")];
    if parent_ref_field("name").is_empty() {
        return "<none>".to_owned();
    }
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("/")
}

fn validate_ip_address_name(name: &str) -> Vec<String> {
    let mut messages = names::validate_ip_address(name);
    if let Some(ip) = name.parse::<IpAddr>().ok().filter(|ip| messages.is_empty() && ip.to_string() != name) {
        messages.push(format!("must be in canonical form ({:?})", ip.to_string()));
    }
    messages
}

fn validate_service_cidrs(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    const CIDRS_FIELD: &str = "spec.cidrs";
    let ranges = array_at(new, "/spec/cidrs");
    if ranges.is_empty() {
        causes.push(required_value(CIDRS_FIELD, "at least one CIDR required"));
    } else if ranges.len() > 2 {
        let message = "may only hold up to 2 values";
        return causes.push(invalid_value(CIDRS_FIELD, new["spec"].clone(), message));
    }
    let mut are_ipv4 = Vec::new();
    for (i, range) in ranges.iter().enumerate() {
        let (range, field) = (range.as_str().unwrap_or_default(), format!("{CIDRS_FIELD}[{i}]"));
        let cause_count = causes.len();
        validate_text(range, &field, names::validate_cidr, causes);
        let Some(net) = range.parse::<IpNet>().ok().filter(|_| causes.len() == cause_count) else { continue };
        if net.to_string() == range {
            are_ipv4.push(net.addr().is_ipv4());
        } else {
            let message = format!("must be in canonical form ({:?})", net.to_string());
            causes.push(invalid_value(field, range, &message));
        }
    }
    if let [first, second] = are_ipv4[..]
        && first == second
    {
        let message =
            "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        causes.push(invalid_value(CIDRS_FIELD, ranges.to_vec(), message));
    }
    // Existing ranges cannot change, but a range of the other IP family can be added.
    let old_ranges = old.map(|old| array_at(old, "/spec/cidrs")).unwrap_or_default();
    if ranges.len() < old_ranges.len() {
        causes.push(invalid_value(CIDRS_FIELD, ranges.to_vec(), "field is immutable"));
    }
    for (i, (new_range, _)) in
        ranges.iter().zip(old_ranges).enumerate().filter(|(_, (range, old_range))| range != old_range)
    {
        causes.push(invalid_value(format!("{CIDRS_FIELD}[{i}]"), new_range.clone(), "field is immutable"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn service_cidr_allows_one_immutable_range_per_ip_family() {
        let range = |cidrs: Value| json!({"metadata": {"name": "more"}, "spec": {"cidrs": cidrs}});
        let error_fields = |new: Value, old: Option<&Value>| {
            SERVICE_CIDR.validate(&new, old).into_iter().map(|c| c.field).collect::<Vec<_>>()
        };
        let old = range(json!(["10.1.0.0/24"]));
        assert!(error_fields(old.clone(), Some(&old)).is_empty());
        assert!(error_fields(range(json!(["10.1.0.0/24", "2001:db8::/64"])), Some(&old)).is_empty());
        assert_eq!(error_fields(range(json!(["10.2.0.0/24"])), Some(&old)), ["spec.cidrs[0]"]);
        assert_eq!(error_fields(range(json!(["10.1.0.0/24", "10.2.0.0/24"])), None), ["spec.cidrs"]);
        assert_eq!(
            error_fields(range(json!(["10.1.0.1/24", "x"])), None),
            ["spec.cidrs[0]", "spec.cidrs[1]"]
        );
        assert_eq!(error_fields(range(json!([])), None), ["spec.cidrs"]);
    }

    #[test]
    fn ip_address_needs_canonical_name_and_parent() {
        let address = |name: &str| {
            json!({"metadata": {"name": name},
                "spec": {"parentRef": {"resource": "services", "namespace": "default", "name": "web"}}})
        };
        assert_eq!(parent_reference(&address("10.0.0.5")), "services/default/web");
        assert_eq!(IP_ADDRESS.validate(&address("10.0.0.5"), None), []);
        assert_eq!(IP_ADDRESS.validate(&address("2001:0db8::1"), None)[0].field, "metadata.name");
    }
}
