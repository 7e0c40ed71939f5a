//! The outages, power cuts, recoveries and updates of the last 30 days.

use agent_socket::{HistoryEntry, HistoryEntryKind};
use jiff::Timestamp;
use problems::text::{ObjectTime, sanitize_name};
use resources::values::time::format_duration_without_years;
use serde::Serialize;

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HistoryRow {
    pub(crate) kind: HistoryEntryKind,
    pub(crate) time: ObjectTime,
    #[serde(skip_serializing_if = "Option::is_none")]
    duration_seconds: Option<u64>,
    pub(crate) summary: String,
}

impl HistoryRow {
    pub(super) fn new(entry: &HistoryEntry) -> Self {
        Self {
            kind: entry.kind,
            time: ObjectTime(Timestamp::from_second(entry.time).ok()),
            duration_seconds: entry.duration_seconds,
            summary: sanitize_name(&entry.summary),
        }
    }

    /// The script of the page replaces this text with the browser's local time.
    pub(crate) fn time_text(&self) -> String {
        self.time.0.map(|time| time.strftime("%b %-d, %H:%M UTC").to_string()).unwrap_or_default()
    }

    pub(crate) fn duration_text(&self) -> Option<String> {
        Some(format_duration_without_years(self.duration_seconds?.try_into().ok()?))
    }
}
