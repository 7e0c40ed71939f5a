mod binding;

use std::borrow::Cow;

use api_client::ApiEvent;
use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::StorageClass,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{PERSISTENT_VOLUME_CLAIM_CONTROLLER, PERSISTENT_VOLUME_CONTROLLER};
use crate::cache::kind::TypedKind;
use crate::framework::controller::ReconcileKey;
use crate::framework::write::ApiWrite;
use crate::testing::{SimulatedApi, run_reconcile, test_config};

/// Reconciles all claims and volumes until nothing changes. Returns the node and the name of each volume
/// whose data was deleted.
pub(super) fn settle_volumes(sim: &mut SimulatedApi) -> Vec<String> {
    let mut deleted_data = Vec::new();
    for _ in 0..20 {
        let claims = sim
            .all::<PersistentVolumeClaim>()
            .into_iter()
            .map(|c| (&PERSISTENT_VOLUME_CLAIM_CONTROLLER, c.metadata));
        let volumes =
            sim.all::<PersistentVolume>().into_iter().map(|v| (&PERSISTENT_VOLUME_CONTROLLER, v.metadata));
        let keys: Vec<ReconcileKey> = claims
            .chain(volumes)
            .map(|(controller, meta)| {
                ReconcileKey::new(controller, &meta.namespace.unwrap_or_default(), &meta.name.unwrap())
            })
            .collect();
        let old_revision = sim.revision;
        for key in keys {
            let now = Instant::now();
            let writes = run_reconcile(&sim.cluster_state(now), &key, &test_config(), now, 1).writes;
            deleted_data.extend(writes.iter().filter_map(|write| match write {
                ApiWrite::DeleteVolumeData { node, volume } => Some(format!("{node} {volume}")),
                _ => None,
            }));
            sim.execute(writes).1.unwrap();
        }
        if sim.revision == old_revision {
            return deleted_data;
        }
    }
    panic!("volumes did not become idle");
}

fn cluster_with_local_path_class() -> SimulatedApi {
    let mut sim = SimulatedApi::new();
    sim.add::<Node>(json!({"metadata": {"name": "n1", "labels": {"kubernetes.io/hostname": "n1"}}}));
    sim.add::<StorageClass>(
        json!({"metadata": {"name": "local-path"}, "provisioner": "bramble.io/local-path",
        "reclaimPolicy": "Delete", "volumeBindingMode": "WaitForFirstConsumer", "mountOptions": ["noexec"]}),
    );
    sim
}

pub(super) fn add_claim(sim: &mut SimulatedApi, name: &str, class: &str, size: &str) {
    sim.add::<PersistentVolumeClaim>(json!({"metadata": {"name": name, "namespace": "d", "finalizers": ["kubernetes.io/pvc-protection"]}, "spec": {
        "storageClassName": class, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}}}));
}

pub(super) fn remove_pod(sim: &mut SimulatedApi, name: &str) {
    sim.remove(&(Pod::KIND, "d".to_owned(), name.to_owned()));
}

/// Returns the reasons of the events that one reconcile of a claim records.
fn recorded_event_reasons(sim: &SimulatedApi, name: &str) -> Vec<&'static str> {
    let now = Instant::now();
    let writes = run_reconcile(
        &sim.cluster_state(now),
        &ReconcileKey::new(&PERSISTENT_VOLUME_CLAIM_CONTROLLER, "d", name),
        &test_config(),
        now,
        1,
    )
    .writes;
    let events = writes.into_iter().filter_map(|write| match write {
        ApiWrite::RecordEvent(event) => Some(event),
        ApiWrite::Patch { success_event, .. } => success_event,
        _ => None,
    });
    let reason = |event: ApiEvent| match event.reason {
        Cow::Borrowed(reason) => reason,
        Cow::Owned(reason) => panic!("unexpected reason {reason}"),
    };
    events.map(reason).collect()
}

fn claim_phase(sim: &SimulatedApi, name: &str) -> Value {
    let claim: PersistentVolumeClaim = sim.get("d", name).unwrap();
    json!(claim.status.and_then(|status| status.phase))
}

