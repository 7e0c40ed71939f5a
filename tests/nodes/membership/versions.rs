//! Agents of an older and the current version in one cluster, as during a rolling upgrade.
//!
//! `BRAMBLE_OLD_BIN` is an agent that `hack/old-agent` has built, by default from the newest release.
//!
//! `hack/old-agent 7f0586f` builds the oldest commit with which the agent has to be compatible. It has no
//! backups, and does not report which format of the Raft log it supports. The tests of the store's `wire`
//! module contain data that such agents have written, and need no older agent.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tests::TestCluster;

use crate::state::certificates::wait_for_strictly_valid_certificates;

/// Time after which a restarted agent has joined the others again.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(8);

/// Creates objects until `/root/stop` exists, and writes the names of the acknowledged ones to
/// `/root/acknowledged`.
const OBJECT_WRITER: &str = "i=0; while [ ! -e /root/stop ]; do i=$((i+1)); \
    if kubectl create configmap w-$(hostname)-$i --from-literal=n=$i >/dev/null 2>&1; \
    then echo w-$(hostname)-$i >> /root/acknowledged; fi; done; touch /root/done";

fn acknowledged_names_by_node(cluster: &TestCluster) -> Vec<BTreeSet<String>> {
    let names_of_node =
        |node| cluster.try_run(node, "cat /root/acknowledged").stdout.lines().map(str::to_owned).collect();
    (1..=3).map(names_of_node).collect()
}

/// Installs the agent under test on a node, and restarts the node's agent.
fn upgrade_agent(cluster: &TestCluster, node: usize) {
    let new_agent = cluster.host_directory().join(format!("n{node}/disk/root/new-bramble"));
    std::fs::copy(tests::agent_path(), new_agent).expect("the agent can be copied");
    cluster.run(node, "mount --bind /root/new-bramble /usr/lib/bramble/bramble");
    cluster.run_node_actions(node, "--restart-agent");
    cluster.wait_for_output(
        node,
        "cmp /proc/$(cat /run/agent.pid)/exe /root/new-bramble && echo same",
        "same",
        60,
    );
    cluster.wait_for_output(node, "kube-config info", "leader: node", 60);
}

/// Restarts the leader's agent until `node` is the leader.
fn make_leader(cluster: &TestCluster, node: usize) {
    for _ in 0..24 {
        let name = cluster.wait_until("a leader", |cluster| cluster.leader_name(node));
        let leader: usize = name.trim_start_matches("node").parse().expect("nodeN");
        if leader == node {
            return;
        }
        cluster.run_node_actions(leader, "--restart-agent");
        // The oldest agents do not transfer leadership before they end. If one is back before the others have
        // elected a leader, it leads again.
        let restart_time = Instant::now();
        while restart_time.elapsed() < REJOIN_TIMEOUT
            && cluster.leader_name(node).is_none_or(|current_name| current_name == name)
        {
            std::thread::sleep(Duration::from_millis(100));
        }
        cluster.wait_for_output(leader, "kube-config info", "leader: node", 60);
    }
    panic!("node {node} did not become the leader");
}

/// Checks that the leader has every acknowledged write, and that each node accepts new ones.
fn assert_no_write_is_lost(cluster: &TestCluster, situation: &str) {
    let earlier_names = acknowledged_names_by_node(cluster);
    let names = cluster.wait_until(&format!("{situation}: the leader answers"), |cluster| {
        let output =
            cluster.try_run(1, "kubectl get configmaps --no-headers -o custom-columns=N:.metadata.name");
        (output.code == 0)
            .then(|| output.stdout.lines().map(|l| l.trim().to_owned()).collect::<BTreeSet<_>>())
    });
    for (node, acknowledged_names) in (1..).zip(&earlier_names) {
        let lost_names: Vec<_> = acknowledged_names.difference(&names).collect();
        assert!(lost_names.is_empty(), "{situation}: written through node {node} and lost: {lost_names:?}");
    }
    cluster.wait_until(&format!("{situation}: writes through every node"), |cluster| {
        let current_names = acknowledged_names_by_node(cluster);
        current_names
            .iter()
            .zip(&earlier_names)
            .all(|(current, earlier)| current.len() > earlier.len() + 2)
            .then_some(())
    });
}

