//! Tests the kubelet's HTTP API over real connections. The submodules test exec and port-forward by protocol.

use api_client::testing::FakeApiServer;
use axum::Router;
use compatibility::{metrics_docs, recorded_interfaces};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::testing::{FakeRuntime, POD_PATH};
use crate::{Kubelet, KubeletConfig};

mod kubectl;
mod node_endpoints;
mod spdy;
mod websocket;

struct TestKubeletServer {
    api: FakeApiServer,
    kubelet: std::sync::Arc<Kubelet>,
    runtime: std::sync::Arc<FakeRuntime>,
    address: std::net::SocketAddr,
    state: tempfile::TempDir,
}

/// Starts a kubelet with one running pod, and serves its API on a local port.
async fn start_server() -> TestKubeletServer {
    start_wrapped_server(|kubelet| kubelet).await
}

/// Like `start_server`, but `wrap` can add routes or middleware to the kubelet's API.
async fn start_wrapped_server(wrap: impl FnOnce(Router) -> Router) -> TestKubeletServer {
    let (api, runtime) = (FakeApiServer::new(), std::sync::Arc::new(FakeRuntime::new()));
    let state = tempfile::tempdir().unwrap();
    let config = KubeletConfig {
        node_name: "n1".into(),
        state_dir: state.path().to_owned(),
        log_directories: crate::LogDirectories {
            pod_logs_dir: state.path().join("log/pods"),
            container_links_dir: state.path().join("log/containers"),
        },
        can_mount: false,
        ..KubeletConfig::default()
    };
    let kubelet = Kubelet::new(config, api.client(), runtime.clone(), runtime.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = wrap(kubelet.router());
    tokio::spawn(async move { axum::serve(listener, router).await });
    tokio::spawn(kubelet.clone().run(CancellationToken::new()));
    let pod = json!({
        "metadata": {"name": "p", "namespace": "default", "uid": "u1"},
        "spec": {"containers": [{"name": "c", "image": "img"}]},
    });
    api.put(POD_PATH, pod);
    api.wait_until(POD_PATH, "running", |pod| pod["status"]["phase"] == "Running").await;
    TestKubeletServer { api, kubelet, runtime, address, state }
}

async fn get_path(server: &TestKubeletServer, path: &str) -> (u16, String) {
    send_request(server, "GET", path).await
}

async fn send_request(server: &TestKubeletServer, method: &str, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let request = format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    (status, response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

/// Starts a server that returns everything it receives. Returns its port.
async fn start_echo_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut read_half, mut write_half) = stream.split();
                let _ = tokio::io::copy(&mut read_half, &mut write_half).await;
            });
        }
    });
    port
}

/// Starts a server that reads a line, answers `goodbye` and closes the connection before the client does.
/// Returns its port.
async fn start_goodbye_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut line = [0; 6];
            let _ = stream.read_exact(&mut line).await;
            let _ = stream.write_all(b"goodbye\n").await;
        }
    });
    port
}

/// Returns a port on which nothing listens. Its socket stays open, so the kernel gives the port to no other test.
fn unused_port() -> u16 {
    let socket = Box::leak(Box::new(tokio::net::TcpSocket::new_v4().unwrap()));
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.local_addr().unwrap().port()
}

/// Returns pseudorandom bytes. They do not repeat, so a test notices chunks that are lost or swapped.
fn pseudorandom_bytes(length: usize) -> Vec<u8> {
    let mut state = 0x2545_f491_4f6c_dd1du64;
    std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        (state >> 24) as u8
    })
    .take(length)
    .collect()
}

#[tokio::test]
async fn invalid_requests_get_error_statuses() {
    let server = start_server().await;
    for (path, status) in [
        ("/containerLogs/default/none/c", 404),
        ("/containerLogs/default/p/none", 404),
        ("/containerLogs/default/p/c?previous=true", 400),
        ("/exec/default/p/c?command=x", 400),
        ("/exec/default/p/c", 400),
        ("/nothing", 404),
        ("/healthz", 200),
    ] {
        assert_eq!(get_path(&server, path).await.0, status, "{path}");
    }
}

#[tokio::test]
async fn routes_of_earlier_versions_are_served() {
    let server = start_server().await;
    for (path, methods) in recorded_interfaces::recorded_routes("kubelet") {
        for method in methods {
            let (status, _) = send_request(&server, &method, &path).await;
            if [404, 405].contains(&status) {
                recorded_interfaces::fail_incompatible(format_args!(
                    "the kubelet answers {status} to {method} {path}"
                ));
            }
        }
    }
}