#[test]
fn local_volume_is_created_for_first_pod_and_deleted_with_claim() {
    let mut sim = cluster_with_local_path_class();
    add_claim(&mut sim, "data", "local-path", "1Gi");
    settle_volumes(&mut sim);
    assert!(sim.all::<PersistentVolume>().is_empty(), "no pod uses it yet");
    sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
        claim["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "n1"});
    });
    sim.add::<Pod>(json!({"metadata": {"name": "p", "namespace": "d"}, "status": {"phase": "Running"}, "spec": {
        "nodeName": "n1", "containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}));
    settle_volumes(&mut sim);
    assert_eq!(claim_phase(&sim, "data"), "Bound");
    let [volume] = &sim.all::<PersistentVolume>()[..] else { panic!("one volume") };
    assert_eq!(volume.status.as_ref().unwrap().phase.as_deref(), Some("Bound"));
    assert_eq!(json!(volume.spec.as_ref().unwrap().mount_options), json!(["noexec"]));
    let name = volume.metadata.name.clone().unwrap();

    let uid = sim.get::<PersistentVolumeClaim>("d", "data").unwrap().metadata.uid.unwrap();
    let delete_claim = |sim: &mut SimulatedApi| {
        sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
            claim["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z");
        });
    };
    delete_claim(&mut sim);
    assert!(
        settle_volumes(&mut sim).is_empty() && sim.get::<PersistentVolumeClaim>("d", "data").is_some(),
        "{uid} is in use"
    );
    sim.edit::<Pod>("d", "p", |pod| pod["status"]["phase"] = json!("Succeeded"));
    assert!(settle_volumes(&mut sim).is_empty(), "a finished pod protects its claim");
    remove_pod(&mut sim, "p");
    assert_eq!(settle_volumes(&mut sim), [format!("n1 {name}")]);
    assert!(sim.all::<PersistentVolume>().is_empty() && sim.all::<PersistentVolumeClaim>().is_empty());
}

#[test]
fn local_volume_is_not_created_for_a_claim_that_it_would_not_satisfy() {
    let source = json!({"kind": "PersistentVolumeClaim", "name": "other"});
    for (field, value, is_created) in [
        ("dataSource", source.clone(), false),
        ("dataSourceRef", source, false),
        ("volumeAttributesClassName", json!("fast"), false),
        ("selector", json!({"matchLabels": {"disk": "usb"}}), false),
        ("selector", json!({}), true),
    ] {
        let mut sim = cluster_with_local_path_class();
        add_claim(&mut sim, "data", "local-path", "1Gi");
        sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
            claim["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "n1"});
            claim["spec"][field] = value.clone();
        });
        settle_volumes(&mut sim);
        assert_eq!(sim.all::<PersistentVolume>().len(), usize::from(is_created), "{field}");
        assert_eq!(recorded_event_reasons(&sim, "data") == ["ProvisioningFailed"], !is_created, "{field}");
    }
}

#[test]
fn smallest_fitting_volume_is_bound_and_retained() {
    let mut sim = cluster_with_local_path_class();
    for (name, size, class) in
        [("large", "9Gi", "usb"), ("right", "3Gi", "usb"), ("small", "1Gi", "usb"), ("other", "3Gi", "")]
    {
        sim.add::<PersistentVolume>(json!({"metadata": {"name": name}, "spec": {"capacity": {"storage": size},
            "accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "storageClassName": class, "hostPath": {"path": "/mnt"},
            "persistentVolumeReclaimPolicy": "Retain"}}));
    }
    add_claim(&mut sim, "data", "usb", "2Gi");
    settle_volumes(&mut sim);
    let claim: PersistentVolumeClaim = sim.get("d", "data").unwrap();
    assert_eq!(claim.spec.unwrap().volume_name.as_deref(), Some("right"));
    assert_eq!(claim.status.unwrap().capacity.unwrap()["storage"].0, "3Gi");
    sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
        claim["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z");
    });
    assert!(settle_volumes(&mut sim).is_empty());
    let volume: PersistentVolume = sim.get("", "right").unwrap();
    assert_eq!(volume.status.unwrap().phase.as_deref(), Some("Released"));
    add_claim(&mut sim, "second", "usb", "2Gi");
    settle_volumes(&mut sim);
    let second_claim: PersistentVolumeClaim = sim.get("d", "second").unwrap();
    assert_eq!(
        second_claim.spec.unwrap().volume_name.as_deref(),
        Some("large"),
        "a released volume is not bound to another claim"
    );
}

