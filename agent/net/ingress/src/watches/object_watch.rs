//! Watches of the objects that define routes.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ResourceApi};
use futures::StreamExt;
use futures::stream::{BoxStream, select_all, unfold};
use ingress_server::routing::service_endpoints::{EndpointReadiness, endpoint_readiness};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use resources::rules::ingress_classes::IngressOwner;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::translate::gateway::objects::{GatewayObjects, watch_gateway_objects};
use crate::translate::gateway::routes::served_gateways;
use crate::translate::ingress_routes::{
    add_default_certificate, add_ingress, add_site_settings, ingress_owner, report_class_parameters,
    report_other_classes,
};
use crate::translate::routing_builder::RoutingBuilder;
use crate::translate::traefik::objects::{TraefikKind, TraefikObjects};
use crate::translate::traefik::routes::{add_traefik_objects, refuse_requests_protected_by_traefik};
use crate::translate::traefik::tls::add_tls_settings;
use crate::watches::traefik_watch::TraefikWatch;
use crate::watches::watched_store::start_watch;

/// Changes within this time lead to one update on a node, since a rollout changes many objects.
pub(crate) const NODE_CHANGE_DELAY: Duration = Duration::from_millis(20);
/// The pause between two updates grows by its shortest length for each this many routes.
const ROUTES_PER_PAUSE: usize = 15;
/// Keeps a node's pause at half a second, so that a new site does not wait long.
const MAX_PAUSE_FACTOR: usize = 25;

/// Whether a slice with an endpoint that can get requests was changed or deleted. A terminating endpoint gets them while its
/// Service has no ready endpoint. The slices of new applications do not count.
pub(crate) fn has_changed_used_slice(before: &[Arc<EndpointSlice>], now: &[Arc<EndpointSlice>]) -> bool {
    let unchanged: HashSet<_> = now.iter().map(Arc::as_ptr).collect();
    let is_serving = |endpoint| endpoint_readiness(endpoint) != EndpointReadiness::Unready;
    let mut changed = before.iter().filter(|slice| !unchanged.contains(&Arc::as_ptr(slice)));
    changed.any(|slice| slice.endpoints.iter().flatten().any(is_serving))
}

/// The objects with which users define routes.
#[derive(Debug)]
pub(crate) struct RouteObjects {
    /// The Ingresses of this controller.
    pub ingresses: Vec<Arc<Ingress>>,
    /// The Ingresses that this controller would serve without the IngressClass of one that may be missing.
    pub unserved_ingresses: Vec<Arc<Ingress>>,
    /// The remaining Ingresses, which this controller may have served before.
    pub other_ingresses: Vec<Arc<Ingress>>,
    pub classes: Vec<Arc<IngressClass>>,
    pub gateways: Arc<GatewayObjects>,
    pub traefik: Arc<TraefikObjects>,
}

impl RouteObjects {
    pub fn new(
        all_ingresses: Vec<Arc<Ingress>>,
        classes: Vec<Arc<IngressClass>>,
        gateways: Arc<GatewayObjects>,
        traefik: TraefikObjects,
    ) -> Self {
        let (mut ingresses, mut unserved_ingresses, mut other_ingresses) =
            (Vec::new(), Vec::new(), Vec::new());
        for ingress in all_ingresses {
            match ingress_owner(&ingress, &classes) {
                IngressOwner::Nodes | IngressOwner::Adopted(_) => ingresses.push(ingress),
                IngressOwner::Competitor { .. } => unserved_ingresses.push(ingress),
                IngressOwner::Other => other_ingresses.push(ingress),
            }
        }
        Self { ingresses, unserved_ingresses, other_ingresses, classes, gateways, traefik: Arc::new(traefik) }
    }

    /// Adds the routes of the Ingresses and IngressRoutes, and everything that users are told about them and their classes.
    pub fn add_ingresses_with_problems(&self, builder: &mut RoutingBuilder<'_>) {
        add_traefik_objects(builder, &self.traefik, &self.classes);
        add_site_settings(builder, &self.classes);
        for ingress in &self.ingresses {
            add_ingress(builder, ingress);
        }
        refuse_requests_protected_by_traefik(builder, &self.classes);
        add_default_certificate(builder, &self.classes);
        add_tls_settings(builder, &self.classes);
        report_class_parameters(builder, &self.classes);
        report_other_classes(builder, self.ingresses.iter().chain(&self.unserved_ingresses), &self.classes);
    }

