//! Join tokens in the store: their secrets and expiry times.

use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use cluster::join::JoinToken;
use serde::{Deserialize, Serialize};
use store::{Kv, KvWrite, Precondition, Txn};
use sys::unix_now;

use cluster::member_roster::JOIN_TOKEN_KEY_PREFIX;

/// A join token in the store.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredJoinToken {
    #[serde(flatten)]
    pub token: JoinToken,
    /// Seconds since the epoch. The secret of a card image does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires: Option<i64>,
}

impl StoredJoinToken {
    /// `now` is in seconds since the epoch.
    pub fn is_expired(&self, now: i64) -> bool {
        self.expires.is_some_and(|end| end <= now)
    }
}

/// The write that stores a join token. `expires` is in seconds since the epoch.
pub fn join_token_write(token: &JoinToken, expires: Option<i64>) -> Result<KvWrite> {
    let stored_token = StoredJoinToken { token: token.clone(), expires };
    let value = Some(Bytes::from(serde_json::to_vec(&stored_token)?));
    Ok(KvWrite {
        key: format!("{JOIN_TOKEN_KEY_PREFIX}{}", token.id),
        precondition: Precondition::Absent,
        value,
    })
}

/// Stores a new join token and deletes expired ones.
pub async fn create_join_token(kv: &dyn Kv, lifetime: Duration) -> Result<JoinToken> {
    let (token, now) = (JoinToken::generate(), unix_now());
    let lifetime = i64::try_from(lifetime.as_secs()).unwrap_or(i64::MAX);
    let expired_tokens = kv.list(JOIN_TOKEN_KEY_PREFIX, None, 0).records.into_iter().filter(|record| {
        serde_json::from_slice::<StoredJoinToken>(&record.value).is_ok_and(|token| token.is_expired(now))
    });
    let delete_record =
        |r: store::KvRecord| KvWrite { key: r.key.to_string(), precondition: Precondition::Any, value: None };
    let mut writes: Vec<KvWrite> = expired_tokens.map(delete_record).collect();
    writes.push(join_token_write(&token, Some(now.saturating_add(lifetime)))?);
    kv.commit(Txn { writes }).await.context("cannot store the token")?;
    Ok(token)
}

#[cfg(test)]
mod tests {
    use cluster::join::BAKED_TOKEN_ID;

    use super::*;

    #[tokio::test]
    async fn join_tokens_expire_but_baked_secrets_do_not() {
        let kv = store::InMemoryKv::default();
        let old_token = create_join_token(&kv, Duration::ZERO).await.unwrap();
        let baked_token = JoinToken::from_baked_secret("abcdefghijklmnopqrstuvwxyz").unwrap();
        kv.commit(Txn { writes: vec![join_token_write(&baked_token, None).unwrap()] }).await.unwrap();
        let stored_token = |id: &str| {
            let record = kv.get(&format!("{JOIN_TOKEN_KEY_PREFIX}{id}"));
            record.map(|r| serde_json::from_slice::<StoredJoinToken>(&r.value).unwrap())
        };
        assert!(stored_token(&old_token.id).unwrap().is_expired(unix_now()));
        let new_token = create_join_token(&kv, Duration::from_secs(60)).await.unwrap();
        assert!(stored_token(&old_token.id).is_none(), "creating a token deletes expired ones");
        assert!(
            !stored_token(&new_token.id).unwrap().is_expired(unix_now())
                && stored_token(&new_token.id).unwrap().is_expired(unix_now() + 61)
        );
        assert!(!stored_token(BAKED_TOKEN_ID).unwrap().is_expired(i64::MAX));
    }
}
