mod outcomes;
mod quiet;
mod volumes;

use api_client::watch::ObjectEvent;
use jiff::SignedDuration;
use machine_monitor::{MachineReport, ResourceAmounts};
use problem_kinds::{FaultImpact, NodeFault, ObjectFault, ProblemKind, Remedy, RemedyAction};
use serde_json::{Value, json};
use volume_rules::{StoredVolume, StoredVolumeKind};

use super::*;
use crate::cluster_cache::CachedRow;
use crate::rows::{ClaimRow, DeploymentRow, EventRow, IngressRow, NodeRow, ServiceRow, VolumeRow};
use crate::usage::NodeUsageReport;

/// Three ready nodes that vote: `a`, `b` and `c`.
struct ClusterFixture {
    cache: ClusterCache,
    raft: RaftStatus,
    machines: MachineCache,
}

fn minutes_ago(minutes: i64) -> String {
    (Timestamp::now() - SignedDuration::from_mins(minutes)).strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

fn node(ready: &str, minutes: i64) -> Value {
    let condition = json!({ "type": "Ready", "status": ready, "lastTransitionTime": minutes_ago(minutes) });
    json!({ "status": { "conditions": [condition] } })
}

fn upgrading_node(ready: &str, minutes: i64) -> Value {
    let mut node = node(ready, minutes);
    node["spec"]["unschedulable"] = json!(true);
    node["metadata"]["annotations"] = json!({ "bramble.io/upgrade-cordoned": "true" });
    node
}

/// A pod of the Deployment `app` that uses the claim `data`.
fn pod(node_name: Option<&str>, status: Value) -> Value {
    let owner = json!({ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "app-1", "uid": "u", "controller": true });
    let volume = json!({ "name": "d", "persistentVolumeClaim": { "claimName": "data" } });
    json!({ "metadata": { "labels": { "app": "app", "pod-template-hash": "1" }, "ownerReferences": [owner],
            "creationTimestamp": minutes_ago(1) },
        "spec": { "nodeName": node_name, "containers": [{ "name": "c" }], "volumes": [volume] }, "status": status })
}

fn pod_with_state(phase: &str, state: Value) -> Value {
    let container = json!({ "name": "c", "image": "i", "imageID": "", "ready": false, "restartCount": 0, "state": state });
    pod(Some("a"), json!({ "phase": phase, "containerStatuses": [container] }))
}

fn unscheduled_pod() -> Value {
    let message = "2 node(s) didn't match Pod's node affinity/selector. MARKER";
    let condition = json!({ "type": "PodScheduled", "status": "False", "message": message });
    pod(None, json!({ "phase": "Pending", "conditions": [condition] }))
}

fn object_fault(kind: &str, name: &str, reason: &str) -> ObjectFault {
    let fault = json!({ "kind": kind, "namespace": "default", "name": name, "reason": reason,
        "explanation": "It\nfails.", "nextStep": "Repair it.", "detail": "MARKER" });
    serde_json::from_value(fault).unwrap()
}

impl ClusterFixture {
    fn new() -> Self {
        let voters = ["a", "b", "c"].map(str::to_owned).to_vec();
        let raft = RaftStatus { leader: Some("a".into()), voters, ..RaftStatus::default() };
        let mut cluster = Self { cache: ClusterCache::default(), raft, machines: MachineCache::default() };
        cluster.cache.nodes.apply_event(ObjectEvent::InitDone);
        cluster.cache.pods.apply_event(ObjectEvent::InitDone);
        cluster.cache.deployments.apply_event(ObjectEvent::InitDone);
        cluster.cache.jobs.apply_event(ObjectEvent::InitDone);
        cluster.cache.cron_jobs.apply_event(ObjectEvent::InitDone);
        cluster.cache.volumes.apply_event(ObjectEvent::InitDone);
        cluster.cache.services.apply_event(ObjectEvent::InitDone);
        cluster.cache.endpoint_slices.apply_event(ObjectEvent::InitDone);
        for name in ["a", "b", "c"] {
            cluster.put_node(name, node("True", 100));
        }
        cluster
    }

    /// Has the Service `web` without endpoints, its Ingress `site`, and the claim `data` on `b` with its copy on `c`.
    fn with_application() -> Self {
        let mut cluster = Self::new();
        cluster.put::<ServiceRow>(
            "web",
            json!({ "spec": { "selector": { "app": "app" }, "ports": [{ "port": 80 }] } }),
        );
        let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
        cluster.put::<IngressRow>("site", json!({ "spec": { "defaultBackend": backend } }));
        let requirement = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": ["b"] });
        let provisioner = "rancher.io/local-path";
        let volume = json!({ "metadata": { "namespace": "", "annotations": { "pv.kubernetes.io/provisioned-by": provisioner,
                "bramble.io/copy-interval": "10m", "bramble.io/copy-node": "c" } },
            "spec": { "claimRef": { "namespace": "default", "name": "data" }, "local": { "path": "/v" },
                "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [requirement] }] } } },
            "status": { "phase": "Bound" } });
        cluster.put::<VolumeRow>("pvc-1", volume);
        cluster
    }

    fn put<R: CachedRow>(&mut self, name: &str, mut object: Value) {
        object["metadata"]["name"] = json!(name);
        if object["metadata"]["namespace"].is_null() {
            object["metadata"]["namespace"] = json!("default");
        }
        R::cached_rows(&mut self.cache)
            .apply_event(ObjectEvent::Apply(serde_json::from_value(object).unwrap()));
    }

    fn put_node(&mut self, name: &str, mut node: Value) {
        node["metadata"]["namespace"] = json!("");
        node["metadata"]["labels"] = json!({ "kubernetes.io/hostname": name });
        self.put::<NodeRow>(name, node);
    }

    fn report_stored_volume(&mut self, node_name: &str, kind: StoredVolumeKind) {
        let (volume, used_bytes) = ("pvc-1".to_owned(), Some(900 << 20));
        let stored = StoredVolume {
            volume,
            path: "/v".into(),
            kind,
            used_bytes,
            problem: None,
            details: Default::default(),
        };
        let report = NodeUsageReport { stored_volumes: vec![stored], ..NodeUsageReport::default() };
        self.machines.set_usage_report(node_name, Some(report));
    }

    fn report_object_faults(&mut self, node_name: &str, object_faults: Vec<ObjectFault>) {
        self.machines
            .set_report(node_name, Some(MachineReport { object_faults, ..MachineReport::default() }));
    }

    /// Also checks that no text of an object is in what users see without a sign-in.
    fn problems(&self) -> Vec<ClusterProblem> {
        let problems = collect_problems(&self.cache, &self.raft, &self.machines, Timestamp::now());
        for ClusterProblem { id, key, headline, diagnosis, .. } in &problems {
            let has_command =
                diagnosis.remedy.steps.iter().any(|step| matches!(step.action, Some(RemedyAction::Run(_))));
            assert!(!has_command || ProblemKind::from_reason(&key.reason).unwrap().has_command(), "{id}");
            let text = format!("{id} {headline} {} {}", diagnosis.explanation, diagnosis.next_step);
            assert!(!text.contains("MARKER"), "{text}");
        }
        problems
    }

    fn ids(&self) -> Vec<String> {
        self.problems().into_iter().map(|problem| problem.id).collect()
    }

    #[track_caller]
    fn assert_first_says(&self, text: &str) {
        let Diagnosis { explanation, next_step, .. } = &self.problems()[0].diagnosis;
        assert!(explanation.contains(text) || next_step.contains(text), "{explanation} {next_step}");
    }
}

fn object_names(problem: &ClusterProblem) -> Vec<&str> {
    problem.objects.iter().map(|object| object.name.as_str()).collect()
}

#[test]
fn dead_node_is_one_problem_that_names_the_recovery() {
    let mut cluster = ClusterFixture::with_application();
    cluster.put::<PodRow>("app-old", pod(Some("b"), json!({ "phase": "Running" })));
    cluster.put::<PodRow>("app-new", unscheduled_pod());
    assert!(!needs_stored_volumes(&cluster.cache, &cluster.machines));
    cluster.put_node("b", node("Unknown", 1));
    assert!(needs_stored_volumes(&cluster.cache, &cluster.machines));
    cluster.report_object_faults("c", vec![object_fault("PersistentVolumeClaim", "data", "CopyFailed")]);
    assert_eq!(cluster.ids(), ["Node/b/Lost", "Cluster/NoSpareVoter"]);
    let problem = &cluster.problems()[0];
    assert_eq!(object_names(problem), ["b", "app", "data", "web", "site"]);
    assert!(problem.affects("Pod", "default", "app-old") && problem.affects("Ingress", "default", "site"));
    assert_eq!(problem.headline, "b no longer reports its state, so default/app is down");
    assert!(!problem.affects("Service", "default", "site"));

    cluster.assert_first_says("whose node has not answered");
    cluster.report_stored_volume("c", StoredVolumeKind::IncompleteCopy);
    cluster.assert_first_says("There is no copy of default/data");
    cluster.report_stored_volume("c", StoredVolumeKind::Copy { epoch: 0, age_seconds: 30 });
    cluster.assert_first_says("which is 30s old: `kube-config volume recover default/data`");

    let deleted_node = serde_json::from_value(json!({ "metadata": { "name": "b" } })).unwrap();
    cluster.cache.nodes.apply_event(ObjectEvent::Delete(deleted_node));
    assert_eq!(cluster.ids(), ["Node/b/Lost"]);
    cluster.assert_first_says("`kube-config volume recover default/data`");
}

#[test]
fn drained_node_is_a_problem_only_while_pods_wait_for_it() {
    let mut cluster = ClusterFixture::new();
    let mut drained_node = node("True", 100);
    drained_node["spec"]["unschedulable"] = json!(true);
    cluster.put_node("b", drained_node);
    assert_eq!(cluster.ids(), [""; 0]);
    let mut pod = unscheduled_pod();
    cluster.put::<PodRow>("app-new", pod.clone());
    assert_eq!(cluster.ids(), ["Deployment/default/app/PodsFail"], "the other nodes refuse the pod too");
    pod["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": "b" });
    cluster.put::<PodRow>("app-new", pod);
    assert_eq!(cluster.ids(), ["Node/b/Cordoned"]);
    cluster.assert_first_says("`kubectl uncordon b`");
}

#[test]
fn upgrade_is_a_problem_only_when_it_takes_too_long() {
    let mut cluster = ClusterFixture::with_application();
    let mut pod = unscheduled_pod();
    cluster.put::<PodRow>("app-new", pod.clone());
    for node in [upgrading_node("True", 100), upgrading_node("Unknown", 3)] {
        cluster.put_node("b", node);
        assert_eq!(cluster.ids(), [""; 0]);
    }
    cluster.put_node("b", upgrading_node("Unknown", 20));
    assert_eq!(cluster.ids(), ["Node/b/Lost", "Cluster/NoSpareVoter"]);
    cluster.assert_first_says("has not returned from its upgrade");
    cluster.put_node("b", upgrading_node("True", 100));
    pod["metadata"]["creationTimestamp"] = json!(minutes_ago(70));
    cluster.put::<PodRow>("app-new", pod);
    assert_eq!(cluster.ids(), ["Node/b/Cordoned"]);
}

#[test]
fn finished_upgrade_does_not_hide_a_dead_node() {
    let mut cluster = ClusterFixture::new();
    for (progress, problem_count) in [("running", 0), ("done", 2)] {
        let mut node = node("Unknown", 1);
        node["metadata"]["annotations"] = json!({
            "bramble.io/upgrade": json!({ "id": "1", "from": "x", "uncordon": false }).to_string(),
            "bramble.io/upgrade-result": json!({ "id": "1", "boot": "", "slot": "a", "progress": progress }).to_string() });
        cluster.put_node("b", node);
        assert_eq!(cluster.ids().len(), problem_count, "{progress}");
    }
}

#[test]
fn full_card_names_the_volume_that_has_filled_it() {
    let mut cluster = ClusterFixture::with_application();
    let conditions =
        json!([{ "type": "Ready", "status": "True" }, { "type": "DiskPressure", "status": "True" }]);
    cluster.put_node("b", json!({ "status": { "conditions": conditions } }));
    cluster.put::<PodRow>("app-old", pod(Some("b"), json!({ "phase": "Failed", "reason": "Evicted" })));
    cluster.put::<PodRow>("app-new", unscheduled_pod());
    let amounts = ResourceAmounts {
        disk_bytes: Some(1 << 30),
        available_disk_bytes: Some(0),
        ..ResourceAmounts::default()
    };
    let faults =
        vec![NodeFault::new(ProblemKind::DiskFull, FaultImpact::Writes, "the disk is full", Remedy::new())];
    cluster.machines.set_report("b", Some(MachineReport { amounts, faults, ..MachineReport::default() }));
    cluster.report_stored_volume("b", StoredVolumeKind::Directory { epoch: None });
    assert_eq!(cluster.ids(), ["Node/b/disk-full"]);
    cluster.assert_first_says("evicts pods. The disk is full.");
    cluster.assert_first_says("The volume of the claim default/data uses 900 MiB");
    assert!(
        !cluster.problems()[0].diagnosis.next_step.contains("volume move"),
        "no node is known to have room"
    );
    let amounts =
        ResourceAmounts { disk_bytes: Some(8 << 30), available_disk_bytes: Some(4 << 30), ..amounts };
    cluster.machines.set_report("c", Some(MachineReport { amounts, ..MachineReport::default() }));
    cluster.assert_first_says("`kube-config volume move default/data c`");
}

#[test]
fn failing_pods_of_a_workload_are_one_problem_with_a_stable_id() {
    let mut cluster = ClusterFixture::with_application();
    let crash = json!({ "terminated": { "exitCode": 1, "message": "MARKER" } });
    let pull_failure = json!({ "waiting": { "reason": "ErrImagePull", "message": "MARKER" } });
    for state in [crash, pull_failure] {
        for index in 0..4 {
            cluster.put::<PodRow>(&format!("app-{index}"), pod_with_state("Running", state.clone()));
        }
        assert_eq!(cluster.ids(), ["Deployment/default/app/PodsFail"]);
    }
    let problem = &cluster.problems()[0];
    assert_eq!(
        (object_names(problem), problem.other_objects),
        (vec!["app-0", "app-1", "app-2", "app-3", "web"], 1)
    );
    assert!(problem.affects("Deployment", "default", "app") && problem.affects("Ingress", "default", "site"));
}

#[test]
fn evicted_pod_is_no_problem_once_it_is_replaced() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<PodRow>("app-old", pod(Some("b"), json!({ "phase": "Failed", "reason": "Evicted" })));
    for ready_replicas in [0, 1] {
        cluster.put::<DeploymentRow>("app", json!({ "status": { "readyReplicas": ready_replicas } }));
        assert_eq!(cluster.ids().len(), 1 - ready_replicas);
    }
}

