//! Tests running containers with their limits, privileges, volumes and pod sandboxes.

use crate::common::{TarBuilder, TestImage, TestNode};
use runtime::{ContainerRuntime, LinuxContainerResources, Mount, PodSandboxSpec, RuntimeError};

#[tokio::test]
async fn exit_codes_and_output_are_recorded() {
    let node = TestNode::new().await;
    let (code, output) =
        node.run_container(node.container_spec("a", "echo hello; echo oops >&2; exit 42")).await;
    assert_eq!(code, 42);
    assert!(node.read_log("a").lines().any(|l| l.contains(" stdout F hello")), "{output}");
    assert!(node.read_log("a").lines().any(|l| l.contains(" stderr F oops")), "{output}");
    node.runtime.start_container(node.container_spec("b", "exec sleep 1000")).await.unwrap();
    node.runtime.signal_container("b", 9).await.unwrap();
    let exit = node.runtime.wait_for_exit("b").await.unwrap();
    assert_eq!((exit.code, exit.signal, exit.oom_killed), (137, Some(9), false));
    // Signals to a container that has ended are ignored.
    node.runtime.signal_container("b", 15).await.unwrap();
    node.clean_up().await;
}

#[tokio::test]
async fn only_files_with_content_stay_after_the_exit() {
    let node = TestNode::new().await;
    node.run_container(node.container_spec("a", "mkdir -p /empty/b; touch /empty/b/c; echo x > /file")).await;
    let exists = |path| node.dir.path().join("lib/containers/a").join(path).exists();
    assert_eq!(["rootfs", "work", "upper/empty", "upper/file"].map(exists), [false, false, false, true]);
    node.clean_up().await;
}

#[tokio::test]
async fn ended_container_can_lose_its_files_and_keep_its_exit() {
    let node = TestNode::new().await;
    node.runtime.start_container(node.container_spec("a", "echo x > /file; exec sleep 1000")).await.unwrap();
    assert!(node.runtime.remove_writable_layer("a").await.is_err(), "the container still runs");
    node.runtime.signal_container("a", 9).await.unwrap();
    node.runtime.wait_for_exit("a").await.unwrap();
    node.runtime.remove_writable_layer("a").await.unwrap();
    assert!(!node.dir.path().join("lib/containers/a/upper").exists());
    assert_eq!(node.runtime.get_container("a").await.unwrap().exit.unwrap().code, 137);
    node.clean_up().await;
}

#[tokio::test]
async fn containers_are_isolated_from_the_host() {
    let node = TestNode::new().await;
    let script = "ls -l /proc/self/fd 2>/dev/null | grep -c '^l'; env; id; grep -E '^(Seccomp|NoNewPrivs|CapBnd):' /proc/self/status; \
        cat /proc/self/cmdline | head -c 3; echo; echo $$; touch /sys/x 2>&1; \
        echo 0 2>&1 > /proc/sys/kernel/panic; mkdir /sys/fs/cgroup/x 2>&1; cat /proc/keys /proc/kcore 2>/dev/null | wc -c; mount -t tmpfs t /tmp 2>&1; ls /dev; pwd";
    let mut spec = node.container_spec("a", script);
    spec.working_dir = "/made/for/it".into();
    let (code, output) = node.run_container(spec).await;
    assert_eq!(code, 0, "{output}");
    // The three standard streams, and the descriptor that `ls` itself has opened.
    assert!(output.starts_with("4\n"), "{output}");
    for line in
        ["A=b", "HOME=/root", "uid=0(root) gid=0(root)", "Seccomp:\t2", "NoNewPrivs:\t0", "/made/for/it"]
    {
        assert!(output.contains(line), "{line} missing in {output}");
    }
    assert!(!output.contains("FROM_IMAGE"), "the kubelet resolves the environment: {output}");
    assert!(output.contains("\n0\n"), "masked files have content: {output}");
    assert_eq!(output.matches("Read-only file system").count(), 3, "{output}");
    assert!(output.contains("can't create directory '/sys/fs/cgroup/x'"), "{output}");
    assert!(
        output.contains("permission denied") || output.contains("Operation not permitted"),
        "mount worked: {output}"
    );
    node.clean_up().await;
}

