//! Test doubles for the kubelet's surroundings: a runtime and pod network in memory. The API server is in
//! `api_client::testing`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use runtime::*;
use tokio::sync::{mpsc, watch};

pub mod http_server;

pub const POD_PATH: &str = "/api/v1/namespaces/default/pods/p";

#[derive(Default)]
pub struct FakeRuntimeState {
    pub containers: BTreeMap<String, RuntimeContainer>,
    pub container_specs: BTreeMap<String, ContainerSpec>,
    pub sent_signals: Vec<(String, i32)>,
    pub sandboxes: BTreeSet<String>,
    pub attached_pods: BTreeSet<String>,
    pub removed_cgroups: Vec<String>,
    /// The last resources that were set for each cgroup above those of containers.
    pub cgroup_resources: BTreeMap<String, LinuxContainerResources>,
    /// The ended containers whose files were deleted, but not their records.
    pub removed_writable_layers: BTreeSet<String>,
    /// The stored images. Pulls do not add any.
    pub images: Vec<Image>,
    /// How much memory the containers of each pod use while they run, in bytes by UID.
    pub memory_by_pod: BTreeMap<String, u64>,
    /// Whether a pod keeps its memory after its containers have ended.
    pub frees_memory_late: bool,
    /// The number of processes and threads of each pod, by UID.
    pub pids_by_pod: BTreeMap<String, u64>,
    /// The statistics of every cgroup.
    pub cgroup_stats: CgroupStats,
    /// Images that no registry has.
    pub missing_images: BTreeSet<String>,
    /// Images whose pulls never end.
    pub stalled_images: BTreeSet<String>,
    /// The only user who may pull an image, by image.
    pub private_image_users: BTreeMap<String, String>,
    /// User names of all image pulls, in order. An anonymous pull has an empty name.
    pub pull_users: Vec<String>,
    /// Commands that were killed because their client disconnected.
    pub killed_commands: Vec<Vec<String>>,
}

/// A runtime in memory. Its containers exit when a test calls `exit_container`, or when they get a signal.
/// Containers with the argument `stubborn` exit only on SIGKILL, and those with `broken` do not start.
/// Commands that are executed in a container run on this machine.
pub struct FakeRuntime {
    state: Arc<Mutex<FakeRuntimeState>>,
    changed: watch::Sender<()>,
    /// Whether the pod network can list its attached pods. `attached_pods` waits until it can.
    pub network_ready: watch::Sender<bool>,
}

impl FakeRuntime {
    pub fn new() -> FakeRuntime {
        let (changed, network_ready) = (watch::Sender::new(()), watch::Sender::new(true));
        FakeRuntime { state: Arc::default(), changed, network_ready }
    }

    pub fn lock_state(&self) -> MutexGuard<'_, FakeRuntimeState> {
        self.state.lock()
    }

    pub fn running_container_id(&self, name: &str) -> Option<String> {
        let state = self.lock_state();
        let mut containers = state.containers.values();
        containers
            .find(|c| {
                c.exit.is_none() && c.labels[crate::container::spec::label::CONTAINER_NAME_LABEL] == name
            })
            .map(|c| c.id.clone())
    }

    /// Returns how much memory a pod uses, in bytes.
    pub fn used_memory(&self, uid: &str) -> u64 {
        let state = self.lock_state();
        let is_running = state.containers.values().any(|container| {
            container.exit.is_none() && container.labels[crate::container::spec::label::POD_UID_LABEL] == uid
        });
        state.memory_by_pod.get(uid).copied().filter(|_| is_running || state.frees_memory_late).unwrap_or(0)
    }

    /// Waits until a command has been killed because its client disconnected. Returns the command.
    pub async fn wait_for_killed_command(&self) -> Vec<String> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.borrow_and_update();
            if let Some(command) = self.lock_state().killed_commands.pop() {
                return command;
            }
            changes.changed().await.unwrap();
        }
    }

    pub fn exit_container(&self, id: &str, code: i32) {
        let exit = ContainerExit {
            code,
            signal: None,
            oom_killed: false,
            finished_at: Timestamp::now().to_string(),
            error: None,
        };
        let mut state = self.lock_state();
        let container = state.containers.get_mut(id).unwrap();
        container.exit.get_or_insert(exit);
        container.pid = None;
        drop(state);
        self.changed.send_replace(());
    }
}

pub fn fake_image(reference: &str) -> Image {
    Image {
        id: format!("sha256:{reference}"),
        tags: vec![reference.to_owned()],
        digests: vec![format!("{reference}@sha256:1")],
        loaded: false,
        pinned: false,
        size: 1,
        entrypoint: vec!["/entry".into()],
        cmd: vec![],
        env: vec![],
        working_dir: String::new(),
        user: String::new(),
        stop_signal: String::new(),
    }
}

