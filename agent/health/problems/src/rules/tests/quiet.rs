//! Tests of the rules that keep the list short: one cause is one problem, and what the owner intends is no alarm.

use problem_kinds::PageSighting;
use problem_kinds::ProblemSeverity::{Advice, AtRisk, Down};
use problem_ledger::LedgerReport;
use resources::rules::image::{PullFailure, PullFailureCause};

use super::*;
use crate::build_problem_list;

impl ClusterFixture {
    fn listed_headlines(&self, ledger: &LedgerReport) -> Vec<(String, bool)> {
        let (list, _) = build_problem_list(&self.cache, &self.raft, &self.machines, ledger, Timestamp::now());
        list.problems.into_iter().map(|problem| (problem.headline, problem.is_muted)).collect()
    }
}

#[test]
fn cordoned_node_is_off_on_purpose_unless_it_reboots_or_stops_an_application() {
    let mut cluster = ClusterFixture::new();
    let severities = |cluster: &ClusterFixture| Vec::from_iter(cluster.problems().iter().map(|p| p.severity));
    let mut node = node("Unknown", 5);
    node["spec"]["unschedulable"] = json!(true);
    node["status"]["nodeInfo"] = json!({ "bootID": "2" });
    for (rebooted_from, expected) in [("2", [Down, AtRisk]), ("1", [Advice, Advice])] {
        node["metadata"]["annotations"] = json!({ "bramble.io/rebooted-from": rebooted_from });
        cluster.put_node("b", node.clone());
        assert_eq!(severities(&cluster), expected, "{rebooted_from}");
    }
    cluster.put::<PodRow>("app-old", pod(Some("b"), json!({ "phase": "Running" })));
    assert_eq!(severities(&cluster), [Down, Advice]);
    cluster.raft.leader = None;
    assert_eq!(cluster.ids()[0], "Cluster/NoLeader");
}

#[test]
fn planned_stop_is_no_problem_whatever_the_clock_says() {
    let mut cluster = ClusterFixture::with_application();
    let mut stopped_pod = pod(Some("b"), json!({ "phase": "Running" }));
    stopped_pod["metadata"]["creationTimestamp"] = json!(minutes_ago(30_000));
    cluster.put::<PodRow>("app-old", stopped_pod);
    for ready in ["True", "Unknown", "False"] {
        let mut node = node(ready, 20_000);
        cluster.put_node("b", node.clone());
        assert_ne!(cluster.ids(), [""; 0], "{ready}");
        node["metadata"]["annotations"] = json!({ "bramble.io/planned-stop": "true" });
        cluster.put_node("b", node);
        assert_eq!(cluster.ids(), [""; 0], "{ready}");
    }
}

#[test]
fn equal_advice_is_one_entry_that_keeps_the_mutes_of_its_objects() {
    let (mut cluster, mut ledger) = (ClusterFixture::new(), LedgerReport::default());
    let advice = |name| object_fault("Ingress", name, "KeepsWarning").with_severity(Advice);
    cluster.report_object_faults("a", ["blog", "shop", "wiki"].map(advice).into());
    let (list, _) =
        build_problem_list(&cluster.cache, &cluster.raft, &cluster.machines, &ledger, Timestamp::now());
    assert_eq!(list.problems.len(), 1);
    assert_eq!(list.problems[0].objects, ["default/blog", "default/shop", "default/wiki"]);

    ledger.muted_ids.0.insert("reported/Ingress/default/blog/KeepsWarning".to_owned());
    let [(muted, true), (others, false)] = &cluster.listed_headlines(&ledger)[..] else {
        panic!("{:?}", cluster.listed_headlines(&ledger))
    };
    assert!(muted.contains("blog") && others.contains("shop") && others.ends_with("(and 1 more)"));
}

#[test]
fn fault_of_a_site_ends_when_another_node_serves_the_page() {
    let mut cluster = ClusterFixture::new();
    let mut fault = object_fault("Ingress", "site", "RequestsFail");
    fault.failed_pages = vec![PageSighting { page: 1, age_seconds: 100 }];
    cluster.report_object_faults("a", vec![fault.clone()]);
    for (page, age_seconds, problem_count) in [(2, 0, 1), (1, 200, 1), (1, 0, 0)] {
        let served_pages = vec![PageSighting { page, age_seconds }];
        cluster.machines.set_report("b", Some(MachineReport { served_pages, ..MachineReport::default() }));
        assert_eq!(cluster.listed_headlines(&LedgerReport::default()).len(), problem_count);
    }

    // The other node forgets its success first.
    cluster.machines.set_report("b", None);
    fault.failed_pages[0].age_seconds = 1000;
    cluster.report_object_faults("a", vec![fault]);
    assert_eq!(cluster.listed_headlines(&LedgerReport::default()), []);
}

#[test]
fn pods_that_cannot_look_up_their_registry_join_the_problem_of_the_name_server() {
    let mut cluster = ClusterFixture::new();
    let fault = object_fault("Cluster", "", "OutsideNamesFail").with_severity(AtRisk);
    cluster.report_object_faults("a", vec![fault]);
    for (cause, detail, problem_count) in [
        (PullFailureCause::Unreachable, "dns error: no answer", 1),
        (PullFailureCause::NotFound, "not found", 2),
    ] {
        let message = PullFailure { image: "i", cause, detail }.to_string();
        let state = json!({ "waiting": { "reason": "ErrImagePull", "message": message } });
        cluster.put::<PodRow>("app-1", pod_with_state("Pending", state));
        assert_eq!(cluster.ids().len(), problem_count, "{detail}");
    }
}

#[test]
fn ended_pod_without_an_owner_is_an_outage_only_if_a_service_selects_it() {
    let mut pod = pod_with_state("Failed", json!({ "terminated": { "exitCode": 1, "reason": "Error" } }));
    pod["metadata"]["ownerReferences"] = json!([]);
    for (mut cluster, severity) in
        [(ClusterFixture::new(), Advice), (ClusterFixture::with_application(), Down)]
    {
        cluster.put::<PodRow>("debug", pod.clone());
        assert_eq!(cluster.problems()[0].severity, severity);
    }
}

#[test]
fn workload_that_is_scaled_to_zero_was_given_up_with_its_service_and_its_site() {
    let mut cluster = ClusterFixture::with_application();
    cluster.cache.ingresses.apply_event(ObjectEvent::InitDone);
    let site =
        json!({ "spec": { "defaultBackend": { "service": { "name": "web", "port": { "number": 80 } } } } });
    cluster.put::<IngressRow>("site", site);
    for replicas in [1, 0] {
        let spec =
            json!({ "replicas": replicas, "template": { "metadata": { "labels": { "app": "app" } } } });
        cluster.put::<DeploymentRow>("app", json!({ "spec": spec }));
        for (kind, name) in [("Deployment", "app"), ("Service", "web"), ("Ingress", "site")] {
            let object = ObjectKey::new(kind, "default", name);
            assert_eq!(was_given_up(&object, &cluster.cache, 0), replicas == 0, "{kind}");
        }
    }
}
