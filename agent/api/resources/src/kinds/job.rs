//! Job: defaults, validation and table columns.

mod policies;

use serde_json::{Value, json};

use super::BASE_KIND;
use super::pod_spec::PodSpecOwner;
use super::table_columns::{
    AGE_COLUMN, CONTAINERS_COLUMN, IMAGES_COLUMN, NAME_COLUMN, SELECTOR_COLUMN, string_column,
};
use super::workload::{STATUS_COUNTERS_RULE, set_template_defaults, validate_selector_and_template};
use crate::describe::field_rule::{FieldRule, validate_fields};
use crate::encoding::json::{
    JsonObject, array_at, array_objects_mut, bool_at, copy_field, ensure_object, ensure_spec, int_at,
    object_mut, set_default, set_default_if_absent, str_at,
};
use crate::selectors::label_selector::Selector;
use crate::validation::normalization::restore_quantity_spellings;
use crate::validation::status_causes::{
    StatusCauses, invalid_value, required_value, validate_enum, validate_text, value_too_long,
};
use crate::validation::{metadata, names};
use crate::values::time;
use crate::{BuiltinKind, CellContext, Subresource};

const MAX_INDEXED_PARALLELISM: i64 = 100_000;
/// The status lists the failed indexes, so a Job with more completions must limit their number.
const MANY_COMPLETIONS: i64 = 100_000;
const MAX_FAILED_INDEXES_WITH_MANY_COMPLETIONS: i64 = 10_000;
const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";

pub const JOB: BuiltinKind = BuiltinKind {
    group: "batch",
    kind: "Job",
    plural: "jobs",
    singular: "job",
    categories: &["all"],
    subresources: &[Subresource::Status],
    columns: &[
        NAME_COLUMN,
        string_column("Status", |job, _| job_status(job).into()),
        string_column("Completions", |job, _| job_completions(job).into()),
        string_column("Duration", |job, context| job_duration(job, context).into()),
        AGE_COLUMN,
        CONTAINERS_COLUMN,
        IMAGES_COLUMN,
        SELECTOR_COLUMN,
    ],
    selectable_fields: &[("status.successful", "/status/succeeded")],
    defaults: set_job_defaults,
    prepare_for_update: |new, old| restore_quantity_spellings(old, new, &["spec", "template"]),
    rules: &[
        FieldRule::METADATA,
        FieldRule::value("spec", validate_job_spec),
        FieldRule::object(|new, _, causes| {
            validate_selector_and_template(new, "job", PodSpecOwner::Job, causes);
        }),
        FieldRule::object(validate_indexed_hostnames),
        FieldRule::object(validate_generated_selector),
        FieldRule::object(validate_completions_update),
        FieldRule::immutable("spec.selector"),
        FieldRule::object(validate_template_update),
        FieldRule::immutable("spec.completionMode"),
        FieldRule::immutable("spec.podFailurePolicy"),
        FieldRule::immutable("spec.backoffLimitPerIndex"),
        FieldRule::immutable("spec.managedBy"),
        FieldRule::immutable("spec.successPolicy"),
        STATUS_COUNTERS_RULE,
    ],
    strict_rules: &[FieldRule::object(validate_generated_labels)],
    generation_field: "spec",
    ..BASE_KIND
};

fn has_true_condition(job: &Value, name: &str) -> bool {
    array_at(job, "/status/conditions").iter().any(|c| c["type"] == name && c["status"] == "True")
}

fn job_status(job: &Value) -> &'static str {
    let has_condition = |name: &str| has_true_condition(job, name);
    if has_condition("Complete") {
        "Complete"
    } else if has_condition("Failed") {
        "Failed"
    } else if !str_at(job, "/metadata/deletionTimestamp").is_empty() {
        "Terminating"
    } else if has_condition("Suspended") {
        "Suspended"
    } else if has_condition("FailureTarget") {
        "FailureTarget"
    } else if has_condition("SuccessCriteriaMet") {
        "SuccessCriteriaMet"
    } else {
        "Running"
    }
}

/// Succeeded and required completions, for example `1/3`. If `spec.completions` is not set, one success is
/// enough, and the number of parallel pods follows: `0/1 of 3`.
fn job_completions(job: &Value) -> String {
    let succeeded = int_at(job, "/status/succeeded").unwrap_or(0);
    match (int_at(job, "/spec/completions"), int_at(job, "/spec/parallelism").unwrap_or(0)) {
        (Some(completions), _) => format!("{succeeded}/{completions}"),
        (None, parallelism) if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        (None, _) => format!("{succeeded}/1"),
    }
}