#[tokio::test]
async fn start_errors_are_reported_and_cleaned_up() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "");
    spec.args = vec!["/no/such".into()];
    let error = node.runtime.start_container(spec).await.unwrap_err();
    assert!(matches!(&error, RuntimeError::StartFailed(message) if message.contains("/no/such")), "{error}");
    let exit = node.runtime.wait_for_exit("a").await.unwrap();
    assert_eq!(exit.code, 128);
    assert!(exit.error.unwrap().contains("/no/such"));
    let mut spec = node.container_spec("b", "");
    spec.args = vec!["nosuchprogram".into()];
    let error = node.runtime.start_container(spec).await.unwrap_err().to_string();
    assert!(error.contains("not found in $PATH"), "{error}");
    let mut spec = node.container_spec("c", "true");
    spec.user = "nobodyhere".into();
    let error = node.runtime.start_container(spec).await.unwrap_err().to_string();
    assert!(error.contains("nobodyhere"), "{error}");
    let mut spec = node.container_spec("../evil", "true");
    spec.cgroup = "/pods/x".into();
    assert!(node.runtime.start_container(spec).await.is_err());
    assert_eq!(node.runtime.list_containers().await.len(), 3);
    node.clean_up().await;
}

#[tokio::test]
async fn container_reads_its_limits_but_cannot_change_them() {
    let node = TestNode::new().await;
    let file = if crate::common::is_cgroup_v2() { "memory.max" } else { "memory/memory.limit_in_bytes" };
    let script = format!("cd /sys/fs/cgroup; echo 16777216 2>&1 > {file}; cat {file}");
    let mut spec = node.container_spec("a", &script);
    spec.resources.memory_limit = Some(32 << 20);
    let (_, output) = node.run_container(spec).await;
    assert!(output.contains("Read-only file system") && output.contains("33554432"), "{output}");
    node.clean_up().await;
}

#[tokio::test]
async fn resource_limits_are_applied() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "sleep 1000");
    spec.resources = LinuxContainerResources {
        memory_limit: Some(32 << 20),
        cpu_shares: Some(512),
        cpu_quota: Some(50_000),
        pids_limit: Some(77),
        oom_score_adj: Some(777),
        ..LinuxContainerResources::default()
    };
    let c = node.runtime.start_container(spec).await.unwrap();
    let pid = c.pid.unwrap();
    assert_eq!(std::fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap().trim(), "777");
    let read_setting = |controller: &str, file: &str| {
        let root = node.cgroup_root.trim_start_matches('/');
        let path =
            std::path::Path::new("/sys/fs/cgroup").join(controller).join(root).join("pods/pod1/a").join(file);
        std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display())).trim().to_owned()
    };
    if crate::common::is_cgroup_v2() {
        assert_eq!(read_setting("", "memory.max"), (32 << 20).to_string());
        assert_eq!(read_setting("", "memory.swap.max"), "0");
        assert_eq!(read_setting("", "cpu.max"), "50000 100000");
        assert_eq!(read_setting("", "pids.max"), "77");
    } else {
        assert_eq!(read_setting("memory", "memory.limit_in_bytes"), (32 << 20).to_string());
        assert_eq!(read_setting("cpu", "cpu.shares"), "512");
        assert_eq!(read_setting("cpu", "cpu.cfs_quota_us"), "50000");
        assert_eq!(read_setting("pids", "pids.max"), "77");
    }
    let usage = node.runtime.get_cgroup_usage("/pods/pod1/a").await.unwrap();
    assert!(
        usage.pids >= 1 && usage.working_set_bytes > 0 && usage.working_set_bytes < 32 << 20,
        "{usage:?}"
    );
    assert!(
        node.runtime.get_cgroup_usage("/pods/pod1").await.unwrap().working_set_bytes
            >= usage.working_set_bytes / 2
    );
    assert!(matches!(node.runtime.get_cgroup_usage("/pods/nope").await, Err(RuntimeError::NotFound(_))));
    // The limits can be changed while the container runs.
    let larger_limits = LinuxContainerResources {
        memory_limit: Some(48 << 20),
        cpu_shares: Some(1024),
        ..LinuxContainerResources::default()
    };
    node.runtime.update_container_resources("a", larger_limits).await.unwrap();
    if crate::common::is_cgroup_v2() {
        assert_eq!(read_setting("", "memory.max"), (48 << 20).to_string());
        assert_eq!(read_setting("", "cpu.max"), "max 100000");
        assert_eq!(read_setting("", "cpu.weight"), "39");
    } else {
        assert_eq!(read_setting("memory", "memory.limit_in_bytes"), (48 << 20).to_string());
        assert_eq!(read_setting("cpu", "cpu.cfs_quota_us"), "-1");
        assert_eq!(read_setting("cpu", "cpu.shares"), "1024");
    }
    let too_small_limit =
        LinuxContainerResources { memory_limit: Some(4096), ..LinuxContainerResources::default() };
    let error = node.runtime.update_container_resources("a", too_small_limit).await.unwrap_err().to_string();
    assert!(error.contains("below current usage"), "{error}");
    assert!(
        matches!(node.runtime.remove_container("a").await, Err(RuntimeError::NodeFailure(_))),
        "a running container cannot be removed"
    );
    node.clean_up().await;
}

