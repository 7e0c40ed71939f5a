//! Ingresses and Gateways, used with curl from a machine that is not a node.

mod acme;
mod gateways;
mod home_ca_in_pods;
mod home_names;
mod limits;
mod other_controllers;
mod other_dialects;
pub(crate) mod public_names;

use k8s_openapi::api::networking::v1::Ingress;
use tests::TestCluster;
use tests::pods::apply_manifest;
use tests::web::ingress_backend::start_backend;
use tests::web::ingress_client::{IngressClient, ingress_manifest, wait_for_ingress_class};
use tests::web::{CURL, WebWorkload};

use crate::network::stop_file::StopFile;

/// curl's exit code.
const CONNECTION_REFUSED: i32 = 7;

const WEB_SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80}]}
";

const INGRESS: &str = r#"
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec:
  tls: [{hosts: [web.test], secretName: web-tls}]
  rules:
  - host: web.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
  - host: plain.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}
"#;

const DEFAULT_BACKEND: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: default}
spec: {defaultBackend: {service: {name: backend, port: {name: default}}}}
";

/// Sends requests on new connections during one upload, and creates the file `started`. The upload is slow until the file
/// `stop` exists. Prints the response to the upload. The arguments are the node's address and the directory of the files.
const UPLOAD_CLIENT: &str = r"
import http.client, os, sys, time

BLOCK, BLOCKS = bytes(1 << 13), 1 << 14
os.chdir(sys.argv[2])

def connect():
    return http.client.HTTPConnection(sys.argv[1], timeout=150)

def request_page():
    connection = connect()
    connection.request('GET', '/', headers={'Host': 'plain.test'})
    status = connection.getresponse().status
    assert status == 200, status
    connection.close()

def body():
    for _ in range(BLOCKS):
        yield BLOCK
        if not os.path.exists('stop'):
            request_page()
            open('started', 'w').close()
            time.sleep(0.02)
    assert os.path.exists('stop'), 'the upload has ended before the restarts'

upload = connect()
upload.request('POST', '/upload', body(), {'Host': 'plain.test', 'Content-Length': len(BLOCK) * BLOCKS})
print(upload.getresponse().read().decode())
request_page()
";

/// The size of the upload of [`UPLOAD_CLIENT`].
const UPLOAD_BYTES: u64 = 128 << 20;

/// Returns a command that requests a URL from a node.
fn curl(cluster: &TestCluster, node: usize, url: &str) -> String {
    format!("{CURL} --connect-to ::{}: {url}", cluster.node_address(node))
}

/// Starts the pod `web` with its Service.
fn start_web_pod(cluster: &TestCluster) {
    apply_manifest(cluster, &(WebWorkload::pod("web", 1).manifest() + WEB_SERVICE));
    cluster.wait_for_service("web", 1);
}

/// Waits until the status of an Ingress has exactly these addresses.
pub fn wait_for_ingress_addresses(cluster: &TestCluster, name: &str, addresses: &[&str]) {
    cluster.api::<Ingress>().wait_for(name, &format!("has the addresses {addresses:?}"), |ingress| {
        let entries =
            ingress.status.iter().flat_map(|status| &status.load_balancer).flat_map(|status| &status.ingress);
        entries.flatten().filter_map(|entry| entry.ip.as_deref()).eq(addresses.iter().copied())
    });
}

