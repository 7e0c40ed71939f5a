//! Installs the chart in `tests/clients` with helm.

// Package registries offer helm for this architecture only.
#![cfg(target_arch = "x86_64")]

use k8s_openapi::api::core::v1::ConfigMap;
use serde_json::Value;
use tests::{CommandOutput, TestCluster};

use super::libraries::{clients_directory, run_client};
use crate::nginx::CURL;

fn try_helm(cluster: &TestCluster, line: &str) -> CommandOutput {
    let line = format!("{line} --namespace {}", cluster.namespace());
    run_client(cluster, clients_directory().join("helm"), &line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn run_helm(cluster: &TestCluster, line: &str) -> String {
    let output = try_helm(cluster, line);
    assert_eq!(output.code, 0, "{line}\n{}{}", output.stdout, output.stderr);
    output.stdout
}

#[track_caller]
fn check_greeting(cluster: &TestCluster, greeting: &str, replicas: usize) {
    let data = cluster.api::<ConfigMap>().get("shop").data.unwrap_or_default();
    assert_eq!(data["index.html"], greeting);
    // helm waits neither for the volumes of pods to be updated, nor for the nodes' proxies.
    for pod in cluster.wait_for_ready_pods("app.kubernetes.io/instance=shop", replicas) {
        cluster.wait_until_ok(&format!("the pod serves {greeting:?}"), |cluster| {
            let page = cluster.read_page_of_pod(&pod)?;
            if page == greeting { Ok(()) } else { Err(page) }
        });
    }
    cluster.wait_for_service("shop", replicas);
    for node in 1..=3 {
        assert_eq!(
            cluster.run(node, &format!("{CURL} shop.helm.svc.cluster.local")),
            greeting,
            "node {node}"
        );
    }
    assert!(run_helm(cluster, "test shop --timeout 180s").contains("Succeeded"));
}

#[test]
fn helm_installs_upgrades_and_rolls_back_a_chart() {
    let cluster = TestCluster::shared("helm", "kubectl delete crd wares.shop.example.com");
    let output = run_helm(&cluster, "install shop chart --create-namespace --wait --timeout 180s");
    assert!(output.contains("STATUS: deployed"), "{output}");
    check_greeting(&cluster, "hello", 1);
    run_helm(&cluster, "upgrade shop chart --set greeting=welcome --set replicas=2 --wait --timeout 180s");
    check_greeting(&cluster, "welcome", 2);
    assert_eq!(cluster.custom_api("shop.example.com", "v1", "wares").get("shop")["spec"]["price"], 5);

    // These pods never become ready, so the upgrade fails with any timeout.
    let output = try_helm(&cluster, "upgrade shop chart --set image=no-such --no-hooks --wait --timeout 5s");
    assert!(output.code != 0 && output.stderr.contains("UPGRADE FAILED"), "{output:?}");
    run_helm(&cluster, "rollback shop 1 --wait --timeout 180s");
    check_greeting(&cluster, "hello", 1);
    let history: Vec<Value> =
        serde_json::from_str(&run_helm(&cluster, "history shop -o json")).expect("a list");
    let revision_states: Vec<&Value> = history.iter().map(|entry| &entry["status"]).collect();
    assert_eq!(revision_states, ["superseded", "superseded", "failed", "deployed"]);
    assert!(run_helm(&cluster, "list").contains("shop-1.0.0"));

    run_helm(&cluster, "uninstall shop --wait --timeout 180s");
    let remaining_objects = cluster.run(1, "kubectl get deployments,services,configmaps,wares -o name");
    assert_eq!(remaining_objects, "configmap/kube-root-ca.crt\n");

    // Without hooks, the chart's manifests also work with `kubectl apply`.
    cluster.write_file("plain.yaml", &run_helm(&cluster, "template plain chart --no-hooks"));
    cluster.run(1, "kubectl apply -f plain.yaml");
    cluster.wait_for_deployment("plain", 1);
    assert!(cluster.run(1, "kubectl apply -f plain.yaml").contains("deployment.apps/plain unchanged"));
    // The cleanup script removes an API group.
    let _lock = cluster.lock_cluster("definitions");
    drop(cluster);
}
