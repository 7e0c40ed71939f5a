//! Keeps a restore from making revoked kubeconfigs valid again.
//!
//! A revocation deletes the bindings of a kubeconfig, and an earlier backup still has these bindings. A node that was the
//! last one, or could not tell its cluster that it left, keeps a later state that shows the revocation.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Result;
use cluster::backup::{Manifest, StateBackup};
use cluster::node_files::NodeFiles;
use resources::rules::KUBECONFIG_USER_PREFIX;
use serde_json::Value;
use store::{KeyspaceSnapshot, KvRecord};

use crate::recovery::ended_cluster;

const RBAC_KEY_PREFIX: &str = "/registry/rbac.authorization.k8s.io/";
const NAMESPACE_KEY_PREFIX: &str = "/registry/core/namespaces/";

/// Removes the bindings of revoked kubeconfigs from the backup, and returns the users of these kubeconfigs. Blocks.
pub fn remove_revoked_kubeconfigs(backup: &mut StateBackup, data_dir: &Path) -> Result<BTreeSet<String>> {
    let mut snapshot = KeyspaceSnapshot::decode(&backup.state)?;
    let directories =
        [NodeFiles::new(data_dir).state_copies_directory(), data_dir.join(ended_cluster::DIRECTORY)];
    let mut revoked_users = BTreeSet::<String>::new();
    for path in directories.iter().flat_map(|directory| sys::list_directory(directory)) {
        if let Some(later_state) = read_later_state(&path, &backup.manifest) {
            revoked_users.extend(find_revoked_users(&snapshot.records, &later_state.records));
        }
    }
    if !revoked_users.is_empty() {
        snapshot
            .records
            .retain(|record| parse_binding(record).is_none_or(|(_, user)| !revoked_users.contains(user)));
        backup.state = snapshot.encode();
    }
    Ok(revoked_users)
}

/// Returns `None` for a damaged file, which must not prevent a restore. Another incarnation is ignored, because it can
/// continue a backup from before a kubeconfig was printed.
fn read_later_state(path: &Path, earlier: &Manifest) -> Option<KeyspaceSnapshot> {
    let StateBackup { manifest, state, .. } = StateBackup::read(&mut &*std::fs::read(path).ok()?).ok()?;
    let is_later = manifest.cluster_id == earlier.cluster_id
        && manifest.incarnation == earlier.incarnation
        && manifest.revision > earlier.revision;
    if is_later { KeyspaceSnapshot::decode(&state).ok() } else { None }
}

/// Bindings that were deleted with their namespace are no revocation. The owner may restore to get that namespace back.
fn find_revoked_users(earlier_records: &[KvRecord], later_records: &[KvRecord]) -> Vec<String> {
    let remaining_users: BTreeSet<&str> =
        later_records.iter().filter_map(parse_binding).map(|(_, user)| user).collect();
    let mut revoked_users = Vec::new();
    for record in earlier_records {
        if let Some((namespace, user)) = parse_binding(record)
            && !remaining_users.contains(user)
            && namespace.is_none_or(|namespace| has_namespace_of_binding(later_records, namespace, record))
        {
            revoked_users.push(user.to_owned());
        }
    }
    revoked_users
}

/// Returns false if the namespace is being deleted, or was created again after the binding.
fn has_namespace_of_binding(records: &[KvRecord], namespace: &str, binding: &KvRecord) -> bool {
    records.iter().any(|record| {
        record.key.strip_prefix(NAMESPACE_KEY_PREFIX) == Some(namespace)
            && record.create_revision <= binding.create_revision
            && serde_json::from_slice::<Value>(&record.value)
                .is_ok_and(|object| object["metadata"]["deletionTimestamp"].is_null())
    })
}

/// Returns the namespace and the user, if the record is a binding of a kubeconfig. No user name is used twice.
fn parse_binding(record: &KvRecord) -> Option<(Option<&str>, &str)> {
    let (namespace, user) = match record.key.strip_prefix(RBAC_KEY_PREFIX)?.split_once('/')? {
        ("clusterrolebindings", user) => (None, user),
        ("rolebindings", path) => path.split_once('/').map(|(namespace, user)| (Some(namespace), user))?,
        _ => return None,
    };
    user.starts_with(KUBECONFIG_USER_PREFIX).then_some((namespace, user))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn record(key: String, create_revision: u64, value: &'static str) -> KvRecord {
        KvRecord { key: key.into(), value: value.into(), create_revision, mod_revision: create_revision }
    }

    fn binding(path: &str) -> KvRecord {
        record(format!("{RBAC_KEY_PREFIX}{path}"), 5, "{}")
    }

    fn create_backup(incarnation: u64, revision: u64, records: Vec<KvRecord>) -> StateBackup {
        let manifest = Manifest {
            format: 1,
            created: 0,
            version: String::new(),
            cluster_id: "cafe".into(),
            revision,
            incarnation,
            volumes: None,
        };
        StateBackup {
            manifest,
            state: KeyspaceSnapshot { revision, records }.encode(),
            files: BTreeMap::new(),
        }
    }

    #[test]
    fn only_kubeconfigs_that_a_later_state_has_revoked_are_removed() {
        let kept_bindings = [
            "clusterrolebindings/kubeconfig:laptop:1",
            "clusterrolebindings/monitoring",
            "rolebindings/deleted/kubeconfig:ben:2",
            "rolebindings/recreated/kubeconfig:ben:2",
            "rolebindings/terminating/kubeconfig:ben:2",
        ]
        .map(binding);
        let revoked_bindings = [
            "clusterrolebindings/kubeconfig:laptop:0",
            "rolebindings/deleted/kubeconfig:anna:3",
            "rolebindings/shop/kubeconfig:anna:3",
        ]
        .map(binding);
        let later_records = vec![
            record(format!("{NAMESPACE_KEY_PREFIX}recreated"), 12, "{}"),
            record(format!("{NAMESPACE_KEY_PREFIX}shop"), 2, "{}"),
            record(
                format!("{NAMESPACE_KEY_PREFIX}terminating"),
                2,
                r#"{"metadata":{"deletionTimestamp":"x"}}"#,
            ),
            kept_bindings[0].clone(),
        ];
        for directory in ["copies", ended_cluster::DIRECTORY] {
            let data_dir = tempfile::tempdir().unwrap();
            let directory = data_dir.path().join(directory);
            std::fs::create_dir(&directory).unwrap();
            for (name, content) in [
                ("later", create_backup(1, 20, later_records.clone()).encode().unwrap()),
                ("earlier", create_backup(1, 3, Vec::new()).encode().unwrap()),
                ("other-incarnation", create_backup(2, 30, Vec::new()).encode().unwrap()),
                ("damaged", Vec::new()),
            ] {
                std::fs::write(directory.join(name), content).unwrap();
            }
            let mut backup = create_backup(1, 10, [&kept_bindings[..], &revoked_bindings[..]].concat());
            let users = remove_revoked_kubeconfigs(&mut backup, data_dir.path()).unwrap();
            assert_eq!(Vec::from_iter(users), ["kubeconfig:anna:3", "kubeconfig:laptop:0"]);
            assert_eq!(KeyspaceSnapshot::decode(&backup.state).unwrap().records, kept_bindings);
        }
    }
}
