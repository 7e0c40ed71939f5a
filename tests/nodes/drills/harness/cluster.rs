//! A test cluster that sends notifications, and whose delays of problems are shortened.

use std::ops::Deref;
use std::time::{Duration, Instant};

use agent_socket::ProblemList;
use parking_lot::Mutex;
use serde::Deserialize;
use tests::{CommandOutput, TestCluster};

use super::receiver::NotificationReceiver;

/// The delays of problems and notifications are divided by this number.
pub(super) const CLOCK_SPEED: u32 = 20;
/// Drills that run side by side share a list for this time, to save processor time.
const LIST_LIFETIME: Duration = Duration::from_secs(2);
/// A new card has no kubeconfig until it has joined. The owner has a copy, as the tutorial advises.
const OWNER_KUBECONFIG: &str = "owner.kubeconfig";

pub struct DrillCluster {
    pub receiver: NotificationReceiver,
    cluster: TestCluster,
    /// The environment variables of the agents, as words for the shell.
    variables: String,
    kubeconfig: String,
    /// The node whose list the owner reads, if it is not the node on which the owner works.
    pub listing_node: Mutex<Option<usize>>,
    last_list: Mutex<Option<(Instant, ProblemList)>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct InfoOutput {
    cluster_problems: ProblemList,
}

impl Deref for DrillCluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.cluster
    }
}

impl DrillCluster {
    /// `args` are additional arguments of `hack/up`.
    pub fn start(name: &str, args: &str) -> Self {
        Self::start_with_settings(name, args, "")
    }

    pub fn start_with_environment(name: &str, args: &str, variables: &str) -> Self {
        Self::start_configured(name, args, "", variables)
    }

    pub fn start_with_settings(name: &str, args: &str, settings: &str) -> Self {
        Self::start_configured(name, args, settings, "")
    }

    fn start_configured(name: &str, args: &str, settings: &str, variables: &str) -> Self {
        let variables = format!("BRAMBLE_NOTIFY_SPEED={CLOCK_SPEED} {variables}");
        let cluster = TestCluster::start_configured(name, args, settings, &variables);
        let receiver = NotificationReceiver::start(&cluster);
        let kubeconfig = cluster.run(1, "cat /var/lib/bramble/kubeconfig");
        let cluster = Self {
            receiver,
            cluster,
            variables,
            kubeconfig,
            listing_node: Mutex::default(),
            last_list: Mutex::default(),
        };
        cluster.nodes().for_each(|node| cluster.write_owner_kubeconfig(node));
        if cluster.nodes().count() >= 3 {
            cluster.wait_for_three_voters(1);
        }
        cluster.run(1, &format!("kube-config notify --format json {}", cluster.receiver.url()));
        cluster
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = usize> {
        1..=self.cluster_setting("NODES").parse().expect("a number")
    }

    /// The process ID of a node's init on the host. It is `None` while the node is switched off.
    pub(super) fn node_pid(&self, node: usize) -> Option<u32> {
        std::fs::read_to_string(self.host_directory().join(format!("n{node}/pid"))).ok()?.trim().parse().ok()
    }

    /// Runs `hack/node`. A node that starts keeps the environment of the cluster.
    #[track_caller]
    pub fn node_actions(&self, node: usize, actions: &str) {
        let line = format!("{} hack/node --name {} {node} {actions}", self.variables, self.cluster_name());
        let output = self.run_on_host(&line);
        assert_eq!(output.code, 0, "{line}: {}", output.stderr);
    }

    /// Cuts the power of a node, runs a script in its data directory, and starts the node.
    #[track_caller]
    pub fn change_data_directory(&self, node: usize, script: &str) {
        self.node_actions(node, "--kill");
        let directory = self.host_directory().join(format!("n{node}/disk/var/lib/bramble"));
        let output = self.run_on_host(&format!("set -e; cd {}; {script}", directory.display()));
        assert_eq!(output.code, 0, "{script}: {}", output.stderr);
        self.node_actions(node, "--start");
    }

    pub(super) fn replace_card(&self, node: usize) {
        self.node_actions(node, "--kill --wipe --start");
        self.write_owner_kubeconfig(node);
        self.wait_for_agent_without_role(node);
    }

    fn write_owner_kubeconfig(&self, node: usize) {
        std::fs::write(self.working_dir_on_host(node).join(OWNER_KUBECONFIG), &self.kubeconfig)
            .expect("a node's disk is a directory of the host");
    }

    /// The node on which the owner works: the first node with a leader, or else the first member that answers.
    pub fn owner_node(&self) -> usize {
        if self.nodes().count() == 1 {
            return 1;
        }
        let is_member = |node: &usize| self.agent_info(*node).is_ok_and(|info| info.role.is_in_cluster());
        let node_with_leader = self.nodes().find(|node| self.leader_name(*node).is_some());
        node_with_leader.or_else(|| self.nodes().find(is_member)).unwrap_or(1)
    }

    pub(super) fn run_as_owner(&self, node: usize, script: &str) -> CommandOutput {
        let prelude = format!(
            "set -e; [ -e /var/lib/bramble/kubeconfig ] || export KUBECONFIG=/root/{OWNER_KUBECONFIG}"
        );
        self.try_run(node, &format!("{prelude}\n{script}"))
    }

    /// Makes the next list show the effect of a step.
    pub(super) fn forget_problems(&self) {
        *self.last_list.lock() = None;
    }

    /// Returns the list of `kube-config info --json`, which is all that the owner knows.
    pub fn read_problems(&self) -> Result<ProblemList, String> {
        let mut last_list = self.last_list.lock();
        if let Some((_, list)) = last_list.as_ref().filter(|(time, _)| time.elapsed() < LIST_LIFETIME) {
            return Ok(list.clone());
        }
        let node = self.listing_node.lock().unwrap_or_else(|| self.owner_node());
        let output = self.try_run(node, "kube-config info --json");
        let info: InfoOutput = serde_json::from_str(&output.stdout)
            .map_err(|error| format!("no list of problems: {error}: {output:?}"))?;
        *last_list = Some((Instant::now(), info.cluster_problems.clone()));
        Ok(info.cluster_problems)
    }
}
