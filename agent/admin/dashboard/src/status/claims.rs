//! Joins claims with their volumes, and with what the nodes report about their data.

use resources::values::time::format_duration_without_years;
use serde::Serialize;
use volume_rules::{StoredVolume, StoredVolumeKind, find_newest_copy};

use crate::data::cluster_cache::ClusterCache;
use crate::data::machines::MachineCache;
use crate::filter::RowFilter;
use crate::pages::text::{MAX_MESSAGE_CHARS, format_bytes, sanitize_name, sanitize_text};
use crate::rows::{ClaimRow, StatusStyle};

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClaimSummary {
    #[serde(flatten)]
    pub(crate) row: ClaimRow,
    /// The node of a local volume, or else one that has mounted the volume.
    pub(crate) node_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    used_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) copy: Option<CopySummary>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CopySummary {
    node_name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    age_seconds: Option<u64>,
    /// Why the last copy was not made.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    /// Without the node's report, a copy may exist.
    #[serde(skip)]
    has_report: bool,
}

impl ClaimSummary {
    pub(crate) fn status_style(&self) -> StatusStyle {
        match self.row.phase.as_str() {
            "Bound" => StatusStyle::Healthy,
            "Pending" => StatusStyle::InProgress,
            _ => StatusStyle::Problem,
        }
    }

    pub(crate) fn used_text(&self) -> String {
        match self.used_bytes {
            Some(bytes) => format_bytes(bytes),
            None if self.row.phase == "Bound" => "unknown".to_owned(),
            None => String::new(),
        }
    }

    pub(crate) fn size_text(&self) -> String {
        format_bytes(self.row.size_bytes)
    }
}

impl CopySummary {
    pub(crate) fn text(&self) -> String {
        let age = match self.age_seconds.and_then(|seconds| i64::try_from(seconds).ok()) {
            Some(seconds) => format!("{} old", format_duration_without_years(seconds)),
            None if self.has_report => "none yet".to_owned(),
            None => "age unknown".to_owned(),
        };
        format!("{}, {age}", self.node_name)
    }
}

/// If the leader does not list claims for nodes, the volumes still tell the bound ones.
pub(super) fn collect_claims(
    cache: &ClusterCache,
    machines: &MachineCache,
    filter: &RowFilter,
) -> Vec<ClaimSummary> {
    let mut rows: Vec<&ClaimRow> = match cache.claims.was_listed() {
        true => cache.claims.rows().collect(),
        false => cache.volumes.rows().filter_map(|volume| volume.claim.as_ref()).collect(),
    };
    rows.sort_by_key(|row| (&row.namespace, &row.name));
    let claims = rows.into_iter().map(|row| summarize_claim(row, cache, machines));
    let matches = |claim: &ClaimSummary| {
        filter.matches(&claim.row.namespace, [&claim.row.name, &claim.row.phase, &claim.node_name])
    };
    claims.filter(matches).collect()
}

fn summarize_claim(row: &ClaimRow, cache: &ClusterCache, machines: &MachineCache) -> ClaimSummary {
    let volume = cache.volumes.get("", &row.volume_name);
    let local_node = volume.map(|volume| volume.node_name.as_str()).filter(|name| !name.is_empty());
    let stored_data: Vec<(&str, &StoredVolume)> = machines
        .usage_reports()
        .flat_map(|(node, report)| report.stored_volumes.iter().map(move |stored| (node, stored)))
        .filter(|(_, stored)| stored.volume == row.volume_name)
        .collect();
    // Other nodes can still have an earlier directory of the volume.
    let directory = stored_data.iter().find_map(|(node, stored)| {
        let is_directory = matches!(stored.kind, StoredVolumeKind::Directory { .. });
        (is_directory && Some(*node) == local_node).then_some(*stored)
    });
    let mount = machines.usage_reports().find_map(|(node, report)| {
        let mut claims = report.mounted_claims.iter();
        let claim = claims.find(|claim| claim.namespace == row.namespace && claim.name == row.name)?;
        Some((node, claim.used_bytes))
    });
    let newest_copy = find_newest_copy(stored_data.iter().map(|(node, stored)| (*node, stored.kind)));
    let copy_node = volume.map(|volume| volume.copy_node_name.as_str()).filter(|name| !name.is_empty());
    let mut details = stored_data
        .iter()
        .filter(|(node, _)| Some(*node) == copy_node)
        .flat_map(|(_, stored)| &stored.details);
    let damage = details.any(|details| details.damaged_files > 0).then_some("the copy has damaged files");
    let problem = directory.and_then(|stored| stored.problem.as_deref()).or(damage);
    ClaimSummary {
        row: row.clone(),
        node_name: sanitize_name(local_node.or(mount.map(|(node, _)| node)).unwrap_or_default()),
        used_bytes: directory.and_then(|stored| stored.used_bytes).or(mount.map(|(_, bytes)| bytes)),
        copy: newest_copy.map(|(node, _)| node).or(copy_node).map(|node| CopySummary {
            node_name: sanitize_name(node),
            age_seconds: newest_copy.map(|(_, age)| age),
            problem: problem.map(|text| sanitize_text(text, MAX_MESSAGE_CHARS)),
            has_report: machines.usage_reports().any(|(name, _)| name == node),
        }),
    }
}
