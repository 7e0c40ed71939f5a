//! Runs the documented examples of Kubernetes client libraries, and helm.

use std::path::{Path, PathBuf};
use std::process::Command;

use tests::{CommandOutput, TestCluster, repository_root};

/// Python of the host. A pod can use it by mounting `/usr`.
const PYTHON_PATH: &str = "/usr/bin/python3";

/// The client libraries and programs that `hack/setup --test` has installed.
fn clients_directory() -> PathBuf {
    repository_root().join("out/clients")
}

/// Runs a program on the host, with the kubeconfig that `hack/up` has written.
fn run_client(cluster: &TestCluster, program: impl AsRef<Path>, args: &[&str]) -> CommandOutput {
    let output = Command::new(program.as_ref())
        .args(args)
        .current_dir(repository_root().join("tests/clients"))
        .env("KUBECONFIG", cluster.host_directory().join("kubeconfig"))
        .env("PYTHONPATH", clients_directory().join("python"))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("NODE_PATH", clients_directory().join("javascript/node_modules"))
        .output();
    output.unwrap_or_else(|e| panic!("{}: {e}", program.as_ref().display())).into()
}

fn assert_client_succeeds(cluster: &TestCluster, program: impl AsRef<Path>, args: &[&str]) {
    let output = run_client(cluster, program, args);
    assert_eq!(output.code, 0, "{args:?}\n{}{}", output.stdout, output.stderr);
}

#[test]
fn documented_client_library_examples_work() {
    let cluster = TestCluster::shared("libraries", "");
    // The Python client fails if another test removes an API group while it reads the groups.
    let _definitions_lock = cluster.lock_cluster("definitions");
    // The examples in Python cordon and uncordon a node.
    let _cordon_lock = cluster.lock_cluster("cordon");
    let (cluster, node) = (&cluster, &clients_directory().join("javascript/node/bin/node"));
    std::thread::scope(|scope| {
        scope.spawn(|| assert_client_succeeds(cluster, PYTHON_PATH, &["pods.py"]));
        scope.spawn(|| assert_client_succeeds(cluster, node, &["--test", "pods.js"]));
        scope.spawn(|| run_client_in_pod(cluster));
        // This script reads the API groups, so it ends before the examples start that remove their groups.
        assert_client_succeeds(cluster, PYTHON_PATH, &["objects.py"]);
        scope.spawn(|| assert_client_succeeds(cluster, node, &["--test", "objects.js"]));
    });
}

#[test]
#[ignore = "needs the program in tests/clients/rust, which `hack/test --full` builds"]
fn documented_examples_of_the_kube_crate_work() {
    let program = std::env::var_os("BRAMBLE_KUBE_EXAMPLES").expect("BRAMBLE_KUBE_EXAMPLES names the program");
    let cluster = TestCluster::shared("kube-crate", "");
    // The examples define a custom resource, and cordon and uncordon a node.
    let _definitions_lock = cluster.lock_cluster("definitions");
    let _cordon_lock = cluster.lock_cluster("cordon");
    assert_client_succeeds(&cluster, program, &[]);
}

const IN_CLUSTER_CLIENT: &str = r#"
apiVersion: v1
kind: ServiceAccount
metadata: {name: visitor}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: visitor}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}
subjects: [{kind: ServiceAccount, name: visitor}]
---
apiVersion: v1
kind: Pod
metadata: {name: visitor}
spec:
  serviceAccountName: visitor
  nodeSelector: {kubernetes.io/hostname: node1}
  restartPolicy: Never
  containers:
  - name: main
    image: busybox
    command: [/usr/bin/python3, /script/in_cluster.py]
    env: [{name: PYTHONPATH, value: /python}]
    volumeMounts:
    - {name: usr, mountPath: /usr, readOnly: true}
    - {name: python, mountPath: /python, readOnly: true}
    - {name: script, mountPath: /script}
  volumes:
  - {name: usr, hostPath: {path: /usr}}
  - {name: python, hostPath: {path: /root/libraries/python}}
  - {name: script, configMap: {name: script}}
"#;

