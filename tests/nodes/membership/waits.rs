//! Waits for nodes and agents that restart, fail or join.

use api_client::node::is_node_ready;
use k8s_openapi::api::core::v1::Node;
use tests::TestCluster;

/// Waits until the cluster has exactly this many nodes, and all are ready. The API is asked through `api_node`.
#[track_caller]
pub fn wait_for_ready_nodes(cluster: &TestCluster, api_node: usize, count: usize) {
    cluster.api::<Node>().through_node(api_node).wait_for_list(&format!("{count} are ready"), |nodes| {
        nodes.len() == count && nodes.iter().all(is_node_ready)
    });
}

#[track_caller]
pub fn wait_for_not_ready_node(cluster: &TestCluster, api_node: usize, node: usize) {
    let nodes = cluster.api::<Node>().through_node(api_node);
    nodes.wait_for(&format!("node{node}"), "is NotReady", |node| !is_node_ready(node));
}

#[track_caller]
pub fn wait_for_agent_without_role(cluster: &TestCluster, node: usize) {
    cluster.wait_for_agent(node, "is in no cluster", |info| info.role == "none");
}

/// Waits until a node runs in a cluster and reports no problem. The Node object cannot show that after a restart,
/// because it stays Ready while the agent is down.
#[track_caller]
pub fn wait_for_healthy_agent(cluster: &TestCluster, node: usize) {
    cluster.wait_for_agent(node, "is healthy", |info| info.leader.is_some() && info.problem.is_none());
}

/// Waits until the check `name` of an agent has failed for this cause. One check can fail for several causes in a row.
#[track_caller]
pub fn wait_for_fault(cluster: &TestCluster, node: usize, name: &str, cause: &str) {
    cluster.wait_for_agent(node, &format!("reports the fault {name}: {cause}"), |info| {
        info.all_faults().iter().any(|fault| fault.name == name && fault.message.contains(cause))
    });
}

/// Waits until a node follows this leader.
#[track_caller]
pub fn wait_for_leader_named(cluster: &TestCluster, node: usize, leader: &str) {
    cluster.wait_for_agent(node, &format!("follows {leader}"), |info| info.leader.as_deref() == Some(leader));
}

/// Starts a web server that is not Bramble, and waits until it listens. Returns its process ID on `machine`.
#[track_caller]
pub fn occupy_port(cluster: &TestCluster, machine: &str, port: u16) -> String {
    let server = format!("cd /tmp; setsid python3 -m http.server {port} >/dev/null 2>&1 & echo $!");
    let pid = cluster.run(machine, &server);
    cluster.wait_for_success(machine, &format!("test -n \"$(ss -Hltn 'sport = :{port}')\""));
    pid.trim().to_owned()
}

/// Ends the server of [`occupy_port`], and waits until its process has closed the port.
#[track_caller]
pub fn release_port(cluster: &TestCluster, machine: &str, pid: &str) {
    cluster.run(machine, &format!("kill {pid}"));
    cluster.wait_for_success(machine, &format!("test -z \"$(ls /proc/{pid}/fd)\""));
}
