//! Agents of an older and the current version in one cluster, as during a rolling upgrade.
//!
//! `BRAMBLE_OLD_BIN` is an agent that `hack/old-agent` has built, by default from the newest release.
//!
//! `hack/old-agent 7f0586f` builds the oldest commit with which the agent has to be compatible. It has no
//! backups, and does not report which format of the Raft log it supports. The tests of the store's `wire`
//! module contain data that such agents have written, and need no older agent.
//!
//! Older agents do not report what they have applied, so this test cannot use `wait_until_caught_up`.

mod answers;
pub(crate) mod drills;
mod settings;
mod workloads;

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::ConfigMap;
use tests::TestCluster;

use super::object_writer::ObjectWriter;
use crate::state::certificates::wait_for_strictly_valid_certificates;

fn old_agent_path() -> PathBuf {
    std::env::var_os("BRAMBLE_OLD_BIN").expect("BRAMBLE_OLD_BIN names an older agent").into()
}

fn upgrade_agent(cluster: &TestCluster, node: usize) {
    install_agent(cluster, node, &tests::agent_path());
}

/// Installs an agent on a node, and restarts the node's agent.
fn install_agent(cluster: &TestCluster, node: usize, agent: &Path) {
    let path = cluster.run(node, "mktemp /root/bramble.XXXXXX").trim().to_owned();
    std::fs::copy(agent, cluster.host_directory().join(format!("n{node}/disk{path}")))
        .expect("the agent can be copied");
    cluster.run(node, &format!("mount --bind {path} /usr/lib/bramble/bramble"));
    cluster.run_node_actions(node, "--restart-agent");
    cluster.wait_for_success(node, &format!("cmp /proc/$(cat /run/agent.pid)/exe {path}"));
    cluster.wait_for_healthy_agent(node);
}

/// False for the oldest agents.
fn has_backup_command(cluster: &TestCluster, node: usize) -> bool {
    cluster.run(node, "kube-config --help").contains("\n  backup ")
}

/// Restarts the leader's agent until `node` is the leader.
fn make_leader(cluster: &TestCluster, node: usize) {
    for _ in 0..24 {
        let leader = cluster.wait_for_leader(node);
        if leader == node {
            return;
        }
        // The oldest agents do not transfer leadership before they end, and would lead again if they were back before
        // the others have elected a leader. A frozen agent stays away until then.
        if !has_backup_command(cluster, leader) {
            cluster.run(leader, "kill -STOP $(cat /run/agent.pid)");
            cluster.wait_for_agent(node, "knows another leader", |info| {
                info.leader.as_ref().is_some_and(|name| *name != format!("node{leader}"))
            });
            cluster.run(leader, "kill -CONT $(cat /run/agent.pid)");
        }
        cluster.run_node_actions(leader, "--restart-agent");
        cluster.wait_for_healthy_agent(leader);
    }
    panic!("node {node} did not become the leader");
}

/// Checks that each node accepts new writes, and that the leader has every acknowledged one.
fn assert_no_write_is_lost(writers: &[ObjectWriter<'_>], situation: &str) {
    println!("{situation}");
    for writer in writers {
        writer.wait_for_more_writes();
        writer.assert_no_write_is_lost(1);
    }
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
    let cluster = &TestCluster::start("versions", &format!("--nodes 3 --bin {}", old_agent_path().display()));
    cluster.wait_for_three_voters(1);
    cluster.copy_kubeconfig_to(2);
    cluster.copy_kubeconfig_to(3);
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=3");
    cluster.wait_for_deployment("web", 3);
    let old_workloads = workloads::start_workloads(cluster);
    let has_backup = has_backup_command(cluster, 3);
    if has_backup {
        cluster.run(3, "kube-config backup /root/old.backup");
    }
    let writers = [1, 2, 3].map(|node| ObjectWriter::start(cluster, "upgrade", node));
    assert_no_write_is_lost(&writers, "before");
    // The oldest agents do not report which log format they support.
    let old_format = supported_log_format(cluster, 1).unwrap_or_else(|| "0".to_owned());

    for node in 1..=3 {
        upgrade_agent(cluster, node);
        make_leader(cluster, node);
        assert_no_write_is_lost(&writers, &format!("nodes 1 to {node} are new, node {node} leads"));
        if node < 3 {
            assert_eq!(supported_log_format(cluster, node).as_ref(), Some(&old_format), "node 3 is old");
            make_leader(cluster, 3);
            assert_no_write_is_lost(&writers, &format!("nodes 1 to {node} are new, the old node 3 leads"));
        }
    }
    cluster.wait_until("all nodes use the newest log format", |cluster| {
        (1..=3).all(|node| supported_log_format(cluster, node).as_deref() == Some("1")).then_some(())
    });
    for node in 1..=3 {
        make_leader(cluster, node);
        assert_no_write_is_lost(&writers, &format!("all are new, node {node} leads"));
    }
    // The oldest agents issued certificates that strict clients refuse, so these have to be replaced.
    for node in 1..=3 {
        wait_for_strictly_valid_certificates(cluster, node);
    }
    writers.iter().for_each(ObjectWriter::stop);
    cluster.wait_for_deployment("web", 3);
    workloads::assert_workloads_are_unchanged(cluster, &old_workloads);
    if has_backup {
        restore_old_backup(cluster);
    }
}

/// Returns all nodes to the state in a backup that an older agent has created on node 3.
fn restore_old_backup(cluster: &TestCluster) {
    let has_written_objects = || {
        let config_maps = cluster.api::<ConfigMap>().list().into_iter();
        config_maps.filter_map(|object| object.metadata.name).any(|name| name.starts_with("upgrade-"))
    };
    assert!(has_written_objects());
    cluster.run(3, "kube-config disable-node --skip-drain && kube-config restore --force /root/old.backup");
    // Node 3 may have led the old cluster too, so only the state shows that node 1 follows the restored one.
    cluster.wait_until("the objects that are newer than the backup are gone", |_| {
        (!has_written_objects()).then_some(())
    });
    cluster.wait_for_ready_nodes(1, 3);
    cluster.wait_for_deployment("web", 3);
}
