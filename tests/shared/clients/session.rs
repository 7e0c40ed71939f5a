//! The kubectl commands of a talk about Kubernetes on Raspberry Pis in 2016, with the oldest and the newest
//! upstream kubectl. Only the external IP differs from the talk.

use std::collections::BTreeSet;

use api_client::pod::assigned_node;
use k8s_openapi::api::core::v1::Pod;
use kube_core::ResourceExt;
use tests::{NEWEST_KUBECTL, OLDEST_KUBECTL, TestCluster};

use crate::nginx::{CURL, assert_nginx_answers, assert_nginx_answers_pod};

#[test]
fn commands_of_the_2016_talk_work() {
    let mut cluster = TestCluster::shared("session", "");
    for kubectl in [NEWEST_KUBECTL, OLDEST_KUBECTL] {
        cluster.set_kubectl(kubectl);
        check_nodes_are_ready(&cluster);
        run_and_reach_my_nginx(&cluster);
        expose_hello_kube_at_external_ip(&cluster);
        cluster.run(1, "kubectl delete service,deployment my-nginx");
        cluster.wait_for_ready_pods("run=my-nginx", 0);
    }
}

fn check_nodes_are_ready(cluster: &TestCluster) {
    let info = cluster.run(1, "kube-config info");
    for line in [
        "Architecture: ",
        "Kernel: Linux ",
        "RAM Memory: ",
        "kubernetes server version: v1.36",
        "role: master",
    ] {
        assert!(info.contains(line), "{line:?} is missing in:\n{info}");
    }
    let address = cluster.run(1, "kubectl get node node1 -o jsonpath='{.status.addresses[0].address}'");
    assert!(info.contains(&format!("\naddress: {}", address.trim())), "{address} is missing in:\n{info}");
    let nodes = cluster.run(1, "kubectl get nodes");
    assert!(nodes.starts_with("NAME"), "{nodes}");
    // Another test may have cordoned a node, which changes its status to `Ready,SchedulingDisabled`.
    assert_eq!(nodes.lines().filter(|l| l.contains(" Ready")).count(), 3, "{nodes}");
    let info = cluster.run(1, "kubectl cluster-info");
    assert!(info.contains("is running at") && info.contains("https://127.0.0.1:6443"), "{info}");
}

fn run_and_reach_my_nginx(cluster: &TestCluster) {
    let output =
        cluster.run(1, "kubectl run my-nginx --image=luxas/nginx-test --replicas=3 --expose --port=80");
    assert_eq!(output, "service/my-nginx created\ndeployment.apps/my-nginx created\n");
    cluster.wait_for_deployment("my-nginx", 3);
    let pods = cluster.run(1, "kubectl get pods");
    let running_pods = pods.lines().filter(|l| l.starts_with("my-nginx-") && l.contains("Running"));
    assert_eq!(running_pods.filter(|l| l.contains("1/1")).count(), 3, "{pods}");
    let services = cluster.run(1, "kubectl get svc");
    assert_eq!(
        cluster.run(1, "kubectl get svc kubernetes -n default -o jsonpath={.spec.clusterIP}"),
        "10.0.0.1"
    );
    let ip = cluster.cluster_ip("my-nginx");
    assert!(ip.starts_with("10.0.0."), "{ip}");
    assert!(
        services.lines().any(|l| l.starts_with("my-nginx") && l.contains(&ip) && l.contains("80/TCP")),
        "{services}"
    );
    let deployments = cluster.run(1, "kubectl get deployments");
    assert!(deployments.contains("3/3"), "{deployments}");
    let pods = cluster.wait_for_web_servers("run=my-nginx", 3);
    cluster.wait_for_service("my-nginx", 3);
    for node in 1..=3 {
        assert_nginx_answers(cluster, node, &ip);
    }
    assert_nginx_answers_pod(cluster, &pods[0].name_any(), &ip);
}

fn expose_hello_kube_at_external_ip(cluster: &TestCluster) {
    let output =
        cluster.run(1, "kubectl run hello-kube --image=hypriot/rpi-nano-httpd --replicas=3 --port=80");
    assert_eq!(output, "deployment.apps/hello-kube created\n");
    let pods = cluster.wait_for_web_servers("run=hello-kube", 3);
    let external_ip = cluster.node_address(1);
    cluster.run(
        1,
        &format!("kubectl expose deployment hello-kube --port=8300 --target-port=80 --type=\"LoadBalancer\" --external-ip=\"{external_ip}\""),
    );
    cluster.wait_for_service("hello-kube", 3);
    let ip = cluster.cluster_ip("hello-kube");
    for (client, address) in
        [("1", ip.as_str()), ("2", &ip), ("1", &external_ip), ("3", &external_ip), ("lan", &external_ip)]
    {
        let output = cluster.run(client, &format!("{CURL} {address}:8300"));
        assert!(output.to_lowercase().contains("<html"), "{client} -> {address}: {output}");
    }
    check_pods_across_nodes(cluster, &pods);
    let output = cluster.run(1, "kubectl delete service,deployment hello-kube");
    assert!(
        output.contains("service \"hello-kube\" deleted") && output.contains("hello-kube\" deleted"),
        "{output}"
    );
    cluster.wait_for_ready_pods("run=hello-kube", 0);
    cluster.wait_until_caught_up();
    let error = cluster.expect_failure("lan", &format!("{CURL} {external_ip}:8300"));
    assert!(error.contains("curl: (7)"), "the connection is not refused: {error}");
}

/// The pods run on more than one node, and can be reached from every node.
fn check_pods_across_nodes(cluster: &TestCluster, pods: &[Pod]) {
    let table = cluster.run(1, "kubectl get pods -o wide");
    assert!(table.contains("NODE"), "{table}");
    let nodes: BTreeSet<&str> = pods.iter().filter_map(assigned_node).collect();
    assert!(nodes.len() > 1, "all pods are on {nodes:?}");
    for pod in pods {
        let ip = pod
            .status
            .as_ref()
            .and_then(|status| status.pod_ip.as_ref())
            .expect("a running pod has an address");
        for node in 1..=3 {
            let output = cluster.run(node, &format!("{CURL} {ip}"));
            assert!(output.to_lowercase().contains("<html"), "node {node} -> {ip}: {output}");
        }
    }
}
