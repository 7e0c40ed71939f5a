//! Runs two pods on this node, of which one reaches the other through a service, and deletes them again.
//!
//! Everything is in one namespace, which is named after the node. If the command was killed, the pods end after a
//! deadline, and the next run deletes the namespace.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use agent_socket::{ImageCommand, ImageQuery, LoadImagesRequest, call_agent};
use anyhow::{Context, Result, anyhow, bail, ensure};
use api_client::{ApiClient, ApiError};
use http::{Method, Request, header};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use super::pod_image::{IMAGE_NAME, create_image_archive};
use super::pod_program::{SERVER_PORT, SERVICE_PORT, TestPodRole};
use crate::agent_request::{connect_to_api, request_agent_info};
use crate::commands::machine::check::CheckResult;
use crate::host::agent_settings::AgentSettings;

const POD_CHECK: &str = "pod";
const SERVICE_CHECK: &str = "service";
/// Only a namespace with this label is deleted.
const OWNER_LABEL: &str = "app.kubernetes.io/managed-by";
const OWNER: &str = "kube-config-check";
/// Limits each of the steps: starting the server, running the client, and deleting both.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POD_DEADLINE_SECONDS: u32 = 600;
/// The directories with the dynamic linker and the libraries of this program.
const LIBRARY_DIRECTORIES: [&str; 3] = ["/lib", "/lib64", "/usr"];
const NOBODY: u32 = 65534;
const REMEDY: &str = "`kube-config info` and `journalctl -u bramble` have the details";

struct WorkloadTest<'a> {
    api: ApiClient,
    socket: &'a Path,
    node: String,
    namespace: String,
}

pub(super) async fn test_pod_and_service(settings: &AgentSettings, socket: &Path) -> Vec<CheckResult> {
    let test = match WorkloadTest::connect(settings, socket).await {
        Ok(test) => test,
        Err(error) => return untested(&format!("{error:#}")),
    };
    let mut results = tokio::select! {
        biased;
        Ok(()) = wait_for_interruption() => untested("the test was interrupted"),
        results = test.run() => results,
    };
    if let Err(error) = with_timeout(test.clean_up()).await {
        let remedy = format!(
            "type `kubectl delete namespace {}` and `kube-config image rm {IMAGE_NAME}`",
            test.namespace
        );
        results.push(CheckResult::warning("cleanup", format!("{error:#}"), remedy));
    }
    results
}

fn untested(reason: &str) -> Vec<CheckResult> {
    vec![CheckResult::unknown(POD_CHECK, reason), CheckResult::unknown(SERVICE_CHECK, reason)]
}

async fn wait_for_interruption() -> std::io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
    Ok(())
}

/// The API client repeats requests for minutes while the cluster has no leader.
async fn with_timeout<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    let limit = STEP_TIMEOUT + Duration::from_secs(10);
    timeout(limit, step).await.map_err(|_| anyhow!("no result within {} seconds", limit.as_secs()))?
}

impl<'a> WorkloadTest<'a> {
    async fn connect(settings: &AgentSettings, socket: &'a Path) -> Result<Self> {
        let info = request_agent_info(socket).await.map_err(|_| anyhow!("the agent does not answer"))?;
        ensure!(
            info.role.is_in_cluster(),
            "this node is in no cluster: `kube-config enable-master` creates one"
        );
        let kubeconfig = settings.data_dir.join("kubeconfig");
        let api = connect_to_api(&kubeconfig, socket).await.context("cannot create pods")?;
        Ok(Self { api, socket, namespace: namespace_of_node(&info.node), node: info.node })
    }

    async fn run(&self) -> Vec<CheckResult> {
        let pod = match with_timeout(self.start_server()).await {
            Ok(duration) => CheckResult::ok(POD_CHECK, format!("it was ready after {duration:.1?}")),
            Err(error) => {
                let pod = CheckResult::problem(POD_CHECK, format!("{error:#}"), REMEDY);
                return vec![pod, CheckResult::unknown(SERVICE_CHECK, "it has no pod")];
            }
        };
        let service = match with_timeout(self.run_pod(TestPodRole::Client)).await {
            Ok(()) => CheckResult::ok(SERVICE_CHECK, "a second pod resolved its name and got an answer"),
            Err(error) => CheckResult::problem(SERVICE_CHECK, format!("{error:#}"), REMEDY),
        };
        vec![pod, service]
    }