fn job_duration(job: &Value, context: &CellContext) -> String {
    let time_at = |pointer| time::parse_rfc3339(str_at(job, pointer));
    match (time_at("/status/startTime"), time_at("/status/completionTime")) {
        (None, _) => String::new(),
        (Some(start), end) => time::format_human_duration(end.unwrap_or(context.now).saturating_sub(start)),
    }
}

fn set_job_defaults(object: &mut Value) {
    let uid = str_at(object, "/metadata/uid").to_owned();
    let name = str_at(object, "/metadata/name").to_owned();
    let Some(spec) = ensure_spec(object) else { return };
    if !spec.contains_key("completions") && !spec.contains_key("parallelism") {
        set_default(spec, "completions", 1);
    }
    set_default(spec, "parallelism", 1);
    let has_limit_per_index = spec.contains_key("backoffLimitPerIndex");
    set_default(spec, "backoffLimit", if has_limit_per_index { i32::MAX } else { 6 });
    set_default_if_absent(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);
    set_default(spec, "manualSelector", false);
    let has_failure_policy = spec.contains_key("podFailurePolicy");
    set_default_if_absent(
        spec,
        "podReplacementPolicy",
        if has_failure_policy { "Failed" } else { "TerminatingOrFailed" },
    );
    set_job_template_defaults(spec);
    if !uid.is_empty() && spec.get("manualSelector") != Some(&Value::Bool(true)) {
        generate_job_selector(spec, &uid, &name);
    }
    let labels = spec.get("template").and_then(|t| t.pointer("/metadata/labels")).cloned();
    let meta = object.as_object_mut().and_then(|o| ensure_object(o, "metadata"));
    if let (Some(Value::Object(labels)), Some(meta)) = (labels, meta)
        && let Some(job_labels) = ensure_object(meta, "labels")
        && job_labels.is_empty()
    {
        *job_labels = labels;
    }
    if let Some(job) = object.as_object_mut() {
        ensure_object(job, "status");
    }
}

/// Sets the defaults of a job spec that Jobs and CronJobs share.
pub fn set_job_template_defaults(spec: &mut JsonObject) {
    set_template_defaults(spec);
    if let Some(policy) = object_mut(spec, "podFailurePolicy") {
        let patterns =
            array_objects_mut(policy, "rules").flat_map(|rule| array_objects_mut(rule, "onPodConditions"));
        patterns.for_each(|pattern| set_default(pattern, "status", "True"));
    }
}

/// The labels of the pods of a Job whose selector is generated.
fn generated_labels<'a>(uid: &'a str, name: &'a str) -> [(&'static str, &'a str); 4] {
    [("controller-uid", uid), ("job-name", name), (UID_LABEL, uid), ("batch.kubernetes.io/job-name", name)]
}

/// Labels the pods with the UID of the job, and selects them by that label.
fn generate_job_selector(spec: &mut JsonObject, uid: &str, name: &str) {
    let template = spec.get_mut("template").and_then(Value::as_object_mut);
    let meta = template.and_then(|t| ensure_object(t, "metadata"));
    let Some(labels) = meta.and_then(|m| ensure_object(m, "labels")) else { return };
    for (key, value) in generated_labels(uid, name) {
        set_default(labels, key, value);
    }
    if let Some(labels) =
        ensure_object(spec, "selector").and_then(|selector| ensure_object(selector, "matchLabels"))
    {
        set_default(labels, UID_LABEL, uid);
    }
}

