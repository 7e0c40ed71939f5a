//! Failed cards, nodes that cannot start pods, and the faults of copies.

use api_client::node::failed_self_test;
use k8s_openapi::api::core::v1::{Node, Pod};
use problem_kinds::{OwnerInput, ProblemKind};

use super::harness::{Application, DrillCluster, DrillRun, drills};
use crate::state::settings::start_backup_server;

drills! {
    #[ignore = "slow: hack/test --release"]
    fn failed_cards() { DrillCluster::start("drill-cards", "--nodes 3 --disk 1G") } run_in_turn {
        read_only_card_of_the_leader => [ReadOnlyDisk],
        automatic_rescue => [ReadOnlyDisk],
    }

    #[ignore = "slow: hack/test --release"]
    fn faulty_nodes() { DrillCluster::start("drill-faulty", "--nodes 2 --disk 1G") } run_in_turn {
        pods_cannot_start => [PodStartFails],
        file_system_error => [FileSystemErrors],
        damaged_copy => [CopyDamaged],
    }

    #[ignore = "slow: hack/test --release"]
    fn volumes_of_a_single_node() { DrillCluster::start("drill-volumes", "--nodes 1 --disk 1G") } run_in_turn {
        unprotected_volume => [VolumesUnprotected],
        copy_without_node => [CopyHasNoNode],
        runaway_writer => [VolumeExceedsClaim],
        recreated_claim => [EarlierDataExists],
        only_card_fails => [ReadOnlyDisk],
    }
}

/// `behavior` is a value of ext4's option `errors`.
fn cause_ext4_error(drill: &DrillRun<'_>, node: usize, behavior: &str) {
    let disk = drill.cluster.host_directory().join(format!("n{node}/disk")).display().to_string();
    // The path is a mount point only if the lab has created a loop device for the node.
    let output = drill.cluster.run_on_host(&format!(
        "device=$(findmnt -n -o SOURCE --mountpoint {disk} | grep -x '/dev/loop[0-9]*') && sync -f {disk} && \
         mount -o remount,errors={behavior} {disk} && echo drill >/sys/fs/ext4/${{device#/dev/}}/trigger_fs_error"
    ));
    assert_eq!(output.code, 0, "{}", output.stderr);
}

fn wait_for_self_test(drill: &DrillRun<'_>, node: usize, has_failed: bool) {
    drill.cluster.api::<Node>().wait_for(&format!("node{node}"), "its taint follows its self-test", |node| {
        let is_tainted = node.spec.as_ref().is_some_and(|spec| spec.taints.is_some());
        failed_self_test(node).is_some() == has_failed && is_tainted == has_failed
    });
}

/// Waits until a pod with this value of the label `app` is ready on another node.
fn wait_until_moved(drill: &DrillRun<'_>, app: &str, old_node: usize) {
    let pods = drill.cluster.api::<Pod>().in_namespace(&drill.namespace);
    let pods = pods.with_labels(&format!("app={app}")).with_fields(&format!("spec.nodeName!=node{old_node}"));
    pods.wait_for_any("it is ready", api_client::pod::is_pod_ready);
}

fn deploy_with_one_copy(drill: &mut DrillRun<'_>, node: usize) {
    drill.deploy(Application::default().with_volume().on_node(node));
    drill.run("kubectl annotate pvc data bramble.io/copy-interval=24h");
    drill.cluster.wait_until("the volume has a copy", |cluster| {
        let volumes = cluster.list_volumes(1).ok()?.volumes;
        volumes.into_iter().find(|volume| volume.claim.namespace == drill.namespace)?.copy?.age_seconds
    });
}

/// The volume has no copy, so its only data is on the failed card.
fn read_only_card_of_the_leader(drill: &mut DrillRun<'_>) {
    drill.cluster.wait_for_three_voters(1);
    let node = drill.cluster.wait_for_leader(1);
    drill.deploy(Application::default().with_volume().on_node(node));
    drill.run(&format!("kubectl cordon -l kubernetes.io/hostname!=node{node}"));
    drill.apply(
        "{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: set}, spec: {selector: {matchLabels: {app: set}}, \
         template: {metadata: {labels: {app: set}}, spec: {terminationGracePeriodSeconds: 1, \
         containers: [{name: main, image: busybox, command: [sleep, '9999']}]}}}}",
    );
    drill.run("kubectl rollout status statefulset/set --timeout=180s; kubectl uncordon -l kubernetes.io/os");
    cause_ext4_error(drill, node, "remount-ro");
    wait_until_moved(drill, "set", node);
    drill.node_actions(node, "--restart-agent");
    let problem = drill.wait_for_problem(ProblemKind::ReadOnlyDisk);
    assert!(problem.explanation.contains("/dev/loop"), "{problem:?}");
    drill.cluster.wait_for_leader(node);
    drill.run("kubectl delete pod -l app=app --timeout=180s");
    let problems = drill.repair();
    assert_eq!(problems.len(), 1, "{problems:#?}");
    wait_until_moved(drill, "app", node);
    wait_for_self_test(drill, node, false);
}

