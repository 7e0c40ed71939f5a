//! Restores of one path, on a small disk, from a damaged repository, and next to the other claims of a pod.

use serde_json::json;
use tests::TestCluster;
use tests::pods::apply_manifest;

use super::{SITE_FILES, deploy_site, list_backups, wait_for_page};
use crate::lan_server::{LanServer, lan_address};
use crate::pods::volume_copies::pod_spec;

const RESTORE: &str = "kube-config volume restore --yes site";

fn enable_backups(cluster: &TestCluster) -> LanServer {
    let nas = format!("{}:8000", lan_address(cluster));
    let server =
        LanServer::start(cluster, &format!("restic-rest-server --no-auth --path nas --listen {nas}"), &nas);
    cluster.run(1, &format!("kube-config auto-backup enable rest:http://{nas}/ --at $(date -d -1hour +%R)"));
    server
}

fn run_in_site(cluster: &TestCluster, script: &str) -> String {
    cluster.run(1, &format!("cd {SITE_FILES} && {script}"))
}

/// Damages the largest pack. A second call repairs that pack.
fn flip_bit(cluster: &TestCluster) {
    let program =
        "f = open('$pack', 'r+b'); f.seek(550000); b = f.read(1)[0]; f.seek(550000); f.write(bytes([b ^ 1]))";
    let pack = format!("$(ls -S {}/nas/data/*/* | sed -n 1p)", cluster.host_directory().display());
    cluster.run("lan", &format!("pack={pack}; python3 -c \"{program}\""));
}

#[test]
fn a_flipped_bit_costs_one_file_of_a_restored_directory() {
    let cluster = &TestCluster::start("restore-damage", "--nodes 1");
    deploy_site(cluster);
    run_in_site(
        cluster,
        "mkdir -p 'a/[b]' && for i in $(seq 20); do head -c 100000 /dev/urandom >'a/[b]'/$i; done",
    );
    let _server = enable_backups(cluster);
    run_in_site(cluster, "sha256sum a/*/* >/var/sums && rm -r a && echo new >index.html");
    flip_bit(cluster);
    let error = cluster.expect_failure(1, &format!("{RESTORE} --path 'a/[b]'"));
    let failed = run_in_site(cluster, "sha256sum --quiet -c /var/sums || true");
    let lost = failed.strip_suffix(": FAILED open or read\n").expect("a missing file");
    assert!(error.trim_end().ends_with(&format!("damaged files: {lost:?}")), "{error}\n{failed}");
    assert_eq!(run_in_site(cluster, "cat index.html"), "new\n");
}

#[test]
#[ignore = "slow: hack/test --release"]
fn a_path_returns_and_the_rest_of_the_volume_stays() {
    let cluster = &TestCluster::start("restore-path", "--nodes 1");
    deploy_site(cluster);
    run_in_site(cluster, "mkdir a b && echo old | tee index.html a/1 a/2 b/1 && chown 7 a");
    run_in_site(cluster, "mkdir -p db pg/global && echo old | tee db/app db/app-wal pg/global/pg_control");
    let _server = enable_backups(cluster);
    run_in_site(
        cluster,
        "rm -r a b && mkdir /var/outside && ln -s /var/outside b && echo new | tee index.html added",
    );
    run_in_site(cluster, "echo new | tee db/app db/app-wal db/app-shm");
    let list_pods = || cluster.run(1, "kubectl get pods -o name");
    let pods = list_pods();
    for (path, text) in [
        ("b/1", "symbolic link"),
        ("../x", "within the volume"),
        ("added", "has no \"added\""),
        ("pg/global", "--path \"pg\""),
    ] {
        let error = cluster.expect_failure(1, &format!("{RESTORE} --path {path}"));
        assert!(error.contains(text), "{error}");
    }
    cluster.run(1, &format!("{RESTORE} --path /a/1"));
    assert_eq!(run_in_site(cluster, "stat -c %u a && cat a/* index.html"), "7\nold\nnew\n");
    assert_eq!(list_pods(), pods);

    cluster.run(1, &format!("{RESTORE} --path b && {RESTORE} --path index.html"));
    wait_for_page(cluster, "old\n");
    assert_ne!(list_pods(), pods);
    assert_eq!(
        run_in_site(cluster, "ls /var/outside && cat b/1 added ../.replaced/*/index.html"),
        "old\nnew\nnew\n"
    );

    cluster.run(1, &format!("{RESTORE} --path db/app-wal"));
    assert_eq!(run_in_site(cluster, "grep '' db/*"), "db/app:old\ndb/app-wal:old\n");
    assert_eq!(run_in_site(cluster, "cat ../.replaced/*/db/*"), "new\nnew\nnew\n");
    run_in_site(cluster, &format!("rm db/* && {RESTORE} --path db/app && ls db/app db/app-wal"));
}

