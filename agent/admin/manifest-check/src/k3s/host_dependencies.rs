//! Finds the directories, names and addresses that a k3s cluster has, and a Bramble cluster does not. The API accepts
//! objects with them, and no pod runs in the trial cluster that could fail.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::sync::LazyLock;

use agent_socket::FindingStatus;
use regex::Regex;
use resources::{array_at, str_at};
use serde_json::Value;

use crate::TargetClusterSettings;
use crate::findings::{FindingList, InputObject};
use crate::input::releases::{find_chart_releases, find_chart_values, read_values};
use crate::text_fields::text_fields;

const CONTAINERD_REMEDY: &str = "Bramble has no containerd and no CRI socket: turn off what needs them. \
    The logs of pods are in /var/log/pods";
const CNI_REMEDY: &str =
    "Bramble runs no CNI plugins: leave the program out. For a pod in the LAN, use hostNetwork";
/// The first matching directory counts.
const MISSING_DIRECTORIES: [(&str, &str); 12] = [
    (
        "/var/lib/rancher/k3s/storage",
        "local volumes are in /var/lib/bramble/volumes. Copy their data into new claims, and mount the claims",
    ),
    ("/var/lib/rancher/k3s/agent/containerd", CONTAINERD_REMEDY),
    ("/var/lib/rancher/k3s/agent/etc/cni", CNI_REMEDY),
    ("/var/lib/rancher/k3s/server/manifests", "use /var/lib/bramble/manifests"),
    ("/var/lib/rancher", "the state is in /var/lib/bramble. Back it up with `kube-config backup`"),
    ("/etc/rancher", "the settings are in /etc/bramble/config.toml. For the API, use a service account"),
    ("/run/k3s", CONTAINERD_REMEDY),
    ("/run/containerd", CONTAINERD_REMEDY),
    ("/var/lib/containerd", CONTAINERD_REMEDY),
    ("/run/flannel", CNI_REMEDY),
    ("/etc/cni", CNI_REMEDY),
    ("/opt/cni", CNI_REMEDY),
];
/// k3s creates RuntimeClasses of these names on its own.
const K3S_RUNTIME_CLASSES: [&str; 10] = [
    "crun",
    "lunatic",
    "nvidia",
    "nvidia-experimental",
    "slight",
    "spin",
    "wasmedge",
    "wasmer",
    "wasmtime",
    "wws",
];
/// The labels that nodes have without a setting begin with these texts. The API warns about wrong values of the roles.
const AUTOMATIC_NODE_LABELS: [&str; 5] = [
    "beta.kubernetes.io/",
    "bramble.io/",
    "kubernetes.io/",
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
const TRAEFIK_SERVICE: &str = "traefik.kube-system";
/// The default ranges of k3s, and its addresses of the API and of DNS. Other addresses could be those of a LAN.
static K3S_ADDRESS: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\b(10\.4[23]\.0\.0)/\d+|\b(10\.43\.0\.10?)\b").expect("the expression is valid")
});

pub(crate) fn report_host_dependencies(
    objects: &[InputObject],
    settings: &TargetClusterSettings,
    findings: &mut FindingList,
) {
    let runtime_classes = objects.iter().filter(|input| input.is_kind("node.k8s.io", "RuntimeClass"));
    let runtime_classes: BTreeSet<&str> =
        runtime_classes.map(|input| input.object.id.name.as_str()).collect();
    for input in objects {
        report_host_paths(input, findings);
        report_names_and_addresses(input, settings, findings);
        report_status_port(input, settings.addons.status_port, findings);
        report_longhorn_directory(input, findings);
        for selector in find_pod_settings(input, "nodeSelector") {
            report_node_labels(input, &selector, findings);
        }
        for class in find_pod_settings(input, "runtimeClassName").iter().filter_map(Value::as_str) {
            // A Pod needs no finding here, because the API refuses a Pod whose RuntimeClass is missing.
            if K3S_RUNTIME_CLASSES.contains(&class)
                && !runtime_classes.contains(class)
                && !input.is_kind("", "Pod")
            {
                let message = format!("gets no pods, because only k3s has the RuntimeClass {class}");
                let remedy = "remove runtimeClassName. Bramble has one runtime, and gives devices to pods as resources";
                findings.add(FindingStatus::Problem, input, message, remedy);
            }
        }
    }
}

/// Returns a field of the pod spec. By convention, charts have values with the same name for it.
fn find_pod_settings(input: &InputObject, name: &str) -> Vec<Value> {
    match input.pod_spec() {
        Some(pod_spec) => vec![pod_spec[name].clone()],
        None => find_chart_values(input, name),
    }
}

