//! The image registry of the cluster, used with skopeo, and the exchange of layers between nodes.

use std::collections::BTreeSet;
use std::io::Read;

use api_client::pod::is_pod_ready;
use k8s_openapi::api::core::v1::{Service, ServiceAccount};
use tests::TestCluster;
use tests::image_archive::{create_image_archive, create_layer, read_busybox};

const LARGE_IMAGE_BYTES: u64 = 8 << 20;

/// Runs skopeo on a machine that is not a node and trusts the cluster's CA.
struct Skopeo<'a> {
    cluster: &'a TestCluster,
    certificates: String,
}

impl<'a> Skopeo<'a> {
    fn new(cluster: &'a TestCluster) -> Self {
        let certificates = format!("/tmp/{}-registry", cluster.cluster_name());
        let ca = cluster.run(1, "cat /var/lib/bramble/pki/ca.crt");
        let script = format!("mkdir -p {certificates} && cat > {certificates}/ca.crt <<'E'\n{ca}\nE");
        cluster.run("lan", &script);
        Self { cluster, certificates }
    }

    /// Runs `action` while skopeo authenticates with the administrator's client certificate.
    fn with_client_certificate(&self, action: impl FnOnce()) {
        let directory = &self.certificates;
        for (file, field) in [("client.cert", "client-certificate-data"), ("client.key", "client-key-data")] {
            let line = format!("sed -n 's/^ *{field}: //p' /var/lib/bramble/kubeconfig | base64 -d");
            let pem = self.cluster.run(1, &line);
            self.cluster.run("lan", &format!("umask 077; cat > {directory}/{file} <<'E'\n{pem}\nE"));
        }
        action();
        self.cluster.run("lan", &format!("rm {directory}/client.cert {directory}/client.key"));
    }

    /// Returns the command that pushes an image of the tests.
    fn push_command(&self, archive: &str, target: &str, token: Option<&str>) -> String {
        let images = tests::repository_root().join("out/images");
        let credentials = token.map(|token| format!("--dest-creds 'token:{token}'")).unwrap_or_default();
        format!(
            "skopeo copy --insecure-policy --dest-cert-dir {} {credentials} \
             docker-archive:{}/{archive} docker://{target}",
            self.certificates,
            images.display()
        )
    }

    /// Returns a command for an image in the registry, such as `inspect` or `delete`.
    fn image_command(&self, command: &str, image: &str, token: &str) -> String {
        format!(
            "skopeo {command} --insecure-policy --cert-dir {} --creds 'token:{token}' docker://{image}",
            self.certificates
        )
    }
}

impl Drop for Skopeo<'_> {
    fn drop(&mut self) {
        self.cluster.try_run("lan", &format!("rm -r {}", self.certificates));
    }
}

/// Enables the registry, and returns a token for pushing.
fn enable_registry(cluster: &TestCluster) -> String {
    let output = cluster.run(1, "kube-config enable-addon registry");
    assert!(output.contains("Started addon: registry"), "{output}");
    let version_request = "curl -s -o /dev/null -w '%{http_code}' http://127.0.0.1:5000/v2/";
    for node in 1..=3 {
        cluster.wait_for_stdout(node, version_request, "401");
        // The node may have had a certificate without the registry's names.
        let address = cluster.node_address(node);
        for host in [format!("node{node}.local:5000"), "bramble.local:5000".to_owned()] {
            let line = format!(
                "curl -s --cacert /var/lib/bramble/pki/ca.crt --resolve {host}:{address} https://{host}/v2/_catalog"
            );
            let response = cluster.wait_for_success(node, &line);
            assert!(response.contains("UNAUTHORIZED"), "{response}");
        }
    }
    cluster.api::<ServiceAccount>().in_namespace("kube-system").wait_for("registry-push", "exists", |_| true);
    cluster.run(1, "kubectl -n kube-system create token registry-push").trim().to_owned()
}