#[test]
fn pod_joins_the_problem_of_its_claim() {
    let mut cluster = ClusterFixture::new();
    cluster.put::<ClaimRow>("data", json!({}));
    let claim = json!({ "kind": "PersistentVolumeClaim", "name": "data" });
    let event = json!({ "reason": "ProvisioningFailed", "message": "MARKER", "involvedObject": claim });
    cluster.put::<EventRow>("event", event);
    assert!(cluster.problems()[0].diagnosis.is_expiring, "only the event shows the failure");
    cluster.put::<PodRow>("app-new", unscheduled_pod());
    assert!(!cluster.problems()[0].diagnosis.is_expiring);
    assert_eq!(cluster.ids(), ["PersistentVolumeClaim/default/data/Unbound"]);
    assert_eq!(object_names(&cluster.problems()[0]), ["data", "app"]);
}

#[test]
fn pods_that_start_are_explained_by_current_events() {
    let creating = json!({ "waiting": { "reason": "ContainerCreating" } });
    for (phase, state, reason, minutes, is_problem) in [
        ("Pending", creating.clone(), "FailedMount", 0, true),
        ("Pending", creating.clone(), "FailedMount", 10, false),
        ("Pending", creating, "Unhealthy", 0, false),
        ("Running", json!({ "running": {} }), "FailedMount", 0, false),
    ] {
        let mut cluster = ClusterFixture::new();
        cluster.put::<PodRow>("web", pod_with_state(phase, state));
        let event = json!({ "type": "Warning", "reason": reason, "message": "MARKER", "lastTimestamp": minutes_ago(minutes),
            "involvedObject": { "kind": "Pod", "name": "web" } });
        cluster.put::<EventRow>("event", event);
        assert_eq!(cluster.ids().len(), usize::from(is_problem), "{phase} {reason} {minutes}");
    }
}

