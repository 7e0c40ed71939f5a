//! The processes of containers: exit codes, logs, exec and terminals.

use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest, wait_for_container_exit};

#[test]
fn pod_status_shows_exit_reasons_and_back_off() {
    let cluster = &TestCluster::shared("exits", "");
    let pods = [
        pod_manifest("ok", "echo done", ""),
        pod_manifest("fortytwo", "exit 42", ""),
        // The kernel ignores signals that the first process of a container sends to itself, so this kills a
        // child process. In a command, Kubernetes replaces `$$` with `$`.
        pod_manifest("shot", "sh -c 'kill -9 $$$$'; exit $?", ""),
        pod_manifest("hog", "x=a; while true; do x=$x$x; done", "resources: {limits: {memory: 32Mi}}"),
        pod_manifest("again", "exit 1", "").replace("restartPolicy: Never", "restartPolicy: Always"),
    ];
    apply_manifest(cluster, &pods.join("---\n"));
    assert_eq!(wait_for_container_exit(cluster, "ok"), "Completed 0");
    assert_eq!(wait_for_container_exit(cluster, "fortytwo"), "Error 42");
    assert_eq!(wait_for_container_exit(cluster, "shot"), "Error 137");
    assert_eq!(wait_for_container_exit(cluster, "hog"), "OOMKilled 137");
    cluster.wait_for_waiting_reason("again", "CrashLoopBackOff");
}

#[test]
fn logs_can_be_followed_and_commands_executed() {
    let cluster = &TestCluster::shared("exec", "");
    let script = "trap 'echo asked to end; exit 0' TERM; i=0; while true; do i=$((i+1)); echo line $i; sleep 0.2; done";
    apply_manifest(cluster, &pod_manifest("talker", script, ""));
    cluster.wait_for_ready_pod("talker");
    cluster.wait_for_log_line("talker", "line 3");
    let log = cluster.run(1, "timeout 180 kubectl logs -f talker --tail=1 | head -n 6");
    assert!(log.lines().count() > 5, "{log}");
    let output =
        cluster.try_run(1, "kubectl exec talker -- sh -c 'echo to stdout; echo to stderr >&2; exit 7'");
    assert_eq!((output.code, output.stdout.as_str()), (7, "to stdout\n"), "{output:?}");
    assert!(output.stderr.contains("to stderr"), "{output:?}");
    let output = cluster.run(1, "echo through stdin | kubectl exec -i talker -- cat");
    assert_eq!(output, "through stdin\n");
    // `-t` gives the command a terminal.
    let output = cluster
        .run(1, "script -qec 'kubectl exec -it talker -- sh -c \"tty; stty size\"' /dev/null </dev/null");
    assert!(output.contains("/dev/"), "{output}");
    // The old kubectl uses SPDY instead of WebSockets.
    let output = cluster
        .run(1, "BRAMBLE_KUBECTL=/usr/lib/bramble/kubectl-old kubectl exec talker -- echo by the old client");
    assert_eq!(output, "by the old client\n");
}

#[test]
fn terminal_is_resized_and_attach_ends_stdin() {
    let cluster = &TestCluster::shared("terminals", "");
    let script = "echo ready; while read line; do echo \"got <$line>\"; done; echo the end";
    let container_fields = "stdin: true\n    stdinOnce: true";
    let pods = [pod_manifest("shell", script, container_fields), pod_manifest("open", script, "stdin: true")];
    apply_manifest(cluster, &pods.join("---\n"));
    cluster.wait_for_ready_pod("shell");
    cluster.wait_for_log_line("shell", "ready");
    // The terminal is resized while the command runs. The command then gets SIGWINCH.
    cluster.write_file(
        "exec.sh",
        "stty rows 24 cols 80; tty > tty\n\
         exec kubectl exec -it shell -- sh -c 'look() { size=$(stty size); echo $size; [ \"$size\" != \"33 111\" ] || exit 0; }; \
         trap look WINCH; echo waiting; while true; do sleep 0.1; done'",
    );
    // stty would set rows and columns one after the other, and kubectl drops a size while it sends another.
    cluster.write_file(
        "resize.sh",
        "script -qfec 'sh exec.sh' typed </dev/null >/dev/null &\n\
         while ! grep -q waiting typed; do sleep 0.1; done\n\
         python3 -c 'import termios; termios.tcsetwinsize(0, (33, 111))' <$(cat tty); wait; cat typed",
    );
    let output = cluster.run(1, "timeout 180 sh resize.sh");
    assert!(output.contains("33 111"), "{output}");
    // With `stdinOnce`, the container's standard input ends when the attached client's does.
    let output = cluster.run(1, "printf 'one\\ntwo\\n' | timeout 180 kubectl attach -i shell");
    assert!(
        output.contains("got <one>") && output.contains("got <two>") && output.contains("the end"),
        "{output}"
    );
    assert_eq!(wait_for_container_exit(cluster, "shell"), "Completed 0");
    // Without `stdinOnce`, the end of the input only detaches the client, and the next client can continue.
    cluster.wait_for_ready_pod("open");
    cluster.wait_for_log_line("open", "ready");
    for line in ["one", "two"] {
        cluster.run(1, &format!("echo {line} | timeout 180 kubectl attach -i open"));
        cluster.wait_for_log_line("open", &format!("got <{line}>"));
    }
}
