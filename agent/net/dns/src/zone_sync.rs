//! Follows Services, EndpointSlices and the ConfigMap with custom names.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    path::{Path, PathBuf},
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use api_client::watch::{ListWatch, ObjectEvent, ObjectStore, WatchHealth};
use api_client::{ApiClient, ApiEvent, EventRecorder, ResourceApi, WatchProgress};
use futures::StreamExt;
use k8s_openapi::api::{
    core::v1::{ConfigMap, Service},
    discovery::v1::EndpointSlice,
};
use kube_core::Resource;
use problem_kinds::{FaultRegistry, ObjectFault, ProblemKind, Remedy, UpdateImpact};
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;

use crate::{
    corefile::{CUSTOM_CONFIG_MAP, CUSTOM_CONFIG_MAP_NAMESPACE, CorefileProblem, parse_custom_corefile},
    local_names::NameUpdate,
    zone::{ServicePart, ZoneChange, parse_endpoint_slice, parse_service},
};

/// Sends an update for each change of the API's objects. Returns only if the receiver of the updates was dropped.
pub(crate) async fn follow_cluster(
    client: ApiClient,
    node_name: &str,
    watch_health: &WatchHealth,
    faults: &FaultRegistry,
    config_map_file: Option<PathBuf>,
    updates: mpsc::Sender<NameUpdate>,
) {
    let services = ListWatch::<Service>::new(ResourceApi::all(client.clone()))
        .report_health_to(watch_health, "services (dns)");
    let slices = ListWatch::<EndpointSlice>::new(ResourceApi::all(client.clone()))
        .report_health_to(watch_health, "endpointslices (dns)");
    let incomplete_lists = AtomicUsize::new(2);
    let progress = client.progress().clone();
    tokio::select! {
        () = follow_zone_objects(services, &updates, &incomplete_lists) => {}
        () = follow_zone_objects(slices, &updates, &incomplete_lists) => {}
        () = follow_custom_config_map(client, node_name, faults, config_map_file, &updates) => {}
        () = send_checkpoints(&progress, &updates) => {}
    }
}

async fn send_checkpoints(progress: &WatchProgress, updates: &mpsc::Sender<NameUpdate>) {
    loop {
        progress.wait_until_checkpoint_is_due().await;
        if updates.send(NameUpdate::Checkpoint(progress.checkpoint())).await.is_err() {
            return;
        }
    }
}

/// A kind of objects that contain a part of the data of one Service.
trait ZoneObject: Resource<DynamicType = ()> + Clone + DeserializeOwned + Send + 'static {
    /// Returns the name of the Service, and its data in this object. `None` if the object belongs to no Service.
    fn service_part(&self) -> Option<(String, ServicePart)>;

    /// The data of the Service when the object with this name does not exist.
    fn removed_part(object_name: &str) -> ServicePart;
}

impl ZoneObject for Service {
    fn service_part(&self) -> Option<(String, ServicePart)> {
        Some((self.metadata.name.clone()?, ServicePart::Target(parse_service(self))))
    }

    fn removed_part(_object_name: &str) -> ServicePart {
        ServicePart::Target(None)
    }
}

impl ZoneObject for EndpointSlice {
    fn service_part(&self) -> Option<(String, ServicePart)> {
        let slice = self.metadata.name.clone()?;
        let (service, endpoints) = parse_endpoint_slice(self)?;
        Some((service, ServicePart::Endpoints { slice, endpoints }))
    }

    fn removed_part(object_name: &str) -> ServicePart {
        ServicePart::Endpoints { slice: object_name.to_owned(), endpoints: Vec::new() }
    }
}

async fn follow_zone_objects<K: ZoneObject>(
    mut list_watch: ListWatch<K>,
    updates: &mpsc::Sender<NameUpdate>,
    incomplete_lists: &AtomicUsize,
) {
    let (mut tracker, mut is_listed) = (ObjectTracker::default(), false);
    loop {
        // After an error, the next call waits and tries again.
        let Ok(event) = list_watch.next().await else { continue };
        let completes_list = matches!(event, ObjectEvent::InitDone);
        for change in tracker.apply_event(event) {
            if updates.send(NameUpdate::Zone(change)).await.is_err() {
                return;
            }
        }
        if completes_list
            && !std::mem::replace(&mut is_listed, true)
            && incomplete_lists.fetch_sub(1, Ordering::Relaxed) == 1
            && updates.send(NameUpdate::ZoneComplete).await.is_err()
        {
            return;
        }
    }
}

