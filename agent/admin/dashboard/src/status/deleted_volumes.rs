//! Lists the data of deleted volumes that the nodes still keep.

use problems::machines::MachineCache;
use problems::text::sanitize_name;
use resources::values::time::format_duration_without_years;
use serde::Serialize;
use volume_rules::StoredVolume;

use crate::filter::RowFilter;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeletedVolumeRow {
    pub(crate) namespace: String,
    /// The name of the claim, or of the volume if the claim is not known.
    pub(crate) name: String,
    pub(crate) is_copy: bool,
    pub(crate) node_name: String,
    remaining_seconds: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    used_bytes: Option<u64>,
}

impl DeletedVolumeRow {
    fn new(node: &str, stored: &StoredVolume) -> Option<Self> {
        let (namespace, name) =
            stored.claim().and_then(|claim| claim.split_once('/')).unwrap_or(("", &stored.volume));
        Some(Self {
            remaining_seconds: stored.deletion()?.retention.remaining_seconds(),
            namespace: sanitize_name(namespace),
            name: sanitize_name(name),
            is_copy: !stored.is_original_directory(),
            node_name: sanitize_name(node),
            used_bytes: stored.used_bytes,
        })
    }

    pub(crate) fn used_text(&self) -> String {
        self.used_bytes.map_or("unknown".to_owned(), sys::format_size)
    }

    pub(crate) fn remaining_text(&self) -> String {
        format_duration_without_years(self.remaining_seconds.cast_signed())
    }
}

pub(super) fn collect_deleted_volumes(machines: &MachineCache, filter: &RowFilter) -> Vec<DeletedVolumeRow> {
    let mut rows: Vec<DeletedVolumeRow> = machines
        .usage_reports()
        .flat_map(|(node, report)| {
            report.stored_volumes.iter().filter_map(move |stored| DeletedVolumeRow::new(node, stored))
        })
        .filter(|row| {
            filter.matches(
                &row.namespace,
                [row.name.as_str(), &row.node_name, if row.is_copy { "copy" } else { "" }],
            )
        })
        .collect();
    rows.sort();
    rows
}
