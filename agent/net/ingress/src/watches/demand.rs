//! Decides whether a node needs the process that serves Ingresses and Gateways.

use std::collections::BTreeSet;

use api_client::ApiClient;
use futures::StreamExt;
use ingress_server::IngressPorts;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::translate::gateway::routes::served_gateways;
use crate::translate::traefik::objects::TraefikKind;
use crate::watches::host_claims::find_local_hosts;
use crate::watches::object_watch::{NODE_CHANGE_DELAY, RouteObjectWatch, RouteObjects};

/// Publishes the ports that the routes and Gateways of this controller ask for. Without any, no process is needed. Also
/// publishes the served hosts that end in `.local`. Both values are `None` until the API has answered.
pub async fn watch_ingress_demand(
    client: ApiClient,
    ingress_ports: IngressPorts,
    demand: watch::Sender<Option<BTreeSet<u16>>>,
    local_hosts: watch::Sender<Option<BTreeSet<String>>>,
) {
    let (objects, mut changes) = RouteObjectWatch::start(&client, &[TraefikKind::IngressRoute]);
    let mut next_update_at = Instant::now();
    loop {
        tokio::select! {
            change = changes.next() => match change {
                Some(()) => drop(changes.by_ref().take_until(sleep_until(next_update_at)).count().await),
                None => return,
            },
            () = client.progress().wait_until_checkpoint_is_due() => {}
        }
        let checkpoint = client.progress().checkpoint();
        let current = objects
            .current_objects()
            // A pending list may contain the Gateways that the running process serves.
            .filter(|objects| !(objects.is_empty() && objects.gateways.has_pending_lists));
        next_update_at =
            current.as_ref().map_or(next_update_at, |objects| objects.next_update_time(NODE_CHANGE_DELAY));
        let hosts = current.as_ref().map(find_local_hosts);
        local_hosts.send_if_modified(|value| std::mem::replace(value, hosts) != *value);
        let ports = current.map(|objects| requested_ports(&objects, ingress_ports));
        demand.send_if_modified(|value| std::mem::replace(value, ports.clone()) != ports);
        if ports.is_some() {
            checkpoint.mark_applied();
        }
    }
}

fn requested_ports(objects: &RouteObjects, ingress_ports: IngressPorts) -> BTreeSet<u16> {
    let listeners = served_gateways(&objects.gateways).flat_map(|gateway| &gateway.spec.listeners);
    let mut ports: BTreeSet<u16> = listeners.filter_map(|listener| listener.port.try_into().ok()).collect();
    if objects.needs_ingress_ports() {
        ports.extend([ingress_ports.http, ingress_ports.https]);
    }
    ports
}