#[tokio::test]
async fn pod_has_its_limits_before_its_first_container_starts() {
    let node = TestNode::new().await;
    let limits = LinuxContainerResources { pids_limit: Some(5), ..LinuxContainerResources::default() };
    node.runtime.update_cgroup_resources("/pods/pod1", limits).await.unwrap();
    let fork_bomb = "for i in 1 2 3 4 5 6 7 8; do sleep 1000 & done; echo survived";
    let (_, output) = node.run_container(node.container_spec("a", fork_bomb)).await;
    assert!(output.contains("can't fork") && !output.contains("survived"), "{output}");
    node.clean_up().await;
}

#[tokio::test]
async fn out_of_memory_kill_is_reported() {
    let node = TestNode::new().await;
    let mut spec = node.container_spec("a", "exec tail /dev/zero");
    spec.resources.memory_limit = Some(16 << 20);
    node.runtime.start_container(spec).await.unwrap();
    let exit = node.runtime.wait_for_exit("a").await.unwrap();
    assert_eq!((exit.code, exit.oom_killed), (137, true));
    node.clean_up().await;
}

#[tokio::test]
async fn user_groups_and_privileges_are_applied() {
    let mut node = TestNode::new().await;
    let status = "id; grep -E '^(NoNewPrivs|Seccomp|CapEff|CapBnd|Groups):' /proc/self/status; echo $HOME";
    let mut spec = node.container_spec("a", status);
    spec.user = "web".into();
    spec.supplemental_groups = vec![1234];
    spec.no_new_privileges = true;
    let (_, output) = node.run_container(spec).await;
    for line in [
        "uid=33(web) gid=34(web)",
        "44(media)",
        "1234",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
        "CapEff:\t0000000000000000",
        "/srv",
    ] {
        assert!(output.contains(line), "{line} missing in {output}");
    }
    let user = runtime::ProcessUser { uid: 33, gid: 34, supplemental_groups: vec![34, 44, 1234] };
    assert_eq!(node.runtime.get_container("a").await.unwrap().user.as_ref(), Some(&user));
    node.restart_runtime().await;
    assert_eq!(node.runtime.get_container("a").await.unwrap().user, Some(user));
    // Only its owner can execute this program.
    let mut spec = node.container_spec("b", "");
    spec.args = vec!["/private".into()];
    assert_eq!(node.run_container(spec).await, (0, "private\n".into()));
    let mut spec = node.container_spec("c", "grep -E '^(Seccomp|CapBnd):' /proc/self/status; ls /dev | wc -l; mount -t tmpfs t /tmp && echo mounted");
    spec.privileged = true;
    let (_, output) = node.run_container(spec).await;
    assert!(output.contains("Seccomp:\t0") && output.contains("mounted"), "{output}");
    let mut spec = node.container_spec("d", "grep CapBnd /proc/self/status; touch /x");
    spec.drop_capabilities = vec!["ALL".into()];
    spec.read_only_root = true;
    let (code, output) = node.run_container(spec).await;
    assert!(code != 0 && output.contains("0000000000000000") && output.contains("Read-only"), "{output}");
    // The host's devices cannot be opened, neither with a device node that the container creates nor with one
    // from the image.
    let (_, output) = node
        .run_container(node.container_spec("e", "mknod /tmp/d b 7 0 2>&1 && cat /tmp/d 2>&1; echo end"))
        .await;
    assert!(output.contains("not permitted"), "{output}");
    let (code, output) = node.run_container(node.container_spec("f", "cat /disk 2>&1")).await;
    assert!(code != 0 && (output.contains("not permitted") || output.contains("denied")), "{output}");
    node.clean_up().await;
}

