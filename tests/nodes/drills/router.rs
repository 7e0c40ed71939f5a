//! A new router, and machines that use the addresses of the cluster.

use std::ops::RangeInclusive;

use problem_kinds::{OwnerInput, PhysicalTask, ProblemKind};
use tests::TestCluster;
use tests::pods::apply_manifest;

use super::harness::{Application, DrillCluster, DrillRun, drills};
use crate::state::settings::start_backup_server;

drills! {
    #[ignore = "slow: hack/test --release"]
    fn router_with_other_network() { DrillCluster::start("drill-router", "--nodes 1") } run_in_turn {
        network_of_services => [RangeOverlap],
        old_addresses => [FloatingAddressHolder, NoAddress],
        duplicate_addresses => [FloatingAddressHolder, DuplicateNodeAddress],
    }
}

/// Gives the nodes the addresses `NETWORK.21` and so on. The router keeps its old address, at which the lab's registry listens.
fn move_to_network(cluster: &TestCluster, network: &str, nodes: RangeInclusive<usize>) {
    cluster.run("lan", &format!("ip address replace {network}.1/24 dev br0"));
    for node in nodes {
        let script = format!(
            "ip -4 address flush dev eth0 && ip address add {network}.2{node}/24 dev eth0 &&
             ip route replace default via {network}.1 dev eth0"
        );
        cluster.run(node, &script);
    }
}

fn request_script(address: &str) -> String {
    format!("curl -fs --noproxy '*' --max-time 4 -o /dev/null http://{address}/")
}

fn is_answering(cluster: &TestCluster, address: &str) -> bool {
    cluster.try_run("lan", &request_script(address)).code == 0
}

fn set_cluster_address(drill: &DrillRun<'_>, network: &str) {
    move_to_network(drill.cluster, network, 1..=1);
    drill.cluster.wait_for_success(1, &format!("kube-config cluster-address {network}.50"));
}

fn network_of_services(drill: &mut DrillRun<'_>) {
    drill.deploy(Application::default().with_volume());
    move_to_network(drill.cluster, "10.0.0", 1..=1);
    drill.cluster.wait_for_success("lan", &request_script("10.0.0.21:8080"));
    drill.repair();
}

fn old_addresses(drill: &mut DrillRun<'_>) {
    set_cluster_address(drill, "172.20.1");
    drill.deploy(Application::default());
    drill.run(
        "kube-config address-pool 172.20.1.240-172.20.1.250
         kubectl expose deployment app --name outside --type LoadBalancer --port 81 --target-port 80",
    );
    drill.cluster.wait_for_success("lan", &request_script("172.20.1.240:81"));
    move_to_network(drill.cluster, "172.20.2", 1..=1);
    drill.probe(|cluster| {
        is_answering(cluster, "172.20.2.50:8080") && is_answering(cluster, "172.20.2.240:81")
    });
    drill.wait_for_problem(ProblemKind::FloatingAddressHolder);
    drill.repair();
}

fn duplicate_addresses(drill: &mut DrillRun<'_>) {
    set_cluster_address(drill, "172.20.2");
    // The router itself could not receive the notifications of a node whose address it has.
    drill.expect_no_message();
    drill.cluster.run("lan", "ip address add 172.20.2.50/32 dev br0");
    drill.knows(OwnerInput::FreeAddress, "172.20.2.51");
    drill.probe(|cluster| is_answering(cluster, "172.20.2.51:8080"));
    drill.wait_for_outage();
    drill.assert_problems_stay();
    drill.repair();

    drill.run("kube-config notify off");
    drill.cluster.run("lan", "ip address add 172.20.2.21/32 dev br0");
    drill.probe(|cluster| is_answering(cluster, "172.20.2.21:8080"));
    drill.can_do(PhysicalTask::ConfigureRouter, |cluster| {
        cluster.run("lan", "ip address del 172.20.2.21/32 dev br0");
    });
    drill.repair();
}

const WEB_SERVERS: &str = "
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: main, image: busybox, imagePullPolicy: IfNotPresent, command: [httpd, -f, -h, /etc]}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{port: 80}]}
";

