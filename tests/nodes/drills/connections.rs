//! Drills for connections that fail or are slow, although all pods and nodes are ready.

use problem_kinds::{PhysicalTask, ProblemKind};

use super::harness::{Application, DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "slow: hack/test --release"]
    fn links() { DrillCluster::start("drill-links", "--nodes 2") } run_in_turn {
        forward_firewall => [PodsUnreachable],
        wrong_mtu => [PodsUnreachable],
        agent_restores_routing => [],
        lossy_link => [PacketLoss],
        slow_link => [],
        server_hangs => [TargetPortClosed],
    }
}

#[track_caller]
fn expect_text(drill: &mut DrillRun<'_>, kind: ProblemKind, text: &str) {
    let problem = drill.wait_for_problem(kind);
    assert!(problem.explanation.contains(text) || problem.next_step.contains(text), "{problem:?}");
}

fn server_hangs(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default());
    drill.run(
        "kubectl exec deployment/app -- sh -c 'httpd -f -p 81 >/dev/null 2>&1 &
        until nc 127.0.0.1 81 </dev/null; do sleep 1; done; kill -STOP $!; timeout 1 wget 127.0.0.1:81; true'",
    );
    expect_text(drill, ProblemKind::TargetPortClosed, "port 81");
    let pod = drill.run("kubectl get pods -o jsonpath='{.items[0].metadata.name}'");
    drill.can_correct("Pod", pod.trim(), "kubectl rollout restart deployment/app");
    drill.repair_risk();
}

fn start_firewall(drill: &mut DrillRun<'_>, rule: &str) {
    let chain = "add chain ip wall entry { type filter hook forward priority 0; }";
    drill.run_on(2, &format!("nft 'add table ip wall; {chain}; add rule ip wall entry {rule}'"));
    drill.can_do(PhysicalTask::CheckNetwork, |cluster| {
        drop(cluster.run(2, "nft 'add table ip wall; delete table ip wall'"))
    });
}

fn forward_firewall(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().on_node(2));
    start_firewall(drill, "drop");
    expect_text(drill, ProblemKind::PodsUnreachable, "A firewall is active on node2.");
    drill.repair();
}

fn wrong_mtu(drill: &mut DrillRun<'_>) {
    drill.run_on(2, "ip link set eth0 mtu 1300");
    drill.can_do(PhysicalTask::CheckNetwork, |cluster| drop(cluster.run(2, "ip link set eth0 mtu 1500")));
    expect_text(drill, ProblemKind::PodsUnreachable, "Large packets");
    drill.repair_risk();
}

fn agent_restores_routing(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().on_node(2));
    drill.run_on(
        2,
        "echo 0 > /proc/sys/net/ipv4/ip_forward; nft flush ruleset; ip route flush proto 98
        ip route flush dev bramble0; ip link set bramble.svc down",
    );
    let url = format!("app.{}.svc.cluster.local.", drill.namespace);
    for node in [1, 2] {
        drill.cluster.wait_for_success(node, &format!("curl -fs --noproxy '*' --max-time 3 {url}"));
    }
}

fn lossy_link(drill: &mut DrillRun<'_>) {
    drill.run_on(
        2,
        "nft 'add table ip loss; add chain ip loss entry { type filter hook prerouting priority -400; }
            add rule ip loss entry iifname eth0 numgen random mod 100 < 30 drop'",
    );
    drill.can_do(PhysicalTask::CheckNetwork, |cluster| drop(cluster.run(2, "nft flush table ip loss")));
    drill.wait_for_problem(ProblemKind::PacketLoss);
    drill.repair_risk();
}

fn slow_link(drill: &mut DrillRun<'_>) {
    const WARNING: &str = "the link from node2 to node1 carries at most";
    let check = || drill.cluster.try_run(1, "kube-config check").stdout;
    drill.run_on(2, "tc qdisc add dev eth0 root tbf rate 500kbit burst 16kb latency 400ms");
    drill.cluster.wait_until("check finds the slow link", |_| check().contains(WARNING).then_some(()));
    drill.run_on(2, "tc qdisc del dev eth0 root");
    assert!(!check().contains(WARNING));
}
