//! Drills for sites whose application answers, but whose visitors do not get their page.

use crate::drills::harness::{Application, DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn failing_pages() { DrillCluster::start("drill-pages", "--nodes 1") } run_side_by_side {
        refused_host => [RequestsFail],
        redirect_loop => [RequestsFail],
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

/// Django answers like this for a host that its settings do not name.
fn refused_host(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_site());
    let script = "mkdir /data/cgi-bin; cd /data; mv index.html saved; \
                  printf \"#!/bin/sh\\necho Status: 400 Bad Request; echo\" >cgi-bin/index.cgi; chmod +x cgi-bin/*";
    drill.run(&format!("kubectl exec deployment/app -- sh -c '{script}'"));
    drill.can_correct("Ingress", "app", "kubectl exec deployment/app -- mv /data/saved /data/index.html");
    repair_with_explanation(drill, "400");
}

fn redirect_loop(drill: &mut DrillRun<'_>) {
    annotate_site(drill, "permanent-redirect", "http://redirect-loop.test");
    repair_with_explanation(drill, "in a loop");
}

fn wrong_protocol(drill: &mut DrillRun<'_>) {
    annotate_site(drill, "backend-protocol", "HTTPS");
    drill.repair();
}

fn broken_sign_in(drill: &mut DrillRun<'_>) {
    annotate_site(drill, "auth-url", "http://app.broken-sign-in.svc.cluster.local/typo");
    repair_with_explanation(drill, "sign-in service");
}