/// Waits until the pod of each node has the ranges that begin with these numbers, and reaches DNS, the Service and the API.
fn wait_for_ranges(cluster: &TestCluster, pods: &str, services: &str, nodes: RangeInclusive<usize>) {
    for node in nodes {
        let script = format!(
            "set -ex
             pod=$(kubectl get pods -o name --field-selector spec.nodeName=node{node})
             kubectl exec $pod -- sh -exc '
                 test $KUBERNETES_SERVICE_HOST = {services}.1; hostname -i | grep -F {pods}.
                 nslookup kube-dns.kube-system.svc.cluster.local. | grep -c {services}.10 | grep 3
                 timeout 4 wget -qO- http://web/hostname'
             for address in $(kubectl get $pod -o jsonpath='{{.status.podIPs[0].ip}} [{{.status.podIPs[1].ip}}]'); do
                 curl -fsg --noproxy '*' --max-time 4 http://$address/hostname
             done
             kubectl --server https://{services}.1 --request-timeout 4s get servicecidr kubernetes | grep {services}.0/24"
        );
        cluster.wait_for_success(1, &format!("set -f; {script}"));
    }
}

#[test]
#[ignore = "slow: hack/test --release"]
fn all_nodes_follow_new_ranges() {
    let cluster = &TestCluster::start("ranges", "--nodes 3 --dual-stack");
    cluster.wait_for_three_voters(1);
    apply_manifest(cluster, WEB_SERVERS);
    wait_for_ranges(cluster, "10.1", "10.0.0", 1..=3);
    cluster.run(1, "kube-config backup saved");

    cluster.run_node_actions(3, "--kill");
    move_to_network(cluster, "10.1.0", 1..=2);
    for node in 1..=2 {
        cluster.wait_for_fault(node, ProblemKind::RangeOverlap.reason(), "10.1.0.0/16 for pods");
    }
    let follower = 3 - cluster.wait_for_leader(1);
    let error =
        cluster.expect_failure(follower, "kube-config change-ranges --yes --cluster-cidr 10.42.0.0/23");
    assert!(error.contains("too small"), "{error}");
    cluster.run(follower, "kube-config change-ranges --yes --service-cidr 10.43.0.0/24");
    wait_for_ranges(cluster, "10.97", "10.43.0", 1..=2);
    cluster.run_node_actions(3, "--start");
    move_to_network(cluster, "10.1.0", 3..=3);
    wait_for_ranges(cluster, "10.97", "10.43.0", 1..=3);

    // The backup has the old ranges, of which only the range of services can return.
    let backup = cluster.working_dir_on_host(1).join("saved");
    let content = std::fs::read(&backup).unwrap();
    cluster.run_node_actions(3, "--kill");
    cluster.run_node_actions(1, "--kill --wipe --start");
    move_to_network(cluster, "10.1.0", 1..=1);
    cluster.wait_for_agent_without_role(1);
    std::fs::write(&backup, content).unwrap();
    cluster.run(1, "kube-config restore saved");
    wait_for_ranges(cluster, "10.97", "10.0.0", 1..=2);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn nightly_backup_is_restored_in_the_network_of_services() {
    let cluster = &DrillCluster::start("ranges-nightly", "--nodes 1");
    let mut drill = DrillRun::new(cluster, "saved", &[]);
    drill.deploy(Application::default().with_volume());
    let (_server, url) = start_backup_server(cluster);
    let key = cluster.run(1, &format!("kube-config auto-backup enable {url}"));
    cluster.wait_for_success(1, "kube-config auto-backup run");
    cluster.node_actions(1, "--kill --wipe --start");
    move_to_network(cluster, "10.0.0", 1..=1);
    cluster.wait_for_agent_without_role(1);
    cluster.write_file("key.txt", &key);
    cluster.run(1, "kube-config auto-backup restore key.txt");
    cluster.wait_for_success(1, &request_script("app.saved.svc.cluster.local."));
}