/// Returns the generated labels of a Job, or `None` if the user manages its selector.
fn expected_labels(job: &Value) -> Option<[(&'static str, &str); 4]> {
    let uid = str_at(job, "/metadata/uid");
    (!uid.is_empty() && !bool_at(job, "/spec/manualSelector"))
        .then(|| generated_labels(uid, str_at(job, "/metadata/name")))
}

fn validate_generated_selector(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let Some(labels) = expected_labels(new) else { return };
    let selector = &new["spec"]["selector"];
    if Selector::from_label_selector(selector)
        .is_ok_and(|selector| !selector.matches(Some(&Value::from_iter(labels))))
    {
        causes.push(invalid_value("spec.selector", selector.clone(), "`selector` not auto-generated"));
    }
}

fn validate_generated_labels(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    for (key, value) in expected_labels(new).into_iter().flatten() {
        let label = &new["spec"]["template"]["metadata"]["labels"][key];
        if label != value {
            let field = format!("spec.template.metadata.labels[{key}]");
            causes.push(invalid_value(field, label.clone(), &format!("must be '{value}'")));
        }
    }
}

/// The pods of an indexed Job have the hostname `NAME-INDEX`.
fn validate_indexed_hostnames(new: &Value, _: Option<&Value>, causes: &mut StatusCauses) {
    let (name, completions) = (str_at(new, "/metadata/name"), int_at(new, "/spec/completions").unwrap_or(0));
    if new["spec"]["completionMode"] == "Indexed" && completions > 0 {
        let hostname = format!("{name}-{}", completions - 1);
        if !names::validate_dns_label(&hostname).is_empty() {
            let message = format!("the hostname {hostname} of the last pod must be a DNS label");
            causes.push(invalid_value("metadata.name", name, &message));
        }
    }
}

/// Validates the sizes of the policies, and the limits of a Job with many indexes.
fn validate_job_limits(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const LIMIT_RULES: &[FieldRule] = &[
        FieldRule::required("completionMode").if_present(),
        FieldRule::required("podReplacementPolicy").if_present(),
        FieldRule::max_items("successPolicy.rules", 20),
        FieldRule::items("successPolicy.rules", &[FieldRule::not_negative("succeededCount")]),
        FieldRule::max_items("podFailurePolicy.rules", 20),
        FieldRule::items(
            "podFailurePolicy.rules",
            &[
                FieldRule::max_items("onPodConditions", 20),
                FieldRule::items(
                    "onPodConditions",
                    &[
                        FieldRule::text("type", names::validate_qualified_name),
                        FieldRule::one_of("status", &["False", "True", "Unknown"]),
                    ],
                ),
            ],
        ),
    ];
    const MANY_COMPLETIONS_RULES: &[FieldRule] = &[
        FieldRule::present("maxFailedIndexes", "must be specified when completions is above 100000"),
        FieldRule::at_most(
            "maxFailedIndexes",
            MAX_FAILED_INDEXES_WITH_MANY_COMPLETIONS,
            MANY_COMPLETIONS_ERROR,
        ),
        FieldRule::at_most("parallelism", MAX_FAILED_INDEXES_WITH_MANY_COMPLETIONS, MANY_COMPLETIONS_ERROR),
    ];
    const MANY_COMPLETIONS_ERROR: &str = "must be at most 10000 when completions is above 100000";
    validate_fields(LIMIT_RULES, spec, field, causes);
    if !spec["backoffLimitPerIndex"].is_null() && int_at(spec, "/completions") > Some(MANY_COMPLETIONS) {
        validate_fields(MANY_COMPLETIONS_RULES, spec, field, causes);
    }
}

/// Validates the fields of a job spec that Jobs and CronJobs share. `field` is the path of the spec.
pub fn validate_job_spec(spec: &Value, field: &str, causes: &mut StatusCauses) {
    const NUMBER_RULES: &[FieldRule] = &[
        FieldRule::not_negative("parallelism"),
        FieldRule::not_negative("completions"),
        FieldRule::not_negative("activeDeadlineSeconds"),
        FieldRule::not_negative("backoffLimit"),
        FieldRule::not_negative("ttlSecondsAfterFinished"),
        FieldRule::not_negative("backoffLimitPerIndex"),
        FieldRule::not_negative("maxFailedIndexes"),
    ];
    validate_fields(NUMBER_RULES, spec, field, causes);
    validate_job_limits(spec, field, causes);
    let path_of = |name: &str| format!("{field}.{name}");
    let number = |name: &str| spec.get(name).and_then(Value::as_i64);
    if number("maxFailedIndexes").is_some() && number("backoffLimitPerIndex").is_none() {
        causes.push(required_value(path_of("backoffLimitPerIndex"), "when maxFailedIndexes is specified"));
    }
    let mode = str_at(spec, "/completionMode");
    if mode == "Indexed" {
        if number("completions").is_none() {
            causes.push(required_value(path_of("completions"), "when completion mode is Indexed"));
        }
        if let Some(max_failed) =
            number("maxFailedIndexes").filter(|n| number("completions").is_some_and(|c| *n > c))
        {
            let message = "must be less than or equal to completions";
            causes.push(invalid_value(path_of("maxFailedIndexes"), max_failed, message));
        }
        if let Some(parallelism) = number("parallelism").filter(|n| *n > MAX_INDEXED_PARALLELISM) {
            let message = format!(
                "must be less than or equal to {MAX_INDEXED_PARALLELISM} when completion mode is Indexed"
            );
            causes.push(invalid_value(path_of("parallelism"), parallelism, &message));
        }
    } else {
        if !mode.is_empty() {
            validate_enum(mode, path_of("completionMode"), &["NonIndexed", "Indexed"], causes);
        }
        for name in ["backoffLimitPerIndex", "maxFailedIndexes"] {
            if let Some(value) = number(name) {
                causes.push(invalid_value(path_of(name), value, "requires indexed completion mode"));
            }
        }
    }
    let has_failure_policy = spec["podFailurePolicy"].is_object();
    if has_failure_policy {
        policies::validate_pod_failure_policy(spec, &path_of("podFailurePolicy"), causes);
    }
    if spec["successPolicy"].is_object() {
        if mode == "Indexed" {
            policies::validate_success_policy(spec, &path_of("successPolicy.rules"), causes);
        } else {
            let message = "requires indexed completion mode";
            causes.push(invalid_value(path_of("successPolicy"), spec["successPolicy"].clone(), message));
        }
    }
    if let Some(manager) = spec["managedBy"].as_str() {
        validate_managed_by(manager, &path_of("managedBy"), causes);
    }
    let replacement_policy = str_at(spec, "/podReplacementPolicy");
    if !replacement_policy.is_empty() {
        let allowed_policies =
            if has_failure_policy { &["Failed"][..] } else { &["Failed", "TerminatingOrFailed"] };
        validate_enum(replacement_policy, path_of("podReplacementPolicy"), allowed_policies, causes);
    }
    let restart_policy = str_at(spec, "/template/spec/restartPolicy");
    if has_failure_policy && restart_policy == "OnFailure" {
        let message = "only \"Never\" is supported when podFailurePolicy is specified";
        causes.push(invalid_value(path_of("template.spec.restartPolicy"), restart_policy, message));
    }
}

/// Validates `managedBy`, which names a controller that replaces the built-in Job controller.
fn validate_managed_by(name: &str, field: &str, causes: &mut StatusCauses) {
    match name.split_once('/') {
        _ if name.is_empty() => causes.push(required_value(field, "")),
        Some((domain, path)) if !domain.is_empty() && !path.is_empty() => {
            validate_text(domain, field, names::validate_dns_subdomain, causes);
        }
        _ => {
            let message = "must be a domain-prefixed path (such as \"acme.io/foo\")";
            causes.push(invalid_value(field, name, message));
        }
    }
    if name.len() > 63 {
        causes.push(value_too_long(field, 63));
    }
}

fn validate_completions_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let completions = int_at(new, "/spec/completions");
    if str_at(new, "/spec/completionMode") != "Indexed" {
        metadata::validate_immutable_field(new, old, "/spec/completions", "spec.completions", causes);
    } else if old.is_some_and(|old| completions != int_at(old, "/spec/completions"))
        && completions != int_at(new, "/spec/parallelism")
    {
        let message = "can only be modified in tandem with spec.parallelism";
        causes.push(invalid_value("spec.completions", new["spec"]["completions"].clone(), message));
    }
}

