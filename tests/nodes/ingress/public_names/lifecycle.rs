//! Renewals, changes of leader, restores and deletions.

use certificate_rules::CertificateFailureCause;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use tests::TestCluster;

use super::internet::LabInternet;
use super::sites::{apply_objects, in_namespace, site, wait_for_failure, wait_until_listed};
use crate::ingress::start_web_pod;
use crate::network::stop_file::StopFile;

/// Sends requests on one lasting connection and on new ones, until the file `stop` exists. Prints the number of
/// certificates that it has seen. The argument is a node's address.
const CLIENT: &str = r"
import http.client, os, socket, ssl, sys, time

context = ssl.create_default_context(cafile='root.crt')
serials = set()

def connect():
    connection = http.client.HTTPConnection('shop.example.test')
    connection.auto_open = False
    connection.sock = context.wrap_socket(socket.create_connection((sys.argv[1], 443), 150), server_hostname=connection.host)
    serials.add(connection.sock.getpeercert()['serialNumber'])
    return connection

lasting, is_last_round = connect(), False
while not is_last_round:
    is_last_round = os.path.exists('stop')
    for connection in (lasting, connect()):
        connection.request('GET', '/')
        assert connection.getresponse().read() == b'web\n'
    open('started', 'w').close()
    time.sleep(0.05)
print(len(serials))
";

#[test]
#[ignore = "slow: hack/test --release"]
fn certificates_outlast_renewals_and_a_restore() {
    let cluster = &TestCluster::start("acme-renew", "--nodes 1");
    let internet = LabInternet::start(cluster, "");
    start_web_pod(cluster);
    internet.enable("");
    apply_objects(cluster, &[site("shop", &[])]);
    let serial = internet.wait_for_certificate(1, "shop");
    cluster.run(1, "kube-config backup /root/cluster.backup");

    let directory = internet.path("");
    let command =
        format!("cd {} && python3 - {} <<'END'{CLIENT}END", directory.display(), cluster.node_address(1));
    let seen_certificates = std::thread::scope(|scope| {
        let client = scope.spawn(|| cluster.run("lan", &command));
        let stop_file = StopFile::in_directory(&directory);
        cluster.wait_until("the client is connected", |_| directory.join("started").exists().then_some(()));
        check_renewal_after_failure(internet, &serial);
        drop(stop_file);
        client.join().expect("all requests succeed")
    });
    assert_eq!(seen_certificates.trim(), "2");
    check_restore(internet, &serial);
}

fn check_renewal_after_failure(internet: LabInternet<'_>, serial: &str) {
    let cluster = internet.cluster;
    let secret = cluster.api::<Secret>().get("shop-tls");
    internet.update_dns(r#"add example.test CAA 0 issue "other-ca.test""#);
    internet.request_renewal(serial);
    let listed = wait_for_failure(cluster, "shop.example.test", CertificateFailureCause::CaaForbids);
    assert!(listed.expires_at.is_some(), "{listed:?}");
    assert_eq!(cluster.api::<Secret>().get("shop-tls"), secret);
    assert_eq!(internet.read_serial(1, "shop").as_deref(), Ok(serial));

    internet.update_dns("delete example.test CAA");
    internet.request_renewal(serial);
    internet.wait_for_renewal(1, "shop", serial);
    internet.end_fault("due-serial");
    let orders = internet.accepted_requests("newOrder");
    assert_eq!(Vec::from_iter(orders.iter().map(|order| order.is_renewal)), [false, true, true]);
}

/// The backup has the certificate from before the renewal.
fn check_restore(internet: LabInternet<'_>, serial: &str) {
    let cluster = internet.cluster;
    let path = cluster.working_dir_on_host(1).join("cluster.backup");
    let backup = std::fs::read(&path).expect("the backup");
    cluster.run_node_actions(1, "--kill --wipe --start");
    cluster.wait_for_agent_without_role(1);
    std::fs::write(&path, backup).expect("a node's disk is a directory of the host");
    cluster.run(1, "kube-config restore /root/cluster.backup");
    apply_objects(cluster, &[site("then", &[])]);
    internet.wait_for_certificate(1, "then");
    assert_eq!(internet.wait_for_certificate(1, "shop"), serial);
    internet.assert_orders(&["shop", "shop", "shop", "then"]);

    // The CA refuses a second replacement. The leader then postpones the renewal, unless the owner asks again.
    cluster.wait_until("the restored certificate is renewed", |_| {
        internet.request_renewal(serial);
        internet.read_serial(1, "shop").ok().filter(|served| served != serial)
    });
    assert_eq!(internet.count_errors("alreadyReplaced"), 1);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn next_leader_continues_orders_and_back_off() {
    let cluster = &TestCluster::start("acme-leader", "--nodes 3");
    let internet = LabInternet::start(cluster, "");
    cluster.wait_for_three_voters(1);
    internet.enable("");
    for step in ["challenge", "finalize"] {
        let (leader, (follower, _)) = (cluster.wait_for_leader(1), cluster.two_followers());
        internet.forward_port_80(Some(follower));
        internet.hold_order(
            step,
            || apply_objects(cluster, &[site(step, &[])]),
            || cluster.run_node_actions(leader, "--kill"),
        );
        let serial = internet.wait_for_certificate(follower, step);
        cluster.run_node_actions(leader, "--start");
        assert_eq!(internet.wait_for_certificate(leader, step), serial);
        cluster.wait_for_three_voters(leader);
    }
    assert_eq!(internet.accepted_requests("finalize").len(), 2);

    // The TXT record hides the zone's wildcard, so the name has no address.
    internet.update_dns("add mistyped.example.test TXT nothing");
    apply_objects(cluster, &[site("mistyped", &[])]);
    let failed = wait_for_failure(cluster, "mistyped.example.test", CertificateFailureCause::NameNotFound);
    cluster.run_node_actions(cluster.wait_for_leader(1), "--kill-agent");
    cluster.wait_until_caught_up();
    apply_objects(cluster, &[site("then", &[])]);
    internet.wait_for_certificate(1, "then");
    assert_eq!(
        wait_for_failure(cluster, "mistyped.example.test", CertificateFailureCause::NameNotFound),
        failed
    );
    internet.assert_orders(&["challenge", "finalize", "mistyped", "then"]);
}

#[test]
#[ignore = "slow: hack/test --release"]
fn deletion_of_a_namespace_causes_no_order() {
    let cluster = &TestCluster::start("acme-delete", "--nodes 1");
    let internet = LabInternet::start(cluster, "");
    start_web_pod(cluster);
    internet.enable("");
    cluster.run(1, "kubectl create namespace blog");
    // While a pod remains, the deletion of the namespace removes nothing else. The test can then delete the Secret first.
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "kept", "finalizers": ["example.test/keep"]},
        "spec": {"schedulerName": "none", "containers": [{"name": "main", "image": "none"}]}});
    apply_objects(cluster, &[pod, site("blog", &[])].map(|object| in_namespace(object, "blog")));
    wait_until_listed(cluster, "blog.example.test", |entry| entry.renews_at.is_some());

    cluster.run(1, "kubectl delete namespace blog --wait=false && kubectl -n blog delete secret blog-tls");
    wait_until_listed(cluster, "blog.example.test", |entry| entry.renews_at.is_none());
    apply_objects(cluster, &[site("then", &[])]);
    internet.wait_for_certificate(1, "then");
    internet.assert_orders(&["blog", "then"]);
}
