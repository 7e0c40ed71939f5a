use k8s_openapi::api::apps::v1::ReplicaSet;
use serde_json::Value;
use tokio::time::Instant;
use volume_rules::{RECOVER_AFTER_ANNOTATION, VolumeTransfer, initial_revision};

use super::*;
use crate::framework::controller::ReconcileKey;
use crate::framework::write::TargetObject;
use crate::testing::{SimulatedApi, run_reconcile, test_config};

/// The volume `pvc-1` of the claim `data` is on node `a`. Only `nodes` exist.
fn cluster_with_volume(nodes: &[&str], settings: &Value, transfer: Option<VolumeTransfer>) -> SimulatedApi {
    let mut sim = SimulatedApi::new();
    for name in nodes {
        let status =
            json!({"conditions": [{"type": "Ready", "status": "True"}], "allocatable": {"memory": "1Gi"}});
        sim.add::<Node>(json!({"metadata": {"name": name}, "status": status}));
    }
    add_volume(&mut sim, "data", "pvc-1", settings, transfer);
    sim
}

fn add_volume(
    sim: &mut SimulatedApi,
    claim: &str,
    name: &str,
    settings: &Value,
    transfer: Option<VolumeTransfer>,
) {
    sim.add::<PersistentVolumeClaim>(
        json!({"metadata": {"name": claim, "namespace": "d", "annotations": settings}, "spec": {"volumeName": name}}),
    );
    let mut annotations = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"});
    if let Some(transfer) = transfer {
        annotations[TRANSFER_ANNOTATION] = json!(transfer.to_annotation());
    }
    let uid =
        sim.all::<PersistentVolumeClaim>().iter().find(|object| object.name_any() == claim).unwrap().uid();
    sim.add::<PersistentVolume>(json!({"metadata": {"name": name, "annotations": annotations}, "spec": {
        "local": {"path": "/volumes/x"}, "claimRef": {"namespace": "d", "name": claim, "uid": uid},
        "nodeAffinity": super::super::affinity_to_host("a".to_owned())}}));
}

/// Adds a ReplicaSet with this spec in its template, and its pod on node `a`.
fn add_application(sim: &mut SimulatedApi, claims: &[&str], mut spec: Value) {
    let volumes =
        claims.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    spec["volumes"] = volumes.collect();
    if spec["containers"].is_null() {
        spec["containers"] = json!([]);
    }
    sim.add::<ReplicaSet>(
        json!({"metadata": {"name": "db", "namespace": "d"}, "spec": {"selector": {}, "template": {"spec": spec}}}),
    );
    spec["nodeName"] = json!("a");
    let owner =
        json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "db", "uid": "u", "controller": true});
    sim.add::<Pod>(
        json!({"metadata": {"name": "db-1", "namespace": "d", "ownerReferences": [owner]}, "spec": spec}),
    );
}

fn read_volume(sim: &SimulatedApi) -> PersistentVolume {
    sim.all::<PersistentVolume>().remove(0)
}

fn settle_all(sim: &mut SimulatedApi) -> Vec<LocalVolume> {
    let names: Vec<String> = sim.all::<PersistentVolume>().iter().map(ResourceExt::name_any).collect();
    for name in names.iter().cycle().take(30 * names.len()) {
        let (now, key) = (Instant::now(), ReconcileKey::new(&VOLUME_COPY_CONTROLLER, "", name));
        let writes = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes;
        sim.execute(writes).1.unwrap();
        for pod in sim.all::<Pod>().iter().filter(|pod| pod.metadata.deletion_timestamp.is_some()) {
            sim.execute(vec![ApiWrite::force_delete(TargetObject::from_object(pod))]).1.unwrap();
        }
    }
    sim.all::<PersistentVolume>().iter().map(|volume| LocalVolume::parse(volume).unwrap()).collect()
}

fn settle(sim: &mut SimulatedApi) -> LocalVolume {
    settle_all(sim).remove(0)
}

fn move_to(node: &str) -> Option<VolumeTransfer> {
    Some(VolumeTransfer::new_move("1".to_owned(), node))
}

