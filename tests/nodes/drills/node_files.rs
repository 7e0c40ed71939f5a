//! Drills for the data directory of a node that has no other node to get its files from.

use problem_kinds::OwnerInput;

use super::harness::{DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn damaged_data_directory() { DrillCluster::start("drill-files", "--nodes 1") } run_in_turn {
        lost_kubeconfig => [NodeFilesDamaged],
        lost_storage_keys => [StorageKeysLost],
        data_on_overlay => [DataDirectory],
    }
}

fn probe_command(drill: &mut DrillRun<'_>, command: &'static str) {
    drill.probe(move |cluster| cluster.try_run(1, command).code == 0);
}

fn lost_kubeconfig(drill: &mut DrillRun<'_>) {
    drill.cluster.change_data_directory(1, ": >kubeconfig; : >pki/second-copies/kubeconfig");
    probe_command(drill, "test -s /var/lib/bramble/kubeconfig && kubectl get nodes");
    drill.repair();
}

fn lost_storage_keys(drill: &mut DrillRun<'_>) {
    drill.run("kubectl create secret generic db --from-literal=password=horse");
    drill.run("kube-config backup --yes /root/good.backup");
    drill.cluster.change_data_directory(1, "rm -rf copies pki/second-copies pki/storage-keys.*");
    drill.knows(OwnerInput::BackupFile, "/root/good.backup");
    probe_command(drill, "kubectl --request-timeout=5s -n lost-storage-keys get secret db");
    // The URL for notifications is in a Secret, which the node cannot decrypt.
    drill.expect_no_message();
    drill.repair();
    assert_eq!(drill.run("stat -c %a /var/lib/bramble/pki/storage-keys.json").trim(), "600");
}

fn data_on_overlay(drill: &mut DrillRun<'_>) {
    drill.run(
        "mkdir /tmp/upper /tmp/work
         mount -t overlay overlayroot -o lowerdir=/var/lib,upperdir=/tmp/upper,workdir=/tmp/work /var/lib",
    );
    drill.node_actions(1, "--kill-agent");
    probe_command(drill, "kube-config healthy");
    // The lab has no such program, and its overlay ends with the next boot.
    drill.skips("raspi-config");
    // The record of the sent messages is lost with the overlay.
    drill.expect_no_message();
    drill.repair();
}
