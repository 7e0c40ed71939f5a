//! Restores a cluster from a backup of its state: this node becomes the only voter of a new incarnation
//! ([`crate::recovery::incarnation`]).

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result};
use api_client::node::MASTER_LABEL;
use bytes::Bytes;
use cluster::backup::StateBackup;
use cluster::member_roster::MEMBER_KEY_PREFIX;
use cluster::members::{ClusterMember, new_raft_id};
use cluster::node_files::{FixedAddress, NodeFiles, NodeMembershipState};
use cluster::pki::{self, CertificateAndKey};
use serde_json::Value;
use store::{KeyspaceSnapshot, KvRecord, Revision};

use crate::recovery::backup_verification::{VerifiedState, storage_keys_in_backup, verify_state};
use crate::state::node_storage_keys::NodeStorageKeys;

/// How far the store's revision jumps ahead at least. Clients may know revisions that the lost store had after
/// the backup. They must not meet them again with another content.
const REVISION_JUMP: Revision = 1_000_000_000;
/// The first revision of an incarnation is at least its number times this. So a backup can be restored again
/// although the cluster has continued from it before. As the number is a time in seconds, revisions stay below
/// 2^53, the limit of JSON in JavaScript, until the year 2242.
pub const REVISIONS_PER_INCARNATION: Revision = 1 << 20;
const NODE_KEY_PREFIX: &str = "/registry/core/nodes/";
/// Prefix of the store's keys for PersistentVolumes.
pub const VOLUME_KEY_PREFIX: &str = "/registry/core/persistentvolumes/";
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

/// The node on which a cluster is restored.
pub struct RestoringNode {
    pub name: String,
    /// The node's private key in PEM.
    pub key: String,
    pub address: IpAddr,
    pub fixed_address: Option<FixedAddress>,
    pub api_port: u16,
    pub pod_cidr: Option<ipnet::Ipv4Net>,
    /// The names of lost nodes whose volumes are now on this one.
    pub replaced_nodes: Vec<String>,
    /// False if the caller has already chosen the nodes of the volumes.
    pub moves_volumes: bool,
}

/// Writes the files with which this node starts as the only voter of the restored cluster. `node.json` is
/// written last. Until then, a power failure changes nothing.
pub fn install_backup(
    files: &NodeFiles,
    backup: &StateBackup,
    node: RestoringNode,
) -> Result<NodeMembershipState> {
    let snapshot = KeyspaceSnapshot::decode(&backup.state)?;
    let storage_keys = storage_keys_in_backup(backup)?;
    let VerifiedState { cluster_id, settings, cas, .. } = verify_state(&snapshot, &storage_keys)?;
    // The backup's storage keys are added to this node's keys, because the node may already have newer keys.
    NodeStorageKeys::load(files.clone()).override_with(storage_keys.to_vec())?;
    let authority = cas.signing_authority()?;
    let (certificate, fingerprint) =
        authority.sign_node_certificate(&pki::create_signing_request(&node.key)?, &node.name)?;
    let member = ClusterMember {
        name: node.name,
        id: new_raft_id(),
        addresses: vec![node.address],
        port: node.api_port,
        vote: true,
        key: fingerprint,
        format: store::LOG_FORMAT_VERSION,
    };
    let known_incarnation = files.load_state().ok().flatten().map_or(0, |state| state.incarnation);
    let known_incarnation = known_incarnation.max(backup.manifest.incarnation);
    let now = sys::unix_now();
    let incarnation = next_incarnation(known_incarnation, backup.manifest.created, now);
    let revision = first_revision(incarnation, snapshot.revision);
    let restored_snapshot =
        restore_records(snapshot, &member, &node.replaced_nodes, node.moves_volumes, revision)?;
    let members = decode_members(&restored_snapshot.records);
    files.delete_pending_stores()?;
    store::create_store_directory(&files.pending_raft_directory(member.id), member.id, restored_snapshot)?;
    files.save_pki(&CertificateAndKey { certificate, key: node.key }, &cas.trusted_certificates())?;
    let state = NodeMembershipState {
        cluster_id,
        member,
        // The backup can be older than a change of the ranges.
        pod_cidr: node.pod_cidr.filter(|pod_cidr| settings.cluster_cidr.contains(pod_cidr)),
        settings,
        members,
        ipv6_pod_cidr: None,
        first: true,
        incarnation,
        is_only_voter: Some(true),
        has_checked_member_versions: true,
        fixed_address: node.fixed_address,
    };
    files.save_state(&state)?;
    Ok(state)
}