#[tokio::test]
async fn volumes_are_mounted_at_their_paths() {
    let node = TestNode::new().await;
    let volume = node.dir.path().join("volume");
    std::fs::create_dir(&volume).unwrap();
    std::fs::write(node.dir.path().join("hosts"), "1.2.3.4 me\n").unwrap();
    let mount = |path: std::path::PathBuf, container_path: &str, read_only| Mount {
        host_path: path,
        container_path: container_path.into(),
        read_only,
        ..Mount::default()
    };
    // The log keeps the order of lines only within one stream.
    let script = "exec 2>&1; pwd; cat /etc/hosts; echo data > /data/file; echo x > /frozen/file";
    let mut spec = node.container_spec("a", script);
    spec.mounts = vec![
        mount(volume.clone(), "/data", false),
        mount(volume.clone(), "/frozen", true),
        mount(node.dir.path().join("hosts"), "/etc/hosts", true),
    ];
    // A working directory inside a volume is created in the volume.
    spec.working_dir = "/data/deep/er".into();
    let (code, output) = node.run_container(spec).await;
    assert!(
        code != 0 && output.starts_with("/data/deep/er\n1.2.3.4 me\n") && output.contains("Read-only"),
        "{output}"
    );
    assert_eq!(std::fs::read_to_string(volume.join("file")).unwrap(), "data\n");
    // A mount inside another one is visible, even if it comes first in the list.
    let mut spec = node.container_spec("c", "cat /data/hosts /data/file");
    spec.mounts = vec![
        mount(node.dir.path().join("hosts"), "/data/hosts", false),
        mount(volume.clone(), "/data", false),
    ];
    assert_eq!(node.run_container(spec).await, (0, "1.2.3.4 me\ndata\n".into()));
    let mut spec = node.container_spec("b", "true");
    spec.mounts = vec![mount(node.dir.path().join("missing"), "/m", false)];
    assert!(node.runtime.start_container(spec).await.unwrap_err().to_string().contains("missing"));
    node.clean_up().await;
}

#[tokio::test]
async fn images_can_be_mounted_as_volumes() {
    let node = TestNode::new().await;
    let lower_layer =
        TarBuilder::new().dir("d", 0o755).file("d/gone", 0o644, b"").file("d/kept", 0o644, b"kept\n");
    let upper_layer = TarBuilder::new()
        .file("d/.wh.gone", 0o644, b"")
        .file("new", 0o644, b"new\n")
        .link("out", "/d/kept", false);
    let mut image_ids = Vec::new();
    for (name, layers) in
        [("data:1", vec![lower_layer.into_bytes(), upper_layer.into_bytes()]), ("none:1", vec![])]
    {
        let archive = node.dir.path().join("archive.tar");
        std::fs::write(&archive, TestImage::new(layers).to_docker_save(name)).unwrap();
        image_ids.push(node.runtime.load_image_archive(&archive).await.unwrap()[0].id.clone());
    }
    let mount = |image: &String, path: &str, container_path: &str| Mount {
        host_path: path.into(),
        container_path: container_path.into(),
        image: Some(image.clone()),
        ..Mount::default()
    };
    // The log keeps the order of lines only within one stream.
    let script = "exec 2>&1; ls /data /data/d /none; cat /data/new /link /d/kept; echo x > /data/new";
    let mut spec = node.container_spec("a", script);
    // Symbolic links in an image are resolved inside the image.
    spec.mounts = vec![
        mount(&image_ids[0], "/", "/data"),
        mount(&image_ids[0], "/out", "/link"),
        mount(&image_ids[0], "/d", "/d"),
        mount(&image_ids[1], "/", "/none"),
    ];
    let (code, output) = node.run_container(spec).await;
    let expected_output = "/data:\nd\nnew\nout\n\n/data/d:\nkept\n\n/none:\nnew\nkept\nkept\n";
    assert!(code != 0 && output.starts_with(expected_output) && output.contains("Read-only"), "{output}");
    assert_eq!(node.runtime.get_container("a").await.unwrap().mounted_image_ids.len(), 4);
    let error = node.runtime.remove_image(&image_ids[0]).await.unwrap_err();
    assert!(error.to_string().contains("is used"), "{error}");
    node.runtime.remove_container("a").await.unwrap();
    node.runtime.remove_image(&image_ids[0]).await.unwrap();

    let mut spec = node.container_spec("b", "true");
    spec.mounts = vec![mount(&image_ids[1], "/missing", "/none")];
    assert!(node.runtime.start_container(spec).await.unwrap_err().to_string().contains("/missing in image"));
    node.clean_up().await;
}

