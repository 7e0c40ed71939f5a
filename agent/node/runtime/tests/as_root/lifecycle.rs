//! Tests running commands in containers, attaching to them, and recovery after the agent or a shim was
//! killed.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::time::Duration;

use crate::common::{TestNode, wait_until};
use runtime::{ContainerRuntime, ContainerSpec, ExecSpec, ProcessStreams, RuntimeError, TerminalSize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Maximum time until an event that a test expects.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

fn shell_command(script: &str, tty: bool, stdin: bool) -> ExecSpec {
    ExecSpec { command: vec!["sh".into(), "-c".into(), script.into()], tty, stdin }
}

/// Reads the whole output of a command. Returns its exit code, standard output and standard error.
async fn read_exit_code_and_output(mut streams: ProcessStreams) -> (i32, String, String) {
    drop(streams.stdin.take());
    let (mut output, mut error_output) = (Vec::new(), Vec::new());
    let mut stdout = streams.stdout.take().unwrap();
    stdout.read_to_end(&mut output).await.unwrap();
    if let Some(mut stderr) = streams.stderr.take() {
        stderr.read_to_end(&mut error_output).await.unwrap();
    }
    let code = tokio::time::timeout(EVENT_TIMEOUT, streams.exit).await.unwrap().unwrap().unwrap();
    (code, String::from_utf8(output).unwrap(), String::from_utf8(error_output).unwrap())
}

/// Reads from a stream until the output contains `text`.
async fn read_until(stream: &mut (impl tokio::io::AsyncRead + Unpin), text: &str) -> String {
    let mut output = String::new();
    let mut buf = [0; 1024];
    while !output.contains(text) {
        let n = tokio::time::timeout(EVENT_TIMEOUT, stream.read(&mut buf)).await.expect(&output).unwrap();
        assert!(n > 0, "ended without {text}: {output}");
        output.push_str(&String::from_utf8_lossy(&buf[..n]));
    }
    output
}

fn is_sleep_running(argument: &str) -> bool {
    std::fs::read_dir("/proc").unwrap().flatten().any(|e| {
        std::fs::read(e.path().join("cmdline"))
            .is_ok_and(|c| c.starts_with(b"sleep") && c.split(|b| *b == 0).any(|a| a == argument.as_bytes()))
    })
}

#[tokio::test]
async fn exec_has_the_user_and_privileges_of_the_main_process() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "exec sleep 1000");
    spec.user = "web".into();
    spec.supplemental_groups = vec![1234];
    spec.working_dir = "/made".into();
    node.runtime.start_container(spec).await.unwrap();
    let script = "ls -l /proc/self/fd 2>/dev/null | grep -c '^l'; id; pwd; echo $A; \
        grep -E '^(Seccomp|NoNewPrivs|CapEff|CapBnd):' /proc/self/status; ps | grep -c 'sleep 1000'; \
        mount -t tmpfs t /tmp 2>&1; echo oops >&2; exit 9";
    let (code, output, error_output) = read_exit_code_and_output(
        node.runtime.exec_in_container("a", shell_command(script, false, false)).await.unwrap(),
    )
    .await;
    assert_eq!(code, 9, "{output}{error_output}");
    assert!(
        output.starts_with("4\nuid=33(web) gid=34(web) groups=34(web),44(media),1234\n/made\nb\n"),
        "{output}"
    );
    // The expected value for cgroup v2 does not include `CAP_MKNOD`.
    let bounding_set =
        if crate::common::is_cgroup_v2() { "CapBnd:\t00000000a00425fb" } else { "CapBnd:\t00000000a80425fb" };
    for line in ["Seccomp:\t2", "NoNewPrivs:\t0", "CapEff:\t0000000000000000", bounding_set] {
        assert!(output.contains(line), "{line} missing in {output}");
    }
    assert!(output.contains("permission denied") || output.contains("not permitted"), "{output}");
    assert_eq!(error_output, "oops\n");
    // If a signal ends the command, the exit code is 128 plus the signal's number, as in a shell.
    let result = read_exit_code_and_output(
        node.runtime.exec_in_container("a", shell_command("kill -9 $$", false, false)).await.unwrap(),
    )
    .await;
    assert_eq!(result.0, 137);
    node.clean_up().await;
}

