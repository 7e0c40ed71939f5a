//! Rules of upstream that stored pod templates and files of static pods may violate, because earlier versions
//! accepted them. They apply to all templates, but not to the pods that built-in controllers and kubelets create.

mod annotations;
mod containers;
#[cfg(test)]
mod tests;
mod volumes;

use serde_json::Value;

use super::defaults::CONTAINER_LISTS;
use super::placement::{PREFERRED_DURING_SCHEDULING, REQUIRED_DURING_SCHEDULING};
use super::resources::container_resources::validate_resource_list;
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{array_at, bool_at, object_at, str_at};
use crate::validation::names;
use crate::validation::status_causes::{StatusCauses, invalid_value};
use crate::values::quantity::ResourceQuantity;

pub use annotations::validate_apparmor_annotations_update;

/// The limit of resolvers for the line `search` in `resolv.conf`.
const MAX_SEARCH_LIST_BYTES: usize = 2048;

/// Validates a pod or a pod template. `prefix` is empty for a pod, and else the template's path with a dot.
pub fn validate_strict_rules(pod: &Value, prefix: &str, causes: &mut StatusCauses) {
    let (spec, field) = (&pod["spec"], format!("{prefix}spec"));
    annotations::validate_annotations(pod, prefix, causes);
    validate_fields(SPEC_RULES, spec, &field, causes);
    volumes::validate_volumes(pod, &field, causes);
    for list in CONTAINER_LISTS {
        for (i, container) in array_at(&spec[list], "").iter().enumerate() {
            containers::validate_container(spec, container, &format!("{field}.{list}[{i}]"), causes);
        }
    }
}

const SPEC_RULES: &[FieldRule] = &[
    FieldRule::text("priorityClassName", names::validate_dns_subdomain).if_not_empty(),
    FieldRule::text("runtimeClassName", names::validate_dns_subdomain).if_present(),
    FieldRule::one_of("preemptionPolicy", &["PreemptLowerPriority", "Never"]).if_present(),
    FieldRule::fields("os", &[FieldRule::one_of("name", &["linux", "windows"])]),
    FieldRule::value("overhead", validate_resource_list),
    FieldRule::fields("resources", HUGE_PAGE_RULES),
    FieldRule::items("readinessGates", &[FieldRule::text("conditionType", names::validate_qualified_name)]),
    FieldRule::items("dnsConfig.options", &[FieldRule::required("name")]),
    FieldRule::items("dnsConfig.searches", &[FieldRule::text("", validate_search_domain)]),
    FieldRule::value("dnsConfig.searches", |domains, field, causes| {
        let words: Vec<&str> = array_at(domains, "").iter().filter_map(Value::as_str).collect();
        if words.join(" ").len() > MAX_SEARCH_LIST_BYTES {
            let message = format!("must not have more than {MAX_SEARCH_LIST_BYTES} characters with spaces");
            causes.push(invalid_value(field, domains.clone(), &message));
        }
    }),
    FieldRule::items(
        "resourceClaims",
        &[
            FieldRule::required_text("name", names::validate_dns_label),
            FieldRule::text("resourceClaimName", names::validate_dns_subdomain).if_present(),
            FieldRule::text("resourceClaimTemplateName", names::validate_dns_subdomain).if_present(),
            FieldRule::value("", |claim, field, causes| {
                if claim["resourceClaimName"].is_null() == claim["resourceClaimTemplateName"].is_null() {
                    let message = "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`";
                    causes.push(invalid_value(field, claim.clone(), message));
                }
            }),
        ],
    ),
    FieldRule::unique("resourceClaims", "name"),
    FieldRule::fields(
        "securityContext",
        &[
            FieldRule::required("fsGroupChangePolicy").if_present(),
            FieldRule::required("supplementalGroupsPolicy").if_present(),
            FieldRule::one_of("seLinuxChangePolicy", &["Recursive"]).if_present(),
            SECURITY_CONTEXT_RULE,
        ],
    ),
    FieldRule::value("", validate_namespaced_sysctls),
    FieldRule::items(
        "topologySpreadConstraints",
        &[
            FieldRule::one_of("nodeAffinityPolicy", &["Honor", "Ignore"]).if_present(),
            FieldRule::one_of("nodeTaintsPolicy", &["Honor", "Ignore"]).if_present(),
            MATCH_LABEL_KEYS_RULE,
        ],
    ),
    FieldRule::fields(
        "affinity.nodeAffinity",
        &[
            FieldRule::fields(
                REQUIRED_DURING_SCHEDULING,
                &[FieldRule::items("nodeSelectorTerms", NODE_NAME_RULES)],
            ),
            FieldRule::items(
                PREFERRED_DURING_SCHEDULING,
                &[FieldRule::fields("preference", NODE_NAME_RULES)],
            ),
        ],
    ),
    FieldRule::fields("affinity.podAffinity", POD_AFFINITY_RULES),
    FieldRule::fields("affinity.podAntiAffinity", POD_AFFINITY_RULES),
];

