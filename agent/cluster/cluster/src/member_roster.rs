//! The members of the cluster as this node knows them, from its replica of the store or from the leader.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use store::Kv;
use tokio::sync::{broadcast, watch};

use crate::members::ClusterMember;

/// Prefix of the store's keys for member records. No API path reaches the keys below `/bramble/`.
pub const MEMBER_KEY_PREFIX: &str = "/bramble/members/";
/// The store's key of the CA's certificate and private key.
pub const CA_KEY: &str = "/bramble/ca";
/// The store's key of the cluster's id and settings.
pub const CLUSTER_SETTINGS_KEY: &str = "/bramble/cluster";
/// Prefix of the store's keys for join tokens.
pub const JOIN_TOKEN_KEY_PREFIX: &str = "/bramble/tokens/";

/// How many hosts that may belong to a newer incarnation can wait until they are asked.
const MAX_SUCCESSOR_HINTS: usize = 16;

/// The current list of members. It is cheap to clone.
#[derive(Clone, Debug)]
pub struct MemberRoster {
    members: watch::Sender<Arc<Vec<ClusterMember>>>,
    /// The addresses from which members connect but which are missing in their records, by key fingerprint. A
    /// member that has moved can be reached there before the cluster can update its record.
    observed_addresses: Arc<Mutex<HashMap<String, IpAddr>>>,
    /// The cluster's incarnation to which the members belong.
    incarnation: u64,
    /// Hosts that may belong to a newer incarnation. They are not verified yet.
    successor_hints: broadcast::Sender<IpAddr>,
    /// The key fingerprints of nodes that were revoked while this node led.
    revoked_keys: watch::Sender<BTreeSet<String>>,
    /// The names of the leader and then the voters, as a leader last reported them.
    last_voters: watch::Sender<Vec<String>>,
}

impl MemberRoster {
    /// Starts with the members that were known last.
    pub fn new(members: Vec<ClusterMember>, incarnation: u64) -> Self {
        Self {
            members: watch::Sender::new(Arc::new(members)),
            observed_addresses: Arc::default(),
            incarnation,
            successor_hints: broadcast::Sender::new(MAX_SUCCESSOR_HINTS),
            revoked_keys: watch::Sender::default(),
            last_voters: watch::Sender::default(),
        }
    }

    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Records that a host may belong to a newer incarnation of the cluster.
    pub fn suggest_successor(&self, host: IpAddr) {
        // This fails if nothing follows newer incarnations, as in a control plane without a node.
        let _ = self.successor_hints.send(host.to_canonical());
    }

    /// Receives the hosts that may belong to a newer incarnation.
    pub fn subscribe_to_successor_hints(&self) -> broadcast::Receiver<IpAddr> {
        self.successor_hints.subscribe()
    }

    /// Ends the connections of a node that was revoked. Its member record must already be deleted, so that it
    /// cannot connect again.
    pub fn close_connections_of(&self, key_fingerprint: &str) {
        self.revoked_keys.send_if_modified(|keys| keys.insert(key_fingerprint.to_owned()));
    }

    /// Waits until the node with this key is revoked. A node that was revoked earlier may connect, and learns
    /// that it is no longer a member.
    pub async fn wait_until_revoked(&self, key_fingerprint: &str) {
        let mut revoked_keys = self.revoked_keys.subscribe();
        if revoked_keys.borrow().contains(key_fingerprint) {
            return std::future::pending().await;
        }
        // The sender exists as long as `self`.
        let _ = revoked_keys.wait_for(|keys| keys.contains(key_fingerprint)).await;
    }

    pub fn get(&self) -> Arc<Vec<ClusterMember>> {
        self.members.borrow().clone()
    }