/// The incarnation is the time of the restore, so that it also grows if the same backup is restored twice.
/// The clock of a Pi may be slow.
fn next_incarnation(known_incarnation: u64, backup_time: i64, now: i64) -> u64 {
    u64::try_from(now.max(backup_time)).unwrap_or(0).max(known_incarnation + 1)
}

fn first_revision(incarnation: u64, revision_in_backup: Revision) -> Revision {
    (revision_in_backup + REVISION_JUMP).max(incarnation.saturating_mul(REVISIONS_PER_INCARNATION))
}

fn decode_members(records: &[KvRecord]) -> Vec<ClusterMember> {
    let member_records = records.iter().filter(|record| record.key.starts_with(MEMBER_KEY_PREFIX));
    member_records.filter_map(|record| serde_json::from_slice(&record.value).ok()).collect()
}

/// Returns the records with which the restored cluster starts. All members get new Raft ids, and the record
/// of the node itself is added or replaced.
fn restore_records(
    snapshot: KeyspaceSnapshot,
    own_member: &ClusterMember,
    replaced_nodes: &[String],
    moves_volumes: bool,
    revision: Revision,
) -> Result<KeyspaceSnapshot> {
    let own_key = format!("{MEMBER_KEY_PREFIX}{}", own_member.name);
    let is_replaced = |name: &str| name != own_member.name && replaced_nodes.iter().any(|node| node == name);
    let new_record = |key: &Arc<str>, create_revision, value: Vec<u8>| KvRecord {
        key: key.clone(),
        value: Bytes::from(value),
        create_revision,
        mod_revision: revision,
    };
    let mut records = vec![new_record(&own_key.as_str().into(), revision, serde_json::to_vec(own_member)?)];
    for record in snapshot.records {
        let node_name =
            record.key.strip_prefix(MEMBER_KEY_PREFIX).or(record.key.strip_prefix(NODE_KEY_PREFIX));
        if *record.key == *own_key || node_name.is_some_and(is_replaced) {
            continue;
        }
        let changed_value = if record.key.starts_with(MEMBER_KEY_PREFIX) {
            let member: ClusterMember = serde_json::from_slice(&record.value)
                .with_context(|| format!("the backup has an invalid record {}", record.key))?;
            Some(serde_json::to_vec(&ClusterMember { id: new_raft_id(), ..member })?)
        } else if let Some(node) = record.key.strip_prefix(NODE_KEY_PREFIX) {
            set_master_label(&record.value, node == own_member.name)
        } else if moves_volumes && record.key.starts_with(VOLUME_KEY_PREFIX) {
            move_volume(&record.value, is_replaced, &own_member.name)
        } else {
            None
        };
        records.push(match changed_value {
            Some(value) => new_record(&record.key, record.create_revision, value),
            None => record,
        });
    }
    records.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(KeyspaceSnapshot { revision, records })
}

/// Returns a Node object that has the label of a master or not. Returns `None` if nothing changes. Nodes must
/// not set this label themselves.
fn set_master_label(node: &[u8], is_master: bool) -> Option<Vec<u8>> {
    let mut node: Value = serde_json::from_slice(node).ok()?;
    let labels = node.pointer_mut("/metadata/labels")?.as_object_mut()?;
    if labels.contains_key(MASTER_LABEL) == is_master {
        return None;
    }
    if is_master {
        labels.insert(MASTER_LABEL.to_owned(), Value::from(""));
    } else {
        labels.remove(MASTER_LABEL);
    }
    serde_json::to_vec(&node).ok()
}