#[test]
fn fault_of_an_agent_explains_why_its_node_is_not_ready() {
    let mut cluster = ClusterFixture::new();
    cluster.put_node("b", node("False", 1));
    let faults = vec![NodeFault::new(
        ProblemKind::PodNetwork,
        FaultImpact::Pods,
        "the bridge is missing",
        Remedy::new().inspect_agent_log(),
    )];
    cluster.machines.set_report("b", Some(MachineReport { faults, ..MachineReport::default() }));
    assert_eq!(cluster.ids(), ["Node/b/pod-network"]);
    let problem = &cluster.problems()[0];
    assert_eq!(problem.headline, "b: The bridge is missing");
    cluster.assert_first_says("`journalctl -u bramble` on b");
    assert_eq!(problem.objects[0].page, "/nodes/b");
}

#[test]
fn reported_faults_are_sanitized_limited_and_listed_once() {
    let mut cluster = ClusterFixture::new();
    for node_name in ["a", "b"] {
        cluster.report_object_faults(node_name, vec![object_fault("Ingress", "site", "CertificateExpired")]);
    }
    assert_eq!(cluster.ids(), ["reported/Ingress/default/site/CertificateExpired"]);
    let problem = &cluster.problems()[0];
    assert_eq!(Vec::from_iter(&problem.reporting_nodes), ["a", "b"]);
    assert!(!problem.diagnosis.explanation.contains('\n') && problem.diagnosis.detail == "MARKER");

    cluster.machines.set_report("a", None);
    cluster.report_object_faults(
        "b",
        (0..999).map(|index| object_fault("Ingress", &index.to_string(), "X")).collect(),
    );
    assert_eq!(cluster.ids().len(), 200);
}

