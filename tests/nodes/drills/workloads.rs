//! Mistakes in workloads, and CronJobs that do not do their work.

use serde_json::{Value, json};

use super::harness::{Application, DrillCluster, DrillRun, drills};
use crate::lan_server::lan_address;

drills! {
    fn common_mistakes() { DrillCluster::start("drill-mistakes", "--nodes 1") } run_side_by_side {
        missing_secret => [PodsFail],
        root_forbidden => [PodsFail],
        missing_account => [FailedCreate],
        wrong_selector => [NoEndpoints],
    }

    #[ignore = "slow: hack/test --release"]
    fn failing_workloads() { DrillCluster::start("drill-workloads", "--nodes 1") } run_side_by_side {
        wrong_liveness_probe => [PodsFail],
        occasional_crash => [PodsFail],
        stalled_rollout => [PodsFail],
        released_volume => [ClaimUnbound],
        memory_limit_with_wrong_unit => [PodsFail],
        paused_rollout => [Suspended],
        stuck_stateful_set => [PodsFail],
        held_back_stateful_set => [Suspended],
        failed_nightly_run => [PodsFail],
        hanging_run => [PodsFail],
    }
}

/// Changes the Deployment's container. The owner undoes the change if a problem names the Deployment.
pub(super) fn break_container(drill: &mut DrillRun<'_>, mut fields: Value) {
    fields["name"] = json!("main");
    break_pod(drill, &json!({"containers": [fields]}));
}

/// Returns an image that the lab's registry does not have.
pub(super) fn missing_image(drill: &DrillRun<'_>) -> String {
    format!("{}:5000/library/busybox:typo", lan_address(drill.cluster))
}

pub(super) fn break_pod(drill: &mut DrillRun<'_>, fields: &Value) {
    drill.run(&format!(
        "kubectl patch deployment app -p '{}'",
        json!({"spec": {"template": {"spec": fields}}})
    ));
    drill.can_correct("Deployment", "app", "kubectl rollout undo deployment app");
}

pub(super) fn break_selector(drill: &mut DrillRun<'_>) {
    drill.run("kubectl set selector service app app=typo");
    drill.can_correct("Service", "app", "kubectl set selector service app app=app");
}

fn missing_secret(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    drill.run(
        r#"kubectl patch deployment app -p '{"spec": {"template": {"spec": {"containers": [
        {"name": "main", "envFrom": [{"secretRef": {"name": "login"}}]}]}}}}'"#,
    );
    drill.can_correct("Secret", "login", "kubectl create secret generic login");
    drill.repair();
}

/// The kubelet gives this mistake the same reason as a missing Secret.
fn root_forbidden(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    break_container(drill, json!({"securityContext": {"runAsNonRoot": true}}));
    let problems = format!("{:?}", drill.repair());
    assert!(!problems.contains("Secret"), "{problems}");
}

fn missing_account(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    break_pod(drill, &json!({"serviceAccountName": "typo"}));
    drill.repair();
}

fn wrong_selector(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    break_selector(drill);
    drill.repair();
}

/// The server ends with the exit code 0, like a program that belongs into a Job.
fn wrong_liveness_probe(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    let command = json!(["sh", "-c", "trap \"exit 0\" TERM; httpd -f -p 80 -h /data & wait"]);
    let probe = json!({"tcpSocket": {"port": 81}, "periodSeconds": 2});
    break_container(drill, json!({"command": command, "livenessProbe": probe}));
    let problems = format!("{:?}", drill.repair());
    assert!(!problems.contains("Job"), "{problems}");
}

/// On the cluster's clock, the application works for seven minutes between two crashes.
fn occasional_crash(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    break_container(drill, json!({"command": ["sh", "-c", "httpd -p 80 -h /data; sleep 21; exit 3"]}));
    drill.wait_for_outage();
    drill.assert_problems_stay();
    drill.repair();
}

/// The old pod keeps serving.
fn stalled_rollout(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    drill.run(r#"kubectl patch deployment app -p '{"spec": {"strategy": {"type": "RollingUpdate"}}}'"#);
    break_container(drill, json!({"readinessProbe": {"tcpSocket": {"port": 81}}}));
    drill.repair_risk();
}

/// The owner installs the application again, with a claim that names its retained volume.
fn released_volume(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    let volume = drill.run("kubectl get pvc data -o jsonpath={.spec.volumeName}");
    let retain = json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}});
    drill.run(&format!("kubectl patch pv {volume} -p '{retain}'"));
    drill.run("kubectl scale deployment app --replicas=0; kubectl delete pvc data");
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}, "volumeName": volume}});
    drill.apply(&claim.to_string());
    drill.run("kubectl scale deployment app --replicas=1");
    drill.repair();
}

