//! exec, cp, port-forward and logs across nodes: kubectl runs on one node, the API's leader on another, and
//! the pods on the third.

use tests::{NEWEST_KUBECTL, OLDEST_KUBECTL, TestCluster};

/// Runs kubectl on one node and the pods `box` and `web` on another. Neither node leads.
struct CrossNodeStreams {
    cluster: TestCluster,
    client_node: usize,
    pod_node: usize,
}

#[test]
fn streams_across_nodes_work_with_newest_kubectl() {
    CrossNodeStreams::new("streams-new", NEWEST_KUBECTL).run_all(7100);
}

#[test]
fn streams_across_nodes_work_with_oldest_kubectl() {
    CrossNodeStreams::new("streams-old", OLDEST_KUBECTL).run_all(7200);
}

/// The reader pauses for 45 s. A client whose machine is unreachable is disconnected after about 40 s, but a
/// slow one must not be.
#[test]
fn slow_reader_receives_the_whole_log() {
    let streams = CrossNodeStreams::new("slow-reader", NEWEST_KUBECTL);
    streams.cluster.wait_for_stdout(streams.client_node, "kubectl logs box --tail 1", "400000");
    let checksum = streams.run_on_client_node("kubectl logs box | sha256sum");
    let slow_checksum = streams.run_on_client_node("kubectl logs box | (sleep 45; sha256sum)");
    assert_eq!(slow_checksum, checksum);
}

impl CrossNodeStreams {
    fn new(namespace: &str, kubectl: &'static str) -> Self {
        let mut cluster = TestCluster::shared(namespace, "");
        cluster.set_kubectl(kubectl);
        cluster.wait_for_three_voters(1);
        let (client_node, pod_node) = cluster.two_followers();
        let pod = |name: &str, image: &str, command: &str| {
            format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\nspec:\n  nodeName: node{pod_node}\n  \
                 terminationGracePeriodSeconds: 1\n  containers:\n  - name: main\n    image: {image}\n    {command}\n"
            )
        };
        let writer = pod("box", "busybox", "command: [sh, -c, \"seq 1 400000; exec sleep 1000000\"]");
        cluster.write_file("pods.yaml", &(writer + "---\n" + &pod("web", "luxas/nginx-test", "")));
        cluster.run(1, "kubectl apply -f pods.yaml");
        cluster.wait_for_ready_pod("box");
        cluster.wait_for_web_servers("app=web", 1);
        Self { cluster, client_node, pod_node }
    }

    /// Runs all checks at the same time, because they mostly wait. `marker_seconds` makes the `sleep`
    /// commands of this test distinguishable from those of other tests.
    fn run_all(&self, marker_seconds: u32) {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                self.check_copied_files();
                self.check_forwarded_port();
            });
            scope.spawn(|| self.slow_command_gets_all_input());
            scope.spawn(|| self.commands_end_when_their_clients_are_killed(marker_seconds));
        });
    }

    fn run_on_client_node(&self, script: &str) -> String {
        self.cluster.run(self.client_node, script)
    }

    fn check_copied_files(&self) {
        self.run_on_client_node("head -c 50000000 /dev/urandom > file");
        self.run_on_client_node(
            "timeout 300 kubectl cp file box:/tmp/file && timeout 300 kubectl cp box:/tmp/file back",
        );
        self.run_on_client_node("cmp file back && kubectl exec box -- rm /tmp/file && rm file back");
    }

    /// The web server closes each connection first.
    fn check_forwarded_port(&self) {
        let line = "kubectl port-forward web :80 > forward & pid=$!; trap 'kill $pid' EXIT; \
            while ! grep -qs Forwarding forward; do kill -0 $pid || exit 1; sleep 0.1; done; \
            port=$(sed -n 's/.*127.0.0.1:\\([0-9]*\\) .*/\\1/p' forward | head -n 1); \
            for i in 1 2 3; do curl -sS --max-time 180 -H 'Connection: close' http://127.0.0.1:$port/ || exit 1; done";
        let output = self.run_on_client_node(line);
        assert_eq!(output.matches("WELCOME TO NGINX").count(), 3, "{output}");
    }

    /// The command does not read its input for 12 s. An unreachable node is disconnected after 10 s, but this
    /// stream has to continue.
    fn slow_command_gets_all_input(&self) {
        let output = self.run_on_client_node(
            "head -c 20000000 /dev/zero | timeout 300 kubectl exec -i box -- sh -c 'sleep 12; head -c 15000000 | wc -c; exit 0'",
        );
        assert_eq!(output.trim(), "15000000");
    }

    /// One client sends no input. The other blocks, because its command does not read the input.
    fn commands_end_when_their_clients_are_killed(&self, marker_seconds: u32) {
        let (idle_seconds, blocked_seconds) = (marker_seconds + 1, marker_seconds + 2);
        self.run_on_client_node(&format!(
            "nohup kubectl exec box -- sleep {idle_seconds} </dev/null >/dev/null 2>&1 & echo $! > clients; \
             nohup kubectl exec -i box -- sleep {blocked_seconds} </dev/zero >/dev/null 2>&1 & echo $! >> clients"
        ));
        let count_running = || {
            let processes = self.cluster.run(self.pod_node, "ps -eo args");
            [idle_seconds, blocked_seconds]
                .iter()
                .filter(|s| processes.lines().any(|line| line == format!("sleep {s}")))
                .count()
        };
        self.cluster.wait_until("both commands run", |_| (count_running() == 2).then_some(()));
        self.run_on_client_node("kill -KILL $(cat clients)");
        self.cluster.wait_until("both commands end", |_| (count_running() == 0).then_some(()));
    }
}
