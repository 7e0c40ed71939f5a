//! What a node reports about Raft.

/// The state of the Raft group as this node knows it. The agent publishes it.
#[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RaftStatus {
    /// Node name of the leader, if there is one.
    pub leader: Option<String>,
    pub term: u64,
    /// Names of the voting nodes.
    pub voters: Vec<String>,
    /// Names of the nodes that replicate the log without a vote.
    pub learners: Vec<String>,
    /// The highest log index that is known to be on the disks of a majority.
    pub committed: u64,
    /// The highest log index that this node has applied.
    pub applied: u64,
    /// The last log index on this node.
    pub last_index: u64,
    pub this_node: String,
    /// This node's role in Raft: `leader`, `follower`, `candidate`, `learner`, or `none` if it has no replica.
    pub this_role: String,
    /// The error of the last write, if this node cannot write its disk.
    pub disk_error: Option<String>,
}
