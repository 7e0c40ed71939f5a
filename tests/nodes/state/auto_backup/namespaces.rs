//! A namespace with a Helm release returns to an earlier backup.

// Package registries offer helm for this architecture only.
#![cfg(target_arch = "x86_64")]

use serde_json::{Value, json};
use tests::TestCluster;
use tests::pods::apply_manifest;

use crate::lan_server::{LanServer, lan_address};
use crate::pods::volume_copies::pod_spec;

const RESTORE: &str = "kube-config auto-backup restore --namespace wiki --yes";
const UPGRADE: &str = "upgrade --install --create-namespace wiki tests/nodes/state/auto_backup/wiki";

#[track_caller]
fn run_helm(cluster: &TestCluster, arguments: &str) {
    let kubeconfig = cluster.host_directory().join("kubeconfig");
    let output = cluster
        .run_on_host(&format!("out/clients/helm --kubeconfig {} -n wiki {arguments}", kubeconfig.display()));
    assert_eq!(output.code, 0, "{output:?}");
}

/// Returns the line that this revision writes at its start.
fn install_revision(cluster: &TestCluster, revision: u32) -> String {
    run_helm(cluster, UPGRADE);
    let password =
        cluster.run(1, "kubectl -n wiki get secret database -o jsonpath={.data.password} | base64 -d");
    format!("v{revision} {password}\n")
}

#[track_caller]
fn wait_for_starts(cluster: &TestCluster, lines: &[&str]) {
    cluster.wait_for_stdout(1, "kubectl -n wiki exec deploy/wiki -- cat /data/starts", &lines.concat());
}

fn enable_backups(cluster: &TestCluster) -> impl Sized {
    let nas = format!("{}:8000", lan_address(cluster));
    let server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    cluster.run(1, &format!("kube-config auto-backup enable rest:http://{nas}/ --images off --at $(date -d -1hour +%R) >key.txt"));
    server
}

fn apply_objects(cluster: &TestCluster, objects: Value) {
    apply_manifest(cluster, &json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string());
}

