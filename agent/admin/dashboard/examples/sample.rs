//! Serves the status pages with sample data on 127.0.0.1: `cargo run -p dashboard --example sample [port] [scenario]`.
//! The scenario is `broken` (the default), `healthy`, or `away`, in which the API becomes unavailable after the first page
//! was requested. The token `reader-token` signs in.

#[allow(missing_docs, dead_code)]
#[path = "../tests/pages/fake.rs"]
mod fake;

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use machine_monitor::{EndedContainer, PodCounters, WorkloadKey};
use problem_kinds::{ObjectFault, ProblemKind, Remedy};
use serde_json::{Value, json};

use fake::{FakeApi, WATCH_COUNT, event_object, node_object, pod_object, test_config, test_raft_status};

/// A Deployment with one pod, and a Service.
struct SampleApplication {
    namespace: &'static str,
    name: &'static str,
    node: &'static str,
    /// The host of its Ingress.
    host: Option<&'static str>,
}

const APPLICATIONS: [SampleApplication; 5] = [
    SampleApplication { namespace: "default", name: "blog", node: "pi-102", host: Some("blog.example.org") },
    SampleApplication {
        namespace: "home",
        name: "home-assistant",
        node: "pi-101",
        host: Some("home.example.org"),
    },
    SampleApplication { namespace: "home", name: "mosquitto", node: "pi-100", host: None },
    SampleApplication {
        namespace: "media",
        name: "jellyfin",
        node: "pi-100",
        host: Some("films.example.org"),
    },
    SampleApplication {
        namespace: "media",
        name: "photos",
        node: "pi-102",
        host: Some("photos.example.org"),
    },
];

fn timestamp_seconds_ago(seconds: i64) -> String {
    let time = Timestamp::now() - SignedDuration::from_secs(seconds);
    time.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn add_application(api: &FakeApi, application: &SampleApplication, is_broken: bool) {
    let SampleApplication { namespace, name, node, host } = *application;
    let created = timestamp_seconds_ago(90_000);
    let put = |plural: &str, mut object: Value| {
        object["metadata"] = json!({"namespace": namespace, "name": name, "creationTimestamp": created,
            "labels": {"kubernetes.io/service-name": name}});
        api.put_object(plural, object);
    };
    let is_crashing = is_broken && name == "jellyfin";
    let is_ready = !(is_crashing || (is_broken && node == "pi-101"));
    let state = match is_crashing {
        true => json!({"waiting": {"reason": "CrashLoopBackOff"}}),
        false => json!({"running": {}}),
    };
    let mut pod = pod_object(&format!("{name}-5d4f9-rq0hv"), node, "Running", state, !is_crashing, &created);
    pod["metadata"]["namespace"] = json!(namespace);
    pod["metadata"]["labels"] = json!({"pod-template-hash": "5d4f9", "app": name});
    pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "apps/v1", "kind": "ReplicaSet",
        "name": format!("{name}-5d4f9"), "uid": name, "controller": true}]);
    pod["spec"]["containers"][0]["resources"] = json!({"requests": {"memory": "256Mi"}});
    pod["status"]["conditions"] =
        json!([{"type": "Ready", "status": if is_ready { "True" } else { "False" }}]);
    api.put_object("pods", pod);
    put("deployments", json!({"status": {"readyReplicas": u8::from(is_ready)}}));
    let cluster_ip = format!("10.0.0.{}", name.len() + 30);
    put(
        "services",
        json!({"spec": {"clusterIP": cluster_ip, "selector": {"app": name}, "ports": [{"port": 80}]}}),
    );
    let endpoint = json!({"addresses": ["10.1.2.7"], "nodeName": node, "conditions": {"ready": is_ready}});
    put("endpointslices", json!({"addressType": "IPv4", "endpoints": [endpoint]}));
    if let Some(host) = host {
        let backend = json!({"service": {"name": name, "port": {"number": 80}}});
        put(
            "ingresses",
            json!({"spec": {"defaultBackend": backend, "rules": [{"host": host}], "tls": [{}]}}),
        );
    }
}

