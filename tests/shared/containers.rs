//! Containers: exit codes, logs, exec, terminals, resource limits, image errors, and access to devices and
//! mounts of the node.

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
    cluster.wait_for_output(1, "kubectl get pod again", "CrashLoopBackOff", 60);
}

#[test]
fn kubelet_metrics_show_throttling_disk_writes_and_oom_kills() {
    let detach_disk = "losetup --noheadings --output NAME --associated disk | xargs -r losetup --detach";
    let cluster = &TestCluster::shared("cgroups", detach_disk);
    // With cgroup v1, recent kernels count the requests to a disk only after a limit was set for it. 0 is no limit.
    let disk = cluster.run(
        1,
        "set -e; truncate -s 4M disk; disk=$(losetup --find --show disk); echo $disk\n\
         limit=/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device\n\
         [ ! -e $limit ] || echo \"$(cat /sys/block/${disk#/dev/}/dev) 0\" > $limit",
    );
    let disk = disk.trim();
    let write = format!("dd if=/dev/zero of={disk} bs=1M count=2 conv=fsync; exec sleep 600");
    let pods = [
        pod_manifest("busy", "while true; do :; done", "resources: {limits: {cpu: 50m}}"),
        pod_manifest("writer", &write, "securityContext: {privileged: true}"),
        pod_manifest("hog", "x=a; while true; do x=$x$x; done", "resources: {limits: {memory: 32Mi}}"),
    ];
    apply_manifest(cluster, &pods.join("---\n"));
    let labels =
        |container: &str, pod: &str| format!(r#"container="{container}",namespace="cgroups",pod="{pod}""#);
    let device = format!(r#"device="{disk}""#);
    let (written_bytes, year) = (f64::from(2 << 20), 366.0 * 86400.0);
    for (path, name, labels, range) in [
        (
            "/cadvisor",
            "container_cpu_cfs_throttled_periods_total",
            [labels("main", "busy"), String::new()],
            1.0..1e6,
        ),
        ("/cadvisor", "container_cpu_usage_seconds_total", [labels("", "busy"), String::new()], 0.001..60.0),
        (
            "/cadvisor",
            "container_fs_writes_bytes_total",
            [labels("main", "writer"), device.clone()],
            written_bytes..3e6,
        ),
        ("/cadvisor", "container_fs_writes_bytes_total", [labels("", "writer"), device], written_bytes..3e6),
        ("/cadvisor", "container_oom_events_total", [labels("main", "hog"), String::new()], 1.0..2.0),
        ("/cadvisor", "container_memory_rss", [r#"id="/""#.to_owned(), String::new()], 1e6..1e13),
        ("", "kubelet_certificate_manager_client_ttl_seconds", Default::default(), year / 2.0..year),
        ("", "kubelet_certificate_manager_server_ttl_seconds", Default::default(), year / 2.0..year),
    ] {
        cluster.wait_until(&format!("{name} with {labels:?} is in {range:?}"), |cluster| {
            let text = cluster.run(1, &format!("kubectl get --raw /api/v1/nodes/node1/proxy/metrics{path}"));
            let is_sample =
                |line: &&str| line.starts_with(name) && labels.iter().all(|part| line.contains(part));
            let value: f64 = text.lines().find(is_sample)?.rsplit_once(' ')?.1.parse().ok()?;
            range.contains(&value).then_some(())
        });
    }
}

#[test]
fn logs_can_be_followed_and_commands_executed() {
    let cluster = &TestCluster::shared("exec", "");
    let script = "trap 'echo asked to end; exit 0' TERM; i=0; while true; do i=$((i+1)); echo line $i; sleep 0.2; done";
    apply_manifest(cluster, &pod_manifest("talker", script, ""));
    cluster.wait_for_output(1, "kubectl logs talker", "line 3", 60);
    let log = cluster.run(1, "timeout 60 kubectl logs -f talker --tail=1 | head -n 6");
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
    cluster.wait_for_output(1, "kubectl logs shell", "ready", 60);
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
    let output = cluster.run(1, "timeout 60 sh resize.sh");
    assert!(output.contains("33 111"), "{output}");
    // With `stdinOnce`, the container's standard input ends when the attached client's does.
    let output = cluster.run(1, "printf 'one\\ntwo\\n' | timeout 60 kubectl attach -i shell");
    assert!(
        output.contains("got <one>") && output.contains("got <two>") && output.contains("the end"),
        "{output}"
    );
    assert_eq!(wait_for_container_exit(cluster, "shell"), "Completed 0");
    // Without it, the client is detached, and the next one can continue.
    cluster.wait_for_output(1, "kubectl logs open", "ready", 60);
    for line in ["one", "two"] {
        cluster.run(1, &format!("echo {line} | timeout 60 kubectl attach -i open"));
        cluster.wait_for_output(1, "kubectl logs open", &format!("got <{line}>"), 60);
    }
}

#[test]
fn cgroup_limits_match_and_can_be_resized() {
    let cluster = &TestCluster::shared("limits", "");
    let container_fields = "resources: {requests: {cpu: 250m}, limits: {cpu: 500m, memory: 64Mi}}";
    apply_manifest(cluster, &pod_manifest("small", "exec sleep 1000000", container_fields));
    cluster.wait_for_output(1, "kubectl get pod small", "Running", 60);
    let id = cluster.run(1, "kubectl get pod small -o jsonpath='{.status.containerStatuses[0].containerID}'");
    let id = id.rsplit('/').next().expect("an id").to_owned();
    let read_cgroup_file =
        |file: &str| cluster.run(1, &format!("cat $(find /sys/fs/cgroup -path '*{id}/{file}' | head -n 1)"));
    if cluster.try_run(1, "test -e /sys/fs/cgroup/cgroup.controllers").code == 0 {
        assert_eq!(read_cgroup_file("memory.max").trim(), "67108864");
        assert_eq!(read_cgroup_file("cpu.max").trim(), "50000 100000");
    } else {
        assert_eq!(read_cgroup_file("memory.limit_in_bytes").trim(), "67108864");
        assert_eq!(read_cgroup_file("cpu.cfs_quota_us").trim(), "50000");
        assert_eq!(read_cgroup_file("cpu.shares").trim(), "256");
    }
    // This is the default of `pod_pids_limit`.
    let uid = cluster.run(1, "kubectl get pod small -o jsonpath={.metadata.uid}");
    let pids_file = find_cgroup_file(cluster, &format!("pod{uid}/pids.max"));
    assert_eq!(cluster.run(1, &format!("cat {pids_file}")).trim(), "1024");
    check_memory_limit_of_all_pods(cluster, &uid);
    check_in_place_resize(cluster, &read_cgroup_file);
}

fn find_cgroup_file(cluster: &TestCluster, path_end: &str) -> String {
    let paths = cluster.try_run(1, &format!("find /sys/fs/cgroup -path '*/{path_end}'")).stdout;
    paths.lines().next().unwrap_or_else(|| panic!("no cgroup has {path_end}")).to_owned()
}

/// Checks that the memory limit of `kubepods` is the node's capacity without the default reservation.
fn check_memory_limit_of_all_pods(cluster: &TestCluster, pod_uid: &str) {
    const MIB: u64 = 1 << 20;
    const MAX_PAGE_BYTES: u64 = 64 << 10;
    let is_v2 = cluster.try_run(1, "test -e /sys/fs/cgroup/cgroup.controllers").code == 0;
    let file = if is_v2 { "memory.max" } else { "memory.limit_in_bytes" };
    // All nodes on this machine have a `kubepods`. The pod identifies that of node 1.
    let pod_file = find_cgroup_file(cluster, &format!("pod{pod_uid}/{file}"));
    let (root, _) = pod_file.split_once("/kubepods/").expect("the pod is below kubepods");
    let capacity = cluster.run(1, "kubectl get node node1 -o jsonpath={.status.capacity.memory}");
    let capacity = resource_bytes(&capacity);
    let limit = cluster.wait_until("kubepods has a memory limit", |cluster| {
        let text = cluster.run(1, &format!("cat {root}/kubepods/{file}"));
        text.trim().parse::<u64>().ok().filter(|limit| *limit < capacity)
    });
    let reserved = (128 * MIB + capacity / 16).min(512 * MIB).min(capacity / 2);
    // The kernel rounds down to pages. The agent also subtracts the huge pages that the machine had at its start,
    // and other tests temporarily add some of 2 MiB.
    let meminfo = cluster.run(1, "cat /proc/meminfo");
    let huge_pages = meminfo.lines().find_map(|line| line.strip_prefix("Hugetlb:"));
    let huge_page_bytes = huge_pages.map_or(0, |text| resource_bytes(&text.replace(" kB", "Ki")));
    let difference = (capacity - reserved).checked_sub(limit);
    assert!(
        difference
            .is_some_and(|bytes| bytes % (2 * MIB) < MAX_PAGE_BYTES && bytes < huge_page_bytes + 64 * MIB),
        "limit {limit}, capacity {capacity}, reserved {reserved}, huge pages {huge_page_bytes}"
    );
}

/// Parses an amount of memory such as `2048Ki` or `2Gi`.
fn resource_bytes(quantity: &str) -> u64 {
    let parse =
        |(unit, shift): (&str, u32)| Some(quantity.trim().strip_suffix(unit)?.parse::<u64>().ok()? << shift);
    let bytes = [("Ki", 10), ("Mi", 20), ("Gi", 30)].into_iter().find_map(parse);
    bytes.unwrap_or_else(|| panic!("{quantity:?} is not an amount of memory"))
}

/// Resizes the resources of a running container with the `resize` subresource.
fn check_in_place_resize(cluster: &TestCluster, read_cgroup_file: &dyn Fn(&str) -> String) {
    let patch = |resources: &str| {
        let patch = format!(r#"{{"spec":{{"containers":[{{"name":"main","resources":{{{resources}}}}}]}}}}"#);
        cluster.try_run(1, &format!("kubectl patch pod small --subresource resize -p '{patch}'"))
    };
    let status = "kubectl get pod small -o jsonpath='{.status.containerStatuses[0].resources.limits.memory} \
                  {.status.containerStatuses[0].restartCount}'";
    assert_eq!(patch(r#""limits":{"memory":"96Mi","cpu":"750m"}"#).code, 0);
    cluster.wait_for_output(1, status, "96Mi 0", 30);
    if cluster.try_run(1, "test -e /sys/fs/cgroup/cgroup.controllers").code == 0 {
        assert_eq!(cluster.run(1, "kubectl exec small -- cat /sys/fs/cgroup/memory.max").trim(), "100663296");
        assert_eq!(cluster.run(1, "kubectl exec small -- cat /sys/fs/cgroup/cpu.max").trim(), "75000 100000");
    } else {
        assert_eq!(read_cgroup_file("memory.limit_in_bytes").trim(), "100663296");
        assert_eq!(read_cgroup_file("cpu.cfs_quota_us").trim(), "75000");
    }
    let output = patch(r#""requests":{"cpu":"750m","memory":"96Mi"}"#);
    assert!(output.stderr.contains("Pod QOS Class may not change as a result of resizing"), "{output:?}");
    assert_eq!(patch(r#""requests":{"cpu":"1k"},"limits":{"cpu":"1k"}"#).code, 0);
    cluster.wait_for_output(1, "kubectl describe pod small", "PodResizePending", 30);
    assert_eq!(patch(r#""requests":{"cpu":"250m"},"limits":{"cpu":"500m","memory":"64Mi"}"#).code, 0);
    cluster.wait_for_output(1, status, "64Mi 0", 30);
    let edit = "EDITOR='sed -i s/64Mi/80Mi/' kubectl edit pod small --subresource resize";
    cluster.run(1, edit);
    cluster.wait_for_output(1, status, "80Mi 0", 30);
}

/// Log collectors mount `/var/log` of the node and expect the kubelet's file names there.
#[test]
fn container_logs_are_in_var_log_of_the_node() {
    let cluster = &TestCluster::shared("logs", "");
    apply_manifest(cluster, &pod_manifest("speaker", "echo for the collector; exec sleep 1000000", ""));
    cluster.wait_for_output(1, "kubectl logs speaker", "for the collector", 60);
    // The kubelet creates the link in `/var/log/containers` after the container's start, and then reports the start.
    cluster.wait_for_output(1, "kubectl get pod speaker", "Running", 60);
    cluster.write_file(
        "collector.yaml",
        "apiVersion: v1\nkind: Pod\nmetadata: {name: collector}\nspec:\n  restartPolicy: Never\n  nodeSelector: {kubernetes.io/hostname: node1}\n  containers:\n  \
         - name: main\n    image: busybox\n    command: [sh, -c, 'cat /var/log/containers/speaker_logs_main-*.log \
         /var/log/pods/logs_speaker_*/main/0.log']\n    volumeMounts: [{name: log, mountPath: /var/log, readOnly: true}]\n  \
         volumes: [{name: log, hostPath: {path: /var/log}}]\n",
    );
    cluster.run(1, "kubectl apply -f collector.yaml");
    assert_eq!(wait_for_container_exit(cluster, "collector"), "Completed 0");
    let log = cluster.run(1, "kubectl logs collector");
    assert_eq!(log.matches(" stdout F for the collector").count(), 2, "{log}");
    cluster.run(1, "kubectl delete pod speaker collector");
    cluster.wait_until("the logs are removed", |cluster| {
        let file_names = cluster.run(1, "ls /var/log/pods /var/log/containers");
        (!file_names.contains("speaker") && !file_names.contains("collector")).then_some(())
    });
}

#[test]
fn image_pull_errors_are_reported_and_digests_work() {
    let cluster = &TestCluster::shared("pulls", "");
    // The event names the architecture of the image and that of the node.
    cluster.run(1, "kubectl run arm --image=bramble/arm-only --restart=Never");
    let events = cluster.wait_for_output(1, "kubectl describe pod arm", "amd64", 60);
    assert!(events.contains("arm"), "{events}");
    // `ErrImagePull` is the reason for only 3 s after each attempt. Then it is a part of the message.
    cluster.wait_for_output(1, "kubectl get pod arm -o json", "ErrImagePull", 60);
    // Nothing listens at the first address. The second registry works, but lacks the image.
    cluster.run(1, "kubectl run nowhere --image=192.168.255.9:5000/x --restart=Never");
    cluster.wait_for_output(1, "kubectl get pod nowhere", "ImagePull", 90);
    cluster.run(1, "kubectl run missing --image=bramble/no-such-image --restart=Never");
    cluster.wait_for_output(1, "kubectl describe pod missing", "not found", 60);
    cluster.run(1, "kubectl delete pod arm nowhere missing");
    // An image can also be selected by its digest.
    let id = cluster.run(1, "kubectl run byname --image=busybox --restart=Never --command -- sleep 100000");
    assert!(id.contains("created"));
    cluster.wait_for_output(1, "kubectl get pod byname", "Running", 60);
    let image = cluster.run(1, "kubectl get pod byname -o jsonpath='{.status.containerStatuses[0].imageID}'");
    let digest = image.rsplit('@').next().expect("a digest").to_owned();
    assert!(digest.starts_with("sha256:"), "{image}");
    cluster.run(
        1,
        &format!("kubectl run bydigest --image=busybox@{digest} --restart=Never --command -- sleep 100000"),
    );
    cluster.wait_for_output(1, "kubectl get pod bydigest", "Running", 60);
}

/// Like a database, this pod creates a directory that only its own user can read.
const DATABASE_POD: &str = r#"
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: pgdata}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: database}
spec:
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
  containers:
  - name: c
    image: busybox
    command: [sh, -c, "stat -c %a /data/pg /data/pg/key; test -d /data/pg || { mkdir -m 700 /data/pg; (umask 077; echo k > /data/pg/key); }; echo ready; exec sleep 100000"]
    volumeMounts: [{name: d, mountPath: /data}]
  volumes: [{name: d, persistentVolumeClaim: {claimName: pgdata}}]
"#;

/// These pods use the node in the same way as media servers, DNS servers, exporters and home automation.
const HOST_ACCESS_PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: devices}
spec:
  restartPolicy: Never
  containers:
  - name: c
    image: busybox
    securityContext: {privileged: true}
    command: [sh, -c, "test -b /dev/loop0 && test -c /dev/null && echo started"]
    volumeMounts: [{name: dev, mountPath: /dev}]
  volumes: [{name: dev, hostPath: {path: /dev}}]
---
apiVersion: v1
kind: Pod
metadata: {name: media}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: rclone
    image: busybox
    securityContext: {privileged: true}
    command: [sh, -c, "mkdir -p /media/remote && mount -t tmpfs remote /media/remote && echo film > /media/remote/film.mkv && exec sleep 100000"]
    volumeMounts: [{name: media, mountPath: /media, mountPropagation: Bidirectional}]
  - name: jellyfin
    image: busybox
    command: [sleep, "100000"]
    volumeMounts: [{name: media, mountPath: /media, mountPropagation: HostToContainer}]
  volumes: [{name: media, emptyDir: {}}]
---
apiVersion: v1
kind: Pod
metadata: {name: exporter}
spec:
  restartPolicy: Never
  hostPID: true
  containers:
  - name: c
    image: busybox
    command: [sh, -c, "cat /host/root/etc/hostname; test -d /host/proc/1 && test -d /host/root/proc/1 && echo processes"]
    volumeMounts:
    - {name: proc, mountPath: /host/proc, readOnly: true}
    - {name: root, mountPath: /host/root, readOnly: true, mountPropagation: HostToContainer}
  volumes: [{name: proc, hostPath: {path: /proc}}, {name: root, hostPath: {path: /}}]
---
apiVersion: v1
kind: Pod
metadata: {name: ports}
spec:
  restartPolicy: Never
  securityContext: {runAsUser: 1000, runAsGroup: 1000, runAsNonRoot: true}
  containers:
  - name: c
    image: busybox
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    command: [sh, -c, "cat /proc/sys/net/ipv4/ping_group_range; timeout 1 nc -l -p 80; test $? = 143 && echo port 80 ok"]
---
apiVersion: v1
kind: Pod
metadata: {name: localtime}
spec:
  restartPolicy: Never
  initContainers:
  - name: link
    image: busybox
    command: [ln, -s, /usr/share/zoneinfo/Etc/UTC, /data/localtime]
    volumeMounts: [{name: data, mountPath: /data}]
  containers:
  - name: c
    image: busybox
    command: [cat, /usr/share/zoneinfo/Etc/UTC, /relative/file]
    volumeMounts:
    - {name: data, mountPath: /data}
    - {name: file, mountPath: /data/localtime, readOnly: true}
    - {name: file, mountPath: relative/file}
  volumes: [{name: data, emptyDir: {}}, {name: file, hostPath: {path: /etc/hostname, type: File}}]
---
apiVersion: v1
kind: Pod
metadata: {name: aliases}
spec:
  restartPolicy: Never
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  hostAliases: [{ip: 192.168.1.50, hostnames: [printer.home]}]
  containers: [{name: c, image: busybox, command: [grep, printer.home, /etc/hosts]}]
"#;

#[test]
fn pods_use_devices_mounts_and_network_of_the_node() {
    let cluster = &TestCluster::shared("host", "");
    let node1_selector = "\nspec:\n  nodeSelector: {kubernetes.io/hostname: node1}\n";
    cluster.write_file("node.yaml", &HOST_ACCESS_PODS.replace("\nspec:\n", node1_selector));
    cluster.write_file("database.yaml", DATABASE_POD);
    cluster.run(1, "kubectl apply -f node.yaml -f database.yaml");
    for (name, expected_log) in [
        ("devices", "started\n".to_owned()),
        ("exporter", cluster.run(1, "cat /etc/hostname; echo processes")),
        ("localtime", cluster.run(1, "cat /etc/hostname /etc/hostname")),
        ("aliases", "192.168.1.50\tprinter.home\n".to_owned()),
    ] {
        assert_eq!(wait_for_container_exit(cluster, name), "Completed 0", "{name}");
        assert_eq!(cluster.run(1, &format!("kubectl logs {name}")), expected_log, "{name}");
    }
    assert_eq!(wait_for_container_exit(cluster, "ports"), "Completed 0");
    let output = cluster.run(1, "kubectl logs ports");
    assert!(output.starts_with("0\t2147483647\n") && output.contains("port 80 ok"), "{output}");

    cluster.wait_for_output(1, "kubectl exec media -c jellyfin -- cat /media/remote/film.mkv", "film", 60);
    let mounts = "grep -c /media/remote /proc/self/mounts";
    assert_eq!(cluster.try_run(1, mounts).stdout, "1\n");
    cluster.run(1, "kubectl delete -f node.yaml");
    // The container's `/dev/termination-log` is still there, because nodes of a test cluster share `/dev`
    // with the host.
    cluster.run(1, "rm -f /dev/termination-log");
    assert_eq!(cluster.try_run(1, mounts).stdout, "0\n", "mounts of a container are removed with its pod");

    // With `fsGroupChangePolicy: OnRootMismatch`, the files keep their modes when the pod is created again.
    cluster.wait_for_output(1, "kubectl logs database", "ready", 60);
    cluster.run(1, "kubectl delete pod database && kubectl apply -f database.yaml");
    // Until the kubelet knows the new pod, it can return the log of the deleted one.
    cluster.wait_for_output(1, "kubectl get pod database", "Running", 60);
    assert!(cluster.wait_for_output(1, "kubectl logs database", "ready", 60).starts_with("700\n600\n"));
}
