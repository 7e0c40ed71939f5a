//! Pods that use huge pages. The test reserves them on the machine, so it needs no preparation.

use std::fs::File;

use k8s_openapi::api::core::v1::Node;
use tests::TestCluster;

const PAGE_COUNT_FILE: &str = "/sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages";
/// The number of pages that the test adds, of 2 MiB each.
const ADDED_PAGES: u64 = 16;

/// Huge pages that the kernel keeps free until this is dropped.
struct ReservedHugePages {
    old_count: u64,
    count: u64,
    /// The runtime's test `huge_pages_are_limited` changes the same number, and takes the same lock.
    _lock: File,
}

impl ReservedHugePages {
    fn reserve() -> Self {
        let lock =
            File::open(PAGE_COUNT_FILE).expect("the kernel has no huge pages of 2 MiB: use another machine");
        lock.lock().expect("the file can be locked");
        let old_count = read_page_count();
        let pages = Self { old_count, count: old_count + ADDED_PAGES, _lock: lock };
        std::fs::write(PAGE_COUNT_FILE, pages.count.to_string()).expect("root can reserve huge pages");
        assert_eq!(read_page_count(), pages.count, "the machine's free memory is too fragmented: restart it");
        pages
    }
}

impl Drop for ReservedHugePages {
    fn drop(&mut self) {
        let _ = std::fs::write(PAGE_COUNT_FILE, self.old_count.to_string());
    }
}

fn read_page_count() -> u64 {
    std::fs::read_to_string(PAGE_COUNT_FILE).expect("a file of the kernel").trim().parse().expect("a number")
}

fn create_pod(cluster: &TestCluster, name: &str, mebibytes: u64) {
    let file = format!("{name}.yaml");
    cluster.write_file(
        &file,
        &format!(
            r#"apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 0
  volumes: [{{name: pages, emptyDir: {{medium: HugePages}}}}]
  containers:
  - name: main
    image: busybox
    command: [sleep, "1000000"]
    resources: {{limits: {{hugepages-2Mi: {mebibytes}Mi, memory: 64Mi}}}}
    volumeMounts: [{{name: pages, mountPath: /pages}}]
"#
        ),
    );
    cluster.run(1, &format!("kubectl apply -f /root/{file}"));
}

#[test]
fn pods_use_huge_pages_up_to_their_limit() {
    let pages = ReservedHugePages::reserve();
    let cluster = TestCluster::start("huge-pages", "--nodes 1");
    let allocatable = cluster.api::<Node>().get("node1").status.and_then(|status| status.allocatable);
    assert_eq!(allocatable.expect("a ready node")["hugepages-2Mi"].0, format!("{}Mi", pages.count * 2));

    create_pod(&cluster, "user", 8);
    cluster.wait_for_ready_pod("user");
    let mount = cluster.run(1, "kubectl exec user -- grep ' /pages ' /proc/mounts");
    assert!(mount.contains("hugetlbfs") && mount.contains("pagesize=2M"), "{mount}");
    cluster.run(1, "kubectl exec user -- fallocate -l 8388608 /pages/file");
    let cgroup_has_limits = "grep -qsw hugetlb /sys/fs/cgroup/cgroup.controllers || grep -q '^[^ ]* [^ ]* cgroup .*hugetlb' /proc/mounts";
    if cluster.try_run(1, cgroup_has_limits).code == 0 {
        let error = cluster.expect_failure(1, "kubectl exec user -- fallocate -l 2097152 /pages/another");
        assert!(error.contains("No space left"), "{error}");
    } else {
        println!("the limit was not checked: cgroup v1 is mounted without the controller hugetlb");
    }

    // The scheduler knows that these pages are in use.
    create_pod(&cluster, "waiting", pages.count * 2);
    let message = cluster.wait_for_event("waiting", "FailedScheduling");
    assert!(message.contains("Insufficient hugepages-2Mi"), "{message}");
    cluster.run(1, "kubectl delete pod user");
    cluster.wait_for_ready_pod("waiting");
}
