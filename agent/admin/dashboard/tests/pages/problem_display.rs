//! Tests of how the page shows severities, remedies, muted problems and the last 30 days.

use agent_socket::{HistoryEntry, HistoryEntryKind};
use jiff::Timestamp;
use machine_monitor::MountedDisk;
use problem_kinds::{
    ObjectFault, OwnerInput, PhysicalTask, ProblemKind, ProblemSeverity, Remedy, RemedyCommand,
};
use serde_json::json;

use crate::{TestDashboard, assert_contains, test_dashboard};

fn fault(name: &str, severity: ProblemSeverity) -> ObjectFault {
    ObjectFault::new(ProblemKind::CertificateExpired, "Gadget", "default", name).with_severity(severity)
}

fn dashboard_with_faults(faults: Vec<ObjectFault>) -> TestDashboard {
    let dashboard = test_dashboard();
    dashboard
        .api
        .machines
        .send_modify(|state| (state.are_machines_healthy, state.object_faults) = (true, faults));
    dashboard
}

#[tokio::test(start_paused = true)]
async fn advice_and_muted_problems_do_not_need_attention() {
    let dashboard = dashboard_with_faults(vec![
        fault("a", ProblemSeverity::Advice),
        fault("b", ProblemSeverity::AtRisk),
        fault("c", ProblemSeverity::Down),
    ]);
    let problems = dashboard.status_items("problems").await;
    assert_eq!(
        Vec::from_iter(problems.iter().map(|problem| &problem["severity"])),
        ["down", "atRisk", "advice"]
    );
    let ids = [0, 1].map(|index| problems[index]["id"].as_str().unwrap().to_owned());
    assert_contains(
        &dashboard.get_text("/").await,
        &["<title>(2) ", &format!("kube-config mute {}", ids[0])],
    );

    let mut stream = dashboard.open_event_stream().await;
    dashboard
        .api
        .machines
        .send_modify(|state| state.ledger.muted_ids.0 = [format!("{}@down", ids[0]), ids[1].clone()].into());
    let html = stream.wait_for_section("problems", "Muted <small>2<").await;
    assert_contains(&html, &["Advice <small>1<", &format!("kube-config unmute {}", ids[0])]);
    assert!(!html.contains("Needs attention") && !html.contains("bad\""), "{html}");
    assert_contains(&dashboard.get_text("/").await, &["<title>Bramble"]);
    assert_contains(
        &dashboard.get_text("/metrics").await,
        &[
            "\nbramble_problems 3\n",
            r#"{severity="down",muted="true"} 1"#,
            r#"{severity="down",muted="false"} 0"#,
        ],
    );
}

#[tokio::test(start_paused = true)]
async fn steps_have_their_commands_on_the_page_and_in_the_api() {
    let remedy = Remedy::new()
        .physical("Switch pi-101 on", PhysicalTask::PowerOn)
        .correct_object("Correct `size`", "Gadget", "default", "a")
        .correct_file("Correct the file", "/etc/a")
        .run("Stop", RemedyCommand::new("stop").arg("<b>"))
        .then_run("Start", RemedyCommand::new("start").prefixed_input("on=", OwnerInput::NodeName))
        .on_node("pi-101");
    let dashboard =
        dashboard_with_faults(vec![fault("a", ProblemSeverity::Down).with_remedy(remedy.clone())]);
    assert_eq!(dashboard.status_items("problems").await[0]["remedy"], json!(remedy));
    let page = dashboard.get_text("/").await;
    let steps = page.split_once("<ol").unwrap().1.split_once("</ol>").unwrap().0;
    assert_eq!(steps.matches("<li>").count(), 4, "{steps}");
    assert_contains(
        steps,
        &["<code>size</code>", "on pi-101</small> <code>stop &#39;&#60;b&#62;&#39;<", "on=NODE<"],
    );
}

#[tokio::test(start_paused = true)]
async fn api_names_a_faulty_disk() {
    let dashboard = test_dashboard();
    let disk = MountedDisk { device: "sda1".into(), errors: 3, ..MountedDisk::default() };
    dashboard.api.machines.send_modify(|state| state.faulty_disks = vec![disk]);
    assert_contains(&dashboard.get_text("/api/status").await, &[r#""device":"sda1""#]);
}

#[tokio::test(start_paused = true)]
async fn page_shows_the_history_and_the_test_restore_of_a_cluster_without_volumes() {
    let (dashboard, time) = (test_dashboard(), Timestamp::now().as_second() - 9 * 3600);
    let summary = "<web>\r was down".to_owned();
    let outage = HistoryEntry { kind: HistoryEntryKind::Outage, time, duration_seconds: Some(720), summary };
    dashboard.api.machines.send_modify(|state| {
        state.ledger.history = vec![outage; 7];
        state.ledger.restore_proved_at = Some(time);
    });
    assert_contains(
        &dashboard.get_text("/").await,
        &["Last 30 days <", "no volumes", "restore tested 9h ago"],
    );
    let html = dashboard.open_event_stream().await.wait_for_section("history", "outage").await;
    assert_contains(&html, &["&#60;web&#62;\u{fffd} was down <small>for 12m<", "2 more"]);
    assert_eq!(dashboard.status_items("history").await[0]["durationSeconds"], 720);
}
