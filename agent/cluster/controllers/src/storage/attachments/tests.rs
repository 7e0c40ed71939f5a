use serde_json::{Value, json};

use super::*;
use crate::testing::ControllerFixture;

const VOLUME_NAME: &str = "kubernetes.io/csi/disk.example.org^lun-1";

fn node_json(name: &str) -> Value {
    json!({"metadata": {"name": name}, "status": {"conditions": [{"type": "Ready", "status": "True"}],
        "addresses": [{"type": "Hostname", "address": name}]}})
}

fn add_pod(fixture: &mut ControllerFixture, node: &str) {
    fixture.sim.add::<Pod>(json!({"metadata": {"name": node, "namespace": "d"}, "spec": {"nodeName": node,
        "containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}));
}

fn remove_pod(fixture: &mut ControllerFixture, node: &str) {
    fixture.sim.remove(&(Pod::KIND, "d".to_owned(), node.to_owned()));
}

fn cluster_with_volume(access_mode: &str) -> ControllerFixture {
    let mut fixture = ControllerFixture::new(&[&ATTACH_DETACH_CONTROLLER]);
    for node in ["a", "b"] {
        fixture.sim.add::<Node>(node_json(node));
    }
    fixture.sim.add::<PersistentVolume>(json!({"metadata": {"name": "pv"}, "spec": {"accessModes": [access_mode],
        "claimRef": {"namespace": "d", "name": "data"}, "csi": {"driver": "disk.example.org", "volumeHandle": "lun-1"}}}));
    let claim = json!({"metadata": {"name": "data", "namespace": "d"}, "spec": {"volumeName": "pv"}});
    fixture.sim.add::<PersistentVolumeClaim>(claim);
    fixture
}

fn attachment_nodes(fixture: &mut ControllerFixture) -> Vec<String> {
    fixture.reconcile_until_idle();
    let attachments = fixture.sim.all::<VolumeAttachment>().into_iter();
    let mut nodes: Vec<String> = attachments.map(|attachment| attachment.spec.node_name).collect();
    nodes.sort();
    nodes
}

fn is_listed_as_attached(fixture: &mut ControllerFixture, node: &str) -> bool {
    fixture.reconcile_until_idle();
    attached_volumes(&fixture.sim.get::<Node>("", node).unwrap())
        .iter()
        .any(|volume| volume.name == VOLUME_NAME)
}

fn set_volumes_in_use(fixture: &mut ControllerFixture, node: &str, volumes: &[&str]) {
    fixture.sim.edit::<Node>("", node, |node| node["status"]["volumesInUse"] = json!(volumes));
}

/// Node a has the volume mounted. Its pod was deleted by force, and a pod on node b waits.
fn cluster_with_waiting_pod() -> ControllerFixture {
    let mut fixture = cluster_with_volume("ReadWriteOnce");
    add_pod(&mut fixture, "a");
    assert_eq!(attachment_nodes(&mut fixture), ["a"]);
    assert!(!is_listed_as_attached(&mut fixture, "a"));
    let name = CsiVolumeId::from_unique_name(VOLUME_NAME).unwrap().attachment_name("a");
    fixture
        .sim
        .edit::<VolumeAttachment>("", &name, |attachment| attachment["status"] = json!({"attached": true}));
    assert!(is_listed_as_attached(&mut fixture, "a"));
    set_volumes_in_use(&mut fixture, "a", &[VOLUME_NAME]);
    remove_pod(&mut fixture, "a");
    add_pod(&mut fixture, "b");
    assert_eq!(attachment_nodes(&mut fixture), ["a"]);
    fixture
}

#[test]
fn volume_moves_when_its_node_has_unmounted_it() {
    let mut fixture = cluster_with_waiting_pod();
    set_volumes_in_use(&mut fixture, "a", &[]);
    assert_eq!(attachment_nodes(&mut fixture), ["b"]);
    assert!(!is_listed_as_attached(&mut fixture, "a"));
}

#[test]
fn volume_stays_on_a_silent_node_until_that_is_out_of_service() {
    let mut fixture = cluster_with_waiting_pod();
    fixture.sim.edit::<Node>("", "a", |node| node["status"]["conditions"][0]["status"] = json!("Unknown"));
    fixture.advance_time(Duration::from_secs(24 * 3600));
    assert_eq!(attachment_nodes(&mut fixture), ["a"]);
    let taints = json!([{"key": OUT_OF_SERVICE_TAINT, "effect": "NoExecute"}]);
    fixture.sim.edit::<Node>("", "a", |node| node["spec"] = json!({"taints": taints}));
    assert_eq!(attachment_nodes(&mut fixture), ["b"]);
}

#[test]
fn deleted_node_keeps_its_volume_if_it_registers_again() {
    let mut fixture = cluster_with_waiting_pod();
    let delete_node =
        |fixture: &mut ControllerFixture| fixture.sim.remove(&(Node::KIND, String::new(), "a".to_owned()));
    delete_node(&mut fixture);
    fixture.advance_time(NODE_REGISTRATION_TIMEOUT / 2);
    fixture.sim.add::<Node>(json!({"metadata": {"name": "a"}}));
    fixture.advance_time(NODE_REGISTRATION_TIMEOUT);
    assert_eq!(attachment_nodes(&mut fixture), ["a"]);
    delete_node(&mut fixture);
    fixture.advance_time(NODE_REGISTRATION_TIMEOUT);
    assert_eq!(attachment_nodes(&mut fixture), ["b"]);
}

#[test]
fn outdated_node_in_the_cache_detaches_nothing() {
    let mut fixture = cluster_with_waiting_pod();
    set_volumes_in_use(&mut fixture, "a", &[]);
    fixture.deliver_changes(usize::MAX);
    set_volumes_in_use(&mut fixture, "a", &[VOLUME_NAME]);
    assert!(fixture.reconcile_next(usize::MAX));
    assert_eq!(attachment_nodes(&mut fixture), ["a"]);
    assert!(is_listed_as_attached(&mut fixture, "a"));
}

#[test]
fn attachment_that_the_cache_lacks_prevents_a_second_one() {
    let mut fixture = cluster_with_volume("ReadWriteOnce");
    fixture.reconcile_until_idle();
    add_pod(&mut fixture, "a");
    fixture.deliver_changes(usize::MAX);
    fixture.reconcile_next_without_response();
    remove_pod(&mut fixture, "a");
    add_pod(&mut fixture, "b");
    fixture.deliver_selected_changes(|kind, _| kind == Pod::KIND);
    assert!(fixture.reconcile_next(usize::MAX));
    assert_eq!(fixture.sim.all::<VolumeAttachment>().len(), 1);
    assert_eq!(attachment_nodes(&mut fixture), ["b"]);
}

#[test]
fn access_mode_and_driver_decide_about_attachments() {
    for (access_mode, expected) in [("ReadWriteOnce", &["a"][..]), ("ReadWriteMany", &["a", "b"])] {
        let mut fixture = cluster_with_volume(access_mode);
        add_pod(&mut fixture, "a");
        add_pod(&mut fixture, "b");
        assert_eq!(attachment_nodes(&mut fixture), expected);
        fixture.sim.add::<CSIDriver>(
            json!({"metadata": {"name": "disk.example.org"}, "spec": {"attachRequired": false}}),
        );
        assert_eq!(attachment_nodes(&mut fixture), [""; 0]);
    }
}
