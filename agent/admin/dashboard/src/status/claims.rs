//! Joins claims with their volumes, and with what the nodes report about their data.

use jiff::Timestamp;
use problem_ledger::LedgerReport;
use problems::cluster_cache::ClusterCache;
use problems::machines::MachineCache;
use problems::rows::{ClaimRow, StatusStyle};
use problems::text::{MAX_MESSAGE_CHARS, sanitize_name, sanitize_text};
use resources::values::time::format_duration_without_years;
use serde::Serialize;
use sys::format_size;
use volume_rules::{StoredVolume, StoredVolumeKind, find_newest_copy};

use crate::filter::RowFilter;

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
    #[serde(skip_serializing_if = "Option::is_none")]
    backup_age_seconds: Option<i64>,
    #[serde(skip)]
    copy_state: CopyState,
    #[serde(skip)]
    is_node_down: bool,
    #[serde(skip)]
    is_copy_node_down: bool,
    #[serde(skip)]
    has_recent_backup: bool,
    /// False if the claim has opted out, or a driver stores the volume.
    #[serde(skip)]
    needs_protection: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CopyState {
    Copied,
    /// The claim has opted out, there is no other node, or a backup replaces a default copy.
    NotRequested,
    /// The first copy was not made yet, or the last one has failed.
    Missing,
    /// A node has sent no report, or a driver stores the volume.
    Unknown,
}

/// How many of the bound claims of the cluster have a copy that works, and how many have a recent backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct CopiedData {
    pub(crate) volumes: usize,
    pub(crate) copied_volumes: usize,
    pub(crate) backed_up_volumes: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    test_restore_age_seconds: Option<i64>,
    pub(crate) unknown_volumes: usize,
    #[serde(skip)]
    has_missing_copy: bool,
    #[serde(skip)]
    has_unprotected_volume: bool,
    #[serde(skip)]
    pub(crate) are_backups_off: bool,
    /// False until the API has listed the volumes.
    #[serde(skip)]
    pub(crate) is_known: bool,
    /// The sizes that the tile shows, if the usage of all volumes is known.
    #[serde(skip)]
    sizes_text: Option<String>,
}

impl CopiedData {
    pub(super) fn new(cache: &ClusterCache, machines: &MachineCache, ledger: &LedgerReport) -> Self {
        let mut claims = collect_claims(cache, machines, &RowFilter::default());
        claims.retain(|claim| claim.row.phase == "Bound");
        let in_state = |state: CopyState| claims.iter().filter(move |claim| claim.copy_state == state);
        let used: Option<u64> = claims.iter().try_fold(0, add_used_bytes);
        let sizes = in_state(CopyState::Copied).try_fold(0, add_used_bytes).zip(used);
        let test_restore_time =
            ledger.restore_proved_at.and_then(|seconds| Timestamp::from_second(seconds).ok());
        Self {
            test_restore_age_seconds: test_restore_time
                .map(|time| Timestamp::now().duration_since(time).as_secs().max(0)),
            volumes: claims.len(),
            copied_volumes: in_state(CopyState::Copied).count(),
            backed_up_volumes: claims.iter().filter(|claim| claim.has_recent_backup).count(),
            unknown_volumes: in_state(CopyState::Unknown).count(),
            has_missing_copy: in_state(CopyState::Missing).next().is_some(),
            are_backups_off: ledger.are_backups_off,
            has_unprotected_volume: claims.iter().any(|claim| match claim.copy_state {
                _ if claim.is_node_down || claim.is_copy_node_down => true,
                CopyState::Copied => false,
                CopyState::NotRequested => claim.needs_protection && !claim.has_recent_backup,
                CopyState::Missing | CopyState::Unknown => !claim.has_recent_backup,
            }),
            is_known: cache.volumes.was_listed(),
            sizes_text: sizes
                .map(|(copied, used)| format!("{} of {}", format_size(copied), format_size(used))),
        }
    }

    pub(crate) fn status_style(&self) -> StatusStyle {
        match self.volumes {
            _ if self.has_missing_copy => StatusStyle::Problem,
            0 => StatusStyle::Inactive,
            _ if self.has_unprotected_volume => StatusStyle::InProgress,
            _ if self.are_backups_off => StatusStyle::Inactive,
            _ => StatusStyle::Healthy,
        }
    }

