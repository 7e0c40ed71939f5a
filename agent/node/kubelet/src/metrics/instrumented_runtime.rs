//! Counts and times the operations of a container runtime, under the names that upstream has for those of the CRI.
//! Operations that only read are not counted.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use runtime::{
    CgroupStats, CgroupUsage, ContainerExit, ContainerRuntime, ContainerSpec, ExecSpec, Image,
    LinuxContainerResources, PodSandbox, PodSandboxSpec, ProcessStreams, PullProgress, RegistryAuth,
    RuntimeContainer, RuntimeError, StatsDetail,
};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use crate::metrics::counters::KubeletCounters;

pub struct InstrumentedRuntime {
    pub runtime: Arc<dyn ContainerRuntime>,
    pub counters: Arc<KubeletCounters>,
}

#[async_trait::async_trait]
impl ContainerRuntime for InstrumentedRuntime {
    async fn pull_image(
        &self,
        reference: &str,
        auth: Option<RegistryAuth>,
        progress: Option<mpsc::Sender<PullProgress>>,
    ) -> Result<Image, RuntimeError> {
        self.counters
            .measure_runtime_operation("pull_image", self.runtime.pull_image(reference, auth, progress))
            .await
    }

    async fn get_image(&self, reference: &str) -> Option<Image> {
        self.runtime.get_image(reference).await
    }

    async fn list_images(&self) -> Vec<Image> {
        self.runtime.list_images().await
    }

    async fn remove_image(&self, id: &str) -> Result<(), RuntimeError> {
        self.counters.measure_runtime_operation("remove_image", self.runtime.remove_image(id)).await
    }

    async fn load_image_archive(&self, archive: &Path) -> Result<Vec<Image>, RuntimeError> {
        self.runtime.load_image_archive(archive).await
    }

    async fn create_sandbox(&self, spec: PodSandboxSpec) -> Result<PodSandbox, RuntimeError> {
        self.counters.measure_runtime_operation("run_podsandbox", self.runtime.create_sandbox(spec)).await
    }

    async fn remove_sandbox(&self, pod_uid: &str) -> Result<(), RuntimeError> {
        self.counters
            .measure_runtime_operation("remove_podsandbox", self.runtime.remove_sandbox(pod_uid))
            .await
    }

    async fn list_sandboxes(&self) -> Vec<String> {
        self.runtime.list_sandboxes().await
    }

    async fn start_container(&self, spec: ContainerSpec) -> Result<RuntimeContainer, RuntimeError> {
        self.counters.measure_runtime_operation("start_container", self.runtime.start_container(spec)).await
    }

    async fn list_containers(&self) -> Vec<RuntimeContainer> {
        self.runtime.list_containers().await
    }

    async fn get_container(&self, id: &str) -> Result<RuntimeContainer, RuntimeError> {
        self.runtime.get_container(id).await
    }

    async fn wait_for_exit(&self, id: &str) -> Result<ContainerExit, RuntimeError> {
        self.runtime.wait_for_exit(id).await
    }

    async fn signal_container(&self, id: &str, signal: i32) -> Result<(), RuntimeError> {
        self.counters
            .measure_runtime_operation("stop_container", self.runtime.signal_container(id, signal))
            .await
    }

    async fn update_container_resources(
        &self,
        id: &str,
        resources: LinuxContainerResources,
    ) -> Result<(), RuntimeError> {
        self.counters
            .measure_runtime_operation(
                "update_container",
                self.runtime.update_container_resources(id, resources),
            )
            .await
    }

    async fn remove_container(&self, id: &str) -> Result<(), RuntimeError> {
        self.counters.measure_runtime_operation("remove_container", self.runtime.remove_container(id)).await
    }

    async fn remove_writable_layer(&self, id: &str) -> Result<(), RuntimeError> {
        self.runtime.remove_writable_layer(id).await
    }

    async fn exec_in_container(&self, id: &str, spec: ExecSpec) -> Result<ProcessStreams, RuntimeError> {
        self.counters.measure_runtime_operation("exec", self.runtime.exec_in_container(id, spec)).await
    }

    async fn attach_to_container(&self, id: &str, stdin: bool) -> Result<ProcessStreams, RuntimeError> {
        self.counters.measure_runtime_operation("attach", self.runtime.attach_to_container(id, stdin)).await
    }

    async fn get_cgroup_usage(&self, cgroup: &str) -> Result<CgroupUsage, RuntimeError> {
        self.runtime.get_cgroup_usage(cgroup).await
    }

    async fn get_cgroup_stats(
        &self,
        cgroup: Option<&str>,
        detail: StatsDetail,
    ) -> Result<CgroupStats, RuntimeError> {
        self.runtime.get_cgroup_stats(cgroup, detail).await
    }

    async fn remove_cgroup(&self, cgroup: &str) -> Result<(), RuntimeError> {
        self.counters.measure_cgroup_operation("destroy", self.runtime.remove_cgroup(cgroup)).await
    }

    async fn update_cgroup_resources(
        &self,
        cgroup: &str,
        resources: LinuxContainerResources,
    ) -> Result<(), RuntimeError> {
        self.counters
            .measure_cgroup_operation("update", self.runtime.update_cgroup_resources(cgroup, resources))
            .await
    }

    async fn connect_in_netns(
        &self,
        netns: Option<PathBuf>,
        address: IpAddr,
        port: u16,
    ) -> Result<TcpStream, RuntimeError> {
        self.counters
            .measure_runtime_operation("port_forward", self.runtime.connect_in_netns(netns, address, port))
            .await
    }
}
