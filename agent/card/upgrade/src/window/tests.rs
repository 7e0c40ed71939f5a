//! Runs automatic updates on a simulated cluster with a simulated clock.

use agent_socket::{ProblemList, ProgressReporter};
use jiff::SignedDuration;
use problem_kinds::ProblemSeverity;
use problem_kinds::UpdateImpact::{Blocks, BlocksAfterBackup, BlocksIfNew, Harmless};
use update_bundle::ReleaseNotice;

use super::decisions::find_risks;
use super::*;
use crate::annotations::{ROLLBACK_REASON, UpgradeProgress, cordon_patch};
use crate::cluster_upgrade::{patch_node, record_fall_back, upgrade_node};
use crate::testing::{SimulatedAgent, TestReleases, list_of};

const WEEK_MINUTES: i64 = 7 * 24 * 60;

impl SimulatedAgent {
    async fn start() -> Self {
        let mut releases = TestReleases::start().await;
        releases.publish("rpi-3", "0.2.0");
        let card = "Bramble 0.1.0 (rpi-3)";
        let leader = Self::new(releases, &[("n1", card), ("n2", card), ("n3", card), ("pc", "Debian")]);
        leader.set_window(Some("sun 03:00 UTC")).await;
        leader
    }

    async fn set_window(&self, text: Option<&str>) {
        let mut record = self.record().await;
        let window = text.map(|text| WeeklyWindow::parse(text, None).unwrap());
        record.change_settings(window.map(|window| UpdateWindowSettings { window, index: None })).unwrap();
        record.write(&self.cluster.client()).await.unwrap();
    }

    async fn record(&self) -> UpdateWindowRecord {
        UpdateWindowRecord::read(&self.cluster.client()).await.unwrap()
    }

    /// Leads for some minutes with a new director, and returns the nodes that got a request.
    async fn lead(&self, minutes: u32) -> String {
        let (mut director, client) = (UpdateDirector::new(self), self.cluster.client());
        for _ in 0..minutes {
            if self.record().await.needs_step(self.now()) {
                director.run_step(&client).await.unwrap();
            }
            *self.minutes.lock() += 1;
        }
        self.take_requested_nodes()
    }

    async fn lead_in_week(&self, week: i64) -> String {
        *self.minutes.lock() = week * WEEK_MINUTES;
        self.lead(15).await
    }

    async fn assert_result(&self, outcome: UpdateOutcome, text: &str) {
        let result = self.record().await.state.last_result.unwrap();
        assert!(result.outcome == outcome && result.message.contains(text), "{result:?}");
    }

    async fn upgrade_manually(&self) -> Result<String, String> {
        self.upgrade(self.local_index()).await
    }
}

#[tokio::test]
async fn release_is_installed_in_the_window_after_one_backup() {
    let leader = SimulatedAgent::start().await;
    *leader.minutes.lock() = 120;
    assert_eq!(leader.lead(10).await, "");
    assert_eq!(leader.lead_in_week(1).await, "n2 n3 n1");
    assert_eq!(leader.lead_in_week(2).await, "");
    assert_eq!(*leader.backup_count.lock(), 1);
    for text in ["0.2.0 was installed on n1, n2, n3.", "Volumes were not backed up", "without a card: pc"] {
        leader.assert_result(UpdateOutcome::Installed, text).await;
    }
}

#[tokio::test]
async fn next_leader_finishes_the_same_release_after_any_step() {
    for steps in 1..=6 {
        let mut leader = SimulatedAgent::start().await;
        let first_nodes = leader.lead(steps).await;
        leader.name = "n3";
        leader.releases.publish("rpi-3", "0.3.0");
        assert_eq!(format!("{first_nodes} {}", leader.lead(15).await).split_whitespace().count(), 3);
        assert_eq!(leader.cluster.os_image("n1"), "Bramble 0.2.0 (rpi-3)");
        assert_eq!(*leader.backup_count.lock(), 1);
        leader.assert_result(UpdateOutcome::Installed, "0.2.0").await;
    }
}

