//! The tags of snapshots.

use std::collections::HashMap;

use agent_socket::{BackupLineage, BackupSnapshot, ProgressReporter};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::losses::{DAMAGED_TAG, parse_loss_tags};
use crate::error::Result;

/// Each usable snapshot has this tag. Snapshots that the user makes in the same repository are never deleted.
pub(crate) const COMPLETE_TAG: &str = "bramble";
/// Marks a snapshot whose files may have changed while they were read.
pub(crate) const UNVERIFIED_TAG: &str = "bramble-unverified";
pub(crate) const STATE_TAGS: &str = "bramble,state";
/// Takes the place of [`COMPLETE_TAG`] for further kinds of data, which an earlier version would take for a state.
pub(crate) const EXTRA_TAG: &str = "bramble-extra";
/// restic splits tags at commas and trims them.
const ESCAPED_IN_NAMES: &percent_encoding::AsciiSet =
    &percent_encoding::CONTROLS.add(b',').add(b'%').add(b' ');
pub(super) const TIME_FORMAT: &str = "%Y-%m-%d %H:%M";

/// All snapshots of one backup have the same time and lineage, so that a restore finds the volumes that belong to a state.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SnapshotOrigin {
    pub cluster_id: String,
    pub time: Timestamp,
    /// `None` if the leader has an earlier version.
    pub lineage: Option<BackupLineage>,
    /// True if another copy of the cluster may make its backup at the same time.
    #[serde(default)]
    pub waits_for_locks: bool,
}

impl SnapshotOrigin {
    pub(crate) fn add_lineage_tags(&self, tags: &str) -> String {
        let Some(BackupLineage { history, serial, ancestors }) = &self.lineage else {
            return tags.to_owned();
        };
        let ancestors = ancestors.iter().map(|(history, serial)| format!(",ancestor={history}:{serial}"));
        format!("{tags},history={history},serial={serial}{}", String::from_iter(ancestors))
    }
}

fn parse_lineage(tags: &[String]) -> Option<BackupLineage> {
    let values = |prefix| tags.iter().filter_map(move |tag| tag.strip_prefix(prefix));
    let parse_ancestor = |value: &str| {
        let (history, serial) = value.split_once(':')?;
        Some((history.to_owned(), serial.parse().ok()?))
    };
    Some(BackupLineage {
        history: values("history=").next()?.to_owned(),
        serial: values("serial=").next()?.parse().ok()?,
        ancestors: values("ancestor=").filter_map(parse_ancestor).collect(),
    })
}

pub(crate) struct SnapshotList {
    pub snapshots: Vec<BackupSnapshot>,
    pub is_incomplete: bool,
}

impl SnapshotList {
    /// A damaged snapshot must not prevent the restore of the other snapshots.
    pub(crate) fn into_snapshots(self, progress: &ProgressReporter) -> Vec<BackupSnapshot> {
        if self.is_incomplete {
            progress
                .report("warning: some backups are damaged or could not be read, and are left out. They may be the newest ones");
        }
        self.snapshots
    }
}

pub(crate) fn format_volume_tags(claim: &str, volume: &str) -> String {
    format!("{COMPLETE_TAG},claim={claim},volume={volume}")
}

pub(crate) fn format_extra_tags(kind: &str, name: &str) -> String {
    format!("{EXTRA_TAG},kind={kind},name={}", percent_encoding::utf8_percent_encode(name, ESCAPED_IN_NAMES))
}

/// Returns a form that `--at` accepts.
pub fn format_local_time(seconds: i64) -> String {
    Timestamp::from_second(seconds)
        .unwrap_or_default()
        .to_zoned(TimeZone::system())
        .strftime(TIME_FORMAT)
        .to_string()
}

#[derive(Deserialize)]
struct ResticSnapshot {
    short_id: String,
    time: Timestamp,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    tags: Vec<String>,
    #[serde(default)]
    summary: serde_json::Value,
}

/// Returns Bramble's usable snapshots in the output of `restic snapshots --json`. The oldest snapshot comes first.
pub(crate) fn parse_snapshots(output: &[u8]) -> Result<Vec<BackupSnapshot>> {
    let mut snapshots: Vec<ResticSnapshot> = serde_json::from_slice(output)?;
    let is_own_tag = |tag: &String| [COMPLETE_TAG, EXTRA_TAG, DAMAGED_TAG].contains(&tag.as_str());
    snapshots.retain(|snapshot| snapshot.tags.iter().any(is_own_tag));
    let convert = |ResticSnapshot { short_id, time, hostname, tags, summary }| {
        let value =
            |prefix| tags.iter().find_map(|tag| tag.strip_prefix(prefix)).unwrap_or_default().to_owned();
        BackupSnapshot {
            id: short_id,
            time: time.as_second(),
            cluster_id: hostname,
            claim: value("claim="),
            volume: value("volume="),
            kind: value("kind="),
            name: percent_encoding::percent_decode_str(&value("name=")).decode_utf8_lossy().into_owned(),
            lineage: parse_lineage(&tags),
            losses: parse_loss_tags(&tags),
            bytes: summary["total_bytes_processed"].as_u64(),
            ..Default::default()
        }
    };
    Ok(order_snapshots(snapshots.into_iter().map(convert).collect()))
}

/// A node of an earlier version saves its volumes without a lineage, but with the time of the leader's state.
pub(crate) fn order_snapshots(mut snapshots: Vec<BackupSnapshot>) -> Vec<BackupSnapshot> {
    let mut lineages = HashMap::new();
    for state in snapshots.iter().filter(|snapshot| snapshot.is_state()) {
        lineages
            .entry(state.time)
            .and_modify(|lineage| *lineage = None)
            .or_insert_with(|| state.lineage.clone());
    }
    for snapshot in snapshots.iter_mut().filter(|snapshot| snapshot.lineage.is_none()) {
        snapshot.lineage = lineages.get(&snapshot.time).cloned().flatten();
    }
    snapshots.sort_by_key(BackupSnapshot::serial);
    snapshots
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn snapshots_of_the_owner_and_unverified_snapshots_are_not_listed() {
        let time = "2027-01-01T00:00:00Z";
        let tagged = |tag: &str| json!({"short_id": tag, "time": time, "hostname": "a", "tags": [tag]});
        let mut output = [COMPLETE_TAG, EXTRA_TAG, DAMAGED_TAG, UNVERIFIED_TAG, "own"].map(tagged).to_vec();
        output.push(json!({"short_id": "untagged", "time": time}));
        let snapshots = parse_snapshots(json!(output).to_string().as_bytes()).unwrap();
        let ids = Vec::from_iter(snapshots.iter().map(|snapshot| &snapshot.id));
        assert_eq!(ids, [COMPLETE_TAG, EXTRA_TAG, DAMAGED_TAG]);
    }
}
