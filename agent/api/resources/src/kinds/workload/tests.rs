//! Tests of the defaults and rules of workloads. Each case has a kind, and fields for a valid object's `spec`.

use serde_json::{Value, json};

use crate::{KindDescriptor, find_builtin_by_kind};

fn workload_with(kind: &str, fields: &Value) -> (&'static KindDescriptor, Value) {
    let template = |policy: &str| {
        json!({"metadata": {"labels": {"app": "a"}},
            "spec": {"restartPolicy": policy, "containers": [{"name": "a", "image": "a"}]}})
    };
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"});
    let (version, mut spec) = match kind {
        "Job" => ("batch/v1", json!({"template": template("Never")})),
        "CronJob" => (
            "batch/v1",
            json!({"schedule": "@daily", "jobTemplate": {"spec": {"template": template("Never")}}}),
        ),
        "PodDisruptionBudget" => ("policy/v1", json!({})),
        "HorizontalPodAutoscaler" => ("autoscaling/v2", json!({"maxReplicas": 2, "scaleTargetRef": target})),
        _ => ("apps/v1", json!({"selector": {"matchLabels": {"app": "a"}}, "template": template("Always")})),
    };
    merge(&mut spec, fields);
    let mut object = json!({"metadata": {"name": "a".repeat(52), "uid": "u"}, "spec": spec});
    let kind = find_builtin_by_kind(version, kind).expect("kind");
    kind.set_defaults(&mut object);
    (kind, object)
}

fn merge(target: &mut Value, fields: &Value) {
    match fields {
        Value::Object(fields) => fields.iter().for_each(|(name, value)| merge(&mut target[name], value)),
        value => *target = value.clone(),
    }
}