const NODE_NAME_RULES: &[FieldRule] = &[FieldRule::items(
    "matchFields",
    &[FieldRule::items("values", &[FieldRule::text("", names::validate_dns_subdomain)])],
)];

const POD_AFFINITY_RULES: &[FieldRule] = &[
    FieldRule::items(REQUIRED_DURING_SCHEDULING, &[MATCH_LABEL_KEYS_RULE]),
    FieldRule::items(
        PREFERRED_DURING_SCHEDULING,
        &[FieldRule::fields("podAffinityTerm", &[MATCH_LABEL_KEYS_RULE])],
    ),
];

/// The selector of a new pod already has one requirement for each of the `matchLabelKeys`.
const MATCH_LABEL_KEYS_RULE: FieldRule = FieldRule::value("", |term, field, causes| {
    let selector = &term["labelSelector"];
    for (i, key) in array_at(term, "/matchLabelKeys").iter().enumerate() {
        let expression_count =
            array_at(selector, "/matchExpressions").iter().filter(|e| e["key"] == *key).count();
        if expression_count + usize::from(!selector["matchLabels"][str_at(key, "")].is_null()) > 1 {
            let message = "exists in both matchLabelKeys and labelSelector";
            causes.push(invalid_value(format!("{field}.matchLabelKeys[{i}]"), key.clone(), message));
        }
    }
});

/// The rule for the fields that the security contexts of pods and containers share.
const SECURITY_CONTEXT_RULE: FieldRule = FieldRule::fields(
    "",
    &[
        FieldRule::required("appArmorProfile.localhostProfile").if_present(),
        FieldRule::text("windowsOptions.gmsaCredentialSpecName", names::validate_dns_subdomain).if_present(),
        FieldRule::required("windowsOptions.gmsaCredentialSpec").if_present(),
        FieldRule::required("windowsOptions.runAsUserName").if_present(),
    ],
);

const HUGE_PAGE_RULES: &[FieldRule] = &[
    FieldRule::value("limits", validate_whole_huge_pages),
    FieldRule::value("requests", validate_whole_huge_pages),
];

fn validate_whole_huge_pages(amounts: &Value, field: &str, causes: &mut StatusCauses) {
    for (name, amount) in object_at(amounts, "").into_iter().flatten() {
        let Some(page_size) = name.strip_prefix("hugepages-") else { continue };
        let page_bytes = ResourceQuantity::parse(page_size).map_or(0, |size| size.value());
        let bytes = ResourceQuantity::from_json(amount).map_or(0, |amount| amount.value());
        if page_bytes <= 0 || bytes % page_bytes != 0 {
            let message = format!("must be a multiple of the page size in {name}");
            causes.push(invalid_value(format!("{field}[{name}]"), amount.clone(), &message));
        }
    }
}

/// A search domain may end with a dot, and its labels may have underscores, as in `_tcp.example.org`.
fn validate_search_domain(domain: &str) -> Vec<String> {
    if domain == "." {
        return Vec::new();
    }
    let labels = domain.strip_suffix('.').unwrap_or(domain).split('.');
    let labels: Vec<String> =
        labels.map(|label| label.strip_prefix('_').unwrap_or(label).replace('_', "-")).collect();
    names::validate_dns_subdomain(&labels.join("."))
}

/// A pod cannot set a sysctl of a namespace that it shares with the node.
fn validate_namespaced_sysctls(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const IPC_PREFIXES: [&str; 4] = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."];
    for (i, sysctl) in array_at(spec, "/securityContext/sysctls").iter().enumerate() {
        let name = str_at(sysctl, "/name").replace('/', ".");
        let host_field = match IPC_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            true => "hostIPC",
            false if name.starts_with("net.") => "hostNetwork",
            false => continue,
        };
        if bool_at(&spec[host_field], "") {
            let message = format!("may not be specified when '{host_field}' is true");
            causes.push(invalid_value(format!("{field}.securityContext.sysctls[{i}].name"), name, &message));
        }
    }
}
