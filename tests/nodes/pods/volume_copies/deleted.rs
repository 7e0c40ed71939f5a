//! The data of a deleted claim comes back without a backup.

// Package registries offer helm for this architecture only.
#![cfg(target_arch = "x86_64")]

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};
use tests::pods::apply_manifest;
use tests::{CommandOutput, TestCluster};

use super::{application_manifest, database_pod_spec, pod_spec, read_database_check};

#[track_caller]
fn run_helm(cluster: &TestCluster, arguments: &str) {
    let mut command = std::process::Command::new(tests::repository_root().join("out/clients/helm"));
    command
        .args(arguments.split(' '))
        .args(["--kubeconfig", "kubeconfig"])
        .current_dir(cluster.host_directory());
    let output = CommandOutput::from(command.output().expect("helm starts"));
    assert_eq!(output.code, 0, "helm {arguments}\n{}{}", output.stdout, output.stderr);
}

fn write_chart(cluster: &TestCluster) {
    let chart = cluster.host_directory().join("chart");
    std::fs::create_dir_all(chart.join("templates")).expect("a directory");
    let mut spec = database_pod_spec();
    spec["containers"][0]["envFrom"] = json!([{"secretRef": {"name": "db"}}]);
    let manifest = application_manifest(&json!({"bramble.io/copy-interval": "5s"}), &spec);
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"},
        "stringData": {"password": "{{ randAlpha 12 }}"}});
    let description = json!({"apiVersion": "v2", "name": "db", "version": "1.0.0"});
    for (name, content) in [
        ("Chart.yaml", &description),
        ("templates/secret.yaml", &secret),
        ("templates/claim.yaml", &manifest["items"][0]),
        ("templates/app.yaml", &manifest["items"][1]),
    ] {
        std::fs::write(chart.join(name), format!("{content:#}")).expect("a file");
    }
}

fn wait_for_status(cluster: &TestCluster, condition: &str, is_met: impl Fn(&Value) -> bool) {
    cluster.wait_until_ok(condition, |cluster| {
        let text = cluster.try_run(1, "curl -s localhost:8080/api/status").stdout;
        serde_json::from_str(&text).is_ok_and(|status| is_met(&status)).then_some(()).ok_or(text)
    });
}

const PRINT_PASSWORD: &str = "kubectl exec deploy/app -- sh -c 'echo $password'";
const LIST_KEPT_SECRETS: &str = "kubectl -n bramble-volume-secrets get secrets -o name";

fn reports_earlier_data(status: &Value) -> bool {
    let mut problems = status["problems"]["items"].as_array().into_iter().flatten();
    problems.any(|problem| problem["id"].as_str().is_some_and(|id| id.contains("EarlierDataExists")))
}

