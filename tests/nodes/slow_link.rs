//! Slows a transfer down until a test has seen its progress.

use tests::{TestCluster, in_terminal};

/// The end of a progress line with a measured rate and a remaining time, for `grep -E`.
pub const RATE_AND_TIME: &str = "[0-9.]+ [KM]iB/s, [0-9][0-9a-z]+ left";

/// Limits what a node or `lan` sends to 1 MB/s, until it is dropped.
pub struct SlowLink<'a> {
    cluster: &'a TestCluster,
    sender: String,
    device: &'static str,
}

impl<'a> SlowLink<'a> {
    pub fn start(cluster: &'a TestCluster, sender: impl ToString) -> Self {
        let sender = sender.to_string();
        let device = if sender == "lan" { "br0" } else { "eth0" };
        cluster
            .run(&sender, &format!("tc qdisc add dev {device} root tbf rate 8mbit burst 64kb latency 50ms"));
        Self { cluster, sender, device }
    }

    /// Runs a command in a terminal. The link is slow until that terminal shows `bytes`, a rate and a remaining time.
    /// Returns the lines that the terminal has in the end.
    pub fn run_with_progress(self, node: usize, command: &str, bytes: &str) -> String {
        let cluster = self.cluster;
        cluster.run(node, "rm -f terminal.log");
        let output = std::thread::scope(|scope| {
            let script = format!(
                "export TERM=xterm; {} >terminal.log; echo exit $? >>terminal.log",
                in_terminal(command, "")
            );
            let command = scope.spawn(move || cluster.run(node, &script));
            cluster.wait_for_success(
                node,
                &format!("grep -E '{bytes}, {RATE_AND_TIME}|exit [0-9]' terminal.log"),
            );
            drop(self);
            command.join().expect("the command ends");
            cluster.run(node, &format!("cat terminal.log; grep -qE '{bytes}, {RATE_AND_TIME}' terminal.log"))
        });
        println!("{output:?}");
        let lines = output.lines().map(|line| line.rsplit("\r\x1b[K").next().expect("a part"));
        let screen = Vec::from_iter(lines).join("\n");
        assert!(screen.ends_with("exit 0") && !screen.contains('\x1b'), "{output:?}");
        screen
    }
}

impl Drop for SlowLink<'_> {
    fn drop(&mut self) {
        self.cluster.try_run(&self.sender, &format!("tc qdisc del dev {} root", self.device));
    }
}
