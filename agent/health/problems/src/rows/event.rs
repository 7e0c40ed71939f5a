//! Rows of the events table.

use k8s_openapi::api::core::v1::{Event, ObjectReference};
use serde::Serialize;

use super::{StatusStyle, TableRow};
use crate::text::{MAX_MESSAGE_CHARS, ObjectTime, sanitize_name, sanitize_optional_name, sanitize_text};

#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EventRow {
    pub last_timestamp: ObjectTime,
    #[serde(rename = "type")]
    pub type_: String,
    pub reason: String,
    pub namespace: String,
    /// Kind and name, such as `pod/web-1`.
    pub object: String,
    #[serde(skip)]
    pub object_uid: String,
    pub message: String,
    pub count: u32,
}

impl EventRow {
    pub fn object_name(&self) -> &str {
        self.object.split_once('/').map_or("", |(_, name)| name)
    }

    pub fn status_style(&self) -> StatusStyle {
        match self.type_.as_str() {
            "Normal" => StatusStyle::Inactive,
            _ => StatusStyle::Problem,
        }
    }
}

impl TableRow for EventRow {
    type Object = Event;

    fn new(event: &Event) -> Self {
        let series = event.series.as_ref().and_then(|series| series.count);
        let count = series.or(event.count).and_then(|count| u32::try_from(count).ok());
        Self {
            last_timestamp: last_observed_time(event),
            type_: sanitize_name(event.type_.as_deref().unwrap_or("Normal")),
            reason: sanitize_optional_name(event.reason.as_deref()),
            namespace: sanitize_optional_name(event.metadata.namespace.as_deref()),
            object: format_object_reference(&event.involved_object),
            object_uid: sanitize_optional_name(event.involved_object.uid.as_deref()),
            message: sanitize_text(event.message.as_deref().unwrap_or_default().trim(), MAX_MESSAGE_CHARS),
            count: count.unwrap_or(1).max(1),
        }
    }
}

/// The latest time in the event. Which time fields are set depends on the component that wrote the event.
fn last_observed_time(event: &Event) -> ObjectTime {
    let series = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref());
    let times: [ObjectTime; 4] = [
        series.into(),
        event.last_timestamp.as_ref().into(),
        event.event_time.as_ref().into(),
        event.first_timestamp.as_ref().into(),
    ];
    // `None` is less than any time.
    match times.into_iter().max() {
        Some(ObjectTime(Some(time))) => ObjectTime(Some(time)),
        _ => event.metadata.creation_timestamp.as_ref().into(),
    }
}

fn format_object_reference(reference: &ObjectReference) -> String {
    let kind = reference.kind.as_deref().unwrap_or("object").to_lowercase();
    sanitize_name(&format!("{kind}/{}", reference.name.as_deref().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn event_row(mut object: Value) -> EventRow {
        object["involvedObject"] = json!({ "kind": "Pod", "name": "web-1" });
        EventRow::new(&serde_json::from_value(object).unwrap())
    }

    #[test]
    fn event_row_has_the_latest_time_and_the_series_count() {
        let metadata = json!({ "creationTimestamp": "2026-01-01T00:00:00Z" });
        let old_event = event_row(
            json!({ "metadata": metadata, "lastTimestamp": "2026-01-01T00:00:09Z", "count": 4, "type": "Warning" }),
        );
        assert_eq!(
            (old_event.last_timestamp.to_string().as_str(), old_event.count),
            ("2026-01-01T00:00:09Z", 4)
        );
        assert_eq!(old_event.status_style(), StatusStyle::Problem);
        let new_event = event_row(json!({ "metadata": metadata, "eventTime": "2026-01-01T00:00:01.5Z",
            "series": { "count": 3, "lastObservedTime": "2026-01-01T00:01:00Z" } }));
        assert_eq!(
            (new_event.last_timestamp.to_string().as_str(), new_event.count),
            ("2026-01-01T00:01:00Z", 3)
        );
        let minimal_event = event_row(json!({ "metadata": metadata }));
        assert_eq!(
            (minimal_event.last_timestamp.to_string().as_str(), minimal_event.count),
            ("2026-01-01T00:00:00Z", 1)
        );
        assert_eq!(
            (minimal_event.object.as_str(), minimal_event.status_style()),
            ("pod/web-1", StatusStyle::Inactive)
        );
    }
}
