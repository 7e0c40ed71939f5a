//! Commands of `kube-config` that describe a node: `check` and `support-bundle`.

use serde_json::Value;
use tests::TestCluster;

/// A part of every secret in these tests.
const SECRET: &str = "sesame";

fn run_json(cluster: &TestCluster, node: usize, command: &str) -> Value {
    let output = cluster.try_run(node, command);
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{command}: {error}: {output:?}"))
}

/// Returns the results of one check, each as its status and message.
fn check(cluster: &TestCluster, node: usize, address: &str, name: &str) -> Vec<String> {
    let report = run_json(cluster, node, &format!("kube-config check {address} --json"));
    let checks = report["checks"].as_array().expect("a list of checks");
    let text = |check: &Value, field: &str| check[field].as_str().unwrap_or_default().to_owned();
    let results = checks.iter().filter(|check| check["name"] == name);
    results.map(|check| format!("{}: {}", text(check, "status"), text(check, "message"))).collect()
}

#[test]
fn check_finds_problems_before_a_node_joins() {
    let cluster = TestCluster::start("check", "--nodes 2 --no-enable");
    cluster.wait_for_success(2, "curl -fsS 127.0.0.1:8080 | grep enable-master");
    assert_eq!(check(&cluster, 2, "", "ports"), ["ok: 6443, 10250, 8080 are free or used by the agent"]);
    cluster.run(1, "kube-config enable-master");
    cluster.wait_for_ready_node(1);
    assert_eq!(check(&cluster, 1, "", "ports"), ["ok: 6443, 10250, 8080 are used by the agent"]);
    let network = check(&cluster, 1, "", "network");
    assert!(matches!(&network[..], [result] if result.starts_with("ok: ")), "{network:?}");
    let master = cluster.node_address(1);
    let connection = check(&cluster, 2, &master, "other node");
    assert!(
        connection.len() >= 3 && connection.iter().all(|result| result.starts_with("ok: ")),
        "{connection:?}"
    );

    let server = cluster.occupy_port(2, 10250);
    assert_eq!(check(&cluster, 2, "", "ports"), ["problem: python3 uses port 10250"]);
    let output = cluster.try_run(2, "kube-config check");
    assert_eq!(output.code, 1, "{output:?}");
    assert!(
        output
            .stdout
            .lines()
            .any(|line| line.starts_with("problem  ports ") && line.contains("kubelet_port"))
    );
    let error = cluster.expect_failure(2, &format!("kube-config enable-worker {master}"));
    assert!(error.contains(&format!("kube-config check {master}")), "{error}");
    cluster.release_port(2, &server);

    cluster.run_node_actions(1, "--cut");
    let connection = check(&cluster, 2, &master, "other node");
    assert!(
        connection[0].starts_with("problem: ") && connection[0].contains("does not answer"),
        "{connection:?}"
    );
}

#[test]
fn support_bundle_has_state_without_secrets() {
    let cluster = TestCluster::start("bundle", "--nodes 1");
    let settings =
        format!("\n[registries.\"registry.example\"]\nusername = \"me\"\npassword = \"{SECRET}-registry\"\n");
    cluster.run(1, &format!("cat >> /etc/bramble/config.toml <<'E'{settings}E"));
    cluster.run(1, &format!("kubectl create secret generic db --from-literal=password={SECRET}-secret"));
    let run_pod = "kubectl run web --image=example.org/none --image-pull-policy=Never";
    cluster.run(1, &format!("{run_pod} --env=DB_PASSWORD={SECRET}-env -- --password={SECRET}-argument"));
    cluster.wait_for_event("web", "ErrImageNeverPull");

    let output = cluster.run(1, "rm -rf bundle && mkdir bundle && kube-config support-bundle bundle.tar.gz");
    assert!(output.contains("bundle.tar.gz: "), "{output}");
    cluster.run(1, "tar -xzf bundle.tar.gz -C bundle --strip-components=1");
    let output = cluster.try_run(1, &format!("grep -rl {SECRET} bundle"));
    assert_eq!(output.stdout, "", "these files have secrets");
    assert!(cluster.run(1, "cat bundle/cluster/pods.json").contains("\"web\""));
    assert!(cluster.run(1, "cat bundle/cluster/events.json").contains("ErrImageNeverPull"));
    assert!(cluster.run(1, "cat bundle/etc/bramble/config.toml").contains("registry.example"));
    let info: Value = serde_json::from_str(&cluster.run(1, "cat bundle/info.json")).expect("a JSON document");
    assert_eq!(info["raft"]["leader"], "node1", "{info}");

    let command = "kube-config --socket /run/none support-bundle --json /tmp/bundle.tar.gz";
    let document = run_json(&cluster, 1, command);
    let missing = document["missing"].to_string();
    assert!(missing.contains("state of the agent") && !missing.contains("cluster/"), "{document}");
}
