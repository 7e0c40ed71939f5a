//! Reads and writes the records in JSON that a leader leaves for the next leader.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use store::{Kv, KvWrite, Precondition, Txn};
use tokio::time::timeout;

const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn read_record<T: DeserializeOwned>(kv: &dyn Kv, key: &str) -> Option<T> {
    serde_json::from_slice(&kv.get(key)?.value).ok()
}

/// Stores or deletes a record, and returns whether that succeeded. It succeeds only on the leader.
pub(super) async fn write_record(kv: &dyn Kv, key: &str, record: Option<impl Serialize>) -> bool {
    let write = async move {
        let value = record.as_ref().map(serde_json::to_vec).transpose()?.map(Into::into);
        let write = KvWrite { key: key.to_owned(), precondition: Precondition::Any, value };
        anyhow::Ok(timeout(WRITE_TIMEOUT, kv.commit(Txn { writes: vec![write] })).await??)
    };
    write.await.inspect_err(|error| tracing::debug!(key, %error, "cannot write record")).is_ok()
}
