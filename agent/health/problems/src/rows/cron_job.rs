//! The schedules of CronJobs, and the times of their last runs.

use jiff::tz::TimeZone;
use k8s_openapi::api::batch::v1::CronJob;
use resources::cron::{CronSchedule, find_time_zone, schedule_start};

use super::TableRow;
use crate::object_key::ObjectKey;
use crate::text::{ObjectTime, sanitize_name, sanitize_optional_name};

#[derive(Clone, Debug, PartialEq)]
pub struct CronJobRow {
    pub namespace: String,
    pub name: String,
    pub schedule: String,
    pub is_suspended: bool,
    pub last_schedule_time: ObjectTime,
    pub last_successful_time: ObjectTime,
    pub active_jobs: usize,
    pub(crate) creation_timestamp: ObjectTime,
    /// The first scheduled time for which no Job was created. It is empty if the schedule matches no date.
    pub(crate) next_run_time: ObjectTime,
    /// The second scheduled time after the last success. By then, one run has had a whole period to succeed.
    pub(crate) success_due_time: ObjectTime,
}

impl CronJobRow {
    pub(crate) fn key(&self) -> ObjectKey {
        ObjectKey::new("CronJob", &self.namespace, &self.name)
    }
}

impl TableRow for CronJobRow {
    type Object = CronJob;

    fn new(cron_job: &CronJob) -> Self {
        let (spec, status) = (&cron_job.spec, cron_job.status.clone().unwrap_or_default());
        let schedule = CronSchedule::parse(&spec.schedule).ok();
        let zone = spec.time_zone.as_deref().map_or(Some(TimeZone::UTC), find_time_zone);
        let next_after = |time: ObjectTime| {
            ObjectTime(time.0.and_then(|time| schedule.as_ref()?.next(time, zone.as_ref()?)))
        };
        let [creation_timestamp, last_schedule_time, last_successful_time] =
            [&cron_job.metadata.creation_timestamp, &status.last_schedule_time, &status.last_successful_time]
                .map(|time| ObjectTime::from(time.as_ref()));
        let start = creation_timestamp.max(ObjectTime(schedule_start(cron_job)));
        Self {
            namespace: sanitize_optional_name(cron_job.metadata.namespace.as_deref()),
            name: sanitize_optional_name(cron_job.metadata.name.as_deref()),
            schedule: sanitize_name(&spec.schedule),
            is_suspended: spec.suspend == Some(true),
            last_schedule_time,
            last_successful_time,
            active_jobs: status.active.map_or(0, |jobs| jobs.len()),
            creation_timestamp,
            next_run_time: next_after(last_schedule_time.max(start)),
            success_due_time: next_after(next_after(last_successful_time.max(start))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn edited_schedule_is_not_due_before_the_edit() {
        let cron_job = json!({
            "metadata": {"annotations": {"bramble.io/schedule-start": "2026-01-01T12:30:00Z"}},
            "spec": {"schedule": "@hourly", "jobTemplate": {}},
            "status": {"lastScheduleTime": "2026-01-01T02:00:00Z", "lastSuccessfulTime": "2026-01-01T02:01:00Z"},
        });
        let row = CronJobRow::new(&serde_json::from_value(cron_job).unwrap());
        let times = [row.next_run_time, row.success_due_time].map(|time| time.0.unwrap().to_string());
        assert_eq!(times, ["2026-01-01T13:00:00Z", "2026-01-01T14:00:00Z"]);
    }
}
