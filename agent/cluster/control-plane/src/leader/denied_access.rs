//! Reports running applications that lack access to the API or to DNS. Their pods stay ready, so no other rule notices.

use std::time::Duration;

use apiserver::{ApiServer, DeniedAccount};
use machine_monitor::{
    ObjectFault, ObjectFaultFinder, ObjectFaultRegistry, ProblemKind, ProblemSeverity, Remedy, RemedyCommand,
    UpdateImpact, scale_problem_delay,
};
use serde_json::Value;
use store::{Kv, Store};

const POLICY_KEY_PREFIX: &str = "/registry/networking.k8s.io/networkpolicies/";
const MIN_DENIAL_DURATION: Duration = Duration::from_secs(120);
const MAX_DENIAL_PAUSE: Duration = Duration::from_secs(330);
const DNS_PORT: u64 = 53;

pub fn report_denied_access(
    api_server: ApiServer,
    store: Store,
    registry: &ObjectFaultRegistry,
) -> ObjectFaultFinder {
    registry.add_finder(move || {
        let accounts = api_server.list_denied_accounts(
            scale_problem_delay(MIN_DENIAL_DURATION),
            scale_problem_delay(MAX_DENIAL_PAUSE),
        );
        let records = store.list(POLICY_KEY_PREFIX, None, 0).records;
        let policies: Vec<Value> =
            records.iter().filter_map(|record| serde_json::from_slice(&record.value).ok()).collect();
        let policy_faults = policies.iter().filter_map(|policy| find_missing_dns(policy, &policies));
        let faults =
            accounts.iter().map(describe_account).chain(policy_faults).chain(find_ignored_dns_lines(&store));
        faults
            .map(|fault| {
                fault.with_severity(ProblemSeverity::AtRisk).with_update_impact(UpdateImpact::Harmless)
            })
            .collect()
    })
}

fn find_ignored_dns_lines(store: &Store) -> Option<ObjectFault> {
    let (namespace, name) = ("kube-system", "coredns-custom");
    let record = store.get(&format!("/registry/core/configmaps/{namespace}/{name}"))?;
    let problems = dns::find_corefile_problems(&serde_json::from_slice(&record.value).ok()?);
    let fault = ObjectFault::new(ProblemKind::KeepsWarning, "ConfigMap", namespace, name)
        .with_detail(problems.first()?.to_string());
    let remedy = Remedy::new()
        .inspect("See the lines", fault.kubectl_command("describe", "configmap"))
        .correct_object("Correct or remove those lines", "ConfigMap", namespace, name);
    Some(
        fault
            .with_explanation(format!("Cluster DNS ignores lines of the ConfigMap {name}."))
            .with_remedy(remedy),
    )
}

fn describe_account(DeniedAccount { namespace, name, last_message, .. }: &DeniedAccount) -> ObjectFault {
    let user = format!("system:serviceaccount:{namespace}:{name}");
    let correction = "If the application needs the access that its log names, bind a Role with only that access to its ServiceAccount";
    let remedy = Remedy::new()
        .inspect(
            "See what the account may do",
            RemedyCommand::kubectl(namespace, "auth can-i --list --as").arg(user),
        )
        .correct_object(correction, "ServiceAccount", namespace, name);
    ObjectFault::new(ProblemKind::RequestsFail, "ServiceAccount", namespace, name)
        .with_explanation(format!("The API keeps forbidding requests of the ServiceAccount {name}."))
        .with_remedy(remedy)
        .with_detail(last_message)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn egress_rules(policy: &Value) -> &[Value] {
    let is_enforced = items(&policy["spec"]["policyTypes"]).iter().any(|name| name == "Egress");
    if is_enforced { items(&policy["spec"]["egress"]) } else { &[] }
}

/// A named port counts, because it can be that of DNS. A peer without a namespace is in the policy's own namespace.
fn may_allow_dns(rule: &Value, namespace: &str) -> bool {
    let (ports, peers) = (items(&rule["ports"]), items(&rule["to"]));
    let is_dns_port = |port: &Value| {
        let includes_dns = |first| (first..=port["endPort"].as_u64().unwrap_or(first)).contains(&DNS_PORT);
        port["protocol"] == "UDP" && port["port"].as_u64().is_none_or(includes_dns)
    };
    let is_elsewhere = |peer: &Value| peer["namespaceSelector"].is_object() || peer["ipBlock"].is_object();
    ports.iter().any(is_dns_port)
        || (ports.is_empty()
            && (peers.is_empty() || namespace == "kube-system" || peers.iter().any(is_elsewhere)))
}

/// A policy that allows no connection at all is left out, because its pods need no names.
fn find_missing_dns(policy: &Value, policies: &[Value]) -> Option<ObjectFault> {
    let (namespace, name) = (policy["metadata"]["namespace"].as_str()?, policy["metadata"]["name"].as_str()?);
    let mut rules =
        policies.iter().filter(|other| other["metadata"]["namespace"] == namespace).flat_map(egress_rules);
    if egress_rules(policy).is_empty() || rules.any(|rule| may_allow_dns(rule, namespace)) {
        return None;
    }
    let correction = format!("Add an egress rule for port 53 with UDP and TCP to the NetworkPolicy {name}");
    let remedy = Remedy::new()
        .correct_object(correction, "NetworkPolicy", namespace, name)
        .advise("If its pods connect only to addresses, mute this problem");
    let explanation = format!(
        "The NetworkPolicy {name} keeps its pods from resolving names. No policy of the namespace allows DNS."
    );
    let fault = ObjectFault::new(ProblemKind::NetworkPolicy, "NetworkPolicy", namespace, name);
    Some(fault.with_explanation(explanation).with_remedy(remedy))
}
