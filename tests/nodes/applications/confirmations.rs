//! Destructive commands of `kube-config` in a pseudo-terminal, and without a terminal.

use k8s_openapi::api::core::v1::Namespace;
use serde_json::json;
use tests::TestCluster;
use tests::pods::apply_manifest;

use crate::lan_server::{LanServer, lan_address};

const QUESTION: &str = "Type yes to continue";

/// Returns a script that runs `kube-config` in a terminal, and types one line there.
fn in_terminal(arguments: &str, answer: &str) -> String {
    tests::in_terminal(&format!("kube-config {arguments}"), answer)
}

/// Answers the question of a command with Enter, and returns what the terminal shows.
#[track_caller]
fn decline_in_terminal(cluster: &TestCluster, arguments: &str) -> String {
    let output = cluster.try_run(1, &in_terminal(arguments, ""));
    assert!(output.code == 1 && output.stdout.contains(QUESTION), "{arguments}: {output:?}");
    output.stdout
}

/// Also checks that the command refuses without a terminal, even if a pipe says yes, and names the same loss.
#[track_caller]
fn decline(cluster: &TestCluster, arguments: &str) -> String {
    let question = decline_in_terminal(cluster, arguments);
    let output = cluster.try_run(1, &format!("echo yes | kube-config {arguments}"));
    let loss = output.stderr.split_once("add --yes:\n").map_or("", |(_, loss)| loss);
    assert!(output.code == 1 && !loss.is_empty(), "{arguments}: {output:?}");
    assert!(loss.lines().all(|line| question.contains(line)), "{loss}\n{question}");
    question
}

fn list_named_objects(question: &str) -> Vec<&str> {
    question.lines().filter_map(|line| line.strip_prefix("  ")).collect()
}

fn check_addons(cluster: &TestCluster) {
    cluster.run(1, "kubectl cordon node1 && kube-config enable-addon traefik monitoring");
    for (words, names) in [
        ("disable-addon ''", "monitoring\ntraefik"),
        ("volume move monitoring/g", "monitoring/grafana"),
        ("volume restore data --node=n", "--node=node1"),
    ] {
        cluster.wait_for_stdout(1, &format!("kube-config complete -- {words}"), names);
    }
    assert_eq!(cluster.run(1, "setpriv --reuid 1000 kube-config complete -- revoke-node '' 2>&1"), "");
    cluster.run(1, "kubectl -n monitoring create secret generic mine");
    let middleware = json!({"apiVersion": "traefik.io/v1alpha1", "kind": "Middleware",
        "metadata": {"name": "login"}, "spec": {"compress": {}}});
    apply_manifest(cluster, &middleware.to_string());
    assert_eq!(list_named_objects(&decline(cluster, "disable-addon traefik")), ["Middleware default/login"]);
    assert_eq!(
        list_named_objects(&decline_in_terminal(cluster, "disable-addon monitoring --json >/dev/null 2>&1")),
        [
            "PersistentVolumeClaim monitoring/grafana",
            "PersistentVolumeClaim monitoring/victoria-metrics",
            "Secret monitoring/mine"
        ]
    );
    assert_eq!(cluster.api::<Namespace>().get("monitoring").metadata.deletion_timestamp, None);

    // The definitions stay for an installed Traefik.
    let class = json!({"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass",
        "metadata": {"name": "public"}, "spec": {"controller": "traefik.io/ingress-controller"}});
    apply_manifest(cluster, &class.to_string());
    assert!(!decline(cluster, "disable-addon traefik").contains("Middleware"));
    assert!(!cluster.run(1, &in_terminal("disable-addon traefik --yes", "no")).contains(QUESTION));
    cluster.run(1, "kubectl get middlewares.traefik.io login");

    cluster.run(1, &in_terminal("disable-addon monitoring", "yes"));
    cluster.api::<Namespace>().wait_for_deletion("monitoring");
    let output = cluster.try_run(1, &in_terminal("disable-addon monitorin", ""));
    assert!(output.code == 1 && !output.stdout.contains(QUESTION), "{output:?}");
}

fn check_backup_files(cluster: &TestCluster) {
    for verb in ["enable", "run", "list", "off"] {
        let hint = format!("kube-config auto-backup {verb}");
        assert!(decline(cluster, &format!("backup {verb}")).contains(&hint));
        cluster.run(1, &format!("test ! -e {verb} && kube-config backup {verb} --yes && test -s {verb}"));
    }
    assert!(cluster.expect_failure(1, "kube-config backup enable /mnt").contains("auto-backup enable"));
    assert!(!cluster.run(1, &in_terminal("backup cluster.backup", "")).contains(QUESTION));
    cluster.run(1, "sha256sum cluster.backup >sums");
    decline(cluster, "backup cluster.backup");
    decline(cluster, "support-bundle cluster.backup");
    decline(cluster, "volume export data cluster.backup");
    cluster.run(1, "sha256sum --check sums");
}

fn check_nightly_backups(cluster: &TestCluster) {
    let nas = format!("{}:8000", lan_address(cluster));
    let _server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    cluster.run(1, &format!("kube-config auto-backup enable rest:http://{nas}/ >key.txt"));
    assert!(decline(cluster, "auto-backup off").contains(&nas));
    decline(cluster, "auto-backup enable --keep-monthly 1");
    let output = cluster.run(1, &in_terminal("auto-backup enable --keep-daily 8", ""));
    assert!(output.contains("8 daily, 4 weekly and 6 monthly"), "{output}");
}

#[test]
fn destructive_commands_need_an_answer_or_the_yes_flag() {
    let cluster = &TestCluster::start("confirm", "--nodes 1");
    check_addons(cluster);
    cluster.run(1, "kube-config kubeconfig --print --name anna >anna.kubeconfig");
    check_backup_files(cluster);
    cluster.run(1, "kube-config kubeconfig --revoke anna --yes");
    check_nightly_backups(cluster);
    for arguments in [
        "revoke-node node2 --force",
        "rotate-ca",
        "rotate-ca --finish",
        "image rm busybox",
        "image prune",
        "enable-master --from-copy",
        "first-boot --again",
        "change-ranges",
        "volume recover data",
        "disable-node",
        "disable-node --force",
    ] {
        assert!(decline(cluster, arguments).contains("nothing was changed"), "{arguments}");
    }
    assert!(cluster.run(1, "kube-config disable-node --yes").contains("volumes stay on this node's disk"));
    decline_in_terminal(cluster, "auto-backup restore key.txt");
    assert!(decline_in_terminal(cluster, "restore --replace node7 cluster.backup").contains("node7"));
    decline(cluster, "restore --force cluster.backup");
    cluster.wait_for_agent_without_role(1);
    // No cluster runs, so the restore loses nothing.
    cluster.run(1, "kube-config restore - <cluster.backup");
    cluster.wait_for_ready_node(1);
    // The backup is from before the revocation.
    assert!(!cluster.run(1, "kubectl get clusterrolebindings -o name").contains("kubeconfig:anna:"));
}
