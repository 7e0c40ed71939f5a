//! The ConfigMap that names the master and the copies of its directories, and the rules by which the master changes.

use std::collections::BTreeMap;
use std::mem;

use api_client::node::MASTER_CONFIG_MAP;
use api_client::{ApiClient, ApiError, ResourceApi};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::{Deserialize, Serialize};

use crate::source::{INVENTORY_NAMESPACE, ManifestSource};

const RECORD_KEY: &str = "record";

/// What a node knows about itself.
#[derive(Clone, Debug, Default)]
pub struct MasterCandidate {
    pub name: String,
    /// The fingerprint of the node's key, which tells a new card from an earlier card with the same name.
    pub key: String,
    pub may_vote: bool,
    /// Whether this incarnation of the cluster was created on the node.
    pub is_first: bool,
    pub incarnation: u64,
    /// Whether the owner has set `manifests_dir`.
    pub has_manifests_dir: bool,
}

impl MasterCandidate {
    /// Returns the name of the source under which this node applies its own files of `directory`.
    pub(crate) fn source_name(&self, directory: &str) -> String {
        format!("{directory}-{}", self.name)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct MasterRecord {
    /// Empty until a successor has taken the duties.
    pub master: String,
    /// The node that may still have the label of the master.
    pub former_master: String,
    /// The node on which the owner has last changed the files. It is the master whenever it runs.
    preferred_master: String,
    incarnation: u64,
    directories: BTreeMap<String, DirectoryRecord>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct DirectoryRecord {
    /// The name of the inventory and of the field manager. It outlives the master in the name, because the fields of
    /// another manager would keep objects from being deleted.
    pub source: String,
    pub directory_id: String,
    /// The digest of the copy. Empty until the directory has had files.
    pub digest: String,
    /// The number of Secrets with the copy.
    pub parts: usize,
    /// What each master has had last, by the name of the node.
    pub holders: BTreeMap<String, HeldVersion>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct HeldVersion {
    key: String,
    directory_id: String,
    digest: String,
}

/// What a node does with a directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DirectoryUse {
    /// The node is the master. It stores a copy, and applies the files.
    OfCluster { source: String },
    /// The node applies the files because of `manifests_dir`.
    OfNode { source: String },
    /// The node does not apply the files, which are as it left them as the master.
    Outdated,
    /// The node does not apply the files, although the owner has put them there.
    Changed,
}

impl DirectoryRecord {
    pub(crate) fn source(&self, client: &ApiClient) -> ManifestSource {
        ManifestSource::new(client.clone(), self.source.clone(), self.directory_id.clone())
    }

    /// Whether the node's directory has the files of the copy, or later changes of them.
    pub(crate) fn is_current_on(&self, node: &MasterCandidate) -> bool {
        self.holders.get(&node.name).is_some_and(|held| held.key == node.key && held.digest == self.digest)
    }

    fn add_holder(&mut self, node: &MasterCandidate) {
        self.holders.insert(
            node.name.clone(),
            HeldVersion {
                key: node.key.clone(),
                directory_id: self.directory_id.clone(),
                digest: self.digest.clone(),
            },
        );
    }
}

impl MasterRecord {
    /// An invalid record counts as a missing one.
    pub(crate) fn parse(config_map: &ConfigMap) -> Self {
        let text = config_map.data.as_ref().and_then(|data| data.get(RECORD_KEY));
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    pub(crate) fn has_had_master(&self) -> bool {
        !self.directories.is_empty()
    }

    pub(crate) fn directory(&self, name: &str) -> DirectoryRecord {
        self.directories.get(name).cloned().unwrap_or_default()
    }

    /// Makes the node the master if the duties are its own or vacant. `may_succeed` is false while a master that has not
    /// written the record yet may exist.
    pub(crate) fn claim(&mut self, node: &MasterCandidate, directories: &[&str], may_succeed: bool) {
        let is_preferred = self.preferred_master == node.name;
        let is_founder =
            node.is_first && (self.incarnation < node.incarnation || self.preferred_master.is_empty());
        // A node with a directory of its own has no place for the cluster's directory.
        let is_successor = self.master.is_empty() && may_succeed && !node.has_manifests_dir;
        if !node.may_vote || !(is_founder || is_successor || (is_preferred && self.master != node.name)) {
            return;
        }
        if self.master != node.name {
            self.vacate();
            self.master.clone_from(&node.name);
        }
        if is_founder {
            (self.preferred_master, self.incarnation) = (node.name.clone(), node.incarnation);
        }
        for name in directories {
            let directory = self.directories.entry((*name).to_owned()).or_default();
            // The owner may have changed the files while the node ignored them.
            if !is_preferred {
                directory.holders.remove(&node.name);
            }
            if directory.source.is_empty() || (is_founder && directory.digest.is_empty()) {
                directory.source = node.source_name(name);
                if is_founder {
                    directory.add_holder(node);
                }
            }
        }
    }

    pub(crate) fn vacate(&mut self) {
        if !self.master.is_empty() {
            self.former_master = mem::take(&mut self.master);
        }
    }

    /// `has_other_files` is true if the node keeps its own files instead of the copy.
    pub(crate) fn record_takeover(&mut self, node: &MasterCandidate, name: &str, has_other_files: bool) {
        let directory = self.directories.entry(name.to_owned()).or_default();
        directory.add_holder(node);
        if has_other_files {
            directory.source = node.source_name(name);
        }
    }

    pub(crate) fn record_version(
        &mut self,
        node: &MasterCandidate,
        name: &str,
        mut version: DirectoryRecord,
    ) {
        if version.digest != self.directory(name).digest {
            self.preferred_master.clone_from(&node.name);
        }
        version.add_holder(node);
        self.directories.insert(name.to_owned(), version);
    }

    /// `id` and `digest` describe the directory on the node.
    pub(crate) fn select_use(
        &self,
        node: &MasterCandidate,
        name: &str,
        id: &str,
        digest: &str,
    ) -> DirectoryUse {
        let directory = self.directory(name);
        let held = directory.holders.get(&node.name).filter(|held| !held.digest.is_empty());
        let has_been_of_cluster = held.is_some_and(|held| held.directory_id == id);
        if self.master == node.name && directory.is_current_on(node) {
            DirectoryUse::OfCluster { source: directory.source }
        } else if node.has_manifests_dir && node.may_vote && !has_been_of_cluster {
            let source = node.source_name(name);
            DirectoryUse::OfNode { source: if source == directory.source { source + ".own" } else { source } }
        } else if self.master.is_empty() || held.is_some_and(|held| held.digest == digest) {
            DirectoryUse::Outdated
        } else {
            DirectoryUse::Changed
        }
    }
}

/// The record with the version of its ConfigMap, so that only one of two simultaneous changes succeeds.
pub(crate) struct StoredMasterRecord {
    pub record: MasterRecord,
    config_map: ConfigMap,
}

impl StoredMasterRecord {
    pub(crate) fn missing() -> Self {
        let mut config_map = ConfigMap::default();
        config_map.metadata.name = Some(MASTER_CONFIG_MAP.to_owned());
        Self { record: MasterRecord::default(), config_map }
    }

    pub(crate) async fn load(client: &ApiClient) -> Result<Self, ApiError> {
        let config_map = config_maps(client).get_opt(MASTER_CONFIG_MAP).await?;
        Ok(config_map.map_or_else(Self::missing, |config_map| Self {
            record: MasterRecord::parse(&config_map),
            config_map,
        }))
    }

    /// Writes nothing if the record stays the same.
    pub(crate) async fn update(
        &mut self,
        client: &ApiClient,
        change: impl FnOnce(&mut MasterRecord),
    ) -> Result<(), ApiError> {
        let mut record = self.record.clone();
        change(&mut record);
        if record == self.record {
            return Ok(());
        }
        let text = serde_json::to_string(&record).map_err(ApiError::InvalidResponse)?;
        self.config_map.data = Some([(RECORD_KEY.to_owned(), text)].into());
        self.config_map = match self.config_map.metadata.resource_version {
            Some(_) => config_maps(client).replace(MASTER_CONFIG_MAP, &self.config_map).await?,
            None => config_maps(client).create(&self.config_map).await?,
        };
        self.record = record;
        Ok(())
    }
}

pub(crate) fn config_maps(client: &ApiClient) -> ResourceApi<ConfigMap> {
    ResourceApi::namespaced(client.clone(), INVENTORY_NAMESPACE)
}

/// Returns the name of the master in the JSON of the ConfigMap, unless the duties are vacant.
pub fn parse_master_name(config_map: &[u8]) -> Option<String> {
    let record = MasterRecord::parse(&serde_json::from_slice(config_map).ok()?);
    Some(record.master).filter(|name| !name.is_empty())
}

/// Lets another node take the duties, if this node still has them.
pub async fn vacate_master(client: &ApiClient, name: &str) -> Result<(), ApiError> {
    let mut stored = StoredMasterRecord::load(client).await?;
    if stored.record.master == name { stored.update(client, MasterRecord::vacate).await } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "manifests";

    fn node(name: &str, key: &str) -> MasterCandidate {
        MasterCandidate { name: name.to_owned(), key: key.to_owned(), may_vote: true, ..Default::default() }
    }

    fn first_node() -> MasterCandidate {
        MasterCandidate { is_first: true, ..node("node1", "a") }
    }

    /// Returns whether the node is the master, and needs no files from the cluster.
    fn claim(record: &mut MasterRecord, node: &MasterCandidate) -> Option<bool> {
        record.claim(node, &[NAME], true);
        let is_current = record.directory(NAME).is_current_on(node);
        (record.master == node.name).then(|| record.record_takeover(node, NAME, false)).map(|()| is_current)
    }

    fn save(record: &mut MasterRecord, node: &MasterCandidate, digest: &str) {
        let (directory_id, digest) = ("id".to_owned(), digest.to_owned());
        record.record_version(node, NAME, DirectoryRecord { directory_id, digest, ..record.directory(NAME) });
    }

    fn record_with_files() -> MasterRecord {
        let mut record = MasterRecord::default();
        assert_eq!(claim(&mut record, &first_node()), Some(true));
        save(&mut record, &first_node(), "v1");
        record
    }

    fn of_cluster() -> DirectoryUse {
        DirectoryUse::OfCluster { source: "manifests-node1".to_owned() }
    }

    #[test]
    fn master_returns_unless_the_files_have_changed() {
        let (mut record, second) = (record_with_files(), node("node2", "b"));
        assert_eq!(claim(&mut record, &second), None);
        record.vacate();
        assert_eq!(claim(&mut record, &MasterCandidate { may_vote: false, ..second.clone() }), None);
        assert_eq!(claim(&mut record, &second), Some(false));
        assert_eq!(record.select_use(&second, NAME, "id", "v1"), of_cluster());
        save(&mut record, &second, "v1");
        assert_eq!(claim(&mut record, &first_node()), Some(true));
        assert_eq!(record.former_master, "node2");
        assert_eq!(record.select_use(&second, NAME, "id", "v1"), DirectoryUse::Outdated);
        assert_eq!(record.select_use(&second, NAME, "id", "edited"), DirectoryUse::Changed);

        record.vacate();
        assert_eq!(claim(&mut record, &second), Some(false), "the edit was ignored");
        assert_eq!(claim(&mut record, &second), Some(true), "a restart");
        let clone =
            DirectoryRecord { directory_id: "clone".into(), digest: "v2".into(), ..record.directory(NAME) };
        record.record_version(&second, NAME, clone);
        assert_eq!(claim(&mut record, &first_node()), None);
        let with_setting = MasterCandidate { has_manifests_dir: true, ..first_node() };
        assert_eq!(record.select_use(&with_setting, NAME, "id", "v1"), DirectoryUse::Outdated);
        record.vacate();
        assert_eq!(claim(&mut record, &first_node()), Some(false), "its files are older");
    }

    #[test]
    fn new_card_applies_nothing_before_it_has_the_files() {
        let (mut record, new_card) = (record_with_files(), node("node1", "new"));
        assert_eq!(record.select_use(&new_card, NAME, "other", "empty"), DirectoryUse::Changed);
        assert_eq!(claim(&mut record, &new_card), Some(false));
        assert_eq!(record.select_use(&new_card, NAME, "id", "v1"), of_cluster());
    }

    #[test]
    fn restoring_node_becomes_the_master() {
        let mut record = record_with_files();
        assert_eq!(claim(&mut record, &MasterCandidate { incarnation: 5, ..first_node() }), Some(true));
        let second = MasterCandidate { is_first: true, incarnation: 6, ..node("node2", "b") };
        assert_eq!(claim(&mut record, &second), Some(false));
        assert_eq!(record.select_use(&second, NAME, "id", "v1"), of_cluster());
        assert_eq!(claim(&mut record, &MasterCandidate { incarnation: 6, ..node("node1", "a") }), None);
    }

    #[test]
    fn first_node_keeps_its_files_if_it_is_upgraded_last() {
        let (mut record, second) = (MasterRecord::default(), node("node2", "b"));
        record.claim(&second, &[NAME], false);
        assert!(!record.has_had_master());
        assert_eq!(claim(&mut record, &second), Some(false));
        assert_eq!(claim(&mut record, &first_node()), Some(true));
        assert_eq!(record.select_use(&first_node(), NAME, "id", "v1"), of_cluster());
    }

    #[test]
    fn own_directory_is_another_source() {
        let mut record = record_with_files();
        record.vacate();
        let with_setting = |name| MasterCandidate { has_manifests_dir: true, ..node(name, "c") };
        assert_eq!(claim(&mut record, &with_setting("node3")), None);
        claim(&mut record, &node("node2", "b"));
        for (name, source) in [("node3", "manifests-node3"), ("node1", "manifests-node1.own")] {
            let expected = DirectoryUse::OfNode { source: source.to_owned() };
            assert_eq!(record.select_use(&with_setting(name), NAME, "other", "x"), expected);
        }
    }
}
