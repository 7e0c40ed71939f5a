//! CronJob: defaults, validation and table columns.

use jiff::{Timestamp, tz::TimeZone};
use serde_json::Value;

use super::BASE_KIND;
use super::cron::{CronSchedule, SCHEDULE_START_ANNOTATION};
use super::pod_spec::PodSpecOwner;
use super::table_columns::{
    AGE_COLUMN, NAME_COLUMN, SELECTOR_COLUMN, boolean_column, container_fields_cell, integer_column,
    string_column, text_or_none, wide_column,
};
use super::workload::validate_pod_template;
use super::{cron, job};
use crate::describe::field_rule::FieldRule;
use crate::encoding::json::{array_at, bool_at, ensure_object, ensure_spec, set_default, str_at};
use crate::validation::status_causes::{StatusCauses, invalid_value};
use crate::values::time;
use crate::{BuiltinKind, CellContext, Subresource};

const POD_TEMPLATE: &str = "/spec/jobTemplate/spec/template";

pub const CRON_JOB: BuiltinKind = BuiltinKind {
    group: "batch",
    kind: "CronJob",
    plural: "cronjobs",
    singular: "cronjob",
    short_names: &["cj"],
    categories: &["all"],
    subresources: &[Subresource::Status],
    columns: &[
        NAME_COLUMN,
        string_column("Schedule", |object, _| str_at(object, "/spec/schedule").into()),
        string_column("Timezone", |object, _| text_or_none(str_at(object, "/spec/timeZone"))),
        boolean_column("Suspend", |object, _| bool_at(object, "/spec/suspend").into()),
        integer_column("Active", |object, _| array_at(object, "/status/active").len().into()),
        string_column("Last Schedule", last_schedule_cell),
        AGE_COLUMN,
        wide_column("Containers", |object, _| container_fields_cell(object, POD_TEMPLATE, "/name")),
        wide_column("Images", |object, _| container_fields_cell(object, POD_TEMPLATE, "/image")),
        SELECTOR_COLUMN,
    ],
    defaults: set_cron_job_defaults,
    prepare_for_update: |new, old| update_schedule_start(new, old, Timestamp::now()),
    rules: &[
        FieldRule::METADATA,
        // The name of a Job has at most 63 characters: the CronJob's name, and up to 11 that the controller
        // adds.
        FieldRule::max_length("metadata.name", 52, "must be no more than 52 characters").on_create(),
        FieldRule::required_text("spec.schedule", validate_schedule),
        FieldRule::not_negative("spec.startingDeadlineSeconds"),
        FieldRule::object(validate_time_zone),
        FieldRule::one_of("spec.concurrencyPolicy", &["Allow", "Forbid", "Replace"]),
        FieldRule::value("spec.jobTemplate.spec", job::validate_job_spec),
        FieldRule::value("spec.jobTemplate.spec.selector", |selector, field, causes| {
            causes.push(invalid_value(field, selector.clone(), "`selector` will be auto-generated"));
        })
        .if_present(),
        FieldRule::value("spec.jobTemplate.spec.manualSelector", |is_manual, field, causes| {
            if is_manual == true {
                causes.push(invalid_value(field, true, "`selector` will be auto-generated"));
            }
        }),
        FieldRule::object(|new, _, causes| {
            validate_pod_template(new, "spec.jobTemplate.spec.template", PodSpecOwner::Job, None, causes);
        }),
        FieldRule::not_negative("spec.successfulJobsHistoryLimit"),
        FieldRule::not_negative("spec.failedJobsHistoryLimit"),
    ],
    generation_field: "spec",
    ..BASE_KIND
};

fn last_schedule_cell(object: &Value, context: &CellContext) -> Value {
    match str_at(object, "/status/lastScheduleTime") {
        "" => text_or_none(""),
        schedule_time => time::format_age(schedule_time, context.now).into(),
    }
}

fn set_cron_job_defaults(object: &mut Value) {
    if let Some(spec) = ensure_spec(object) {
        set_default(spec, "concurrencyPolicy", "Allow");
        set_default(spec, "suspend", false);
        set_default(spec, "successfulJobsHistoryLimit", 3);
        set_default(spec, "failedJobsHistoryLimit", 1);
        if let Some(template) = ensure_object(spec, "jobTemplate") {
            ensure_object(template, "metadata");
            if let Some(spec) = ensure_object(template, "spec") {
                job::set_job_template_defaults(spec);
            }
        }
    }
    if let Some(object) = object.as_object_mut() {
        ensure_object(object, "status");
    }
}