#[tokio::test]
async fn rollback_stops_updates_until_the_next_release() {
    let mut leader = SimulatedAgent::start().await;
    leader
        .cluster
        .answers
        .lock()
        .insert("n2".into(), UpgradeProgress::Failed(format!("{ROLLBACK_REASON}: x")));
    assert_eq!(leader.lead(2).await, "n2");
    leader.cluster.answers.lock().clear();
    assert_eq!(leader.lead(10).await, "");
    assert_eq!(leader.lead_in_week(1).await, "");
    leader.assert_result(UpdateOutcome::RolledBack, "0.2.0 was rolled back on n2").await;
    leader.releases.publish("rpi-3", "0.2.1");
    assert_eq!(leader.lead_in_week(2).await, "n2 n3 n1");
}

#[tokio::test]
async fn fallback_after_an_upgrade_of_one_node_stops_updates_until_the_next_release() {
    let mut leader = SimulatedAgent::start().await;
    let client = leader.cluster.client();
    assert_eq!(leader.lead(15).await, "n2 n3 n1");
    let node = leader.cluster.node("n2");
    record_fall_back(&client, "n2", "0.2.0").await.unwrap();
    assert_eq!(leader.cluster.node("n2"), node, "the agent reports the fallback from a requested version");

    leader.releases.publish("rpi-3", "0.3.0");
    record_fall_back(&client, "n2", "0.3.0").await.unwrap();
    assert_eq!(leader.lead_in_week(1).await, "");
    leader.assert_result(UpdateOutcome::RolledBack, "0.3.0 was rolled back on n2").await;
    leader.releases.publish("rpi-3", "0.3.1");
    assert_eq!(leader.lead_in_week(2).await, "n2 n3 n1");
}

#[tokio::test]
async fn failed_download_is_repeated_in_the_next_window() {
    let leader = SimulatedAgent::start().await;
    leader.cluster.answers.lock().insert("n3".into(), UpgradeProgress::Failed("connection lost".into()));
    assert_eq!(leader.lead(20).await, "n2 n3");
    leader.assert_result(UpdateOutcome::Failed, "failed on n3").await;
    leader.cluster.answers.lock().clear();
    assert_eq!(leader.lead_in_week(1).await, "n3 n1");
}

#[tokio::test]
async fn node_that_does_not_return_stops_this_update_and_the_next() {
    let leader = SimulatedAgent::start().await;
    leader.cluster.answers.lock().insert("n2".into(), UpgradeProgress::Running);
    assert_eq!(leader.lead(70).await, "n2");
    leader.assert_result(UpdateOutcome::Failed, "failed on n2").await;
    assert_eq!(leader.lead_in_week(1).await, "");
    leader.assert_result(UpdateOutcome::HeldBack, "Another upgrade of n2").await;
    leader.cluster.nodes.lock().remove("n2");
    assert_eq!(leader.lead_in_week(2).await, "");
    leader.assert_result(UpdateOutcome::HeldBack, "did not work on n2").await;
}

#[tokio::test]
async fn drained_node_does_not_reboot_after_another_node_has_failed() {
    let cluster = &SimulatedAgent::start().await.cluster;
    let nodes = cluster.nodes.clone();
    let fail_other_node = ProgressReporter::new(move |_| {
        nodes.lock().get_mut("n3").unwrap()["status"]["conditions"][0]["status"] = "Unknown".into();
    });
    upgrade_node(&cluster.client(), "n2", "id", String::new(), false, &fail_other_node).await.unwrap_err();
    assert!(cluster.take_requests().is_empty() && cluster.node("n2")["spec"]["unschedulable"].is_null());
}

#[tokio::test]
async fn failed_backup_is_a_problem_until_the_owner_upgrades() {
    let mut leader = SimulatedAgent::start().await;
    leader.backup = Err("the disk is full".into());
    assert_eq!(leader.lead(10).await, "");
    leader.assert_result(UpdateOutcome::HeldBack, "backup failed").await;
    leader.upgrade_manually().await.unwrap();
    leader.lead(1).await;
    assert_eq!(leader.record().await.state.last_result, None);
}

