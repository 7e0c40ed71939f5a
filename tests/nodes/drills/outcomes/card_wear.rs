//! Drills for a node that writes too much to its card. The counters are the kernel's, but a day has 15 seconds.

use problem_kinds::ProblemKind;

use crate::drills::harness::{DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn writers_of_a_card() { start_node_with_card() } run_in_turn {
        writing_pod => [CardWearsOut],
        logging_pod => [CardWearsOut],
        changing_object => [CardWearsOut],
    }
}

/// In the node's mount namespace, its disk appears as an SD card of 16 MiB, whose limit is 2.2 MiB a day.
fn start_node_with_card() -> DrillCluster {
    let cluster = DrillCluster::start_with_environment(
        "drill-wear",
        "--nodes 1 --disk 2G",
        "BRAMBLE_WEAR_DAY_SECONDS=15",
    );
    // With cgroup v1, recent kernels count the requests to a disk only after a limit was set for it. 0 is no limit.
    cluster.run(
        1,
        "set -e; disk=/sys/dev/block/$(mountpoint -d /var)
         mount -t tmpfs card /sys/block; mkdir -p /sys/block/mmcblk0/device; cd /sys/block/mmcblk0
         ln -s $disk/dev $disk/stat .; echo 32768 >size; echo SD >device/type
         limit=/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device
         [ ! -e $limit ] || echo $(cat dev) 0 >$limit",
    );
    cluster.node_actions(1, "--restart-agent");
    cluster.wait_for_success(1, "kube-config healthy");
    cluster
}

fn repeat_in_pod(drill: &mut DrillRun<'_>, command: &str) {
    drill.run(&format!(
        "kubectl create deployment app --image busybox -- sh -c 'trap exit TERM; while sleep 1; do {command}; done'"
    ));
    drill.can_correct("Deployment", "app", "kubectl delete deployment app");
}

/// The start of the node or of a pod can be the largest writer at first.
fn wait_for_writer(drill: &mut DrillRun<'_>, writer: &str) {
    let cluster = drill.cluster;
    let problem = cluster.wait_until_ok(&format!("the problem names {writer}"), |_| {
        let problem = drill.wait_for_problem(ProblemKind::CardWearsOut);
        if problem.explanation.contains(&format!("is {writer},")) {
            Ok(problem)
        } else {
            Err(problem.explanation)
        }
    });
    assert!(problem.next_step.contains("kube-config data-disk"), "{problem:?}");
}

fn writing_pod(drill: &mut DrillRun<'_>) {
    repeat_in_pod(drill, "dd if=/dev/zero of=/file bs=1M count=1 conv=fsync 2>/dev/null");
    wait_for_writer(drill, "the Deployment writing-pod/app");
    drill.node_actions(1, "--restart-agent");
    drill.cluster.wait_for_success(1, "kube-config healthy");
    drill.run("grep -E 'excessiveDays\":([3-9]|[0-9]{2})' /var/lib/bramble/card-wear.json");
    drill.repair_risk();
    drill.cluster.wait_for_success(1, "test ! -e /var/lib/bramble/card-wear.json");
}

fn logging_pod(drill: &mut DrillRun<'_>) {
    // The kernel's own writeback would skip some of the short days.
    drill.run("touch syncing; setsid sh -c 'while sync -f syncing; do sleep 2; done' >/dev/null 2>&1 &");
    repeat_in_pod(drill, "printf %500000s; echo");
    wait_for_writer(drill, "the log of the Deployment logging-pod/app");
    drill.run("rm syncing");
    drill.run("kubectl delete deployment app");
}

fn changing_object(drill: &mut DrillRun<'_>) {
    drill.run(
        "touch changing; while [ -e changing ]; do
           head -c 600000 /dev/urandom >data; kubectl create configmap big --from-file data; kubectl delete configmap big; sleep 1
         done >/dev/null 2>&1 &",
    );
    wait_for_writer(drill, "the cluster's state");
    drill.run("rm changing");
}
