//! A real ntfy server receives the problems of a cluster. The drills test when messages are sent.

use serde_json::Value;
use tests::TestCluster;

use crate::lan_server::{LanServer, lan_address};

const TOPIC: &str = "secret-topic";
pub const FAST_CLOCK: &str = "BRAMBLE_NOTIFY_SPEED=20";
const BROKEN_POD: &str = "unplaceable";

/// ntfy in the network of the nodes.
pub struct NtfyServer {
    _server: LanServer,
    address: String,
}

impl NtfyServer {
    pub fn start(cluster: &TestCluster) -> Self {
        let address = format!("{}:2586", lan_address(cluster));
        let command = format!("ntfy serve --listen-http {address} --visitor-request-limit-burst 100000");
        Self { _server: LanServer::start(cluster, &command, &format!("{address}/v1/health")), address }
    }

    pub fn topic_url(&self) -> String {
        format!("http://{}/{TOPIC}", self.address)
    }

    /// The messages that contain a text, oldest first.
    fn messages(&self, cluster: &TestCluster, text: &str) -> Vec<Value> {
        let lines = cluster.run("lan", &format!("curl -fsS 'http://{}/{TOPIC}/json?poll=1'", self.address));
        lines
            .lines()
            .filter(|line| line.contains(text))
            .map(|line| serde_json::from_str(line).expect("JSON"))
            .collect()
    }

    pub fn wait_for_message(&self, cluster: &TestCluster, text: &str) -> Value {
        cluster.wait_until_ok(&format!("a message with {text:?}"), |cluster| {
            self.messages(cluster, text).pop().ok_or_else(|| format!("{:#?}", self.messages(cluster, "")))
        })
    }
}

#[test]
fn ntfy_gets_messages_and_its_url_stays_secret() {
    let cluster = TestCluster::start_with_environment("notify", "--nodes 1", FAST_CLOCK);
    let ntfy = NtfyServer::start(&cluster);

    let error =
        cluster.expect_failure(1, &format!("kube-config notify http://{}/no/{TOPIC}/x", ntfy.address));
    assert!(error.contains("404") && !error.contains(TOPIC), "{error}");
    assert_eq!(cluster.run(1, "kube-config notify").trim(), "Notifications are off");
    cluster.run(1, &format!("echo http://{}/{TOPIC} | kube-config notify -", ntfy.address));
    assert_eq!(ntfy.messages(&cluster, "")[0]["title"], "Bramble: test message");
    let status =
        cluster.run(1, &format!("kube-config notify --heartbeat http://{}/beat/trigger", ntfy.address));
    assert!(
        status.contains("to ntfy") && status.contains("heartbeat") && !status.contains(TOPIC),
        "{status}"
    );

    let overrides = r#"{"spec": {"nodeSelector": {"no": "node"}}}"#;
    cluster.run(1, &format!("kubectl run {BROKEN_POD} --image busybox --overrides '{overrides}'"));
    let problem = ntfy.wait_for_message(&cluster, BROKEN_POD);
    assert!(problem["message"].as_str().unwrap().contains("`kubectl "), "{problem}");
    assert_eq!(problem["priority"], 4);

    cluster.wait_for_success(1, &format!("kubectl delete pod {BROKEN_POD} --ignore-not-found"));
    cluster.wait_until("the problem has ended", |cluster| {
        let messages = ntfy.messages(cluster, BROKEN_POD);
        let mut lines = messages.get(1)?["message"].as_str()?.lines();
        lines
            .any(|line| line.starts_with("Ended without a repair: ") && line.contains(BROKEN_POD))
            .then_some(())
    });

    let heartbeats = cluster.run("lan", &format!("curl -fsS 'http://{}/beat/json?poll=1'", ntfy.address));
    assert!(heartbeats.lines().count() > 2, "{heartbeats}");
    drop(ntfy);
    cluster.wait_for_success(1, "kube-config notify | grep 'problem: The heartbeat cannot be sent'");

    // An unencrypted Secret would contain the topic in base64, at one of three alignments.
    let spellings = format!("-e {TOPIC} -e Y3JldC10b3Bp -e ZWNyZXQtdG9w -e c2VjcmV0LXRv");
    assert_eq!(cluster.try_run(1, &format!("grep -rl {spellings} /var/lib/bramble/raft")).code, 1);
    let log = std::fs::read(cluster.host_directory().join("n1.log")).unwrap();
    assert!(!String::from_utf8_lossy(&log).contains(TOPIC));
    assert_eq!(cluster.run(1, "kube-config notify --remove").trim(), "Notifications are off");
}