/// Namespace and name of an object.
type ObjectKey = (String, String);

/// Records which objects exist and to which Service each of them belongs. So it finds the data to remove when an object
/// is deleted, belongs to another Service, or is missing in a new list.
#[derive(Default)]
struct ObjectTracker {
    services: HashMap<ObjectKey, String>,
    /// The objects of an incomplete list.
    listed_objects: HashSet<ObjectKey>,
}

impl ObjectTracker {
    fn apply_event<K: ZoneObject>(&mut self, event: ObjectEvent<K>) -> Vec<ZoneChange> {
        match event {
            ObjectEvent::Init => {
                self.listed_objects.clear();
                Vec::new()
            }
            ObjectEvent::InitApply(object) => {
                self.listed_objects.extend(object_key(&object));
                self.apply_object(&object)
            }
            ObjectEvent::InitDone => {
                let listed_objects = std::mem::take(&mut self.listed_objects);
                let missing_objects: Vec<ObjectKey> =
                    self.services.keys().filter(|key| !listed_objects.contains(key)).cloned().collect();
                missing_objects.into_iter().filter_map(|key| self.remove_object::<K>(key)).collect()
            }
            ObjectEvent::Apply(object) => self.apply_object(&object),
            ObjectEvent::Delete(object) => {
                object_key(&object).and_then(|key| self.remove_object::<K>(key)).into_iter().collect()
            }
        }
    }

    fn apply_object<K: ZoneObject>(&mut self, object: &K) -> Vec<ZoneChange> {
        let Some(key) = object_key(object) else { return Vec::new() };
        let Some((service, part)) = object.service_part() else {
            return self.remove_object::<K>(key).into_iter().collect();
        };
        let has_moved = self.services.get(&key).is_some_and(|old_service| *old_service != service);
        let removal = if has_moved { self.remove_object::<K>(key.clone()) } else { None };
        let change = ZoneChange { namespace: key.0.clone(), service: service.clone(), part };
        self.services.insert(key, service);
        removal.into_iter().chain([change]).collect()
    }

    fn remove_object<K: ZoneObject>(&mut self, key: ObjectKey) -> Option<ZoneChange> {
        let service = self.services.remove(&key)?;
        let (namespace, name) = key;
        Some(ZoneChange { namespace, service, part: K::removed_part(&name) })
    }
}

fn object_key<K: ZoneObject>(object: &K) -> Option<ObjectKey> {
    Some((object.meta().namespace.clone()?, object.meta().name.clone()?))
}

async fn follow_custom_config_map(
    client: ApiClient,
    node_name: &str,
    faults: &FaultRegistry,
    file: Option<PathBuf>,
    updates: &mpsc::Sender<NameUpdate>,
) {
    let reporter = faults.add_reporter(Duration::ZERO);
    let (recorder, write_events) = EventRecorder::new(client.clone());
    let store = ObjectStore::<ConfigMap>::default();
    let list_watch = ListWatch::new(ResourceApi::namespaced(client, CUSTOM_CONFIG_MAP_NAMESPACE))
        .with_field_selector(&format!("metadata.name={CUSTOM_CONFIG_MAP}"))
        .optional();
    let follow_changes = async {
        let mut changes = pin!(list_watch.store_in(&store));
        while changes.next().await.is_some() {
            let config_map = store.state().pop().unwrap_or_default();
            let data = config_map.data.clone().unwrap_or_default();
            let (corefile, problems) = parse_custom_corefile(&data);
            reporter.set(problems.first().map(describe_ignored_line));
            for problem in problems {
                tracing::warn!(%problem, "ignored line of ConfigMap {CUSTOM_CONFIG_MAP}");
                let message = format!("ignored {problem}");
                let mut event = ApiEvent::warning("dns", &*config_map, "InvalidDNSConfig", message);
                event.source.host = Some(node_name.to_owned());
                recorder.record(event);
            }
            if updates.send(NameUpdate::ConfigMap(corefile)).await.is_err() {
                return;
            }
            if let Some(file) = file.clone() {
                sys::run_blocking(move || save_config_map(&file, &data)).await;
            }
        }
    };
    tokio::select! {
        () = follow_changes => {}
        () = write_events => {}
    }
}

