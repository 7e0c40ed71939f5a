//! Decides whether a node needs the process that serves Ingresses and Gateways.

use api_client::ApiClient;
use futures::StreamExt;
use tokio::sync::watch;

use crate::watches::object_watch::RouteObjectWatch;

/// Publishes whether an Ingress or Gateway of this controller exists. The value is `None` until the API has answered.
pub async fn watch_ingress_demand(client: ApiClient, is_needed: watch::Sender<Option<bool>>) {
    let (objects, mut changes) = RouteObjectWatch::start(&client);
    while changes.next().await.is_some() {
        let new_value = objects
            .current_objects()
            // A pending list may contain the Gateways that the running process serves.
            .filter(|objects| !(objects.is_empty() && objects.gateways.has_pending_lists))
            .map(|objects| !objects.is_empty());
        is_needed.send_if_modified(|value| std::mem::replace(value, new_value) != new_value);
    }
}
