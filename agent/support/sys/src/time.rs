//! The current time, and optional deadlines.

/// Returns the seconds since 1970.
pub fn unix_now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// Returns the current time in RFC 3339 with nanoseconds.
pub fn now_rfc3339() -> String {
    format!("{:.9}", jiff::Timestamp::now())
}

/// Waits until the deadline, or forever if there is none.
pub async fn sleep_until_deadline(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