#[test]
fn volume_restored_from_backup_keeps_its_data() {
    let mut sim = cluster_with_local_path_class();
    let old_claim = json!({"namespace": "d", "name": "data", "uid": "of another cluster"});
    sim.add::<PersistentVolume>(json!({"metadata": {"name": "pvc-1", "finalizers": ["kubernetes.io/pv-protection"],
        "annotations": {"pv.kubernetes.io/provisioned-by": "bramble.io/local-path"}}, "spec": {"claimRef": old_claim,
        "persistentVolumeReclaimPolicy": "Delete", "local": {"path": "/var/lib/bramble/volumes/pvc-1"}}}));
    add_claim(&mut sim, "data", "local-path", "1Gi");
    assert!(settle_volumes(&mut sim).is_empty());
    // An administrator reserves the volume for the new claim.
    sim.edit::<PersistentVolume>("", "pvc-1", |volume| {
        volume["spec"]["claimRef"]["uid"] = Value::Null;
        volume["spec"]["capacity"] = json!({"storage": "1Gi"});
        volume["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
        volume["spec"]["storageClassName"] = json!("local-path");
    });
    settle_volumes(&mut sim);
    assert_eq!(claim_phase(&sim, "data"), "Bound");
    sim.edit::<PersistentVolume>("", "pvc-1", |volume| {
        volume["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain")
    });
    sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
        claim["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z");
    });
    assert!(settle_volumes(&mut sim).is_empty() && sim.get::<PersistentVolume>("", "pvc-1").is_some());
    sim.edit::<PersistentVolume>("", "pvc-1", |volume| {
        volume["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z");
    });
    assert!(
        settle_volumes(&mut sim).is_empty() && sim.get::<PersistentVolume>("", "pvc-1").is_none(),
        "the volume is deleted, its directory stays"
    );
}

#[test]
fn external_provisioner_is_requested_once_it_may_start() {
    const PROVISIONER_ANNOTATIONS: [&str; 2] =
        ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
    let mut sim = cluster_with_local_path_class();
    for (name, provisioner, mode) in [
        ("nfs-client", "k8s-sigs.io/nfs-subdir-external-provisioner", "Immediate"),
        ("openebs-hostpath", "openebs.io/local", "WaitForFirstConsumer"),
        ("by-hand", "kubernetes.io/no-provisioner", "Immediate"),
    ] {
        sim.add::<StorageClass>(
            json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode}),
        );
    }
    let requested_provisioners = |sim: &SimulatedApi, name: &str| {
        let claim: PersistentVolumeClaim = sim.get("d", name).unwrap();
        let annotations = claim.metadata.annotations.unwrap_or_default();
        PROVISIONER_ANNOTATIONS.map(|key| annotations.get(key).cloned().unwrap_or_default())
    };
    add_claim(&mut sim, "now", "nfs-client", "1Mi");
    assert_eq!(recorded_event_reasons(&sim, "now"), ["ExternalProvisioning"]);
    settle_volumes(&mut sim);
    assert_eq!(requested_provisioners(&sim, "now"), ["k8s-sigs.io/nfs-subdir-external-provisioner"; 2]);
    assert!(recorded_event_reasons(&sim, "now").is_empty(), "it is requested only once");

    add_claim(&mut sim, "late", "openebs-hostpath", "1Mi");
    settle_volumes(&mut sim);
    assert_eq!(
        (requested_provisioners(&sim, "late"), recorded_event_reasons(&sim, "late")),
        ([""; 2].map(str::to_owned), vec!["WaitForFirstConsumer"])
    );
    sim.edit::<PersistentVolumeClaim>("d", "late", |claim| {
        claim["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "n1"});
    });
    settle_volumes(&mut sim);
    assert_eq!(requested_provisioners(&sim, "late"), ["openebs.io/local"; 2]);
    // The provisioner creates a volume for the claim.
    let uid = sim.get::<PersistentVolumeClaim>("d", "late").unwrap().metadata.uid;
    sim.add::<PersistentVolume>(json!({"metadata": {"name": "pvc-late"}, "spec": {"capacity": {"storage": "1Mi"},
        "storageClassName": "openebs-hostpath", "accessModes": ["ReadWriteOnce"], "local": {"path": "/var/openebs"},
        "claimRef": {"namespace": "d", "name": "late", "uid": uid}}}));
    settle_volumes(&mut sim);
    assert_eq!(claim_phase(&sim, "late"), "Bound");

    for (name, class, reason) in [
        ("none", "", "FailedBinding"),
        ("unknown", "other", "ProvisioningFailed"),
        ("manual", "by-hand", "ProvisioningFailed"),
    ] {
        add_claim(&mut sim, name, class, "1Mi");
        assert_eq!(recorded_event_reasons(&sim, name), [reason], "{name}");
    }
}