    /// Receives the member list after each change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Vec<ClusterMember>>> {
        self.members.subscribe()
    }

    /// Also returns the address from which the member connected last.
    pub fn find_by_raft_id(&self, raft_id: u64) -> Option<ClusterMember> {
        let member = self.members.borrow().iter().find(|m| m.id == raft_id).cloned();
        member.map(|m| self.with_observed_address(m))
    }

    /// Also returns the address from which the member connected last.
    pub fn find_by_name(&self, name: &str) -> Option<ClusterMember> {
        let member = self.members.borrow().iter().find(|m| m.name == name).cloned();
        member.map(|m| self.with_observed_address(m))
    }

    /// Whether a node joined with `--no-vote`.
    pub fn joined_without_vote(&self, name: &str) -> bool {
        self.members.borrow().iter().any(|member| member.name == name && !member.vote)
    }

    /// Records the names of the voters, with that of the leader first.
    pub fn record_voters(&self, names: Vec<String>) {
        self.last_voters.send_replace(names);
    }

    /// All members with the addresses from which they connected last. Those that are most likely to reach the leader come
    /// first.
    pub fn members_with_voters_first(&self) -> Vec<ClusterMember> {
        let mut members: Vec<_> = self.get().iter().map(|m| self.with_observed_address(m.clone())).collect();
        let voters = self.last_voters.borrow();
        members
            .sort_by_key(|m| (voters.iter().position(|name| *name == m.name).unwrap_or(usize::MAX), !m.vote));
        members
    }

    /// Records the address from which a member connected, after TLS has verified the member's key.
    pub fn record_source_address(&self, key_fingerprint: &str, source_address: IpAddr) {
        let address = source_address.to_canonical();
        let members = self.get();
        let Some(member) = members.iter().find(|m| m.key == key_fingerprint) else { return };
        let mut observed_addresses = self.observed_addresses.lock();
        observed_addresses.retain(|key, _| members.iter().any(|m| m.key == *key));
        if member.addresses.contains(&address) {
            observed_addresses.remove(key_fingerprint);
        } else {
            observed_addresses.insert(key_fingerprint.to_owned(), address);
        }
    }

    fn with_observed_address(&self, mut member: ClusterMember) -> ClusterMember {
        if let Some(address) =
            self.observed_addresses.lock().get(&member.key).filter(|a| !member.addresses.contains(a))
        {
            member.addresses.insert(0, *address);
        }
        member
    }

    /// Replaces the member list. An empty list is ignored: it comes from a replica that has no data yet.
    pub fn update(&self, members: Vec<ClusterMember>) {
        if !members.is_empty() {
            self.members.send_if_modified(|current_members| {
                let is_changed = **current_members != members;
                if is_changed {
                    *current_members = Arc::new(members);
                }
                is_changed
            });
        }
    }

    /// Keeps the member list up to date with this node's replica of the store.
    pub async fn follow_store(self, kv: Arc<dyn Kv>) {
        loop {
            let page = kv.list(MEMBER_KEY_PREFIX, None, 0);
            self.update(decode_members(&page));
            let Ok(mut watch) = kv.watch(MEMBER_KEY_PREFIX, page.revision) else {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
                continue;
            };
            while watch.next().await.is_some() {
                self.update(decode_members(&kv.list(MEMBER_KEY_PREFIX, None, 0)));
            }
            // The watch ends when the store closes. The owner of this task then stops it as well.
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        }
    }
}

fn decode_members(page: &store::RecordPage) -> Vec<ClusterMember> {
    page.records.iter().filter_map(|r| serde_json::from_slice(&r.value).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_member_is_found_at_its_source_address() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let (old_address, new_address) = (address("192.168.1.5"), address("192.168.1.9"));
        let member = |addresses| ClusterMember {
            name: "a".into(),
            id: 7,
            addresses,
            port: 6443,
            vote: true,
            key: "k".into(),
            format: 0,
        };
        let roster = MemberRoster::new(vec![member(vec![old_address])], 0);
        roster.record_source_address("unknown key", new_address);
        assert_eq!(roster.find_by_raft_id(7).unwrap().addresses, [old_address]);
        roster.record_source_address("k", address("::ffff:192.168.1.9"));
        assert_eq!(roster.find_by_raft_id(7).unwrap().addresses, [new_address, old_address]);
        assert_eq!(roster.get()[0].addresses, [old_address], "only the member itself changes its record");
        roster.update(vec![member(vec![new_address])]);
        assert_eq!(roster.find_by_name("a").unwrap().addresses, [new_address]);
        // The member returns to its old address.
        roster.update(vec![member(vec![old_address])]);
        roster.record_source_address("k", old_address);
        assert_eq!(roster.find_by_raft_id(7).unwrap().addresses, [old_address]);
    }
}