/// The labels, annotations, scheduling fields and container resources of the pod template can change while the
/// job is suspended and has no active pods.
fn validate_template_update(new: &Value, old: Option<&Value>, causes: &mut StatusCauses) {
    let Some(old) = old else { return };
    let is_stopped = str_at(old, "/status/startTime").is_empty() || has_true_condition(old, "Suspended");
    if bool_at(old, "/spec/suspend") && is_stopped && int_at(old, "/status/active").unwrap_or(0) == 0 {
        let old_job = with_mutable_template_fields(old, new);
        let (pointer, field) = ("/spec/template/spec", "spec.template.spec");
        metadata::validate_immutable_field(new, Some(&old_job), pointer, field, causes);
    } else {
        metadata::validate_immutable_field(new, Some(old), "/spec/template", "spec.template", causes);
    }
}

/// Returns the old job with those fields of the new one's pod spec that can change while it is suspended.
fn with_mutable_template_fields(old: &Value, new: &Value) -> Value {
    let mut old = old.clone();
    let Some(spec) = old.pointer_mut("/spec/template/spec") else { return old };
    let new_spec = &new["spec"]["template"]["spec"];
    for name in ["nodeSelector", "tolerations", "schedulingGates"] {
        copy_field(spec, new_spec, name);
    }
    let affinity = merge_node_affinity(spec.get("affinity"), new_spec.get("affinity").cloned());
    copy_field(spec, &affinity.map_or(Value::Null, |affinity| json!({"affinity": affinity})), "affinity");
    for list in ["containers", "initContainers"] {
        let containers = spec.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
        for (container, new_container) in containers.zip(array_at(&new_spec[list], "")) {
            copy_field(container, new_container, "resources");
        }
    }
    old
}