#[test]
fn database_has_its_rows_back_after_helm_uninstall() {
    let cluster = TestCluster::start("volume-undelete", "--nodes 3");
    write_chart(&cluster);
    cluster.run(1, "kubectl cordon node1 node3");
    run_helm(&cluster, "install db ./chart");
    assert_eq!(read_database_check(&cluster, "node2"), [0, 0]);
    let password = cluster.run(1, PRINT_PASSWORD);
    cluster.run(1, "kubectl uncordon node3 && kubectl cordon node2");
    cluster.wait_for_volumes(1, "the volume has a copy", |list| {
        list.volumes[0].copy.as_ref().is_some_and(|copy| copy.age_seconds.is_some())
    });
    let first_volume = cluster.list_volumes(1).unwrap().volumes.remove(0).volume;
    run_helm(&cluster, "uninstall db");
    cluster.wait_for_volumes(1, "the directory and the copy are kept", |list| {
        list.volumes.is_empty() && list.deleted.len() == 2
    });

    // The new claim starts empty on another node.
    run_helm(&cluster, "install db ./chart");
    assert_eq!(read_database_check(&cluster, "node3"), [0, 0]);
    cluster.wait_for_event("data", "EarlierDataExists");
    wait_for_status(&cluster, "the page shows the earlier data", |status| {
        reports_earlier_data(status) && status["deletedVolumes"]["items"][0]["name"] == "data"
    });
    cluster.run(1, "kubectl exec deploy/app -- touch /data/new && kubectl uncordon node2");
    let new_password = cluster.run(1, "kubectl get secret db -o jsonpath={.data.password}");
    assert_ne!(cluster.run(1, PRINT_PASSWORD), password);
    let error = cluster.expect_failure(3, "kube-config volume undelete default/data");
    assert!(error.contains("its pods restart without them") && error.contains("--yes"), "{error}");
    cluster.run(3, "kube-config volume undelete --yes default/data");
    cluster.wait_for_stdout(1, PRINT_PASSWORD, &password);
    let replaced = "kubectl -n bramble-volume-secrets get secrets -o jsonpath='{.items[*].data.replaced}'";
    assert!(cluster.run(1, &format!("{replaced} | tr -d ' ' | base64 -d")).contains(&new_password));
    let rows = read_database_check(&cluster, "node2");
    assert!(rows.iter().all(|count| *count > 0), "{rows:?}");
    cluster.run(2, "cd /var/lib/bramble/volumes && ls .replaced/*/new && ! ls pvc-*/new");
    wait_for_status(&cluster, "the problem has ended", |status| !reports_earlier_data(status));
    let kept = cluster.run(1, LIST_KEPT_SECRETS);
    let error = cluster.expect_failure(1, "kube-config volume erase default/data");
    assert!(error.contains("This data will be erased") && error.contains("--yes"), "{error}");
    assert!(!cluster.list_volumes(1).unwrap().deleted.is_empty());
    cluster.run(1, "kube-config volume erase --yes default/data");
    // The present data and the replaced data keep their Secrets.
    assert_eq!(
        [kept, cluster.run(1, LIST_KEPT_SECRETS)].map(|names| names.contains(&first_volume)),
        [true, false]
    );
    assert_eq!(cluster.run(1, LIST_KEPT_SECRETS).lines().count(), 2);
    assert!(cluster.list_volumes(1).unwrap().deleted.is_empty());

    // The data also comes back before its claim does. That replaces nothing, so it needs no `--yes`.
    run_helm(&cluster, "uninstall db");
    cluster.run(1, "kube-config volume undelete data");
    run_helm(&cluster, "install db ./chart");
    cluster.wait_for_stdout(1, PRINT_PASSWORD, &password);
    assert!(read_database_check(&cluster, "node2")[0] > rows[0]);

    let (volumes, name) =
        (cluster.api::<PersistentVolume>(), cluster.list_volumes(1).unwrap().volumes.remove(0).volume);
    cluster.run(1, "kubectl annotate storageclass local-path bramble.io/keep-deleted=false");
    volumes.wait_for(&name, "follows its class", |volume| {
        volume.metadata.annotations.iter().any(|map| map.contains_key("bramble.io/keep-deleted"))
    });
    run_helm(&cluster, "uninstall db");
    volumes.wait_for_deletion(&name);
    assert_eq!(cluster.run(2, &format!("find /var/lib/bramble/volumes -maxdepth 2 -name '{name}*'")), "");
}

#[test]
fn changed_secret_costs_no_requests_for_the_volumes_of_other_namespaces() {
    const VOLUMES: usize = 20;
    let cluster = TestCluster::start("volume-secrets", "--nodes 1");
    let claims = (0..VOLUMES).map(|number| {
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": format!("data{number}"), "namespace": "other", "annotations": {"volume.kubernetes.io/selected-node": "node1"}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}})
    });
    cluster.run(1, "kubectl create namespace other && kubectl create secret generic db");
    apply_manifest(
        &cluster,
        &json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(claims)}).to_string(),
    );
    cluster.wait_for_success(1, "kubectl -n other wait pvc --all --for=jsonpath={.status.phase}=Bound");
    let mut spec = pod_spec(&json!(["sleep", "9999"]), 0);
    spec["containers"][0]["envFrom"] = json!([{"secretRef": {"name": "db"}}]);
    apply_manifest(&cluster, &application_manifest(&json!({}), &spec).to_string());
    cluster.wait_for_success(1, "kubectl exec deploy/app -- true");
    let change_secret = |key: &str| {
        cluster.run(1, &format!("kubectl patch secret db -p '{}'", json!({"stringData": {key: "value"}})));
        let kept =
            "kubectl -n bramble-volume-secrets get secrets -o jsonpath='{.items[*].data.kept}' | base64 -d";
        cluster.wait_for_success(1, &format!("{kept} | grep {key}"));
        let count = r#"kubectl get --raw /metrics | awk '/^apiserver_request_total.*resource="persistentvolumeclaims".*verb="GET"/ {n += $2} END {print n}'"#;
        cluster.run(1, count).trim().parse::<usize>().expect("the leader has read claims")
    };
    let before = change_secret("first");
    // The next change is recorded only after the pass for this change has ended.
    change_secret("second");
    let reads = change_secret("third") - before;
    assert!(reads < VOLUMES, "{reads} reads");
}