fn claim_template(metadata: &Value) -> Value {
    json!({"apiVersion": "v2", "metadata": metadata,
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

fn failure_policy(condition: &Value) -> Value {
    json!({"podFailurePolicy": {"rules": [{"action": "Ignore", "onPodConditions": [condition]}]}})
}

#[test]
fn workloads_get_upstreams_defaults() {
    let rolling_update = json!({"type": "RollingUpdate"});
    let claim = claim_template(&json!({"name": "a"}));
    for (kind, fields, pointer, expected) in [
        ("StatefulSet", json!({}), "/spec/serviceName", json!("")),
        ("StatefulSet", json!({}), "/spec/updateStrategy/rollingUpdate", json!({"partition": 0})),
        (
            "StatefulSet",
            json!({"updateStrategy": rolling_update}),
            "/spec/updateStrategy",
            rolling_update.clone(),
        ),
        (
            "StatefulSet",
            json!({"volumeClaimTemplates": [claim, claim]}),
            "/spec/volumeClaimTemplates/0/apiVersion",
            json!("v1"),
        ),
        ("Job", json!({}), "/spec/manualSelector", json!(false)),
        (
            "Job",
            json!({"selector": {"matchLabels": {"controller-uid": "u"}}}),
            "/spec/selector/matchLabels",
            json!({"controller-uid": "u", "batch.kubernetes.io/controller-uid": "u"}),
        ),
        (
            "CronJob",
            json!({"jobTemplate": {"spec": failure_policy(&json!({"type": "DisruptionTarget"}))}}),
            "/spec/jobTemplate/spec/podFailurePolicy/rules/0/onPodConditions/0/status",
            json!("True"),
        ),
        ("HorizontalPodAutoscaler", json!({}), "/status", json!({"desiredReplicas": 0})),
    ] {
        let (kind, object) = workload_with(kind, &fields);
        assert_eq!(object.pointer(pointer), Some(&expected), "{object}");
        assert_eq!(kind.validate(&object, None), []);
    }
}

#[test]
fn invalid_workloads_are_refused_unless_they_are_stored() {
    let rolling_update = |name: &str, value: &str| json!({"rollingUpdate": {name: value}});
    let many_indexes =
        json!({"completionMode": "Indexed", "completions": 200_000, "backoffLimitPerIndex": 1});
    for (kind, fields, field) in [
        ("Deployment", json!({"progressDeadlineSeconds": 0}), "progressDeadlineSeconds"),
        (
            "Deployment",
            json!({"strategy": rolling_update("maxSurge", "")}),
            "strategy.rollingUpdate.maxSurge",
        ),
        (
            "DaemonSet",
            json!({"updateStrategy": rolling_update("maxSurge", "")}),
            "updateStrategy.rollingUpdate.maxSurge",
        ),
        (
            "StatefulSet",
            json!({"updateStrategy": rolling_update("maxUnavailable", "1")}),
            "updateStrategy.rollingUpdate.maxUnavailable",
        ),
        (
            "StatefulSet",
            json!({"volumeClaimTemplates": [claim_template(&json!({}))]}),
            "volumeClaimTemplates[0].metadata.name",
        ),
        ("Job", json!({"completionMode": ""}), "completionMode"),
        ("Job", many_indexes, "maxFailedIndexes"),
        (
            "Job",
            failure_policy(&json!({"type": "A", "status": "true"})),
            "podFailurePolicy.rules[0].onPodConditions[0].status",
        ),
        (
            "Job",
            json!({"template": {"metadata": {"labels": {"job-name": "b"}}}}),
            "template.metadata.labels[job-name]",
        ),
        (
            "CronJob",
            json!({"jobTemplate": {"spec": {"manualSelector": true}}}),
            "jobTemplate.spec.manualSelector",
        ),
        ("CronJob", json!({"timeZone": "europe/berlin"}), "timeZone"),
        ("PodDisruptionBudget", json!({"unhealthyPodEvictionPolicy": ""}), "unhealthyPodEvictionPolicy"),
        (
            "HorizontalPodAutoscaler",
            json!({"behavior": {"scaleUp": {"selectPolicy": ""}}}),
            "behavior.scaleUp.selectPolicy",
        ),
    ] {
        let (kind, object) = workload_with(kind, &fields);
        let causes = kind.validate(&object, None).into_iter().chain(kind.validate_strictly(&object));
        let invalid_fields: Vec<String> = causes.map(|cause| cause.field).collect();
        assert_eq!(invalid_fields, [format!("spec.{field}")]);
        assert_eq!(kind.validate(&object, Some(&object)), []);
    }
}

#[test]
fn job_of_a_stored_cron_job_is_accepted() {
    let fields = json!({"template": {"metadata": {"labels": {"job-name": "b"}}}});
    let (kind, job) = workload_with("Job", &fields);
    assert_eq!(kind.validate_strictly(&job).len(), 1);
    assert_eq!(kind.validate(&job, None), []);
}

#[test]
fn name_of_an_indexed_job_is_part_of_hostnames() {
    let (kind, mut job) = workload_with(
        "Job",
        &json!({"completionMode": "Indexed", "manualSelector": true,
        "selector": {"matchLabels": {"app": "a"}}}),
    );
    for (name, error_count) in [("a".repeat(61), 0), ("a".repeat(62), 1), ("a.b".to_owned(), 1)] {
        job["metadata"]["name"] = name.into();
        assert_eq!(kind.validate(&job, None).len(), error_count);
    }
}

#[test]
fn statuses_of_workloads_are_validated() {
    for (kind, name, value, field) in [
        ("Deployment", "updatedReplicas", json!(1), ""),
        ("ReplicaSet", "readyReplicas", json!(1), ""),
        ("StatefulSet", "currentReplicas", json!(1), ""),
        ("DaemonSet", "numberReady", json!(-1), ""),
        ("Job", "active", json!(-1), ""),
        ("HorizontalPodAutoscaler", "desiredReplicas", json!(-1), ""),
        ("PodDisruptionBudget", "conditions", json!([{"type": "A", "status": "true"}]), "[0].status"),
    ] {
        let (kind, mut object) = workload_with(kind, &json!({}));
        object["status"][name] = value;
        assert_eq!(kind.validate(&object, None)[0].field, format!("status.{name}{field}"));
    }
}

#[test]
fn only_disruption_budgets_may_have_finalizers_without_a_domain() {
    for (kind, error_count) in [("PodDisruptionBudget", 0), ("Deployment", 1)] {
        let (kind, mut object) = workload_with(kind, &json!({}));
        object["metadata"]["finalizers"] = json!(["cleanup"]);
        assert_eq!(kind.validate(&object, None).len(), error_count);
    }
}
