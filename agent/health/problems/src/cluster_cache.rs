//! Caches the table rows of all watched objects, and tracks whether they are current. Times are parameters,
//! so tests need no clock.

use std::borrow::Cow;
use std::collections::BTreeMap;

use api_client::selector::contains_labels;
use api_client::watch::{ObjectEvent, namespaced_name};
use jiff::Timestamp;
use kube_core::Resource;

use crate::object_key::ObjectKey;
use crate::rows::{
    ClaimRow, CronJobRow, DaemonSetRow, DeploymentRow, EndpointSliceRow, EventRow, GatewayRow, HttpRouteRow,
    IngressRow, JobRow, NodeRow, PodRow, ReplicatedWorkload, ServiceRow, StatefulSetRow, TableRow, VolumeRow,
};
use crate::text::ObjectTime;

pub type NamespacedName = (String, String);

/// A row that [`ClusterCache`] contains.
pub trait CachedRow: TableRow {
    /// The cached rows of this kind.
    fn cached_rows(cache: &mut ClusterCache) -> &mut RowCache<Self>;
}

/// Defines the cache, and what it does for each kind.
macro_rules! cluster_cache {
    ($($field:ident: $row:ty,)*) => {
        /// The cached rows of all kinds.
        #[derive(Debug, Default)]
        pub struct ClusterCache {
            $(pub $field: RowCache<$row>,)*
            /// When the Raft leader was lost. `None` while there is a leader.
            leaderless_since: Option<Timestamp>,
        }

        $(impl CachedRow for $row {
            fn cached_rows(cache: &mut ClusterCache) -> &mut RowCache<Self> {
                &mut cache.$field
            }
        })*

        impl ClusterCache {
            pub fn start_sync(&mut self) {
                $(self.$field.start_sync();)*
            }

            pub fn stop_sync(&mut self, now: Timestamp) {
                $(self.$field.stop_sync(now);)*
                self.leaderless_since = None;
            }

            fn sync_states(&self) -> impl Iterator<Item = (&SyncState, Option<Timestamp>)> {
                [$((&self.$field.sync_state, self.$field.last_synced),)*].into_iter()
            }
        }
    };
}

cluster_cache! {
    nodes: NodeRow,
    pods: PodRow,
    services: ServiceRow,
    events: EventRow,
    deployments: DeploymentRow,
    stateful_sets: StatefulSetRow,
    daemon_sets: DaemonSetRow,
    jobs: JobRow,
    cron_jobs: CronJobRow,
    claims: ClaimRow,
    endpoint_slices: EndpointSliceRow,
    volumes: VolumeRow,
    ingresses: IngressRow,
    gateways: GatewayRow,
    http_routes: HttpRouteRow,
}

/// Whether cached rows are in sync with the API.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum SyncState {
    /// There is no complete list yet, or the watch was stopped.
    #[default]
    Pending,
    Synced,
    /// The watch failed for this reason, a sentence for users.
    Failed(String),
}

/// The cached rows of one kind.
#[derive(Debug)]
pub struct RowCache<R> {
    rows: BTreeMap<NamespacedName, R>,
    /// The rows of a list that is not complete yet.
    incomplete_list: BTreeMap<NamespacedName, R>,
    sync_state: SyncState,
    /// When the rows were last in sync. Only valid while they are not.
    last_synced: Option<Timestamp>,
}

/// Tells viewers that the page may be outdated, and why.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ApiOutage {
    /// When the data was last current. Empty if there was never any data.
    pub since: ObjectTime,
    /// The reason of the outage, in one sentence for users.
    pub reason: String,
}

impl<R> Default for RowCache<R> {
    fn default() -> Self {
        Self {
            rows: BTreeMap::new(),
            incomplete_list: BTreeMap::new(),
            sync_state: SyncState::Pending,
            last_synced: None,
        }
    }
}

impl<R: TableRow> RowCache<R> {
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Sorted by namespace and name.
    pub fn rows(&self) -> impl Iterator<Item = &R> {
        self.rows.values()
    }

    /// A rule that looks at all rows for each object would cost quadratically.
    pub fn rows_in<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = &'a R> {
        let rows = self.rows.range((namespace.to_owned(), String::new())..);
        rows.take_while(move |(key, _)| key.0 == namespace).map(|(_, row)| row)
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<&R> {
        self.rows.get(&(namespace.to_owned(), name.to_owned()))
    }

