//! Watches the API objects from which frontends are computed.

use std::collections::HashSet;

use api_client::watch::{ListWatch, ListWatchError, ObjectEvent};
use api_client::{ApiClient, ResourceApi};
use futures::StreamExt;
use futures::stream::{BoxStream, select_all};
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube_core::Resource;
use serde::de::DeserializeOwned;

use crate::ProxyConfig;
use crate::frontends::service_table::{ObjectName, ServiceTable};

const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// An event of one of the watches.
#[derive(Debug)]
pub(crate) enum ObjectChange {
    Service(Box<ObjectEvent<Service>>),
    Slice(Box<ObjectEvent<EndpointSlice>>),
    Pod(Box<ObjectEvent<Pod>>),
    /// Of this node.
    Node(Box<ObjectEvent<Node>>),
    /// The API server does not allow this node to list its Node.
    NodeListForbidden,
}

/// Watches all objects that the service proxy needs. The stream never ends.
pub(crate) fn watch_objects(config: &ProxyConfig, client: &ApiClient) -> BoxStream<'static, ObjectChange> {
    let node_name = &config.node_name;
    let services = ListWatch::new(ResourceApi::all(client.clone()));
    let slices = ListWatch::new(ResourceApi::all(client.clone()));
    let pods = ListWatch::new(ResourceApi::all(client.clone()))
        .with_field_selector(&format!("spec.nodeName={node_name}"));
    let node = ListWatch::new(ResourceApi::all(client.clone()))
        .with_field_selector(&format!("metadata.name={node_name}"))
        .optional();
    let node_events = node.report_health_to(&config.watch_health, "node (proxy)").into_stream();
    select_all([
        start_watch(config, services, "services (proxy)", ObjectChange::Service),
        start_watch(config, slices, "endpointslices (proxy)", ObjectChange::Slice),
        start_watch(config, pods, "pods (proxy)", ObjectChange::Pod),
        node_events.filter_map(|event| std::future::ready(to_node_change(event))).boxed(),
    ])
    .boxed()
}

fn start_watch<K>(
    config: &ProxyConfig,
    objects: ListWatch<K>,
    name: &str,
    new_change: fn(Box<ObjectEvent<K>>) -> ObjectChange,
) -> BoxStream<'static, ObjectChange>
where
    K: Resource + Clone + DeserializeOwned + Send + 'static,
{
    let events = objects.report_health_to(&config.watch_health, name).into_stream();
    // After an error, the watch continues.
    events.filter_map(move |event| std::future::ready(event.ok().map(Box::new).map(new_change))).boxed()
}

fn to_node_change(event: Result<ObjectEvent<Node>, ListWatchError>) -> Option<ObjectChange> {
    match event {
        Ok(event) => Some(ObjectChange::Node(Box::new(event))),
        Err(ListWatchError::InitialListFailed(error)) if error.status_code() == Some(403) => {
            Some(ObjectChange::NodeListForbidden)
        }
        // Other errors are normal while the API server starts. The watch retries.
        Err(_) => None,
    }
}

/// The names in the list of one kind.
#[derive(Debug, Default)]
struct ObjectList {
    /// Only while the list is not complete.
    names: HashSet<ObjectName>,
    has_been_complete: bool,
}

impl ObjectList {
    /// Passes each changed object to `set`, with `None` if it was deleted. After a new list, these are also the objects
    /// in `known_names` that are not in it.
    fn apply<K: Resource>(
        &mut self,
        event: ObjectEvent<K>,
        table: &mut ServiceTable,
        set: fn(&mut ServiceTable, ObjectName, Option<K>),
        known_names: fn(&ServiceTable) -> Vec<ObjectName>,
    ) {
        match event {
            ObjectEvent::Init => self.names.clear(),
            ObjectEvent::InitApply(object) => {
                let name = ObjectName::of(&object);
                self.names.insert(name.clone());
                set(table, name, Some(object));
            }
            ObjectEvent::InitDone => {
                let listed_names = std::mem::take(&mut self.names);
                let missing_names =
                    known_names(table).into_iter().filter(|name| !listed_names.contains(name));
                missing_names.for_each(|name| set(table, name, None));
                self.has_been_complete = true;
            }
            ObjectEvent::Apply(object) => set(table, ObjectName::of(&object), Some(object)),
            ObjectEvent::Delete(object) => set(table, ObjectName::of(&object), None),
        }
    }
}

/// Passes the events of all watches on to a [`ServiceTable`].
#[derive(Debug, Default)]
pub(crate) struct WatchedObjects {
    services: ObjectList,
    slices: ObjectList,
    pods: ObjectList,
    /// Whether the list of this node's Node has been complete or forbidden.
    has_node_list_result: bool,
}

