//! Agents of an older and the current version in one cluster, as during a rolling upgrade.
//!
//! `BRAMBLE_OLD_BIN` is an agent that `hack/old-agent` has built, by default from the newest release.

mod answers;
mod notice;
mod outdated;
mod settings;
mod workloads;

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::ConfigMap;
use tests::TestCluster;

use super::object_writer::ObjectWriter;

fn old_agent_path() -> PathBuf {
    std::env::var_os("BRAMBLE_OLD_BIN").expect("BRAMBLE_OLD_BIN names an older agent").into()
}

fn upgrade_agent(cluster: &TestCluster, node: usize) {
    install_agent(cluster, node, &tests::agent_path());
}

/// Makes a node run another program as its agent. Returns the program's path on the node.
fn replace_agent_file(cluster: &TestCluster, node: usize, agent: &Path) -> String {
    let path = cluster.run(node, "mktemp /root/bramble.XXXXXX").trim().to_owned();
    std::fs::copy(agent, cluster.host_directory().join(format!("n{node}/disk{path}")))
        .expect("the agent can be copied");
    cluster.run(node, &format!("mount --bind {path} /usr/lib/bramble/bramble"));
    cluster.run_node_actions(node, "--restart-agent");
    path
}

/// Installs an agent on a node, and restarts the node's agent.
fn install_agent(cluster: &TestCluster, node: usize, agent: &Path) {
    let path = replace_agent_file(cluster, node, agent);
    cluster.wait_for_success(node, &format!("cmp /proc/$(cat /run/agent.pid)/exe {path}"));
    cluster.wait_for_healthy_agent(node);
}

/// Restarts the leader's agent until `node` is the leader.
fn make_leader(cluster: &TestCluster, node: usize) {
    for _ in 0..24 {
        let leader = cluster.wait_for_leader(node);
        if leader == node {
            return;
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

/// The deletion shows that the master still has the record of the file, whichever agent has applied the file.
fn replace_manifest(cluster: &TestCluster, old_name: &str, name: &str) {
    let create = format!("kubectl create configmap {name} --dry-run=client -o yaml >{name}.yaml");
    let directory = "/var/lib/bramble/manifests";
    cluster.run(1, &format!("{create} && mv {name}.yaml {directory}/ && rm -f {directory}/{old_name}.yaml"));
    cluster.api::<ConfigMap>().wait_for(name, "exists", |_| true);
    cluster.api::<ConfigMap>().wait_for_deletion(old_name);
}

#[test]
#[ignore = "needs BRAMBLE_OLD_BIN, an older agent: hack/test --release"]
fn rolling_upgrade_and_rollback_lose_no_writes() {
    let cluster = &TestCluster::start("versions", &format!("--nodes 3 --bin {}", old_agent_path().display()));
    cluster.wait_for_three_voters(1);
    cluster.copy_kubeconfig_to(2);
    cluster.copy_kubeconfig_to(3);
    cluster.run(1, "kubectl create deployment web --image=luxas/nginx-test --replicas=3");
    cluster.wait_for_deployment("web", 3);
    let old_workloads = workloads::start_workloads(cluster);
    replace_manifest(cluster, "none", "of-old");
    cluster.run(3, "kube-config backup /root/old.backup");
    let writers = [1, 2, 3].map(|node| ObjectWriter::start(cluster, "upgrade", node));
    assert_no_write_is_lost(&writers, "before");

    for node in 1..=3 {
        upgrade_agent(cluster, node);
        make_leader(cluster, node);
        assert_no_write_is_lost(&writers, &format!("nodes 1 to {node} are new, node {node} leads"));
        if node < 3 {
            make_leader(cluster, 3);
            assert_no_write_is_lost(&writers, &format!("nodes 1 to {node} are new, the old node 3 leads"));
            replace_manifest(cluster, ["of-old", "of-1"][node - 1], &format!("of-{node}"));
        }
    }
    install_agent(cluster, 3, &old_agent_path());
    for leader in [3, 1] {
        make_leader(cluster, leader);
        assert_no_write_is_lost(&writers, &format!("node 3 is rolled back, node {leader} leads"));
    }
    upgrade_agent(cluster, 3);
    install_agent(cluster, 1, &old_agent_path());
    replace_manifest(cluster, "of-2", "of-rollback");
    upgrade_agent(cluster, 1);
    replace_manifest(cluster, "of-rollback", "of-new");
    cluster.wait_for_agent(2, "knows the master", |info| info.master.as_deref() == Some("node1"));
    assert_no_write_is_lost(&writers, "all are new");
    writers.iter().for_each(ObjectWriter::stop);
    cluster.wait_for_deployment("web", 3);
    workloads::assert_workloads_are_unchanged(cluster, &old_workloads);
    restore_old_backup(cluster);
}

/// Returns all nodes to the state in a backup that an older agent has created on node 3.
fn restore_old_backup(cluster: &TestCluster) {
    let has_written_objects = || {
        let config_maps = cluster.api::<ConfigMap>().list().into_iter();
        config_maps.filter_map(|object| object.metadata.name).any(|name| name.starts_with("upgrade-"))
    };
    assert!(has_written_objects());
    cluster.run(
        3,
        "kube-config disable-node --yes --skip-drain && kube-config restore --force --yes /root/old.backup",
    );
    // Node 3 may have led the old cluster too, so only the state shows that node 1 follows the restored one.
    cluster.wait_until("the objects that are newer than the backup are gone", |_| {
        (!has_written_objects()).then_some(())
    });
    cluster.wait_for_ready_nodes(1, 3);
    cluster.wait_for_deployment("web", 3);
}
