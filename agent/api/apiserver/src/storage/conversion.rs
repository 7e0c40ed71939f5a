//! Converts custom resources between versions, by the conversion webhook of their definition.
//!
//! Each object is stored in the version that was the storage version when it was written, and returned in the
//! version that a client requests. Kinds without a webhook are converted by their `KindDescriptor`.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use resources::KindDescriptor;
use resources::custom::conversion;
use serde::Deserialize;
use serde_json::Value;
use store::KvRecord;

use super::ObjectStorage;
use super::record::encode_object;
use crate::object::{metadata_mut, new_uid, str_at};
use crate::request::{DECODED_SIZE_FACTOR, RequestAccount};
use crate::status::{Result, Status, describe_error};

const CONVERSION_BATCH_SIZE: usize = 500;
const WEBHOOK_TIMEOUT_SECONDS: u64 = 30;

/// Returns the `apiVersion` of the object in a record.
pub(crate) fn stored_api_version(record: &KvRecord) -> String {
    #[derive(Deserialize)]
    struct ApiVersionField<'a> {
        #[serde(rename = "apiVersion", borrow)]
        api_version: Cow<'a, str>,
    }
    serde_json::from_slice(&record.value)
        .map(|object: ApiVersionField<'_>| object.api_version.into_owned())
        .unwrap_or_default()
}

/// Reports whether records of this kind may have to be converted.
pub(crate) fn needs_conversion(kind: &KindDescriptor) -> bool {
    conversion_webhook(kind).is_some()
}

fn conversion_webhook(kind: &KindDescriptor) -> Option<&Value> {
    kind.custom_version()?.conversion_webhook.as_ref()
}

impl ObjectStorage {
    /// Reads the record of one object, converted to the version of `kind`.
    pub async fn to_request_version(
        &self,
        kind: &KindDescriptor,
        namespace: Option<&str>,
        name: &str,
    ) -> Result<KvRecord> {
        let mut record = self.get_record(kind, namespace, name)?;
        self.convert_records(kind, [&mut record]).await?;
        Ok(record)
    }

    /// Converts the objects in records to the version of `kind`.
    pub async fn convert_records<'r>(
        &self,
        kind: &KindDescriptor,
        records: impl IntoIterator<Item = &'r mut KvRecord> + Send,
    ) -> Result<()> {
        if !needs_conversion(kind) {
            return Ok(());
        }
        let requested_version = kind.api_version();
        let mut outdated_records: Vec<&mut KvRecord> =
            records.into_iter().filter(|record| stored_api_version(record) != requested_version).collect();
        if !outdated_records.is_empty() {
            let stored_bytes: usize = outdated_records.iter().map(|record| record.value.len()).sum();
            let account = RequestAccount::current();
            account.add_bytes(stored_bytes.saturating_mul(DECODED_SIZE_FACTOR));
            // A refused request must not decode the objects first.
            account.begin_external_call()?;
        }
        for batch in outdated_records.chunks_mut(CONVERSION_BATCH_SIZE) {
            let objects = batch.iter().map(|record| serde_json::from_slice(&record.value));
            let objects =
                objects.collect::<serde_json::Result<Vec<Value>>>().map_err(Status::internal_error)?;
            let converted_objects = self.call_conversion_webhook(kind, &requested_version, objects).await?;
            for (record, object) in batch.iter_mut().zip(converted_objects) {
                record.value = serde_json::to_vec(&object).map_err(Status::internal_error)?.into();
            }
        }
        Ok(())
    }

    /// Serializes an object in the storage version of its kind. Removes its `resourceVersion`, which the
    /// store keeps itself.
    pub async fn to_storage_version(&self, kind: &KindDescriptor, object: &mut Value) -> Result<Bytes> {
        let storage_version = kind
            .storage_api_version()
            .filter(|version| needs_conversion(kind) && *version != kind.api_version());
        let Some(storage_version) = storage_version else { return encode_object(kind, object) };
        metadata_mut(object).remove("resourceVersion");
        let converted_objects =
            self.call_conversion_webhook(kind, &storage_version, vec![object.clone()]).await?;
        converted_objects
            .first()
            .map_or_else(|| Ok(Vec::new()), serde_json::to_vec)
            .map(Bytes::from)
            .map_err(Status::internal_error)
    }

    /// Returns an object converted to a different version of its kind.
    pub async fn convert(
        &self,
        source_kind: &KindDescriptor,
        target_kind: &KindDescriptor,
        object: &Value,
    ) -> Result<Value> {
        let mut object = object.clone();
        if needs_conversion(source_kind) {
            let converted_objects =
                self.call_conversion_webhook(source_kind, &target_kind.api_version(), vec![object]).await?;
            object = converted_objects.into_iter().next().unwrap_or_default();
        } else {
            source_kind.convert_to_storage(&mut object);
        }
        target_kind.convert_from_storage(&mut object);
        Ok(object)
    }

    /// Has the kind's webhook convert objects to `target_version`. Returns them in the same order.
    async fn call_conversion_webhook(
        &self,
        kind: &KindDescriptor,
        target_version: &str,
        objects: Vec<Value>,
    ) -> Result<Vec<Value>> {
        let Some(webhook) = conversion_webhook(kind) else { return Ok(objects) };
        RequestAccount::current().begin_external_call()?;
        let source_version =
            objects.first().map(|object| str_at(object, "/apiVersion")).unwrap_or_default().to_owned();
        let review = conversion::build_conversion_review(webhook, &new_uid(), target_version, objects);
        let (query, timeout) =
            (format!("timeout={WEBHOOK_TIMEOUT_SECONDS}s"), Duration::from_secs(WEBHOOK_TIMEOUT_SECONDS));
        let response =
            self.webhook_client.post(self, &webhook["clientConfig"], &query, &review, timeout).await;
        let result = response.map_err(|error| format!("failed: {}", describe_error(&error)));
        let result = result.and_then(|response| {
            conversion::read_converted_objects(&review, response).map_err(|error| error.to_string())
        });
        result.map_err(|message| {
            Status::without_reason(format!(
                "conversion webhook for {source_version}, Kind={} {message}",
                kind.kind
            ))
        })
    }
}