impl WatchedObjects {
    pub(crate) fn apply(&mut self, change: ObjectChange, table: &mut ServiceTable) {
        match change {
            ObjectChange::Service(event) => {
                self.services.apply(*event, table, ServiceTable::set_service, ServiceTable::service_names);
            }
            ObjectChange::Slice(event) => {
                self.slices.apply(*event, table, ServiceTable::set_slice, ServiceTable::slice_names);
            }
            ObjectChange::Pod(event) => {
                self.pods.apply(*event, table, ServiceTable::set_pod, ServiceTable::pod_names);
            }
            ObjectChange::NodeListForbidden => self.has_node_list_result = true,
            ObjectChange::Node(event) => {
                self.has_node_list_result |= matches!(*event, ObjectEvent::InitDone);
                if let ObjectEvent::InitApply(node) | ObjectEvent::Apply(node) = *event {
                    table.set_zone(node.metadata.labels.and_then(|mut labels| labels.remove(ZONE_LABEL)));
                }
            }
        }
    }

    /// Whether the first list of each kind is complete. Without the zone of the node, the first sync after a restart
    /// would send clients to other zones.
    pub(crate) fn are_complete(&self) -> bool {
        self.services.has_been_complete
            && self.slices.has_been_complete
            && self.pods.has_been_complete
            && self.has_node_list_result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::ApiError;
    use kube_core::Status;
    use serde_json::json;

    #[test]
    fn first_sync_waits_until_the_node_list_is_complete_or_forbidden() {
        let config = ProxyConfig::new("n1", vec!["10.0.0.0/24".parse().unwrap()], Vec::new());
        let list_error = |code: u16| {
            let status = Status::failure("the list failed", "Test").with_code(code);
            ListWatchError::InitialListFailed(ApiError::Status(Box::new(status)))
        };
        for (case, events) in [
            (
                "listed",
                vec![
                    Ok(ObjectEvent::Init),
                    Ok(ObjectEvent::InitApply(Node::default())),
                    Ok(ObjectEvent::InitDone),
                ],
            ),
            ("absent", vec![Ok(ObjectEvent::Init), Ok(ObjectEvent::InitDone)]),
            ("forbidden", vec![Err(list_error(503)), Err(list_error(403))]),
        ] {
            let (mut objects, mut table) = (WatchedObjects::default(), ServiceTable::new(&config));
            objects.apply(ObjectChange::Service(Box::new(ObjectEvent::InitDone)), &mut table);
            objects.apply(ObjectChange::Slice(Box::new(ObjectEvent::InitDone)), &mut table);
            objects.apply(ObjectChange::Pod(Box::new(ObjectEvent::InitDone)), &mut table);
            for event in events {
                assert!(!objects.are_complete(), "{case}");
                if let Some(change) = to_node_change(event) {
                    objects.apply(change, &mut table);
                }
            }
            assert!(objects.are_complete(), "{case}");
        }
    }

    #[test]
    fn new_list_removes_missing_objects() {
        let config = ProxyConfig::new("n1", vec!["10.0.0.0/24".parse().unwrap()], Vec::new());
        let (mut objects, mut table) = (WatchedObjects::default(), ServiceTable::new(&config));
        let service = |number: u8| -> Service {
            serde_json::from_value(json!({
                "metadata": {"namespace": "default", "name": format!("service{number}")},
                "spec": {"clusterIP": format!("10.0.0.{number}"), "ports": [{"port": 80}]},
            }))
            .unwrap()
        };
        for (event, expected) in [
            (ObjectEvent::Init, ""),
            (ObjectEvent::InitApply(service(1)), "1"),
            (ObjectEvent::InitApply(service(2)), "1 2"),
            (ObjectEvent::InitDone, "1 2"),
            (ObjectEvent::Apply(service(3)), "1 2 3"),
            (ObjectEvent::Delete(service(1)), "2 3"),
            (ObjectEvent::Init, "2 3"),
            (ObjectEvent::InitApply(service(3)), "2 3"),
            // The list is interrupted and starts again.
            (ObjectEvent::Init, "2 3"),
            (ObjectEvent::InitApply(service(4)), "2 3 4"),
            (ObjectEvent::InitDone, "4"),
        ] {
            let step = format!("{event:?}");
            objects.apply(ObjectChange::Service(Box::new(event)), &mut table);
            while table.update_next_owner() {}
            let numbers: Vec<String> = table
                .table()
                .keys()
                .map(|frontend| frontend.address.ip().to_string().replace("10.0.0.", ""))
                .collect();
            assert_eq!(numbers.join(" "), expected, "{step}");
        }
    }
}
