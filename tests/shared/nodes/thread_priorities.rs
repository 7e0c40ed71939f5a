//! The kernel prefers the threads that run Raft, write its log and carry its messages.

use tests::TestCluster;

#[test]
fn raft_threads_have_priority() {
    let cluster = TestCluster::shared("thread-priorities", "");
    // `cat` fails if a thread ends in the meantime.
    let threads = cluster.try_run(1, "cat /proc/$(cat /run/agent.pid)/task/*/stat").stdout;
    for name in ["store-raft", "store-writer", "raft-network"] {
        let fields = threads.lines().find_map(|line| line.split_once(&format!(" ({name}) ")));
        // In proc_pid_stat(5), the name is field 2, and the nice value is field 19.
        let nice_value = fields.and_then(|(_, fields)| fields.split(' ').nth(16));
        assert_eq!(nice_value, Some("-15"), "the nice value of {name}:\n{threads}");
    }
    let log_writer = threads.lines().find_map(|line| line.split_once(" (store-writer) "));
    let (thread_id, _) = log_writer.expect("the thread has a nice value");
    assert_eq!(cluster.run(1, &format!("ionice -p {thread_id}")).trim(), "realtime: prio 4");
}
