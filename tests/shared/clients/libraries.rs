//! Runs the documented examples of Kubernetes client libraries.

use std::path::{Path, PathBuf};
use std::process::Command;

use tests::pods::wait_for_container_exit;
use tests::{CommandOutput, TestCluster, repository_root};

/// Python of the host. A pod can use it by mounting `/usr`.
const PYTHON_PATH: &str = "/usr/bin/python3";

/// The client libraries and programs that `hack/setup --test` has installed.
pub(super) fn clients_directory() -> PathBuf {
    repository_root().join("out/clients")
}

/// Runs a program on the host, with the kubeconfig that `hack/up` has written.
pub(super) fn run_client(cluster: &TestCluster, program: impl AsRef<Path>, args: &[&str]) -> CommandOutput {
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
    let (cluster, node) = (&cluster, "node");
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
#[ignore = "slow: hack/test --release"]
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
    cluster.wait_until_caught_up();
    cluster
        .run(1, "kubectl create configmap script --from-file in_cluster.py && kubectl apply -f visitor.yaml");
    let exit = wait_for_container_exit(cluster, "visitor");
    let log = cluster.run(1, "kubectl logs visitor");
    assert_eq!(exit, "Completed 0", "{log}");
    assert_eq!(log, "system:serviceaccount:libraries:visitor ['visitor']\n");
}
