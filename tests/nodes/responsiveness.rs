//! The tasks of an agent share two threads, so none of them may block one.
//! Raft has threads of its own.

use std::collections::{BTreeMap, BTreeSet};

use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest, wait_for_container_exit};

/// Waiting for a lock whose owner has no processor also blocks a thread. This happens at random, so a task is at fault
/// only if it was too slow in each round.
const MAX_ROUNDS: usize = 6;

/// Returns the log lines that contain `message`, by the kind of task.
fn logged_tasks<'a>(log: &'a str, message: &str) -> BTreeMap<String, &'a str> {
    let lines = log.lines().filter_map(|line| {
        let (_, fields) = line.split_once(message)?;
        let (_, task) = fields.split_once("task=")?;
        let (kind, _) = task.split_once(" details=")?;
        Some((kind.to_owned(), line))
    });
    lines.collect()
}

/// Runs what users do with pods: a volume, probes, a service, `exec`, logs, an image and a restart.
fn use_pods(cluster: &TestCluster, round: usize) {
    let name = format!("web-{round}");
    let probe = "readinessProbe: {exec: {command: ['true']}, periodSeconds: 1, timeoutSeconds: 60}";
    // The end of the container would kill a `touch` that has created the file but not exited yet.
    let script = "echo started; while [ ! -e /tmp/end ] || pidof touch >/dev/null; do sleep 0.1; done";
    apply_manifest(cluster, &pod_manifest(&name, script, probe));
    cluster.wait_for_ready_pod(&name);
    cluster.run(
        1,
        &format!("kubectl expose pod {name} --port 80 || kubectl create service clusterip {name} --tcp 80"),
    );
    assert_eq!(cluster.wait_for_log_line(&name, "started"), "started\n");
    cluster.run(1, &format!("kubectl exec {name} -- touch /tmp/end"));
    assert_eq!(wait_for_container_exit(cluster, &name), "Completed 0");
    cluster.run(1, "kube-config info && curl -sf http://localhost:8080/metrics");
    cluster.run(1, &format!("kubectl delete service,pod {name}"));
}

#[test]
#[ignore = "slow: hack/test --release"]
fn no_task_blocks_a_shared_thread() {
    let cluster = &TestCluster::start_with_environment("polls", "--nodes 1", "BRAMBLE_MAX_POLL_MS=1");
    assert_no_task_is_logged_in_each_round(cluster, "task blocked a shared thread ");
}

fn assert_no_task_is_logged_in_each_round(cluster: &TestCluster, message: &str) {
    let log_path = cluster.host_directory().join("n1.log");
    let read_log = || std::fs::read_to_string(&log_path).expect("the agent logs");
    let mut suspects: Option<BTreeSet<String>> = None;
    let mut last_lines = Vec::new();
    for round in 0..MAX_ROUNDS {
        let start = read_log().len();
        use_pods(cluster, round);
        let log = read_log();
        let tasks = logged_tasks(&log[start..], message);
        last_lines = tasks.values().map(|line| (*line).to_owned()).collect();
        let is_suspect = |task: &String| suspects.as_ref().is_none_or(|suspects| suspects.contains(task));
        suspects = Some(tasks.into_keys().filter(is_suspect).collect());
        if suspects.as_ref().is_some_and(BTreeSet::is_empty) {
            return;
        }
    }
    panic!("these tasks were too slow in each round: {suspects:#?}\n{}", last_lines.join("\n"));
}