#[tokio::test]
async fn update_begins_when_its_obstacles_end_within_the_window() {
    let mut leader = SimulatedAgent::start().await;
    std::fs::remove_file(leader.releases.path("update-index.json")).unwrap();
    assert_eq!(leader.lead(3).await, "");
    leader.assert_result(UpdateOutcome::Failed, "could not look for").await;
    let (record, now) = (leader.record().await, leader.now());
    assert!(
        record.find_fault(now).is_none() && record.find_fault(now + SignedDuration::from_hours(1)).is_some()
    );
    leader.releases.publish("rpi-3", "0.2.1");
    leader.is_clock_set = false;
    assert_eq!(leader.lead(3).await, "");
    leader.assert_result(UpdateOutcome::HeldBack, "No time server").await;
    (leader.is_clock_set, leader.problems) = (true, list_of(&[("voltage", Blocks)]));
    assert_eq!(leader.lead(3).await, "");
    leader.assert_result(UpdateOutcome::HeldBack, "voltage").await;
    leader.problems = list_of(&[("PodsFail", BlocksIfNew)]);
    assert_eq!(leader.lead(10).await, "n2 n3 n1");
}

#[tokio::test]
async fn application_that_fails_after_the_first_node_stops_the_update() {
    let mut leader = SimulatedAgent::start().await;
    assert_eq!(leader.lead(3).await, "n2");
    leader.problems = list_of(&[("PodsFail", BlocksIfNew)]);
    assert_eq!(leader.lead(125).await, "");
    leader.assert_result(UpdateOutcome::HeldBack, "PodsFail").await;
    assert_eq!(leader.lead_in_week(1).await, "");
    leader.problems = list_of(&[("UpdateHeldBack", Harmless)]);
    assert_eq!(leader.lead_in_week(2).await, "n3 n1");
}

#[tokio::test]
async fn long_power_cut_during_a_drain_postpones_the_update_and_leaves_no_cordon() {
    let leader = SimulatedAgent::start().await;
    assert_eq!(leader.lead(2).await, "n2");
    let (mut record, client) = (leader.record().await, leader.cluster.client());
    record.state.running.as_mut().unwrap().current_node = Some("n3".into());
    record.write(&client).await.unwrap();
    patch_node(&client, "n3", cordon_patch(true)).await.unwrap();
    *leader.minutes.lock() = 9 * 60;
    assert_eq!(leader.lead(10).await, "");
    assert!(leader.cluster.node("n3")["spec"]["unschedulable"].is_null());
    leader.assert_result(UpdateOutcome::HeldBack, "interrupted").await;
    assert_eq!(leader.lead_in_week(1).await, "n3 n1");
}

#[tokio::test]
async fn manual_upgrade_is_refused_until_the_update_is_turned_off() {
    let leader = SimulatedAgent::start().await;
    assert_eq!(leader.lead(2).await, "n2");
    assert!(leader.upgrade_manually().await.unwrap_err().contains("an automatic update is running"));
    leader.set_window(None).await;
    assert_eq!(leader.lead(10).await, "");
    assert!(leader.record().await.is_off());
    leader.upgrade_manually().await.unwrap();
}

#[test]
fn unknown_problems_are_risks() {
    let is_risk = |list: ProblemList| !find_risks(&[], &list, None, true).is_empty();
    assert!(!is_risk(list_of(&[])));
    assert!(is_risk(ProblemList { is_complete: false, ..list_of(&[]) }));
    assert!(is_risk(ProblemList { silent_nodes: vec!["n2".into()], ..list_of(&[]) }));
}

#[tokio::test]
async fn failed_backup_is_repeated_in_the_same_window_although_it_is_a_problem() {
    let mut leader = SimulatedAgent::start().await;
    leader.backup = Err("the server is off".into());
    assert_eq!(leader.lead(1).await, "");
    (leader.backup, leader.problems) =
        (Ok(UpdateBackup::StateAndVolumes), list_of(&[("BackupFailed", BlocksAfterBackup)]));
    assert_eq!(leader.lead(5).await, "", "no node reboots while a volume lacks its backup");
    assert_eq!(*leader.backup_count.lock(), 2);
    leader.problems = list_of(&[]);
    assert_eq!(leader.lead(10).await, "n2 n3 n1");
}

