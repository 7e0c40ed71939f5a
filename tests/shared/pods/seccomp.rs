//! Seccomp profiles in the directory of a node.

use tests::TestCluster;
use tests::pods::{apply_manifest, pod_manifest, wait_for_container_exit};

const PROFILE_PATH: &str = "/var/lib/kubelet/seccomp/profiles/no-mkdir.json";
const PROFILE: &str = r#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["mkdir", "mkdirat"], "action": "SCMP_ACT_ERRNO"}]}"#;

#[test]
fn container_waits_for_its_seccomp_profile_and_is_confined() {
    let cluster = &TestCluster::shared("seccomp", &format!("rm -f {PROFILE_PATH}"));
    let context =
        "securityContext: {seccompProfile: {type: Localhost, localhostProfile: profiles/no-mkdir.json}}";
    apply_manifest(cluster, &pod_manifest("confined", "touch /tmp/a && ! mkdir /tmp/b", context));
    let message = cluster.wait_for_event("confined", "Failed");
    assert!(message.contains(PROFILE_PATH), "{message}");
    cluster.write_file("profile.json", PROFILE);
    cluster.run(
        1,
        &format!("install -D profile.json {PROFILE_PATH}.new && mv {PROFILE_PATH}.new {PROFILE_PATH}"),
    );
    assert_eq!(wait_for_container_exit(cluster, "confined"), "Completed 0");
}
