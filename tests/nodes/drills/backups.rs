//! Drills for nightly backups to a real REST server.

use std::cell::RefCell;

use problem_kinds::{OwnerInput, PhysicalTask, ProblemKind};
use serde_json::json;
use tests::repository_root;

use super::harness::{Application, DrillCluster, DrillRun, drills};
use crate::lan_server::LanServer;
use crate::state::settings::start_backup_server;

const RUN: &str = "kube-config auto-backup run";

drills! {
    #[ignore = "slow: hack/test --release"]
    fn failed_backups() { DrillCluster::start("drill-backups", "--nodes 1") } run_in_turn {
        gaps_in_backups => [ImagesNotSaved, HostPathNotSaved, NodeFilesNotSaved],
        hand_made_volume => [BackupFailed],
        stopped_backup_server => [BackupFailed],
        erased_repository => [BackupFailed],
        moved_repository_files => [BackupCheckFailed, BackupsRepaired],
        interrupted_restore => [RestoreUnfinished],
        old_image_of_the_card => [BackupTargetShared],
    }

    // At this speed, a backup is overdue after 90 seconds.
    #[ignore = "slow: hack/test --release"]
    fn missed_backups() {
        DrillCluster::start_with_environment("drill-overdue", "--nodes 1", "BRAMBLE_NOTIFY_SPEED=1440")
    } run_in_turn {
        overdue_backup => [BackupOverdue],
    }
}

/// Returns the server and the URL of the drill's own repository. With an existing repository, the cluster leaves it to
/// the owner whether backups include images.
pub(super) fn enable_backups(drill: &DrillRun<'_>) -> (LanServer, String) {
    let (server, url) = start_backup_server(drill.cluster);
    let repository = format!("{url}{}/", drill.namespace);
    drill.run(&format!(
        "export RESTIC_REPOSITORY={repository} RESTIC_PASSWORD=password-of-the-drill; restic --no-cache init\n\
         env | grep ^RESTIC_ | kube-config auto-backup enable --yes --key - --at $(date -d -1hour +%R)"
    ));
    (server, repository)
}

fn run_in_repository(cluster: &DrillCluster, name: &str, script: &str) {
    let output =
        cluster.run_on_host(&format!("cd {}/nas/{name} && {script}", cluster.host_directory().display()));
    assert_eq!(output.code, 0, "{output:?}");
}

fn run_stock_restic(drill: &DrillRun<'_>, arguments: &str) -> String {
    drill.run(&format!("eval \"$(kube-config auto-backup key)\"; restic --no-cache {arguments}"))
}

/// Reads a file of the claim `data` from its newest backup.
fn read_saved_file(drill: &DrillRun<'_>, name: &str) -> String {
    let claim = format!("{}/data", drill.namespace);
    run_stock_restic(drill, &format!("dump latest --tag claim={claim} {claim}/{name}")).trim().to_owned()
}

fn gaps_in_backups(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    let volume = json!({"name": "data", "emptyDir": null, "hostPath": {"path": "/var/srv/app"}});
    let patch = json!({"spec": {"template": {"spec": {"volumes": [volume]}}}});
    drill.run(&format!("kubectl patch deployment app -p '{patch}'"));
    drill.cluster.wait_for_success(1, "test -s /var/srv/app/index.html");
    drill.run(&format!("kube-config load {}/out/images/bramble_web.docker.tar", repository_root().display()));
    // The node cannot save its files while a file has the name of this directory.
    drill.run("touch /var/lib/bramble/backup-records");
    let _server = enable_backups(drill);
    drill.wait_for_problem(ProblemKind::NodeFilesNotSaved);
    // The list has no names from manifests or errors. An owner finds them with the command that tells more.
    drill.run(
        "kube-config auto-backup | grep /var/srv/app; kubectl annotate deployment app bramble.io/backup=off",
    );
    drill.run("kube-config auto-backup | grep backup-records; rm /var/lib/bramble/backup-records");
    drill.repair_risk();
    drill.run(RUN);
    assert!(run_stock_restic(drill, "find layers").contains("node1/layers"));
}