#[test]
fn scheduler_chooses_volume_if_class_waits_for_consumer() {
    let mut sim = cluster_with_local_path_class();
    sim.add::<StorageClass>(
        json!({"metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer"}),
    );
    for name in ["disk-1", "disk-2"] {
        sim.add::<PersistentVolume>(
            json!({"metadata": {"name": name}, "spec": {"capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"], "storageClassName": "disks", "local": {"path": "/mnt"}}}),
        );
    }
    add_claim(&mut sim, "data", "disks", "1Gi");
    settle_volumes(&mut sim);
    assert_eq!(claim_phase(&sim, "data"), Value::Null, "no pod uses it yet");
    let uid = sim.get::<PersistentVolumeClaim>("d", "data").unwrap().metadata.uid;
    sim.edit::<PersistentVolume>("", "disk-2", |volume| {
        volume["spec"]["claimRef"] = json!({"namespace": "d", "name": "data", "uid": uid});
    });
    settle_volumes(&mut sim);
    let claim: PersistentVolumeClaim = sim.get("d", "data").unwrap();
    assert_eq!(claim.spec.unwrap().volume_name.as_deref(), Some("disk-2"));
}

#[test]
fn claim_gets_another_node_if_selected_node_is_removed() {
    let mut sim = cluster_with_local_path_class();
    add_claim(&mut sim, "data", "local-path", "1Gi");
    sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
        claim["metadata"]["annotations"] =
            json!({"volume.kubernetes.io/selected-node": "gone", "own": "stays"});
    });
    settle_volumes(&mut sim);
    let annotations = sim.get::<PersistentVolumeClaim>("d", "data").unwrap().metadata.annotations.unwrap();
    assert_eq!(annotations, [("own".to_owned(), "stays".to_owned())].into());
    assert!(sim.all::<PersistentVolume>().is_empty());
}

#[test]
fn claim_expansion_is_limited_by_disk_of_node() {
    let mut sim = cluster_with_local_path_class();
    sim.edit::<Node>("", "n1", |node| node["status"] = json!({"capacity": {"ephemeral-storage": "10Gi"}}));
    add_claim(&mut sim, "data", "local-path", "1Gi");
    sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
        claim["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": "n1"});
    });
    settle_volumes(&mut sim);
    let request_size = |sim: &mut SimulatedApi, name: &str, size: &str| {
        sim.edit::<PersistentVolumeClaim>("d", name, |claim| {
            claim["spec"]["resources"]["requests"]["storage"] = json!(size);
        });
        let reasons = recorded_event_reasons(sim, name);
        settle_volumes(sim);
        let claim: PersistentVolumeClaim = sim.get("d", name).unwrap();
        (reasons, claim.status.unwrap().capacity.unwrap()["storage"].0.clone())
    };
    assert_eq!(request_size(&mut sim, "data", "2Gi"), (vec!["VolumeResizeSuccessful"], "2Gi".to_owned()));
    assert_eq!(request_size(&mut sim, "data", "11Gi"), (vec!["VolumeResizeFailed"], "2Gi".to_owned()));

    // An external resizer expands the volume of another provisioner, and reports the new size.
    let uid = {
        add_claim(&mut sim, "other", "csi", "1Gi");
        sim.get::<PersistentVolumeClaim>("d", "other").unwrap().metadata.uid
    };
    sim.add::<PersistentVolume>(json!({"metadata": {"name": "v"}, "spec": {"capacity": {"storage": "1Gi"},
        "storageClassName": "csi", "accessModes": ["ReadWriteOnce"], "claimRef": {"namespace": "d", "name": "other", "uid": uid}}}));
    settle_volumes(&mut sim);
    assert_eq!(request_size(&mut sim, "other", "2Gi"), (vec!["ExternalExpanding"], "1Gi".to_owned()));
    sim.edit::<PersistentVolume>("", "v", |volume| volume["spec"]["capacity"]["storage"] = json!("2Gi"));
    assert_eq!(
        request_size(&mut sim, "other", "2Gi"),
        (vec!["ExternalExpanding"], "1Gi".to_owned()),
        "its file system has not grown yet"
    );
}

/// Returns a cluster with a claim and a volume, both named `data`, which have no finalizers yet.
fn cluster_with_volume_of_user() -> SimulatedApi {
    let mut sim = SimulatedApi::new();
    sim.add::<PersistentVolume>(
        json!({"metadata": {"name": "data"}, "spec": {"capacity": {"storage": "1Gi"},
        "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/mnt"}}}),
    );
    add_claim(&mut sim, "data", "", "1Gi");
    sim.edit::<PersistentVolumeClaim>("d", "data", |claim| claim["metadata"]["finalizers"] = Value::Null);
    sim
}

