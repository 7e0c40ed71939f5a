//! Upgrades clusters whose API and agents are simulated. The agents download and verify real bundles.

use agent_socket::ProgressReporter;
use k8s_openapi::api::core::v1::Node;
use problem_kinds::UpdateImpact::{Blocks, BlocksIfNew};
use serde_json::{Value, json};

use super::*;
use crate::annotations::*;
use crate::cluster_upgrade::*;
use crate::testing::{SimulatedAgent, TestReleases, list_of};

const MIXED_BOARDS: [(&str, &str); 2] =
    [("n1", "Bramble 0.1.0-gdf7a876912 (rpi-3)"), ("n2", "Bramble 0.1.0 (rpi-2)")];

async fn releases_for_mixed_boards() -> TestReleases {
    let mut releases = TestReleases::start().await;
    releases.publish("rpi-2", "0.2.0");
    releases.publish("rpi-3", "0.2.0");
    releases
}

fn bundle_source(location: String) -> ClusterUpdateSource {
    ClusterUpdateSource::Bundle { location, id: "0.2.0-ab".to_owned() }
}

#[tokio::test]
async fn each_node_gets_the_newest_release_for_its_board() {
    let releases = releases_for_mixed_boards().await;
    let others = [("n3", "Bramble 0.2.0 (rpi-3)"), ("pc", "Debian GNU/Linux 13 (trixie)")];
    let agent = SimulatedAgent::new(releases, &[MIXED_BOARDS, others].concat());
    let SimulatedAgent { cluster, releases, .. } = &agent;
    let source = ClusterUpdateSource::Index(releases.url("update-index.json"));
    let result = agent.upgrade(source.clone()).await.unwrap();
    assert!(result.starts_with("3 of 4 nodes are done") && result.ends_with("on them: pc"), "{result}");
    let expected = [("n2", "bramble-rpi-2-0.2.0.update"), ("n1", "bramble-rpi-3-0.2.0.update")];
    assert_eq!(cluster.take_requests(), expected.map(|(node, name)| (node.to_owned(), releases.url(name))));
    agent.upgrade(source).await.unwrap();
    assert!(cluster.take_requests().is_empty());
}

#[tokio::test]
async fn other_nodes_fetch_local_files_from_this_node() {
    for has_index in [false, true] {
        let releases = releases_for_mixed_boards().await;
        let agent = SimulatedAgent::new(releases, &MIXED_BOARDS);
        let SimulatedAgent { cluster, releases, .. } = &agent;
        let source = if has_index {
            agent.local_index()
        } else {
            bundle_source(releases.path("bramble-{board}-0.2.0.update"))
        };
        assert_eq!(agent.upgrade(source.clone()).await.unwrap(), "All 2 nodes are done.");
        assert_eq!(cluster.os_image("n2"), "Bramble 0.2.0 (rpi-2)");
        let requests = cluster.take_requests();
        assert!(requests[0].1.starts_with("http://127.0.0.1:"), "{requests:?}");
        assert_eq!(requests[1].1, releases.path("bramble-rpi-3-0.2.0.update"));
        agent.upgrade(source).await.unwrap();
        assert!(cluster.take_requests().is_empty());
    }
}

#[tokio::test]
async fn master_without_a_card_upgrades_the_cards() {
    let releases = releases_for_mixed_boards().await;
    let agent = SimulatedAgent::new(releases, &[("n1", "Debian GNU/Linux 13 (trixie)"), MIXED_BOARDS[1]]);
    let SimulatedAgent { cluster, releases, .. } = &agent;
    let source = ClusterUpdateSource::Index(releases.path("update-index.json"));
    let result = agent.upgrade(source).await.unwrap();
    assert!(result.starts_with("1 of 2 nodes are done") && result.ends_with("on them: n1"), "{result}");
    assert_eq!(cluster.os_image("n2"), "Bramble 0.2.0 (rpi-2)");
}

#[tokio::test]
async fn address_with_a_placeholder_is_passed_to_the_nodes() {
    let releases = releases_for_mixed_boards().await;
    let agent = SimulatedAgent::new(releases, &MIXED_BOARDS);
    let SimulatedAgent { cluster, releases, .. } = &agent;
    let location = releases.url("bramble-{board}-0.2.0.update");
    agent.upgrade(bundle_source(location.clone())).await.unwrap();
    assert_eq!(cluster.take_requests(), ["n2", "n1"].map(|node| (node.to_owned(), location.clone())));
}

