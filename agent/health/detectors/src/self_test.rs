//! Tests whether this node can still write to its disk and start pods.
//!
//! The test writes, so it runs only on a suspicion: an error of the file system or the store, or a pod that does not
//! start. The test uses nothing of that pod, so a mistake in a manifest cannot take a node out of service.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kubelet::{Kubelet, SelfTestFailure};
use machine_monitor::MountedDisk;
use network::NodeNetwork;
use problem_kinds::{FaultImpact, FaultRegistry, NodeFault, ProblemKind, Remedy};
use runtime::{ContainerRuntime, PodSandboxSpec};
use rustix::fs::Access;
use rustix::io::Errno;
use store::{DiskSpace, StoreStatus};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// This many tests in a row have to agree, so that a single error or success moves no pods.
const CONFIRMING_TESTS: u32 = 3;
/// A busy SD card can stall for a minute.
const MAX_STALL: Duration = Duration::from_secs(180);
/// Far below [`MAX_STALL`], so that a pod network that hangs is not taken for a failed disk.
const POD_START_TIMEOUT: Duration = Duration::from_secs(30);
/// The name of the test's file, of its sandbox, and of the file with its result in the run directory.
const TEST_NAME: &str = "self-test";
/// No container starts without writes to these parts of the data directory.
const TESTED_DIRECTORIES: [&str; 2] = ["pods", "containers"];

pub struct NodeSelfTest {
    pub data_dir: PathBuf,
    pub run_dir: PathBuf,
    pub cgroup_root: String,
    pub kubelet: Arc<Kubelet>,
    pub runtime: Arc<dyn ContainerRuntime>,
    /// `None` while the pod network is not up.
    pub network: watch::Receiver<Option<Arc<NodeNetwork>>>,
    pub store_status: watch::Receiver<StoreStatus>,
    pub faults: FaultRegistry,
}

/// What the previous round has seen. Each error and each waiting pod causes only one test.
#[derive(Default)]
struct KnownSymptoms {
    disk: MountedDisk,
    waiting_pods: BTreeSet<String>,
    stuck_pods: BTreeSet<String>,
}

impl NodeSelfTest {
    /// Publishes the result of the previous agent at once, so that a restart of the agent attracts no pods.
    pub fn start(self) -> impl Future<Output = ()> + Send {
        let failure = fs::read(self.result_path()).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        self.publish(failure.as_ref());
        self.run(failure)
    }

    fn result_path(&self) -> PathBuf {
        self.run_dir.join(TEST_NAME).with_extension("json")
    }

    async fn run(self, mut failure: Option<SelfTestFailure>) {
        let (mut known, mut differing_tests) = (KnownSymptoms::default(), 0);
        loop {
            let is_repeated = failure.is_some() || differing_tests > 0;
            sleep(if is_repeated { RETRY_INTERVAL } else { IDLE_INTERVAL }).await;
            let stall = SelfTestFailure::Disk(format!("the {} does not respond", known.disk));
            let mut test = Box::pin(self.test_on_suspicion(&mut known, is_repeated));
            let Ok(result) = timeout(MAX_STALL, &mut test).await else {
                (failure, differing_tests) = (Some(stall), 0);
                self.record(failure.as_ref()).await;
                // Another test would only block another thread.
                test.await;
                continue;
            };
            let kind = |failure: &Option<SelfTestFailure>| failure.as_ref().map(std::mem::discriminant);
            differing_tests = if kind(&result) == kind(&failure) { 0 } else { differing_tests + 1 };
            if differing_tests == CONFIRMING_TESTS {
                (failure, differing_tests) = (result, 0);
                self.record(failure.as_ref()).await;
            }
        }
    }