#[tokio::test]
async fn window_waits_for_a_manual_upgrade() {
    let leader = SimulatedAgent::start().await;
    leader.request(leader.local_index(), true).await.unwrap();
    assert_eq!(leader.lead(5).await, "");
    leader.assert_result(UpdateOutcome::HeldBack, "A manual upgrade is running on n1").await;
}

#[tokio::test]
async fn manual_upgrade_yields_to_an_update_that_an_older_leader_has_begun() {
    let leader = SimulatedAgent::start().await;
    leader.request(leader.local_index(), true).await.unwrap();
    let mut record = leader.record().await;
    let update =
        r#"{"nodes": {}, "backup": "stateOnly", "earlierProblems": [], "deadline": "2500-01-01T00:00:00Z"}"#;
    record.state.running = Some(serde_json::from_str(update).unwrap());
    record.write(&leader.cluster.client()).await.unwrap();
    assert!(leader.direct(20).await.unwrap_err().contains("an automatic update is running"));
    assert_eq!(leader.take_requested_nodes(), "");
}

fn outage_of(application: &str) -> ProblemList {
    let mut list = list_of(&[(application, BlocksIfNew)]);
    (list.problems[0].severity, list.problems[0].headline) =
        (ProblemSeverity::Down, format!("{application} is down"));
    list
}

#[tokio::test]
async fn outage_after_any_node_returns_the_updated_nodes_to_their_version() {
    for (minutes, updated, returned) in
        [(3, "n2", "n2-back"), (5, "n2 n3", "n2-back n3-back"), (7, "n2 n3 n1", "n2-back n3-back n1-back")]
    {
        let mut leader = SimulatedAgent::start().await;
        assert_eq!(leader.lead(minutes).await, updated);
        leader.problems = outage_of("shop");
        assert_eq!(leader.lead(30).await, returned);
        leader.assert_result(UpdateOutcome::RolledBack, "was rolled back, so no node gets it").await;
        leader.assert_result(UpdateOutcome::RolledBack, "shop is down").await;
        leader.problems = list_of(&[]);
        assert_eq!(leader.lead_in_week(1).await, "");
        leader.releases.publish("rpi-3", "0.2.1");
        assert_eq!(leader.lead_in_week(2).await, "n2 n3 n1");
    }
}

#[tokio::test]
async fn short_earlier_and_muted_outages_keep_the_update() {
    let mut leader = SimulatedAgent::start().await;
    leader.problems = outage_of("blog");
    assert_eq!(leader.lead(7).await, "n2 n3 n1");
    leader.problems.problems.extend(outage_of("shop").problems);
    assert_eq!(leader.lead(14).await, "");
    assert!(leader.record().await.is_updating(leader.now()));
    leader.problems.problems[1].is_muted = true;
    assert_eq!(leader.lead(30).await, "");
    leader.assert_result(UpdateOutcome::Installed, "0.2.0").await;
}

#[tokio::test]
async fn update_that_could_not_be_checked_says_so() {
    for (minutes, problems, warning) in [
        (7, ProblemList::default(), "not known whether all applications work"),
        (7, list_of(&[("not ready yet", BlocksIfNew)]), "not known whether all applications work"),
        (9 * 60, outage_of("shop"), "shop is down. To return to the previous version"),
    ] {
        let mut leader = SimulatedAgent::start().await;
        leader.lead(7).await;
        (*leader.minutes.lock(), leader.problems) = (minutes, problems);
        assert_eq!(leader.lead(125).await, "");
        leader.assert_result(UpdateOutcome::Installed, warning).await;
    }
}

#[tokio::test]
async fn outage_counts_after_a_milder_problem_and_after_a_failed_node() {
    let mut leader = SimulatedAgent::start().await;
    leader.problems = list_of(&[("shop", BlocksIfNew)]);
    leader.cluster.answers.lock().insert("n3".into(), UpgradeProgress::Failed("connection lost".into()));
    assert_eq!(leader.lead(4).await, "n2 n3");
    leader.problems = outage_of("shop");
    assert_eq!(leader.lead(30).await, "n2-back");
}

