//! Changes of a member record that the member itself requests: its addresses, log format and Raft id.

use std::net::IpAddr;

use anyhow::{Context, Result};
use axum::body::Body;
use bytes::Bytes;
use cluster::member_roster::MEMBER_KEY_PREFIX;
use cluster::members::ClusterMember;
use http::Request;
use store::{Kv, KvWrite, Precondition, Txn};

use super::InvalidRequestError;
use crate::peers::node_client::MEMBERSHIP_API_PREFIX;

/// A change of a member record that the member itself requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberUpdate {
    Addresses(Vec<IpAddr>),
    /// The newest log format that the member's agent supports.
    LogFormat(u32),
    /// The new id of a member whose replica was damaged.
    RaftId(u64),
}

impl MemberUpdate {
    pub(super) fn parse(path: &str, body: &[u8]) -> Result<Self, InvalidRequestError> {
        if path == "format" {
            return Ok(Self::LogFormat(serde_json::from_slice(body)?));
        }
        if path == "raft-id" {
            let id = serde_json::from_slice(body)?;
            return if id == 0 { Err(InvalidRequestError::RaftId) } else { Ok(Self::RaftId(id)) };
        }
        let addresses: Vec<IpAddr> = serde_json::from_slice(body)?;
        validate_member_addresses(&addresses)?;
        Ok(Self::Addresses(addresses))
    }

    /// The request that sends this update to the leader.
    pub fn to_request(&self) -> Result<Request<Body>> {
        let (path, body) = match self {
            Self::Addresses(addresses) => ("addresses", serde_json::to_vec(addresses)?),
            Self::LogFormat(format) => ("format", serde_json::to_vec(format)?),
            Self::RaftId(id) => ("raft-id", serde_json::to_vec(id)?),
        };
        Ok(Request::post(format!("{MEMBERSHIP_API_PREFIX}{path}")).body(Body::from(body))?)
    }

    /// Whether a member record already has these values.
    pub fn matches_record(&self, record: &ClusterMember) -> bool {
        match self {
            Self::Addresses(addresses) => record.addresses == *addresses,
            Self::LogFormat(format) => record.format == *format,
            Self::RaftId(id) => record.id == *id,
        }
    }

    fn apply_to_record(&self, record: &mut ClusterMember) {
        match self {
            Self::Addresses(addresses) => record.addresses.clone_from(addresses),
            Self::LogFormat(format) => record.format = *format,
            Self::RaftId(id) => record.id = *id,
        }
    }
}

/// Stores an update of a member record. Fails if another node with a different key has this name now.
pub async fn store_member_update(
    kv: &dyn Kv,
    name: &str,
    key_fingerprint: &str,
    update: &MemberUpdate,
) -> Result<()> {
    let store_key = format!("{MEMBER_KEY_PREFIX}{name}");
    let record = kv.get(&store_key).context("no such member")?;
    let mut member: ClusterMember = serde_json::from_slice(&record.value)?;
    anyhow::ensure!(member.key == key_fingerprint, "another node has the name {name} now");
    // The member sends an update again if its own replica is behind.
    if update.matches_record(&member) {
        return Ok(());
    }
    update.apply_to_record(&mut member);
    let value = Some(Bytes::from(serde_json::to_vec(&member)?));
    let write =
        KvWrite { key: store_key, precondition: Precondition::ModRevision(record.mod_revision), value };
    kv.commit(Txn { writes: vec![write] }).await.context("cannot store the member record")?;
    Ok(())
}

pub(super) fn validate_member_addresses(addresses: &[IpAddr]) -> Result<(), InvalidRequestError> {
    let is_unreachable = |a: &IpAddr| a.is_loopback() || a.is_unspecified() || a.is_multicast();
    if addresses.is_empty() || addresses.len() > 16 || addresses.iter().any(is_unreachable) {
        return Err(InvalidRequestError::UnreachableAddresses);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_member_itself_can_update_its_record() {
        let kv = store::InMemoryKv::default();
        let old_addresses: Vec<IpAddr> = vec!["192.168.1.5".parse().unwrap()];
        let member = ClusterMember {
            name: "a".into(),
            id: 7,
            addresses: old_addresses.clone(),
            port: 6443,
            vote: true,
            key: "k".into(),
            format: 0,
        };
        let value = Some(Bytes::from(serde_json::to_vec(&member).unwrap()));
        let write =
            KvWrite { key: format!("{MEMBER_KEY_PREFIX}a"), precondition: Precondition::Absent, value };
        kv.commit(Txn { writes: vec![write] }).await.unwrap();
        let new_addresses: Vec<IpAddr> = vec!["192.168.1.9".parse().unwrap()];
        let address_update = MemberUpdate::Addresses(new_addresses.clone());
        assert!(store_member_update(&kv, "a", "another", &address_update).await.is_err());
        assert!(store_member_update(&kv, "b", "k", &address_update).await.is_err());
        store_member_update(&kv, "a", "k", &address_update).await.unwrap();
        store_member_update(&kv, "a", "k", &MemberUpdate::LogFormat(3)).await.unwrap();
        store_member_update(&kv, "a", "k", &MemberUpdate::RaftId(8)).await.unwrap();
        let record = kv.get(&format!("{MEMBER_KEY_PREFIX}a")).unwrap();
        let updated_member: ClusterMember = serde_json::from_slice(&record.value).unwrap();
        assert_eq!(updated_member, ClusterMember { id: 8, addresses: new_addresses, format: 3, ..member });
    }
}