    pub(crate) fn test_restore_text(&self) -> Option<String> {
        match self.test_restore_age_seconds {
            Some(age) => Some(format!("restore tested {} ago", format_duration_without_years(age))),
            None => (self.backed_up_volumes > 0).then(|| "restore not tested yet".to_owned()),
        }
    }

    pub(crate) fn note(&self) -> String {
        match self.unknown_volumes {
            0 => self.sizes_text.clone().unwrap_or_default(),
            count => format!("{count} unknown"),
        }
    }
}

fn add_used_bytes(sum: u64, claim: &ClaimSummary) -> Option<u64> {
    Some(sum.saturating_add(claim.used_bytes?))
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
    pub(crate) fn status_text(&self) -> &str {
        if self.is_node_down { "Node not ready" } else { &self.row.phase }
    }

    pub(crate) fn status_style(&self) -> StatusStyle {
        match self.status_text() {
            "Bound" => StatusStyle::Healthy,
            "Pending" => StatusStyle::InProgress,
            _ => StatusStyle::Problem,
        }
    }

    pub(crate) fn used_text(&self) -> String {
        match self.used_bytes {
            Some(bytes) => format_size(bytes),
            None if self.row.phase == "Bound" => "unknown".to_owned(),
            None => String::new(),
        }
    }

    pub(crate) fn backup_text(&self) -> String {
        self.backup_age_seconds
            .map_or("none".to_owned(), |age| format!("{} old", format_duration_without_years(age)))
    }

    pub(crate) fn size_text(&self) -> String {
        format_size(self.row.size_bytes)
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
        let copy = claim.copy.as_ref().map_or("none".to_owned(), CopySummary::text);
        filter.matches(
            &claim.row.namespace,
            [&claim.row.name, claim.status_text(), &claim.node_name, &copy, &claim.backup_text()],
        )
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
    let mut details =
        stored_data.iter().filter(|(node, _)| Some(*node) == copy_node).map(|(_, stored)| &stored.details);
    let damage = details.any(|details| details.damaged_files > 0).then_some("the copy has damaged files");
    let problem = directory.and_then(|stored| stored.problem.as_deref()).or(damage);
    let has_report = |node: &str| machines.usage_reports().any(|(name, _)| name == node);
    let has_recent_backup = volume.is_some_and(|volume| volume.has_recent_backup(Timestamp::now()));
    let copy_state = match (local_node, copy_node) {
        (None, _) => CopyState::Unknown,
        // An earlier copy is no longer updated.
        (_, None) => CopyState::NotRequested,
        _ if problem.is_some()
            && has_recent_backup
            && volume.is_some_and(|volume| volume.has_default_copy) =>
        {
            CopyState::NotRequested
        }
        _ if problem.is_some() => CopyState::Missing,
        (Some(node), Some(copy_node)) if !has_report(node) || !has_report(copy_node) => CopyState::Unknown,
        _ if newest_copy.is_some() => CopyState::Copied,
        _ => CopyState::Missing,
    };
    ClaimSummary {
        row: row.clone(),
        copy_state,
        is_node_down: local_node.is_some_and(|node| cache.is_node_down(node)),
        is_copy_node_down: copy_node.is_some_and(|node| cache.is_node_down(node)),
        has_recent_backup,
        needs_protection: volume.is_some_and(|volume| volume.needs_protection),
        backup_age_seconds: volume.and_then(|volume| volume.backup_age_seconds(Timestamp::now())),
        node_name: sanitize_name(local_node.or(mount.map(|(node, _)| node)).unwrap_or_default()),
        used_bytes: directory.and_then(|stored| stored.used_bytes).or(mount.map(|(_, bytes)| bytes)),
        copy: newest_copy.map(|(node, _)| node).or(copy_node).map(|node| CopySummary {
            node_name: sanitize_name(node),
            age_seconds: newest_copy.map(|(_, age)| age),
            problem: problem.map(|text| sanitize_text(text, MAX_MESSAGE_CHARS)),
            has_report: has_report(node),
        }),
    }
}