#[async_trait::async_trait]
impl ContainerRuntime for FakeRuntime {
    async fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
        _progress: Option<mpsc::Sender<PullProgress>>,
    ) -> Result<Image, RuntimeError> {
        let user = auth.map(|auth| auth.username).unwrap_or_default();
        let is_allowed =
            self.lock_state().private_image_users.get(reference).is_none_or(|owner| *owner == user);
        self.lock_state().pull_users.push(user);
        if self.lock_state().stalled_images.contains(reference) {
            std::future::pending::<()>().await;
        }
        if !is_allowed {
            return Err(RuntimeError::PullRefused {
                reference: reference.to_owned(),
                why: "401 Unauthorized".to_owned(),
            });
        }
        if self.lock_state().missing_images.contains(reference) {
            return Err(RuntimeError::ImageNotFound { reference: reference.to_owned() });
        }
        Ok(fake_image(reference))
    }
    async fn get_image(&self, reference: &str) -> Option<Image> {
        self.lock_state().images.iter().find(|image| image.tags.iter().any(|tag| tag == reference)).cloned()
    }
    async fn list_images(&self) -> Vec<Image> {
        self.lock_state().images.clone()
    }
    async fn remove_image(&self, id: &str) -> Result<(), RuntimeError> {
        self.lock_state().images.retain(|image| image.id != id);
        Ok(())
    }
    async fn load_image_archive(&self, _: &Path) -> Result<Vec<Image>, RuntimeError> {
        Ok(Vec::new())
    }
    async fn create_sandbox(&self, spec: PodSandboxSpec) -> Result<PodSandbox, RuntimeError> {
        let net = (!spec.host_network).then(|| PathBuf::from("/netns").join(&spec.pod_uid));
        self.lock_state().sandboxes.insert(spec.pod_uid);
        let user = (!spec.host_users).then(|| runtime::UserNamespace { path: "/user".into(), first_id: 1 });
        Ok(PodSandbox { net, user, ..PodSandbox::default() })
    }
    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        self.lock_state().sandboxes.remove(pod_uid);
        Ok(())
    }
    async fn list_sandboxes(&self) -> Vec<String> {
        self.lock_state().sandboxes.iter().cloned().collect()
    }
    async fn start_container(&self, spec: ContainerSpec) -> Result<RuntimeContainer, RuntimeError> {
        if spec.args.iter().any(|arg| arg == "broken") {
            return Err(RuntimeError::StartFailed(
                "exec: \"broken\": executable file not found in $PATH".into(),
            ));
        }
        let container = RuntimeContainer {
            id: spec.id.clone(),
            image_id: spec.image.clone(),
            mounted_image_ids: Vec::new(),
            labels: spec.labels.clone(),
            pid: Some(1),
            started_at: Some(Timestamp::now().to_string()),
            user: Some(ProcessUser {
                uid: spec.user.parse().unwrap_or(0),
                gid: 0,
                supplemental_groups: [&[0], &spec.supplemental_groups[..]].concat(),
            }),
            exit: None,
            log_path: spec.log_path.clone(),
        };
        let mut state = self.lock_state();
        state.containers.insert(spec.id.clone(), container.clone());
        state.container_specs.insert(spec.id.clone(), spec);
        Ok(container)
    }
    async fn list_containers(&self) -> Vec<RuntimeContainer> {
        self.lock_state().containers.values().cloned().collect()
    }
    async fn get_container(&self, id: &str) -> Result<RuntimeContainer, RuntimeError> {
        self.lock_state().containers.get(id).cloned().ok_or_else(|| RuntimeError::NotFound(id.to_owned()))
    }
    async fn wait_for_exit(&self, id: &str) -> Result<ContainerExit, RuntimeError> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.borrow_and_update();
            if let Some(exit) = self.get_container(id).await?.exit {
                return Ok(exit);
            }
            changes.changed().await.unwrap();
        }
    }
    async fn signal_container(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        let is_stubborn = {
            let mut state = self.lock_state();
            state.sent_signals.push((id.to_owned(), signal));
            state.container_specs[id].args.iter().any(|arg| arg == "stubborn")
        };
        if !is_stubborn || signal == 9 {
            self.exit_container(id, 128 + signal);
        }
        Ok(())
    }
    async fn update_container_resources(
        &self,
        id: &str,
        resources: LinuxContainerResources,
    ) -> Result<(), RuntimeError> {
        let mut state = self.lock_state();
        state.container_specs.get_mut(id).unwrap().resources = resources;
        Ok(())
    }
    async fn remove_container(&self, id: &str) -> Result<(), RuntimeError> {
        self.lock_state().containers.remove(id);
        Ok(())
    }
    async fn remove_writable_layer(&self, id: &str) -> Result<(), RuntimeError> {
        self.lock_state().removed_writable_layers.insert(id.to_owned());
        Ok(())
    }
    /// Runs the command on this machine, and kills it if the client disconnects.
    async fn exec_in_container(&self, _: &str, spec: ExecSpec) -> Result<ProcessStreams, RuntimeError> {
        let start_error =
            |error: std::io::Error| RuntimeError::StartFailed(format!("{}: {error}", spec.command[0]));
        let mut child = tokio::process::Command::new(&spec.command[0])
            .args(&spec.command[1..])
            .stdin(if spec.stdin { Stdio::piped() } else { Stdio::null() })
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(start_error)?;
        let (mut exit_sender, exit) = tokio::sync::oneshot::channel();
        let streams = ProcessStreams {
            stdin: child.stdin.take().map(|stream| Box::new(stream) as _),
            stdout: child.stdout.take().map(|stream| Box::new(stream) as _),
            stderr: child.stderr.take().map(|stream| Box::new(stream) as _),
            resize: None,
            exit,
        };
        let (state, changed) = (self.state.clone(), self.changed.clone());
        tokio::spawn(async move {
            tokio::select! {
                status = child.wait() => {
                    let _ = exit_sender.send(Ok(status.unwrap().code().unwrap()));
                }
                () = exit_sender.closed() => {
                    child.kill().await.unwrap();
                    state.lock().killed_commands.push(spec.command);
                    changed.send_replace(());
                }
            }
        });
        Ok(streams)
    }
    async fn attach_to_container(&self, id: &str, _: bool) -> Result<ProcessStreams, RuntimeError> {
        Err(RuntimeError::NotFound(id.to_owned()))
    }
    async fn get_cgroup_usage(&self, cgroup: &str) -> Result<CgroupUsage, RuntimeError> {
        let is_cgroup_of = |uid: &str| cgroup.contains(&format!("pod{uid}"));
        let pods = self.lock_state().memory_by_pod.clone();
        let uid = pods.into_keys().find(|uid| is_cgroup_of(uid));
        let working_set_bytes = uid.map_or(0, |uid| self.used_memory(&uid));
        let pids_by_pod = self.lock_state().pids_by_pod.clone();
        let pids = pids_by_pod.into_iter().find(|(uid, _)| is_cgroup_of(uid)).map_or(0, |(_, pids)| pids);
        Ok(CgroupUsage { working_set_bytes, pids, ..CgroupUsage::default() })
    }
    async fn get_cgroup_stats(&self, _: Option<&str>, _: StatsDetail) -> Result<CgroupStats, RuntimeError> {
        Ok(self.lock_state().cgroup_stats.clone())
    }
    async fn update_cgroup_resources(
        &self,
        cgroup: &str,
        resources: LinuxContainerResources,
    ) -> Result<(), RuntimeError> {
        self.lock_state().cgroup_resources.insert(cgroup.to_owned(), resources);
        Ok(())
    }
    async fn remove_cgroup(&self, cgroup: &str) -> Result<(), RuntimeError> {
        self.lock_state().removed_cgroups.push(cgroup.to_owned());
        Ok(())
    }
    async fn connect_in_netns(
        &self,
        netns: Option<PathBuf>,
        address: IpAddr,
        port: u16,
    ) -> Result<tokio::net::TcpStream, RuntimeError> {
        assert_eq!(netns, Some(PathBuf::from("/netns/u1")));
        tokio::net::TcpStream::connect((address, port))
            .await
            .map_err(|e| RuntimeError::NodeFailure(e.to_string()))
    }
}

#[async_trait::async_trait]
impl crate::PodNetwork for FakeRuntime {
    async fn attach(
        &self,
        pod_uid: &str,
        netns: &Path,
        _can_route: bool,
    ) -> Result<Vec<IpAddr>, crate::PodNetworkError> {
        assert_eq!(netns, Path::new("/netns").join(pod_uid));
        self.lock_state().attached_pods.insert(pod_uid.to_owned());
        Ok(vec![Ipv4Addr::new(10, 1, 0, 5).into(), Ipv6Addr::new(0xfd01, 0, 0, 0, 0, 0, 0, 5).into()])
    }
    async fn detach(&self, pod_uid: &str) -> Result<(), crate::PodNetworkError> {
        self.lock_state().attached_pods.remove(pod_uid);
        Ok(())
    }
    async fn attached_pods(&self) -> Vec<String> {
        self.network_ready.subscribe().wait_for(|ready| *ready).await.unwrap();
        self.lock_state().attached_pods.iter().cloned().collect()
    }
}
