//! Attributes the writes of a card to pods, to parts of the agent and to the programs of the system.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::card::SdCard;

const AGENT_UNIT: &str = "bramble.service";

/// The controller of a pod, or a pod without a controller.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WritingWorkload {
    pub kind: String,
    pub namespace: String,
    pub name: String,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum CardWriter {
    Workload(WritingWorkload),
    Logs(WritingWorkload),
    /// Jobs, and the other pods that have ended between two readings.
    ShortLivedPods,
    VolumeCopies,
    ClusterState,
    /// The agent's other files, such as images.
    Agent,
    SystemdUnit(String),
}

impl CardWriter {
    /// Returns the writer whose cgroup also counts the bytes of this writer.
    fn enclosing_writer(&self) -> Option<Self> {
        match self {
            Self::Workload(_) => Some(Self::ShortLivedPods),
            Self::Logs(_) | Self::VolumeCopies | Self::ClusterState => Some(Self::Agent),
            Self::ShortLivedPods | Self::Agent | Self::SystemdUnit(_) => None,
        }
    }
}

/// One reading of all counters, in bytes.
#[derive(Clone, Debug)]
pub struct WriteCounters {
    pub card: SdCard,
    counters: BTreeMap<(CardWriter, String), u64>,
}

impl WriteCounters {
    pub fn new(card: SdCard) -> Self {
        Self { card, counters: BTreeMap::new() }
    }

    /// `instance` distinguishes the counters of one writer, such as the pods of a Deployment.
    pub fn add(&mut self, writer: CardWriter, instance: &str, bytes: u64) {
        self.counters.insert((writer, instance.to_owned()), bytes);
    }

    /// Adds the units of systemd and the sum of all pods. With cgroup v1, nothing is added.
    pub fn add_cgroups(&mut self, cgroup_root: &Path, pods_cgroup: &str) {
        let mut units = sys::list_directory(&cgroup_root.join("system.slice"));
        units.push(cgroup_root.join("user.slice"));
        let units = units.into_iter().filter_map(|cgroup| match cgroup.file_name()?.to_str()? {
            AGENT_UNIT => Some((CardWriter::Agent, cgroup)),
            name => Some((CardWriter::SystemdUnit(name.to_owned()), cgroup)),
        });
        let pods = (CardWriter::ShortLivedPods, cgroup_root.join(pods_cgroup.trim_start_matches('/')));
        for (writer, cgroup) in units.chain([pods]) {
            if let Some(bytes) = self.card.read_cgroup_writes(&cgroup) {
                self.add(writer, "", bytes);
            }
        }
    }

    /// Returns the bytes of each writer without the bytes of the writers that it encloses.
    pub(crate) fn writes_since(&self, earlier: &Self) -> BTreeMap<CardWriter, u64> {
        let mut writes = BTreeMap::<CardWriter, u64>::new();
        for (key, bytes) in &self.counters {
            let earlier_bytes = earlier.counters.get(key).copied().unwrap_or(0);
            *writes.entry(key.0.clone()).or_default() += bytes.saturating_sub(earlier_bytes);
        }
        for (writer, bytes) in writes.clone() {
            if let Some(total) = writer.enclosing_writer().and_then(|enclosing| writes.get_mut(&enclosing)) {
                *total = total.saturating_sub(bytes);
            }
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_byte_on_the_card_counts_for_one_writer() {
        let root = tempfile::tempdir().unwrap();
        for cgroup in ["system.slice/bramble.service", "system.slice/cron.service", "kubepods"] {
            fs::create_dir_all(root.path().join(cgroup)).unwrap();
            let text = "8:0 rbytes=1 wbytes=9999 rios=1\n179:0 rbytes=1 wbytes=100 rios=1\n";
            fs::write(root.path().join(cgroup).join("io.stat"), text).unwrap();
        }
        let [kind, namespace, name] = ["Deployment", "shop", "db"].map(String::from);
        let database = CardWriter::Workload(WritingWorkload { kind, namespace, name });
        let mut earlier = WriteCounters::new(SdCard { device_number: "179:0".into(), ..SdCard::default() });
        let mut later = earlier.clone();
        earlier.add(database.clone(), "deleted pod", 5000);
        earlier.add(database.clone(), "running pod", 1000);
        later.add(database.clone(), "running pod", 1050);
        later.add(database.clone(), "new pod", 10);
        later.add(CardWriter::VolumeCopies, "", 70);
        later.add_cgroups(root.path(), "/kubepods");
        let expected = [
            (database, 60),
            (CardWriter::ShortLivedPods, 40),
            (CardWriter::VolumeCopies, 70),
            (CardWriter::Agent, 30),
            (CardWriter::SystemdUnit("cron.service".into()), 100),
        ];
        assert_eq!(later.writes_since(&earlier), expected.into());
    }
}
