//! One workload of each kind, which an older agent starts and an upgrade has to leave alone.

use k8s_openapi::api::{batch::v1::CronJob, core::v1::Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use tests::{TestCluster, pods::apply_manifest};

/// The DaemonSet has three pods, the CronJob has two, and each of the other five workloads has one.
const POD_COUNT: usize = 10;

fn pod_template(name: &str, restart_policy: &str, seconds: &str) -> Value {
    json!({"metadata": {"labels": {"kept": name}}, "spec": {
        "restartPolicy": restart_policy, "terminationGracePeriodSeconds": 0,
        "containers": [{"name": "main", "image": "busybox", "command": ["sleep", seconds]}]}})
}

fn workload_manifest() -> Value {
    let object = |api_version: &str, kind: &str, name: &str, spec: Value| {
        let metadata = json!({"name": name, "labels": {"kept": name}});
        json!({"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec})
    };
    let application = |kind: &str, mut spec: Value| {
        let name = kind.to_lowercase();
        spec["selector"] = json!({"matchLabels": {"kept": name}});
        spec["template"] = pod_template(&name, "Always", "1000000");
        object("apps/v1", kind, &name, spec)
    };
    let job = |seconds: &str| json!({"template": pod_template("job", "Never", seconds)});
    let cron_job = json!({"schedule": "@every 24h", "concurrencyPolicy": "Replace", "jobTemplate": {"spec": job("1000000")}});
    json!({"apiVersion": "v1", "kind": "List", "items": [
        application("Deployment", json!({"strategy": {"type": "Recreate"}})),
        application("ReplicaSet", json!({})),
        application("StatefulSet", json!({"serviceName": "none"})),
        application("DaemonSet", json!({})),
        object("batch/v1", "Job", "running", job("1000000")),
        object("batch/v1", "Job", "finished", job("0")),
        object("batch/v1", "CronJob", "daily", cron_job),
    ]})
}

fn wait_for_one_active_run(cluster: &TestCluster) {
    cluster.api::<CronJob>().wait_for("daily", "has one active Job", |cron_job| {
        cron_job.status.iter().flat_map(|status| status.active.iter().flatten()).count() == 1
    });
}

/// Lists what a restart, a rollout or another run would change.
fn describe_workloads(cluster: &TestCluster) -> String {
    let columns = "NAME:.metadata.name,UID:.metadata.uid,DELETED:.metadata.deletionTimestamp,REVISION:.revision,\
        CONTAINER:.status.containerStatuses[0].containerID,RESTARTS:.status.containerStatuses[0].restartCount,\
        SUCCEEDED:.status.succeeded,FAILED:.status.failed,SCHEDULED:.status.lastScheduleTime";
    let kinds = "pods,replicasets,controllerrevisions,jobs,cronjobs";
    cluster.wait_for_success(1, &format!("kubectl get {kinds} -o 'custom-columns={columns}'"))
}

/// Returns the state for [`assert_workloads_are_unchanged`].
pub(super) fn start_workloads(cluster: &TestCluster) -> String {
    apply_manifest(cluster, &workload_manifest().to_string());
    let last_run = Timestamp::now() - SignedDuration::from_hours(36);
    let patch = json!({"status": {"lastScheduleTime": format!("{last_run:.0}")}});
    cluster.run(1, &format!("kubectl patch cronjob daily --subresource=status --type=merge -p '{patch}'"));
    wait_for_one_active_run(cluster);
    cluster.run(1, "kubectl create job manual --from=cronjob/daily");
    cluster.wait_for_success(1, "kubectl wait job/finished --for=condition=Complete");
    cluster.api::<Pod>().with_labels("kept").wait_for_list("have all started", |pods| {
        pods.iter().filter(|pod| api_client::pod::pod_phase(pod) != "Pending").count() == POD_COUNT
    });
    describe_workloads(cluster)
}

pub(super) fn assert_workloads_are_unchanged(cluster: &TestCluster, old_state: &str) {
    assert_eq!(describe_workloads(cluster), old_state, "the upgrade restarts no pod and starts no Job");
}
