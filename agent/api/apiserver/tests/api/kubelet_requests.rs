//! Tests of requests that the server forwards to a kubelet, with a fake kubelet.

use super::*;
use hyper::service::service_fn;
use parking_lot::Mutex;
use std::convert::Infallible;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// A fake kubelet that records request paths, answers with a log line, and echoes upgraded streams.
#[derive(Clone, Default)]
pub struct FakeKubelet {
    /// The response to `/stats/summary`.
    pub summary: Value,
    pub requested_paths: Arc<Mutex<Vec<String>>>,
}

impl FakeKubelet {
    async fn handle_request(
        self,
        mut request: Request<hyper::body::Incoming>,
    ) -> Result<http::Response<Body>, Infallible> {
        self.requested_paths.lock().push(format!("{} {}", request.method(), request.uri()));
        assert!(!request.headers().contains_key(header::AUTHORIZATION));
        assert!(!format!("{:?}", request.headers()).contains("bearer"));
        if request.uri() == "/stats/summary?only_cpu_and_memory=true" {
            return Ok(http::Response::new(Body::from(self.summary.to_string())));
        }
        let Some(protocol) = request.headers().get(header::UPGRADE).cloned() else {
            return Ok(http::Response::new(Body::from("a line\n")));
        };
        let upgrade = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            let mut stream = TokioIo::new(upgrade.await.unwrap());
            let mut word = [0; 4];
            stream.read_exact(&mut word).await.unwrap();
            stream.write_all(&word).await.unwrap();
        });
        let response = http::Response::builder().status(101).header(header::UPGRADE, protocol);
        Ok(response.header(header::CONNECTION, "Upgrade").body(Body::empty()).unwrap())
    }
}

#[async_trait::async_trait]
impl KubeletConnector for FakeKubelet {
    async fn connect(&self, node: &Value) -> std::io::Result<Box<dyn BidirectionalStream>> {
        assert_eq!(node["metadata"]["name"], "n1");
        let (client_stream, server_stream) = tokio::io::duplex(4096);
        let kubelet = self.clone();
        let service = service_fn(move |request| kubelet.clone().handle_request(request));
        let connection =
            hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(server_stream), service);
        tokio::spawn(connection.with_upgrades());
        Ok(Box::new(client_stream))
    }
}

pub async fn create_running_pod(server: &TestApiServer, name: &str, mut pod: Value) {
    pod["spec"]["nodeName"] = "n1".into();
    server.create_object(PODS_PATH, pod).await;
    if server.get("/api/v1/nodes/n1").await.code == 404 {
        server.create_object("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    }
    let status = json!({"status": {"phase": "Running", "containerStatuses": [{"name": "main", "ready": true,
        "restartCount": 0, "image": "busybox", "imageID": "", "state": {"running": {"startedAt": "2026-01-01T00:00:00Z"}}}]}});
    server.patch(&format!("{PODS_PATH}/{name}/status"), "merge", status).await.expect_code(200);
}

#[tokio::test]
async fn logs_are_read_from_the_kubelet() {
    let kubelet = FakeKubelet::default();
    let server = TestApiServer::with_kubelet_connector(Arc::new(kubelet.clone()), 64).await;
    create_running_pod(&server, "web", pod_manifest("web")).await;
    assert_eq!(
        server.get(&format!("{PODS_PATH}/web/log?follow=true&tailLines=5")).await.expect_code(200),
        "a line\n"
    );
    let requested_paths = kubelet.requested_paths.lock().clone();
    assert_eq!(requested_paths, ["GET /containerLogs/default/web/main?follow=true&tailLines=5"]);
}

#[tokio::test]
async fn errors_explain_why_logs_and_exec_are_unavailable() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("waiting")).await;
    assert_eq!(server.get(&format!("{PODS_PATH}/waiting/log")).await.expect_code(204), "");
    let (_, message) = server.get(&format!("{PODS_PATH}/waiting/exec?command=sh")).await.expect_failure(400);
    assert_eq!(message, "pod waiting does not have a host assigned");
    let mut pod = pod_manifest("two");
    pod["spec"]["containers"] = json!([{"name": "main", "image": "a"}, {"name": "b", "image": "b"}]);
    create_running_pod(&server, "two", pod).await;
    let (_, message) = server.get(&format!("{PODS_PATH}/two/log")).await.expect_failure(400);
    assert_eq!(message, "a container name must be specified for pod two, choose one of: [main b]");
    let (_, message) = server.get(&format!("{PODS_PATH}/two/log?container=main")).await.expect_failure(500);
    assert!(message.contains("n1") && message.contains("no route to host"), "{message}");
}

#[tokio::test]
async fn exec_attach_and_port_forward_relay_data_both_ways() {
    let kubelet = FakeKubelet::default();
    let server = TestApiServer::with_kubelet_connector(Arc::new(kubelet.clone()), 64).await;
    create_running_pod(&server, "web", pod_manifest("web")).await;
    let mut expected = Vec::new();
    for (method, protocol, api_path, kubelet_path) in [
        (
            Method::GET,
            "websocket",
            "exec?command=sh&stdin=true",
            "exec/default/web/main?command=sh&stdin=true",
        ),
        (
            Method::POST,
            "SPDY/3.1",
            "exec?command=sh&stdin=true",
            "exec/default/web/main?command=sh&stdin=true",
        ),
        (
            Method::GET,
            "websocket",
            "attach?container=main&stdin=true",
            "attach/default/web/main?container=main&stdin=true",
        ),
        (Method::POST, "SPDY/3.1", "attach?stdout=true", "attach/default/web/main?stdout=true"),
        (Method::GET, "websocket", "portforward", "portForward/default/web"),
        (Method::POST, "SPDY/3.1", "portforward?ports=80", "portForward/default/web?ports=80"),
    ] {
        expected.push(format!("{method} /{kubelet_path}"));
        let mut sender = server.open_connection().await;
        let request = Request::builder()
            .method(method)
            .uri(format!("{PODS_PATH}/web/{api_path}"))
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, protocol)
            .header(header::AUTHORIZATION, "Bearer secret")
            .body(Body::empty())
            .unwrap();
        let mut response = sender.send_request(request).await.unwrap();
        assert_eq!(response.status(), 101);
        assert_eq!(response.headers().get(header::UPGRADE).unwrap(), protocol);
        let mut stream = TokioIo::new(hyper::upgrade::on(&mut response).await.unwrap());
        stream.write_all(b"ping").await.unwrap();
        let mut word = [0; 4];
        stream.read_exact(&mut word).await.unwrap();
        assert_eq!(&word, b"ping");
    }
    let requested_paths = kubelet.requested_paths.lock().clone();
    assert_eq!(requested_paths, expected);
}