#[tokio::test]
async fn fallback_waits_for_the_clock_and_for_risks() {
    let mut leader = SimulatedAgent::start().await;
    leader.lead(7).await;
    (leader.problems, leader.is_clock_set) = (outage_of("shop"), false);
    assert_eq!(leader.lead(30).await, "");
    leader.is_clock_set = true;
    leader.problems.problems.extend(list_of(&[("voltage", Blocks)]).problems);
    assert_eq!(leader.lead(30).await, "");
    leader.problems = list_of(&[]);
    assert_eq!(leader.lead(10).await, "n2-back n3-back n1-back");
}

#[tokio::test]
async fn failed_fallback_names_the_nodes_that_keep_the_update() {
    let mut leader = SimulatedAgent::start().await;
    leader.lead(7).await;
    leader.problems = outage_of("shop");
    leader.cluster.answers.lock().insert("n3".into(), UpgradeProgress::Failed("no system".into()));
    assert_eq!(leader.lead(40).await, "n2-back n3-back");
    leader.assert_result(UpdateOutcome::RolledBack, "--fall-back` on n1, n3.").await;
}

#[tokio::test]
async fn next_leader_finishes_a_fallback_after_any_step() {
    for minutes in 16..=22 {
        let mut leader = SimulatedAgent::start().await;
        leader.lead(7).await;
        leader.problems = outage_of("shop");
        let first_nodes = leader.lead(minutes).await;
        (leader.name, leader.problems) = ("n3", list_of(&[]));
        assert_eq!(format!("{first_nodes} {}", leader.lead(10).await).split_whitespace().count(), 3);
        leader.assert_result(UpdateOutcome::RolledBack, "was rolled back").await;
    }
}

#[tokio::test]
async fn notice_of_a_skipped_release_holds_the_update_until_the_owner_agrees() {
    let mut leader = SimulatedAgent::start().await;
    let notice = |version: &str| ReleaseNotice { version: version.into(), text: format!("text {version}\n") };
    leader.releases.notices = ["0.1.0", "0.10.0", "0.2.0"].map(notice).into();
    leader.releases.publish("rpi-3", "0.11.0");
    assert_eq!(leader.lead(10).await, "");
    assert_eq!(*leader.backup_count.lock(), 0);
    let mut record = leader.record().await;
    let fault = record.find_fault(leader.now()).unwrap();
    assert_eq!(fault.detail, "Notice of version 0.2.0: text 0.2.0\nNotice of version 0.10.0: text 0.10.0");
    assert!(fault.remedy().to_string().contains("`kube-config upgrade --agree 0.10.0`"));
    record.agree_to_notices("0.2.0").unwrap_err();
    record.agree_to_notices("0.10.0").unwrap();
    record.write(&leader.cluster.client()).await.unwrap();
    assert_eq!(leader.lead(15).await, "n2 n3 n1");
}

#[tokio::test]
async fn server_cannot_change_or_remove_a_notice() {
    for (original, forged) in
        [("first text", "other text"), ("boot/notices/0.3.0.txt\0", "boot/notices/0.0.1.txt\0")]
    {
        let mut leader = SimulatedAgent::start().await;
        leader.releases.notices = vec![ReleaseNotice { version: "0.3.0".into(), text: "first text".into() }];
        leader.releases.publish("rpi-3", "0.3.0");
        let path = leader.releases.path("bramble-rpi-3-0.3.0.update");
        let mut bytes = std::fs::read(&path).unwrap();
        let start = bytes.windows(original.len()).position(|part| part == original.as_bytes()).unwrap();
        bytes[start..][..forged.len()].copy_from_slice(forged.as_bytes());
        std::fs::write(path, bytes).unwrap();
        assert_eq!(leader.lead(5).await, "");
        leader.assert_result(UpdateOutcome::Failed, "could not look for").await;
    }
}