/// The newest log format that all members support, according to a node's log.
fn supported_log_format(cluster: &TestCluster, node: usize) -> Option<String> {
    let log = std::fs::read_to_string(cluster.host_directory().join(format!("n{node}.log"))).ok()?;
    let line = log.lines().rfind(|line| line.contains("all members understand this format"))?;
    line.split_once("format=").map(|(_, format)| format.trim().to_owned())
}

#[test]
#[ignore = "needs BRAMBLE_OLD_BIN, an older agent: hack/test --full"]
fn rolling_upgrade_loses_no_writes() {
    let old_agent =
        PathBuf::from(std::env::var_os("BRAMBLE_OLD_BIN").expect("BRAMBLE_OLD_BIN names an older agent"));
    let cluster = TestCluster::start("versions", &format!("--nodes 3 --bin {}", old_agent.display()));
    cluster.wait_for_three_voters(1);
    cluster.copy_kubeconfig_to(2);
    cluster.copy_kubeconfig_to(3);
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=3");
    cluster.wait_for_deployment("web", 3);
    let pods: BTreeSet<String> = cluster.running_pod_names("app=web").into_iter().collect();
    let has_backup = cluster.run(3, "kube-config --help").contains("\n  backup ");
    if has_backup {
        cluster.run(3, "kube-config backup /root/old.backup");
    }
    for node in 1..=3 {
        cluster.run(node, &format!("setsid sh -c '{OBJECT_WRITER}' >/dev/null 2>&1 & true"));
    }
    assert_no_write_is_lost(&cluster, "before");
    // The oldest agents do not report which log format they support.
    let old_format = supported_log_format(&cluster, 1).unwrap_or_else(|| "0".to_owned());

    for node in 1..=3 {
        upgrade_agent(&cluster, node);
        make_leader(&cluster, node);
        assert_no_write_is_lost(&cluster, &format!("nodes 1 to {node} are new, node {node} leads"));
        if node < 3 {
            assert_eq!(supported_log_format(&cluster, node).as_ref(), Some(&old_format), "node 3 is old");
            make_leader(&cluster, 3);
            assert_no_write_is_lost(&cluster, &format!("nodes 1 to {node} are new, the old node 3 leads"));
        }
    }
    cluster.wait_until("all nodes use the newest log format", |cluster| {
        (1..=3).all(|node| supported_log_format(cluster, node).as_deref() == Some("1")).then_some(())
    });
    for node in 1..=3 {
        make_leader(&cluster, node);
        assert_no_write_is_lost(&cluster, &format!("all are new, node {node} leads"));
    }
    // The oldest agents issued certificates that strict clients refuse, so these have to be replaced.
    for node in 1..=3 {
        wait_for_strictly_valid_certificates(&cluster, node);
    }
    for node in 1..=3 {
        cluster.run(node, "touch /root/stop");
        cluster.wait_for_output(node, "ls /root", "done", 60);
    }
    let write_count: usize = acknowledged_names_by_node(&cluster).iter().map(BTreeSet::len).sum();
    println!("{write_count} writes, none lost");
    cluster.wait_for_deployment("web", 3);
    assert_eq!(
        cluster.running_pod_names("app=web").into_iter().collect::<BTreeSet<_>>(),
        pods,
        "pods keep running while their agent is upgraded"
    );
    if has_backup {
        restore_old_backup(&cluster);
    }
}

/// Returns all nodes to the state in a backup that an older agent has created on node 3.
fn restore_old_backup(cluster: &TestCluster) {
    let count_objects =
        || cluster.run(1, "kubectl get configmaps -o name | grep -c /w-; true").trim().to_owned();
    assert_ne!(count_objects(), "0");
    cluster.run(3, "kube-config disable-node --skip-drain && kube-config restore --force /root/old.backup");
    cluster.wait_for_output(1, "kube-config info", "leader: node3", 60);
    cluster.wait_for_output(1, "kubectl get nodes --no-headers | grep -c ' Ready '", "3", 60);
    assert_eq!(count_objects(), "0", "these objects are newer than the backup");
    cluster.wait_for_deployment("web", 3);
}