#[tokio::test]
async fn containers_of_a_pod_share_namespaces() {
    let node = TestNode::new().await;
    let spec = |host_network| PodSandboxSpec {
        pod_uid: "uid-1".into(),
        hostname: "my-pod".into(),
        host_network,
        host_ipc: false,
        host_users: true,
    };
    let sandbox = node.runtime.create_sandbox(spec(false)).await.unwrap();
    assert_eq!(node.runtime.create_sandbox(spec(false)).await.unwrap(), sandbox, "idempotent");
    assert_eq!(node.runtime.list_sandboxes().await, ["uid-1"]);
    let script = "hostname; for n in net uts ipc; do readlink /proc/self/ns/$n; done; stat -f -c %T /dev/shm; ls /sys/class/net";
    let mut outputs = Vec::new();
    for id in ["a", "b"] {
        let mut c = node.container_spec(id, script);
        c.sandbox = sandbox.clone();
        c.sysctls.insert("net.ipv4.ip_unprivileged_port_start".into(), "1".into());
        let (code, output) = node.run_container(c).await;
        assert_eq!(code, 0, "{output}");
        outputs.push(output);
    }
    assert_eq!(outputs[0], outputs[1]);
    for kind in ["net:[", "uts:[", "ipc:["] {
        assert!(outputs[0].contains(kind), "{}", outputs[0]);
    }
    assert!(
        outputs[0].starts_with("my-pod\n") && outputs[0].contains("tmpfs") && outputs[0].ends_with("lo\n"),
        "{}",
        outputs[0]
    );
    let own_namespace = std::fs::read_link("/proc/self/ns/net").unwrap();
    assert!(!outputs[0].contains(own_namespace.to_str().unwrap()));

    // Containers of a pod can share memory and a PID namespace.
    let mut writer = node.container_spec("c", "echo shared > /dev/shm/x; exec sleep 1000");
    writer.sandbox = sandbox.clone();
    let pid = node.runtime.start_container(writer).await.unwrap().pid;
    let mut reader = node.container_spec("d", "cat /dev/shm/x; ps");
    reader.sandbox = sandbox.clone();
    reader.pid_of = pid;
    crate::common::wait_until("the first has written", async || {
        std::fs::metadata(sandbox.shm.as_ref().unwrap().join("x")).ok().filter(|m| m.len() > 0)
    })
    .await;
    let (_, output) = node.run_container(reader).await;
    assert!(output.starts_with("shared\n") && output.contains("sleep 1000"), "{output}");

    // In the pod's network namespace, nothing listens on this port.
    let result = node.runtime.connect_in_netns(sandbox.net.clone(), "127.0.0.1".parse().unwrap(), 7).await;
    assert!(result.is_err());

    // A sandbox can be removed although the shim of a container still has a copy of its mounts.
    node.runtime.remove_sandbox("uid-1").await.unwrap();
    node.runtime.remove_sandbox("uid-1").await.unwrap();
    assert!(node.runtime.list_sandboxes().await.is_empty());
    let host_sandbox =
        node.runtime.create_sandbox(PodSandboxSpec { pod_uid: "uid-2".into(), ..spec(true) }).await.unwrap();
    assert_eq!((host_sandbox.net, host_sandbox.uts), (None, None));
    node.clean_up().await;
}