fn automatic_rescue(drill: &mut DrillRun<'_>) {
    deploy_with_one_copy(drill, 3);
    drill.run("kubectl annotate pvc data bramble.io/recover-after=10s");
    drill.run("kubectl exec deployment/app -- sh -c 'echo newest >/data/last'");
    cause_ext4_error(drill, 3, "remount-ro");
    wait_until_moved(drill, "app", 3);
    assert_eq!(drill.run("kubectl exec deployment/app -- cat /data/last").trim(), "newest");
    drill.run("kubectl get events -o name --field-selector reason=VolumeMoved | grep .");
    drill.repair_risk();
}

fn only_card_fails(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    // The cluster cannot record what it has sent.
    drill.expect_no_message();
    cause_ext4_error(drill, 1, "remount-ro");
    drill.cluster.wait_for_fault(1, ProblemKind::ReadOnlyDisk.reason(), "refuses writes");
    drill.run(&format!("curl -fsS --noproxy '*' http://app.{}.svc.cluster.local./", drill.namespace));
    drill.repair_risk();
}

fn pods_cannot_start(drill: &mut DrillRun<'_>) {
    drill.run_on(2, "mount -o remount,size=8m /run && ! head -c 9M /dev/zero >/run/filler");
    drill.deploy(Application::default().on_node(2));
    wait_for_self_test(drill, 2, true);
    drill.skips("systemctl");
    drill.repair_risk();
    wait_for_self_test(drill, 2, false);
}

fn file_system_error(drill: &mut DrillRun<'_>) {
    cause_ext4_error(drill, 2, "continue");
    let problems = drill.repair_risk();
    assert!(problems.iter().all(|problem| problem.key.name == "node2"), "{problems:#?}");
}

fn damaged_copy(drill: &mut DrillRun<'_>) {
    deploy_with_one_copy(drill, 1);
    let volume = drill.run("kubectl get pvc data -o jsonpath={.spec.volumeName}");
    drill.run_on(2, "grep -rl ^damaged-copy /var/lib/bramble/volumes/.copies/*/objects | xargs -n1 sh -c 'printf D 1<>$0'");
    // The daily verification does the same.
    let path = format!("/api/v1/nodes/node2/proxy/volumes/{volume}/verify");
    drill.cluster.post_to_api(1, &path, r#""drill""#).expect("the node verifies its copy");
    drill.repair_risk();
}

fn copy_without_node(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drill.run("kubectl annotate pvc data bramble.io/copy-interval=1h");
    drill.repair_risk();
}

fn unprotected_volume(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    let (_server, url) = start_backup_server(drill.cluster);
    drill.knows(OwnerInput::BackupTarget, &url);
    drill.skips("annotate");
    let problems = drill.repair_risk();
    assert!(
        problems.iter().any(|problem| problem.explanation.contains("unprotected-volume/data")),
        "{problems:#?}"
    );
    drill.run("kube-config auto-backup disable --yes");
}

/// An idle volume beyond its claim and a deleted volume share the disk with a volume that grows by 4 MiB a second.
fn runaway_writer(drill: &mut DrillRun<'_>) {
    for name in ["idle", "deleted"] {
        drill.apply(&format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}}}, spec: {{accessModes: [ReadWriteOnce], \
             resources: {{requests: {{storage: 1Mi}}}}}}}}\n---\n\
             {{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 0, \
             volumes: [{{name: d, persistentVolumeClaim: {{claimName: {name}}}}}], containers: [{{name: main, image: busybox, \
             command: [sleep, '9999'], volumeMounts: [{{name: d, mountPath: /d}}]}}]}}}}"
        ));
        drill.run(&format!("kubectl wait --for condition=Ready --timeout=180s pod/{name} && kubectl exec {name} -- fallocate -l 150M /d/{name}.data"));
    }
    drill.run("kubectl delete pod/deleted pvc/deleted");
    drill.deploy(Application::default().with_volume());
    drill.run("kubectl exec deployment/app -- sh -c 'fallocate -l 400M /data/0; for i in $(seq 60); do fallocate -l 4M /data/$i; sleep 1; done' || true");
    let problems = drill.repair();
    assert_eq!(problems.len(), 1, "{problems:#?}");
    drill.run("kubectl exec idle -- true && ls /var/lib/bramble/volumes/.replaced/*/deleted.data");
    drill.run("kubectl exec deployment/app -- sh -c 'rm /data/[0-9]*'");
}

fn recreated_claim(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drill.run(
        "claim=$(kubectl apply view-last-applied pvc/data)
         kubectl scale deployment app --replicas=0
         kubectl delete pvc data --timeout=180s
         echo \"$claim\" | kubectl apply --validate=false -f -
         kubectl scale deployment app --replicas=1",
    );
    drill.repair();
}