#[tokio::test]
async fn no_node_is_changed_unless_all_have_a_bundle() {
    let mut releases = TestReleases::start().await;
    releases.publish("rpi-3", "0.2.0");
    releases.publish("rpi-3", "0.0.9");
    std::fs::write(releases.path("notes.txt"), "private").unwrap();
    let bundle = std::fs::read(releases.path("bramble-rpi-3-0.2.0.update")).unwrap();
    std::fs::write(releases.path("half.update"), &bundle[..bundle.len() / 2]).unwrap();
    let agent = SimulatedAgent::new(releases, &MIXED_BOARDS);
    let SimulatedAgent { cluster, releases, .. } = &agent;
    for (source, expected) in [
        (bundle_source(releases.path("bramble-rpi-3-0.2.0.update")), "n2 has the board rpi-2"),
        (bundle_source(releases.path("bramble-{board}-0.2.0.update")), "bramble-rpi-2-0.2.0.update"),
        (bundle_source(releases.path("bramble-{board}-0.0.9.update")), "--allow-older"),
        (bundle_source(releases.path("notes.txt")), "not an update bundle"),
        (bundle_source(releases.path("half.update")), "half.update is incomplete"),
        (ClusterUpdateSource::Index(releases.url("update-index.json")), "no bundle for the board rpi-2"),
    ] {
        let error = agent.upgrade(source).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert!(cluster.take_requests().is_empty());
    }
}

/// A system on trial already reports the new version.
#[tokio::test]
async fn repeated_command_waits_for_a_node_on_trial_and_stops_if_it_fails() {
    let releases = releases_for_mixed_boards().await;
    let agent = SimulatedAgent::new(releases, &[MIXED_BOARDS[0], ("n2", "Bramble 0.2.0 (rpi-2)")]);
    let cluster = &agent.cluster;
    let request =
        UpgradeRequest { id: "0.2.0-ab#1".into(), from: "x".into(), uncordon: true, allow_older: false };
    cluster.set_request("n2", &request, UpgradeProgress::Running);
    assert_eq!(agent.upgrade(agent.local_index()).await.unwrap_err(), "running");
    cluster.set_request("n2", &request, UpgradeProgress::Failed("not healthy".into()));
    assert!(agent.direct(1).await.unwrap_err().starts_with("n2: not healthy"));
    assert!(cluster.take_requests().is_empty());
}

#[test]
fn failed_upgrade_gets_a_new_attempt() {
    let status = |id: &str, progress| UpgradeStatus {
        id: id.to_owned(),
        boot: "x".to_owned(),
        slot: "a".to_owned(),
        progress,
        rolled_back: false,
    };
    let failure = || UpgradeProgress::Failed("no space".to_owned());
    assert_eq!(current_attempt_id("2-ab", &[]), "2-ab#1");
    assert_eq!(current_attempt_id("2-ab", &[status("2-ab#1", UpgradeProgress::Running)]), "2-ab#1");
    assert_eq!(current_attempt_id("2-ab", &[status("1-cd#1", failure())]), "2-ab#1");
    let statuses = [status("2-ab#1", UpgradeProgress::Done), status("2-ab#1", failure())];
    assert_eq!(current_attempt_id("2-ab", &statuses), "2-ab#2");
    // The second attempt is already in progress.
    let statuses = [status("2-ab#1", failure()), status("2-ab#2", UpgradeProgress::Done)];
    assert_eq!(current_attempt_id("2-ab", &statuses), "2-ab#2");
}

#[test]
fn repeated_upgrade_recognizes_its_own_cordon() {
    let node = |value| serde_json::from_value::<Node>(value).unwrap();
    assert!(!is_cordoned_by_user(&node(json!({}))));
    assert!(is_cordoned_by_user(&node(json!({"spec": {"unschedulable": true}}))));
    assert!(!is_cordoned_by_user(&node(cordon_patch(true))), "the upgrade was interrupted while it drained");
}

#[test]
fn invalid_annotations_are_ignored() {
    let node: Node = serde_json::from_value(
        json!({"metadata": {"annotations": {UPGRADE_REQUEST_ANNOTATION: "not json"}}}),
    )
    .unwrap();
    assert_eq!(parse_annotation::<UpgradeRequest>(&node, UPGRADE_REQUEST_ANNOTATION), None);
}