/// Each spec keeps a pod from the other nodes, for the reason next to it.
fn specs_of_pods_that_stay() -> [(Value, &'static str); 3] {
    let container = json!({"name": "c", "resources": {"requests": {"example.com/stick": "1"}}});
    [
        (json!({"nodeSelector": {"disk": "ssd"}}), "didn't match Pod's node affinity/selector"),
        (json!({"containers": [container]}), "Insufficient example.com/stick"),
        (json!({"nodeName": "a"}), "has a nodeName"),
    ]
}

#[test]
fn node_without_a_vote_keeps_a_copy_only_if_the_user_names_it() {
    let joined_without_vote = crate::NodePredicate(std::sync::Arc::new(|name| name == "b"));
    let config = crate::ControllerManagerConfig { joined_without_vote, ..test_config() };
    let automatic = json!({COPY_INTERVAL_ANNOTATION: "1m"});
    let named = json!({COPY_INTERVAL_ANNOTATION: "1m", COPY_NODE_ANNOTATION: "b"});
    for (nodes, settings, expected) in [
        (&["a", "b", "c"][..], &automatic, Some("c")),
        (&["a", "b"], &automatic, None),
        (&["a", "b", "c"], &named, Some("b")),
        (&["a", "b", "c"], &json!({}), Some("c")),
        (&["a", "b"], &json!({}), None),
    ] {
        let mut sim = cluster_with_volume(nodes, settings, None);
        let (now, key) = (Instant::now(), ReconcileKey::new(&VOLUME_COPY_CONTROLLER, "", "pvc-1"));
        for _ in 0..3 {
            let writes = run_reconcile(&sim.cluster_state(now), &key, &config, now, 1).writes;
            sim.execute(writes).1.unwrap();
        }
        assert_eq!(LocalVolume::parse(&read_volume(&sim)).unwrap().copy_node.as_deref(), expected);
    }
}

#[test]
fn claim_without_settings_gets_a_default_copy_from_two_nodes_on() {
    let off = json!({COPY_INTERVAL_ANNOTATION: "off"});
    for (nodes, settings, has_copy) in
        [(&["a", "b"][..], &json!({}), true), (&["a"], &json!({}), false), (&["a", "b"], &off, false)]
    {
        let mut sim = cluster_with_volume(nodes, settings, None);
        let volume = settle(&mut sim);
        assert_eq!((volume.has_default_copy, volume.copy_node.is_some()), (has_copy, has_copy));
        assert_eq!(volume.copy_interval, has_copy.then_some(Duration::from_secs(900)));
        assert_eq!(has_opted_out(&read_volume(&sim).metadata), *settings == off);
    }
}

#[test]
fn default_copy_leaves_a_node_that_stays_off() {
    // The clock of the reconciler is at the Unix epoch.
    for (settings, time, expected) in [
        (json!({}), "1969-12-31T23:29:00Z", "c"),
        (json!({}), "1969-12-31T23:31:00Z", "b"),
        (json!({COPY_INTERVAL_ANNOTATION: "1h"}), "1969-12-31T23:29:00Z", "b"),
    ] {
        let mut sim = cluster_with_volume(&["a", "b", "c"], &settings, None);
        assert_eq!(settle(&mut sim).copy_node.as_deref(), Some("b"));
        let mut node = sim.all::<Node>().remove(1);
        let condition = json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": time});
        node.status = serde_json::from_value(json!({"conditions": [condition]})).unwrap();
        sim.execute(vec![ApiWrite::update_status(node)]).1.unwrap();
        assert_eq!(settle(&mut sim).copy_node.as_deref(), Some(expected), "{settings} {time}");
    }
}

#[test]
fn copies_return_together_to_a_new_card_with_the_name_of_their_node() {
    let mut sim = cluster_with_volume(&["a", "b", "c"], &json!({}), None);
    let copy_nodes = |sim: &mut SimulatedApi| {
        String::from_iter(settle_all(sim).into_iter().filter_map(|volume| volume.copy_node))
    };
    assert_eq!(copy_nodes(&mut sim), "b");
    let node = sim.all::<Node>().remove(1);
    sim.execute(vec![ApiWrite::delete(TargetObject::from_object(&node))]).1.unwrap();
    assert_eq!(copy_nodes(&mut sim), "c");
    add_volume(&mut sim, "later", "pvc-2", &json!({}), None);
    sim.add::<Node>(json!({"metadata": {"name": "b"}}));
    assert_eq!(copy_nodes(&mut sim), "cc", "the new card is not ready yet");
    sim.edit::<Node>("", "b", |object| object["status"] = json!(node.status));
    assert_eq!(copy_nodes(&mut sim), "bb");
    assert!(!read_volume(&sim).annotations().contains_key(FORMER_COPY_NODE_ANNOTATION));
}

#[test]
fn annotations_do_not_make_an_old_volume_look_new() {
    let mut sim = cluster_with_volume(&["a", "b"], &json!({COPY_INTERVAL_ANNOTATION: "1m"}), None);
    let revision = initial_revision(&read_volume(&sim));
    assert_eq!(settle(&mut sim).copy_node.as_deref(), Some("b"));
    assert_ne!(read_volume(&sim).resource_version(), Some(revision.to_string()));
    assert_eq!(initial_revision(&read_volume(&sim)), revision);
}

#[test]
fn move_changes_the_node_and_the_epoch_only_if_both_nodes_are_ready() {
    for (nodes, expected_node) in [(["a", "b"], "b"), (["a", "c"], "a"), (["b", "c"], "a")] {
        let volume = settle(&mut cluster_with_volume(&nodes, &json!({}), move_to("b")));
        assert_eq!((volume.placement.node.as_str(), volume.transfer), (expected_node, None));
        assert_eq!(volume.placement.epoch > 0, expected_node == "b");
    }
}

#[test]
fn volumes_of_a_pod_move_together_or_not_at_all() {
    let cases = specs_of_pods_that_stay().map(|(spec, reason)| (spec, Some(reason)));
    for (spec, reason) in cases.into_iter().chain([(json!({}), None)]) {
        let mut sim = cluster_with_volume(&["a", "b"], &json!({}), None);
        add_volume(&mut sim, "media", "pvc-2", &json!({}), move_to("b"));
        add_application(&mut sim, &["data", "media"], spec);
        let volumes = settle_all(&mut sim);
        let node = if reason.is_some() { "a" } else { "b" };
        assert!(
            volumes.iter().all(|volume| volume.placement.node == node && volume.transfer.is_none()),
            "{volumes:?}"
        );
        assert!(
            volumes[1].transfer_error.as_deref().unwrap_or("").contains(reason.unwrap_or("")),
            "{volumes:?}"
        );
        assert_eq!(sim.all::<Pod>().len(), usize::from(reason.is_some()));
    }
}

#[test]
fn recovery_is_automatic_only_on_request() {
    let mut settings = json!({COPY_INTERVAL_ANNOTATION: "1m", COPY_NODE_ANNOTATION: "c"});
    assert_eq!(settle(&mut cluster_with_volume(&["b", "c"], &settings, None)).placement.node, "a");
    settings[RECOVER_AFTER_ANNOTATION] = json!("1m");
    assert_eq!(settle(&mut cluster_with_volume(&["a", "b", "c"], &settings, None)).placement.node, "a");
    assert_eq!(settle(&mut cluster_with_volume(&["b"], &settings, None)).placement.node, "a");
    assert_eq!(settle(&mut cluster_with_volume(&["b", "c"], &settings, None)).placement.node, "c");
}

#[test]
fn planned_stop_postpones_an_automatic_recovery() {
    let settings = json!({COPY_INTERVAL_ANNOTATION: "1m", RECOVER_AFTER_ANNOTATION: "1m"});
    let mut sim = cluster_with_volume(&["a", "b"], &settings, None);
    settle(&mut sim);
    for (mark, is_recovered) in
        [(json!({api_client::node::PLANNED_STOP_ANNOTATION: "true"}), false), (json!({}), true)]
    {
        sim.edit::<Node>("", "a", |node| {
            node["metadata"]["annotations"] = mark.clone();
            node["status"]["conditions"][0]["status"] = json!("Unknown");
        });
        let (now, key) = (Instant::now(), ReconcileKey::new(&VOLUME_COPY_CONTROLLER, "", "pvc-1"));
        let later = now + std::time::Duration::from_secs(120);
        let writes = run_reconcile(&sim.cluster_state(now), &key, &test_config(), later, 1).writes;
        assert_eq!(writes.iter().any(|write| matches!(write, ApiWrite::Perform(_))), is_recovered);
    }
}

/// Returns the nodes of both volumes after node `a` was deleted. The first claim also has a mistake in a setting.
fn recover_application(spec: Value, media_settings: Option<Value>) -> Vec<String> {
    let settings = json!({COPY_INTERVAL_ANNOTATION: "1m", RECOVER_AFTER_ANNOTATION: "1m"});
    let mut sim = cluster_with_volume(&["a", "b"], &settings, None);
    add_volume(&mut sim, "media", "pvc-2", &media_settings.unwrap_or(settings), None);
    add_application(&mut sim, &["data", "media"], spec);
    settle_all(&mut sim);
    let claim = sim.all::<PersistentVolumeClaim>().remove(0);
    let add_mistake = super::super::patch_unless_changed(
        &claim,
        json!({"annotations": {"bramble.io/copy": "?"}}),
        json!({}),
    );
    let delete_node = ApiWrite::delete(TargetObject::from_object(&sim.all::<Node>()[0]));
    sim.execute(vec![add_mistake, delete_node]).1.unwrap();
    settle_all(&mut sim).into_iter().map(|volume| volume.placement.node).collect()
}

#[test]
fn application_is_recovered_only_as_a_whole_and_where_it_can_run() {
    assert_eq!(recover_application(json!({}), None), ["b", "b"]);
    assert_eq!(recover_application(json!({}), Some(json!({RECOVER_AFTER_ANNOTATION: "1m"}))), ["b", "b"]);
    let without_copy = json!({RECOVER_AFTER_ANNOTATION: "1m", COPY_INTERVAL_ANNOTATION: "off"});
    for settings in [json!({}), json!({COPY_INTERVAL_ANNOTATION: "1m"}), without_copy] {
        assert_eq!(recover_application(json!({}), Some(settings)), ["a", "a"]);
    }
    for (spec, reason) in specs_of_pods_that_stay() {
        assert_eq!(recover_application(spec, None), ["a", "a"], "{reason}");
    }
}

#[test]
fn former_copy_replaces_the_directory_after_the_earlier_pods_on_its_node_are_deleted() {
    let (before, after) = ("1970-01-01T00:00:00Z", "2999-01-01T00:00:00Z");
    for (former_volume, container_id, created_at, remaining_pods) in [
        (Some("pvc-0"), Some("bramble://1"), after, 0),
        (Some("pvc-0"), None, before, 0),
        (Some("pvc-0"), None, after, 1),
        (None, Some("bramble://1"), before, 1),
    ] {
        let part = json!({"name": "pvc-1", "from": {"node": "a", "epoch": 0}, "epoch": 0, "formerVolume": former_volume});
        let transfer =
            json!({"id": "1", "step": "Recover", "node": "a", "kind": "Recovery", "volumes": [part]});
        let mut sim =
            cluster_with_volume(&["a"], &json!({}), Some(serde_json::from_value(transfer).unwrap()));
        let container = json!({"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": 0,
            "containerID": container_id});
        let spec = json!({"nodeName": "a", "containers": [],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]});
        sim.add::<Pod>(json!({"metadata": {"name": "db", "namespace": "d"}, "spec": spec,
            "status": {"containerStatuses": [container]}}));
        sim.edit::<Pod>("d", "db", |pod| pod["metadata"]["creationTimestamp"] = json!(created_at));
        let volume = settle(&mut sim);
        assert!(volume.placement.epoch > 0 && volume.transfer.is_none(), "{volume:?}");
        assert_eq!(sim.all::<Pod>().len(), remaining_pods);
    }
}