#[test]
fn deleted_namespace_returns_with_its_release_and_its_password() {
    let cluster = &TestCluster::start("namespace-restore", "--nodes 1");
    let first = &install_revision(cluster, 1);
    wait_for_starts(cluster, &[first]);
    let service = cluster.kubectl_get("-n wiki service wiki")["spec"].take();
    let _server = enable_backups(cluster);
    let second = &install_revision(cluster, 2);
    wait_for_starts(cluster, &[first, second]);
    run_helm(cluster, "uninstall wiki");
    cluster.run(1, "kubectl delete namespace wiki && kubectl create configmap newer");

    cluster.run(1, "kube-config volume undelete --yes wiki/pages");
    let output = cluster.run(1, RESTORE);
    assert!(output.contains("secret/sh.helm.release.v1.wiki.v1"), "{output}");
    assert!(output.contains("instead of the undeleted files"), "{output}");
    wait_for_starts(cluster, &[first, first]);
    assert_eq!(cluster.kubectl_get("-n wiki service wiki")["spec"], service);
    cluster.run(1, "kubectl get clusterrole/wiki configmap/newer");

    // The undeleted files are newer than the backup, and come back with their password.
    let undo = output.split('`').find(|text| text.contains("volume undelete")).expect(&output);
    cluster.run(1, &format!("{undo} --yes"));
    let starts = "kubectl -n wiki exec deploy/wiki -- sh -c 'sed -n 2p /data/starts; echo v2 $password'";
    cluster.wait_for_stdout(1, starts, &second.repeat(2));
    // Helm refuses to change fields that have another manager.
    run_helm(cluster, UPGRADE);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn restore_of_a_running_namespace_survives_a_power_cut_and_can_be_undone() {
    let cluster = &TestCluster::start("namespace-undo", "--nodes 2");
    let first = &install_revision(cluster, 1);
    wait_for_starts(cluster, &[first]);
    let _server = enable_backups(cluster);
    let second = &install_revision(cluster, 2);
    wait_for_starts(cluster, &[first, second]);
    let error = cluster.expect_failure(1, "kube-config auto-backup restore key.txt --at $(date +%F)");
    assert!(error.contains("--namespace"), "{error}");
    assert!(cluster.run(1, &format!("{RESTORE} --dry-run")).contains("secret/sh.helm.release.v1.wiki.v2"));

    // This policy stops the restore between the volume and the Deployment.
    let (version, metadata) = ("admissionregistration.k8s.io/v1", json!({"name": "frozen"}));
    let rule = json!({"apiGroups": ["apps"], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"], "resources": ["deployments"]});
    apply_objects(
        cluster,
        json!([
        {"apiVersion": version, "kind": "ValidatingAdmissionPolicy", "metadata": metadata,
            "spec": {"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false"}]}},
        {"apiVersion": version, "kind": "ValidatingAdmissionPolicyBinding", "metadata": metadata,
            "spec": {"policyName": "frozen", "validationActions": ["Deny"]}}]),
    );
    let error = cluster.expect_failure(1, RESTORE);
    assert!(error.contains("cannot restore deployment/wiki"), "{error}");
    cluster.run_node_actions(1, "--kill --start");
    cluster.wait_for_success(1, "kubectl delete validatingadmissionpolicybinding frozen");
    assert_eq!(cluster.run(1, "kubectl -n wiki get deployments,pods -o name"), "deployment.apps/wiki\n");

    cluster.wait_for_success(1, "kube-config info | grep 'a restore of the namespace'");
    cluster.wait_for_success(2, "kube-config auto-backup ls");
    let output = cluster.run(2, RESTORE);
    assert!(!output.contains("Downloading"), "{output}");
    wait_for_starts(cluster, &[first, first]);
    cluster.expect_failure(1, "kubectl -n wiki get secret sh.helm.release.v1.wiki.v2");
    let undo = output
        .split('`')
        .find(|text| text.contains("restore --namespace wiki"))
        .expect("the command for undoing");
    cluster.run(1, &format!("{undo} --yes"));
    wait_for_starts(cluster, &[first, second, second]);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn objects_return_in_spite_of_conflicts_and_can_be_read_on_a_new_card() {
    let cluster = &TestCluster::start("namespace-objects", "--nodes 1");
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    apply_objects(
        cluster,
        json!([{"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "databases.wiki.example"}, "spec": {"group": "wiki.example", "scope": "Namespaced",
        "names": {"kind": "Database", "plural": "databases"}, "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}}]),
    );
    cluster.run(1, "kubectl wait --for condition=Established crd/databases.wiki.example");
    apply_objects(
        cluster,
        json!([{"apiVersion": "wiki.example/v1", "kind": "Database", "metadata": {"name": "main"}}]),
    );
    let read_owners = || {
        let uid = cluster.kubectl_get("database main")["metadata"]["uid"].take();
        json!([{"apiVersion": "wiki.example/v1", "kind": "Database", "name": "main", "uid": uid, "controller": true}])
    };
    let settings = |day| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}, "immutable": true, "data": {"day": day}});
    apply_objects(
        cluster,
        json!([settings("Monday"), {"apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "password", "ownerReferences": read_owners()}, "data": {"password": "c2VjcmV0"}}]),
    );
    let create_service = "kubectl create service nodeport web --tcp 80 --node-port 30080";
    cluster.run(1, create_service);
    let _server = enable_backups(cluster);
    cluster
        .run(1, "kubectl delete secret/password crd/databases.wiki.example configmap/settings service/web");
    cluster.run(1, &format!("{create_service} -n kube-public"));
    apply_objects(cluster, json!([settings("Tuesday")]));

    let output = cluster.run(1, "kube-config auto-backup restore --yes --namespace default --no-undo");
    assert!(output.contains("service/web cannot get its node port 30080"), "{output}");
    assert_eq!(cluster.kubectl_get("configmap settings")["data"]["day"], "Monday");
    assert_eq!(cluster.kubectl_get("secret password")["metadata"]["ownerReferences"], read_owners());
    let error = cluster.expect_failure(1, "kube-config auto-backup restore --yes --namespace kube-system");
    assert!(error.contains("auto-backup objects"), "{error}");
    cluster.run(1, "kubectl delete configmap settings && kube-config auto-backup objects configmap/settings | kubectl apply -f -");

    super::start_new_card(cluster, "attic", &cluster.run(1, "cat key.txt"));
    assert!(cluster.expect_failure(1, "kube-config auto-backup ls").contains("--key"));
    assert!(cluster.run(1, "kube-config auto-backup ls --key key.txt").contains("(cluster state)"));
    assert!(
        cluster.run(1, "kube-config auto-backup objects --key key.txt secret/password").contains("c2VjcmV0")
    );
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pod_finds_the_files_of_its_erased_hand_made_volume() {
    let cluster = &TestCluster::start("namespace-host-path", "--nodes 1");
    let (modes, size) = (json!(["ReadWriteOnce"]), json!({"storage": "1Gi"}));
    cluster.run(1, "mkdir /var/wiki && echo Monday >/var/wiki/page");
    apply_objects(
        cluster,
        json!([
        {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "wiki", "annotations": {"bramble.io/backup": "on"}},
            "spec": {"accessModes": modes, "capacity": size, "hostPath": {"path": "/var/wiki", "type": "DirectoryOrCreate"}}},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
            "spec": {"accessModes": modes, "storageClassName": "", "resources": {"requests": size}}},
        {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "wiki"},
            "spec": pod_spec(&json!(["sh", "-c", "cat /data/page; sleep 9999"]), 1)}]),
    );
    cluster.wait_for_stdout(1, "kubectl logs wiki", "Monday\n");
    let _server = enable_backups(cluster);
    cluster.run(1, "kubectl delete pod/wiki pvc/data && rm -r /var/wiki");
    cluster.run(1, "kube-config auto-backup restore --yes --namespace default");
    cluster.wait_for_stdout(1, "kubectl logs wiki", "Monday\n");
    let error = cluster.expect_failure(1, "kube-config auto-backup restore --yes --namespace default");
    assert!(error.contains("keeps its present files"), "{error}");
}