async fn agent_with_request(accepts_new_risks: bool) -> SimulatedAgent {
    let agent = SimulatedAgent::new(releases_for_mixed_boards().await, &MIXED_BOARDS);
    agent.request(agent.local_index(), accepts_new_risks).await.unwrap();
    agent
}

#[tokio::test]
async fn restarted_agent_finishes_after_any_step_without_a_time_server() {
    for steps in 0..=4 {
        let mut agent = agent_with_request(false).await;
        agent.is_clock_set = false;
        assert_eq!(agent.direct(steps).await.unwrap_err(), "running");
        assert_eq!(agent.direct(10).await.unwrap(), "All 2 nodes are done.");
        assert_eq!((agent.take_requested_nodes().as_str(), *agent.backup_count.lock()), ("n2 n1", 1));
    }
}

#[tokio::test]
async fn failed_backup_and_new_problems_are_warnings_for_scripts() {
    let mut agent = agent_with_request(true).await;
    (agent.backup, agent.problems) = (Err("full".into()), list_of(&[("voltage", Blocks)]));
    agent.direct(10).await.unwrap();
    let messages = format!("{:?}", agent.stored_upgrade().messages);
    assert!(
        messages.contains("state was copied, because the backup failed: full")
            && messages.contains("voltage"),
        "{messages}"
    );
}

#[tokio::test]
async fn risk_stops_an_upgrade_in_a_terminal_until_the_user_has_accepted_it() {
    let mut agent = agent_with_request(false).await;
    agent.backup = Err("full".into());
    assert!(agent.direct(10).await.unwrap_err().contains("add --yes"));
    assert_eq!(agent.take_requested_nodes(), "");

    let mut agent = agent_with_request(false).await;
    agent.direct(2).await.unwrap_err();
    agent.problems = list_of(&[("PodsFail", BlocksIfNew), ("voltage", Blocks)]);
    agent.problems.silent_nodes.push("n2".into());
    assert!(agent.direct(20).await.unwrap_err().contains("PodsFail"));
    assert_eq!(agent.take_requested_nodes(), "n2");
    let plan = agent.request(agent.local_index(), false).await.unwrap();
    assert!(matches!(plan, ManualUpgradePlan::New { risks, .. } if risks.len() == 2));
    agent.direct(10).await.unwrap();
    assert_eq!(agent.take_requested_nodes(), "n1");
}

#[tokio::test]
async fn stop_request_ends_the_upgrade_before_the_next_node_and_the_next_command_continues() {
    let agent = agent_with_request(true).await;
    agent.direct(2).await.unwrap_err();
    agent.stored_upgrade().set_stop_request(&agent.cluster.client(), true).await.unwrap();
    assert_eq!(agent.direct(10).await.unwrap_err(), "interrupted");
    assert_eq!(agent.take_requested_nodes(), "n2");
    agent.upgrade(agent.local_index()).await.unwrap();
    assert_eq!(agent.take_requested_nodes(), "n1");
}

#[tokio::test]
async fn stop_request_interrupts_a_backup() {
    let mut agent = agent_with_request(true).await;
    agent.does_backup_hang = true;
    let stop = async {
        while *agent.backup_count.lock() == 0 {
            tokio::task::yield_now().await;
        }
        agent.stored_upgrade().set_stop_request(&agent.cluster.client(), true).await.unwrap();
    };
    assert_eq!(tokio::join!(agent.direct(2), stop).0.unwrap_err(), "interrupted");
}

#[tokio::test]
async fn second_command_watches_the_same_upgrade_and_refuses_another() {
    let mut agent = agent_with_request(true).await;
    agent.name = "n2";
    assert!(agent.request(agent.local_index(), true).await.unwrap_err().contains("already running on n1"));
    agent.name = "n1";
    let plan = agent.request(agent.local_index(), true).await.unwrap();
    assert!(matches!(plan, ManualUpgradePlan::Running(upgrade) if upgrade.directing_node == "n1"));
    agent.releases.publish("rpi-3", "0.3.0");
    assert!(agent.request(agent.local_index(), true).await.unwrap_err().contains("already running on n1"));
}

