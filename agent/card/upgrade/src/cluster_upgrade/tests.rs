//! Upgrades clusters whose API and agents are simulated. The agents download and verify real bundles.

use super::*;
use crate::testing::{SimulatedCluster, TestReleases};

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
    let cluster = SimulatedCluster::new(&releases, &[MIXED_BOARDS, others].concat());
    let source = ClusterUpdateSource::Index(releases.url("update-index.json"));
    let result = cluster.upgrade(source.clone()).await.unwrap();
    assert!(result.starts_with("3 of 4 nodes are done") && result.ends_with("on them: pc"), "{result}");
    let expected = [("n2", "bramble-rpi-2-0.2.0.update"), ("n1", "bramble-rpi-3-0.2.0.update")];
    assert_eq!(cluster.take_requests(), expected.map(|(node, name)| (node.to_owned(), releases.url(name))));
    cluster.upgrade(source).await.unwrap();
    assert!(cluster.take_requests().is_empty());
}

#[tokio::test]
async fn other_nodes_fetch_local_files_from_this_node() {
    let releases = releases_for_mixed_boards().await;
    for source in [
        bundle_source(releases.path("bramble-{board}-0.2.0.update")),
        ClusterUpdateSource::Index(releases.path("update-index.json")),
    ] {
        let cluster = SimulatedCluster::new(&releases, &MIXED_BOARDS);
        assert_eq!(cluster.upgrade(source.clone()).await.unwrap(), "All 2 nodes are done.");
        assert_eq!(cluster.os_image("n2"), "Bramble 0.2.0 (rpi-2)");
        let requests = cluster.take_requests();
        assert!(requests[0].1.starts_with("http://127.0.0.1:"), "{requests:?}");
        assert_eq!(requests[1].1, releases.path("bramble-rpi-3-0.2.0.update"));
        cluster.upgrade(source).await.unwrap();
        assert!(cluster.take_requests().is_empty());
    }
}

#[tokio::test]
async fn master_without_a_card_upgrades_the_cards() {
    let releases = releases_for_mixed_boards().await;
    let cluster =
        SimulatedCluster::new(&releases, &[("n1", "Debian GNU/Linux 13 (trixie)"), MIXED_BOARDS[1]]);
    let source = ClusterUpdateSource::Index(releases.path("update-index.json"));
    let result = cluster.upgrade(source).await.unwrap();
    assert!(result.starts_with("1 of 2 nodes are done") && result.ends_with("on them: n1"), "{result}");
    assert_eq!(cluster.os_image("n2"), "Bramble 0.2.0 (rpi-2)");
}

#[tokio::test]
async fn address_with_a_placeholder_is_passed_to_the_nodes() {
    let releases = releases_for_mixed_boards().await;
    let cluster = SimulatedCluster::new(&releases, &MIXED_BOARDS);
    let location = releases.url("bramble-{board}-0.2.0.update");
    cluster.upgrade(bundle_source(location.clone())).await.unwrap();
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
    let cluster = SimulatedCluster::new(&releases, &MIXED_BOARDS);
    for (source, expected) in [
        (bundle_source(releases.path("bramble-rpi-3-0.2.0.update")), "n2 has the board rpi-2"),
        (bundle_source(releases.path("bramble-{board}-0.2.0.update")), "bramble-rpi-2-0.2.0.update"),
        (bundle_source(releases.path("bramble-{board}-0.0.9.update")), "--allow-older"),
        (bundle_source(releases.path("notes.txt")), "not an update bundle"),
        (bundle_source(releases.path("half.update")), "half.update is incomplete"),
        (ClusterUpdateSource::Index(releases.url("update-index.json")), "no bundle for the board rpi-2"),
    ] {
        let error = cluster.upgrade(source).await.unwrap_err();
        assert!(error.contains(expected), "{error}");
        assert!(cluster.take_requests().is_empty());
    }
}