fn report_status_port(input: &InputObject, status_port: u16, findings: &mut FindingList) {
    let Some(pod_spec) = input.pod_spec() else { return };
    let field = if pod_spec["hostNetwork"] == true { "containerPort" } else { "hostPort" };
    let mut ports =
        array_at(pod_spec, "/containers").iter().flat_map(|container| array_at(container, "/ports"));
    if ports.any(|port| port[field] == status_port && port["protocol"] != "UDP") {
        let message = format!("needs port {status_port} of its node, which the status page uses");
        findings.add(FindingStatus::Problem, input, message, "set another status_port in config.toml");
    }
}

fn report_longhorn_directory(input: &InputObject, findings: &mut FindingList) {
    let is_longhorn = find_chart_releases(input).iter().any(|release| release.chart == "longhorn");
    if is_longhorn && !find_chart_values(input, "kubeletRootDir").iter().any(Value::is_string) {
        let message =
            "installs Longhorn, which looks for a kubelet process that Bramble does not have".to_owned();
        let remedy = "set the value csi.kubeletRootDir=/var/lib/kubelet, unless a file or Secret has it";
        findings.add(FindingStatus::Warning, input, message, remedy);
    }
}

fn report_host_paths(input: &InputObject, findings: &mut FindingList) {
    let spec = &input.object.content["spec"];
    let volumes = match input.pod_spec() {
        Some(pod_spec) => array_at(pod_spec, "/volumes"),
        None if input.is_kind("", "PersistentVolume") => std::slice::from_ref(spec),
        None => &[],
    };
    let paths =
        volumes.iter().flat_map(|volume| ["/hostPath/path", "/local/path"].map(|at| str_at(volume, at)));
    for (directory, remedy) in paths.filter_map(find_missing_directory) {
        let message = format!("mounts a path in {directory}, which the nodes do not have");
        findings.add(FindingStatus::Problem, input, message, remedy);
    }
    // Only the chart knows what it does with a value.
    for release in find_chart_releases(input) {
        let fields = text_fields(&read_values(release.settings).unwrap_or_default().into());
        for (directory, remedy) in fields.iter().filter_map(|field| find_missing_directory(&field.text)) {
            let message = format!("gives its chart a path in {directory}, which the nodes do not have");
            findings.add(FindingStatus::Warning, input, message, remedy);
        }
    }
}

fn find_missing_directory(path: &str) -> Option<(&'static str, &'static str)> {
    let path = path.trim_start_matches("unix://");
    let path = if path.starts_with("/var/run/") { path.trim_start_matches("/var") } else { path };
    MISSING_DIRECTORIES.into_iter().find(|(directory, _)| Path::new(path).starts_with(directory))
}

fn report_node_labels(input: &InputObject, selector: &Value, findings: &mut FindingList) {
    for (label, value) in selector.as_object().into_iter().flatten() {
        let is_instance_type = label.ends_with("kubernetes.io/instance-type") && value == "k3s";
        if is_instance_type || label == "node-role.kubernetes.io/etcd" || label.starts_with("k3s.io/") {
            let message = format!("stays pending, because only k3s gives nodes this label: {label}={value}");
            findings.add(FindingStatus::Warning, input, message, "remove it from nodeSelector");
        } else if !AUTOMATIC_NODE_LABELS.iter().any(|prefix| label.starts_with(prefix)) {
            let message = format!("needs a node with the label {label}={value}");
            let remedy = "add it with `kubectl label node`, unless a program in the cluster does that";
            findings.add(FindingStatus::Unknown, input, message, remedy);
        }
    }
}

fn report_names_and_addresses(
    input: &InputObject,
    settings: &TargetClusterSettings,
    findings: &mut FindingList,
) {
    let ranges = || settings.controllers.cluster_cidrs.iter().chain(&settings.service_cidrs);
    for field in text_fields(&input.object.content) {
        // The API checks cluster IPs. The other fields are written by the old cluster.
        if ["spec.clusterIP", "status."].iter().any(|prefix| field.path.starts_with(prefix))
            || field.path.ends_with("/last-applied-configuration")
        {
            continue;
        }
        if field.text.contains(TRAEFIK_SERVICE) {
            let message = format!("names the Service {TRAEFIK_SERVICE}, which only k3s has");
            let remedy =
                "use ingress.kube-system for the ports 80 and 443. Traefik's API and metrics do not exist";
            findings.add(FindingStatus::Warning, input, message, remedy);
        }
        for captures in K3S_ADDRESS.captures_iter(&field.text) {
            let (text, [address]) = captures.extract();
            if address.parse().is_ok_and(|address: IpAddr| !ranges().any(|range| range.contains(&address))) {
                let key = if address.starts_with("10.42.") { "cluster_cidr" } else { "service_cidr" };
                let message = format!("names {text}, which is in the {key} of k3s, but not of this cluster");
                let remedy = format!("change the address, or create the cluster with the {key} of k3s");
                findings.add(FindingStatus::Warning, input, message, &remedy);
            }
        }
    }
}
