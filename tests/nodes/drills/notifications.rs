//! Faults of the notifications themselves, muting and the history.

use agent_socket::HistoryEntryKind;
use problem_kinds::{OwnerInput, ProblemKind};

use super::harness::{DrillCluster, DrillRun, drills};

/// Nothing listens on this port of the node.
const DEAD_URL: &str = "http://127.0.0.1:9/gone";

drills! {
    #[ignore = "slow: hack/test --release"]
    fn broken_notifications() { DrillCluster::start("drill-notify", "--nodes 1") } run_in_turn {
        damaged_secret => [NotificationSettingsInvalid],
        dead_heartbeat => [HeartbeatFailing],
        dead_receiver => [NotificationsFailing],
    }
}

fn knows_receiver(drill: &mut DrillRun<'_>, input: OwnerInput) {
    // A path with several segments selects JSON.
    drill.knows(input, &format!("{}/new", drill.cluster.receiver.url()));
}

/// The command would refuse a dead URL, so the URLs come from a Secret.
fn set_urls(drill: &DrillRun<'_>, url: &str, heartbeat: &str) {
    let name = &drill.namespace;
    drill.run(&format!(
        r#"kubectl -n kube-system create secret generic {name} --from-literal url={url} --from-literal heartbeat={heartbeat} --from-literal format=json
        kubectl patch clustersettings cluster --type merge -p '{{"spec":{{"notifications":{{"secretName":"{name}"}}}}}}'"#
    ));
}

fn count_sent(cluster: &DrillCluster, name: &str, transition: &str) -> usize {
    let messages = cluster.receiver.messages();
    let changes = messages.iter().filter_map(|message| message["problems"].as_array()).flatten();
    changes
        .filter(|change| change["transition"] == transition && change["id"].to_string().contains(name))
        .count()
}

#[track_caller]
fn wait_until_sent(cluster: &DrillCluster, name: &str, transition: &str) {
    cluster.wait_until(&format!("a message says that {name} {transition}"), |_| {
        (count_sent(cluster, name, transition) > 0).then_some(())
    });
}

fn create_broken_pod(cluster: &DrillCluster, name: &str) {
    cluster.run(1, &format!("kubectl run {name} --image absent --image-pull-policy Never"));
}

fn damaged_secret(drill: &mut DrillRun<'_>) {
    // The leader would repair the published Secret from this Secret.
    drill.run("kubectl -n kube-system delete secret bramble-notification-urls");
    drill.run(r#"kubectl -n kube-system patch secret bramble-notifications -p '{"stringData":{"settings.json":"?"}}'"#);
    drill.probe(|cluster| cluster.try_run(1, "kube-config notify test").code == 0);
    knows_receiver(drill, OwnerInput::NotificationUrl);
    drill.expect_no_message();
    drill.repair();
}

fn dead_heartbeat(drill: &mut DrillRun<'_>) {
    set_urls(drill, &drill.cluster.receiver.url(), DEAD_URL);
    knows_receiver(drill, OwnerInput::HeartbeatUrl);
    drill.repair_risk();
}

fn dead_receiver(drill: &mut DrillRun<'_>) {
    set_urls(drill, DEAD_URL, &drill.cluster.receiver.url());
    create_broken_pod(drill.cluster, "unheard");
    drill.wait_for_problem(ProblemKind::NotificationsFailing);
    drill.probe(|cluster| count_sent(cluster, "unheard", "began") == 1);
    knows_receiver(drill, OwnerInput::NotificationUrl);
    drill.expect_no_message();
    drill.repair();
}

#[test]
#[ignore = "slow: hack/test --release"]
fn muting_and_history_outlast_a_restart_and_show_on_a_worker() {
    const ID: &str = "Pod/default/muted/PodsFail";
    let cluster = DrillCluster::start("drill-mute", "--nodes 2");
    let read_on_worker = || {
        let info =
            serde_json::from_str::<serde_json::Value>(&cluster.try_run(2, "kube-config info --json").stdout)
                .ok()?;
        serde_json::from_value::<agent_socket::ProblemList>(info["clusterProblems"].clone()).ok()
    };
    assert!(cluster.expect_failure(1, &format!("kube-config mute {ID}")).contains("no current problem"));
    cluster.receiver.refuse(true);
    create_broken_pod(&cluster, "muted");
    cluster.wait_for_success(1, &format!("kube-config mute {ID}"));
    create_broken_pod(&cluster, "heard");
    cluster.wait_until("the worker lists an open, muted problem", |_| {
        read_on_worker()?
            .problems
            .into_iter()
            .find(|problem| problem.id == ID && problem.is_muted && problem.since.is_some())
    });
    cluster.receiver.refuse(false);
    wait_until_sent(&cluster, "heard", "began");

    cluster.node_actions(1, "--kill --start");
    cluster.wait_for_success(1, "kubectl delete pod heard --ignore-not-found");
    wait_until_sent(&cluster, "heard", "ended");
    cluster.wait_until("the worker shows the outage in the history", |_| {
        read_on_worker()?
            .history
            .into_iter()
            .find(|entry| entry.kind == HistoryEntryKind::Outage && entry.summary.contains("heard"))
    });
    assert_eq!(count_sent(&cluster, ID, "began"), 0);
    assert_eq!(cluster.run(1, &format!("kube-config unmute {ID}")).trim(), "No problem is muted");
    wait_until_sent(&cluster, ID, "began");
}
