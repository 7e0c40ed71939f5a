//! A problem ends only when the thing works again.

use agent_socket::{ListedProblem, ProblemKey};
use problem_kinds::ProblemSeverity;

use super::SimulatedCluster;

fn parse_key(id: &str) -> ProblemKey {
    let mut parts = id.trim_start_matches("reported/").split('/').map(str::to_owned);
    let [kind, reason, name, namespace] =
        [parts.next(), parts.next_back(), parts.next_back(), parts.next()].map(Option::unwrap_or_default);
    ProblemKey { kind, namespace, name, reason, is_reported: id.starts_with("reported/") }
}

/// The problem affects the Deployment and the claim `d/web`.
fn listed_problem(id: &str) -> ListedProblem {
    let key = parse_key(id);
    ListedProblem {
        id: id.to_owned(),
        severity: ProblemSeverity::Down,
        headline: key.reason.clone(),
        next_step: "Recover the volume.".to_owned(),
        affected_objects: ["Deployment/d/web/", "PersistentVolumeClaim/d/web/"]
            .map(|id| parse_key(id).to_object())
            .into(),
        reporting_nodes: Vec::from_iter(key.is_reported.then(|| "2".to_owned())),
        key,
        ..ListedProblem::default()
    }
}

/// Returns a cluster that has sent a problem, and whose rules no longer find the problem.
fn cluster_after(id: &str) -> SimulatedCluster {
    let mut cluster = SimulatedCluster::new();
    cluster.list.problems = vec![listed_problem(id)];
    assert_eq!(cluster.run(5).len(), 1);
    cluster.list.problems.clear();
    cluster
}

#[test]
fn problem_stays_without_its_old_remedy_until_the_application_works() {
    for id in ["Deployment/d/web/Fails", "Node/n/Fails"] {
        let mut cluster = cluster_after(id);
        cluster.evidence.broken_names.insert("web".to_owned());
        for leader in 0..3 {
            cluster.elect(Some(leader));
            assert!(cluster.run(60).is_empty());
            let shown = &cluster.shown_list.problems[0];
            assert!(
                shown.is_unconfirmed && !shown.next_step.contains("Recover") && shown.since == Some(10),
                "{shown:?}"
            );
        }
        cluster.evidence.broken_names.clear();
        assert!(cluster.run(1).is_empty() && cluster.shown_list.problems.is_empty());
        assert_eq!(cluster.run(60), ["Bramble: resolved: Fails"]);
    }
}

#[test]
fn fault_stays_until_its_restarted_reporter_has_judged_it() {
    let mut cluster = cluster_after("reported/Service/d/web/TargetPortClosed");
    for _ in 0..3 {
        cluster.boot(2);
        assert!(cluster.run(9).is_empty() && cluster.shown_list.problems.len() == 1);
    }
    cluster.evidence.is_unjudged = true;
    assert!(cluster.run(60).is_empty());
    cluster.evidence.is_unjudged = false;
    assert_eq!(cluster.run(6), ["Bramble: resolved: TargetPortClosed"]);
}

#[test]
fn repaired_fault_does_not_return_with_a_new_leader() {
    let mut cluster = cluster_after("reported/Service/d/web/TargetPortClosed");
    cluster.run(1);
    cluster.elect(Some(1));
    assert!(cluster.run(1).is_empty() && cluster.shown_list.problems.is_empty());
    assert_eq!(cluster.run(6), ["Bramble: resolved: TargetPortClosed"]);
}

