//! Runs the tests that depend on cgroups on a card's kernel. Every card has cgroup v2, while the machine that runs
//! the tests may have its controllers in cgroup v1.

use anyhow::Result;
use qemu::HostTestGuest;

#[test]
#[ignore = "slow: hack/test --full"]
fn x86_runtime_limits_resources_and_devices() -> Result<()> {
    let tests = [
        "resource_limits_are_applied",
        "pod_has_its_limits_before_its_first_container_starts",
        "out_of_memory_kill_is_reported",
        "huge_pages_are_limited",
        "user_groups_and_privileges_are_applied",
        "host_dev_directory_can_be_mounted",
        "devices_can_be_mounted_over_the_containers_own",
        "exec_has_no_new_privs_and_the_cgroup_of_the_container",
    ];
    let mut guest = HostTestGuest::start("cgroup-v2-runtime")?;
    guest.run_tests("runtime::as_root", &tests)?;
    guest.run_tests("runtime", &["device_filter::tests::as_root"])?;
    guest.run_tests("network", &["connect_program::tests::as_root"])
}

#[test]
#[ignore = "slow: hack/test --full"]
fn x86_pods_have_their_limits_and_devices() -> Result<()> {
    let tests = ["cgroup_limits_match_and_can_be_resized", "pods_use_devices_mounts_and_network_of_the_node"];
    let mut guest = HostTestGuest::start("cgroup-v2-pods")?;
    guest.start_shared_cluster()?;
    guest.run_tests("tests::shared", &tests)
}

#[test]
#[ignore = "slow: hack/test --full"]
fn x86_pods_are_evicted_under_pressure() -> Result<()> {
    HostTestGuest::start("cgroup-v2-eviction")?.run_tests("tests::nodes", &["small_node_survives_pressure"])
}

#[test]
#[ignore = "slow: hack/test --full"]
fn x86_pods_connect_to_endpoints_directly() -> Result<()> {
    HostTestGuest::start("cgroup-v2-connect")?
        .run_tests("tests::nodes", &["pods_connect_to_endpoints_directly"])
}
