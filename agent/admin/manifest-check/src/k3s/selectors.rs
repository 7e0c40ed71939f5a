//! Finds Services and NetworkPolicies that select the pods of Traefik or CoreDNS. In Bramble, the agent does their work.

use agent_socket::FindingStatus;
use resources::{array_at, str_at};

use super::traefik::CHART_NAME;
use crate::findings::{FindingList, InputObject};
use crate::input::releases::find_chart_releases;

const NAME_LABEL: &str = "app.kubernetes.io/name";
/// For NetworkPolicies, the ingress counts as a pod of Traefik in these namespaces.
const INGRESS_NAMESPACES: [&str; 2] = ["kube-system", "traefik"];

pub(crate) fn report_selectors(objects: &[InputObject], findings: &mut FindingList) {
    let releases = objects.iter().flat_map(find_chart_releases).filter(|release| release.chart == CHART_NAME);
    let traefik_namespaces: Vec<&str> = releases.map(|release| release.namespace).collect();
    for input in objects {
        if input.is_kind("", "Service") {
            report_service(input, objects, &traefik_namespaces, findings);
        } else if input.is_kind("networking.k8s.io", "NetworkPolicy") {
            report_policy(input, &traefik_namespaces, findings);
        }
    }
}

fn report_service(
    service: &InputObject,
    objects: &[InputObject],
    traefik_namespaces: &[&str],
    findings: &mut FindingList,
) {
    let (id, selector) = (&service.object.id, &service.object.content["spec"]["selector"]);
    let selects_missing_pods = |label: &str, value: &str| {
        let has_label = |input: &InputObject| {
            input.object.content["spec"]["template"]["metadata"]["labels"][label] == value
        };
        selector[label] == value && !objects.iter().any(has_label)
    };
    let is_in_kube_system = id.namespace == "kube-system";
    // Charts such as kube-prometheus-stack create headless Services only to collect metrics.
    let is_headless = service.object.content["spec"]["clusterIP"] == "None";
    let status = if is_headless { FindingStatus::Warning } else { FindingStatus::Problem };
    if selects_missing_pods(NAME_LABEL, "traefik") {
        let message = "has no endpoints, because it selects the pods of Traefik";
        let remedy = "leave it out. The Service ingress.kube-system has the ports 80 and 443, and can get the type \
            LoadBalancer";
        if traefik_namespaces.contains(&id.namespace_or_default()) {
            findings.add(FindingStatus::Warning, service, format!("without Traefik: {message}"), remedy);
        } else if is_in_kube_system {
            findings.add(status, service, message.to_owned(), remedy);
        }
    } else if is_in_kube_system && selects_missing_pods("k8s-app", "kube-dns") {
        let message = "has no endpoints, because it selects the pods of CoreDNS".to_owned();
        let remedy = "leave it out. Pods use the Service kube-dns of the cluster. For the LAN, run a DNS server as a pod";
        findings.add(status, service, message, remedy);
    }
}

fn report_policy(policy: &InputObject, traefik_namespaces: &[&str], findings: &mut FindingList) {
    let rules = array_at(&policy.object.content, "/spec/ingress");
    for peer in rules.iter().flat_map(|rule| array_at(rule, "/from")) {
        let namespace = str_at(peer, "/namespaceSelector/matchLabels/kubernetes.io~1metadata.name");
        if traefik_namespaces.contains(&namespace) && !INGRESS_NAMESPACES.contains(&namespace) {
            let message = format!(
                "without Traefik: allows the namespace {namespace}, but not the ingress of other nodes"
            );
            let remedy =
                format!("also allow pods with the label {NAME_LABEL}=bramble-ingress in kube-system");
            findings.add(FindingStatus::Warning, policy, message, &remedy);
        }
    }
}
