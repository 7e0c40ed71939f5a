//! Asks the agent of a node through its local socket, as `kube-config` does.

use std::path::PathBuf;

use agent_socket::{
    AGENT_SOCKET, AgentCommand, AgentInfo, ServiceListener, ServiceQuery, VolumeList, VolumeQuery,
    call_agent, request_agent_info,
};

use crate::cluster::TestCluster;

impl TestCluster {
    /// The path of a node's socket on the host. Fails while the node is switched off.
    fn agent_socket(&self, node: usize) -> Result<PathBuf, String> {
        let pid = std::fs::read_to_string(self.host_directory().join(format!("n{node}/pid")));
        let pid = pid.map_err(|error| format!("node {node} is switched off: {error}"))?;
        Ok(format!("/proc/{}/root{AGENT_SOCKET}", pid.trim()).into())
    }

    /// Executes a command of a node's agent. Fails while the agent does not run.
    pub fn call_agent<C: AgentCommand>(&self, node: usize, command: &C) -> Result<C::Response, String> {
        self.connections.run_request(call_agent(&self.agent_socket(node)?, command, |_| {}))
    }

    /// What `kube-config info` prints. Fails while the agent does not run.
    pub fn agent_info(&self, node: usize) -> Result<AgentInfo, String> {
        self.connections.run_request(request_agent_info(&self.agent_socket(node)?))
    }

    /// Waits until a node's agent runs, and its state meets a condition.
    #[track_caller]
    pub fn wait_for_agent(
        &self,
        node: usize,
        condition: &str,
        mut is_met: impl FnMut(&AgentInfo) -> bool,
    ) -> AgentInfo {
        self.wait_until_ok(&format!("the agent of node {node} {condition}"), |cluster| {
            let info = cluster.agent_info(node)?;
            if is_met(&info) { Ok(info) } else { Err(format!("its last state: {info:#?}")) }
        })
    }

    #[track_caller]
    pub fn wait_for_agent_without_role(&self, node: usize) {
        self.wait_for_agent(node, "is in no cluster", |info| !info.role.is_in_cluster());
    }

    /// Waits until a node runs in a cluster and reports no problem. The Node object cannot show that after a restart,
    /// because it stays Ready while the agent is down.
    #[track_caller]
    pub fn wait_for_healthy_agent(&self, node: usize) {
        self.wait_for_agent(node, "is healthy", |info| info.leader.is_some() && info.problem.is_none());
    }

    /// Waits until the check `name` of an agent has failed for this cause. One check can fail for several causes in a row.
    #[track_caller]
    pub fn wait_for_fault(&self, node: usize, name: &str, cause: &str) {
        self.wait_for_agent(node, &format!("reports the fault {name}: {cause}"), |info| {
            info.faults.iter().any(|fault| fault.name == name && fault.message.contains(cause))
        });
    }

    /// What `kube-config volume ls` prints. Fails while the agent does not run.
    pub fn list_volumes(&self, node: usize) -> Result<VolumeList, String> {
        self.call_agent(node, &VolumeQuery::List)
    }

    #[track_caller]
    pub fn wait_for_volumes(
        &self,
        node: usize,
        condition: &str,
        is_met: impl Fn(&VolumeList) -> bool,
    ) -> VolumeList {
        self.wait_until_ok(condition, |cluster| {
            let list = cluster.list_volumes(node)?;
            if is_met(&list) { Ok(list) } else { Err(format!("the last list: {list:#?}")) }
        })
    }

    /// The listeners of a service on a node. Fails while the agent starts.
    pub fn service_listeners(&self, node: usize, service: &str) -> Result<Vec<ServiceListener>, String> {
        let mut listeners: Vec<ServiceListener> = self.call_agent(node, &ServiceQuery)?;
        listeners.retain(|listener| listener.name == service && listener.namespace == self.namespace());
        Ok(listeners)
    }

    /// The node that leads the Raft group, according to `node`. `None` while that node knows no leader.
    pub fn leader_name(&self, node: usize) -> Option<String> {
        self.agent_info(node).ok()?.leader
    }

    /// Waits until a node knows the leader, and returns the leader's number.
    #[track_caller]
    pub fn wait_for_leader(&self, node: usize) -> usize {
        self.wait_until("a known leader", |cluster| {
            cluster.leader_name(node)?.strip_prefix("node")?.parse().ok()
        })
    }

    /// Waits until a node follows this leader.
    #[track_caller]
    pub fn wait_for_leader_named(&self, node: usize, leader: &str) {
        self.wait_for_agent(node, &format!("follows {leader}"), |info| {
            info.leader.as_deref() == Some(leader)
        });
    }

    /// Numbers of two nodes that are not the leader. They forward API requests to the leader.
    pub fn two_followers(&self) -> (usize, usize) {
        match self.wait_for_leader(1) {
            1 => (2, 3),
            2 => (1, 3),
            _ => (1, 2),
        }
    }

    /// The names of the voters according to a node. `None` while its agent does not run.
    pub fn voter_names(&self, node: usize) -> Option<Vec<String>> {
        Some(self.agent_info(node).ok()?.voters)
    }

    #[track_caller]
    pub fn wait_for_three_voters(&self, node: usize) {
        self.wait_for_agent(node, "knows three voters", |info| info.voters.len() == 3);
    }

    /// Waits until a node is a learner, and has all writes on its disk that the API has accepted so far.
    #[track_caller]
    pub fn wait_for_learner(&self, node: usize) {
        let leader = self.wait_for_leader(node);
        self.wait_for_agent(node, "is a learner", |info| {
            info.raft.as_ref().is_some_and(|raft| raft["thisRole"] == "learner")
        });
        self.wait_for_replica(node, leader);
    }

    /// Waits until a node has all writes on its disk that `api_node` has accepted so far. After a restore on `api_node`,
    /// this shows that the node has ended its old services, which still answer for a moment.
    #[track_caller]
    pub fn wait_for_replica(&self, node: usize, api_node: usize) {
        // The status of Raft can be half a second old, and does not say what is on the disk.
        let name =
            self.run(api_node, "kubectl create configmap marker-$(date +%s%N) -o jsonpath={.metadata.name}");
        self.wait_for_success(node, &format!("grep -rqaF {} /var/lib/bramble/raft", name.trim()));
    }

    /// Waits until each node that is switched on has applied all changes that the API has accepted so far. Afterwards,
    /// the first attempt of a request sees the current peers, services, policies, DNS names and Ingresses.
    #[track_caller]
    pub fn wait_until_caught_up(&self) {
        let nodes: usize = self.cluster_setting("NODES").parse().expect("a number");
        for node in (1..=nodes).filter(|node| self.agent_socket(*node).is_ok()) {
            self.wait_until_node_caught_up(node);
        }
    }

    /// Waits until all nodes that are switched on send the connections of a Service to exactly this many endpoints.
    #[track_caller]
    pub fn wait_for_service(&self, service: &str, endpoints: usize) {
        self.wait_for_endpoint_slices(service, endpoints);
        self.wait_until_caught_up();
    }
}