#[test]
fn ingresses_are_served_on_all_nodes_and_survive_agents() {
    let cluster = &TestCluster::start("ingress", "--nodes 2");
    wait_for_ingress_class(cluster);
    apply_manifest(cluster, &(WebWorkload::daemon_set("web").manifest() + WEB_SERVICE));
    start_backend(cluster);
    cluster.wait_for_service("web", 2);
    let upload_path = ingress_manifest("upload", "plain.test", ("Exact", "/upload"), &[]);
    apply_manifest(cluster, &(upload_path + INGRESS));
    check_new_certificate(cluster, 1);
    let mut addresses = [1, 2].map(|node| cluster.node_address(node));
    addresses.sort();
    wait_for_ingress_addresses(cluster, "web", &[&addresses[0], &addresses[1]]);
    let lan_address = cluster.cluster_setting("SUBNET").replace(".0/24", ".1");
    for node in [1, 2] {
        let redirect = cluster.run(
            "lan",
            &curl(cluster, node, "-o /dev/null -w '%{http_code} %{redirect_url}' http://web.test/x"),
        );
        assert_eq!(redirect, "308 https://web.test/x");
        let client = cluster.run("lan", &curl(cluster, node, "http://plain.test/forwarded-for"));
        assert_eq!(client.trim(), lan_address);
    }
    // A renewal has to work although the host now redirects to HTTPS.
    check_new_certificate(cluster, 2);
    check_default_backend(&IngressClient::new(cluster));
    check_requests_during_restarts(cluster);
    check_requests_after_power_cut(cluster);

    cluster.run(1, "kubectl delete ingress --all");
    wait_for_closed_port(cluster, &curl(cluster, 1, "http://plain.test/"));
}

/// The ingress process closes a port in the background, so no revision shows that the port is closed.
fn wait_for_closed_port(cluster: &TestCluster, request: &str) {
    cluster.wait_for_success("lan", &format!("{request}; test $? = {CONNECTION_REFUSED}"));
}

/// The ACME server reaches the host at `validating_node`. All nodes then serve the new certificate with its chain.
fn check_new_certificate(cluster: &TestCluster, validating_node: usize) {
    let root = acme::issue_certificate(cluster, validating_node);
    cluster.wait_until_caught_up();
    for node in [1, 2] {
        let request = curl(cluster, node, &format!("--cacert {} https://web.test/", root.display()));
        let page = cluster.run("lan", &request);
        assert!(page.starts_with("web-"), "{page}");
    }
}

/// The default backend gets unknown hosts, and the unknown paths of known hosts.
fn check_default_backend(client: &IngressClient<'_>) {
    assert_eq!(client.fetch_status("http://unknown.test/"), "404");
    client.apply(&(ingress_manifest("exact", "paths.test", ("Exact", "/exact"), &[]) + DEFAULT_BACKEND));
    client.assert_page("http://unknown.test/", "default / 0");
    client.assert_page("http://paths.test/exact/below", "default /exact/below 0");
    client.assert_page("http://paths.test/exact", "application /exact 0");
}

/// An upload and requests continue while the agent is killed, and while a process with new settings takes over.
fn check_requests_during_restarts(cluster: &TestCluster) {
    cluster.write_file("upload.py", UPLOAD_CLIENT);
    let directory = cluster.working_dir_on_host(1);
    let command = format!("python3 {0}/upload.py {1} {0}", directory.display(), cluster.node_address(2));
    let response = std::thread::scope(|scope| {
        let client = scope.spawn(|| cluster.run("lan", &command));
        let stop_file = StopFile::in_directory(&directory);
        cluster.wait_until("the upload has started", |_| directory.join("started").exists().then_some(()));
        cluster.run_node_actions(2, "--kill-agent");
        cluster.wait_until_node_caught_up(2);
        cluster.run(2, "mkdir -p /etc/bramble; printf '[ingress]\\ntrusted_proxies = [\"192.0.2.1/32\"]\\n' >> /etc/bramble/config.toml");
        cluster.run_node_actions(2, "--restart-agent");
        // The settings are an argument of the process.
        cluster.wait_for_success(2, "pgrep -f '^[^ ]* ingress [{].*192.0.2.1/32'");
        cluster.wait_until_node_caught_up(2);
        drop(stop_file);
        client.join().expect("all requests succeed")
    });
    assert_eq!(response.trim(), format!("application /upload {UPLOAD_BYTES}"));
}

/// One of the two pods vanishes, to which the node has open connections. The other one has to answer all requests.
fn check_requests_after_power_cut(cluster: &TestCluster) {
    cluster.wait_for_service("web", 2);
    let request = curl(cluster, 1, "-o /dev/null -w '%{http_code}\\n' http://plain.test/");
    let requests = format!("for i in $(seq 20); do {request} & done; wait");
    let expected = "200\n".repeat(20);
    assert_eq!(cluster.run("lan", &requests), expected);
    cluster.run_node_actions(2, "--kill");
    assert_eq!(cluster.run("lan", &requests), expected);
}
