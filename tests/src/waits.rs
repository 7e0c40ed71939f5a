//! Waits for state that has no watch, such as the result of a command.

use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::cluster::{CommandOutput, TestCluster};

/// Ends a wait that hangs. It is far above what any wait needs on a busy machine, so it says nothing about speed.
pub const WAIT_DEADLINE: Duration = Duration::from_secs(180);
/// Delay before the second attempt. It grows up to `MAX_RETRY_DELAY`, so that short waits end quickly and long ones
/// use little processor time.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Calls `attempt` until it succeeds. Returns its last error after [`WAIT_DEADLINE`].
pub fn poll_until<T>(mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    poll_with_deadline(|_| attempt())
}

/// Like [`poll_until`], but passes the deadline to `attempt`. A watch needs the deadline, because its events may never end.
pub(crate) fn poll_with_deadline<T>(
    mut attempt: impl FnMut(Instant) -> Result<T, String>,
) -> Result<T, String> {
    let deadline = Instant::now() + WAIT_DEADLINE;
    let mut delay = FIRST_RETRY_DELAY;
    loop {
        match attempt(deadline) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(delay),
            result => return result,
        }
        delay = (delay * 3 / 2).min(MAX_RETRY_DELAY);
    }
}

impl TestCluster {
    /// Calls `attempt` until it returns a value.
    #[track_caller]
    pub fn wait_until<T>(&self, condition: &str, mut attempt: impl FnMut(&Self) -> Option<T>) -> T {
        self.wait_until_ok(condition, |cluster| attempt(cluster).ok_or_else(String::new))
    }

    /// Calls `attempt` until it succeeds. A test that hangs shows the error of the last attempt.
    #[track_caller]
    pub fn wait_until_ok<T>(
        &self,
        condition: &str,
        mut attempt: impl FnMut(&Self) -> Result<T, String>,
    ) -> T {
        match poll_until(|| attempt(self)) {
            Ok(value) => value,
            Err(error) => self.fail_wait(condition, &error),
        }
    }

    #[track_caller]
    pub(crate) fn fail_wait(&self, condition: &str, last_state: &str) -> ! {
        panic!("timed out, waiting for: {condition}\n{last_state}\n{}", self.describe_state())
    }

    /// Repeats a shell script until it exits with 0. Returns its standard output.
    #[track_caller]
    pub fn wait_for_success(&self, node: impl Display, script: &str) -> String {
        self.wait_for_command(node, script, "succeeds", |output| output.code == 0).stdout
    }

    /// Repeats a shell script until its whole standard output is `expected`, apart from white space at both ends.
    #[track_caller]
    pub fn wait_for_stdout(&self, node: impl Display, script: &str, expected: &str) {
        let condition = format!("prints {expected:?}");
        self.wait_for_command(node, script, &condition, |output| output.stdout.trim() == expected.trim());
    }

    /// Waits until the kubelet has a running container of a pod. After a restart or a restore, the pod's status in the API
    /// is older than the kubelet, so it cannot show that.
    #[track_caller]
    pub fn wait_for_exec(&self, api_node: usize, pod: &str) {
        self.wait_for_success(api_node, &format!("kubectl exec {pod} -- true"));
    }

    /// Repeats a shell script until its result meets a condition. Use it only where the command itself is under test.
    #[track_caller]
    pub fn wait_for_command(
        &self,
        node: impl Display,
        script: &str,
        condition: &str,
        mut is_met: impl FnMut(&CommandOutput) -> bool,
    ) -> CommandOutput {
        self.wait_until_ok(&format!("`{script}` on node {node} {condition}"), |cluster| {
            let output = cluster.try_run(&node, script);
            if is_met(&output) { Ok(output) } else { Err(format!("its last result: {output:#?}")) }
        })
    }
}
