//! Describes the node and its health for `kube-config info`, `check` and `healthy`.

use agent_socket::{AgentInfo, AgentRole};
use anyhow::Result;
use bramble_control_plane::KUBERNETES_VERSION;
use bramble_control_plane::recovery::damaged_replica;
use bramble_control_plane::recovery::state_copies::StateCopies;
use cluster::node_files::NodeMembershipState;
use data_disk::UnsuitableFileSystem;
use node_address::own_address;
use problem_kinds::{FaultImpact, NodeFault, OwnerInput, ProblemKind, Remedy, RemedyCommand};

use super::NodeAgent;
use crate::node::running_node::RunningNode;

impl NodeAgent {
    /// Executes `kube-config info`.
    pub async fn node_info(&self) -> Result<AgentInfo> {
        let files = self.files.clone();
        let read_files = move || {
            let state = files.load_state();
            let copies = state
                .iter()
                .flatten()
                .next()
                .map(|state| StateCopies::new(files.state_copies_directory(), state));
            let newest_copy = copies.and_then(|copies| copies.newest().ok().flatten());
            (state, newest_copy, damaged_replica::describe_recovery(&files))
        };
        let (state, newest_copy, recovery) = sys::run_blocking(read_files).await;
        let mut info = AgentInfo {
            version: env!("CARGO_PKG_VERSION").into(),
            kubernetes: KUBERNETES_VERSION.into(),
            role: AgentRole::None,
            node: self.config.node_name_or_hostname(),
            addresses: Vec::new(),
            master: None,
            leader: None,
            voters: Vec::new(),
            is_last_node: state.iter().flatten().any(|state| self.is_last_node(state)),
            problem: None,
            faults: Vec::new(),
            state_copy_age: newest_copy.map(|copy| copy.age().as_secs()),
            recovery,
            keys: Vec::new(),
            network_policy_problem: None,
            services: None,
            raft: None,
        };
        // Until the cluster answers, the node on which it was created counts as the master.
        let role = |state: &NodeMembershipState, master: Option<&String>| {
            let is_master = master.map_or(state.first, |name| *name == state.member.name);
            if is_master { AgentRole::Master } else { AgentRole::Worker }
        };
        let faults = if let Some(node) = self.running_node() {
            self.record_machine_faults(&node);
            let (raft, faults) = node.health_check.run().await;
            let master = node.master_name.borrow().clone();
            info.role = role(&node.state, master.as_ref());
            info.master = master.filter(|name| !name.is_empty());
            info.leader.clone_from(&raft.leader);
            info.voters.clone_from(&raft.voters);
            info.raft = Some(serde_json::to_value(&raft)?);
            info.node.clone_from(&node.state.member.name);
            info.addresses.clone_from(&node.state.member.addresses);
            info.keys.clone_from(&node.control_plane.key_status.borrow());
            info.network_policy_problem = node.pod_network.policy_problem();
            info.services = Some(node.service_connections.describe());
            faults
        } else {
            info.addresses.extend(own_address(self.config.address).await.ok());
            let start_error = match state {
                Ok(Some(state)) => {
                    info.role = role(&state, None);
                    Some(self.describe_start_error())
                }
                Ok(None) => None,
                Err(error) => Some(format!("{error:#}")),
            };
            let start_fault = start_error
                .map(|error| NodeFault::with_log_remedy(ProblemKind::StartFailed, FaultImpact::Api, error));
            start_fault
                .into_iter()
                .chain(self.container_support_fault())
                .chain(self.data_directory_fault())
                .collect()
        };
        info.problem = faults.iter().find(|fault| !fault.is_warning()).map(ToString::to_string);
        info.faults = faults;
        Ok(info)
    }

    pub(super) fn record_machine_faults(&self, node: &RunningNode) {
        node.control_plane.faults.set(ProblemKind::ContainersUnsupported, self.container_support_fault());
        node.control_plane.faults.set(ProblemKind::DataDirectory, self.data_directory_fault());
    }

    fn data_directory_fault(&self) -> Option<NodeFault> {
        let error = data_disk::check_file_system_type(&self.config.data_dir).err()?;
        let impact = if error.prevents_containers() { FaultImpact::Pods } else { FaultImpact::Warning };
        Some(NodeFault::new(
            ProblemKind::DataDirectory,
            impact,
            error.to_string(),
            data_directory_remedy(&error),
        ))
    }

    fn container_support_fault(&self) -> Option<NodeFault> {
        let message = format!("{:#}", self.check_container_support().err()?);
        Some(NodeFault::new(
            ProblemKind::ContainersUnsupported,
            FaultImpact::Pods,
            message,
            Remedy::new().inspect("No pod can start until then. Check the machine", "kube-config check"),
        ))
    }
}

/// Unlike a node that is about to join, a member has a state, which has to move with the directory.
fn data_directory_remedy(error: &UnsuitableFileSystem) -> Remedy {
    const CONFIG_FILE: &str = "/etc/bramble/config.toml";
    match error {
        UnsuitableFileSystem::Overlay(_) => Remedy::new()
            .run("Turn the overlay off. On Raspberry Pi OS, type", "raspi-config nonint do_overlayfs 1")
            .run("When the overlay is turned off, restart the node", "reboot")
            .run(
                "To use the overlay again, first move the data to an empty disk",
                RemedyCommand::new("kube-config data-disk").input(OwnerInput::Disk),
            ),
        UnsuitableFileSystem::InMemory(_) | UnsuitableFileSystem::RejectedByOverlayfs(_) => Remedy::new()
            .advise("To keep the data, stop the agent, and copy the directory to a disk with ext4")
            .correct_file(format!("Set data_dir in {CONFIG_FILE} to a directory on ext4"), CONFIG_FILE)
            .then_run("Then restart the agent", "systemctl restart bramble"),
    }
}
