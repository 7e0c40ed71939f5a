//! The verb watch: follows the changes of a collection.

use std::sync::Arc;

use resources::KindDescriptor;
use store::{KvEvent, KvRecord, Revision, Watch};

use super::ResourceVerbs;
use super::list::charge_records;
use super::selection::SelectionPredicate;
use crate::processing_budget::ProcessingBudget;
use crate::request::ResourceTarget;
use crate::status::{Result, Status};
use crate::storage::{ObjectStorage, needs_conversion, storage_prefix};

/// The first event of a watch.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WatchStart {
    /// The watch starts with all existing objects. It fails unless this revision has been reached.
    Existing { min_revision: Option<Revision> },
    /// The watch starts after this revision, or after the current one.
    After(Option<Revision>),
}

/// A change of an object as a watch reports it.
#[derive(PartialEq, Eq)]
pub(crate) struct ObjectChange {
    /// `ADDED`, `MODIFIED` or `DELETED`. An object that starts or stops matching the selectors is added or
    /// deleted.
    pub event_type: &'static str,
    pub record: KvRecord,
    /// A deletion is newer than the deleted record.
    pub revision: Revision,
}

/// The changes of those objects in a collection that match selectors.
pub(crate) struct ObjectWatch {
    storage: Arc<ObjectStorage>,
    kind: Arc<KindDescriptor>,
    selection: SelectionPredicate,
    existing: std::vec::IntoIter<KvRecord>,
    budget: ProcessingBudget,
    /// The revision after which changes are reported.
    pub start_revision: Revision,
    /// The newest revision of the store when the watch was requested.
    pub store_revision: Revision,
    watch: Box<dyn Watch>,
}

impl ResourceVerbs {
    pub async fn watch(
        &self,
        target: &ResourceTarget,
        selection: SelectionPredicate,
        start: WatchStart,
    ) -> Result<ObjectWatch> {
        let kind = &target.kind;
        let kv = self.storage.store_for_kind(kind);
        let mut prefix = storage_prefix(kind, target.namespace.as_deref());
        // Nodes watch each Secret by its name. Each of these watches would otherwise decrypt all changes in the namespace.
        prefix.extend(selection.name_of_only_object(target));
        let current = kv.revision();
        let expired_error =
            |revision: Revision| Status::expired(format!("too old resource version: {revision} ({current})"));
        let (mut existing_records, start_revision) = match start {
            WatchStart::Existing { min_revision: Some(revision) } if revision > current => {
                return Err(Status::resource_version_too_large(revision, current));
            }
            WatchStart::Existing { .. } => {
                let prefix = prefix.clone();
                let page = self.storage.read_store(kind, move |kv| kv.list(&prefix, None, 0)).await?;
                (page.records, page.revision)
            }
            WatchStart::After(revision) => (Vec::new(), revision.unwrap_or(current)),
        };
        let requested_revision = match start {
            WatchStart::After(Some(revision)) => revision,
            _ => 0,
        };
        // A revision that has not been reached yet belongs to an earlier history: the revisions of volatile
        // kinds such as Leases start again with each leader.
        if start_revision > kv.revision() {
            return Err(expired_error(requested_revision));
        }
        let watch = kv.watch(&prefix, start_revision).map_err(|_| expired_error(requested_revision))?;
        self.storage.convert_records(kind, &mut existing_records).await?;
        charge_records(&existing_records);
        Ok(ObjectWatch {
            storage: Arc::clone(&self.storage),
            kind: Arc::clone(kind),
            selection,
            existing: existing_records.into_iter(),
            budget: ProcessingBudget::default(),
            start_revision,
            store_revision: current,
            watch,
        })
    }
}

impl ObjectWatch {
    pub fn has_existing(&self) -> bool {
        self.existing.len() > 0
    }

    /// Returns the next existing object, or `None` after the last one.
    pub async fn next_existing(&mut self) -> Option<Result<KvRecord>> {
        loop {
            let Some(record) = self.existing.next() else {
                // The iterator would keep its memory until the end of the watch.
                self.existing = Vec::new().into_iter();
                return None;
            };
            self.budget.consume(record.value.len()).await;
            match self.selection.matches_record(&self.kind, &record) {
                Ok(true) => return Some(Ok(record)),
                Ok(false) => {}
                Err(status) => return Some(Err(status)),
            }
        }
    }

    /// Waits for the next event of the store that may be selected, or returns `None` at the end of the watch. No
    /// event is lost if this is cancelled.
    pub async fn next_event(&mut self) -> Option<Arc<KvEvent>> {
        loop {
            let event = self.watch.next().await?;
            let may_match = |record: &KvRecord| self.selection.may_match_record(&self.kind, record);
            if event.current.iter().chain(&event.previous).any(may_match) {
                return Some(event);
            }
            tokio::task::consume_budget().await;
        }
    }

    /// Returns what an event of the store means for this watch, or `None` if its object is not selected.
    pub async fn read_change(&mut self, mut event: Arc<KvEvent>) -> Result<Option<ObjectChange>> {
        if needs_conversion(&self.kind) {
            let event = Arc::make_mut(&mut event);
            let records = event.current.iter_mut().chain(&mut event.previous);
            self.storage.convert_records(&self.kind, records).await?;
        }
        let is_selected = |record: &Option<KvRecord>| {
            record.as_ref().map_or(Ok(false), |r| self.selection.matches_record(&self.kind, r))
        };
        let (selected_now, selected_before) = (is_selected(&event.current)?, is_selected(&event.previous)?);
        let (event_type, record) = match (&event.current, &event.previous) {
            (Some(record), _) if selected_now => {
                (if selected_before { "MODIFIED" } else { "ADDED" }, record.clone())
            }
            (_, Some(record)) if selected_before => ("DELETED", record.clone()),
            _ => return Ok(None),
        };
        Ok(Some(ObjectChange { event_type, record, revision: event.revision }))
    }

    pub fn current_store_revision(&self) -> Revision {
        self.storage.store_for_kind(&self.kind).revision()
    }

    /// Returns the revision up to which all events were returned. Bookmarks contain it.
    pub fn progress_revision(&self) -> Revision {
        self.watch.progress_revision()
    }
}
