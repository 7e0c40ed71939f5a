//! Copies, moves and recoveries of local volumes. Node 1 keeps running, and the volumes are on the other two.

mod architectures;
mod default_copies;
mod deleted;
mod two_nodes;

use std::process::Stdio;
use std::time::Instant;

use api_client::node::is_node_ready;
use api_client::pod::{assigned_node, is_pod_active, is_pod_ready};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use kube_core::ResourceExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tests::pods::apply_manifest;
use tests::{CommandOutput, TestCluster};

use crate::slow_link::{RATE_AND_TIME, SlowLink};

fn start_application(name: &str, annotations: &Value, pod_spec: &Value) -> TestCluster {
    let cluster = TestCluster::start(name, "--nodes 3");
    cluster.wait_for_three_voters(1);
    deploy_application(&cluster, annotations, pod_spec);
    cluster
}

fn application_manifest(annotations: &Value, pod_spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": [
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data", "annotations": annotations},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}},
        {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"}, "spec": {
            "selector": {"matchLabels": {"app": "app"}},
            "template": {"metadata": {"labels": {"app": "app"}}, "spec": pod_spec}}}]})
}

/// Starts the Deployment `app` with the claim `data` on node2. Only node2 and node3 accept pods afterwards.
pub fn deploy_application(cluster: &TestCluster, annotations: &Value, pod_spec: &Value) {
    cluster.run(1, "kubectl cordon node1 node3");
    apply_manifest(cluster, &application_manifest(annotations, pod_spec).to_string());
    wait_for_pod_on(cluster, "node2");
    cluster.run(1, "kubectl uncordon node3");
}

