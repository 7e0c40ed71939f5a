//! Pods do not run with less isolation than they request.

use k8s_openapi::api::core::v1::ContainerStatus;
use tests::TestCluster;
use tests::pods::{apply_manifest, wait_for_container_exit};

const ISOLATED_PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: pod-sysctl}
spec:
  restartPolicy: Never
  securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: "1"}]}
  containers: [{name: main, image: busybox, command: [grep, -x, "1", /proc/sys/kernel/shm_rmid_forced]}]
---
apiVersion: v1
kind: Pod
metadata: {name: node-sysctl}
spec:
  securityContext: {sysctls: [{name: vm.no_such_parameter, value: "1"}]}
  containers: [{name: main, image: busybox}]
---
apiVersion: v1
kind: Pod
metadata: {name: apparmor}
spec:
  containers: [{name: main, image: busybox, securityContext: {appArmorProfile: {type: Localhost, localhostProfile: missing}}}]
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: isolation-gvisor}
handler: runsc
---
apiVersion: v1
kind: Pod
metadata: {name: gvisor}
spec:
  runtimeClassName: isolation-gvisor
  containers: [{name: main, image: busybox}]
"#;

#[test]
fn pod_gets_its_isolation_or_does_not_start() {
    let cluster = &TestCluster::shared("isolation", "kubectl delete runtimeclass isolation-gvisor");
    apply_manifest(cluster, ISOLATED_PODS);
    assert_eq!(wait_for_container_exit(cluster, "pod-sysctl"), "Completed 0");
    let status = cluster.wait_for_pod_phase("node-sysctl", "Failed").status;
    assert_eq!(status.and_then(|status| status.reason).as_deref(), Some("SysctlForbidden"));
    let waiting_message = |status: &ContainerStatus| status.state.clone()?.waiting?.message;
    for (pod, expected_text) in [
        ("apparmor", "cannot apply securityContext.appArmorProfile"),
        ("gvisor", "does not have the handler \"runsc\""),
    ] {
        cluster.wait_for_container(pod, &format!("waits with the message {expected_text:?}"), |status| {
            waiting_message(status).is_some_and(|message| message.contains(expected_text))
        });
    }
}
