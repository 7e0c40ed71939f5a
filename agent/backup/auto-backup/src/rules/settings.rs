//! Where backups go, when they are made, and how many are kept.

use agent_socket::{AutoBackupChanges, BackupRetention};
use cluster_settings::{BackupsSpec, SectionSecrets, SettingsSpec};
use jiff::civil::Time;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};
use resources::cron::find_time_zone;
use serde::{Deserialize, Serialize};

use super::recovery_key::RecoveryKey;
use crate::error::{AutoBackupError, Result};

pub(crate) const SECRETS: SectionSecrets = SectionSecrets {
    published: "bramble-backups",
    command: "bramble-backup-target",
    previous: "bramble-backups-previous",
};
const DEFAULT_TIME: Time = Time::constant(2, 0, 0, 0);
const DEFAULT_RETENTION: BackupRetention = BackupRetention { daily: 7, weekly: 4, monthly: 6 };

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct BackupTarget {
    pub key: RecoveryKey,
    /// The node on which the target was set. It has the disk or the directory, if the target is no server.
    pub node: String,
}

impl BackupTarget {
    pub(crate) fn describe(&self) -> String {
        let target = self.key.describe_target();
        if self.key.local_path().is_some() { format!("{target} on {}", self.node) } else { target }
    }
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BackupSchedule {
    pub time: Time,
    pub time_zone: String,
    pub retention: BackupRetention,
    /// `None` in the settings of an earlier version, whose target may have no room for images.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub images: Option<bool>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct BackupSettings {
    pub target: BackupTarget,
    pub schedule: BackupSchedule,
    /// The Secret that the object names, unless that is the published Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// False in stored settings that can be the only copy of the key.
    #[serde(default)]
    pub is_output: bool,
}

impl BackupSettings {
    pub(crate) fn has_key_of_command(&self) -> bool {
        SECRETS.select(self.source.as_deref()) == SECRETS.command
    }
}

/// `settings` is `None` while backups are off.
pub(crate) fn describe_as_spec(settings: Option<&BackupSettings>) -> SettingsSpec {
    let backups = settings.map(|BackupSettings { target, schedule, source, .. }| BackupsSpec {
        enabled: true,
        secret_name: Some(source.as_deref().unwrap_or(SECRETS.published).to_owned()),
        node: target.key.local_path().map(|_| target.node.clone()),
        time: Some(schedule.time.strftime("%H:%M").to_string()),
        time_zone: Some(schedule.time_zone.clone()),
        keep_daily: Some(schedule.retention.daily),
        keep_weekly: Some(schedule.retention.weekly),
        keep_monthly: Some(schedule.retention.monthly),
        images: schedule.images,
    });
    SettingsSpec { backups: Some(backups.unwrap_or_default()), ..SettingsSpec::default() }
}

impl BackupSchedule {
    /// `present` is `None` for backups that are newly turned on.
    pub(crate) fn from_spec(spec: &SettingsSpec, present: Option<&Self>) -> Result<Self> {
        let BackupsSpec { time, time_zone, keep_daily, keep_weekly, keep_monthly, images, .. } =
            spec.backups.clone().unwrap_or_default();
        let time_zone = time_zone.unwrap_or_else(|| spec.default_time_zone().to_owned());
        let images = images.or(present.map_or(Some(true), |present| present.images));
        Self::change(
            None,
            &AutoBackupChanges { key: None, time, time_zone, keep_daily, keep_weekly, keep_monthly, images },
        )
    }

    pub(crate) fn change(present: Option<&Self>, changes: &AutoBackupChanges) -> Result<Self> {
        let invalid = |value: &str, expected| AutoBackupError::InvalidValue(value.to_owned(), expected);
        let (time, time_zone) = match (&changes.time, present) {
            (Some(text), _) => (
                Time::strptime("%H:%M", text).map_err(|_| invalid(text, "a time of day such as 02:30"))?,
                &changes.time_zone,
            ),
            (None, Some(present)) => (present.time, &present.time_zone),
            (None, None) => (DEFAULT_TIME, &changes.time_zone),
        };
        find_time_zone(time_zone).ok_or_else(|| invalid(time_zone, "a time zone"))?;
        let retention = present.map_or(DEFAULT_RETENTION, |present| present.retention);
        let retention = BackupRetention {
            daily: changes.keep_daily.unwrap_or(retention.daily),
            weekly: changes.keep_weekly.unwrap_or(retention.weekly),
            monthly: changes.keep_monthly.unwrap_or(retention.monthly),
        };
        let images = changes.images.or(present.and_then(|present| present.images));
        Ok(Self { time, time_zone: time_zone.clone(), retention, images })
    }

    /// Returns the last time at which a backup was due. A time that daylight saving skips is an hour later.
    pub(crate) fn last_due_time(&self, now: Timestamp) -> Timestamp {
        let zone = find_time_zone(&self.time_zone).unwrap_or(TimeZone::UTC);
        let days = zone.to_datetime(now).date().series(-1.day());
        let mut times = days.filter_map(|day| zone.to_timestamp(day.to_datetime(self.time)).ok());
        times.find(|time| *time <= now).unwrap_or(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_day_has_one_due_time_also_when_the_clocks_change() {
        let changes = |time: &str| AutoBackupChanges {
            time: Some(time.into()),
            time_zone: "Europe/Berlin".into(),
            ..Default::default()
        };
        assert!(BackupSchedule::change(None, &changes("25:00")).is_err());
        let schedule = BackupSchedule::change(None, &changes("2:30")).unwrap();
        let on_other_node =
            AutoBackupChanges { time_zone: "UTC".into(), keep_daily: Some(1), ..Default::default() };
        let schedule = BackupSchedule::change(Some(&schedule), &on_other_node).unwrap();
        assert_eq!(schedule.retention, BackupRetention { daily: 1, ..DEFAULT_RETENTION });
        for (now, due) in [
            ("2026-03-29T01:29:00Z", "2026-03-28T01:30:00Z"),
            ("2026-03-29T01:30:00Z", "2026-03-29T01:30:00Z"),
            ("2026-10-25T00:30:00Z", "2026-10-25T00:30:00Z"),
            ("2026-10-25T01:45:00Z", "2026-10-25T00:30:00Z"),
        ] {
            assert_eq!(schedule.last_due_time(now.parse().unwrap()).to_string(), due);
        }
    }
}