/// Combines the new node affinity with the old pod affinity, because only the node affinity can change.
fn merge_node_affinity(old: Option<&Value>, new: Option<Value>) -> Option<Value> {
    let mut affinity = old.and_then(Value::as_object).cloned().unwrap_or_default();
    affinity.remove("nodeAffinity");
    let node_affinity = new.as_ref().and_then(|new| new.get("nodeAffinity")).cloned();
    affinity.extend(node_affinity.map(|nodes| ("nodeAffinity".to_owned(), nodes)));
    (new.is_some() || !affinity.is_empty()).then_some(Value::Object(affinity))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minimal_job() -> Value {
        let mut job = json!({"metadata": {"name": "pi", "uid": "u-1"}, "spec": {"template": {"spec": {
            "restartPolicy": "Never", "containers": [{"name": "a", "image": "a"}]}}}});
        set_job_defaults(&mut job);
        job
    }

    #[test]
    fn job_selector_is_generated_from_the_uid() {
        let job = minimal_job();
        assert_eq!(JOB.validate(&job, None), []);
        assert_eq!(
            job["spec"]["selector"],
            json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u-1"}})
        );
        assert_eq!(job["spec"]["template"]["metadata"]["labels"]["job-name"], "pi");
        assert_eq!(job["metadata"]["labels"], job["spec"]["template"]["metadata"]["labels"]);
        assert_eq!((&job["spec"]["backoffLimit"], &job["spec"]["completions"]), (&json!(6), &json!(1)));
        let mut manual = job.clone();
        manual["spec"]["selector"] = json!({"matchLabels": {"app": "pi"}});
        manual["spec"]["template"]["metadata"]["labels"]["app"] = "pi".into();
        assert_eq!(
            JOB.validate(&manual, None)[0].message.split(": ").last(),
            Some("`selector` not auto-generated")
        );
        manual["spec"]["manualSelector"] = true.into();
        assert_eq!(JOB.validate(&manual, None), []);
    }

    #[test]
    fn job_rejects_restart_policy_always() {
        let mut job = minimal_job();
        job["spec"]["template"]["spec"]["restartPolicy"] = "Always".into();
        let causes = JOB.validate(&job, None);
        assert_eq!(causes[0].field, "spec.template.spec.restartPolicy");
        assert_eq!(causes[0].message, r#"Required value: valid values: "OnFailure", "Never""#);
    }

    #[test]
    fn job_template_is_immutable_once_started() {
        let old = minimal_job();
        let mut new = old.clone();
        new["spec"]["parallelism"] = 5.into();
        assert_eq!(JOB.validate(&new, Some(&old)), []);
        new["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "fast"});
        assert_eq!(JOB.validate(&new, Some(&old))[0].field, "spec.template");
        let mut suspended_job = old.clone();
        suspended_job["spec"]["suspend"] = true.into();
        assert_eq!(JOB.validate(&new, Some(&suspended_job)), []);
        new["spec"]["template"]["spec"]["containers"][0]["image"] = "b".into();
        assert_eq!(JOB.validate(&new, Some(&suspended_job))[0].field, "spec.template.spec");
    }

    #[test]
    fn resources_and_placement_can_change_once_a_suspended_job_has_stopped() {
        let (start, suspended) = ("2026-01-01T00:00:00Z", json!([{"type": "Suspended", "status": "True"}]));
        for (is_suspended, status, is_allowed) in [
            (true, json!({}), true),
            (true, json!({"startTime": start, "conditions": suspended}), true),
            (true, json!({"startTime": start}), false),
            (true, json!({"conditions": suspended, "active": 1}), false),
            (false, json!({"conditions": suspended}), false),
        ] {
            let mut old = minimal_job();
            old["spec"]["suspend"] = is_suspended.into();
            old["status"] = status;
            let mut new = old.clone();
            let template = &mut new["spec"]["template"];
            template["metadata"]["labels"]["queue"] = "a".into();
            template["spec"]["affinity"] = json!({"nodeAffinity": {}});
            template["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "200m"}});
            assert_eq!(JOB.validate(&new, Some(&old)).is_empty(), is_allowed, "{}", old["status"]);
        }
    }

    #[test]
    fn pod_failure_policy_is_validated() {
        let mut job = minimal_job();
        job["spec"]["maxFailedIndexes"] = 1.into();
        job["spec"]["podFailurePolicy"] = json!({"rules": [{"action": "Stop", "onExitCodes": {"operator": "In", "values": [1]}}, {"action": "Count"}]});
        job["spec"]["podReplacementPolicy"] = "Failed".into();
        let error_fields: Vec<String> = JOB.validate(&job, None).into_iter().map(|c| c.field).collect();
        assert_eq!(
            error_fields,
            [
                "spec.backoffLimitPerIndex",
                "spec.maxFailedIndexes",
                "spec.podFailurePolicy.rules[0].action",
                "spec.podFailurePolicy.rules[1]",
            ]
        );
    }

    #[test]
    fn exit_codes_and_success_policy_are_validated() {
        let mut job = minimal_job();
        job["spec"]["completionMode"] = "Indexed".into();
        job["spec"]["completions"] = 5.into();
        job["spec"]["managedBy"] = "x".into();
        job["spec"]["podFailurePolicy"] = json!({"rules": [
            {"action": "Count", "onExitCodes": {"operator": "In", "values": [2, 0], "containerName": "b"}}]});
        job["spec"]["successPolicy"] = json!({"rules": [
            {}, {"succeededIndexes": "0,2-4", "succeededCount": 4}, {"succeededIndexes": "3-1"},
            {"succeededIndexes": "0-2", "succeededCount": 4}]});
        job["spec"]["podReplacementPolicy"] = "Failed".into();
        set_job_defaults(&mut job);
        let errors: Vec<String> =
            JOB.validate(&job, None).iter().map(|c| format!("{} {}", c.field, c.message)).collect();
        let codes = "spec.podFailurePolicy.rules[0].onExitCodes";
        let rules = "spec.successPolicy.rules";
        assert_eq!(
            errors,
            [
                format!("{codes}.containerName Invalid value: \"b\": must be one of the container or initContainer names in the pod template"),
                format!("{codes}.values[1] Invalid value: 0: must not be 0 for the In operator"),
                format!("{codes}.values Invalid value: [2,0]: must be ordered"),
                format!("{rules}[0] Required value: at least one of succeededCount or succeededIndexes must be specified"),
                format!("{rules}[2].succeededIndexes Invalid value: \"3-1\": error parsing succeededIndexes: non-increasing order, previous: 3, current: 1"),
                format!("{rules}[3].succeededCount Invalid value: 4: must be less than or equal to 3 (the number of indexes in the specified succeededIndexes field)"),
                "spec.managedBy Invalid value: \"x\": must be a domain-prefixed path (such as \"acme.io/foo\")".to_owned(),
            ]
        );
    }

    #[test]
    fn job_columns_match_kubectl() {
        let mut job = minimal_job();
        let context = CellContext { now: 100 };
        assert_eq!(
            (job_status(&job), job_completions(&job), job_duration(&job, &context)),
            ("Running", "0/1".into(), String::new())
        );
        job["status"] = json!({"succeeded": 1, "startTime": "1970-01-01T00:00:10Z",
            "conditions": [{"type": "Complete", "status": "True"}], "completionTime": "1970-01-01T00:00:40Z"});
        assert_eq!(
            (job_status(&job), job_completions(&job), job_duration(&job, &context)),
            ("Complete", "1/1".into(), "30s".into())
        );
    }
}
