//! Tests of the rules for unprotected data and for stopped writers.

use problem_kinds::UpdateImpact;

use super::*;

const UNPROTECTED: &str = "Cluster/VolumesUnprotected";

fn put_volume(cluster: &mut ClusterFixture, claim: &str, mut annotations: Value) {
    annotations["pv.kubernetes.io/provisioned-by"] = json!("rancher.io/local-path");
    let requirement = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": ["b"] });
    let volume = json!({ "metadata": { "namespace": "", "annotations": annotations },
        "spec": { "claimRef": { "namespace": "default", "name": claim }, "local": { "path": "/v" },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [requirement] }] } } },
        "status": { "phase": "Bound" } });
    cluster.put::<VolumeRow>(&format!("pvc-{claim}"), volume);
}

#[test]
fn one_harmless_problem_names_the_claims_without_a_copy_and_a_backup() {
    let mut cluster = ClusterFixture::new();
    let copied = json!({ "bramble.io/default-copy-interval": "900s", "bramble.io/copy-node": "c" });
    let mut saved = copied.clone();
    saved["bramble.io/backup-time"] = json!(minutes_ago(600));
    put_volume(&mut cluster, "copied", copied.clone());
    put_volume(&mut cluster, "saved", saved);
    put_volume(&mut cluster, "cache", json!({ "bramble.io/copy-interval": "off" }));
    let fault = |claim| object_fault("PersistentVolumeClaim", claim, "VolumesUnprotected");
    cluster.report_object_faults("b", vec![fault("saved")]);
    assert_eq!(cluster.ids(), [""; 0]);

    put_volume(&mut cluster, "failing", copied);
    put_volume(&mut cluster, "alone", json!({}));
    put_volume(&mut cluster, "old-backup", json!({ "bramble.io/backup-time": minutes_ago(37 * 60) }));
    cluster.report_object_faults("b", vec![fault("saved"), fault("failing")]);
    assert_eq!(cluster.ids(), [UNPROTECTED]);
    cluster.assert_first_says(": default/alone, default/failing, default/old-backup.");
    cluster.assert_first_says("kube-config auto-backup run");
    assert_eq!(cluster.problems()[0].update_impact, UpdateImpact::Harmless);

    cluster.put_node("b", node("Unknown", 1));
    assert!(!cluster.ids().iter().any(|id| id == UNPROTECTED), "the problem of the node names its volumes");
}

#[test]
fn stopped_pods_belong_to_the_problem_of_their_volume() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<PodRow>("app-old", pod(Some("b"), json!({ "phase": "Failed", "reason": "Evicted" })));
    cluster.put::<PodRow>(
        "app-new",
        pod_with_state("Pending", json!({ "waiting": { "reason": "ContainerCreating" } })),
    );
    cluster
        .report_object_faults("b", vec![object_fault("PersistentVolumeClaim", "data", "VolumeExceedsClaim")]);
    let [problem] = &cluster.problems()[..] else { panic!("{:?}", cluster.ids()) };
    assert!(problem.affects("Deployment", "default", "app") && problem.affects("Pod", "default", "app-old"));
}