fn run_pod(cluster: &TestCluster, kubectl_node: usize, name: &str, node: usize, image: &str) {
    let overrides = format!(r#"{{"apiVersion":"v1","spec":{{"nodeName":"node{node}"}}}}"#);
    let line = format!("kubectl run {name} --image={image} --restart=Never --overrides='{overrides}'");
    cluster.run(kubectl_node, &line);
    cluster.api().through_node(kubectl_node).wait_for(name, "is ready", is_pod_ready);
}

/// Other machines can read public images over plain HTTP, and are never asked for credentials.
fn check_plain_http(cluster: &TestCluster, address: &str) {
    for (method, path, status) in [
        ("GET", "v2/web/tags/list", 200),
        ("GET", "v2/", 403),
        ("GET", "token", 403),
        ("POST", "v2/web/blobs/uploads/", 403),
    ] {
        let response = cluster.run("lan", &format!("curl -si -X {method} http://{address}:5000/{path}"));
        assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {response}");
        assert!(!response.to_lowercase().contains("www-authenticate"), "{path}: {response}");
    }
    cluster.run("lan", &format!("skopeo inspect --raw --tls-verify=false docker://{address}:5000/web:1"));
}

/// Without a cluster address, `bramble.local` can lead each request of one upload to another node.
fn check_upload_through_all_nodes(cluster: &TestCluster, token: &str) {
    let send = |node: usize, arguments: &str, path: &str| {
        let line = format!(
            "curl -sSf -u token:{token} --cacert /var/lib/bramble/pki/ca.crt -w '%header{{location}}' {arguments} \
             --resolve bramble.local:5000:{} 'https://bramble.local:5000{path}'",
            cluster.node_address(node)
        );
        cluster.run(1, &line)
    };
    let digest = format!("sha256:{}", cluster.run(1, "printf abcd | sha256sum | cut -c1-64").trim());
    let upload = send(1, "-X POST", "/v2/web/blobs/uploads/");
    let upload = send(2, "-X PATCH -H 'Content-Range: 0-1' -d ab", &upload);
    let blob = send(3, "-X PUT -d cd", &format!("{upload}?digest={digest}"));
    assert_eq!(send(2, "", &blob), "abcd");
}

fn list_blobs(cluster: &TestCluster, node: usize) -> BTreeSet<String> {
    cluster
        .try_run(node, "ls /var/lib/bramble/registry/blobs/sha256")
        .stdout
        .lines()
        .map(str::to_owned)
        .collect()
}

/// The card of node1 is dead. After its replacement, node2 leaves, and node3 is the last of the original cards.
fn check_images_and_names_outlive_their_nodes(cluster: &TestCluster, image_blobs: &BTreeSet<String>) {
    let wait_for_two_copies = |nodes: &[usize]| {
        cluster.wait_until_ok("each blob is on two nodes", |cluster| {
            let stored = Vec::from_iter(nodes.iter().map(|node| list_blobs(cluster, *node)));
            let has_copy = |blob: &String| stored.iter().filter(|blobs| blobs.contains(blob)).count() >= 2;
            image_blobs.iter().all(has_copy).then_some(()).ok_or_else(|| format!("{stored:#?}"))
        })
    };
    cluster.run_node_actions(1, "--wipe --start");
    cluster.wait_for_agent_without_role(1);
    cluster.wait_for_not_ready_node(3, 1);
    cluster.run(1, &format!("kube-config enable-worker {}", cluster.node_address(3)));
    wait_for_two_copies(&[1, 2, 3]);
    cluster.wait_for_agent(1, "votes", |info| info.voters.contains(&info.node));
    cluster.wait_for_three_voters(3);
    let old_address = cluster.node_address(2);
    cluster.run(2, "kube-config disable-node --yes --skip-drain");
    wait_for_two_copies(&[1, 3]);

    // The names survive the deletion of the settings.
    cluster.run(3, "kube-config disable-addon --yes registry && kube-config enable-addon registry");
    let settings = r#"{"data": {"aliases": "old.example:5000"}}"#;
    cluster.run(3, &format!("kubectl -n kube-system patch configmap bramble-registry -p '{settings}'"));
    for (number, host) in
        ["node2.local", &old_address, "old.example", "bramble.local"].into_iter().enumerate()
    {
        run_pod(cluster, 3, &format!("later{number}"), 1, &format!("{host}:5000/team/spare"));
    }
}

#[test]
fn pushed_images_run_on_all_nodes_and_survive_a_lost_node() {
    // The registry refuses images if a node's disk is nearly full, so the nodes do not share this machine's.
    let cluster = TestCluster::start("registry", "--nodes 3 --disk 4G");
    // The registry takes its port from a load balancer.
    cluster.run(1, "kubectl create service loadbalancer old-registry --tcp 5000");
    let services = cluster.api::<Service>();
    services.wait_for("old-registry", "has the addresses of all nodes", |service| {
        let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        balancer.and_then(|balancer| balancer.ingress.as_ref()).is_some_and(|addresses| addresses.len() == 3)
    });
    cluster.wait_until_caught_up();
    let token = enable_registry(&cluster);
    services.wait_for("old-registry", "has lost its port", |service| {
        let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.message.contains("used by the image registry"))
    });
    let (skopeo, address) = (Skopeo::new(&cluster), cluster.node_address(1));
    let (archive, target) = ("bramble_web.docker.tar", format!("{address}:5000/web:1"));
    let error = cluster.expect_failure("lan", &skopeo.push_command(archive, &target, Some("wrong")));
    assert!(error.contains("not a valid token"), "{error}");
    cluster.run("lan", &skopeo.push_command(archive, &target, Some(&token)));
    // A client certificate replaces the token.
    let target = format!("{address}:5000/team/spare:latest");
    let push_without_token = skopeo.push_command("hypriot_rpi-nano-httpd.docker.tar", &target, None);
    cluster.expect_failure("lan", &push_without_token);
    skopeo.with_client_certificate(|| {
        cluster.run("lan", &push_without_token);
    });
    let image_blobs = list_blobs(&cluster, 1);
    assert!(image_blobs.len() >= 6, "{image_blobs:?}");
    check_upload_through_all_nodes(&cluster, &token);
    // All nodes have the image.
    let image = format!("{}:5000/web:1", cluster.node_address(3));
    let inspect_command = skopeo.image_command("inspect --raw", &image, &token);
    let manifest = cluster.run("lan", &inspect_command);
    assert!(manifest.contains("layers"), "{manifest}");
    for (number, host) in
        ["node1.local", "registry.kube-system", "localhost", &address].into_iter().enumerate()
    {
        run_pod(&cluster, 1, &format!("web{number}"), number % 3 + 1, &format!("{host}:5000/web:1"));
    }
    let repositories = cluster.run(1, "kubectl get imagerepositories");
    assert!(repositories.contains("team/spare"), "{repositories}");

    // Other machines need credentials, until the owner makes the images public.
    let tags = format!("curl -sk https://{address}:5000/v2/web/tags/list");
    let response = cluster.run("lan", &tags);
    assert!(response.contains("UNAUTHORIZED"), "{response}");
    let settings = r#"{"data": {"anonymousPull": "true"}}"#;
    cluster.run(1, &format!("kubectl -n kube-system patch configmap bramble-registry -p '{settings}'"));
    cluster.wait_for_stdout("lan", &format!("{tags} -o /dev/null -w '%{{http_code}}'"), "200");
    check_plain_http(&cluster, &address);
    let error = cluster.expect_failure("lan", &skopeo.push_command(archive, &target, None));
    assert!(error.contains("log in with a token"), "{error}");

    // Node 1 received the images, and its card is lost.
    cluster.wait_for_three_voters(1);
    cluster.copy_kubeconfig_to(2);
    cluster.copy_kubeconfig_to(3);
    cluster.run_node_actions(1, "--kill");
    for node in [2, 3] {
        cluster.wait_for_agent(node, "has a new leader", |info| {
            info.leader.as_ref().is_some_and(|leader| leader != "node1")
        });
        cluster.wait_for_healthy_agent(node);
    }
    for node in [2, 3] {
        run_pod(&cluster, 2, &format!("spare{node}"), node, "node1.local:5000/team/spare");
    }
    check_images_and_names_outlive_their_nodes(&cluster, &image_blobs);

    cluster.wait_for_success("lan", &inspect_command);
    cluster.run("lan", &skopeo.image_command("delete", &image, &token));
    let error = cluster.expect_failure("lan", &inspect_command);
    assert!(error.contains("repository web does not exist"), "{error}");
}