    /// Whether there ever was a complete list. Before that, a missing row says nothing.
    pub fn was_listed(&self) -> bool {
        self.is_synced() || self.last_synced.is_some()
    }

    /// Whether the rows are current. Otherwise an object may exist although it has no row.
    pub fn is_synced(&self) -> bool {
        self.sync_state == SyncState::Synced
    }

    /// Marks the start of a watch. The rows may be outdated until its list is complete.
    pub fn start_sync(&mut self) {
        self.sync_state = SyncState::Pending;
        self.incomplete_list.clear();
    }

    /// Marks the end of a watch that stops at `now` because there are no viewers.
    pub fn stop_sync(&mut self, now: Timestamp) {
        if self.sync_state == SyncState::Synced {
            self.last_synced = Some(now);
            self.sync_state = SyncState::Pending;
        }
    }

    /// Records that the watch has failed since `failure_time`.
    pub fn mark_failed(&mut self, failure_time: Timestamp, reason: String) {
        if self.sync_state == SyncState::Synced {
            self.last_synced = Some(failure_time);
        }
        self.sync_state = SyncState::Failed(reason);
        self.incomplete_list.clear();
    }

    /// Applies a watch event. Returns whether the rows changed.
    pub fn apply_event(&mut self, event: ObjectEvent<R::Object>) -> bool {
        match event {
            ObjectEvent::Init => {
                self.incomplete_list.clear();
                false
            }
            ObjectEvent::InitApply(object) => {
                self.incomplete_list.insert(namespaced_name(object.meta()), R::new(&object));
                false
            }
            ObjectEvent::InitDone => {
                self.rows = std::mem::take(&mut self.incomplete_list);
                self.sync_state = SyncState::Synced;
                true
            }
            ObjectEvent::Apply(object) => {
                let row = R::new(&object);
                self.rows.insert(namespaced_name(object.meta()), row.clone()) != Some(row)
            }
            ObjectEvent::Delete(object) => self.rows.remove(&namespaced_name(object.meta())).is_some(),
        }
    }
}

impl ClusterCache {
    pub fn replicated_workloads(&self) -> impl Iterator<Item = &ReplicatedWorkload> {
        let deployments = self.deployments.rows().map(|row| &row.0);
        deployments
            .chain(self.stateful_sets.rows().map(|row| &row.0))
            .chain(self.daemon_sets.rows().map(|row| &row.0))
    }

    pub(crate) fn replicated_workload(&self, key: &ObjectKey) -> Option<&ReplicatedWorkload> {
        let ObjectKey { kind, namespace, name } = key;
        match kind.as_str() {
            "Deployment" => self.deployments.get(namespace, name).map(|row| &row.0),
            "StatefulSet" => self.stateful_sets.get(namespace, name).map(|row| &row.0),
            "DaemonSet" => self.daemon_sets.get(namespace, name).map(|row| &row.0),
            _ => None,
        }
    }

    /// The controller that outlives a pod, or the pod itself if it has no controller.
    pub fn workload_of(&self, pod: &PodRow) -> ObjectKey {
        let Some(owner) = &pod.owner else { return pod.key() };
        if let Some(name) = &owner.deployment_name {
            return ObjectKey::new("Deployment", &pod.namespace, name);
        }
        let job = self.jobs.get(&pod.namespace, &owner.name).filter(|_| owner.kind == "Job");
        job.map_or_else(|| ObjectKey::new(&owner.kind, &pod.namespace, &owner.name), JobRow::workload_key)
    }