fn mark_deleted(object: &mut Value) {
    object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:01Z");
}

#[test]
fn volume_of_user_stays_while_it_is_bound() {
    let mut sim = cluster_with_volume_of_user();
    settle_volumes(&mut sim);
    sim.edit::<PersistentVolume>("", "data", mark_deleted);
    settle_volumes(&mut sim);
    assert!(sim.get::<PersistentVolume>("", "data").is_some());
    assert_eq!(claim_phase(&sim, "data"), "Bound");
    sim.edit::<PersistentVolumeClaim>("d", "data", mark_deleted);
    settle_volumes(&mut sim);
    assert!(sim.objects.is_empty());
}

#[test]
fn claim_stays_for_a_pod_that_the_cache_does_not_have_yet() {
    let mut sim = cluster_with_volume_of_user();
    settle_volumes(&mut sim);
    sim.edit::<PersistentVolumeClaim>("d", "data", mark_deleted);
    let now = Instant::now();
    let cluster = sim.cluster_state(now);
    sim.add::<Pod>(json!({"metadata": {"name": "p", "namespace": "d"}, "spec": {
        "nodeName": "n1", "containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]}}));
    let key = ReconcileKey::new(&PERSISTENT_VOLUME_CLAIM_CONTROLLER, "d", "data");
    assert_eq!(
        sim.execute(run_reconcile(&cluster, &key, &test_config(), now, 1).writes).1,
        Err((409, "InUse"))
    );
}

#[test]
fn volume_is_not_released_from_a_claim_that_the_cache_does_not_have_yet() {
    let mut sim = cluster_with_volume_of_user();
    let now = Instant::now();
    let mut cluster = sim.cluster_state(now);
    add_claim(&mut sim, "new", "", "1Gi");
    let uid = sim.get::<PersistentVolumeClaim>("d", "new").unwrap().metadata.uid;
    sim.edit::<PersistentVolume>("", "data", |v| {
        v["spec"]["claimRef"] = json!({"namespace": "d", "name": "new", "uid": uid})
    });
    cluster.apply(sim.list_objects(PersistentVolume::KIND), now);
    let key = ReconcileKey::new(&PERSISTENT_VOLUME_CONTROLLER, "", "data");
    assert_eq!(
        sim.execute(run_reconcile(&cluster, &key, &test_config(), now, 1).writes).1,
        Err((409, "Present"))
    );
}

#[test]
fn data_stays_if_the_reclaim_policy_has_just_become_retain() {
    let mut sim = SimulatedApi::new();
    sim.add::<PersistentVolume>(json!({
        "metadata": {"name": "v", "annotations": {"pv.kubernetes.io/provisioned-by": "bramble.io/local-path"}},
        "spec": {"claimRef": {"namespace": "d", "name": "data", "uid": "u"}, "persistentVolumeReclaimPolicy": "Delete"},
        "status": {"phase": "Released", "reason": "ClaimDeleted"}}));
    let now = Instant::now();
    let cluster = sim.cluster_state(now);
    sim.edit::<PersistentVolume>("", "v", |v| v["spec"]["persistentVolumeReclaimPolicy"] = json!("Retain"));
    let key = ReconcileKey::new(&PERSISTENT_VOLUME_CONTROLLER, "", "v");
    assert_eq!(
        sim.execute(run_reconcile(&cluster, &key, &test_config(), now, 1).writes).1,
        Err((409, "Changed"))
    );
}

#[test]
fn claim_is_bound_to_a_volume_of_its_attributes_class() {
    let mut sim = SimulatedApi::new();
    for (name, class) in [("a", None), ("b", Some("gold"))] {
        sim.add::<PersistentVolume>(
            json!({"metadata": {"name": name}, "spec": {"capacity": {"storage": "1Gi"},
            "accessModes": ["ReadWriteOnce"], "volumeAttributesClassName": class}}),
        );
    }
    add_claim(&mut sim, "data", "", "1Gi");
    for class in ["gold", "silver"] {
        sim.edit::<PersistentVolumeClaim>("d", "data", |claim| {
            claim["spec"]["volumeAttributesClassName"] = class.into();
        });
        settle_volumes(&mut sim);
        let claim = sim.get::<PersistentVolumeClaim>("d", "data").unwrap();
        assert_eq!(claim.spec.unwrap().volume_name.as_deref(), Some("b"));
        assert_eq!(claim.status.unwrap().current_volume_attributes_class_name.as_deref(), Some("gold"));
    }
}
