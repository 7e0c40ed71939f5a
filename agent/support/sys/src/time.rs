//! Timestamps as text.

/// Returns the current time in RFC 3339 with nanoseconds.
pub fn now_rfc3339() -> String {
    format!("{:.9}", jiff::Timestamp::now())
}
