//! Serves the status pages with sample data on 127.0.0.1: `cargo run -p dashboard --example sample [port]`.
//! With `away` as the second argument, the API becomes unavailable after the first page was requested.

#[allow(missing_docs, dead_code)]
#[path = "../tests/pages/fake.rs"]
mod fake;

use fake::{FakeApi, WATCH_COUNT, event_object, node_object, pod_object, test_config, test_raft_status};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use std::time::Duration;

fn timestamp_seconds_ago(seconds: i64) -> String {
    let time = Timestamp::now() - SignedDuration::from_secs(seconds);
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn add_sample_objects(api: &FakeApi) {
    api.put_object(
        "nodes",
        node_object("pi-100", "192.168.1.100", "True", &[], &timestamp_seconds_ago(7_900)),
    );
    api.put_object(
        "nodes",
        node_object("pi-101", "192.168.1.101", "Unknown", &[], &timestamp_seconds_ago(8_000)),
    );
    api.put_object(
        "nodes",
        node_object("pi-102", "192.168.1.102", "True", &["master"], &timestamp_seconds_ago(8_100)),
    );
    let running = json!({ "running": {} });
    for (name, node) in [("rq0hv", "pi-100"), ("t7x2k", "pi-102"), ("w9d4m", "pi-100")] {
        api.put_object(
            "pods",
            pod_object(
                &format!("my-nginx-6f8c7b5d9-{name}"),
                node,
                "Running",
                running.clone(),
                true,
                &timestamp_seconds_ago(3_000),
            ),
        );
    }
    for (name, phase, state) in [
        ("hello-kube-5d4f9-8kzlp", "Running", json!({ "waiting": { "reason": "CrashLoopBackOff" } })),
        ("hello-kube-5d4f9-c2v6n", "Pending", json!({ "waiting": { "reason": "ContainerCreating" } })),
        (
            "backup-29384-lq7wd",
            "Succeeded",
            json!({ "terminated": { "exitCode": 0, "reason": "Completed" } }),
        ),
    ] {
        api.put_object("pods", pod_object(name, "pi-102", phase, state, false, &timestamp_seconds_ago(400)));
    }
    for (name, kind, ip, external, port) in [
        ("kubernetes", "ClusterIP", "10.0.0.1", json!([]), json!({ "port": 443 })),
        ("my-nginx", "ClusterIP", "10.0.0.37", json!([]), json!({ "port": 80 })),
        (
            "hello-kube",
            "LoadBalancer",
            "10.0.0.55",
            json!(["192.168.1.102"]),
            json!({ "port": 8300, "nodePort": 30123 }),
        ),
    ] {
        api.put_object(
            "services",
            json!({ "metadata": { "namespace": "default", "name": name, "creationTimestamp": timestamp_seconds_ago(5_000) },
            "spec": { "type": kind, "clusterIP": ip, "externalIPs": external, "ports": [port] } }),
        );
    }
    api.put_object(
        "events",
        event_object(
            "a",
            "Normal",
            "Pulled",
            "Container image \"luxas/nginx-test\" already present on machine",
            &timestamp_seconds_ago(75),
        ),
    );
    api.put_object("events", event_object("b", "Warning", "BackOff",
        "Back-off restarting failed container hello-kube in pod hello-kube-5d4f9-8kzlp_default(4f0c2c3e-6a51-4f0e-9d2b-1b0b1c1d1e1f)", &timestamp_seconds_ago(12)));
    api.put_object(
        "events",
        event_object(
            "c",
            "Normal",
            "NodeNotReady",
            "Node pi-101 status is now: NodeNotReady",
            &timestamp_seconds_ago(240),
        ),
    );
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let port: u16 = arguments.next().map_or(Ok(8080), |port| port.parse())?;
    let api = FakeApi::default();
    add_sample_objects(&api);
    let (status, receiver) = tokio::sync::watch::channel(test_raft_status());
    let router = dashboard::StatusPages::new(test_config(), api.sources(receiver)).router;
    let becomes_unavailable = arguments.next().as_deref() == Some("away");
    tokio::spawn(async move {
        if becomes_unavailable {
            api.wait_for_open_watches(WATCH_COUNT).await;
            api.set_down(true);
            status.send_modify(|raft| raft.leader = None);
        }
        let mut clock = tokio::time::interval(Duration::from_secs(3));
        loop {
            clock.tick().await;
            status.send_modify(|raft| {
                (raft.committed, raft.applied, raft.last_index) =
                    (raft.last_index, raft.last_index, raft.last_index + 1)
            });
        }
    });
    let listener = tokio::net::TcpListener::bind(("127.0.0.1", port)).await?;
    axum::serve(listener, router).await?;
    Ok(())
}