/// Returns a PersistentVolume that is bound to the node `new_node` instead of a replaced node, or `None` if it is
/// not bound to a replaced node.
fn move_volume(volume: &[u8], is_replaced: impl Fn(&str) -> bool, new_node: &str) -> Option<Vec<u8>> {
    let mut volume: Value = serde_json::from_slice(volume).ok()?;
    let terms = volume.pointer_mut("/spec/nodeAffinity/required/nodeSelectorTerms")?.as_array_mut()?;
    let requirements = terms.iter_mut().filter_map(|term| term.get_mut("matchExpressions")?.as_array_mut());
    let mut is_moved = false;
    for requirement in requirements.flatten().filter(|requirement| requirement["key"] == HOSTNAME_LABEL) {
        for host in requirement["values"]
            .as_array_mut()
            .into_iter()
            .flatten()
            .filter(|host| host.as_str().is_some_and(&is_replaced))
        {
            *host = new_node.into();
            is_moved = true;
        }
    }
    is_moved.then(|| serde_json::to_vec(&volume).ok()).flatten()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use cluster::backup::Manifest;
    use cluster::join::ClusterNetworks;
    use cluster::pki::CertificateAuthority;
    use cluster::storage_keys::StorageKeys;
    use compatibility::recorded_interfaces;
    use serde_json::json;
    use store::Kv;

    use super::*;
    use crate::recovery::backup_verification::verify_backup;
    use cluster::member_roster::{CA_KEY, CLUSTER_SETTINGS_KEY};
    use cluster::node_files::STORAGE_KEYS_FILE;

    fn member(name: &str, id: u64) -> ClusterMember {
        ClusterMember {
            name: name.into(),
            id,
            addresses: vec!["192.168.1.5".parse().unwrap()],
            port: 6443,
            vote: true,
            key: format!("key-{name}"),
            format: 1,
        }
    }

    fn volume_on(node: &str) -> Value {
        let requirement = json!({"key": HOSTNAME_LABEL, "operator": "In", "values": [node]});
        json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [requirement]}]}}}})
    }

    /// A cluster of the nodes a and b, with a volume on each.
    fn backup_of_two_nodes(authority: &CertificateAuthority) -> StateBackup {
        let values = BTreeMap::from([
            (CA_KEY.to_owned(), json!(authority.certificate_and_key())),
            (CLUSTER_SETTINGS_KEY.to_owned(), json!(("cafe", ClusterNetworks::default()))),
            (format!("{MEMBER_KEY_PREFIX}a"), json!(member("a", 1))),
            (format!("{MEMBER_KEY_PREFIX}b"), json!(member("b", 2))),
            (
                format!("{NODE_KEY_PREFIX}a"),
                json!({"metadata": {"labels": {MASTER_LABEL: "", "disk": "usb"}}}),
            ),
            (format!("{NODE_KEY_PREFIX}b"), json!({"metadata": {"labels": {"disk": "usb"}}})),
            (format!("{VOLUME_KEY_PREFIX}pvc-a"), volume_on("a")),
            (format!("{VOLUME_KEY_PREFIX}pvc-b"), volume_on("b")),
        ]);
        let mut storage_keys = StorageKeys::default();
        storage_keys.add_random(0);
        let key_id = &storage_keys.newest().unwrap().id;
        let records = values.into_iter().map(|(key, value)| {
            let value = value.to_string().into_bytes();
            let is_encrypted = key == CA_KEY;
            KvRecord {
                value: if is_encrypted { storage_keys.encrypt(key_id, &key, &value).unwrap() } else { value }
                    .into(),
                key: key.into(),
                create_revision: 3,
                mod_revision: 4,
            }
        });
        let state = KeyspaceSnapshot { revision: 9, records: records.collect() }.encode();
        let manifest = Manifest {
            format: 1,
            created: 1_700_000_000,
            version: String::new(),
            cluster_id: "cafe".into(),
            revision: 9,
            incarnation: 0,
            volumes: None,
        };
        let storage_keys = serde_json::to_vec(&storage_keys).unwrap();
        let files = BTreeMap::from([(STORAGE_KEYS_FILE.to_owned(), storage_keys)]);
        StateBackup { manifest, state, files }
    }

    fn restoring_node(name: &str, replaced_node: Option<&str>) -> RestoringNode {
        RestoringNode {
            fixed_address: None,
            name: name.into(),
            key: pki::generate_private_key().unwrap(),
            address: "192.168.1.9".parse().unwrap(),
            api_port: 6443,
            pod_cidr: None,
            replaced_nodes: Vec::from_iter(replaced_node.map(str::to_owned)),
            moves_volumes: true,
        }
    }

    struct NoTransport;

    impl store::RaftTransport for NoTransport {
        fn send(&self, _: u64, _: Bytes) {}
    }

    #[tokio::test]
    async fn restored_node_leads_with_the_same_ca_and_new_raft_ids() {
        let authority = CertificateAuthority::create("cafe").unwrap();
        let backup = backup_of_two_nodes(&authority);
        let dir = tempfile::tempdir().unwrap();
        let files = NodeFiles::new(dir.path());
        let state = install_backup(&files, &backup, restoring_node("new", None)).unwrap();
        assert_eq!(files.load_state().unwrap().as_ref(), Some(&state));
        assert!(state.incarnation > 1_700_000_000);
        let (node_certificate, ca) = files.load_pki().unwrap();
        assert_eq!(ca, authority.certificate_and_key().certificate);
        assert_eq!(pki::public_key_fingerprint(&node_certificate.key).unwrap(), state.member.key);
        assert_ne!(files.load_storage_keys().unwrap(), StorageKeys::default());

        files.activate_pending_store(state.member.id).unwrap();
        let config = store::StoreConfig::new(files.raft_directory(), state.member.id);
        let store = store::Store::open(config, Arc::new(NoTransport)).await.unwrap();
        assert_eq!(store.revision(), state.incarnation << 20);
        let members = decode_members(&store.list("", None, 0).records);
        assert_eq!(members, state.members);
        assert_eq!(members.iter().map(|m| &*m.name).collect::<Vec<_>>(), ["a", "b", "new"]);
        assert!(members.iter().all(|m| m.id > 2), "{members:?}");
        assert_eq!(members[0], ClusterMember { id: members[0].id, ..member("a", 1) });
        store.close().await;
    }

    #[test]
    fn backup_with_a_damaged_storage_key_is_refused() {
        let mut backup = backup_of_two_nodes(&CertificateAuthority::create("cafe").unwrap());
        assert_eq!(verify_backup(&backup).unwrap().unreadable_records, [""; 0]);
        let mut keys: Value = serde_json::from_slice(&backup.files[STORAGE_KEYS_FILE]).unwrap();
        keys[0]["secret"][7] = (keys[0]["secret"][7].as_u64().unwrap() ^ 1).into();
        for damaged_keys in [keys.to_string(), "[]".to_owned(), String::new()] {
            backup.files.insert(STORAGE_KEYS_FILE.to_owned(), damaged_keys.into_bytes());
            let error = format!("{:#}", verify_backup(&backup).err().unwrap());
            assert!(error.contains("cannot be restored") && error.contains("storage-keys.json"), "{error}");
            let dir = tempfile::tempdir().unwrap();
            assert!(install_backup(&NodeFiles::new(dir.path()), &backup, restoring_node("a", None)).is_err());
            assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        }
    }

    #[test]
    fn secret_that_cannot_be_decrypted_is_named_but_does_not_prevent_the_restore() {
        const SECRET: &str = "/registry/core/secrets/default/db";
        let mut backup = backup_of_two_nodes(&CertificateAuthority::create("cafe").unwrap());
        let mut snapshot = KeyspaceSnapshot::decode(&backup.state).unwrap();
        // The value of the CA was encrypted for another key in the store.
        snapshot.records.push(KvRecord { key: SECRET.into(), ..snapshot.records[0].clone() });
        backup.state = snapshot.encode();
        assert_eq!(verify_backup(&backup).unwrap().unreadable_records, [SECRET]);
        let dir = tempfile::tempdir().unwrap();
        install_backup(&NodeFiles::new(dir.path()), &backup, restoring_node("a", None)).unwrap();
    }

    #[test]
    fn volumes_and_records_of_a_replaced_node_are_taken_over() {
        let backup = backup_of_two_nodes(&CertificateAuthority::create("cafe").unwrap());
        let restore = |replaced_nodes: &[String]| {
            let snapshot = KeyspaceSnapshot::decode(&backup.state).unwrap();
            restore_records(snapshot, &member("new", 7), replaced_nodes, true, 10).unwrap().into_kv()
        };
        let volume = |kv: &store::InMemoryKv, name: &str| -> Value {
            serde_json::from_slice(&kv.get(&format!("{VOLUME_KEY_PREFIX}{name}")).unwrap().value).unwrap()
        };
        let kv = restore(&[]);
        assert_eq!((volume(&kv, "pvc-a"), volume(&kv, "pvc-b")), (volume_on("a"), volume_on("b")));
        assert!(kv.get(&format!("{NODE_KEY_PREFIX}a")).is_some());
        let kv = restore(&["a".to_owned()]);
        assert_eq!((volume(&kv, "pvc-a"), volume(&kv, "pvc-b")), (volume_on("new"), volume_on("b")));
        for key in [format!("{NODE_KEY_PREFIX}a"), format!("{MEMBER_KEY_PREFIX}a")] {
            assert_eq!(kv.get(&key), None, "{key}");
        }
    }

    #[test]
    fn label_of_the_master_moves_to_the_restored_node() {
        let backup = backup_of_two_nodes(&CertificateAuthority::create("cafe").unwrap());
        let snapshot = KeyspaceSnapshot::decode(&backup.state).unwrap();
        let kv = restore_records(snapshot, &member("b", 7), &[], true, 10).unwrap().into_kv();
        let labels = |node: &str| -> Value {
            let record = kv.get(&format!("{NODE_KEY_PREFIX}{node}")).unwrap();
            serde_json::from_slice::<Value>(&record.value).unwrap()["metadata"]["labels"].take()
        };
        assert_eq!(labels("a"), json!({"disk": "usb"}));
        assert_eq!(labels("b"), json!({"disk": "usb", MASTER_LABEL: ""}));
    }

    #[test]
    fn backups_of_earlier_versions_can_be_restored() {
        for entry in std::fs::read_dir(recorded_interfaces::fixture_path("backup")).unwrap() {
            let path = entry.unwrap().path();
            let restore = || {
                let backup = StateBackup::read(&mut &*std::fs::read(&path)?)?;
                install_backup(
                    &NodeFiles::new(tempfile::tempdir()?.path()),
                    &backup,
                    restoring_node("new", None),
                )?;
                let kv = KeyspaceSnapshot::decode(&backup.state)?.into_kv();
                kv.get("/registry/core/configmaps/default/written").context("an object is lost")
            };
            if let Err(error) = restore() {
                recorded_interfaces::fail_incompatible(format_args!("{}: {error:#}", path.display()));
            }
        }
    }

    #[test]
    fn incarnation_grows_although_the_clock_is_slow() {
        assert_eq!(next_incarnation(0, 1_700_000_000, 1_800_000_000), 1_800_000_000);
        assert_eq!(next_incarnation(0, 1_700_000_000, 0), 1_700_000_000);
        assert_eq!(next_incarnation(1_900_000_000, 1_700_000_000, 1_800_000_000), 1_900_000_001);
    }

    #[test]
    fn second_restore_of_a_backup_continues_after_the_first_one() {
        let writes = 500_000;
        assert!(first_revision(1_800_000_001, 9) > first_revision(1_800_000_000, 9) + writes);
        // The clock was never set.
        assert_eq!(first_revision(1, 9), 1_000_000_009);
    }
}
