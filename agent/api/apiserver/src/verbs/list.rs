//! The verbs get and list.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use resources::KindDescriptor;
use serde_json::{Value, json};
use store::{Kv, KvRecord, KvWrite, Precondition, RecordPage, Revision, Txn};

use super::ResourceVerbs;
use super::selection::SelectionPredicate;
use crate::processing_budget::ProcessingBudget;
use crate::request::{
    DECODED_SIZE_FACTOR, QueryParams, RequestAccount, RequestContext, ResourceTarget, ResourceVersionMatch,
};
use crate::status::{Result, Status};
use crate::storage::{ObjectStorage, decode_record, storage_prefix};

/// How many records a paged list with selectors reads at once.
const FILTERED_LIST_CHUNK: usize = 500;

/// Lifetime of `continue` tokens in seconds. Upstream deletes old revisions after five to ten minutes, and
/// clients expect this.
const CONTINUE_TOKEN_LIFETIME: i64 = 300;

/// Storage key for the time of the last `bump_revision`.
const REVISION_BUMP_KEY: &str = "/bramble/moved-on";

/// The token `metadata.continue` of a paged list.
#[derive(Debug, PartialEq, Eq)]
struct ContinueToken {
    /// The revision of a paged list. 0 if it is no longer available, and the list continues at the current
    /// revision.
    revision: Revision,
    /// Unix time of the first page.
    started_at: i64,
    /// The last key of the previous page.
    last_key: String,
    /// The revision of the previous pages if it is no longer available, else 0.
    expired_revision: Revision,
}

impl ContinueToken {
    fn encode(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(
            json!({"v": "bramble/v1", "rv": self.revision, "at": self.started_at, "after": self.last_key, "gone": self.expired_revision})
                .to_string(),
        )
    }

    /// Returns the error for a revision that is no longer available. It contains a token that continues the
    /// list with the current objects.
    fn into_expired_error(self) -> Status {
        let mut status = Status::expired(
            "The provided continue parameter is too old to display a consistent list result. You can start a new \
             list without the continue parameter, or use the continue token in this response to retrieve the \
             remainder of the results. Continuing with the provided token results in an inconsistent list - objects \
             that were created, modified, or deleted between the time the first chunk was returned and now may show \
             up in the list.",
        );
        status.continue_token = Some(Self { revision: 0, expired_revision: self.revision, ..self }.encode());
        status
    }

    fn decode(token: &str, prefix: &str) -> Result<Self> {
        let decode_fields = || {
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(token.trim_end_matches('=')).ok()?;
            let token: Value = serde_json::from_slice(&bytes).ok()?;
            let last_key = token["after"].as_str().filter(|key| key.starts_with(prefix))?.to_owned();
            let (revision, started_at) = (token["rv"].as_u64()?, token["at"].as_i64()?);
            Some(Self {
                revision,
                started_at,
                last_key,
                expired_revision: token["gone"].as_u64().unwrap_or_default(),
            })
        };
        decode_fields().ok_or_else(|| {
            Status::bad_request("continue key is not valid: it was not given by this server for this list")
        })
    }
}

/// The stored objects that a list request selects.
pub(crate) struct RecordList {
    pub records: Vec<KvRecord>,
    revision: Revision,
    /// Unix time of the first page.
    started_at: i64,
    last_key: Option<String>,
    remaining_items: Option<usize>,
}

impl RecordList {
    pub async fn decode_objects(&self, kind: &KindDescriptor) -> Result<Vec<Value>> {
        let mut budget = ProcessingBudget::default();
        let stored_bytes: usize = self.records.iter().map(|record| record.value.len()).sum();
        RequestAccount::current().add_bytes(stored_bytes.saturating_mul(DECODED_SIZE_FACTOR));
        let mut objects = Vec::with_capacity(self.records.len());
        for record in &self.records {
            budget.consume(record.value.len()).await;
            objects.push(decode_record(kind, record)?);
        }
        Ok(objects)
    }

    /// Returns the `metadata` of the list.
    pub fn metadata(&self) -> Value {
        let mut metadata = json!({"resourceVersion": self.revision.to_string()});
        if let Some(last_key) = &self.last_key {
            let token = ContinueToken {
                revision: self.revision,
                started_at: self.started_at,
                last_key: last_key.clone(),
                expired_revision: 0,
            };
            metadata["continue"] = token.encode().into();
            if let Some(remaining) = self.remaining_items.filter(|n| *n > 0) {
                metadata["remainingItemCount"] = remaining.into();
            }
        }
        metadata
    }
}