#[tokio::test]
async fn exec_has_no_new_privs_and_the_cgroup_of_the_container() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "exec sleep 1000");
    spec.no_new_privileges = true;
    node.runtime.start_container(spec).await.unwrap();
    let script = "grep -E '^(Seccomp|NoNewPrivs):' /proc/self/status; cat /proc/self/cgroup; id";
    let (_, output, _) = read_exit_code_and_output(
        node.runtime.exec_in_container("a", shell_command(script, false, false)).await.unwrap(),
    )
    .await;
    assert!(
        output.contains("Seccomp:\t2") && output.contains("NoNewPrivs:\t1") && output.contains("uid=0"),
        "{output}"
    );
    // In a cgroup namespace, a process sees its own cgroup as the root.
    assert!(
        output.contains(if crate::common::is_cgroup_v2() { "0::/\n" } else { "/pods/pod1/a" }),
        "{output}"
    );
    node.clean_up().await;
}

#[tokio::test]
async fn exec_passes_standard_input_and_reports_start_errors() {
    let node = TestNode::new().await;
    node.runtime.start_container(node.container_spec("a", "exec sleep 1000")).await.unwrap();
    let mut streams =
        node.runtime.exec_in_container("a", shell_command("cat; echo end", false, true)).await.unwrap();
    let mut stdin = streams.stdin.take().unwrap();
    let input = vec![b'x'; 1 << 20];
    let (_, (code, output, _)) = tokio::join!(
        async move {
            stdin.write_all(&input).await.unwrap();
            drop(stdin);
        },
        read_exit_code_and_output(streams)
    );
    assert_eq!((code, output.len()), (0, (1 << 20) + 4));
    let command = ExecSpec { command: vec!["nosuch".into()], tty: false, stdin: false };
    let error = node.runtime.exec_in_container("a", command).await.map(drop).unwrap_err();
    assert!(
        matches!(&error, RuntimeError::StartFailed(message) if message.contains("not found in $PATH")),
        "{error}"
    );
    assert!(matches!(
        node.runtime.exec_in_container("b", shell_command("true", false, false)).await.map(drop),
        Err(RuntimeError::NotFound(_))
    ));
    node.runtime.signal_container("a", 9).await.unwrap();
    node.runtime.wait_for_exit("a").await.unwrap();
    let error =
        node.runtime.exec_in_container("a", shell_command("true", false, false)).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("not running"), "{error}");
    node.clean_up().await;
}

#[tokio::test]
async fn exec_leaves_no_files() {
    let node = TestNode::new().await;
    node.runtime.start_container(node.container_spec("a", "exec sleep 1000")).await.unwrap();
    let bundle = node.dir.path().join("lib/containers/a");
    let count_files =
        || ["", "library", "library/a"].map(|name| std::fs::read_dir(bundle.join(name)).unwrap().count());
    let file_counts = count_files();
    let streams = node.runtime.exec_in_container("a", shell_command("true", false, false)).await.unwrap();
    assert_eq!(read_exit_code_and_output(streams).await.0, 0);
    assert_eq!(count_files(), file_counts);
    node.clean_up().await;
}

#[tokio::test]
async fn exec_can_use_a_terminal() {
    let node = TestNode::new().await;
    node.runtime.start_container(node.container_spec("a", "exec sleep 1000")).await.unwrap();
    let mut streams = node
        .runtime
        .exec_in_container("a", shell_command("test -t 0 && test -t 2 && echo tty; exec sh", true, true))
        .await
        .unwrap();
    let (mut stdin, mut stdout) = (streams.stdin.take().unwrap(), streams.stdout.take().unwrap());
    read_until(&mut stdout, "tty").await;
    let resize = streams.resize.take().unwrap();
    resize.send(TerminalSize { width: 123, height: 45 }).await.unwrap();
    let wait_for_new_size = async {
        loop {
            stdin.write_all(b"stty size; echo $TERM d''one\n").await.unwrap();
            if read_until(&mut stdout, "done").await.contains("45 123") {
                break;
            }
        }
    };
    tokio::time::timeout(EVENT_TIMEOUT, wait_for_new_size).await.unwrap();
    stdin.write_all(b"exit 5\n").await.unwrap();
    let code = tokio::time::timeout(EVENT_TIMEOUT, streams.exit).await.unwrap().unwrap().unwrap();
    assert_eq!(code, 5);
    node.clean_up().await;
}

