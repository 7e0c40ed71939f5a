//! The horizontal pod autoscaler: changes the number of replicas of workloads so that the usage of their pods stays close
//! to a target.
//!
//! It polls metrics and remembers what it recommended, so it is a task of its own instead of a reconcile function. While
//! there are no HorizontalPodAutoscalers, it only waits. The calculations in [`replica_calculator`] and
//! [`scaling_behavior`] are pure functions. After a change of the leader, the history begins with the current number of
//! replicas.

mod api_discovery;
mod error;
mod metric_evaluation;
mod metrics_api;
mod replica_calculator;
mod scale_target;
mod scaling_behavior;
mod sync;
mod sync_report;

use std::{collections::BTreeMap, pin::pin, time::Duration};

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, EventRecorder, ResourceApi};
use api_discovery::ApiDiscovery;
use futures::{StreamExt, stream};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use metrics_api::MetricsApi;
use sync::{AutoscalerState, AutoscalerSync};
use tokio::time::{Instant, sleep_until};

/// How often metrics are read.
const SYNC_INTERVAL: Duration = Duration::from_secs(15);
const MAX_CONCURRENT_SYNCS: usize = 8;

/// Scales the targets of all HorizontalPodAutoscalers. Never returns.
pub(crate) async fn run_autoscaler(client: ApiClient) {
    let (events, event_writer) = EventRecorder::new(client.clone());
    let discovery = ApiDiscovery::new(client.clone());
    let autoscaler = Autoscaler { client, discovery, events, states: BTreeMap::new() };
    tokio::join!(autoscaler.run(), event_writer);
}

struct Autoscaler {
    client: ApiClient,
    discovery: ApiDiscovery,
    events: EventRecorder,
    /// By the uid of the HorizontalPodAutoscaler.
    states: BTreeMap<String, AutoscalerState>,
}

impl Autoscaler {
    async fn run(mut self) {
        let store = ObjectStore::<HorizontalPodAutoscaler>::default();
        let list_watch = ListWatch::new(ResourceApi::all(self.client.clone()));
        let mut changes = pin!(list_watch.store_in(&store));
        let mut next_sync = Instant::now();
        loop {
            tokio::select! {
                Some(()) = changes.next() => {
                    if self.states.is_empty() {
                        next_sync = Instant::now() + SYNC_INTERVAL;
                    }
                    self.update_states(&store);
                }
                () = sleep_until(next_sync), if !self.states.is_empty() => {
                    next_sync = Instant::now() + SYNC_INTERVAL;
                    self.states.values_mut().for_each(|state| state.is_due = true);
                }
                else => return,
            }
            self.sync_due_autoscalers().await;
        }
    }

    /// Adds, updates and removes autoscalers.
    fn update_states(&mut self, store: &ObjectStore<HorizontalPodAutoscaler>) {
        let mut old_states = std::mem::take(&mut self.states);
        for object in store.state() {
            let uid = object.metadata.uid.clone().unwrap_or_default();
            let state = match old_states.remove(&uid) {
                Some(mut state) => {
                    state.update_object(object);
                    state
                }
                None => AutoscalerState::new(object),
            };
            self.states.insert(uid, state);
        }
    }

    async fn sync_due_autoscalers(&mut self) {
        let due_states = self.states.values().filter(|state| state.is_due);
        let namespaces = due_states.filter_map(|state| state.object.metadata.namespace.clone());
        let sync = AutoscalerSync {
            client: &self.client,
            discovery: &self.discovery,
            events: &self.events,
            metrics: MetricsApi::new(&self.client, &self.discovery, namespaces),
            controlled_pods: self.states.values().filter_map(AutoscalerState::controlled_pods).collect(),
        };
        let due_states = self.states.values_mut().filter(|state| state.is_due);
        stream::iter(due_states).for_each_concurrent(MAX_CONCURRENT_SYNCS, |state| sync.sync(state)).await;
    }
}
