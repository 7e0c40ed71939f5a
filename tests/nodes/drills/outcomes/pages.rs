//! Drills for sites whose application answers, but whose visitors do not get their page.

use crate::drills::harness::{Application, DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn failing_pages() { DrillCluster::start("drill-pages", "--nodes 1") } run_side_by_side {
        missing_start_page => [RequestsFail],
        redirect_loop => [RequestsFail],
        wrong_allow_list => [RequestsFail],
        wrong_protocol => [RequestsFail],
        broken_sign_in => [RequestsFail],
    }
}

fn repair_with_explanation(drill: &mut DrillRun<'_>, text: &str) {
    let problems = drill.repair();
    assert!(problems.iter().any(|problem| problem.explanation.contains(text)), "{problems:?}");
}

fn annotate_site(drill: &mut DrillRun<'_>, name: &str, value: &str) {
    drill.deploy(Application::default().with_site());
    let command = format!("kubectl annotate ingress app nginx.ingress.kubernetes.io/{name}");
    drill.run(&format!("{command}={value}"));
    drill.can_correct("Ingress", "app", &format!("{command}-"));
}

fn missing_start_page(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_site());
    drill.run("kubectl exec deployment/app -- mv /data/index.html /data/saved");
    drill.can_correct("Ingress", "app", "kubectl exec deployment/app -- mv /data/saved /data/index.html");
    repair_with_explanation(drill, "404");
}

fn redirect_loop(drill: &mut DrillRun<'_>) {
    annotate_site(drill, "permanent-redirect", "http://redirect-loop.test");
    repair_with_explanation(drill, "in a loop");
}

fn wrong_allow_list(drill: &mut DrillRun<'_>) {
    annotate_site(drill, "whitelist-source-range", "192.0.2.0/24");
    repair_with_explanation(drill, "403");
}

fn wrong_protocol(drill: &mut DrillRun<'_>) {
    annotate_site(drill, "backend-protocol", "HTTPS");
    drill.repair();
}

fn broken_sign_in(drill: &mut DrillRun<'_>) {
    annotate_site(drill, "auth-url", "http://app.broken-sign-in.svc.cluster.local/typo");
    repair_with_explanation(drill, "sign-in service");
}