#[tokio::test]
async fn exec_command_is_killed_when_its_client_disconnects() {
    let node = TestNode::new().await;
    node.runtime.start_container(node.container_spec("a", "exec sleep 1000")).await.unwrap();
    let streams = node
        .runtime
        .exec_in_container("a", shell_command("echo up; sleep 31337 & sleep 31337", false, false))
        .await
        .unwrap();
    wait_until("the command runs", async || is_sleep_running("31337").then_some(())).await;
    drop(streams);
    wait_until("the command is gone", async || (!is_sleep_running("31337")).then_some(())).await;
    assert!(node.runtime.get_container("a").await.unwrap().exit.is_none());
    node.clean_up().await;
}

#[tokio::test]
async fn clients_can_attach_one_after_the_other() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "while read line; do echo got $line; done; echo over; exit 4");
    spec.stdin = true;
    node.runtime.start_container(spec).await.unwrap();
    for round in ["first", "second"] {
        let mut streams = node.runtime.attach_to_container("a", true).await.unwrap();
        let (mut stdin, mut stdout) = (streams.stdin.take().unwrap(), streams.stdout.take().unwrap());
        stdin.write_all(format!("{round}\n").as_bytes()).await.unwrap();
        assert_eq!(read_until(&mut stdout, "\n").await, format!("got {round}\n"));
        // The container's standard input stays open for the next client.
    }
    let mut streams = node.runtime.attach_to_container("a", true).await.unwrap();
    streams.stdin.take().unwrap().shutdown().await.unwrap();
    let (code, output, _) = read_exit_code_and_output(streams).await;
    assert_eq!((code, output.as_str()), (4, "over\n"));
    assert_eq!(node.read_output("a"), "got first\ngot second\nover\n");
    assert!(node.runtime.attach_to_container("a", false).await.is_err(), "nothing to attach to");
    node.clean_up().await;
}

#[tokio::test]
async fn end_of_input_detaches_the_client_if_stdin_stays_open() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "head -c 600000 | wc -c");
    (spec.stdin, spec.keeps_stdin_open) = (true, true);
    node.runtime.start_container(spec).await.unwrap();
    // The container counts all bytes only if its input outlasts the first client, and no byte is lost.
    for _ in 0..2 {
        let mut streams = node.runtime.attach_to_container("a", true).await.unwrap();
        let mut stdin = streams.stdin.take().unwrap();
        stdin.write_all(&vec![b'x'; 300_000]).await.unwrap();
        stdin.shutdown().await.unwrap();
        let result = tokio::time::timeout(EVENT_TIMEOUT, read_exit_code_and_output(streams)).await;
        assert_eq!(result.unwrap().0, 0);
    }
    tokio::time::timeout(EVENT_TIMEOUT, node.runtime.wait_for_exit("a")).await.unwrap().unwrap();
    assert_eq!(node.read_output("a").trim(), "600000");
    node.clean_up().await;
}

#[tokio::test]
async fn main_process_can_use_a_terminal() {
    let node = TestNode::new().await;
    let mut spec =
        node.container_spec("a", "test -t 1 && echo is a tty; read x; stty size; echo $TERM $x; exit 6");
    spec.tty = true;
    spec.stdin = true;
    node.runtime.start_container(spec).await.unwrap();
    let mut streams = node.runtime.attach_to_container("a", true).await.unwrap();
    assert!(streams.stderr.is_none());
    // The shim handles the new size before the input, because it processes frames in order.
    streams.resize.as_ref().unwrap().send(TerminalSize { width: 99, height: 33 }).await.unwrap();
    wait_until("the size is set", async || {
        let stty_streams = node
            .runtime
            .exec_in_container("a", shell_command("stty size < /dev/console", false, false))
            .await
            .unwrap();
        read_exit_code_and_output(stty_streams).await.1.contains("33 99").then_some(())
    })
    .await;
    streams.stdin.as_mut().unwrap().write_all(b"typed\n").await.unwrap();
    let (code, output, _) = read_exit_code_and_output(streams).await;
    assert_eq!(code, 6);
    assert!(output.contains("33 99") && output.contains("xterm typed"), "{output}");
    assert!(node.read_log("a").contains("stdout F is a tty"));
    node.clean_up().await;
}