#[test]
fn invalid_settings_are_a_fault() {
    for (interval, has_fault) in [("10m", false), ("ten minutes", true)] {
        let sim = cluster_with_volume(&["a", "b"], &json!({COPY_INTERVAL_ANNOTATION: interval}), None);
        let (now, key) = (Instant::now(), ReconcileKey::new(&VOLUME_COPY_CONTROLLER, "", "pvc-1"));
        let fault = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).fault;
        assert_eq!(fault.is_some_and(|fault| fault.detail.contains(interval)), has_fault);
    }
}

#[test]
fn volume_is_erased_with_its_claim_only_if_it_is_ephemeral_or_its_class_opts_out() {
    let mut sim = cluster_with_volume(&["a"], &json!({}), None);
    sim.add::<StorageClass>(json!({"metadata": {"name": "c"}, "provisioner": "rancher.io/local-path"}));
    let pod = json!([{"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u", "controller": true}]);
    for (value, owners, is_erased) in
        [(Some("false"), None, true), (Some("no"), None, false), (None, Some(pod), true), (None, None, false)]
    {
        let class = TargetObject::from_object(&sim.all::<StorageClass>()[0]);
        let claim = TargetObject::from_object(&sim.all::<PersistentVolumeClaim>()[0]);
        let patch = json!({"metadata": {"ownerReferences": owners}, "spec": {"storageClassName": "c"}});
        let writes = vec![
            ApiWrite::patch_metadata(class, None, json!({"annotations": {KEEP_DELETED_ANNOTATION: value}})),
            ApiWrite::Patch { target: claim, patch, success_event: None },
        ];
        sim.execute(writes).1.unwrap();
        assert_eq!(settle_all(&mut sim)[0].is_erased_with_claim, is_erased, "{value:?} {owners:?}");
    }
}