    pub fn workloads_of_service<'a>(
        &'a self,
        service: &'a ServiceRow,
    ) -> impl Iterator<Item = &'a ReplicatedWorkload> {
        let deployments = self.deployments.rows_in(&service.namespace).map(|row| &row.0);
        deployments
            .chain(self.stateful_sets.rows_in(&service.namespace).map(|row| &row.0))
            .chain(self.daemon_sets.rows_in(&service.namespace).map(|row| &row.0))
            .filter(|row| contains_labels(service.selector.as_ref(), row.pod_labels.as_ref()))
    }

    pub(crate) fn has_ready_endpoints(&self, service: &ServiceRow) -> bool {
        self.endpoint_slices.rows_in(&service.namespace).any(|slice| {
            // In a slice that was written by hand, the ports can have other names.
            let has_port = || slice.port_names.iter().any(|name| service.port_names.contains(name));
            slice.has_ready_endpoints
                && slice.service_name == service.name
                && (service.selector.is_some() || has_port())
        })
    }

    /// The pods that use a claim, and have no node yet.
    pub(crate) fn pods_waiting_for_claim<'a>(
        &'a self,
        claim: &'a ClaimRow,
    ) -> impl Iterator<Item = &'a PodRow> {
        let pods = self.pods.rows_in(&claim.namespace);
        pods.filter(|pod| pod.node_name.is_empty() && pod.claim_names.contains(&claim.name))
    }

    /// Whether the list of nodes lacks a node. An empty name stands for no node.
    pub fn is_node_removed(&self, name: &str) -> bool {
        !name.is_empty() && self.nodes.was_listed() && self.nodes.get("", name).is_none()
    }

    /// Whether a node is not ready or was removed.
    pub fn is_node_down(&self, name: &str) -> bool {
        self.nodes.get("", name).is_some_and(|node| !node.ready) || self.is_node_removed(name)
    }

    /// Whether the pod is active on a node that is not ready or was removed.
    pub fn is_pod_down(&self, pod: &PodRow) -> bool {
        pod.is_active() && self.is_node_down(&pod.node_name)
    }

    /// Only its node updates the status of a pod, so the API still has `Running` for a pod that is down.
    pub fn correct_pod_status<'a>(&self, pod: &'a PodRow) -> Cow<'a, PodRow> {
        if self.is_pod_down(pod) { Cow::Owned(pod.with_node_down()) } else { Cow::Borrowed(pod) }
    }

    pub fn volume_of_claim(&self, namespace: &str, name: &str) -> Option<&VolumeRow> {
        let is_claim = |claim: &ClaimRow| claim.namespace == namespace && claim.name == name;
        self.volumes.rows().find(|volume| volume.claim.as_ref().is_some_and(is_claim))
    }

    pub fn leaderless_since(&self) -> Option<Timestamp> {
        self.leaderless_since
    }

    /// Records whether there is a Raft leader. Returns whether this changed.
    pub fn set_has_leader(&mut self, has_leader: bool, now: Timestamp) -> bool {
        let has_changed = has_leader == self.leaderless_since.is_some();
        self.leaderless_since = (!has_leader).then(|| self.leaderless_since.unwrap_or(now));
        has_changed
    }

    /// Whether each kind is either in sync or has failed, so that waiting longer does not help.
    pub fn is_sync_finished(&self) -> bool {
        self.sync_states().all(|(sync_state, _)| *sync_state != SyncState::Pending)
    }

    /// Returns `None` while all kinds are in sync and there is a Raft leader.
    pub fn current_outage(&self) -> Option<ApiOutage> {
        let unsynced_states =
            || self.sync_states().filter(|(sync_state, _)| !matches!(sync_state, SyncState::Synced));
        let last_synced = unsynced_states().map(|(_, time)| ObjectTime(time)).min();
        let since = match (last_synced, self.leaderless_since) {
            (None, None) => return None,
            (None, leaderless_time) => ObjectTime(leaderless_time),
            (Some(time), None) => time,
            (Some(time), leaderless_time) => time.min(ObjectTime(leaderless_time)),
        };
        let failure_reason = unsynced_states().find_map(|(sync_state, _)| match sync_state {
            SyncState::Failed(reason) => Some(reason.clone()),
            _ => None,
        });
        let reason = match self.leaderless_since {
            Some(_) => "There is no Raft leader: more than half of the voters must be up.".to_owned(),
            None => failure_reason.unwrap_or_else(|| "The API has not answered yet.".to_owned()),
        };
        Some(ApiOutage { since, reason })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::{Node, Pod};
    use serde_json::json;

    fn timestamp(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn test_pod(name: &str, phase: &str) -> Pod {
        serde_json::from_value(json!({ "metadata": { "name": name }, "status": { "phase": phase } })).unwrap()
    }

    fn synced_cache() -> ClusterCache {
        let mut cache = ClusterCache::default();
        cache.start_sync();
        cache.nodes.apply_event(ObjectEvent::<Node>::InitDone);
        cache.pods.apply_event(ObjectEvent::InitDone);
        cache.services.apply_event(ObjectEvent::InitDone);
        cache.events.apply_event(ObjectEvent::InitDone);
        cache.deployments.apply_event(ObjectEvent::InitDone);
        cache.endpoint_slices.apply_event(ObjectEvent::InitDone);
        cache.stateful_sets.apply_event(ObjectEvent::InitDone);
        cache.daemon_sets.apply_event(ObjectEvent::InitDone);
        cache.cron_jobs.apply_event(ObjectEvent::InitDone);
        cache.jobs.apply_event(ObjectEvent::InitDone);
        cache.claims.apply_event(ObjectEvent::InitDone);
        cache.volumes.apply_event(ObjectEvent::InitDone);
        cache.ingresses.apply_event(ObjectEvent::InitDone);
        cache.gateways.apply_event(ObjectEvent::InitDone);
        cache.http_routes.apply_event(ObjectEvent::InitDone);
        cache
    }

    #[test]
    fn list_replaces_rows_when_it_is_complete() {
        let mut row_cache = RowCache::<PodRow>::default();
        assert!(!row_cache.apply_event(ObjectEvent::Init));
        assert!(!row_cache.apply_event(ObjectEvent::InitApply(test_pod("a", "Pending"))));
        assert_eq!(row_cache.len(), 0);
        assert!(row_cache.apply_event(ObjectEvent::InitDone));
        assert!(
            !row_cache.apply_event(ObjectEvent::Apply(test_pod("a", "Pending"))),
            "an equal object is not a change"
        );
        assert!(row_cache.apply_event(ObjectEvent::Apply(test_pod("a", "Running"))));
        assert!(row_cache.apply_event(ObjectEvent::Delete(test_pod("a", "Running"))));
        assert!(!row_cache.apply_event(ObjectEvent::Delete(test_pod("a", "Running"))));
    }

    #[test]
    fn rows_missing_in_a_new_list_are_removed() {
        let mut row_cache = RowCache::<PodRow>::default();
        row_cache.apply_event(ObjectEvent::Apply(test_pod("old", "Running")));
        row_cache.apply_event(ObjectEvent::Init);
        row_cache.apply_event(ObjectEvent::InitApply(test_pod("new", "Running")));
        assert_eq!(row_cache.rows().next().map(|row| row.name.as_str()), Some("old"));
        row_cache.apply_event(ObjectEvent::InitDone);
        assert_eq!(row_cache.rows().map(|row| row.name.as_str()).collect::<Vec<_>>(), ["new"]);
    }

    #[test]
    fn rows_are_kept_while_the_api_is_unavailable() {
        let mut cache = synced_cache();
        assert_eq!((cache.current_outage(), cache.is_sync_finished()), (None, true));
        cache.pods.apply_event(ObjectEvent::Apply(test_pod("a", "Running")));
        cache.pods.mark_failed(timestamp(100), "refused".into());
        cache.pods.mark_failed(timestamp(200), "refused".into());
        assert_eq!(
            cache.current_outage(),
            Some(ApiOutage { since: ObjectTime(Some(timestamp(100))), reason: "refused".into() })
        );
        assert_eq!(cache.pods.len(), 1);
        cache.pods.apply_event(ObjectEvent::InitDone);
        assert_eq!(cache.current_outage(), None);
    }

    #[test]
    fn missing_raft_leader_is_an_outage() {
        let mut cache = synced_cache();
        assert!(!cache.set_has_leader(true, timestamp(1)));
        assert!(cache.set_has_leader(false, timestamp(50)));
        assert!(!cache.set_has_leader(false, timestamp(60)));
        assert_eq!(cache.current_outage().map(|outage| outage.since), Some(ObjectTime(Some(timestamp(50)))));
        cache.set_has_leader(true, timestamp(70));
        assert_eq!(cache.current_outage(), None);
    }

    #[test]
    fn outage_starts_when_the_idle_watch_was_stopped() {
        let mut cache = synced_cache();
        cache.stop_sync(timestamp(300));
        cache.start_sync();
        assert!(!cache.is_sync_finished());
        assert_eq!(cache.current_outage().map(|outage| outage.since), Some(ObjectTime(Some(timestamp(300)))));
        cache.nodes.mark_failed(timestamp(400), "refused".into());
        assert_eq!(cache.current_outage().map(|outage| outage.since), Some(ObjectTime(Some(timestamp(300)))));
    }

    #[test]
    fn outage_without_any_data_has_no_start_time() {
        let cache = ClusterCache::default();
        assert_eq!(cache.current_outage().map(|outage| outage.since), Some(ObjectTime(None)));
    }
}
