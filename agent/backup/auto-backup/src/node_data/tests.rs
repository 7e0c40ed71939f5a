use std::fs;
use std::os::unix::fs::symlink;

use agent_socket::BackupSnapshot;
use k8s_openapi::api::core::v1::Namespace;
use kube_core::ResourceExt;
use problem_kinds::UpdateImpact;
use serde_json::{Value, json};
use store::KvRecord;

use super::files::{install_files, list_differing_files, list_files};
use super::host_paths::{POD_PREFIX, VOLUME_PREFIX, find_host_paths, list_allowed_nodes};
use super::inventory::{INVENTORY_STORE_KEY, NodeInventory};
use super::restored_state::{NAMESPACE_KEY, NODE_PREFIX, RestoreNotes, annotate_state, parse_records};
use super::settings::merge_settings;

fn record(key: &str, value: &Value) -> KvRecord {
    KvRecord { key: key.into(), value: value.to_string().into(), create_revision: 1, mod_revision: 1 }
}

fn pod(name: &str, path: &str) -> Value {
    json!({"metadata": {"namespace": "home", "name": name}, "spec": {"nodeName": "a",
        "volumes": [{"name": "v", "hostPath": {"path": path}}],
        "containers": [{"name": "c", "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": name == "reader"}]}]}})
}

fn cluster_with_host_paths() -> Vec<KvRecord> {
    let mut records = vec![record(NAMESPACE_KEY, &json!({"metadata": {}}))];
    records.extend(
        ["a", "b"].map(|name| record(&format!("{NODE_PREFIX}{name}"), &json!({"metadata": {"name": name}}))),
    );
    let noise = ["/", "/dev/ttyUSB0", "/run/dbus", "/var/log/pods", "/etc/localtime", "/srv/app/logs"]
        .map(|path| ("noise", path));
    let pods =
        [("dns", "/etc/pihole/"), ("reader", "/srv/music"), ("spool", "/srv/spool")].into_iter().chain(noise);
    records.extend(pods.map(|(name, path)| record(POD_PREFIX, &pod(name, path))));
    let mut cache = pod("cache-7d4-x", "/srv/cache");
    cache["metadata"]["ownerReferences"] = json!([{"kind": "ReplicaSet", "name": "cache-7d4"}]);
    records.push(record(POD_PREFIX, &cache));
    for (name, annotations) in [("cache", json!({"bramble.io/backup": "off"})), ("stopped", json!({}))] {
        let deployment = json!({"metadata": {"namespace": "home", "name": name, "annotations": annotations},
            "spec": {"template": pod(name, &format!("/srv/{name}"))}});
        records.push(record("/registry/apps/deployments/", &deployment));
    }
    records
}

fn inventory() -> Value {
    json!({"nodes": {"a": {"paths": {"/etc/pihole": "Data", "/srv/spool": "Empty"}, "loadedImages": ["lamp:1"]}, "b": null}})
}

#[test]
fn written_data_is_named_without_holding_back_updates() {
    let (records, mut inventory) =
        (cluster_with_host_paths(), serde_json::from_value::<NodeInventory>(inventory()).unwrap());
    inventory.record_unsaved_paths(&find_host_paths(|prefix| {
        records.iter().filter(|record| *record.key == *prefix).cloned().collect()
    }));
    assert_eq!(
        inventory.unsaved_paths,
        ["/etc/pihole/ of home/dns on a", "/srv/stopped of home/stopped on a"]
    );
    assert_eq!([None, Some(false), Some(true)].map(|images| inventory.list_faults(images).len()), [2, 1, 1]);
    assert!(inventory.list_faults(None).iter().all(|fault| fault.update_impact == UpdateImpact::Harmless));
}

#[test]
fn a_path_is_awaited_unless_a_current_inventory_found_it_empty() {
    let list_awaited = |time| {
        let mut records = cluster_with_host_paths();
        records.push(record(INVENTORY_STORE_KEY, &inventory()));
        annotate_state(&mut records, &BackupSnapshot { time, ..BackupSnapshot::default() }, "new");
        let namespace: Namespace = parse_records(&records, NAMESPACE_KEY).next().unwrap();
        let mut users = Vec::from_iter(
            RestoreNotes::parse(namespace.annotations()).awaited.into_iter().flat_map(|data| data.users),
        );
        users.sort();
        users
    };
    assert_eq!(list_awaited(0), ["home/cache", "home/dns", "home/reader", "home/stopped"]);
    assert_eq!(list_awaited(86_400), ["home/cache", "home/dns", "home/reader", "home/spool", "home/stopped"]);
}

#[test]
fn hand_made_volumes_can_follow_their_disks_and_share_no_directory() {
    let mut records = cluster_with_host_paths();
    for (name, path, node, backup) in
        [("1", "/x", "b", "on"), ("2", "/y", "b", "off"), ("3", "/z", "a", "on"), ("4", "/z", "b", "on")]
    {
        let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
        let volume = json!({"metadata": {"name": name, "annotations": {"bramble.io/backup": backup}},
            "spec": {"local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
        records.push(record(&format!("{VOLUME_PREFIX}{name}"), &volume));
    }
    annotate_state(&mut records, &BackupSnapshot::default(), "new");
    let nodes = parse_records(&records, VOLUME_PREFIX).map(|volume| list_allowed_nodes(&volume).join(" "));
    assert_eq!(Vec::from_iter(nodes), ["new", "b new", "new", "b"]);
}

#[test]
fn settings_of_the_new_card_stay() {
    let present = "# mine\nmax_pods = 9\nlabels = { a = \"1\" }\n[ingress]\nhttp_port=81\n";
    let saved = "node_name = \"old\"\ndata_dir = \"/srv\"\nmax_pods = 5\npod_swap = true\ningress.http_port = 81 # same\n\
                 [labels]\nb = \"2\" # note\n[devices.zigbee]\nusb_id = \"10c4:ea60\"\n";
    let merged = merge_settings(present, saved).unwrap();
    assert_eq!(merged.added_keys, ["pod_swap", "labels.b", "devices.zigbee.usb_id"]);
    assert_eq!(merged.differing_keys, ["data_dir", "max_pods"]);
    assert!(
        merged.text.starts_with("# mine\nmax_pods = 9\n") && !merged.text.contains("old"),
        "{}",
        merged.text
    );
    assert_eq!(merge_settings(&merged.text, saved).unwrap().added_keys, [""; 0]);
}

#[test]
fn files_are_found_through_links_and_replace_nothing() {
    let root = tempfile::tempdir().unwrap();
    let [source, target, checkout] = ["source", "target", "checkout"].map(|name| root.path().join(name));
    for directory in [&source, &target, &checkout, &checkout.join(".git")] {
        fs::create_dir(directory).unwrap();
        fs::write(directory.join("a.yaml"), directory.to_str().unwrap()).unwrap();
    }
    for (name, link) in [("apps", "../checkout"), ("loop", ".."), ("unmounted", "../disk")] {
        symlink(link, source.join(name)).unwrap();
    }
    install_files(&source, &target).unwrap();
    assert_eq!(
        list_files(&target).unwrap(),
        ["a.yaml", "apps/a.yaml", "unmounted"].map(std::path::Path::new)
    );
    assert_eq!(list_differing_files(&source, &target).unwrap(), ["a.yaml", "unmounted"]);
}