/// Keeps an edit of the schedule from starting a run. As upstream, the next other change of the CronJob makes up that run.
/// The time is stored together with the edit, so that every later leader knows it.
fn update_schedule_start(new: &mut Value, old: &Value, now: Timestamp) {
    let old_start =
        old["metadata"]["annotations"][SCHEDULE_START_ANNOTATION].as_str().and_then(time::parse_rfc3339);
    // A manifest that is replaced without a change lacks the annotation and the defaults.
    set_schedule_start(new, old_start);
    set_cron_job_defaults(new);
    let has_changed =
        |pointers: &[&str]| pointers.iter().any(|field| new.pointer(field) != old.pointer(field));
    let start = if has_changed(&["/spec/schedule", "/spec/timeZone"]) {
        latest_missed_time(new, now).map(|_| now.as_second())
    } else if has_changed(&["/spec", "/metadata/labels", "/metadata/annotations"]) {
        old_start.and_then(|start| Some(start.min(latest_missed_time(new, now)?.as_second() - 1)))
    } else {
        None
    };
    set_schedule_start(new, start);
}

/// Changes nothing if `seconds` is `None`.
fn set_schedule_start(object: &mut Value, seconds: Option<i64>) {
    if let Some(seconds) = seconds
        && let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut)
        && let Some(annotations) = ensure_object(metadata, "annotations")
    {
        annotations.insert(SCHEDULE_START_ANNOTATION.to_owned(), time::format_rfc3339(seconds).into());
    }
}

/// Returns the latest time of the schedule that has passed since the last run.
fn latest_missed_time(object: &Value, now: Timestamp) -> Option<Timestamp> {
    let time_at = |pointer: &str| str_at(object, pointer).parse::<Timestamp>().ok();
    let last_run = time_at("/status/lastScheduleTime").or_else(|| time_at("/metadata/creationTimestamp"))?;
    let zone = object["spec"]["timeZone"].as_str().map_or(Some(TimeZone::UTC), cron::find_time_zone)?;
    CronSchedule::parse(str_at(object, "/spec/schedule")).ok()?.last(last_run, now, &zone)
}

fn validate_schedule(schedule: &str) -> Vec<String> {
    if schedule.contains("TZ") {
        return vec!["cannot use TZ or CRON_TZ in schedule, use timeZone field instead".to_owned()];
    }
    cron::CronSchedule::parse(schedule).err().iter().map(ToString::to_string).collect()
}

fn validate_time_zone(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let time_zone =
        |object: &Value| object.pointer("/spec/timeZone").and_then(Value::as_str).map(str::to_owned);
    match time_zone(new).filter(|zone| old.and_then(time_zone).as_ref() != Some(zone)).as_deref() {
        Some("") => {
            causes.push(invalid_value("spec.timeZone", "", "timeZone must be nil or non-empty string"));
        }
        Some(zone) if zone.eq_ignore_ascii_case("local") => {
            let message =
                "timeZone must be an explicit time zone as defined in https://www.iana.org/time-zones";
            causes.push(invalid_value("spec.timeZone", zone, message));
        }
        // The search ignores case, which other implementations do not.
        Some(zone) if cron::find_time_zone(zone).is_none_or(|found| found.iana_name() != Some(zone)) => {
            causes.push(invalid_value("spec.timeZone", zone, &format!("unknown time zone {zone}")));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn edited_schedule_applies_to_the_past_only_after_another_change() {
        let manifest = |hour: u8, policy: &str| {
            json!({"metadata": {}, "spec": {"schedule": format!("0 {hour} * * *"), "concurrencyPolicy": policy},
                "status": {"lastScheduleTime": "2026-01-01T02:00:00Z"}})
        };
        let mut old = manifest(2, "Allow");
        for (hour, policy, expected_start) in [
            (13, "Allow", None),
            (3, "Allow", Some("2026-01-01T12:00:00Z")),
            (3, "Allow", Some("2026-01-01T12:00:00Z")),
            (3, "Forbid", Some("2026-01-01T02:59:59Z")),
        ] {
            let mut new = manifest(hour, policy);
            update_schedule_start(&mut new, &old, "2026-01-01T12:00:00Z".parse().unwrap());
            assert_eq!(new["metadata"]["annotations"][SCHEDULE_START_ANNOTATION].as_str(), expected_start);
            old = new;
        }
    }

    #[test]
    fn minimal_cron_job_is_valid_with_defaults() {
        let mut object = json!({"metadata": {"name": "hello"}, "spec": {"schedule": "*/5 * * * *",
            "jobTemplate": {"spec": {"template": {"spec": {"restartPolicy": "OnFailure",
                "containers": [{"name": "a", "image": "a"}]}}}}}});
        set_cron_job_defaults(&mut object);
        assert_eq!(CRON_JOB.validate(&object, None), []);
        assert_eq!(object["spec"]["successfulJobsHistoryLimit"], 3);
        assert_eq!(container_fields_cell(&object, POD_TEMPLATE, "/image"), "a");
        object["spec"]["schedule"] = "*/5 * *".into();
        object["spec"]["concurrencyPolicy"] = "Maybe".into();
        object["spec"]["jobTemplate"]["spec"]["selector"] = json!({});
        object["metadata"]["name"] = "a".repeat(53).into();
        let fields: Vec<String> = CRON_JOB.validate(&object, None).into_iter().map(|c| c.field).collect();
        assert_eq!(
            fields,
            ["metadata.name", "spec.schedule", "spec.concurrencyPolicy", "spec.jobTemplate.spec.selector"]
        );
    }
}