fn memory_limit_with_wrong_unit(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    break_container(drill, json!({"resources": {"limits": {"memory": "128m"}}}));
    let problems = format!("{:?}", drill.repair());
    assert!(problems.contains("limit of 128m"), "{problems}");
}

fn paused_rollout(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    drill.run("kubectl rollout pause deployment app; kubectl set env deployment/app VERSION=2");
    drill.repair_risk();
    drill.run("kubectl rollout status deployment app --timeout=180s; kubectl exec deployment/app -- env | grep VERSION=2");
}

/// Adds a probe that succeeds after the script has created `/result/done`.
fn probed_pod_spec(drill: &mut DrillRun<'_>, script: &str, restart_policy: &str) -> Value {
    let result = drill.cluster.working_dir_on_host(1).join(&drill.namespace).join("done");
    drill.probe(move |_| result.exists());
    let directory = json!({"path": format!("/root/{}", drill.namespace), "type": "DirectoryOrCreate"});
    json!({"restartPolicy": restart_policy, "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "result", "hostPath": directory}],
        "containers": [{"name": "main", "image": "busybox", "command": ["sh", "-ec", script],
            "volumeMounts": [{"name": "result", "mountPath": "/result"}]}]})
}

/// The correction alone does not help, because a StatefulSet waits for its unready pod.
fn stuck_stateful_set(drill: &mut DrillRun<'_>) {
    let mut pod = probed_pod_spec(drill, "touch /result/done; exec sleep 9999", "Always");
    pod["containers"][0]["image"] = json!(missing_image(drill));
    let labels = json!({"app": "app"});
    let spec = json!({"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}});
    drill.apply(
        &json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "app"}, "spec": spec})
            .to_string(),
    );
    drill.can_correct("StatefulSet", "app", "kubectl set image statefulset/app main=busybox");
    drill.repair();
}

fn held_back_stateful_set(drill: &mut DrillRun<'_>) {
    let pod = probed_pod_spec(drill, "[ -z \"$NEW\" ] || touch /result/done; exec sleep 9999", "Always");
    let labels = json!({"app": "app"});
    let spec = json!({"selector": {"matchLabels": labels}, "updateStrategy": {"type": "OnDelete"},
        "template": {"metadata": {"labels": labels}, "spec": pod}});
    let set =
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "app"}, "spec": spec});
    drill.apply(&set.to_string());
    drill.run("kubectl wait --for=create pod/app-0 --timeout=180s; kubectl set env statefulset/app NEW=1");
    let correction = r#"kubectl patch statefulset app -p '{"spec": {"updateStrategy": null}}'"#;
    drill.can_correct("StatefulSet", "app", correction);
    drill.repair_risk();
}

/// Creates a CronJob whose runs execute `failure` until the owner corrects it. Returns after its first run has begun.
fn start_cron_job(drill: &mut DrillRun<'_>, schedule: &str, failure: &str) {
    let pod =
        probed_pod_spec(drill, &format!("[ -n \"$CORRECTED\" ] || {failure}; touch /result/done"), "Never");
    let job = json!({"backoffLimit": 0, "ttlSecondsAfterFinished": 5, "template": {"spec": pod}});
    let spec = json!({"schedule": schedule, "timeZone": "UTC", "concurrencyPolicy": "Forbid", "jobTemplate": {"spec": job}});
    drill.apply(
        &json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "app"}, "spec": spec})
            .to_string(),
    );
    drill.can_correct("CronJob", "app", "kubectl set env cronjob/app CORRECTED=yes");
    drill.run("kubectl wait cronjob/app --for=jsonpath={.status.lastScheduleTime} --timeout=180s");
}

/// The Job and its events are gone long before the next night.
fn failed_nightly_run(drill: &mut DrillRun<'_>) {
    let schedule = drill.run("date -u -d '90 seconds' '+%-M %-H * * *'");
    start_cron_job(drill, schedule.trim(), "exit 3");
    drill.wait_for_outage();
    drill.run("kubectl delete events --all");
    drill.assert_problems_stay();
    drill.repair();
}

fn hanging_run(drill: &mut DrillRun<'_>) {
    start_cron_job(drill, "* * * * *", "sleep 9999");
    drill.repair();
}
