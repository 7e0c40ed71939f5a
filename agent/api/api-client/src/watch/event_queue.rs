//! Decodes the responses of lists and watches.

use std::collections::VecDeque;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ListMeta;
use kube_core::object::ObjectList;
use kube_core::{Resource, ResourceExt, WatchEvent};
use resources::encoding::object_text::event_without_managed_fields;
use serde::de::DeserializeOwned;

use crate::watch::{ListWatchError, ObjectEvent};
use crate::{ApiError, decode_watch_event};

/// Decodes objects of one kind, and queues their events.
pub(crate) trait EventQueue: Send {
    /// Adds the objects of a page of the list. Returns the list's metadata.
    fn add_list_page(&mut self, is_first: bool, page: &[u8]) -> Result<ListMeta, ApiError>;

    /// Marks the end of the list.
    fn end_list(&mut self);

    /// Adds a change from a watch, and returns its resourceVersion. Returns `None` if the connection ended in the middle
    /// of the event.
    fn add_change(&mut self, event: &str) -> Result<Option<String>, ListWatchError>;
}

impl<K> EventQueue for VecDeque<ObjectEvent<K>>
where
    K: Resource + Clone + DeserializeOwned + Send,
{
    fn add_list_page(&mut self, is_first: bool, page: &[u8]) -> Result<ListMeta, ApiError> {
        let list: ObjectList<K> = serde_json::from_slice(page).map_err(ApiError::InvalidResponse)?;
        if is_first {
            self.push_back(ObjectEvent::Init);
        }
        self.extend(list.items.into_iter().map(ObjectEvent::InitApply));
        Ok(list.metadata)
    }

    fn end_list(&mut self) {
        self.push_back(ObjectEvent::InitDone);
    }

    fn add_change(&mut self, event: &str) -> Result<Option<String>, ListWatchError> {
        // The watch discards the managed fields, which take as long to decode as the rest of an object.
        let shorter_event = event_without_managed_fields(event);
        let Some(event) = decode_watch_event::<K>(shorter_event.as_deref().unwrap_or(event)) else {
            return Ok(None);
        };
        let (revision, event) = match event.map_err(ListWatchError::WatchFailed)? {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                (object.resource_version(), ObjectEvent::Apply(object))
            }
            WatchEvent::Deleted(object) => (object.resource_version(), ObjectEvent::Delete(object)),
            WatchEvent::Bookmark(bookmark) => return Ok(Some(bookmark.metadata.resource_version)),
            WatchEvent::Error(status) => return Err(ListWatchError::WatchError(status)),
        };
        let revision = revision.filter(|revision| !revision.is_empty());
        let revision = revision.ok_or(ListWatchError::NoResourceVersion)?;
        self.push_back(event);
        Ok(Some(revision))
    }
}
