//! Measures how long it takes to start and to remove containers, and how much memory a shim needs.
//!
//! Run it as root with `cargo bench -p runtime --bench containers`. It fails if a container fails.

// The benchmark panics on errors.
#![allow(clippy::unwrap_used)]

#[path = "../tests/as_root/common/mod.rs"]
mod common;

use std::time::{Duration, Instant};

use common::TestNode;
use runtime::ContainerRuntime;

const PARALLEL_CONTAINER_COUNT: usize = 300;
const MAX_CONCURRENT_STARTS: usize = 8;
const SEQUENTIAL_CONTAINER_COUNT: usize = 40;

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let node = TestNode::new().await;
        let mut sequential_start_times = Vec::new();
        for n in 0..SEQUENTIAL_CONTAINER_COUNT {
            let start = Instant::now();
            let id = format!("alone{n}");
            node.runtime.start_container(node.container_spec(&id, "exit 0")).await.unwrap();
            sequential_start_times.push(start.elapsed());
            node.runtime.wait_for_exit(&id).await.unwrap();
            node.runtime.remove_container(&id).await.unwrap();
        }
        print_percentiles("one at a time, start to running", sequential_start_times.into_iter());
        let parallel_start = Instant::now();
        let slots = tokio::sync::Semaphore::new(MAX_CONCURRENT_STARTS);
        let run_container = async |n: usize| {
            let _slot = slots.acquire().await.unwrap();
            let id = format!("c{n}");
            let start = Instant::now();
            node.runtime
                .start_container(node.container_spec(&id, &format!("exit {}", n % 256)))
                .await
                .unwrap();
            let start_duration = start.elapsed();
            let exit = node.runtime.wait_for_exit(&id).await.unwrap();
            assert_eq!(exit.code, (n % 256) as i32);
            node.runtime.remove_container(&id).await.unwrap();
            (start_duration, start.elapsed())
        };
        let times = futures::future::join_all((0..PARALLEL_CONTAINER_COUNT).map(run_container)).await;
        println!(
            "{PARALLEL_CONTAINER_COUNT} containers, {MAX_CONCURRENT_STARTS} at a time: {:?} in all",
            parallel_start.elapsed()
        );
        print_percentiles("start to running", times.iter().map(|t| t.0));
        print_percentiles("start to removed", times.iter().map(|t| t.1));
        print_shim_memory(&node).await;
        node.clean_up().await;
    });
}

fn print_percentiles(title: &str, times: impl Iterator<Item = Duration>) {
    let mut times: Vec<Duration> = times.collect();
    times.sort();
    println!("{title}: p50 {:?}, p99 {:?}", times[times.len() / 2], times[times.len() * 99 / 100]);
}

/// Prints how much memory one shim process uses.
async fn print_shim_memory(node: &TestNode) {
    node.runtime.start_container(node.container_spec("resident", "exec sleep 1000")).await.unwrap();
    let state = std::fs::read(node.dir.path().join("lib/containers/resident/state.json")).unwrap();
    let state: serde_json::Value = serde_json::from_slice(&state).unwrap();
    let rollup = std::fs::read_to_string(format!("/proc/{}/smaps_rollup", state["shim"]["pid"])).unwrap();
    for key in ["Rss:", "Pss:", "Private_Dirty:"] {
        println!("a shim's {}", rollup.lines().find(|l| l.starts_with(key)).unwrap());
    }
}