/// A missing or damaged file counts as an empty ConfigMap.
pub(crate) fn load_config_map(file: &Path) -> BTreeMap<String, String> {
    state_file::load_json(file).ok().flatten().unwrap_or_default()
}

fn save_config_map(file: &Path, data: &BTreeMap<String, String>) {
    if load_config_map(file) != *data
        && let Err(error) = state_file::save_json(file, data, 0o600)
    {
        tracing::warn!(error = &error as &dyn std::error::Error, "cannot save ConfigMap {CUSTOM_CONFIG_MAP}");
    }
}

fn describe_ignored_line(problem: &CorefileProblem) -> ObjectFault {
    let (namespace, name) = (CUSTOM_CONFIG_MAP_NAMESPACE, CUSTOM_CONFIG_MAP);
    let fault = ObjectFault::new(ProblemKind::KeepsWarning, "ConfigMap", namespace, name);
    let remedy = Remedy::new()
        .inspect("See the lines", fault.kubectl_command("describe", "configmap"))
        .correct_object("Correct or remove those lines", "ConfigMap", namespace, name);
    fault
        .with_explanation(format!("Cluster DNS ignores lines of the ConfigMap {name}."))
        .with_remedy(remedy)
        .with_detail(problem.to_string())
        .with_update_impact(UpdateImpact::Harmless)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn slice(name: &str, service: &str, address: &str) -> EndpointSlice {
        let metadata =
            json!({"name": name, "namespace": "default", "labels": {"kubernetes.io/service-name": service}});
        let endpoints = json!([{"addresses": [address]}]);
        let slice = json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints});
        serde_json::from_value(slice).unwrap()
    }

    /// The changes as `service slice number-of-endpoints`.
    fn changes(tracker: &mut ObjectTracker, event: ObjectEvent<EndpointSlice>) -> Vec<String> {
        let changes = tracker.apply_event(event).into_iter().map(|change| match change.part {
            ServicePart::Endpoints { slice, endpoints } => {
                format!("{} {slice} {}", change.service, endpoints.len())
            }
            ServicePart::Target(_) => unreachable!("the events are about EndpointSlices"),
        });
        changes.collect()
    }

    #[test]
    fn data_of_missing_and_moved_objects_is_removed() {
        let tracker = &mut ObjectTracker::default();
        let nothing: [&str; 0] = [];
        assert_eq!(changes(tracker, ObjectEvent::Init), nothing);
        assert_eq!(changes(tracker, ObjectEvent::InitApply(slice("a", "web", "10.1.0.1"))), ["web a 1"]);
        assert_eq!(changes(tracker, ObjectEvent::InitApply(slice("b", "web", "10.1.0.2"))), ["web b 1"]);
        assert_eq!(changes(tracker, ObjectEvent::InitDone), nothing);
        let moved_slice = slice("a", "db", "10.1.0.1");
        assert_eq!(changes(tracker, ObjectEvent::Apply(moved_slice)), ["web a 0", "db a 1"]);
        // The watch lists again after an interruption, in which `b` was deleted.
        assert_eq!(changes(tracker, ObjectEvent::Init), nothing);
        assert_eq!(changes(tracker, ObjectEvent::InitApply(slice("a", "db", "10.1.0.1"))), ["db a 1"]);
        assert_eq!(changes(tracker, ObjectEvent::InitDone), ["web b 0"]);
        assert_eq!(changes(tracker, ObjectEvent::Delete(slice("a", "db", "10.1.0.1"))), ["db a 0"]);
        assert_eq!(changes(tracker, ObjectEvent::Delete(slice("a", "db", "10.1.0.1"))), nothing);
    }
}
