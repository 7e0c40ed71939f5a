//! Finds the events of an object. Events expire, so the rules use them as evidence of causes and of progress.

use std::collections::BTreeMap;

use crate::cluster_cache::ClusterCache;
use crate::object_key::ObjectKey;
use crate::rows::{EventRow, PodRow};

/// The events by namespace and object, the oldest first.
pub struct EventIndex<'a>(BTreeMap<&'a str, BTreeMap<&'a str, Vec<&'a EventRow>>>);

impl<'a> EventIndex<'a> {
    pub fn new(cache: &'a ClusterCache) -> Self {
        let mut events: Vec<&EventRow> = cache.events.rows().collect();
        // The sort is stable, and within a second the names of events have the order of their creation.
        events.sort_by_key(|event| event.last_timestamp);
        let mut index = Self(BTreeMap::new());
        for event in events {
            index.0.entry(&event.namespace).or_default().entry(&event.object).or_default().push(event);
        }
        index
    }

    /// Returns the newest event first.
    pub(super) fn of_object(&self, object: &ObjectKey) -> impl Iterator<Item = &'a EventRow> + use<'a, '_> {
        let name = format!("{}/{}", object.kind.to_lowercase(), object.name);
        let events = self.0.get(object.namespace.as_str()).and_then(|objects| objects.get(name.as_str()));
        events.into_iter().flatten().rev().copied()
    }

    /// Returns the newest event first. Leaves out the events of earlier pods with the same name.
    pub(super) fn of_pod(&self, pod: &PodRow) -> impl Iterator<Item = &'a EventRow> {
        self.of_object(&pod.key()).filter(|event| event.last_timestamp >= pod.creation_timestamp)
    }

    /// Finds the events of a workload's pods by their names, so that deleted pods are included.
    pub(super) fn of_pods_of(&self, workload: &ObjectKey) -> impl Iterator<Item = &'a EventRow> {
        let prefix = format!("pod/{}-", workload.name);
        let suffix_count = if workload.kind == "Deployment" { 2 } else { 1 };
        let objects = self.0.get(workload.namespace.as_str()).into_iter().flatten();
        objects
            .filter(move |(name, _)| {
                name.strip_prefix(&prefix).is_some_and(|rest| rest.split('-').count() == suffix_count)
            })
            .flat_map(|(_, events)| events.iter().copied())
    }
}