impl ResourceVerbs {
    /// Returns the stored object.
    pub fn get(&self, target: &ResourceTarget) -> Result<Value> {
        let record = self.storage.get_record(&target.kind, target.namespace.as_deref(), target.name())?;
        decode_record(&target.kind, &record)
    }

    /// Returns the record of an object, converted to the version of the request.
    pub async fn get_record(&self, target: &ResourceTarget) -> Result<KvRecord> {
        self.storage.to_request_version(&target.kind, target.namespace.as_deref(), target.name()).await
    }

    /// Returns the records that a list request selects. The response can often be encoded without parsing
    /// them.
    pub async fn list(&self, context: &RequestContext) -> Result<RecordList> {
        let selection = SelectionPredicate::from_query(&context.target.kind, &context.query)?;
        let list = self.select_records(&context.target, &context.query, &selection).await?;
        charge_records(&list.records);
        Ok(list)
    }

    /// Returns the records in a collection that a list request with this query selects.
    pub async fn select_records(
        &self,
        target: &ResourceTarget,
        query: &QueryParams,
        selection: &SelectionPredicate,
    ) -> Result<RecordList> {
        let kv = self.storage.store_for_kind(&target.kind);
        let prefix = storage_prefix(&target.kind, target.namespace.as_deref());
        let limit = usize::try_from(query.get_integer("limit")?.unwrap_or(0)).unwrap_or(0);
        let continue_token =
            query.get("continue").map(|token| ContinueToken::decode(token, &prefix)).transpose()?;
        let exact_revision = validate_resource_version(kv, query, continue_token.is_some())?;
        let now = sys::unix_now();
        let started_at =
            continue_token.as_ref().filter(|token| token.revision > 0).map_or(now, |token| token.started_at);
        if now - started_at > CONTINUE_TOKEN_LIFETIME
            && let Some(continue_token) = continue_token
        {
            return Err(continue_token.into_expired_error());
        }
        if continue_token.as_ref().is_some_and(|token| token.expired_revision == kv.revision()) {
            bump_revision(kv, now).await?;
        }
        // All pages show the state at the revision of the first one.
        let list_revision = continue_token
            .as_ref()
            .map(|token| token.revision)
            .filter(|revision| *revision > 0)
            .or(exact_revision);
        match selection.name_of_only_object(target) {
            Some(name) if list_revision.is_none() => {
                let revision = kv.revision();
                let mut records: Vec<KvRecord> = kv.get(&format!("{prefix}{name}")).into_iter().collect();
                self.storage.convert_records(&target.kind, &mut records).await?;
                if let Some(record) = records.first()
                    && !selection.matches_record(&target.kind, record)?
                {
                    records.clear();
                }
                Ok(RecordList { records, revision, started_at, last_key: None, remaining_items: None })
            }
            _ => {
                let reader = ListReader {
                    storage: &self.storage,
                    kind: &target.kind,
                    prefix: &prefix,
                    selection,
                    limit,
                    started_at,
                };
                reader.read_matching(continue_token.map(|f| f.last_key), list_revision).await
            }
        }
    }
}

/// Adds records that are encoded one after the other to the memory of the request. They share their values with the store.
pub(super) fn charge_records(records: &[KvRecord]) {
    // An object can be in the encoder, in a chunk and in the connection's buffer.
    const COPIES: usize = 3;
    let largest_size = records.iter().map(|record| record.value.len()).max().unwrap_or(0);
    RequestAccount::current().add_bytes(size_of_val(records) + COPIES * largest_size);
}

/// Reads a list from the store in chunks.
struct ListReader<'a> {
    storage: &'a ObjectStorage,
    kind: &'a KindDescriptor,
    prefix: &'a str,
    selection: &'a SelectionPredicate,
    /// Maximum number of objects; 0 means no limit.
    limit: usize,
    started_at: i64,
}

