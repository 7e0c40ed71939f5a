//! Nodes that fail: the leader, a worker, and nodes whose disk is wiped.

use std::time::{Duration, SystemTime};

use tests::TestCluster;

/// Creates objects until `/root/stop` exists, and writes the names of the acknowledged ones to
/// `/root/acknowledged`.
const OBJECT_WRITER: &str = "i=0; while [ ! -e /root/stop ]; do i=$((i+1)); \
    if kubectl create configmap w-$i --from-literal=n=$i >/dev/null 2>&1; then echo w-$i $(date +%s%N) >> /root/acknowledged; fi; done; touch /root/done";

/// Creates objects until `/root/stop` exists. `/root/gap` gets the start and the end of each successful
/// request in nanoseconds.
const TIMED_WRITER: &str = r#"cd /root
for name in certificate key; do
  kubectl config view --raw -o "jsonpath={.users[0].user.client-$name-data}" | base64 -d > admin.$name
done
while [ ! -e stop ]; do
  begun=$(date +%s%N)
  code=$(curl -s -o /dev/null -w '%{http_code}' --max-time 0.3 --cacert /var/lib/bramble/pki/ca.crt \
    --cert admin.certificate --key admin.key -H 'Content-Type: application/json' \
    -d '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"generateName":"gap-"}}' \
    https://127.0.0.1:6443/api/v1/namespaces/default/configmaps)
  if [ "$code" = 201 ]; then echo "$begun $(date +%s%N)" >> gap; fi
done"#;

/// Kills a node. Returns the time from its end to the response to the first write that began afterwards,
/// through another node.
fn kill_and_measure_write_outage(cluster: &TestCluster, killed_node: usize, other_node: usize) -> Duration {
    cluster.run(other_node, &format!("cat > /root/gap.sh <<'E'\n{TIMED_WRITER}\nE"));
    cluster.run(other_node, "setsid sh /root/gap.sh >/dev/null 2>&1 & true");
    cluster.wait_until("writes through the other node", |cluster| {
        let lines = cluster.try_run(other_node, "wc -l < /root/gap").stdout;
        lines.trim().parse::<u64>().is_ok_and(|n| n >= 10).then_some(())
    });
    let init_pid = cluster
        .run_on_host(&format!("hack/node --name {} {killed_node} --pid", cluster.cluster_name()))
        .stdout;
    let stat = format!("/proc/{}/stat", init_pid.trim());
    // The init process of a PID namespace ends last, after all other processes in it.
    let time_of_death = std::thread::spawn(move || {
        while std::fs::read_to_string(&stat).is_ok_and(|text| !text.contains(") Z ")) {
            std::thread::sleep(Duration::from_millis(1));
        }
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("a clock").as_nanos()
    });
    cluster.run_node_actions(killed_node, "--kill");
    let death = time_of_death.join().expect("the thread watches until the process has ended");
    let acknowledgement_time = cluster.wait_until("a write after the kill", |cluster| {
        let text = cluster.run(other_node, "cat /root/gap");
        let times = text.lines().filter_map(|line| line.split_once(' '));
        let mut times = times.filter_map(|(a, b)| Some((a.parse::<u128>().ok()?, b.parse::<u128>().ok()?)));
        times.find(|(start, _)| *start > death).map(|(_, end)| end)
    });
    cluster.run(other_node, "touch /root/stop");
    Duration::from_nanos(u64::try_from(acknowledgement_time - death).expect("the outage is short"))
}

/// Creates objects until `/root/enough` exists, each over a new connection. `/root/writes` gets curl's exit
/// code and the HTTP status of each request.
const NEW_CONNECTION_WRITER: &str = r#"cd /root
for name in certificate key; do
  kubectl config view --raw -o "jsonpath={.users[0].user.client-$name-data}" | base64 -d > admin.$name
done
while [ ! -e enough ]; do
  status=$(curl -s -o /dev/null -w '%{http_code}' --max-time 20 --cacert /var/lib/bramble/pki/ca.crt \
    --cert admin.certificate --key admin.key -H 'Content-Type: application/json' \
    -d '{"apiVersion":"v1","kind":"ConfigMap","metadata":{"generateName":"clean-"}}' \
    https://127.0.0.1:6443/api/v1/namespaces/default/configmaps)
  echo "$? $status" >> writes
done
touch over"#;

/// Restarts the leader's agent while clients write through it and through another node. Another node has to
/// take over, and no write may fail. Only the node that restarts may refuse connections for a moment.
fn check_leader_restart(cluster: &TestCluster, leader: usize, other_node: usize) {
    for node in [leader, other_node] {
        cluster.run(node, &format!("cat > /root/writer.sh <<'E'\n{NEW_CONNECTION_WRITER}\nE"));
        cluster.run(node, "setsid sh /root/writer.sh >/dev/null 2>&1 & true");
    }
    let count_writes = |cluster: &TestCluster, node: usize| -> usize {
        cluster.try_run(node, "grep -c 201 /root/writes").stdout.trim().parse().unwrap_or(0)
    };
    cluster.wait_until("writes through both nodes", |cluster| {
        [leader, other_node].iter().all(|node| count_writes(cluster, *node) >= 10).then_some(())
    });
    cluster.run_node_actions(leader, "--restart-agent");
    cluster.wait_until("another node leads", |cluster| {
        cluster.leader_name(other_node).is_some_and(|name| name != format!("node{leader}")).then_some(())
    });
    let earlier_counts = [leader, other_node].map(|node| count_writes(cluster, node));
    cluster.wait_until("more writes through both nodes", |cluster| {
        let counts = [leader, other_node].map(|node| count_writes(cluster, node));
        counts
            .iter()
            .zip(earlier_counts)
            .all(|(count, earlier_count)| *count >= earlier_count + 10)
            .then_some(())
    });
    for (node, may_refuse) in [(leader, true), (other_node, false)] {
        cluster.run(node, "touch /root/enough");
        cluster.wait_until("the writer is done", |cluster| {
            (cluster.try_run(node, "test -e /root/over").code == 0).then_some(())
        });
        let outcomes = cluster.run(node, "sort /root/writes | uniq -c");
        // curl exits with 7 if the connection is refused, and with 35 if it is reset before the TLS
        // handshake. The kernel resets connections that the agent had not accepted before it ended. In both
        // cases no request was sent.
        let is_refused = |line: &str| [" 7 000", " 35 000"].iter().any(|end| line.ends_with(end));
        let is_expected = |line: &str| line.ends_with(" 0 201") || (may_refuse && is_refused(line));
        assert_eq!(
            outcomes.lines().find(|line| !is_expected(line)),
            None,
            "writes through node {node}: {outcomes}"
        );
    }
    cluster.wait_for_output(other_node, "kubectl get nodes --no-headers | grep -c ' Ready '", "3", 60);
}

#[test]
fn killed_leader_loses_no_writes() {
    // A talk about Kubernetes on Raspberry Pis in 2016 used these addresses.
    let cluster = TestCluster::start("failover", "--nodes 3 --subnet 192.168.1.0/24");
    assert_eq!(
        [1, 2, 3].map(|node| cluster.node_address(node)),
        ["192.168.1.102", "192.168.1.101", "192.168.1.100"]
    );
    cluster.wait_for_three_voters(1);
    // `kube-config kubeconfig` gives any node administrator access to the cluster.
    // It reads the CA from the node's replica, which a new voter may not have applied yet.
    for node in [2, 3] {
        cluster.wait_until(&format!("kube-config kubeconfig succeeds on node {node}"), |cluster| {
            (cluster.try_run(node, "kube-config kubeconfig").code == 0).then_some(())
        });
    }
    let printed_kubeconfig = cluster.run(2, "kube-config kubeconfig --print");
    assert!(
        printed_kubeconfig.contains(&format!("server: https://{}:6443", cluster.node_address(2))),
        "{printed_kubeconfig}"
    );
    let leader_number = |cluster: &TestCluster| -> usize {
        let name = cluster.leader_name(2).expect("a leader");
        name.trim_start_matches("node").parse().expect("nodeN")
    };
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=3");
    cluster.wait_for_deployment("web", 3);
    let leader = leader_number(&cluster);
    check_leader_restart(&cluster, leader, leader % 3 + 1);
    let leader = leader_number(&cluster);
    let (first_follower, second_follower) = match leader {
        1 => (2, 3),
        2 => (1, 3),
        _ => (1, 2),
    };
    let placement = format!(r#"{{"spec": {{"nodeName": "node{leader}"}}}}"#);
    cluster.run(1, &format!("kubectl run pinned --image=luxas/nginx-test --overrides='{placement}'"));
    cluster.run(1, "kubectl wait --for=condition=Ready --timeout=60s pod/pinned");

    // While the leader is killed, writes continue through a node that keeps running.
    cluster.run(first_follower, &format!("nohup sh -c '{OBJECT_WRITER}' >/dev/null 2>&1 & echo started"));
    cluster.wait_until("the first writes", |cluster| {
        let text = cluster.try_run(first_follower, "wc -l < /root/acknowledged").stdout;
        text.trim().parse::<u64>().is_ok_and(|n| n >= 10).then_some(())
    });
    let write_outage = kill_and_measure_write_outage(&cluster, leader, second_follower);
    println!("a write was acknowledged {} ms after the leader's death", write_outage.as_millis());
    assert!(write_outage < Duration::from_secs(2), "writes succeeded again only after {write_outage:?}");
    assert!(cluster.leader_name(first_follower).is_some_and(|name| name != format!("node{leader}")));

    // The killed node becomes NotReady, and its pods are replaced on other nodes.
    cluster.wait_until("the node is NotReady", |cluster| {
        let nodes = cluster.try_run(first_follower, "kubectl get nodes").stdout;
        nodes
            .lines()
            .any(|l| l.starts_with(&format!("node{leader} ")) && l.contains("NotReady"))
            .then_some(())
    });
    check_status_of_pod_on_dead_node(&cluster, first_follower);
    cluster.wait_until("three pods on the other nodes", |cluster| {
        let list = cluster.kubectl_get_on(first_follower, "pods -l app=web");
        let moved_pods = list["items"].as_array()?.iter().filter(|p| {
            p["status"]["phase"] == "Running" && p["spec"]["nodeName"] != format!("node{leader}")
        });
        (moved_pods.count() == 3).then_some(())
    });

    // Every acknowledged write still exists.
    cluster.run(first_follower, "touch /root/stop");
    cluster.wait_until("the writer is done", |cluster| {
        (cluster.try_run(first_follower, "test -e /root/done").code == 0).then_some(())
    });
    let acknowledged_names = cluster.run(first_follower, "cut -d' ' -f1 /root/acknowledged");
    let config_maps = cluster.run(second_follower, "kubectl get configmaps -o name");
    let existing_names: std::collections::HashSet<&str> =
        config_maps.lines().filter_map(|l| l.strip_prefix("configmap/")).collect();
    let lost_names: Vec<&str> =
        acknowledged_names.lines().filter(|name| !existing_names.contains(name)).collect();
    assert!(lost_names.is_empty(), "acknowledged and lost: {lost_names:?}");

    // The node starts again with its old disk and catches up.
    cluster.run_node_actions(leader, "--start");
    cluster.wait_for_output(first_follower, "kubectl get nodes --no-headers | grep -c ' Ready '", "3", 60);
    cluster
        .wait_until("the restarted node knows the leader", |cluster| cluster.leader_name(leader).map(|_| ()));

    // A node whose disk was wiped can join again under its old name.
    cluster.run_node_actions(leader, "--kill --wipe --start");
    cluster.wait_until("the agent answers", |cluster| {
        (cluster.try_run(leader, "kube-config info").stdout.contains("role: none")).then_some(())
    });
    cluster.wait_until("the old node is NotReady", |cluster| {
        let nodes = cluster.try_run(first_follower, "kubectl get nodes").stdout;
        nodes
            .lines()
            .any(|l| l.starts_with(&format!("node{leader} ")) && l.contains("NotReady"))
            .then_some(())
    });
    cluster.run(leader, &format!("kube-config enable-worker {}", cluster.node_address(first_follower)));
    cluster.wait_for_output(first_follower, "kubectl get nodes --no-headers | grep -c ' Ready '", "3", 60);
    cluster.wait_for_three_voters(first_follower);
    cluster.wait_until("the wiped node votes again", |cluster| {
        cluster.voter_names(leader)?.contains(&format!("node{leader}")).then_some(())
    });
}

/// The pod stops being Ready, but keeps the status fields that the cache of the controllers omits.
fn check_status_of_pod_on_dead_node(cluster: &TestCluster, live_node: usize) {
    let status = cluster.wait_until("the pod of the dead node is not Ready", |cluster| {
        let status = cluster.kubectl_get_on(live_node, "pod pinned")["status"].clone();
        let ready = status["conditions"].as_array()?.iter().find(|c| c["type"] == "Ready")?;
        (ready["status"] == "False").then_some(status)
    });
    assert!(status["containerStatuses"][0]["user"].is_object(), "{status}");
}

/// After the Node object of a dead node is deleted, that node is removed from the voters.
#[test]
#[ignore = "slow: hack/test --full"]
fn deleted_dead_node_is_removed_from_voters() {
    let cluster = TestCluster::start("forgets", "--nodes 3");
    cluster.wait_for_three_voters(1);
    cluster.copy_kubeconfig_to(3);
    let dead_node = if cluster.leader_name(1).is_some_and(|name| name == "node3") { 2 } else { 3 };
    cluster.run_node_actions(dead_node, "--kill");
    cluster.wait_for_output(1, &format!("kubectl get node node{dead_node}"), "NotReady", 60);
    cluster.run(1, &format!("kubectl delete node node{dead_node}"));
    cluster.wait_until("only one of the two remaining nodes votes", |cluster| {
        (cluster.voter_names(1)?.len() == 1).then_some(())
    });
    // When the node starts again, it reports that it is no longer a member.
    cluster.run_node_actions(dead_node, "--start");
    cluster.wait_for_output(dead_node, "kube-config info", "the cluster removed this node", 60);
    cluster.run(dead_node, "kube-config disable-node --force");
    cluster.run(dead_node, &format!("kube-config enable-worker {}", cluster.node_address(1)));
    cluster.wait_for_three_voters(1);
}
