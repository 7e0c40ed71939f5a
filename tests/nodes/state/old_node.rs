//! The current agent boots from the disk of a node that an older agent has written. The script `record` in
//! `tests/compatibility/fixtures/node` creates such a fixture, and `workload.yaml` beside it has the pods.

use serde_json::Value;
use tests::TestCluster;

#[test]
#[cfg_attr(not(target_arch = "x86_64"), ignore = "the images of the fixture are for amd64")]
fn node_of_df7a8769_keeps_its_images_containers_and_volumes() {
    let cluster = &boot_fixture("df7a8769");
    check_container_restarts_with_its_volumes(cluster);
    check_failed_container_is_remembered(cluster);
    check_images(cluster);
    check_removal(cluster);
    let log = std::fs::read_to_string(cluster.host_directory().join("n1.log")).expect("the agent logs");
    assert!(!log.contains("damaged") && !log.contains("node-init: the agent exited"), "{log}");
}

/// The registry of the cluster lacks the fixture's images, so the node cannot pull them again. The agent must not
/// set the machine's clock to a time from the fixture.
fn boot_fixture(commit: &str) -> TestCluster {
    let cluster = TestCluster::not_started("old-node");
    let output = cluster.run_on_host(&format!(
        "mkdir -p {directory} &&
         tar -xzf tests/compatibility/fixtures/node/{commit}.tar.gz --xattrs --xattrs-include='*' \
           --numeric-owner -C {directory} &&
         setpriv --bounding-set -sys_time hack/up --no-enable --name {name} --bin {agent}",
        directory = cluster.host_directory().display(),
        name = cluster.cluster_name(),
        agent = tests::agent_path().display()
    ));
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    // The administrator's certificate in the fixture expires after a year.
    cluster.wait_for_output(1, "kube-config kubeconfig && kubectl get node node1", " Ready ", 60);
    cluster
}

fn check_container_restarts_with_its_volumes(cluster: &TestCluster) {
    let read = |files: &str| format!("kubectl exec running -- /busybox cat {files}");
    for file in ["/claim/starts", "/scratch/starts"] {
        assert_eq!(cluster.wait_for_output(1, &read(file), "start\nstart\n", 60), "start\nstart\n");
    }
    assert_eq!(cluster.run(1, &read("/settings/value /password/value")), "from a ConfigMap\nfrom a Secret\n");
    let restarts = "kubectl get pod running -o jsonpath='<{.status.containerStatuses[0].restartCount}>'";
    cluster.wait_for_output(1, restarts, "<1>", 30);
    assert_eq!(cluster.run(1, "kubectl logs --previous running"), "start\n");
}

fn check_failed_container_is_remembered(cluster: &TestCluster) {
    assert_eq!(cluster.wait_for_output(1, "kubectl logs failed", "pulled", 30), "pulled\n");
    assert_eq!(tests::pods::wait_for_container_exit(cluster, "failed"), "Error 7");
}

/// Compares the list with that of the older agent, and looks at each image from a new container.
fn check_images(cluster: &TestCluster) {
    let recorded = std::fs::read_to_string(cluster.host_directory().join("images.json")).expect("a fixture");
    let listed = cluster.run(1, "kube-config image ls --json");
    let parse = |text: &str| serde_json::from_str::<Value>(text).expect("JSON");
    assert_contains_fields(&parse(&listed), &parse(&recorded));
    let script = "echo $IMAGE; cd /files; /busybox find * -type f | /busybox sort; \
                  /busybox stat -c %u lower; /busybox cat lower";
    for (image, files) in
        [("loaded", "lower\nreplaced/new"), ("pulled", "deleted\nlower\npulled\nreplaced/old")]
    {
        let pod = serde_json::json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": image},
            "spec": {
                "restartPolicy": "Never",
                "containers": [{
                    "name": "main", "image": format!("fixture/{image}:1"), "imagePullPolicy": "Never",
                    "command": ["/busybox", "sh", "-c", script],
                    "volumeMounts": [{"name": "busybox", "mountPath": "/busybox"}],
                }],
                "volumes": [{"name": "busybox", "hostPath": {"path": "/bin/busybox"}}],
            },
        });
        tests::pods::apply_manifest(cluster, &pod.to_string());
        assert_eq!(tests::pods::wait_for_container_exit(cluster, image), "Completed 0");
        assert_eq!(
            cluster.run(1, &format!("kubectl logs {image}")),
            format!("{image}\n{files}\n1000\nlower\n")
        );
    }
}

/// Later agents may add fields. The age of an image is not compared.
fn assert_contains_fields(actual: &Value, recorded: &Value) {
    match (actual, recorded) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, value) in fields.iter().filter(|(name, _)| *name != "ageSeconds") {
                assert_contains_fields(&actual[name], value);
            }
        }
        (Value::Array(items), Value::Array(recorded_items)) if items.len() == recorded_items.len() => {
            for (item, recorded_item) in items.iter().zip(recorded_items) {
                assert_contains_fields(item, recorded_item);
            }
        }
        _ => assert_eq!(actual, recorded, "This breaks the compatibility promise"),
    }
}

/// The agent can only remove the files that it has recognized.
fn check_removal(cluster: &TestCluster) {
    cluster.run(1, "kubectl delete pods,persistentvolumeclaims --all --timeout=60s");
    for image in ["loaded", "pulled"] {
        let remove = format!("kube-config image rm fixture/{image}:1 && echo done");
        cluster.wait_for_output(1, &remove, "done", 30);
    }
    let list_files = "cd /var/lib/bramble && find containers pods layers images/blobs/sha256 volumes \
                      /var/log/pods /var/log/containers -mindepth 1 -maxdepth 1";
    cluster.wait_until("the files of pods, volumes and images are removed", |cluster| {
        cluster.run(1, list_files).is_empty().then_some(())
    });
}