impl ListReader<'_> {
    /// Reads matching records up to the limit, all at `list_revision`, or else at the current revision.
    async fn read_matching(
        &self,
        mut last_key: Option<String>,
        mut list_revision: Option<Revision>,
    ) -> Result<RecordList> {
        let (limit, started_at, selects_all) = (self.limit, self.started_at, self.selection.selects_all());
        let chunk = if limit == 0 || selects_all { limit } else { limit.max(FILTERED_LIST_CHUNK) };
        let mut matching_records = Vec::new();
        let mut budget = ProcessingBudget::default();
        loop {
            let RecordPage { mut records, revision, has_more, remaining } =
                self.read_page(last_key.clone(), chunk, list_revision).await?;
            self.storage.convert_records(self.kind, &mut records).await?;
            list_revision = Some(revision);
            last_key = records.last().filter(|_| has_more).map(|record| record.key.to_string());
            let mut unread_count = records.len();
            // The store returns fewer Secrets than requested if their decrypted copies would need much memory.
            let is_short_page = has_more && unread_count < chunk;
            for record in records {
                unread_count -= 1;
                if !selects_all {
                    budget.consume(record.value.len()).await;
                    if !self.selection.matches_record(self.kind, &record)? {
                        continue;
                    }
                }
                let key = Arc::clone(&record.key);
                matching_records.push(record);
                let is_complete = matching_records.len() == limit || (is_short_page && unread_count == 0);
                if is_complete && (has_more || unread_count > 0) {
                    return Ok(RecordList {
                        records: matching_records,
                        revision,
                        started_at,
                        last_key: Some(key.to_string()),
                        remaining_items: selects_all.then_some(remaining + unread_count),
                    });
                }
            }
            if last_key.is_none() {
                return Ok(RecordList {
                    records: matching_records,
                    revision,
                    started_at,
                    last_key: None,
                    remaining_items: None,
                });
            }
        }
    }

    async fn read_page(
        &self,
        last_key: Option<String>,
        limit: usize,
        revision: Option<Revision>,
    ) -> Result<RecordPage> {
        let (prefix, after_key) = (self.prefix.to_owned(), last_key.clone());
        let Some(revision) = revision else {
            let read = move |kv: &dyn Kv| kv.list(&prefix, after_key.as_deref(), limit);
            return self.storage.read_store(self.kind, read).await;
        };
        let read = move |kv: &dyn Kv| kv.list_at(&prefix, after_key.as_deref(), limit, revision);
        self.storage.read_store(self.kind, read).await?.map_err(|error| match last_key {
            Some(last_key) => {
                ContinueToken { revision, started_at: self.started_at, last_key, expired_revision: 0 }
                    .into_expired_error()
            }
            None => Status::expired(format!(
                "The resourceVersion for the provided list is too old: {} ({})",
                error.requested, error.oldest
            )),
        })
    }
}

/// Creates a new revision unless there is one since the list expired. A changed `resourceVersion` tells
/// clients that the list is inconsistent.
async fn bump_revision(kv: &dyn Kv, now: i64) -> Result<()> {
    // Clients could forge tokens to cause many writes. One write per `CONTINUE_TOKEN_LIFETIME` is enough:
    // every expired list is older.
    let last_bump = kv
        .get(REVISION_BUMP_KEY)
        .and_then(|record| std::str::from_utf8(&record.value).ok()?.parse::<i64>().ok());
    if last_bump.is_some_and(|time| (0..CONTINUE_TOKEN_LIFETIME).contains(&(now - time))) {
        return Ok(());
    }
    let write = KvWrite {
        key: REVISION_BUMP_KEY.to_owned(),
        precondition: Precondition::Any,
        value: Some(now.to_string().into()),
    };
    kv.commit(Txn { writes: vec![write] }).await?;
    Ok(())
}

/// Validates `resourceVersion`. Returns it if exactly this revision is requested.
fn validate_resource_version(
    kv: &dyn Kv,
    query: &QueryParams,
    is_continuation: bool,
) -> Result<Option<Revision>> {
    let (requested_revision, version_match) = (query.resource_version()?, query.resource_version_match()?);
    if version_match.is_some() && query.get("resourceVersion").is_none() {
        return Err(Status::unprocessable(
            "resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided",
        ));
    }
    if is_continuation && requested_revision.is_some() {
        return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
    }
    let current = kv.revision();
    match requested_revision {
        Some(revision) if revision > current => Err(Status::resource_version_too_large(revision, current)),
        Some(revision) if version_match == Some(ResourceVersionMatch::Exact) => Ok(Some(revision)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continue_token_is_valid_only_for_its_list() {
        let token = ContinueToken {
            revision: 7,
            started_at: 1,
            last_key: "/registry/core/pods/default/a".into(),
            expired_revision: 0,
        };
        let text = token.encode();
        assert_eq!(ContinueToken::decode(&text, "/registry/core/pods/").unwrap(), token);
        assert_eq!(ContinueToken::decode(&text, "/registry/core/secrets/").unwrap_err().code, 400);
        assert_eq!(ContinueToken::decode("%%%", "/").unwrap_err().code, 400);
        // The error of an expired list contains a token that continues with the current objects.
        let token_text = token.into_expired_error().to_value()["metadata"]["continue"].clone();
        let next_token = ContinueToken::decode(token_text.as_str().unwrap(), "/registry/core/pods/").unwrap();
        assert_eq!(
            (next_token.revision, next_token.expired_revision, next_token.last_key.as_str()),
            (0, 7, "/registry/core/pods/default/a")
        );
    }
}