/// The number of bytes that the registry outside the cluster has sent.
fn bytes_sent_by_registry(cluster: &TestCluster) -> u64 {
    let statistics = cluster.run("lan", "ip -j -s link show br0");
    let statistics: serde_json::Value = serde_json::from_str(&statistics).expect("JSON");
    statistics[0]["stats64"]["tx"]["bytes"].as_u64().expect("the statistics of the bridge")
}

/// The registry's connection has 10 Mbit/s, like that of a home to the internet, so the pulls overlap.
#[test]
fn nodes_download_an_image_only_once() {
    let cluster = TestCluster::start("uplink", "--nodes 3");
    let mut random_data = vec![0; LARGE_IMAGE_BYTES as usize];
    let mut random = std::fs::File::open("/dev/urandom").expect("Linux has random data");
    random.read_exact(&mut random_data).expect("random data");
    let layer = create_layer(&[("bin/busybox", 0o755, &read_busybox()), ("data", 0o644, &random_data)]);
    let archive = cluster.host_directory().join("large.tar");
    std::fs::write(&archive, create_image_archive("large:1", &layer, &serde_json::json!({})))
        .expect("the cluster's directory");
    let subnet = cluster.cluster_setting("SUBNET");
    let (network, _) = subnet.rsplit_once('.').expect("an address");
    let push = format!(
        "skopeo copy --insecure-policy --dest-tls-verify=false docker-archive:{} \
         docker://{network}.1:5000/library/large:1",
        archive.display()
    );
    cluster.run("lan", &push);
    cluster.run("lan", "tc qdisc add dev br0 root tbf rate 10mbit burst 64kb latency 1s");
    cluster.write_file(
        "large.yaml",
        r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: large}
spec:
  selector: {matchLabels: {app: large}}
  template:
    metadata: {labels: {app: large}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: c, image: "large:1", command: [/bin/busybox, sleep, "1000"]}]
"#,
    );
    cluster.wait_until_caught_up();
    let old_bytes = bytes_sent_by_registry(&cluster);
    cluster.run(1, "kubectl create -f /root/large.yaml");
    cluster.wait_for_ready_pods("app=large", 3);
    let bytes = bytes_sent_by_registry(&cluster) - old_bytes;
    assert!(bytes < LARGE_IMAGE_BYTES * 3 / 2, "the registry sent {bytes} bytes");
}
