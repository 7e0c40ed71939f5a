//! Cluster membership: certificates, the join protocol and the selection of Raft voters.
//!
//! Nothing here opens a socket or waits for time to pass; `bramble` does both.
//!
//! * [`address_ranges`]: the networks of pods and services.
//! * [`backup`]: the file format of backups.
//! * [`pki`]: the cluster's CA, the certificates it signs and the TLS configurations that use them.
//! * [`join`]: how a new node and the cluster prove to each other that they know the same secret.
//! * [`members`]: the record of each member, and the choice of one, three or five voters.
//! * [`storage_keys`]: how Secrets and private keys are encrypted in the cluster's state.
//! * [`key_sync`]: how members get keys and certificates from the leader.

pub mod address_ranges;
pub mod backup;
pub mod join;
pub mod key_sync;
pub mod member_roster;
pub mod members;
pub mod node_files;
pub mod pki;
pub mod raft_status;
pub mod range_change;
pub mod storage_keys;