#[tokio::test]
async fn container_continues_if_an_attached_client_does_not_read() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "read go; seq 1 400000; exit 0");
    spec.stdin = true;
    node.runtime.start_container(spec).await.unwrap();
    let mut streams = node.runtime.attach_to_container("a", true).await.unwrap();
    streams.stdin.as_mut().unwrap().write_all(b"go\n").await.unwrap();
    // The client does not read the output.
    let exit = tokio::time::timeout(EVENT_TIMEOUT, node.runtime.wait_for_exit("a")).await.unwrap().unwrap();
    assert_eq!(exit.code, 0);
    assert!(node.read_log("a").ends_with(" stdout F 400000\n"));
    node.clean_up().await;
}

/// Starts an agent in a separate process, which starts some containers.
///
/// The agent inherits an open file descriptor and an environment variable, which containers must not inherit
/// in turn.
fn spawn_agent(node: &TestNode, specs: &[ContainerSpec]) -> Child {
    let leaked_fd = rustix::io::dup(std::fs::File::open("/etc/passwd").unwrap()).unwrap();
    let mut child = std::process::Command::new(env!("CARGO_BIN_EXE_runtime-helper"))
        .env("LISTEN_FDS", "10")
        .args(["host".as_ref(), node.dir.path().as_os_str(), node.cgroup_root.as_ref()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(&serde_json::to_vec(specs).unwrap()).unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert_eq!(line, "started\n");
    drop(leaked_fd);
    child
}

#[tokio::test]
async fn containers_outlive_the_agent() {
    let mut node = TestNode::new().await;
    let volume = node.dir.path().join("volume");
    std::fs::create_dir(&volume).unwrap();
    let wait_for = "while ! test -e /v/go; do sleep 0.05; done";
    let mut specs = vec![
        node.container_spec("long", &format!("echo before; {wait_for}; ls -l /proc/self/fd 2>/dev/null | grep -c '^l'; env | grep -c LISTEN; exit 21")),
        node.container_spec("short", "echo one; sleep 0.3; echo two; exit 33"),
    ];
    for spec in &mut specs {
        spec.mounts = vec![runtime::Mount {
            host_path: volume.clone(),
            container_path: "/v".into(),
            ..Default::default()
        }];
    }
    let mut agent = spawn_agent(&node, &specs);
    agent.kill().unwrap();
    agent.wait().unwrap();
    // One of the containers ends while no agent is running.
    wait_until("the exit is on disk", async || {
        std::fs::metadata(node.dir.path().join("lib/containers/short/exit.json")).ok()
    })
    .await;
    node.restart_runtime().await;
    let short_exit = node.runtime.wait_for_exit("short").await.unwrap();
    assert_eq!((short_exit.code, short_exit.error), (33, None));
    assert_eq!(node.read_output("short"), "one\ntwo\n");
    let long_container = node.runtime.get_container("long").await.unwrap();
    assert!(
        long_container.pid.is_some() && long_container.exit.is_none() && long_container.started_at.is_some()
    );
    assert_eq!(long_container.labels["pod"], "p1");
    // Commands also run in a container that another agent has started.
    let (_, output, _) = read_exit_code_and_output(
        node.runtime
            .exec_in_container("long", shell_command("cat /proc/1/cmdline", false, false))
            .await
            .unwrap(),
    )
    .await;
    assert!(output.contains("before"), "{output}");
    std::fs::write(volume.join("go"), "").unwrap();
    assert_eq!(node.runtime.wait_for_exit("long").await.unwrap().code, 21);
    assert_eq!(
        node.read_output("long"),
        "before\n4\n0\n",
        "the container inherited file descriptors or variables of the agent"
    );
    node.clean_up().await;
}

#[tokio::test]
async fn container_is_killed_and_reported_when_its_shim_is_killed() {
    let mut node = TestNode::new().await;
    node.runtime.start_container(node.container_spec("a", "sleep 424242 & exec sleep 424242")).await.unwrap();
    node.runtime.start_container(node.container_spec("b", "exec sleep 525252")).await.unwrap();
    let kill_shim = |node: &TestNode, id: &str| {
        let path = node.dir.path().join("lib/containers").join(id).join("state.json");
        let state: serde_json::Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
        let pid = state["shim"]["pid"].as_u64().unwrap() as i32;
        rustix::process::kill_process(
            rustix::process::Pid::from_raw(pid).unwrap(),
            rustix::process::Signal::KILL,
        )
        .unwrap();
    };
    kill_shim(&node, "a");
    let exit = tokio::time::timeout(EVENT_TIMEOUT, node.runtime.wait_for_exit("a")).await.unwrap().unwrap();
    assert_eq!(exit.code, 137);
    assert!(exit.error.unwrap().contains("shim"));
    wait_until("nothing of it runs", async || (!is_sleep_running("424242")).then_some(())).await;
    // The same happens if the agent was restarted since it started the container.
    let restarted_config =
        crate::common::runtime_config(node.dir.path(), &node.cgroup_root, Default::default());
    drop(std::mem::replace(
        &mut node.runtime,
        runtime::LibcontainerRuntime::open(restarted_config).await.unwrap(),
    ));
    assert!(node.runtime.get_container("b").await.unwrap().pid.is_some());
    kill_shim(&node, "b");
    assert_eq!(
        tokio::time::timeout(EVENT_TIMEOUT, node.runtime.wait_for_exit("b")).await.unwrap().unwrap().code,
        137
    );
    assert!(!is_sleep_running("525252"));
    node.clean_up().await;
}

#[tokio::test]
async fn containers_cannot_write_to_the_agents_binary() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "exec sleep 1000");
    spec.resources.oom_score_adj = Some(500);
    node.runtime.start_container(spec).await.unwrap();
    let state = std::fs::read(node.dir.path().join("lib/containers/a/state.json")).unwrap();
    let state: serde_json::Value = serde_json::from_slice(&state).unwrap();
    let shim = format!("/proc/{}", state["shim"]["pid"]);
    // A binary cannot be written to while it is executed. The read-only mount protects it after that, too.
    let flags = rustix::fs::statvfs(format!("{shim}/exe")).unwrap().f_flag;
    assert!(flags.contains(rustix::fs::StatVfsMountFlags::RDONLY));
    // The `oom_score_adj` of a container does not apply to its shim.
    let own_score = std::fs::read_to_string("/proc/self/oom_score_adj").unwrap();
    assert_eq!(std::fs::read_to_string(format!("{shim}/oom_score_adj")).unwrap(), own_score);
    node.clean_up().await;
}