/// Jellyfin leaks memory until it is killed.
fn add_history(api: &FakeApi) {
    let workload = WorkloadKey::new("Deployment", "media", "jellyfin");
    let monitor = api.machines.borrow().workloads.clone();
    for minute in 0..1440 {
        let (workload, memory_bytes, memory_limit_bytes) =
            (workload.clone(), (56 + minute % 400 / 2) << 20, Some(256 << 20));
        monitor.add_counters(&[PodCounters {
            workload,
            memory_bytes,
            memory_limit_bytes,
            ..PodCounters::default()
        }]);
    }
    let [id, node, pod, name, reason] =
        ["1", "pi-100", "jellyfin-5d4f9-x7k2p", "jellyfin", "OOMKilled"].map(str::to_owned);
    let finished_at = Timestamp::now().as_second() - 900;
    let container = EndedContainer {
        id,
        node,
        pod,
        name,
        reason,
        exit_code: 137,
        finished_at,
        last_lines: String::new(),
    };
    monitor.add_ended_container(&workload, container);
}

fn add_copied_volume(api: &FakeApi, application: &SampleApplication, copy_node: &str, used_bytes: u64) {
    let SampleApplication { namespace, name, node, .. } = *application;
    let volume_name = format!("pvc-{name}");
    let hostname = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
    let annotations = json!({"pv.kubernetes.io/provisioned-by": "bramble.io/local-path",
        "bramble.io/copy-interval": "10m", "bramble.io/copy-node": copy_node});
    let status = json!({"phase": "Bound", "capacity": {"storage": "8Gi"}});
    let metadata = json!({"namespace": namespace, "name": name});
    let spec = json!({"claimRef": metadata, "local": {"path": "/v"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [hostname]}]}}});
    let volume = json!({"metadata": {"name": volume_name, "annotations": annotations}, "spec": spec, "status": status});
    api.put_object("persistentvolumes", volume);
    let claim = json!({"metadata": metadata, "spec": {"volumeName": volume_name}, "status": status});
    api.put_object("persistentvolumeclaims", claim);
    let kinds = [json!({"Directory": {"epoch": 1}}), json!({"Copy": {"epoch": 1, "age_seconds": 240}})];
    for (node, kind) in [node, copy_node].into_iter().zip(kinds) {
        let stored = json!({"volume": volume_name, "path": "/v", "kind": kind, "usedBytes": used_bytes, "details": {}});
        api.machines.send_modify(|state| {
            let report = state.usage_reports.entry(node.to_owned()).or_default();
            report.stored_volumes.extend(serde_json::from_value(stored).ok());
        });
    }
}

fn add_sample_objects(api: &FakeApi, is_broken: bool) {
    for (number, roles) in [(100, &[][..]), (101, &[]), (102, &["master"])] {
        let ready = if is_broken && number == 101 { "Unknown" } else { "True" };
        let (name, address) = (format!("pi-{number}"), format!("192.168.1.{number}"));
        let mut node = node_object(&name, &address, ready, roles, &timestamp_seconds_ago(900_000));
        node["status"]["allocatable"] = json!({"memory": "3584Mi"});
        api.put_object("nodes", node);
    }
    APPLICATIONS.iter().for_each(|application| add_application(api, application, is_broken));
    add_copied_volume(api, &APPLICATIONS[1], "pi-102", 412 << 20);
    add_copied_volume(api, &APPLICATIONS[4], "pi-100", 3 << 30);
    let put_event = |kind: &str, reason: &str, message: &str, age: i64| {
        let mut event = event_object(reason, kind, reason, message, &timestamp_seconds_ago(age));
        event["involvedObject"]["name"] = json!("blog-5d4f9-rq0hv");
        api.put_object("events", event);
    };
    put_event("Normal", "Pulled", "Container image \"nginx\" already present on machine", 75);
    if !is_broken {
        return api.machines.send_modify(|state| state.are_machines_healthy = true);
    }
    add_history(api);
    put_event("Warning", "Unhealthy", "Readiness probe failed: cannot connect to the database", 12);
    api.machines.send_modify(|state| {
        state.usage_reports.remove("pi-101");
        state.object_faults.push(
            ObjectFault::new(ProblemKind::CertificateExpired, "Ingress", "default", "blog")
                .with_explanation("The certificate of blog.example.org has expired.")
                .with_remedy(Remedy::new().advise("Renew the certificate in its Secret")),
        );
    });
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut arguments = std::env::args().skip(1);
    let port: u16 = arguments.next().map_or(Ok(8080), |port| port.parse())?;
    let api = FakeApi::default();
    let scenario = arguments.next().unwrap_or_default();
    add_sample_objects(&api, scenario != "healthy");
    let (status, receiver) = tokio::sync::watch::channel(test_raft_status());
    let router = dashboard::StatusPages::new(test_config(), api.sources(receiver)).router;
    let becomes_unavailable = scenario == "away";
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
