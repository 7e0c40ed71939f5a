//! Tests that buffered log records reach the log file.

use std::fs;

use runtime::ContainerRuntime;
use rustix::process::{Pid, Signal, kill_process};

use crate::common::{TestNode, wait_until};

/// Starts a container that prints one line, and waits until its shim has buffered that line.
async fn start_with_buffered_line(node: &TestNode, id: &str) {
    node.runtime.start_container(node.container_spec(id, "echo last words; exec sleep 1000")).await.unwrap();
    let library = fs::read_link(node.dir.path().join("lib/containers").join(id).join("library")).unwrap();
    let is_buffered =
        || fs::read(library.with_file_name("log-buffer")).ok()?.ends_with(b"words\n").then_some(());
    wait_until("the line is buffered", async || is_buffered()).await;
    assert_eq!(fs::metadata(node.dir.path().join("logs").join(id)).unwrap().len(), 0);
}

fn signal_shim(node: &TestNode, id: &str, signal: Signal) {
    let state = fs::read(node.dir.path().join("lib/containers").join(id).join("state.json")).unwrap();
    let state: serde_json::Value = serde_json::from_slice(&state).unwrap();
    let pid = state["shim"]["pid"].as_i64().unwrap().try_into().unwrap();
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}

#[tokio::test]
async fn process_that_opens_a_log_reads_the_buffered_lines() {
    let mut node = TestNode::new().await;
    start_with_buffered_line(&node, "a").await;
    node.restart_runtime().await;
    assert_eq!(node.read_output("a"), "last words\n");
    assert!(node.runtime.get_container("a").await.unwrap().pid.is_some());
    node.clean_up().await;
}

#[tokio::test]
async fn buffered_lines_survive_the_end_of_the_container_or_its_shim() {
    let node = TestNode::new().await;
    for id in ["crashed", "killed", "terminated"] {
        start_with_buffered_line(&node, id).await;
    }
    node.runtime.signal_container("crashed", 9).await.unwrap();
    signal_shim(&node, "killed", Signal::KILL);
    for id in ["crashed", "killed"] {
        node.runtime.wait_for_exit(id).await.unwrap();
        assert_eq!(node.read_output(id), "last words\n", "{id}");
    }
    // At the end of a shutdown, no agent saves the buffer. Without its name, only the shim can read the buffer.
    let library = fs::read_link(node.dir.path().join("lib/containers/terminated/library")).unwrap();
    fs::remove_file(library.with_file_name("log-buffer")).unwrap();
    signal_shim(&node, "terminated", Signal::TERM);
    node.runtime.wait_for_exit("terminated").await.unwrap();
    assert_eq!(node.read_output("terminated"), "last words\n");
    node.clean_up().await;
}