fn hand_made_volume(drill: &mut DrillRun<'_>) {
    let _server = enable_backups(drill);
    drill.run("mkdir /var/photos; echo saved >/var/photos/new");
    drill.apply(
        "{apiVersion: v1, kind: PersistentVolume, metadata: {name: photos},
          spec: {accessModes: [ReadWriteOnce], capacity: {storage: 1Gi}, hostPath: {path: /var/photos}}}",
    );
    drill.apply(
        "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data},
          spec: {accessModes: [ReadWriteOnce], storageClassName: '', resources: {requests: {storage: 1Gi}}}}",
    );
    drill.run(&format!("kubectl wait --for jsonpath=.status.phase=Bound pvc/data; {RUN} || true"));
    drill.repair_risk();
    assert_eq!(read_saved_file(drill, "new"), "saved");
}

fn stopped_backup_server(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drop(enable_backups(drill));
    drill.run(&format!("kubectl exec deployment/app -- sh -c 'echo saved >/data/new'; ! {RUN}"));
    let server = RefCell::new(None);
    drill.can_do(PhysicalTask::CheckServer, move |cluster| {
        drop(server.replace(Some(start_backup_server(cluster))))
    });
    drill.repair_risk();
    assert_eq!(read_saved_file(drill, "new"), "saved");
}

fn erased_repository(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    let (_server, repository) = enable_backups(drill);
    run_in_repository(drill.cluster, &drill.namespace, "rm -r config data index keys snapshots");
    drill.run(&format!("! {RUN}"));
    drill.knows(OwnerInput::BackupTarget, &repository);
    drill.repair_risk();
    assert_eq!(read_saved_file(drill, "index.html"), drill.namespace);
}

fn moved_repository_files(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drill.run("kubectl exec deployment/app -- sh -c 'echo saved >/data/old'");
    let (_server, name) = (enable_backups(drill), drill.namespace.clone());
    run_in_repository(drill.cluster, &name, "mv data ../recycled && mkdir data");
    drill.run("kubectl exec deployment/app -- rm /data/old; ! kube-config auto-backup check");
    drill.can_do(PhysicalTask::CheckServer, move |cluster| {
        run_in_repository(cluster, &name, "cp -a ../recycled/. data")
    });
    drill.repair_risk();
    run_stock_restic(drill, "check --read-data");
    assert!(run_stock_restic(drill, "find old").contains("data/old"));
}

fn interrupted_restore(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    let _server = enable_backups(drill);
    drill.run("kubectl exec deployment/app -- rm /data/index.html; kubectl delete deployment app");
    // This policy stops the restore between the volume and the Deployment.
    drill.apply(
        "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: frozen},
          spec: {validations: [{expression: 'false'}], matchConstraints: {resourceRules: [
            {apiGroups: [apps], apiVersions: [v1], operations: [CREATE], resources: [deployments]}]}}}",
    );
    drill.apply(
        "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBinding, metadata: {name: frozen},
          spec: {policyName: frozen, validationActions: [Deny]}}",
    );
    drill.run(&format!("! kube-config auto-backup restore --yes --namespace {}", drill.namespace));
    drill.run("kubectl delete validatingadmissionpolicybinding frozen");
    drill.repair();
}

/// An earlier image of the card runs for one backup, and then the real card returns.
fn old_image_of_the_card(drill: &mut DrillRun<'_>) {
    let _server = enable_backups(drill);
    let swap_cards = "mv raft raft.swap; mv raft.other raft; mv raft.swap raft.other";
    for script in ["cp -a raft raft.other", swap_cards, swap_cards] {
        drill.cluster.change_data_directory(1, script);
        drill.cluster.wait_for_healthy_agent(1);
        drill.run(RUN);
    }
    drill.repair_risk();
    // The remedy has left the backups of this copy on.
    drill.run(RUN);
}

fn overdue_backup(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    let _server = enable_backups(drill);
    drill.run("kubectl exec deployment/app -- sh -c 'echo saved >/data/new'");
    drill.repair_risk();
    assert_eq!(read_saved_file(drill, "new"), "saved");
}