#[tokio::test]
async fn container_starts_even_if_the_caller_stops_waiting() {
    let node = TestNode::new().await;
    let start = node.runtime.start_container(node.container_spec("a", "exec sleep 1000"));
    // The future is polled once and then dropped. The shim runs by then, but has not yet started the
    // container.
    assert!(futures::FutureExt::now_or_never(start).is_none());
    let pid = wait_until("it is up", async || node.runtime.get_container("a").await.ok()?.pid).await;
    assert!(std::path::Path::new(&format!("/proc/{pid}")).exists());
    node.clean_up().await;
}

#[tokio::test]
async fn container_that_starts_during_a_restart_of_the_agent_is_found() {
    let mut node = TestNode::new().await;
    let container = node.runtime.start_container(node.container_spec("a", "exec sleep 1000")).await.unwrap();
    // The new agent reads the state from before the start, and the shim replaces it afterwards.
    let path = node.dir.path().join("lib/containers/a/state.json");
    let started_state = std::fs::read(&path).unwrap();
    let mut starting_state: serde_json::Value = serde_json::from_slice(&started_state).unwrap();
    starting_state["init"] = serde_json::Value::Null;
    starting_state["started_at"] = serde_json::Value::Null;
    std::fs::write(&path, starting_state.to_string()).unwrap();
    node.restart_runtime().await;
    assert_eq!(node.runtime.get_container("a").await.unwrap().pid, None);
    std::fs::write(&path, started_state).unwrap();
    let pid = wait_until("it is found", async || node.runtime.get_container("a").await.ok()?.pid).await;
    assert_eq!(Some(pid), container.pid);
    assert_eq!(node.runtime.get_container("a").await.unwrap().started_at, container.started_at);
    node.clean_up().await;
}