#[test]
fn problem_is_not_resolved_by_a_worse_problem() {
    for (first, second, is_resolved) in [
        ("Deployment/d/web/PodsFail", "Node/n/Lost", false),
        ("reported/PersistentVolumeClaim/d/web/CopyFailed", "Node/n/Lost", false),
        ("reported/Ingress/d/web/CertificateExpiresSoon", "reported/Ingress/d/web/CertificateExpired", false),
        ("Deployment/d/other/PodsFail", "Node/n/Lost", true),
        ("Deployment/d/web/PodsFail", "reported/Ingress/d/web/Refused", true),
        ("Node/n/Lost", "Node/n/voltage", true),
    ] {
        let mut cluster = cluster_after(first);
        cluster.list.problems = vec![listed_problem(second)];
        let count_resolutions = |cluster: &mut SimulatedCluster| {
            cluster.run(60);
            cluster.received[1..]
                .iter()
                .flat_map(|message| &message.transitions)
                .filter(|(id, _)| id == first)
                .count()
        };
        assert_eq!(count_resolutions(&mut cluster), usize::from(is_resolved), "{first} {second}");
        assert_eq!(cluster.shown_list.problems.len(), 1);
        cluster.list.problems.clear();
        assert_eq!(count_resolutions(&mut cluster), 1, "{first} {second}");
    }
}

#[test]
fn problem_is_not_sent_again_after_a_lost_write_of_the_ledger() {
    let mut cluster = SimulatedCluster::new();
    cluster.set_problems([1]);
    assert_eq!(cluster.run(5), ["Bramble: app1"]);
    cluster.ledger_record = Default::default();
    cluster.elect(Some(1));
    assert!(cluster.run(60).is_empty());
    cluster.set_problems([]);
    assert_eq!(cluster.run(3), ["Bramble: resolved: app1"]);
}

#[test]
fn loss_is_not_sent_as_a_repair() {
    for id in ["Deployment/d/web/Fails", "Node/n/Fails"] {
        let mut cluster = cluster_after(id);
        cluster.evidence.deleted_names.insert("web".to_owned());
        assert_eq!(cluster.run(60), ["Bramble: ended without a repair: Fails"]);
    }
}

#[test]
fn risk_for_data_is_not_resolved_by_the_loss_of_that_data() {
    let (mut cluster, lost_node) = (SimulatedCluster::new(), listed_problem("Node/n/Lost"));
    let endangered_claims = lost_node.affected_objects[1..].to_vec();
    let risk = ListedProblem {
        id: "risk".into(),
        headline: "Risk".into(),
        endangered_claims,
        ..ListedProblem::default()
    };
    for (problem, title) in [(risk, "Bramble: Risk"), (lost_node, "Bramble: Lost")] {
        cluster.list.problems = vec![problem];
        assert_eq!(cluster.run(60), [title]);
    }
    cluster.list.problems.clear();
    cluster.evidence.deleted_names.insert("web".to_owned());
    assert_eq!(cluster.run(60), ["Bramble: 2 problems ended"]);
    assert!(!cluster.received[2].body(1000).contains("Resolved"));
}

#[test]
fn outage_that_becomes_advice_is_not_sent_as_a_repair() {
    let id = "Node/n/Lost";
    let mut cluster = cluster_after(id);
    cluster.list.problems = vec![ListedProblem { severity: ProblemSeverity::Advice, ..listed_problem(id) }];
    assert_eq!(cluster.run(60), ["Bramble: no longer urgent: Lost"]);
    cluster.list.problems.clear();
    assert!(cluster.run(60).is_empty());
}

#[test]
fn expiry_of_a_deleted_job_is_not_sent_as_a_repair() {
    let id = "Job/d/import/PodsFail";
    let mut cluster = cluster_after(id);
    cluster.list.problems = vec![ListedProblem { is_expiring: true, ..listed_problem(id) }];
    assert!(cluster.run(60).is_empty());
    cluster.list.problems.clear();
    cluster.elect(Some(1));
    assert!(cluster.run(30).is_empty() && cluster.shown_list.problems.is_empty());
}

#[test]
fn fault_that_a_new_reporter_cannot_test_is_not_sent_as_a_repair() {
    let id = "reported/ServiceAccount/d/web/RequestsFail";
    assert_eq!(cluster_after(id).run(60).len(), 1);
    let mut cluster = cluster_after(id);
    cluster.elect(Some(1));
    assert!(cluster.run(60).is_empty() && cluster.shown_list.problems.is_empty());
}
