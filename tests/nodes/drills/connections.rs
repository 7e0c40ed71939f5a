//! Drills for connections that fail or are slow, although all pods and nodes are ready.

use machine_monitor::{PhysicalTask, ProblemKind};

use super::harness::{Application, DrillCluster, DrillRun, drills};

drills! {
    #[ignore = "slow: hack/test --full"]
    fn clients() { DrillCluster::start("drill-clients", "--nodes 1") } run_side_by_side {
        policy_blocks_server => [ConnectionsFail],
        server_is_scaled_down => [ConnectionsFail],
    }

    #[ignore = "slow: hack/test --full"]
    fn links() { DrillCluster::start("drill-links", "--nodes 2") } run_in_turn {
        lossy_link => [PacketLoss],
    }
}

/// The monitor also has failed attempts, but it still reaches its second server.
fn cut_off_server(drill: &mut DrillRun<'_>, fault: &str, repair: &str) {
    drill.deploy(Application::default());
    drill.run(
        "kubectl run other --image busybox --port 80 --expose -- httpd -f -h /etc
        kubectl create deployment monitor --image busybox -- sh -c 'while sleep 1; do wget -qO- app; wget -qO- other/hosts; done'
        kubectl create deployment client --image busybox -- sh -c 'while sleep 1; do wget -qO- app; done'
        kubectl wait --for condition=Available deployment --all --timeout 120s",
    );
    drill.run(fault);
    let repair = format!("kubectl -n {} {repair}", drill.namespace);
    drill.can_do(PhysicalTask::CheckServer, move |cluster| drop(cluster.run(1, &repair)));
    drill.wait_for_problem(ProblemKind::ConnectionsFail);
    let problems = drill.repair_risk();
    let objects: Vec<_> = problems.iter().map(|problem| (&*problem.key.kind, &*problem.key.name)).collect();
    assert_eq!(objects, [("Deployment", "client")]);
}

fn policy_blocks_server(drill: &mut DrillRun<'_>) {
    let fault = "echo '---\n{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny},
        spec: {podSelector: {matchLabels: {app: app}}}}' | kubectl apply -f -";
    cut_off_server(drill, fault, "delete networkpolicy deny");
}

fn server_is_scaled_down(drill: &mut DrillRun<'_>) {
    cut_off_server(drill, "kubectl scale deployment app --replicas 0", "scale deployment app --replicas 1");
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