#[tokio::test]
async fn unstarted_container_is_not_reported_running() {
    let mut node = TestNode::new().await;
    // Leaves the files of an agent that was killed right after it wrote `job.json`. The directory `half` is
    // what remains if the agent is killed before that, or while it removes a container.
    node.runtime.start_container(node.container_spec("a", "true")).await.unwrap();
    node.runtime.wait_for_exit("a").await.unwrap();
    let containers = node.dir.path().join("lib/containers");
    let container_dir = |id: &str| containers.join(id);
    std::fs::create_dir(container_dir("half")).unwrap();
    for file in ["exit.json", "state.json"] {
        std::fs::remove_file(container_dir("a").join(file)).unwrap();
    }
    node.restart_runtime().await;
    let exit = tokio::time::timeout(EVENT_TIMEOUT, node.runtime.wait_for_exit("a")).await.unwrap().unwrap();
    assert_eq!(exit.code, 137);
    assert!(exit.error.unwrap().contains("not started"));
    assert!(!container_dir("half").exists());
    // Pids from before a reboot are ignored.
    node.runtime.remove_container("a").await.unwrap();
    node.runtime.start_container(node.container_spec("a", "true")).await.unwrap();
    node.runtime.wait_for_exit("a").await.unwrap();
    std::fs::remove_file(container_dir("a").join("exit.json")).unwrap();
    let path = container_dir("a").join("state.json");
    let mut state: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    state["boot_id"] = "another".into();
    state["shim"] = serde_json::json!({ "pid": std::process::id(), "start_time": 1 });
    std::fs::write(&path, state.to_string()).unwrap();
    node.restart_runtime().await;
    let exit = tokio::time::timeout(EVENT_TIMEOUT, node.runtime.wait_for_exit("a")).await.unwrap().unwrap();
    assert_eq!((exit.code, exit.error.as_deref()), (137, Some("the node was restarted")));
    node.clean_up().await;
}

#[tokio::test]
async fn container_with_damaged_job_file_is_stopped_before_it_is_removed() {
    let mut node = TestNode::new().await;
    let script = "trap 'echo stopped; exit' TERM; echo started; sleep 1000 & wait";
    node.runtime.start_container(node.container_spec("a", script)).await.unwrap();
    wait_until("it has started", async || node.read_output("a").contains("started").then_some(())).await;
    let pid = node.runtime.get_container("a").await.unwrap().pid.unwrap();
    let directory = node.dir.path().join("lib/containers/a");
    std::fs::write(directory.join("job.json"), "{").unwrap();
    node.restart_runtime().await;
    assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists() && !directory.exists());
    assert_eq!(node.read_output("a"), "started\nstopped\n");
    node.clean_up().await;
}

#[tokio::test]
async fn exit_code_is_recorded_when_the_disk_is_full() {
    let mut node = TestNode::new().await;
    let mut spec = node.container_spec("a", "read x; exit 77");
    spec.stdin = true;
    node.runtime.start_container(spec).await.unwrap();
    // A directory at the path of the temporary file makes writing `exit.json` fail, like a full disk.
    std::fs::create_dir(node.dir.path().join("lib/containers/a/exit.tmp")).unwrap();
    let mut streams = node.runtime.attach_to_container("a", true).await.unwrap();
    streams.stdin.as_mut().unwrap().write_all(b"go\n").await.unwrap();
    assert_eq!(node.runtime.wait_for_exit("a").await.unwrap().code, 77);
    assert!(!node.dir.path().join("lib/containers/a/exit.json").exists());
    node.restart_runtime().await;
    assert_eq!(node.runtime.wait_for_exit("a").await.unwrap().code, 77);
    node.clean_up().await;
}