#[test]
fn only_a_fault_that_breaks_a_backend_affects_its_sites() {
    let mut cluster = ClusterFixture::with_application();
    cluster.put::<ServiceRow>("web", json!({ "spec": { "ports": [{ "port": 80 }] } }));
    for (reason, affects_site) in [("TargetPortClosed", true), ("NoAddress", false)] {
        cluster.report_object_faults("a", vec![object_fault("Service", "web", reason)]);
        assert_eq!(cluster.problems()[0].affects("Ingress", "default", "site"), affects_site, "{reason}");
        cluster.report_object_faults("b", vec![object_fault("Ingress", "site", "RequestsFail")]);
        assert_eq!(cluster.ids().len(), if affects_site { 1 } else { 2 });
    }
}

#[test]
fn missing_backend_is_listed_once() {
    let mut cluster = ClusterFixture::with_application();
    cluster.put::<ServiceRow>("web", json!({ "spec": { "ports": [{ "port": 81 }] } }));
    cluster.report_object_faults("a", vec![object_fault("Ingress", "site", "InvalidBackend")]);
    assert_eq!(cluster.ids(), ["Ingress/default/site/BackendNotFound"]);
}

#[test]
fn nodes_without_a_time_server_are_one_problem() {
    let mut cluster = ClusterFixture::new();
    let report = MachineReport { is_clock_synchronized: Some(false), ..MachineReport::default() };
    for node_name in ["a", "b"] {
        cluster.machines.set_report(node_name, Some(report.clone()));
    }
    assert_eq!(cluster.ids(), ["Cluster/time-server"]);
    assert_eq!(object_names(&cluster.problems()[0]), ["a", "b"]);
}