#[tokio::test]
async fn unknown_protocols_are_rejected() {
    let server = start_server().await;
    let exec = "/exec/default/p/c?command=x&stdout=1";
    let websocket = "upgrade: websocket\r\nsec-websocket-version: 13\r\n\
        sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\nsec-websocket-protocol: ";
    let spdy = "upgrade: SPDY/3.1\r\nx-stream-protocol-version: ";
    for (path, headers, status) in [
        (exec, format!("{websocket}v9.channel.k8s.io"), 400),
        (exec, format!("{spdy}v9.channel.k8s.io"), 403),
        ("/exec/default/p/c?command=x", format!("{spdy}v4.channel.k8s.io"), 400),
        ("/portForward/default/p", format!("{websocket}v4.channel.k8s.io"), 400),
        ("/portForward/default/p?ports=80,x", format!("{websocket}v4.channel.k8s.io"), 400),
        ("/portForward/default/p?ports=80", format!("{websocket}v9.channel.k8s.io"), 400),
        ("/portForward/default/p", format!("{spdy}v4.channel.k8s.io"), 403),
        ("/portForward/default/p", "upgrade: h2c".into(), 400),
    ] {
        let line = format!("GET {path} HTTP/1.1");
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let request = format!("{line}\r\nhost: x\r\nconnection: Upgrade\r\n{headers}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = [0; 12];
        stream.read_exact(&mut response).await.unwrap();
        assert_eq!(response, format!("HTTP/1.1 {status}").as_bytes(), "{path} {headers}");
    }
}

#[tokio::test]
async fn container_that_does_not_restart_has_no_previous_log() {
    let server = start_server().await;
    let path = "/api/v1/namespaces/default/pods/job";
    let pod = json!({
        "metadata": {"name": "job", "namespace": "default", "uid": "u2"},
        "spec": {"restartPolicy": "OnFailure", "containers": [{"name": "work", "image": "img"}]},
    });
    server.api.put(path, pod);
    let wait_until_running = async |count: u64| {
        let is_running = |pod: &Value| {
            let status = &pod["status"]["containerStatuses"][0];
            status["restartCount"] == count && status["state"]["running"].is_object()
        };
        server.api.wait_until(path, "running", is_running).await;
        server.runtime.running_container_id("work").unwrap()
    };
    let previous_log_path = "/containerLogs/default/job/work?previous=true";
    let not_found_message = "previous terminated container \"work\" in pod \"job\" not found";
    let first_id = wait_until_running(0).await;
    assert_eq!(get_path(&server, previous_log_path).await, (400, not_found_message.to_owned()));
    let log = server.state.path().join("log/pods/default_job_u2/work/0.log");
    std::fs::write(log, "2026-01-01T00:00:01Z stdout F failed\n").unwrap();
    server.runtime.exit_container(&first_id, 1);
    let second_id = wait_until_running(1).await;
    server.runtime.exit_container(&second_id, 0);
    server.api.wait_until(path, "complete", |pod| pod["status"]["phase"] == "Succeeded").await;
    assert!(
        get_path(&server, previous_log_path).await.1.contains("failed"),
        "the log of the run before the last one"
    );
    server.runtime.lock_state().containers.remove(&first_id);
    assert_eq!(get_path(&server, previous_log_path).await, (400, not_found_message.to_owned()));
}

#[tokio::test]
async fn container_that_is_starting_has_no_log() {
    let server = start_server().await;
    let path = "/api/v1/namespaces/default/pods/job";
    let pod = json!({
        "metadata": {"name": "job", "namespace": "default", "uid": "u2"},
        "spec": {"containers": [{"name": "work", "image": "img"}]},
    });
    server.api.put(path, pod);
    server.api.wait_until(path, "running", |pod| pod["status"]["phase"] == "Running").await;
    let id = server.runtime.running_container_id("work").unwrap();
    server.runtime.lock_state().containers.get_mut(&id).unwrap().started_at = None;
    let (status, message) = get_path(&server, "/containerLogs/default/job/work").await;
    assert!(status == 400 && message.contains("is waiting to start"), "{status} {message}");
}

#[tokio::test]
async fn logs_are_followed_to_their_end() {
    let server = start_server().await;
    let log = server.state.path().join("log/pods/default_p_u1/c/0.log");
    let line = |second: u32, text: &str| format!("2026-01-01T00:00:{second:02}.5Z stdout F {text}\n");
    std::fs::write(&log, line(1, "one") + &line(2, "two")).unwrap();
    let mut stream = TcpStream::connect(server.address).await.unwrap();
    let request = b"GET /containerLogs/default/p/c?follow=true&tailLines=1 HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let mut output = String::new();
    let mut read_until = async |text: &str, output: &mut String| {
        while !output.contains(text) {
            let mut buffer = [0; 1024];
            let length = stream.read(&mut buffer).await.unwrap();
            assert!(length > 0, "ended before {text}: {output}");
            output.push_str(&String::from_utf8_lossy(&buffer[..length]));
        }
    };
    read_until("two\n", &mut output).await;
    let append = |text: String| {
        use std::io::Write;
        std::fs::OpenOptions::new().append(true).open(&log).unwrap().write_all(text.as_bytes()).unwrap();
    };
    append(line(3, "three"));
    read_until("three\n", &mut output).await;
    // The runtime rotates the log.
    append(line(4, "four"));
    std::fs::rename(&log, log.with_file_name("0.log.20260101-000004")).unwrap();
    std::fs::write(&log, line(5, "five")).unwrap();
    read_until("five\n", &mut output).await;
    server.runtime.exit_container(&server.runtime.running_container_id("c").unwrap(), 0);
    read_until("\r\n0\r\n", &mut output).await;
    assert!(!output.contains("one") && output.contains("four"), "{output}");
    let (_, text) =
        get_path(&server, "/containerLogs/default/p/c?previous=true&timestamps=true&limitBytes=31").await;
    assert!(text.contains("2026-01-01T00:00:01.5Z one\n2026\r\n"), "{text}");
}
