//! Runs the tests that depend on the kernel on a card's kernel. Every card has cgroup v2 and WireGuard, while the
//! machine that runs the tests may have its controllers in cgroup v1.
//!
//! To run any other command or tests in this guest, after `hack/check --all` and `hack/image qemu-x86_64`:
//!
//! ```sh
//! export BRAMBLE_GUEST_COMMAND='hack/up --bin $BRAMBLE_BIN && hack/down'
//! export BRAMBLE_GUEST_TESTS='tests::shared, tests::nodes dns:: static_pod'
//! cargo nextest run --workspace --run-ignored only --no-capture -E 'package(qemu) & test(selected_command)'
//! ```
//!
//! One of the variables is enough. `HostTest::find` describes the selectors between the commas.

use anyhow::{Result, ensure};
use qemu::{HostTest, HostTestGuest};

const RUNTIME_TESTS: &[&str] = &[
    "runtime::as_root resource_limits_are_applied pod_has_its_limits_before_its_first_container_starts \
     out_of_memory_kill_is_reported huge_pages_are_limited user_groups_and_privileges_are_applied \
     host_dev_directory_can_be_mounted devices_can_be_mounted_over_the_containers_own \
     exec_has_no_new_privs_and_the_cgroup_of_the_container",
    "runtime device_filter::tests::as_root",
    "network connect_program::tests::as_root",
    "local-volumes --include-ignored storage::tests::as_root",
];
const POD_TESTS: &[&str] =
    &["tests::shared cgroup_limits_match_and_can_be_resized pods_use_devices_mounts_and_network_of_the_node"];
const EVICTION_TESTS: &[&str] = &["tests::nodes --include-ignored small_node_survives_pressure"];
const CONNECTION_TESTS: &[&str] = &["tests::nodes pods_connect_to_endpoints_directly"];
const ENCRYPTION_TESTS: &[&str] = &[
    "network::as_root --include-ignored encryption::",
    "tests::nodes --include-ignored pods_of_nodes_on_a_vpn_reach_each_other",
];

/// This test boots no guest, so `hack/test` runs it and notices a test that was renamed or moved.
#[test]
fn each_name_matches_a_test() -> Result<()> {
    HostTest::find(&[RUNTIME_TESTS, POD_TESTS, EVICTION_TESTS, CONNECTION_TESTS, ENCRYPTION_TESTS].concat())?;
    let error = HostTest::find(&["qemu::cards each_name_matches x86_runtime"]).err();
    let message = error.map(|error| error.to_string());
    assert_eq!(message.as_deref(), Some("qemu::cards has no test x86_runtime"), "that test is ignored");
    Ok(())
}

fn run_in_guest(guest_name: &str, selectors: &[&str]) -> Result<()> {
    let tests = HostTest::find(selectors)?;
    HostTestGuest::start(guest_name)?.run_tests(&tests)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_runtime_limits_resources_and_devices() -> Result<()> {
    run_in_guest("cgroup-v2-runtime", RUNTIME_TESTS)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_pods_have_their_limits_and_devices() -> Result<()> {
    run_in_guest("cgroup-v2-pods", POD_TESTS)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_nodes_evict_pods_under_pressure() -> Result<()> {
    run_in_guest("cgroup-v2-eviction", EVICTION_TESTS)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_nodes_connect_pods_to_endpoints_directly() -> Result<()> {
    run_in_guest("cgroup-v2-connect", CONNECTION_TESTS)
}

#[test]
#[ignore = "slow: hack/test --release"]
fn x86_nodes_encrypt_the_traffic_of_pods() -> Result<()> {
    run_in_guest("encryption", ENCRYPTION_TESTS)
}

#[test]
#[ignore = "needs BRAMBLE_GUEST_COMMAND or BRAMBLE_GUEST_TESTS"]
fn selected_command_and_tests_pass() -> Result<()> {
    let command = std::env::var("BRAMBLE_GUEST_COMMAND").ok();
    let selectors = std::env::var("BRAMBLE_GUEST_TESTS").unwrap_or_default();
    let tests = HostTest::find(&selectors.split_terminator(',').collect::<Vec<_>>())?;
    ensure!(command.is_some() || !tests.is_empty(), "set BRAMBLE_GUEST_COMMAND or BRAMBLE_GUEST_TESTS");
    let mut guest = HostTestGuest::start("cgroup-v2-selected")?;
    if let Some(command) = command {
        guest.run_command(&command)?;
    }
    guest.run_tests(&tests)
}