pub fn pod_spec(command: &Value, grace_seconds: u32) -> Value {
    let container = json!({"name": "main", "image": "busybox", "command": command,
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    json!({"terminationGracePeriodSeconds": grace_seconds, "containers": [container],
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]})
}

/// Returns the name of the pod.
fn wait_for_pod_on(cluster: &TestCluster, node: &str) -> String {
    let pods = cluster.api::<Pod>().with_labels("app=app");
    let mut pods = pods.wait_for_list(&format!("the only pod runs on {node}"), |pods| {
        matches!(pods, [pod] if is_pod_ready(pod) && is_pod_active(pod) && assigned_node(pod) == Some(node))
    });
    pods.remove(0).metadata.name.expect("a name")
}

/// Waits for a copy that has begun after this call, which is the second one that ends after it.
fn wait_for_new_copy(cluster: &TestCluster, node: &str) {
    for _ in 0..2 {
        let started_at = Instant::now();
        cluster.wait_until_ok(&format!("{node} has a new copy"), |cluster| {
            // The clock is read first, so a slow response cannot make an old copy look new.
            let waited_seconds = started_at.elapsed().as_secs();
            let list = cluster.list_volumes(1)?;
            let copy = list.volumes.first().and_then(|volume| volume.copy.as_ref());
            let age = copy.filter(|copy| copy.node == node).and_then(|copy| copy.age_seconds);
            age.filter(|age| *age < waited_seconds).ok_or_else(|| format!("{list:#?}"))
        });
    }
}

/// Switches a node on, and waits until it can take pods and volumes.
fn start_node(cluster: &TestCluster, node: usize) {
    cluster.run_node_actions(node, "--start");
    cluster.wait_for_healthy_agent(node);
    cluster.api::<Node>().wait_for(&format!("node{node}"), "is ready and has no taint", |node| {
        is_node_ready(node) && node.spec.iter().all(|spec| spec.taints.iter().all(Vec::is_empty))
    });
}

/// Cuts the power of a node, and waits until the cluster has noticed that.
fn kill_node(cluster: &TestCluster, node: usize) {
    cluster.run_node_actions(node, "--kill");
    cluster.wait_for_not_ready_node(1, node);
}

/// Returns how many transactions PostgreSQL and SQLite had when the pod started.
pub fn read_database_check(cluster: &TestCluster, node: &str) -> [u64; 2] {
    let pod = wait_for_pod_on(cluster, node);
    let log = cluster.wait_for_log_line(&pod, "both databases have new transactions");
    let counts = log.split_once("checked: t ok 0, transactions: ").and_then(|(_, rest)| rest.lines().next());
    let counts = counts.and_then(|counts| counts.split_once(", changed accounts: "));
    let (transactions, accounts) = counts.unwrap_or_else(|| panic!("a database is not consistent: {log}"));
    [transactions, accounts].map(|count| count.parse().expect("a number"))
}

pub fn database_pod_spec() -> Value {
    script_pod_spec("databases.py")
}

/// Runs a script of tests/plugins with the programs of this machine.
fn script_pod_spec(name: &str) -> Value {
    let script =
        tests::repository_root().join("tests/plugins").join(name).canonicalize().expect("the script exists");
    let mut spec = pod_spec(&json!(["/usr/bin/python3", "/databases.py"]), 1);
    spec["securityContext"] = json!({"runAsUser": 65534, "runAsGroup": 65534});
    for (name, host_path, path) in [
        ("usr", "/usr", "/usr"),
        ("users", "/etc/passwd", "/etc/passwd"),
        ("script", script.to_str().expect("UTF-8"), "/databases.py"),
    ] {
        spec["volumes"]
            .as_array_mut()
            .expect("a list")
            .push(json!({"name": name, "hostPath": {"path": host_path}}));
        let mount = json!({"name": name, "mountPath": path, "readOnly": true});
        spec["containers"][0]["volumeMounts"].as_array_mut().expect("a list").push(mount);
    }
    spec
}

fn start_databases(name: &str) -> TestCluster {
    start_application(name, &json!({"bramble.io/copy-interval": "5s"}), &database_pod_spec())
}

#[test]
fn databases_continue_from_copies_after_power_cuts() {
    let cluster = start_application("volume-copies", &json!({}), &database_pod_spec());
    assert_eq!(read_database_check(&cluster, "node2"), [0, 0]);
    cluster.wait_for_volumes(1, "the claim has a copy without any setting", |list| {
        list.volumes[0].copy.as_ref().is_some_and(|copy| copy.age_seconds.is_some())
    });
    cluster.run(1, r#"kubectl patch clustersettings cluster --type merge -p '{"spec":{"volumes":{"copyInterval":"5s"}}}'"#);
    wait_for_new_copy(&cluster, "node3");
    assert!(
        cluster
            .expect_failure(1, "kube-config volume recover --yes data")
            .contains("node2 still has the volume")
    );

    kill_node(&cluster, 2);
    assert!(cluster.expect_failure(1, "kube-config volume move data node3").contains("volume recover"));
    assert!(cluster.expect_failure(1, "kube-config volume recover data").contains("The copy on node3 is "));
    let output = cluster.run(1, "kube-config volume recover --yes default/data");
    assert!(
        output.contains("is on node3, and is ") && output.contains("Recovered default/data on node3"),
        "{output}"
    );
    let first_counts = read_database_check(&cluster, "node3");
    assert!(first_counts.iter().all(|count| *count > 0), "{first_counts:?}");

    // The node that returns keeps its directory, and gets the copies.
    cluster.run(1, "kubectl annotate pvc data bramble.io/copy-interval=5s");
    start_node(&cluster, 2);
    wait_for_new_copy(&cluster, "node2");
    cluster.wait_for_volumes(1, "node2 has older data", |list| !list.other_data.is_empty());
    let list: Value = serde_json::from_str(&cluster.run(1, "kube-config volume ls --json")).unwrap();
    assert_eq!(list["volumes"][0]["copy"]["node"], "node2");
    assert_eq!(list["otherData"][0]["node"], "node2");
    cluster.run(2, &format!("test -s {}/sqlite.db", list["otherData"][0]["path"].as_str().unwrap()));
    assert_eq!(list["otherData"][0]["warning"], "may have changes that the volume lacks");

    cluster.run(1, "kubectl annotate pvc data bramble.io/recover-after=5s");
    cluster.run_node_actions(3, "--kill");
    let second_counts = read_database_check(&cluster, "node2");
    assert!(second_counts[0] > first_counts[0] && second_counts[1] > first_counts[1], "{second_counts:?}");
    cluster.wait_for_event_message("data", "VolumeRecovered", |message| {
        message.starts_with("Recovered the volume from its copy on node2")
    });
    let table = cluster.run(1, "kube-config volume ls");
    assert!(table.contains("until you delete it") && table.contains("/.replaced/pvc-"), "{table}");

    // The only copy has become the volume, but node3 returns with its directory.
    cluster.run(
        1,
        "kubectl annotate --overwrite pvc data bramble.io/recover-after- bramble.io/copy-interval=off",
    );
    start_node(&cluster, 3);
    kill_node(&cluster, 2);
    assert!(
        cluster.run(1, "kube-config volume recover --yes data").contains("Returning default/data to node3")
    );
    assert!(read_database_check(&cluster, "node3")[0] >= second_counts[0]);
}

/// Counts in the volume. After SIGTERM it continues while the volume has the file `hold`.
const COUNTER: &str = "i=$(tail -n1 /data/count); trap 'echo ended >>/data/ends; is_ending=1' TERM; touch /started; \
    while [ -z \"$is_ending\" ] || [ -e /data/hold ]; do i=$((i+1)); echo $i >>/data/count; sleep 0.1; done";

/// Changes one byte in the copy of each file that is not written to, as a failing card would.
fn damage_copy(cluster: &TestCluster, node: usize) {
    cluster.run(
        node,
        "grep -rl '^ended' /var/lib/bramble/volumes/.copies/*/objects | xargs -n1 sh -c 'printf E 1<>$0'",
    );
}

/// Calls `interrupt` while a move to node3 waits for the end of the pod. Returns the result of the command.
fn interrupt_move(cluster: &TestCluster, interrupt: impl FnOnce()) -> CommandOutput {
    let pod = wait_for_pod_on(cluster, "node2");
    cluster.run(1, &format!("kubectl exec {pod} -- touch /data/hold"));
    let line = format!("hack/node --name {} 1 kube-config volume move data node3", cluster.cluster_name());
    let command = cluster.host_command(&line).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let command = command.expect("bash starts");
    cluster.api::<Pod>().wait_for(&pod, "is being stopped", |pod| pod.metadata.deletion_timestamp.is_some());
    interrupt();
    cluster.run(2, "rm /var/lib/bramble/volumes/pvc-*/hold");
    command.wait_with_output().expect("the command ends").into()
}

#[test]
fn moves_lose_nothing_and_survive_power_cuts() {
    let mut spec = pod_spec(&json!(["sh", "-c", COUNTER]), 600);
    // The shell ignores SIGTERM until it has set its trap.
    spec["containers"][0]["startupProbe"] = json!({"exec": {"command": ["test", "-e", "/started"]},
        "periodSeconds": 1, "timeoutSeconds": 60, "failureThreshold": 180});
    let cluster = start_application("volume-moves", &json!({}), &spec);
    let assert_complete = |node: &str, ends: usize| {
        let pod = wait_for_pod_on(&cluster, node);
        let text = cluster.run(1, &format!("kubectl exec {pod} -- cat /data/count /data/ends"));
        let (numbers, words): (Vec<&str>, Vec<&str>) = text.lines().partition(|line| *line != "ended");
        assert!(numbers.iter().zip(1..).all(|(line, number)| line.parse() == Ok(number)), "{text}");
        assert_eq!(words.len(), ends);
    };
    assert!(cluster.expect_failure(1, "kube-config volume move data node9").contains("node9 does not exist"));
    assert!(
        cluster
            .expect_failure(1, "kube-config volume move other node3")
            .contains("default/other does not exist")
    );
    let metric = r#"kubelet_volume_stats_used_bytes{namespace="default",persistentvolumeclaim="data"} "#;
    cluster.wait_until_ok("the kubelet has measured the volume", |cluster| {
        let metrics = cluster.get_from_api(1, "/api/v1/nodes/node2/proxy/metrics")?;
        metrics.lines().any(|line| line.starts_with(metric)).then_some(()).ok_or(metrics)
    });

    assert!(cluster.expect_failure(1, "kube-config volume move data node1").contains("unschedulable"));

    let output = interrupt_move(&cluster, || {
        cluster.run(1, "kube-config volume cancel data");
        let pods = cluster.api::<Pod>().with_labels("app=app");
        let new_pod = pods.wait_for_any("a new pod exists", is_pod_active).metadata.name.expect("a name");
        cluster
            .wait_for_event_message(&new_pod, "FailedMount", |message| message.contains("has not ended yet"));
    });
    assert!(
        output.code == 1 && output.stderr.contains("stays on node2: the transfer was cancelled"),
        "{output:?}"
    );
    assert_complete("node2", 1);

    let output = interrupt_move(&cluster, || {
        cluster.run_node_actions(3, "--kill");
    });
    assert!(output.code == 1 && output.stderr.contains("default/data stays on node2"), "{output:?}");
    assert_complete("node2", 2);
    cluster.wait_for_not_ready_node(1, 3);
    start_node(&cluster, 3);

    cluster.run(1, "kubectl annotate pvc data bramble.io/copy-interval=5");
    cluster
        .wait_for_event_message("data", "VolumeCopyFailed", |message| message.contains("must be a duration"));
    cluster.run(1, "kubectl annotate --overwrite pvc data bramble.io/copy-interval=5s");
    wait_for_new_copy(&cluster, "node3");
    damage_copy(&cluster, 3);
    assert!(cluster.run(1, "kube-config volume verify").contains("had a damaged file, and is repaired"));
    cluster.wait_for_volumes(1, "the copy is verified", |list| {
        list.volumes[0]
            .copy
            .as_ref()
            .is_some_and(|copy| copy.verified_seconds.is_some() && copy.damaged_files == 0)
    });
    damage_copy(&cluster, 3);
    // Node 1 shows the progress, although the data goes from node 2 to node 3.
    let (link, copied_bytes) = (SlowLink::start(&cluster, 2), "Copying: [0-9.]+ [KM]iB of 40 MiB");
    let write_video = "cd /var/lib/bramble/volumes/pvc-* && head -c 40M /dev/urandom >video";
    cluster.run(2, write_video);
    let output = link.run_with_progress(1, "kube-config volume move data node3", copied_bytes);
    assert!(output.contains("Moved default/data to node3"), "{output}");
    assert_complete("node3", 3);
    cluster.run(2, "! ls -d /var/lib/bramble/volumes/pvc-*");
    wait_for_new_copy(&cluster, "node2");

    // No other node accepts the volume, so its node stays.
    cluster.run(1, "kubectl cordon node2");
    cluster.api::<Node>().wait_for("node2", "has a taint", |node| {
        node.spec.iter().any(|spec| spec.taints.iter().any(|taints| !taints.is_empty()))
    });
    let error = cluster.expect_failure(3, "kube-config disable-node --yes");
    assert!(
        error.contains("stays in its cluster") && error.contains("no other node accepts pods"),
        "{error}"
    );
    assert_complete("node3", 3);

    cluster.run(1, "kubectl uncordon node1 node2");
    cluster.api::<Node>().wait_for("node2", "has no taint", |node| {
        node.spec.iter().all(|spec| spec.taints.iter().all(Vec::is_empty))
    });
    let (link, link_of_first_copy) = (SlowLink::start(&cluster, 3), SlowLink::start(&cluster, 2));
    cluster.run(3, write_video);
    let output = link.run_with_progress(3, "kube-config disable-node --yes", copied_bytes);
    assert!(output.contains("Moved default/data to node2"), "{output}");
    let first_copy = format!("default/data gets its first copy on node1. {copied_bytes}, {RATE_AND_TIME}");
    cluster.wait_for_success(1, &format!("kube-config volume ls | grep -E '{first_copy}'"));
    link_of_first_copy.run_with_progress(1, "kube-config volume verify data", copied_bytes);
    assert_complete("node2", 4);
    wait_for_new_copy(&cluster, "node1");
    check_new_cards_take_the_copy(&cluster);

    cluster.run(
        1,
        "kubectl delete deployment app && kubectl delete pods --all --now && kubectl delete pvc data",
    );
    cluster.wait_for_volumes(1, "the volume and its copy are deleted", |list| {
        list.volumes.is_empty() && list.other_data.is_empty() && list.silent_nodes.is_empty()
    });
    check_leaving_node_spreads_its_volumes(&cluster);
}

/// Node3 had the copy when it left. The interval is longer than any wait, so only a new card causes a copy.
fn check_new_cards_take_the_copy(cluster: &TestCluster) {
    cluster.run(1, "kubectl annotate --overwrite pvc data bramble.io/copy-interval=1h");
    let join = || {
        cluster.run(3, &format!("kube-config enable-worker {}", cluster.node_address(1)));
        cluster.wait_for_volumes(1, "node3 has the copy", |list| {
            list.volumes[0]
                .copy
                .as_ref()
                .is_some_and(|copy| copy.node == "node3" && copy.age_seconds.is_some())
        });
        cluster.wait_for_agent(3, "votes", |info| info.voters.contains(&info.node));
    };
    cluster.run_node_actions(3, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(3);
    join();
    cluster.run_node_actions(3, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(3);
    cluster.wait_for_not_ready_node(1, 3);
    join();
}

fn check_leaving_node_spreads_its_volumes(cluster: &TestCluster) {
    cluster.run(1, "kubectl cordon node1 node2");
    let manifest = application_manifest(&json!({}), &pod_spec(&json!(["sleep", "100000"]), 0));
    for number in 0..4 {
        let name = format!("app{number}");
        cluster.run(
            1,
            &format!("kubectl create namespace {name} && kubectl -n {name} apply -f - <<'E'\n{manifest}\nE"),
        );
    }
    cluster
        .api::<Pod>()
        .in_all_namespaces()
        .with_labels("app=app")
        .wait_for_list("four are ready", |pods| pods.iter().filter(|pod| is_pod_ready(pod)).count() == 4);
    cluster.run(1, "kubectl uncordon node1 node2");
    cluster.api::<Node>().wait_for_list("none has a taint", |nodes| {
        nodes.iter().flat_map(|node| &node.spec).all(|spec| spec.taints.iter().all(Vec::is_empty))
    });
    let output = cluster.run(3, "kube-config disable-node --yes");
    assert_eq!(
        ["/data to node1", "/data to node2"].map(|end| output
            .lines()
            .filter(|line| line.starts_with("Moved") && line.ends_with(end))
            .count()),
        [2, 2],
        "{output}"
    );
}

#[test]
#[ignore = "slow: hack/test --release"]
fn pod_waits_for_the_choice_of_the_user_after_an_older_backup_is_restored() {
    let spec = pod_spec(&json!(["sh", "-c", "echo start >>/data/starts; exec sleep 100000"]), 0);
    let cluster = start_application("volume-restore", &json!({"bramble.io/copy-interval": "5s"}), &spec);
    let wait_for_starts = |node, count| {
        let pod = wait_for_pod_on(&cluster, node);
        cluster.wait_for_stdout(
            1,
            &format!("kubectl exec {pod} -- cat /data/starts"),
            &"start\n".repeat(count),
        );
    };
    wait_for_starts("node2", 1);
    wait_for_new_copy(&cluster, "node3");
    cluster.run(1, "kube-config backup old.backup");
    kill_node(&cluster, 2);
    cluster.run(1, "kube-config volume recover --yes data");
    wait_for_starts("node3", 2);

    // Node 2 has never heard of the recovery.
    cluster.run(
        1,
        "kube-config disable-node --yes --force --skip-drain && kube-config restore --force --yes old.backup",
    );
    start_node(&cluster, 2);
    [2, 3].into_iter().for_each(|node| cluster.wait_for_replica(node, 1));
    cluster.wait_for_volumes(1, "the newer data is reported", |list| {
        list.volumes[0]
            .problem
            .as_ref()
            .is_some_and(|problem| problem.starts_with("node3 has data that may be newer"))
    });
    let error = cluster.expect_failure(1, "kube-config volume recover --yes data");
    assert!(
        error.contains("--from node2    # directory") && error.contains("--from node3    # directory"),
        "{error}"
    );
    cluster.run(1, "kubectl delete pods --all --now");
    let pod = cluster.api::<Pod>().with_labels("app=app").wait_for_any("a new pod exists", is_pod_active);
    let pod = pod.metadata.name.expect("a name");
    cluster.wait_for_event_message(&pod, "FailedMount", |message| message.contains("restored from a backup"));
    cluster.run(1, "kube-config volume recover --yes data --from node3");
    wait_for_starts("node3", 3);
    wait_for_new_copy(&cluster, "node2");
}

/// `PROPTEST_RNG_SEED` decides the faults.
#[test]
#[ignore = "slow: hack/test --release"]
fn databases_survive_50_rounds_of_random_faults() {
    let cluster = start_databases("volume-faults");
    let seed = std::env::var("PROPTEST_RNG_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    let (mut rng, mut own, mut other) = (StdRng::seed_from_u64(seed), 2, 3);
    let mut counts = read_database_check(&cluster, "node2");
    for round in 0..50 {
        wait_for_new_copy(&cluster, &format!("node{other}"));
        let (fault, move_command) =
            (rng.random_range(0..5), format!("kube-config volume move data node{other}"));
        println!("round {round}: fault {fault}, with the volume on node{own}");
        match fault {
            0 | 1 => {
                if fault == 0 {
                    // This damages one object, which the move has to find.
                    let objects = "find /var/lib/bramble/volumes/.copies/*/objects -type f -size +7k";
                    cluster.run(
                        other,
                        &format!("printf damage 1<>$({objects} | sort | head -n {} | tail -n 1)", round + 1),
                    );
                }
                cluster.run(1, &move_command);
                (own, other) = (other, own);
            }
            2 => {
                kill_node(&cluster, own);
                cluster.run(1, "kube-config volume recover --yes data");
                start_node(&cluster, own);
                (own, other) = (other, own);
            }
            _ => {
                // One node loses its power at a random step of a move.
                let step = ["Checking", "Copying", "Stopping", "Waiting", "The.pods"][rng.random_range(0..5)];
                let (victim, node) = (
                    if fault == 3 { own } else { other },
                    format!("hack/node --name {}", cluster.cluster_name()),
                );
                let output = cluster.run_on_host(&format!(
                    "{node} 1 {move_command} | {{ grep -m1 -E '^({step}|Moved)'; {node} {victim} --kill; cat; }}"
                ));
                // The command can miss a short step. A move that is refused prints neither a step nor its end.
                assert!(!output.stdout.is_empty(), "the move has not begun: {output:?}");
                start_node(&cluster, victim);
                let volumes =
                    cluster.api::<PersistentVolume>().wait_for_list("the transfer has ended", |volumes| {
                        volumes.iter().all(|volume| !volume.annotations().contains_key("bramble.io/transfer"))
                    });
                if serde_json::to_string(&volumes[0].spec).unwrap().contains(&format!("node{other}")) {
                    (own, other) = (other, own);
                }
            }
        }
        // A new pod checks both databases, also if the old one has survived the fault.
        cluster.run(1, "kubectl scale deployment app --replicas=0");
        cluster.api::<Pod>().with_labels("app=app").wait_for_list("no pod is left", <[Pod]>::is_empty);
        cluster.run(1, "kubectl scale deployment app --replicas=1");
        let new_counts = read_database_check(&cluster, &format!("node{own}"));
        assert!(new_counts[0] > counts[0], "{new_counts:?} after {counts:?}");
        counts = new_counts;
        for node in [2, 3] {
            cluster.run(node, "rm -rf /var/lib/bramble/volumes/.replaced");
        }
    }
}
