//! The time of the week at which updates begin.

use std::fmt;

use jiff::civil::{Time, Weekday};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ToSpan, Zoned};
use serde::{Deserialize, Serialize};

/// An update that is held back at the start of the window can still begin during this time.
const WINDOW_LENGTH: SignedDuration = SignedDuration::from_hours(2);
const DAY_NAMES: [&str; 7] = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

/// It is stored as text, such as `Sunday 03:00 Europe/Helsinki`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WeeklyWindow {
    day: Weekday,
    time: Time,
    zone: TimeZone,
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidWindowError {
    #[error("{0:?} is not a window; write a day and a time, such as 'sun 03:00'")]
    Format(String),
    #[error("the time zone is not known; write its name after the time, such as 'sun 03:00 Europe/Helsinki'")]
    TimeZone,
}

impl WeeklyWindow {
    /// Parses `DAY HOUR:MINUTE [ZONE]`.
    pub fn parse(text: &str, default_zone: Option<&str>) -> Result<Self, InvalidWindowError> {
        let format_error = || InvalidWindowError::Format(text.to_owned());
        let (day, time, zone) = match text.split_whitespace().collect::<Vec<_>>()[..] {
            [day, time] => (day, time, default_zone),
            [day, time, zone] => (day, time, Some(zone)),
            _ => return Err(format_error()),
        };
        let is_named = |name: &str| name.eq_ignore_ascii_case(day) || name[..3].eq_ignore_ascii_case(day);
        let mut days = Weekday::Monday.cycle_forward().zip(DAY_NAMES);
        Ok(Self {
            day: days.find(|(_, name)| is_named(name)).ok_or_else(format_error)?.0,
            time: Time::strptime("%H:%M", time).map_err(|_| format_error())?,
            zone: zone.and_then(resources::cron::find_time_zone).ok_or(InvalidWindowError::TimeZone)?,
        })
    }

    /// Returns the start of the window that is open now.
    pub(super) fn open_since(&self, now: Timestamp) -> Option<Timestamp> {
        let start = self.next_start(now.checked_sub(WINDOW_LENGTH).ok()?)?.timestamp();
        (start <= now).then_some(start)
    }

    /// If a change to summer time skips the time, the window starts an hour later.
    pub fn next_start(&self, after: Timestamp) -> Option<Zoned> {
        let dates = self.local_time(after).date().series(1.day()).filter(|date| date.weekday() == self.day);
        let mut starts = dates.filter_map(|date| self.zone.to_zoned(date.to_datetime(self.time)).ok());
        starts.find(|start| start.timestamp() > after)
    }

    pub fn local_time(&self, time: Timestamp) -> Zoned {
        time.to_zoned(self.zone.clone())
    }
}

impl fmt::Display for WeeklyWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let day = DAY_NAMES[usize::from(self.day.to_monday_zero_offset().unsigned_abs())];
        write!(f, "{day} {} {}", self.time.strftime("%H:%M"), self.zone.iana_name().unwrap_or_default())
    }
}

impl TryFrom<String> for WeeklyWindow {
    type Error = InvalidWindowError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text, None)
    }
}

impl From<WeeklyWindow> for String {
    fn from(window: WeeklyWindow) -> Self {
        window.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_has_a_day_a_time_and_a_named_zone() {
        let parse = |text| WeeklyWindow::parse(text, Some("Etc/UTC")).map(String::from);
        assert_eq!(parse("sun 3:00").unwrap(), "Sunday 03:00 Etc/UTC");
        assert_eq!(parse("MONDAY 23:59 europe/helsinki").unwrap(), "Monday 23:59 Europe/Helsinki");
        for text in
            ["", "sun", "s 03:00", "sun 24:00", "sun 3", "sun 3:00pm", "sun 3:00 pm", "sun 3:00 UTC x"]
        {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(matches!(WeeklyWindow::parse("sun 03:00", None), Err(InvalidWindowError::TimeZone)));
    }

    #[test]
    fn window_opens_once_a_week_in_local_time() {
        for (window, now, start) in [
            ("sun 03:30", "2027-01-03T01:29Z", None),
            ("sun 03:30", "2027-01-03T01:30Z", Some("2027-01-03T01:30Z")),
            ("sun 03:30", "2027-01-03T03:30Z", None),
            ("sun 03:30", "2027-01-04T01:30Z", None),
            ("sun 03:30", "2027-07-04T01:00Z", Some("2027-07-04T00:30Z")),
            ("sun 23:30", "2027-01-03T23:00Z", Some("2027-01-03T21:30Z")),
            // 03:30 does not exist on the first day, and occurs twice on the second day.
            ("sun 03:30", "2027-03-28T01:45Z", Some("2027-03-28T01:30Z")),
            ("sun 03:30", "2027-10-31T01:45Z", Some("2027-10-31T00:30Z")),
        ] {
            let window = WeeklyWindow::parse(window, Some("Europe/Helsinki")).unwrap();
            assert_eq!(
                window.open_since(now.parse().unwrap()),
                start.map(|text| text.parse().unwrap()),
                "{now}"
            );
        }
    }
}
