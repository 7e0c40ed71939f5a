//! Watches the objects of the Gateway API while its definitions are installed.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ResourceApi};
use futures::StreamExt;
use futures::stream::select_all;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::APIService;
use kube_core::Resource;
use kube_core::params::ListParams;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::types::{Gateway, GatewayClass, GatewayRoute, ReferenceGrant, gateway_api};
use crate::watches::watched_store::start_watch;

/// This object exists while the definitions are installed.
const API_SERVICE_SELECTOR: &str = "metadata.name=v1.gateway.networking.k8s.io";
/// After this time, the objects are published without the kinds that were not listed. A definition that is missing or
/// broken must not affect Ingresses.
const DEFINITIONS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct GatewayObjects {
    /// Whether the definitions of the Gateway API are installed.
    pub is_installed: bool,
    /// Whether objects may be missing, because a kind was neither listed nor refused with 403 or 404.
    pub has_pending_lists: bool,
    pub classes: Vec<Arc<GatewayClass>>,
    pub gateways: Vec<Arc<Gateway>>,
    pub http_routes: Vec<Arc<GatewayRoute>>,
    pub grpc_routes: Vec<Arc<GatewayRoute>>,
    pub grants: Vec<Arc<ReferenceGrant>>,
    pub namespaces: Vec<Arc<Namespace>>,
}

/// Publishes the objects after each change. `objects` is `None` until all have been listed once, or until
/// [`DEFINITIONS_TIMEOUT`] has passed.
pub(crate) async fn watch_gateway_objects(
    client: ApiClient,
    objects: watch::Sender<Option<Arc<GatewayObjects>>>,
) {
    let api_service: ObjectStore<APIService> = ObjectStore::default();
    let api_service_watch =
        ListWatch::new(ResourceApi::all(client.clone())).with_field_selector(API_SERVICE_SELECTOR);
    let mut api_changes = pin!(api_service_watch.store_in(&api_service));
    while api_changes.next().await.is_some() {
        if api_service.state().is_empty() {
            objects.send_replace(Some(Arc::default()));
            continue;
        }
        let publish_objects = publish_changes(&client, &objects);
        tokio::select! {
            // The new watches have to exist before the watch of the APIService reports its progress.
            biased;
            () = publish_objects => return,
            () = async {
                while api_changes.next().await.is_some() && !api_service.state().is_empty() {}
            } => {}
        }
        objects.send_replace(Some(Arc::default()));
    }
}

async fn publish_changes(client: &ApiClient, objects: &watch::Sender<Option<Arc<GatewayObjects>>>) {
    let mut first_lists_hold = Some(client.progress().hold("definitions of the Gateway API"));
    let (classes, class_changes) =
        start_watch(ListWatch::<GatewayClass>::new(gateway_api(client, "GatewayClass")).optional());
    let (gateways, gateway_changes) =
        start_watch(ListWatch::<Gateway>::new(gateway_api(client, "Gateway")).optional());
    let (http_routes, http_changes) =
        start_watch(ListWatch::<GatewayRoute>::new(gateway_api(client, "HTTPRoute")).optional());
    let (grpc_routes, grpc_changes) =
        start_watch(ListWatch::<GatewayRoute>::new(gateway_api(client, "GRPCRoute")).optional());
    let (grants, grant_changes) =
        start_watch(ListWatch::<ReferenceGrant>::new(gateway_api(client, "ReferenceGrant")).optional());
    let (namespaces, namespace_changes) =
        start_watch(ListWatch::<Namespace>::new(ResourceApi::all(client.clone())));
    let mut changes = select_all([
        class_changes,
        gateway_changes,
        http_changes,
        grpc_changes,
        grant_changes,
        namespace_changes,
    ]);
    let mut first_lists = pin!(async {
        tokio::join!(
            wait_until_listed_or_refused(&classes, gateway_api(client, "GatewayClass")),
            wait_until_listed_or_refused(&gateways, gateway_api(client, "Gateway")),
            wait_until_listed_or_refused(&http_routes, gateway_api(client, "HTTPRoute")),
            wait_until_listed_or_refused(&grpc_routes, gateway_api(client, "GRPCRoute")),
            wait_until_listed_or_refused(&grants, gateway_api(client, "ReferenceGrant")),
            wait_until_listed_or_refused(&namespaces, ResourceApi::all(client.clone())),
        );
    });
    let mut has_pending_lists = true;
    let deadline = Instant::now() + DEFINITIONS_TIMEOUT;
    loop {
        tokio::select! {
            change = changes.next() => if change.is_none() { return },
            () = first_lists.as_mut(), if has_pending_lists => has_pending_lists = false,
            () = sleep_until(deadline), if objects.borrow().is_none() => {}
        }
        if !has_pending_lists || deadline <= Instant::now() {
            objects.send_replace(Some(Arc::new(GatewayObjects {
                is_installed: classes.is_ready(),
                has_pending_lists,
                classes: classes.state(),
                gateways: gateways.state(),
                http_routes: http_routes.state(),
                grpc_routes: grpc_routes.state(),
                grants: grants.state(),
                namespaces: namespaces.state(),
            })));
        }
        if !has_pending_lists {
            drop(first_lists_hold.take());
        }
    }
}

/// Waits until a kind was listed, or until the API says that it is forbidden or not installed. Some programs install
/// only a part of the definitions.
async fn wait_until_listed_or_refused<K>(store: &ObjectStore<K>, api: ResourceApi<K>)
where
    K: Resource + Clone + DeserializeOwned,
{
    let (api, params) = (api.to_raw(), ListParams::default().limit(1));
    // The store does not have the errors of its watch, so this needs its own requests.
    let refusal = async {
        loop {
            sleep(DEFINITIONS_TIMEOUT).await;
            let response = timeout(DEFINITIONS_TIMEOUT, api.list(&params)).await;
            if matches!(response, Ok(Err(error)) if matches!(error.status_code(), Some(403 | 404))) {
                break;
            }
        }
    };
    tokio::select! {
        () = store.wait_until_ready() => {}
        () = refusal => {}
    }
}
