//! The limits of containers, their changes, and the metrics of their cgroups.

use api_client::pod::container_restarts;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest};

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
    // Any cgroup that lacks memory can make the kernel write cached pages early. cgroup v1 counts those for no container.
    let write = format!("dd if=/dev/zero of={disk} bs=1M count=2 oflag=direct && exec sleep 600");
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
        cluster.wait_until_ok(&format!("{name} with {labels:?} is in {range:?}"), |cluster| {
            let text = cluster.get_from_api(1, &format!("/api/v1/nodes/node1/proxy/metrics{path}"))?;
            let is_sample =
                |line: &&str| line.starts_with(name) && labels.iter().all(|part| line.contains(part));
            let sample = text.lines().find(is_sample).ok_or("there is no such sample")?;
            let value = sample.rsplit_once(' ').and_then(|(_, value)| value.parse::<f64>().ok());
            value.filter(|value| range.contains(value)).ok_or_else(|| sample.to_owned())
        });
    }
}

#[test]
fn cgroup_limits_match_and_can_be_resized() {
    let cluster = &TestCluster::shared("limits", "");
    let container_fields = "resources: {requests: {cpu: 250m}, limits: {cpu: 500m, memory: 64Mi}}";
    apply_manifest(cluster, &pod_manifest("small", "exec sleep 1000000", container_fields));
    let id = cluster.wait_for_container("small", "is ready", |status| status.ready).container_id;
    let id = id.expect("a running container has an ID");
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
    let uid = cluster.api::<Pod>().get("small").metadata.uid.expect("a uid");
    let pids_file = find_cgroup_file(cluster, &format!("pod{uid}/pids.max"));
    assert_eq!(cluster.run(1, &format!("cat {pids_file}")).trim(), "1024");
    check_memory_limit_of_all_pods(cluster, &uid);
    check_in_place_resize(cluster, &read_cgroup_file);
}

#[test]
fn containers_see_the_limits_of_their_pod_when_it_grows_and_shrinks() {
    let cluster = &TestCluster::shared("pod-limits", "");
    let manifest = pod_manifest("whole", "exec sleep 1000000", "");
    let limits =
        "\nspec:\n  resources: {requests: {cpu: 10m, memory: 16Mi}, limits: {cpu: 500m, memory: 64Mi}}\n";
    apply_manifest(cluster, &manifest.replacen("\nspec:\n", limits, 1));
    cluster.wait_for_ready_pod("whole");
    let read_limits = "kubectl exec whole -- sh -c 'cd /sys/fs/cgroup; \
        cat cpu.max memory.max 2>/dev/null || cat cpu/cpu.cfs_quota_us memory/memory.limit_in_bytes'";
    for (milli_cpu, mebibytes) in [(500, 64), (750, 96), (250, 48)] {
        let (cpu, memory) = (format!("{milli_cpu}m"), format!("{mebibytes}Mi"));
        let patch =
            format!(r#"{{"spec":{{"resources":{{"limits":{{"cpu":"{cpu}","memory":"{memory}"}}}}}}}}"#);
        cluster.run(1, &format!("kubectl patch pod whole --subresource resize -p '{patch}'"));
        cluster.api::<Pod>().wait_for("whole", &format!("has the limit {memory}"), |pod| {
            let limits = pod.status.as_ref().and_then(|status| status.resources.as_ref()?.limits.as_ref());
            limits.is_some_and(|limits| limits["memory"].0 == memory)
        });
        let output = cluster.run(1, read_limits).replace(" 100000", "");
        assert_eq!(output, format!("{}\n{}\n", milli_cpu * 100, mebibytes << 20));
    }
    assert_eq!(container_restarts(&cluster.api::<Pod>().get("whole")), 0);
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
    let capacity =
        cluster.wait_for_ready_node(1).status.and_then(|status| status.capacity).expect("a capacity");
    let capacity = resource_bytes(&capacity["memory"].0);
    let limit = cluster.wait_until("kubepods has a memory limit", |cluster| {
        let text = cluster.run(1, &format!("cat {root}/kubepods/{file}"));
        text.trim().parse::<u64>().ok().filter(|limit| *limit < capacity)
    });
    // On a machine with zram, pods have a swap allowance, and their limit follows the available memory.
    let swap_limit = cluster.try_run(1, &format!("cat {root}/kubepods/memory.swap.max")).stdout;
    if swap_limit.trim().parse::<u64>().is_ok_and(|bytes| bytes > 0) {
        let reserved = (96 * MIB + capacity / 32).min(512 * MIB);
        assert!(limit <= capacity - reserved, "limit {limit}, capacity {capacity}, reserved {reserved}");
        return;
    }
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
    let wait_for_memory_limit = |expected: &str| {
        let limit = |status: &ContainerStatus| status.resources.clone()?.limits?.remove("memory");
        cluster.wait_for_container("small", &format!("has the limit {expected}"), |status| {
            limit(status).is_some_and(|limit| limit.0 == expected)
        });
    };
    assert_eq!(patch(r#""limits":{"memory":"96Mi","cpu":"750m"}"#).code, 0);
    wait_for_memory_limit("96Mi");
    if cluster.try_run(1, "test -e /sys/fs/cgroup/cgroup.controllers").code == 0 {
        assert_eq!(cluster.run(1, "kubectl exec small -- cat /sys/fs/cgroup/memory.max").trim(), "100663296");
        assert_eq!(cluster.run(1, "kubectl exec small -- cat /sys/fs/cgroup/cpu.max").trim(), "75000 100000");
    } else {
        assert_eq!(read_cgroup_file("memory.limit_in_bytes").trim(), "100663296");
        assert_eq!(read_cgroup_file("cpu.cfs_quota_us").trim(), "75000");
    }
    let output = patch(r#""requests":{"cpu":"750m","memory":"96Mi"}"#);
    assert!(output.stderr.contains("Pod QOS Class may not change as a result of resizing"), "{output:?}");
    let output = patch(r#""requests":{"cpu":"1k"},"limits":{"cpu":"1k"}"#);
    assert!(output.stderr.contains("node didn't have enough allocatable resources: cpu"), "{output:?}");
    assert_eq!(patch(r#""requests":{"cpu":"250m"},"limits":{"cpu":"500m","memory":"64Mi"}"#).code, 0);
    wait_for_memory_limit("64Mi");
    let edit = "EDITOR='sed -i s/64Mi/80Mi/' kubectl edit pod small --subresource resize";
    cluster.run(1, edit);
    wait_for_memory_limit("80Mi");
    assert_eq!(container_restarts(&cluster.api::<Pod>().get("small")), 0);
}
