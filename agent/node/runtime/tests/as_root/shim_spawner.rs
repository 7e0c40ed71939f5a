//! Tests the process that forks the shims.

use std::fs;
use std::os::fd::AsRawFd;
use std::path::Path;

use runtime::{ContainerRuntime, ExecSpec, LibcontainerRuntime};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::{TestNode, runtime_config, wait_until};

/// Returns the first word after `name` in a file of `/proc/<pid>`.
fn read_field(pid: i32, file: &str, name: &str) -> String {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    let value = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    value.split_whitespace().next().unwrap().to_owned()
}

fn parent_of(pid: i32) -> i32 {
    read_field(pid, "status", "PPid:").parse().unwrap()
}

/// Starts a container, and returns the PID of its shim.
async fn start_shim(node: &TestNode, id: &str) -> i32 {
    let container = node.runtime.start_container(node.container_spec(id, "exec sleep 1000")).await.unwrap();
    parent_of(container.pid.unwrap().cast_signed())
}

async fn wait_until_reaped(pid: i32) {
    let path = format!("/proc/{pid}");
    wait_until("the process is reaped", async || (!Path::new(&path).exists()).then_some(())).await;
}

#[tokio::test]
async fn shims_share_a_spawner_that_ends_with_the_last_shim() {
    let node = TestNode::new().await;
    let (first_shim, second_shim) = tokio::join!(start_shim(&node, "a"), start_shim(&node, "b"));
    let spawner = parent_of(first_shim);
    assert_eq!(parent_of(second_shim), spawner);
    assert_eq!(read_field(spawner, "status", "Name:"), "bramble-spawner");
    wait_until("the spawner has only its standard streams", async || {
        (fs::read_dir(format!("/proc/{spawner}/fd")).unwrap().count() == 3).then_some(())
    })
    .await;
    let memory_kib = |name| read_field(first_shim, "smaps_rollup", name).parse::<u64>().unwrap();
    assert!(memory_kib("Pss_Anon:") < memory_kib("Anonymous:"), "the shim shares no memory");
    node.runtime.signal_container("a", 9).await.unwrap();
    wait_until_reaped(first_shim).await;
    assert_eq!(parent_of(start_shim(&node, "c").await), spawner);
    for id in ["b", "c"] {
        node.runtime.signal_container(id, 9).await.unwrap();
    }
    wait_until_reaped(spawner).await;
    assert_eq!(node.run_container(node.container_spec("d", "exit 3")).await.0, 3);
    node.clean_up().await;
}

#[tokio::test]
async fn killed_spawner_affects_no_container() {
    let node = TestNode::new().await;
    let spawner = parent_of(start_shim(&node, "a").await);
    kill_process(Pid::from_raw(spawner).unwrap(), Signal::KILL).unwrap();
    let (first_shim, second_shim) = tokio::join!(start_shim(&node, "b"), start_shim(&node, "c"));
    assert_eq!(parent_of(first_shim), parent_of(second_shim));
    wait_until_reaped(spawner).await;
    assert!(node.runtime.get_container("a").await.unwrap().exit.is_none());
    node.runtime.signal_container("a", 9).await.unwrap();
    let exit = node.runtime.wait_for_exit("a").await.unwrap();
    assert_eq!((exit.signal, exit.error), (Some(9), None));
    node.clean_up().await;
}

#[tokio::test]
async fn containers_and_commands_start_after_the_binary_was_deleted() {
    let mut node = TestNode::new().await;
    let mut config = runtime_config(node.dir.path(), &node.cgroup_root, Default::default());
    let link = config.helper_program.with_extension(std::process::id().to_string());
    fs::hard_link(&config.helper_program, &link).unwrap();
    let program = fs::File::open(&link).unwrap();
    fs::remove_file(link).unwrap();
    // Like `/proc/self/exe` of an agent during an upgrade, this path leads to a deleted file.
    config.helper_program = format!("/proc/self/fd/{}", program.as_raw_fd()).into();
    node.runtime = LibcontainerRuntime::open(config).await.unwrap();
    start_shim(&node, "a").await;
    let command = ["sh", "-c", "exit 3"].map(String::from).into();
    let streams = node.runtime.exec_in_container("a", ExecSpec { command, tty: false, stdin: false }).await;
    assert_eq!(streams.unwrap().exit.await.unwrap().unwrap(), 3);
    node.clean_up().await;
}

#[test]
fn helper_refuses_to_run_from_a_writable_mount() {
    let mut helper = std::process::Command::new(env!("CARGO_BIN_EXE_runtime-helper"));
    let output = helper.args(["exec", "/nonexistent"]).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("writable mount"), "{output:?}");
}