    /// Returns when the next update may begin. An update reads all routes, so with a fixed pause, the installation of ten times
    /// as many sites would cost a hundred times as much.
    pub fn next_update_time(&self, shortest_pause: Duration) -> Instant {
        let gateway_routes = self.gateways.http_routes.len() + self.gateways.grpc_routes.len();
        let count = self.ingresses.len() + self.traefik.all_routes().count() + gateway_routes;
        Instant::now() + shortest_pause * (count / ROUTES_PER_PAUSE).clamp(1, MAX_PAUSE_FACTOR) as u32
    }

    /// Whether a node has to serve anything.
    pub fn is_empty(&self) -> bool {
        !self.needs_ingress_ports() && served_gateways(&self.gateways).next().is_none()
    }

    pub fn needs_ingress_ports(&self) -> bool {
        !self.ingresses.is_empty() || self.traefik.served_routes(&self.classes).next().is_some()
    }
}

/// Watches the objects with which users define routes.
pub(crate) struct RouteObjectWatch {
    ingresses: ObjectStore<Ingress>,
    classes: ObjectStore<IngressClass>,
    gateways: watch::Receiver<Option<Arc<GatewayObjects>>>,
    _gateway_watch: AbortOnDropHandle<()>,
    traefik: TraefikWatch,
}

impl RouteObjectWatch {
    /// Starts the watch. The stream yields an item after each change.
    pub fn start(
        client: &ApiClient,
        traefik_kinds: &'static [TraefikKind],
    ) -> (Self, BoxStream<'static, ()>) {
        let (ingresses, ingress_changes) = start_watch(ListWatch::new(ResourceApi::all(client.clone())));
        let (classes, class_changes) = start_watch(ListWatch::new(ResourceApi::all(client.clone())));
        let (gateway_sender, gateways) = watch::channel(None);
        let gateway_watch = tokio::spawn(watch_gateway_objects(client.clone(), gateway_sender));
        let gateway_changes = unfold(gateways.clone(), |mut gateways| async move {
            gateways.changed().await.ok()?;
            Some(((), gateways))
        });
        let (traefik, traefik_changes) = TraefikWatch::start(client, traefik_kinds);
        let changes = select_all([ingress_changes, class_changes, gateway_changes.boxed(), traefik_changes]);
        let watch = Self {
            ingresses,
            classes,
            gateways,
            _gateway_watch: AbortOnDropHandle::new(gateway_watch),
            traefik,
        };
        (watch, changes.boxed())
    }

    /// Returns `None` until all objects have been listed once.
    pub fn current_objects(&self) -> Option<RouteObjects> {
        let gateways = self.gateways.borrow().clone()?;
        if !self.ingresses.is_ready() || !self.classes.is_ready() {
            return None;
        }
        Some(RouteObjects::new(
            self.ingresses.state(),
            self.classes.state(),
            gateways,
            self.traefik.current_objects()?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_change_of_serving_endpoints_ends_the_pause() {
        let slice_with = |conditions: serde_json::Value| -> Arc<EndpointSlice> {
            let endpoint = json!({"addresses": ["10.1.0.1"], "conditions": conditions});
            Arc::new(serde_json::from_value(json!({"addressType": "IPv4", "endpoints": [endpoint]})).unwrap())
        };
        let slice = |ready: bool| slice_with(json!({"ready": ready}));
        let terminating = slice_with(json!({"ready": false, "serving": true, "terminating": true}));
        assert!(has_changed_used_slice(&[terminating], &[slice(true)]));
        let before = [slice(true), slice(false)];
        assert!(!has_changed_used_slice(&before, &[before[0].clone(), slice(true), slice(true)]));
        assert!(has_changed_used_slice(&before, &[slice(false), before[1].clone()]));
        assert!(has_changed_used_slice(&before, &before[1..]));
    }
}