#[test]
#[ignore = "slow: hack/test --release"]
fn a_volume_that_does_not_fit_twice_returns_in_spite_of_a_power_cut() {
    let cluster = &TestCluster::start("restore-in-place", "--nodes 1 --disk 300M");
    deploy_site(cluster);
    run_in_site(cluster, "echo old >index.html && for i in 1 2 3 4; do head -c 10M /dev/urandom >$i; done");
    let _server = enable_backups(cluster);
    let describe = || run_in_site(cluster, "sha256sum *");
    let saved = describe();
    let first_backup = list_backups(cluster, "default/site").remove(0);
    run_in_site(cluster, "echo reused >wedding && kube-config auto-backup run");
    // About 16 % of the disk are reserved for pods.
    cluster
        .run(1, "sync -f /var && fallocate -l $(($(stat -fc '(%a - %b * 22 / 100) * %S' /var))) /var/filler");

    // The change of the file 2 keeps its size and its time.
    run_in_site(
        cluster,
        "rm 1 && echo new | tee index.html added && touch -r 2 added && echo x 1<>2 && touch -r added 2",
    );
    // The server does not answer while it opens a FIFO.
    let for_each_pack = |script| {
        let directory = cluster.host_directory();
        cluster.run(
            "lan",
            &format!("for pack in $(find {}/nas/data -size +1M); do {script}; done", directory.display()),
        )
    };
    for_each_pack("mv $pack $pack.kept && mkfifo $pack");
    cluster.run(1, &format!("{RESTORE} >/dev/null 2>&1 &"));
    cluster.wait_for_success(1, "test -e /var/ssd/.replaced/*.restoring/files/default/site/wedding");
    cluster.run_node_actions(1, "--kill --start");
    for_each_pack("mv $pack ${pack%.kept}");
    cluster.wait_for_healthy_agent(1);
    cluster.run(1, "kubectl delete pods --all && kubectl delete events --all");
    let advice = "kubectl get events | grep -m1 -o 'kube-config volume restore default/site --at [0-9a-f]*'";
    cluster.wait_for_success(1, advice);
    let list = cluster.run(1, "kube-config volume ls");
    assert!(list.contains(cluster.run(1, advice).trim()) && !list.contains(".restoring"), "{list}");
    cluster.run(1, &format!("test ! -e {SITE_FILES} && {RESTORE} --at {first_backup}"));
    wait_for_page(cluster, "old\n");
    assert_eq!(describe(), saved);
    assert_eq!(cluster.run(1, "cat /var/ssd/.replaced/*/*"), "new\nnew\nreused\n");

    run_in_site(cluster, "for i in 1 2 3 4 index.html; do echo x 1<>$i; done");
    let (changed, error) = (describe(), cluster.expect_failure(1, &format!("{RESTORE} --at {first_backup}")));
    let overwrite = error.split('`').find(|part| part.ends_with("--overwrite")).expect(&error);
    let overwrite = &format!("{overwrite} --yes");
    flip_bit(cluster);
    cluster.expect_failure(1, overwrite);
    assert_eq!(describe(), changed);
    flip_bit(cluster);
    cluster.run(1, overwrite);
    wait_for_page(cluster, "old\n");
    assert_eq!(describe(), saved);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn the_claims_of_a_pod_end_up_on_one_node_in_each_order() {
    let cluster = &TestCluster::start("restore-together", "--nodes 3");
    cluster.wait_for_three_voters(1);
    cluster.run(1, "kubectl cordon node1 node2");
    for name in ["a", "b", "c"] {
        let mut spec = pod_spec(&json!(["sleep", "9999"]), 0);
        let copied = json!({"bramble.io/copy-interval": "5s", "bramble.io/copy-node": "node2"});
        let claims = [("db", copied), ("media", json!({"bramble.io/copy-interval": "off"}))].map(|(part, annotations)| {
            json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": format!("{name}-{part}"), "annotations": annotations},
                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
        });
        let parts = ["db", "media"];
        spec["volumes"] = json!(parts.map(
            |part| json!({"name": part, "persistentVolumeClaim": {"claimName": format!("{name}-{part}")}})
        ));
        spec["containers"][0]["volumeMounts"] =
            json!(parts.map(|part| json!({"name": part, "mountPath": format!("/{part}")})));
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [claims[0], claims[1],
            {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": {
                "selector": {"matchLabels": {"app": name}}, "template": {"metadata": {"labels": {"app": name}}, "spec": spec}}}]});
        apply_manifest(cluster, &objects.to_string());
        cluster.wait_for_ready_pods(&format!("app={name}"), 1);
    }
    cluster.run(1, "kubectl uncordon node1 node2");
    let _server = enable_backups(cluster);
    cluster.wait_for_stdout(2, "ls /var/lib/bramble/volumes/.copies/*/info | wc -l", "3\n");
    cluster.run_node_actions(3, "--kill");
    for (name, first, second, needs_move) in [
        ("a", "recover a-db", "restore a-media", false),
        ("b", "restore b-media", "recover b-db", false),
        ("c", "restore c-media --node node1", "recover c-db", true),
    ] {
        let output =
            cluster.run(1, &format!("kube-config volume {first} --yes && kube-config volume {second} --yes"));
        assert_eq!(output.contains("Moved"), needs_move, "{output}");
        cluster.wait_for_success(
            1,
            &format!("kubectl get pods -l app={name} -o wide | grep '1/1 *Running.*node[12]'"),
        );
    }
}
