//! Warnings about fields that several kinds have.

use std::net::IpAddr;

use serde_json::Value;

use crate::encoding::json::{array_at, str_at};
use crate::validation::names;
use crate::values::quantity::ResourceQuantity;

const DEPRECATED_NODE_LABELS: [(&str, &str); 8] = [
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    (
        "failure-domain.beta.kubernetes.io/zone",
        "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead",
    ),
    (
        "beta.kubernetes.io/instance-type",
        "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead",
    ),
    ("app.kubernetes.io/created-by", "deprecated since v1.9"),
    (
        "scheduler.alpha.kubernetes.io/preferAvoidPods",
        "deprecated since v1.22; use Taints and Tolerations instead",
    ),
    ("node-role.kubernetes.io/master", "use \"node-role.kubernetes.io/control-plane\" instead"),
];

/// Whether a field is set. Indexing a missing field gives `Null`, so the result is also false for missing
/// fields.
pub fn is_non_null(value: &Value) -> bool {
    !value.is_null()
}

pub fn node_label_deprecation(label: &str) -> Option<&'static str> {
    DEPRECATED_NODE_LABELS.iter().find(|(name, _)| *name == label).map(|(_, deprecation)| *deprecation)
}

/// Warns about deprecated node labels. With `check_values`, it also warns about invalid label values, for
/// terms in which validation accepts them.
pub fn warn_node_selector_term(term: &Value, check_values: bool, field: &str, warnings: &mut Vec<String>) {
    for (i, expression) in array_at(term, "/matchExpressions").iter().enumerate() {
        let (key, field_path) = (str_at(expression, "/key"), format!("{field}.matchExpressions[{i}]"));
        if let Some(deprecation) = node_label_deprecation(key) {
            warnings.push(format!("{field_path}.key: {key} is {deprecation}"));
        }
        for (j, value) in array_at(expression, "/values").iter().enumerate().filter(|_| check_values) {
            let value = value.as_str().unwrap_or_default();
            let messages = names::validate_label_value(value);
            warnings.extend(
                messages
                    .iter()
                    .map(|message| format!("{field_path}.values[{j}]: {value} is invalid, {message}")),
            );
        }
    }
}

/// Warns about fractions of a byte: `100m` of memory is probably a typo for `100M`.
pub fn warn_fractional_bytes(amounts: &Value, field: &str, warnings: &mut Vec<String>) {
    for name in ["memory", "ephemeral-storage", "storage"] {
        let amount = ResourceQuantity::parse(str_at(amounts, &format!("/{name}"))).ok();
        if let Some(amount) = amount.filter(|amount| *amount != ResourceQuantity::from_value(amount.value()))
        {
            let text = amount.to_string();
            warnings.push(format!(
                "{field}[{name}]: fractional byte value {text:?} is invalid, must be an integer"
            ));
        }
    }
}

pub fn warn_volume_claim_spec(spec: &Value, field: &str, warnings: &mut Vec<String>) {
    for list in ["requests", "limits"] {
        warn_fractional_bytes(&spec["resources"][list], &format!("{field}.resources.{list}"), warnings);
    }
}

/// Warns about an IPv6 address that is not in canonical form. Validation rejects the other forms that
/// upstream warns about.
pub fn warn_non_canonical_ip(value: &Value, field: &str, warnings: &mut Vec<String>) {
    let text = value.as_str().unwrap_or_default();
    let Ok(IpAddr::V6(ip)) = text.parse() else { return };
    if ip.to_string() != text {
        let message = format!("should be in RFC 5952 canonical format ({:?})", ip.to_string());
        warnings.push(format!("{field}: IPv6 address {text:?} {message}"));
    }
}
