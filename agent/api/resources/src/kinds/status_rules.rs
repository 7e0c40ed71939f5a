//! Rules for the parts of a `status` that several kinds have.

use std::net::IpAddr;

use crate::describe::field_rule::FieldRule;
use crate::validation::names;

/// The rules for an object whose `conditions` have upstream's type `metav1.Condition`.
pub const CONDITIONS_RULES: &[FieldRule] = &[
    FieldRule::unique("conditions", "type"),
    FieldRule::items(
        "conditions",
        &[
            FieldRule::text("type", names::validate_qualified_name),
            FieldRule::supported("status", &["False", "True", "Unknown"]),
            FieldRule::not_negative("observedGeneration"),
            FieldRule::required("lastTransitionTime"),
            FieldRule::required("reason"),
        ],
    ),
];

/// The rules for an address of the load balancer of a Service or an Ingress.
pub const LOAD_BALANCER_ADDRESS_RULES: &[FieldRule] = &[
    FieldRule::text("ip", names::validate_ip_address).if_not_empty(),
    FieldRule::text("hostname", |name| match name.parse::<IpAddr>() {
        Ok(_) => vec!["must be a DNS name, not an IP address".to_owned()],
        Err(_) => names::validate_dns_subdomain(name),
    })
    .if_not_empty(),
];