#[tokio::test]
async fn shims_do_not_keep_namespaces_of_removed_pods() {
    let node = TestNode::new().await;
    let sandbox_spec = |uid: &str| PodSandboxSpec {
        pod_uid: uid.into(),
        hostname: "h".into(),
        host_network: false,
        host_ipc: false,
        host_users: true,
    };
    node.runtime.create_sandbox(sandbox_spec("gone")).await.unwrap();
    node.runtime.start_container(node.container_spec("other", "exec sleep 1000")).await.unwrap();
    node.runtime.remove_sandbox("gone").await.unwrap();
    let state: serde_json::Value = serde_json::from_slice(
        &std::fs::read(node.dir.path().join("lib/containers/other/state.json")).unwrap(),
    )
    .unwrap();
    let table = std::fs::read_to_string(format!("/proc/{}/mountinfo", state["shim"]["pid"])).unwrap();
    assert!(!table.contains("sandboxes/gone"), "{table}");
    node.clean_up().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_containers_run_concurrently() {
    let node = TestNode::new().await;
    let slots = tokio::sync::Semaphore::new(8);
    let run_container = async |n: usize| {
        let _slot = slots.acquire().await.unwrap();
        let id = format!("c{n}");
        let result =
            node.run_container(node.container_spec(&id, &format!("echo {n}; exit {}", n % 100))).await;
        node.runtime.remove_container(&id).await.unwrap();
        (n, result)
    };
    for (n, (code, output)) in futures::future::join_all((0..60).map(run_container)).await {
        assert_eq!((code, output), ((n % 100) as i32, format!("{n}\n")));
    }
    assert!(node.runtime.list_containers().await.is_empty());
    node.clean_up().await;
}

#[tokio::test]
async fn remaining_processes_are_killed_when_the_main_process_ends() {
    let node = TestNode::new().await;
    // `container_tests_pass_on_cgroup_v2` may run this test at the same time, in another process.
    let seconds = 10_000_000 + std::process::id();
    let mut spec = node.container_spec("a", &format!("sleep {seconds} & exit 3"));
    spec.host_pid = true;
    assert_eq!(node.run_container(spec).await.0, 3);
    let command_line = format!("sleep\0{seconds}\0").into_bytes();
    let is_process_left = std::fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .any(|e| std::fs::read(e.path().join("cmdline")).is_ok_and(|c| c.starts_with(&command_line)));
    assert!(!is_process_left);
    node.clean_up().await;
}

#[test]
fn preflight_checks_report_missing_controllers() {
    let root = format!("/bramble-test-preflight-{}", std::process::id());
    let controllers = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers");
    let result = runtime::run_preflight_checks(&root);
    match controllers {
        Ok(list) if !list.contains("memory") => {
            let text = result.unwrap_err().to_string();
            assert!(text.contains("cgroup_enable=memory"), "{text}");
        }
        _ => {
            result.unwrap();
            let cgroup_dirs = crate::common::find_cgroup_dirs(&root);
            assert!(!cgroup_dirs.is_empty());
            cgroup_dirs.iter().for_each(|dir| std::fs::remove_dir(dir).unwrap());
        }
    }
}

#[tokio::test]
async fn image_volumes_are_private_to_each_container() {
    let mut node = TestNode::new().await;
    let data = TarBuilder::new()
        .dir("data", 0o755)
        .owned_file("data/seed", 0o640, 33, 34, b"seed\n")
        .device("data/disk", tar::EntryType::Block, 7, 0)
        .link("data/app", "/data/seed", false);
    let mut image = TestImage::new(vec![crate::common::busybox_layer(), data.into_bytes()]);
    image.config["Volumes"] = serde_json::json!({ "/data": {}, "/cache/": {}, "/etc/passwd": {} });
    let archive = node.dir.path().join("volumes.tar");
    std::fs::write(&archive, image.to_docker_save("volumes:1")).unwrap();
    node.image = node.runtime.load_image_archive(&archive).await.unwrap()[0].id.clone();
    let run = async |id: &str, mounts: Vec<Mount>| {
        let script = "stat -c '%u:%g %a' /data/seed; cat /data/app; ls /data/disk /data/new; \
            touch /data/new /cache/new && echo written; touch /new || echo read-only";
        let mut spec = node.container_spec(id, &format!("{{ {script}; }} 2>/dev/null"));
        (spec.read_only_root, spec.mounts) = (true, mounts);
        node.run_container(spec).await.1
    };
    let expected = "33:34 640\nseed\nwritten\nread-only\n";
    assert_eq!(run("a", vec![]).await, expected);
    assert_eq!(run("b", vec![]).await, expected, "the second container does not see the first one's files");
    // A volume of the pod replaces the image's volume at the same path.
    let pod_volume = node.dir.path().join("own");
    std::fs::create_dir(&pod_volume).unwrap();
    let mount = Mount { host_path: pod_volume.clone(), container_path: "/data".into(), ..Mount::default() };
    assert_eq!(run("c", vec![mount]).await, "written\nread-only\n");
    assert!(pod_volume.join("new").exists());
    node.clean_up().await;
}

const HUGE_PAGE_COUNT_FILE: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages";

/// Huge pages of 2 MiB that the kernel keeps free until this is dropped.
struct ReservedHugePages {
    old_count: u64,
    /// `tests/nodes/pods/huge_pages.rs` changes the same number, and takes the same lock.
    _lock: std::fs::File,
}

impl ReservedHugePages {
    fn reserve(count: u64) -> Self {
        let read_count =
            || std::fs::read_to_string(HUGE_PAGE_COUNT_FILE).unwrap().trim().parse::<u64>().unwrap();
        let lock = std::fs::File::open(HUGE_PAGE_COUNT_FILE).expect("the kernel has huge pages of 2 MiB");
        lock.lock().unwrap();
        let pages = Self { old_count: read_count(), _lock: lock };
        let new_count = pages.old_count + count;
        std::fs::write(HUGE_PAGE_COUNT_FILE, new_count.to_string()).unwrap();
        assert_eq!(read_count(), new_count, "the machine's free memory is too fragmented: restart it");
        pages
    }
}

impl Drop for ReservedHugePages {
    fn drop(&mut self) {
        let _ = std::fs::write(HUGE_PAGE_COUNT_FILE, self.old_count.to_string());
    }
}

/// Unless cgroup v1 has the controller hugetlb, cgroup v2 has it. So this test checks the limit either when it
/// runs directly, or in `container_tests_pass_on_cgroup_v2`.
#[tokio::test]
async fn huge_pages_are_limited() {
    let controllers = std::fs::read_to_string("/sys/fs/cgroup/cgroup.controllers").unwrap_or_default();
    if !controllers.contains("hugetlb") && !std::path::Path::new("/sys/fs/cgroup/hugetlb").exists() {
        println!("the limit was not checked: this cgroup hierarchy lacks the controller hugetlb");
        return;
    }
    let _pages = ReservedHugePages::reserve(3);
    let node = TestNode::new().await;
    let script = "mount -t hugetlbfs -o pagesize=2M none /tmp || exit; \
        for page in 1 2 3; do busybox fallocate -l 2097152 /tmp/$page 2>/dev/null && echo $page; done; rm /tmp/*";
    for (id, limit, expected) in
        [("a", Some(6 << 20), "1\n2\n3\n"), ("b", Some(4 << 20), "1\n2\n"), ("c", None, "")]
    {
        let mut spec = node.container_spec(id, script);
        spec.privileged = true;
        spec.resources.huge_page_limits = limit.into_iter().map(|bytes: u64| (2 << 20, bytes)).collect();
        assert_eq!(node.run_container(spec).await, (0, expected.into()), "limit {limit:?}");
    }
    node.clean_up().await;
}

/// Runs tests of this file again, in a mount namespace that has only cgroup v2. Tests of the limits of CPU, memory
/// and PIDs are left out, because they fail there if the machine uses these controllers with cgroup v1.
#[test]
fn container_tests_pass_on_cgroup_v2() {
    let tests = [
        "exit_codes_and_output_are_recorded",
        "containers_are_isolated_from_the_host",
        "start_errors_are_reported_and_cleaned_up",
        "user_groups_and_privileges_are_applied",
        "volumes_are_mounted_at_their_paths",
        "images_can_be_mounted_as_volumes",
        "image_volumes_are_private_to_each_container",
        "containers_of_a_pod_share_namespaces",
        "remaining_processes_are_killed_when_the_main_process_ends",
        "preflight_checks_report_missing_controllers",
        "huge_pages_are_limited",
    ];
    crate::common::run_tests_on_cgroup_v2(module_path!(), &tests);
}
