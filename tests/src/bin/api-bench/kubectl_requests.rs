//! Measures lists as kubectl requests them: as Tables, in pages of 500, and compressed.

use std::io::Read;
use std::time::Instant;

use flate2::read::MultiGzDecoder;
use hyper::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::bench_target::{BenchTarget, Http1Client};
use crate::{
    BenchError, LIST_COUNT, PARALLEL_CONNECTIONS, POD_COUNT, PODS_PATH, Result, create_pods, delete_pods,
    milliseconds_since, print_percentile,
};

const TABLE_TYPES: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json;as=Table;v=v1beta1;g=meta.k8s.io,application/json";
const JSON_TYPE: &str = "application/json";
/// kubectl's default `--chunk-size`.
const PAGE_SIZE: usize = 500;
const NEW_POD_COUNT: usize = 100;

/// The status of a running pod, as the kubelet writes it.
fn running_status(number: usize) -> Value {
    let time = "2026-01-01T00:00:00Z";
    let condition = |kind: &str| json!({"type": kind, "status": "True", "lastProbeTime": null, "lastTransitionTime": time, "observedGeneration": 1});
    let ip = format!("10.42.{}.{}", number / 250, number % 250 + 2);
    let types = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];
    json!({"status": {
        "phase": "Running", "hostIP": "192.168.1.10", "hostIPs": [{"ip": "192.168.1.10"}], "podIP": ip,
        "podIPs": [{"ip": ip}], "startTime": time, "conditions": types.map(condition),
        "containerStatuses": [{
            "name": "main", "image": "example.org/app:1", "ready": true, "started": true, "restartCount": 0,
            "imageID": "example.org/app@sha256:0f3a6f0c1b2d4e5f60718293a4b5c6d7e8f90a1b2c3d4e5f60718293a4b5c6d7",
            "containerID": format!("containerd://{number:064x}"), "lastState": {},
            "state": {"running": {"startedAt": time}},
        }],
    }})
}

pub async fn report_running_pods(target: &BenchTarget) -> Result<()> {
    let mut client = target.connect_http1().await?;
    for number in 0..POD_COUNT {
        let uri = format!("{PODS_PATH}/pod-{number}/status?fieldManager=kubelet");
        client.fetch_body(Method::PATCH, &uri, Some(&running_status(number))).await?;
    }
    Ok(())
}

/// Lists all pods in pages and returns the time in milliseconds. It does not include the time to decode the
/// pages.
async fn list_pods(client: &mut Http1Client, accept: &str, page_size: usize) -> Result<f64> {
    let (mut duration, mut count, mut continue_token) = (0.0, 0, String::new());
    loop {
        let uri = format!("{PODS_PATH}?limit={page_size}&continue={continue_token}");
        let start = Instant::now();
        let body = client.fetch_encoded(uri.trim_end_matches("&continue="), accept, "gzip").await?;
        duration += milliseconds_since(start);
        let mut text = Vec::new();
        if body.starts_with(&[0x1f, 0x8b]) {
            MultiGzDecoder::new(&*body).read_to_end(&mut text)?;
        } else {
            text.extend_from_slice(&body);
        }
        let page: Value = serde_json::from_slice(&text)?;
        let items = if page["kind"] == "Table" { &page["rows"] } else { &page["items"] };
        count += items.as_array().map_or(0, Vec::len);
        match page["metadata"]["continue"].as_str() {
            Some(token) => continue_token = token.to_owned(),
            None if count == POD_COUNT => return Ok(duration),
            None => return Err(format!("the pages have {count} pods").into()),
        }
    }
}

/// Measures lists of running pods in the formats that clients request.
pub async fn measure_lists(target: &BenchTarget) -> Result<()> {
    let mut client = target.connect_http1().await?;
    for (name, accept, page_size) in [
        ("1,000 running pods as Table, in pages as kubectl get", TABLE_TYPES, PAGE_SIZE),
        ("1,000 running pods as one Table", TABLE_TYPES, 0),
        ("1,000 running pods as JSON, in pages", JSON_TYPE, PAGE_SIZE),
    ] {
        let mut times = Vec::new();
        for _ in 0..LIST_COUNT {
            times.push(list_pods(&mut client, accept, page_size).await?);
        }
        print_percentile(name, &mut times, 50)?;
    }
    Ok(())
}

/// Measures the response times of eight clients that read pods, while another client creates more pods and
/// a third one lists all pods over and over.
pub async fn measure_reads_during_creation(target: &BenchTarget) -> Result<()> {
    let mut readers = JoinSet::new();
    let (stop, is_stopped) = tokio::sync::watch::channel(false);
    for reader in 0..PARALLEL_CONNECTIONS {
        let (mut client, is_stopped) = (target.connect_http1().await?, is_stopped.clone());
        readers.spawn(async move {
            let mut times = Vec::new();
            while !*is_stopped.borrow() {
                let uri =
                    format!("{PODS_PATH}/pod-{}", (times.len() * PARALLEL_CONNECTIONS + reader) % POD_COUNT);
                let start = Instant::now();
                client.fetch_body(Method::GET, &uri, None).await?;
                times.push(milliseconds_since(start));
            }
            Ok::<_, BenchError>(times)
        });
    }
    let mut client = target.connect_http1().await?;
    let lister = tokio::spawn(async move {
        while !*is_stopped.borrow() {
            client.fetch_encoded(&format!("{PODS_PATH}?limit={PAGE_SIZE}"), TABLE_TYPES, "gzip").await?;
        }
        Ok::<_, BenchError>(())
    });
    create_pods(target, "new", NEW_POD_COUNT, 1).await?;
    stop.send(true)?;
    lister.await??;
    let mut times = Vec::new();
    while let Some(result) = readers.join_next().await {
        times.extend(result??);
    }
    let name = "get, eight readers during creation and lists of pods";
    print_percentile(name, &mut times, 50)?;
    print_percentile(&format!("{name}: p99"), &mut times, 99)?;
    delete_pods(target, "new").await
}