/// A system on trial already reports the new version.
#[tokio::test]
async fn repeated_command_waits_for_a_node_on_trial_and_stops_if_it_fails() {
    let releases = releases_for_mixed_boards().await;
    let cluster = SimulatedCluster::new(&releases, &[MIXED_BOARDS[0], ("n2", "Bramble 0.2.0 (rpi-2)")]);
    let request =
        UpgradeRequest { id: "0.2.0-ab#1".into(), from: "x".into(), uncordon: true, allow_older: false };
    cluster.set_request("n2", &request, UpgradeProgress::Running);
    let fail_trial = async {
        sleep(POLL_INTERVAL / 2).await;
        cluster.set_request("n2", &request, UpgradeProgress::Failed("not healthy".into()));
    };
    let source = ClusterUpdateSource::Index(releases.path("update-index.json"));
    let (result, ()) = tokio::join!(cluster.upgrade(source), fail_trial);
    assert!(result.unwrap_err().starts_with("n2: not healthy"));
    assert!(cluster.take_requests().is_empty());
}

#[tokio::test]
async fn outcome_leads_to_the_result_of_the_local_node() {
    let releases = releases_for_mixed_boards().await;
    let cluster = SimulatedCluster::new(&releases, &MIXED_BOARDS);
    let (task_cluster, source) =
        (cluster.clone(), ClusterUpdateSource::Index(releases.path("update-index.json")));
    // An agent runs the upgrade as a task, which has to be `Send`.
    let outcome = tokio::spawn(async move { task_cluster.run(source).await }).await.unwrap().unwrap();
    assert_eq!(outcome.to_string(), "1 of 2 nodes are done. The last one is n1.");
    let (pending, client) = (outcome.pending.unwrap(), cluster.client());
    assert_eq!(pending.read_progress(&client).await.unwrap(), Some(UpgradeProgress::Done));

    let mut request = UpgradeRequest {
        id: pending.request_id.clone(),
        from: "x".into(),
        uncordon: true,
        allow_older: false,
    };
    cluster.set_request("n1", &request, UpgradeProgress::Failed("no space".into()));
    assert!(pending.wait_for_failure(&client).await.to_string().starts_with("n1: no space"));
    request.id = "0.3.0-cd#1".into();
    cluster.set_request("n1", &request, UpgradeProgress::Done);
    assert_eq!(pending.read_progress(&client).await.unwrap(), None);
}

#[test]
fn failed_upgrade_gets_a_new_attempt() {
    let status = |id: &str, progress| UpgradeStatus {
        id: id.to_owned(),
        boot: "x".to_owned(),
        slot: "a".to_owned(),
        progress,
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
fn result_names_nodes_without_a_card() {
    let node = |name: &str, slot: &str| -> Node {
        let status =
            json!({"id": "x", "boot": "", "slot": slot, "progress": UpgradeProgress::Done}).to_string();
        serde_json::from_value(
            json!({"metadata": {"name": name, "annotations": {UPGRADE_STATUS_ANNOTATION: status}}}),
        )
        .unwrap()
    };
    let targets =
        |names: [&str; 2]| BTreeMap::from(names.map(|name| (name.to_owned(), NodeTarget::UpToDate)));
    let describe_result = |nodes: &[Node], targets: &BTreeMap<String, NodeTarget>| {
        ClusterUpgradeOutcome::new(nodes, targets, None).to_string()
    };
    let result = describe_result(&[node("n1", "a"), node("new", "a")], &targets(["n1", "n2"]));
    assert!(result.ends_with("run the command again: new"), "{result}");
    assert_eq!(
        describe_result(&[node("n1", "a"), node("n2", "b")], &targets(["n1", "n2"])),
        "All 2 nodes are done."
    );
    let result = describe_result(&[node("n1", "a"), node("pc", "")], &targets(["n1", "pc"]));
    assert!(result.starts_with("1 of 2 nodes are done") && result.ends_with("on them: pc"), "{result}");
}

#[test]
fn invalid_annotations_are_ignored() {
    let node: Node = serde_json::from_value(
        json!({"metadata": {"annotations": {UPGRADE_REQUEST_ANNOTATION: "not json"}}}),
    )
    .unwrap();
    assert_eq!(parse_annotation::<UpgradeRequest>(&node, UPGRADE_REQUEST_ANNOTATION), None);
}