    async fn test_on_suspicion(
        &self,
        known: &mut KnownSymptoms,
        is_repeated: bool,
    ) -> Option<SelfTestFailure> {
        let data_dir = self.data_dir.clone();
        let directories = TESTED_DIRECTORIES.map(|name| data_dir.join(name));
        let waiting_pods: BTreeSet<String> = self
            .kubelet
            .active_pods()
            .iter()
            .filter(|pod| is_waiting(pod))
            .filter_map(|pod| pod.metadata.uid.clone())
            .collect();
        let stuck_pods = &waiting_pods & &known.waiting_pods;
        let tests_pod_start = is_repeated || !stuck_pods.is_subset(&known.stuck_pods);
        let (has_store_error, known_errors) =
            (has_disk_trouble(&self.store_status.borrow()), known.disk.errors);
        let (disk, result) = sys::run_blocking(move || {
            let disk = MountedDisk::of_data_directory(&data_dir);
            let is_refused = |path: &PathBuf| rustix::fs::access(path, Access::WRITE_OK).is_err();
            let is_suspected = tests_pod_start
                || has_store_error
                || disk.errors > known_errors
                || directories.iter().any(is_refused);
            let result = match disk.is_read_only {
                true => Err(Errno::ROFS.into()),
                false => directories.iter().filter(|_| is_suspected).try_for_each(|path| test_write(path)),
            };
            (disk, result)
        })
        .await;
        *known = KnownSymptoms { disk, waiting_pods, stuck_pods };
        let error = match result {
            Err(error) if sys::is_disk_failure(&error) => {
                return Some(SelfTestFailure::Disk(format!("the {} refuses writes: {error}", known.disk)));
            }
            // Evictions and the problem of a full disk deal with a lack of space.
            Err(error)
                if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) =>
            {
                return None;
            }
            Err(error) => anyhow::Error::from(error).context("cannot create a file in the data directory"),
            Ok(()) if tests_pod_start => timeout(POD_START_TIMEOUT, self.test_pod_start())
                .await
                .context("the start of a sandbox hangs")
                .flatten()
                .err()?,
            Ok(()) => return None,
        };
        Some(SelfTestFailure::PodStart(format!("{error:#}")))
    }

    /// Does the steps of a pod's start that need no image.
    async fn test_pod_start(&self) -> Result<()> {
        let run_dir = self.run_dir.clone();
        let result = sys::run_blocking(move || test_write(&run_dir)).await;
        result.with_context(|| format!("cannot write to {}", self.run_dir.display()))?;
        let cgroup_root = self.cgroup_root.clone();
        sys::run_blocking(move || runtime::run_preflight_checks(&cgroup_root)).await?;
        // A node without its pod network is not ready anyway.
        let Some(network) = self.network.borrow().clone() else { return Ok(()) };
        let (pod_uid, hostname) = (TEST_NAME.to_owned(), TEST_NAME.to_owned());
        let spec =
            PodSandboxSpec { pod_uid, hostname, host_network: false, host_ipc: false, host_users: true };
        let netns = self.runtime.create_sandbox(spec).await?.net.context("the sandbox has no network")?;
        let result =
            network.attach_pod(TEST_NAME, &netns, false).await.context("cannot connect to the pod network");
        // The next test reuses what is left after an error, and the next agent removes it.
        let _ = network.detach_pod(TEST_NAME).await;
        let _ = self.runtime.remove_sandbox(TEST_NAME).await;
        result.map(drop)
    }

    async fn record(&self, failure: Option<&SelfTestFailure>) {
        self.publish(failure);
        if let Err(error) = tokio::fs::write(self.result_path(), serde_json::json!(failure).to_string()).await
        {
            tracing::warn!(%error, "cannot save result of self-test");
        }
    }

    fn publish(&self, failure: Option<&SelfTestFailure>) {
        self.kubelet.set_self_test_failure(failure.cloned());
        let fault = failure.map(describe_failure);
        for kind in [ProblemKind::ReadOnlyDisk, ProblemKind::PodStartFails] {
            self.faults.set(kind, fault.clone().filter(|fault| fault.is(kind)));
        }
    }
}

fn describe_failure(failure: &SelfTestFailure) -> NodeFault {
    let (kind, cause, remedy) = match failure {
        // The list of problems knows the node's volumes, which have to leave before a reboot.
        SelfTestFailure::Disk(cause) => (
            ProblemKind::ReadOnlyDisk,
            cause,
            Remedy::new().inspect("See how to save its data", "kube-config info"),
        ),
        SelfTestFailure::PodStart(cause) => {
            let remedy = Remedy::new().run("Restart the agent", "systemctl restart bramble");
            (ProblemKind::PodStartFails, cause, remedy.run("Restart the node", "reboot").inspect_agent_log())
        }
    };
    NodeFault::new(kind, FaultImpact::Pods, format!("this node cannot start pods: {cause}"), remedy)
}

fn has_disk_trouble(status: &StoreStatus) -> bool {
    status.disk_space == DiskSpace::Stalled
        || status.disk_error.as_ref().is_some_and(|error| error.kind != io::ErrorKind::StorageFull)
}

/// A container that crashes has started, so it casts no suspicion on the node.
fn is_waiting(pod: &Pod) -> bool {
    let is_unstarted = |container: &ContainerStatus| {
        let reason = container.state.as_ref().and_then(|state| state.waiting.as_ref()?.reason.as_deref());
        let last_end =
            container.last_state.as_ref().and_then(|state| state.terminated.as_ref()?.reason.as_deref());
        reason.is_some_and(|reason| reason != "CrashLoopBackOff" || last_end == Some("StartError"))
    };
    pod.status.as_ref().is_some_and(|status| {
        status.phase.as_deref() == Some("Pending")
            || status.container_statuses.iter().flatten().any(is_unstarted)
    })
}

/// The file is in a directory of its own, which the next agent removes like a leftover of a pod or a container.
fn test_write(parent: &Path) -> io::Result<()> {
    let directory = parent.join(TEST_NAME);
    sys::create_private_directory(&directory)?;
    let result = File::create(directory.join(TEST_NAME))
        .and_then(|mut file| file.write_all(TEST_NAME.as_bytes()).and_then(|()| file.sync_all()));
    result.and(sys::remove_tree(&directory))
}
