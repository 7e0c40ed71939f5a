//! Tests exec, cp and port-forward with an old kubectl, which uses SPDY, and a new one, which uses WebSocket.

use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::routing::{any, get};
use axum::{Json, Router};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tower::ServiceExt;

use super::super::PING_INTERVAL;
use super::{
    TestKubeletServer, pseudorandom_bytes, start_echo_server, start_goodbye_server, start_wrapped_server,
    unused_port,
};

const MEGABYTE: usize = 1 << 20;

/// Returns a router with the parts of an API server that kubectl needs for one pod's streams. `upgrades`
/// records the protocols to which kubectl asks to upgrade.
fn api_server_router(kubelet: Router, upgrades: Arc<Mutex<Vec<String>>>) -> Router {
    let forward_to = |path: &'static str| {
        let (kubelet, upgrades) = (kubelet.clone(), upgrades.clone());
        any(async move |mut request: Request| {
            let protocol =
                request.headers().get("upgrade").map(|value| value.to_str().unwrap().to_lowercase());
            upgrades.lock().extend(protocol);
            let query = request.uri().query().unwrap_or_default();
            *request.uri_mut() = format!("{path}?{query}").parse().unwrap();
            kubelet.oneshot(request).await
        })
    };
    let pod = "/api/v1/namespaces/default/pods/p";
    Router::new()
        .route("/version", get(async || Json(json!({"major": "1", "minor": "36", "gitVersion": "v1.36.0"}))))
        .route("/api", get(async || Json(json!({"kind": "APIVersions", "versions": ["v1"]}))))
        .route("/apis", get(async || Json(json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": []}))))
        .route("/api/v1", get(async || Json(pod_resource_list())))
        .route(pod, get(async || Json(running_pod())))
        .route(&format!("{pod}/exec"), forward_to("/exec/default/p/c"))
        .route(&format!("{pod}/portforward"), forward_to("/portForward/default/p"))
}

fn pod_resource_list() -> Value {
    let resource = |name: &str, kind: &str| json!({"name": name, "singularName": "", "namespaced": true, "kind": kind, "verbs": ["create", "get"]});
    json!({"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": "v1", "resources": [
        resource("pods", "Pod"), resource("pods/exec", "PodExecOptions"), resource("pods/portforward", "PodPortForwardOptions"),
    ]})
}

fn running_pod() -> Value {
    json!({
        "kind": "Pod", "apiVersion": "v1",
        "metadata": {"name": "p", "namespace": "default", "uid": "u1"},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
        "status": {"phase": "Running", "containerStatuses": [
            {"name": "c", "ready": true, "state": {"running": {}}, "image": "i", "imageID": "", "restartCount": 0}]},
    })
}

struct KubectlClient {
    /// The only protocol to which this version may upgrade.
    protocol: &'static str,
    program: PathBuf,
    server: TestKubeletServer,
    upgrades: Arc<Mutex<Vec<String>>>,
    home: tempfile::TempDir,
}

impl KubectlClient {
    async fn new(age: &str) -> KubectlClient {
        let program =
            PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("../../../out/clients/{age}/kubectl"));
        assert!(program.exists(), "{} is missing: hack/setup --test fetches it", program.display());
        let protocol = if age == "old" { "spdy/3.1" } else { "websocket" };
        let upgrades = Arc::<Mutex<Vec<String>>>::default();
        let server = start_wrapped_server(|kubelet| api_server_router(kubelet, upgrades.clone())).await;
        KubectlClient { protocol, program, server, upgrades, home: tempfile::tempdir().unwrap() }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command
            .arg("--server")
            .arg(format!("http://{}", self.server.address))
            .args(arguments)
            .env_clear()
            .env("HOME", self.home.path())
            .env("PATH", "/usr/bin:/bin")
            .current_dir(self.home.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    async fn run(&self, arguments: &[&str], input: Option<Vec<u8>>) -> Output {
        let mut command = self.command(arguments);
        if input.is_some() {
            command.stdin(Stdio::piped());
        }
        let mut child = command.spawn().unwrap();
        let input_task = child.stdin.take().zip(input).map(|(mut stdin, input)| {
            // The command may end before it has read all input.
            tokio::spawn(async move { stdin.write_all(&input).await })
        });
        let output = tokio::time::timeout(Duration::from_secs(60), child.wait_with_output()).await;
        if let Some(input_task) = input_task {
            input_task.abort();
        }
        output.unwrap_or_else(|_| panic!("{arguments:?} hangs")).unwrap()
    }

    /// Forwards a free local port to a port of the pod. Returns the client and the local port.
    async fn start_port_forward(&self, port: u16) -> (Child, u16) {
        let mut child = self.command(&["port-forward", "p", &format!(":{port}")]).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let line = lines.next_line().await.unwrap().expect("kubectl says which port it listens on");
        let local_port =
            line.strip_prefix("Forwarding from 127.0.0.1:").and_then(|rest| rest.split(' ').next());
        let local_port = local_port.and_then(|port| port.parse().ok()).unwrap_or_else(|| panic!("{line}"));
        // kubectl prints a line for each connection, and would block if nothing read them.
        tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
        (child, local_port)
    }
}

impl Drop for KubectlClient {
    fn drop(&mut self) {
        // A new kubectl falls back to SPDY without an error, so check which protocol it used.
        let upgrades = self.upgrades.lock();
        let uses_expected_protocol =
            !upgrades.is_empty() && upgrades.iter().all(|protocol| protocol == self.protocol);
        assert!(uses_expected_protocol || std::thread::panicking(), "{upgrades:?}");
    }
}

fn lossy_text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}

async fn exec_returns_output_and_exit_code(age: &str) {
    let kubectl = KubectlClient::new(age).await;
    let output = kubectl.run(&["exec", "p", "--", "sh", "-c", "echo out; echo err >&2; exit 7"], None).await;
    assert_eq!(lossy_text(&output.stdout), "out\n");
    assert!(lossy_text(&output.stderr).contains("err\n"), "{}", lossy_text(&output.stderr));
    assert_eq!(output.status.code(), Some(7), "{}", lossy_text(&output.stderr));
    let output = kubectl.run(&["exec", "p", "--", "true"], None).await;
    assert_eq!((output.status.code(), &*lossy_text(&output.stderr)), (Some(0), ""));
    let output = kubectl.run(&["exec", "p", "--", "/no/such/program"], None).await;
    assert!(
        lossy_text(&output.stderr).contains("/no/such/program: No such file"),
        "{}",
        lossy_text(&output.stderr)
    );
    assert_eq!(output.status.code(), Some(1));
}

async fn exec_preserves_binary_data(age: &str) {
    let kubectl = KubectlClient::new(age).await;
    let bytes = pseudorandom_bytes(5 * MEGABYTE);
    let output = kubectl.run(&["exec", "-i", "p", "--", "cat"], Some(bytes.clone())).await;
    assert_eq!(output.status.code(), Some(0), "{}", lossy_text(&output.stderr));
    assert!(output.stdout == bytes, "{} of {} bytes came back", output.stdout.len(), bytes.len());
}

/// The client gets all output before the exit code, even if most of its input was never read.
async fn command_may_exit_without_reading_all_input(age: &str) {
    let kubectl = KubectlClient::new(age).await;
    let script = "head -c 3; head -c 3000000 /dev/zero; exit 3";
    let output = kubectl
        .run(&["exec", "-i", "p", "--", "sh", "-c", script], Some(pseudorandom_bytes(20 * MEGABYTE)))
        .await;
    assert_eq!(output.stdout.len(), 3_000_003, "{}", lossy_text(&output.stderr));
    assert_eq!(output.status.code(), Some(3), "{}", lossy_text(&output.stderr));
}

/// A command is killed with its client, even while the client's input is blocked.
async fn killing_the_client_kills_the_command(age: &str) {
    let kubectl = KubectlClient::new(age).await;
    let zeros = std::fs::File::open("/dev/zero").unwrap();
    let script = ["sh", "-c", "echo started; exec sleep 1000"];
    let mut client =
        kubectl.command(&[&["exec", "-i", "p", "--"], &script[..]].concat()).stdin(zeros).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(client.stdout.take().unwrap()).read_line(&mut line).await.unwrap();
    assert_eq!(line, "started\n");
    client.kill().await.unwrap();
    let killed_command =
        tokio::time::timeout(PING_INTERVAL * 3, kubectl.server.runtime.wait_for_killed_command()).await;
    assert_eq!(killed_command.expect("the command is killed"), script);
}

async fn files_are_copied(age: &str) {
    let kubectl = KubectlClient::new(age).await;
    let remote_dir = tempfile::tempdir().unwrap();
    let bytes = pseudorandom_bytes(MEGABYTE);
    std::fs::write(kubectl.home.path().join("here"), &bytes).unwrap();
    let remote_path = format!("p:{}/there", remote_dir.path().display());
    let output = kubectl.run(&["cp", "here", &remote_path], None).await;
    assert_eq!(output.status.code(), Some(0), "{}", lossy_text(&output.stderr));
    assert!(std::fs::read(remote_dir.path().join("there")).unwrap() == bytes);
    let output = kubectl.run(&["cp", &remote_path, "back"], None).await;
    assert_eq!(output.status.code(), Some(0), "{}", lossy_text(&output.stderr));
    assert!(std::fs::read(kubectl.home.path().join("back")).unwrap() == bytes);
}

async fn connections_are_forwarded(age: &str) {
    let kubectl = KubectlClient::new(age).await;
    let (_client, local_port) = kubectl.start_port_forward(start_echo_server().await).await;
    let mut connections = tokio::task::JoinSet::new();
    for number in 0..5 {
        connections.spawn(async move {
            let bytes = pseudorandom_bytes(MEGABYTE + number);
            let (mut read_half, mut write_half) =
                TcpStream::connect(("127.0.0.1", local_port)).await.unwrap().into_split();
            let input = bytes.clone();
            let send = async {
                write_half.write_all(&input).await.unwrap();
                write_half.shutdown().await.unwrap();
            };
            let mut received_bytes = Vec::new();
            let (_, result) = tokio::join!(send, read_half.read_to_end(&mut received_bytes));
            result.unwrap();
            assert!(received_bytes == bytes, "{} of {} bytes came back", received_bytes.len(), bytes.len());
        });
    }
    tokio::time::timeout(Duration::from_secs(60), connections.join_all()).await.expect("no connection hangs");
}

/// A connection that the pod closes ends for kubectl's user, too, even if the user has not closed it.
async fn pod_may_close_a_forwarded_connection_first(age: &str) {
    let kubectl = KubectlClient::new(age).await;
    let (_client, local_port) = kubectl.start_port_forward(start_goodbye_server().await).await;
    for _ in 0..3 {
        let mut stream = TcpStream::connect(("127.0.0.1", local_port)).await.unwrap();
        stream.write_all(b"hello\n").await.unwrap();
        let mut response = String::new();
        let result =
            tokio::time::timeout(Duration::from_secs(20), stream.read_to_string(&mut response)).await;
        result.expect("the connection ends").unwrap();
        assert_eq!(response, "goodbye\n");
    }
}

async fn closed_port_is_reported(age: &str) {
    let kubectl = KubectlClient::new(age).await;
    let port = unused_port();
    let (mut client, local_port) = kubectl.start_port_forward(port).await;
    let mut errors = BufReader::new(client.stderr.take().unwrap()).lines();
    let _stream = TcpStream::connect(("127.0.0.1", local_port)).await.unwrap();
    let line = tokio::time::timeout(Duration::from_secs(20), errors.next_line()).await.expect("it says why");
    let line = line.unwrap().unwrap();
    assert!(
        line.contains(&format!("error forwarding port {port} to pod")) && line.contains("Connection refused"),
        "{line}"
    );
}

macro_rules! test_with_old_and_new_kubectl {
    ($($name:ident),* $(,)?) => {
        mod old { $(#[tokio::test] async fn $name() { super::$name("old").await })* }
        mod new { $(#[tokio::test] async fn $name() { super::$name("new").await })* }
    };
}

test_with_old_and_new_kubectl!(
    exec_returns_output_and_exit_code,
    exec_preserves_binary_data,
    command_may_exit_without_reading_all_input,
    killing_the_client_kills_the_command,
    files_are_copied,
    connections_are_forwarded,
    pod_may_close_a_forwarded_connection_first,
    closed_port_is_reported,
);