#[tokio::test]
async fn forgotten_upgrade_changes_no_node() {
    let agent = agent_with_request(true).await;
    *agent.minutes.lock() = 24 * 60;
    assert!(agent.direct(5).await.unwrap_err().contains("interrupted for too long"));
    assert_eq!(agent.take_requested_nodes(), "");

    // After a downgrade, the older agent has not ended the upgrade, and the older command has installed another version.
    let agent = agent_with_request(true).await;
    agent.direct(4).await.unwrap_err();
    assert_eq!(agent.take_requested_nodes(), "n2 n1");
    agent.cluster.set_request("n2", &request_with_id("0.3.0-cd#1"), UpgradeProgress::Done);
    assert!(agent.direct(5).await.unwrap_err().contains("removed or replaced"));
    assert_eq!(agent.take_requested_nodes(), "");
}

#[tokio::test]
async fn agent_serves_no_other_file_than_a_bundle() {
    let agent = agent_with_request(true).await;
    std::fs::write(agent.releases.path("bramble-rpi-2-0.2.0.update"), "private").unwrap();
    assert!(agent.direct(5).await.unwrap_err().starts_with("n2: cannot offer"));
    assert_eq!(agent.take_requested_nodes(), "");
}

#[tokio::test]
async fn watcher_reports_each_line_once_and_the_last_node_before_the_result() {
    let agent = agent_with_request(true).await;
    let (upgrade, client) = (agent.stored_upgrade(), agent.cluster.client());
    let (sender, lines) = std::sync::mpsc::channel();
    let progress = ProgressReporter::new(move |line| sender.send(line).unwrap());
    agent.cluster.answers.lock().insert("n1".into(), UpgradeProgress::Running);
    agent.direct(10).await.unwrap_err();
    agent.cluster.nodes.lock().insert("new".into(), json!({"metadata": {"name": "new"}}));
    let mut watcher = UpgradeWatcher::new(&upgrade);
    let event = watcher.next_event(&client, &progress).await.unwrap();
    let UpgradeEvent::LastNodeStarted(outcome) = event else { panic!("{event:?}") };
    assert!(outcome.done == ["n2"] && outcome.joined == ["new"], "{outcome}");
    let request = request_with_id(&outcome.pending.unwrap().request_id);
    agent.cluster.set_request("n1", &request, UpgradeProgress::Failed("no space".into()));
    let failure = ManualUpgradeResult::Failed(agent.direct(1).await.unwrap_err());
    assert_eq!(watcher.next_event(&client, &progress).await.unwrap(), UpgradeEvent::Ended(failure));
    assert_eq!(
        Vec::from_iter(lines.try_iter())[2..],
        [
            "n2: draining",
            "n2: upgrading",
            "waiting a minute for the pods before n1",
            "n1: draining",
            "n1: upgrading"
        ]
    );
}

fn request_with_id(id: &str) -> UpgradeRequest {
    UpgradeRequest { id: id.into(), from: "x".into(), uncordon: true, allow_older: false }
}

async fn read_status(agent: &SimulatedAgent, file_content: &str) -> Value {
    let root = tempfile::tempdir().unwrap();
    serde_json::from_str::<LastClusterUpgrade>(file_content).unwrap().write(root.path());
    json!(ClusterUpgradeStatus::read(root.path(), async { Ok(agent.cluster.client()) }).await)
}

#[tokio::test]
async fn status_follows_the_director_without_the_command() {
    let (agent, file) = (agent_with_request(true).await, r#"{"directed_by": "n1"}"#);
    agent.direct(2).await.unwrap_err();
    assert_eq!(read_status(&agent, file).await["description"], "running; n2: upgrading");
    agent.direct(10).await.unwrap();
    assert_eq!(
        read_status(&agent, file).await,
        json!({"state": "done", "description": "All 2 nodes are done."})
    );
}

#[tokio::test]
async fn status_shows_the_result_of_an_older_command() {
    let agent = SimulatedAgent::new(TestReleases::start().await, &MIXED_BOARDS);
    assert_eq!(read_status(&agent, r#"{"running": {"last_message": "x"}}"#).await["state"], "interrupted");
    let file = r#"{"ended": {"done": ["n2"], "without_card": [], "joined": [], "pending": {"node": "n1", "request_id": "2-ab#1"}}}"#;
    for (id, progress, state) in [
        ("2-ab#1", UpgradeProgress::Running, "running"),
        ("2-ab#1", UpgradeProgress::Done, "done"),
        ("2-ab#1", UpgradeProgress::Failed("full".into()), "failed"),
        ("3-cd#1", UpgradeProgress::Done, "unknown"),
    ] {
        agent.cluster.set_request("n1", &request_with_id(id), progress);
        assert_eq!(read_status(&agent, file).await["state"], state);
    }
}