    /// Returns the time from the creation of the pod until it was ready.
    async fn start_server(&self) -> Result<Duration> {
        self.delete_namespace().await.context("cannot delete the pods of an earlier test")?;
        self.load_image().await.context("cannot load the image of the test")?;
        let labels = json!({OWNER_LABEL: OWNER, "pod-security.kubernetes.io/enforce": "privileged"});
        let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace, "labels": labels}});
        self.create("/api/v1/namespaces", &namespace).await.context("cannot create a namespace")?;
        let name = TestPodRole::Server.name();
        let service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"selector": {"role": name}, "ports": [{"port": SERVICE_PORT, "targetPort": SERVER_PORT}]},
        });
        self.create(&self.path("/services"), &service).await.context("cannot create a service")?;
        // Pods are refused until a controller has created this account.
        while self.get(&self.path("/serviceaccounts/default")).await?.is_none() {
            sleep(POLL_INTERVAL).await;
        }
        let start = Instant::now();
        self.run_pod(TestPodRole::Server).await?;
        Ok(start.elapsed())
    }

    /// Creates a pod, and waits until it has reached its goal.
    async fn run_pod(&self, role: TestPodRole) -> Result<()> {
        let program = std::env::current_exe().context("cannot find this program")?;
        let pod = pod_manifest(role, &self.node, &program);
        self.create(&self.path("/pods"), &pod).await.context("cannot create a pod")?;
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let pod = self.get(&self.path(&format!("/pods/{}", role.name()))).await?;
            match judge_pod(role, &pod.context("the pod was deleted")?["status"]) {
                PodProgress::Done => return Ok(()),
                PodProgress::Failed(reason) => bail!("{reason}"),
                PodProgress::Waiting(reason) if Instant::now() >= deadline => {
                    bail!("the pod is stuck: {reason}")
                }
                PodProgress::Waiting(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn load_image(&self) -> Result<()> {
        // The agent's own directory in memory: it may have another /tmp.
        let directory = self.socket.parent().context("the agent's socket has no directory")?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(&create_image_archive()?)?;
        call_agent(self.socket, &LoadImagesRequest { path: file.path().to_owned() }, |_| {}).await?;
        Ok(())
    }

    async fn clean_up(&self) -> Result<()> {
        self.delete_namespace().await?;
        let remove = ImageCommand::Remove { images: vec![IMAGE_NAME.to_owned()] };
        // The image is in use until the node has removed the containers.
        loop {
            let images = call_agent(self.socket, &ImageQuery::List, |_| {}).await?;
            if !images.iter().any(|image| image.tags.iter().any(|tag| tag == IMAGE_NAME))
                || call_agent(self.socket, &remove, |_| {}).await.is_ok()
            {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Deletes the namespace if it exists, and waits until it is gone.
    async fn delete_namespace(&self) -> Result<()> {
        let path = self.path("");
        while let Some(namespace) = self.get(&path).await? {
            let metadata = &namespace["metadata"];
            ensure!(
                metadata["labels"][OWNER_LABEL] == OWNER,
                "the namespace {} exists, and this command did not create it",
                self.namespace
            );
            if metadata["deletionTimestamp"].is_null() {
                self.send(Method::DELETE, &path, &json!({"preconditions": {"uid": metadata["uid"]}})).await?;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn path(&self, path_in_namespace: &str) -> String {
        format!("/api/v1/namespaces/{}{path_in_namespace}", self.namespace)
    }

    async fn get(&self, path: &str) -> Result<Option<Value>> {
        let result: Result<Value, ApiError> = self.api.request(Request::get(path).body(Vec::new())?).await;
        match result {
            Err(error) if error.status_code() == Some(404) => Ok(None),
            result => Ok(Some(result?)),
        }
    }

    async fn create(&self, path: &str, object: &Value) -> Result<()> {
        self.send(Method::POST, path, object).await
    }

    async fn send(&self, method: Method, path: &str, body: &Value) -> Result<()> {
        let request =
            Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, "application/json");
        self.api.request_bytes(request.body(serde_json::to_vec(body)?)?).await?;
        Ok(())
    }
}

/// Uses a hash, because the name of a node can have dots and be as long as that of a namespace.
fn namespace_of_node(node: &str) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, node.as_bytes());
    format!("bramble-check-{}", hex::encode(&hash.as_ref()[..4]))
}

fn pod_manifest(role: TestPodRole, node: &str, program: &Path) -> Value {
    let libraries = LIBRARY_DIRECTORIES.into_iter().filter(|directory| Path::new(directory).is_dir());
    let host_paths = libraries.map(|directory| (Path::new(directory), directory));
    let (volumes, mounts): (Vec<Value>, Vec<Value>) = host_paths
        .chain([(program, "/kube-config")])
        .map(|(source, target)| {
            let name = target.trim_start_matches('/');
            let volume = json!({"name": name, "hostPath": {"path": source.to_string_lossy()}});
            (volume, json!({"name": name, "mountPath": target, "readOnly": true}))
        })
        .unzip();
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": role.name(), "labels": {"role": role.name()}},
        "spec": {
            "nodeName": node,
            "restartPolicy": "Never",
            "activeDeadlineSeconds": POD_DEADLINE_SECONDS,
            "terminationGracePeriodSeconds": 1,
            "automountServiceAccountToken": false,
            "tolerations": [{"operator": "Exists"}],
            "securityContext": {"runAsUser": NOBODY, "runAsGroup": NOBODY},
            "volumes": volumes,
            "containers": [{
                "name": role.name(),
                "image": IMAGE_NAME,
                "imagePullPolicy": "Never",
                "command": ["/kube-config", "check", "--pod-role", role.name()],
                "volumeMounts": mounts,
                "terminationMessagePolicy": "FallbackToLogsOnError",
                "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}},
            }],
        },
    })
}

#[derive(Debug, PartialEq, Eq)]
enum PodProgress {
    Waiting(String),
    Done,
    Failed(String),
}

/// The server has to be ready, and the client has to succeed.
fn judge_pod(role: TestPodRole, status: &Value) -> PodProgress {
    let container = &status["containerStatuses"][0];
    let sources = [&container["state"]["terminated"], &container["state"]["waiting"], status];
    let texts = sources.into_iter().flat_map(|source| [&source["message"], &source["reason"]]);
    let reason = texts.chain([&status["phase"]]).find_map(Value::as_str).unwrap_or("it has no status");
    let reason = reason.trim().trim_start_matches("error: ").to_owned();
    match (role, status["phase"].as_str()) {
        (TestPodRole::Server, Some("Running")) if container["ready"] == true => PodProgress::Done,
        (TestPodRole::Client, Some("Succeeded")) => PodProgress::Done,
        (_, Some("Failed" | "Succeeded")) => PodProgress::Failed(reason),
        _ => PodProgress::Waiting(reason),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_of_a_pod_gives_the_reason_of_its_failure() {
        let status = |phase: &str, state: Value| json!({"phase": phase, "containerStatuses": [{"ready": phase == "Running", "state": state}]});
        let running = status("Running", json!({"running": {}}));
        assert_eq!(judge_pod(TestPodRole::Server, &running), PodProgress::Done);
        assert_eq!(judge_pod(TestPodRole::Client, &running), PodProgress::Waiting("Running".to_owned()));
        let failed =
            status("Failed", json!({"terminated": {"reason": "Error", "message": "error: no DNS\n"}}));
        assert_eq!(judge_pod(TestPodRole::Client, &failed), PodProgress::Failed("no DNS".to_owned()));
        let evicted = json!({"phase": "Failed", "reason": "Evicted"});
        assert_eq!(judge_pod(TestPodRole::Server, &evicted), PodProgress::Failed("Evicted".to_owned()));
        assert_eq!(judge_pod(TestPodRole::Client, &status("Succeeded", json!({}))), PodProgress::Done);
    }
}