/// Runs the Python client in a pod, where it takes its configuration from the service account. The pod mounts
/// a copy of the library from node 1.
fn run_client_in_pod(cluster: &TestCluster) {
    let library_on_node = cluster.working_dir_on_host(1).join("python");
    let status =
        Command::new("cp").arg("-r").arg(clients_directory().join("python")).arg(library_on_node).status();
    assert!(status.expect("cp is there").success());
    cluster.write_file("visitor.yaml", IN_CLUSTER_CLIENT);
    let script =
        std::fs::read_to_string(repository_root().join("tests/clients/in_cluster.py")).expect("the script");
    cluster.write_file("in_cluster.py", &script);
    cluster
        .run(1, "kubectl create configmap script --from-file in_cluster.py && kubectl apply -f visitor.yaml");
    cluster.run(1, "kubectl wait pod visitor --for jsonpath='{.status.phase}'=Succeeded --timeout 60s || { kubectl logs visitor; exit 1; }");
    assert_eq!(
        cluster.run(1, "kubectl logs visitor"),
        "system:serviceaccount:libraries:visitor ['visitor']\n"
    );
}

#[test]
// Package registries offer helm for this architecture only.
#[cfg(target_arch = "x86_64")]
fn helm_installs_upgrades_and_rolls_back_a_chart() {
    let cluster = TestCluster::shared(
        "helm",
        "kubectl delete namespace shops --wait=false; kubectl delete crd wares.shop.example.com",
    );
    let try_helm = |line: &str| -> CommandOutput {
        let line = format!("{line} --namespace shops");
        run_client(&cluster, clients_directory().join("helm"), &line.split(' ').collect::<Vec<_>>())
    };
    let run_helm = |line: &str| {
        let output = try_helm(line);
        assert_eq!(output.code, 0, "{line}\n{}{}", output.stdout, output.stderr);
        output.stdout
    };
    let assert_greeting = |greeting: &str| {
        // The chart's test sends a single request from any node, and helm does not wait for the nodes' proxies.
        for node in 1..=3 {
            cluster.wait_for_output(node, "curl -s --max-time 5 shop.shops.svc.cluster.local", greeting, 15);
        }
        assert!(run_helm("test shop --timeout 60s").contains("Succeeded"));
        let data = cluster.run(1, "kubectl get configmap shop -n shops -o jsonpath='{.data.index\\.html}'");
        assert_eq!(data, greeting);
    };
    let output = run_helm("install shop chart --create-namespace --wait --timeout 90s");
    assert!(output.contains("STATUS: deployed"), "{output}");
    assert_greeting("hello");
    run_helm("upgrade shop chart --set greeting=welcome --set replicas=2 --wait --timeout 90s");
    assert_greeting("welcome");
    assert_eq!(
        cluster.run(1, "kubectl get deployment shop -n shops -o jsonpath={.status.availableReplicas}"),
        "2"
    );
    assert_eq!(cluster.run(1, "kubectl get ware shop -n shops -o jsonpath={.spec.price}"), "5");
    // An upgrade that does not become ready is rolled back. The rollback has the same short timeout, so the
    // number of replicas stays, and no pod has to start.
    let output = try_helm(
        "upgrade shop chart --set image=no-such --set replicas=2 --rollback-on-failure --wait --timeout 6s",
    );
    assert!(
        output.code != 0 && output.stderr.contains("has been rolled back"),
        "{}{}",
        output.stdout,
        output.stderr
    );
    run_helm("rollback shop 1 --wait --timeout 90s");
    assert_greeting("hello");
    let history = run_helm("history shop -o json");
    let history: serde_json::Value = serde_json::from_str(&history).expect("JSON");
    let revision_states =
        history.as_array().expect("a list").iter().map(|entry| entry["status"].as_str().unwrap_or_default());
    assert_eq!(
        revision_states.collect::<Vec<_>>(),
        ["superseded", "superseded", "failed", "superseded", "deployed"]
    );
    assert!(run_helm("list").contains("shop-1.0.0"));
    run_helm("uninstall shop --wait --timeout 60s");
    let remaining_objects =
        cluster.run(1, "kubectl get deployments,services,configmaps,wares -n shops -o name");
    assert_eq!(remaining_objects, "configmap/kube-root-ca.crt\n");
    // Without hooks, the chart's manifests also work with `kubectl apply`.
    let manifest = run_helm("template plain chart --no-hooks");
    cluster.write_file("plain.yaml", &manifest);
    cluster.run(1, "kubectl apply -n shops -f plain.yaml");
    cluster.run(1, "kubectl rollout status deployment plain -n shops --timeout 60s");
    assert!(
        cluster.run(1, "kubectl apply -n shops -f plain.yaml").contains("deployment.apps/plain unchanged")
    );
    // The cleanup script removes an API group.
    let _lock = cluster.lock_cluster("definitions");
    drop(cluster);
}
