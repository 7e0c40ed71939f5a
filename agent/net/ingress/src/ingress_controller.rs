//! Runs on the leader: writes the status of Ingresses and Gateways, and reports what is wrong with them.

mod global_rules;
mod reserved_ports;
pub(crate) mod site_faults;
pub(crate) mod site_snapshot;
mod traefik_handover;

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use api_client::node::load_balancer_addresses;
use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ApiError, ApiEvent, EventRecorder, ResourceApi};
use certificate_rules::{ListedCertificate, SiteSnapshot};
use futures::StreamExt;
use futures::stream::{BoxStream, select, select_all};
use ingress_server::IngressPorts;
use ingress_server::routing::service_endpoints::ServiceIndex;
use ingress_server::routing::tls_certificates::CertificateCache;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{EventSource, Namespace, Node, Service};
use kube_core::params::Patch;
use kube_core::{Object, ResourceExt};
use problem_kinds::FaultRegistry;
use resources::rules::floating_addresses::{FloatingAddressSettings, SETTINGS_NAMESPACE};
use resources::rules::ingress_classes::IngressOwner;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use self::global_rules::record_global_rules;
use self::reserved_ports::{plan_reservations, release_ports, write_reservations};
use self::site_faults::{SiteFaults, fault_of_problem, find_gateway_faults, find_wrong_certificate};
use self::site_snapshot::{
    build_snapshot, list_cert_manager_secrets, list_current_certificates, send_snapshot,
};
use self::traefik_handover::{TraefikHandover, check_ports_of_traefik};
use crate::default_classes::{create_gateway_class, create_ingress_class};
use crate::ingress_service::IngressServiceWriter;
use crate::ingress_status::{AdoptedStatuses, PublishedAddresses, ignore_not_found, write_ingress_status};
use crate::translate::gateway::routes::add_gateways;
use crate::translate::gateway::status::{gateway_class_status, gateway_status, route_status};
use crate::translate::gateway::types::gateway_api_resource;
use crate::translate::ingress_routes::{ADOPTED_CLASS_REASON, ingress_owner};
use crate::translate::routing_builder::{RoutingBuilder, RoutingProblem, TlsRequest};
use crate::translate::traefik::objects::TraefikKind;
use crate::watches::object_watch::{RouteObjectWatch, RouteObjects};
use crate::watches::secret_watches::SecretWatches;
use crate::watches::watched_store::start_watch;
use crate::{EVENT_COMPONENT, GATEWAY_CONTROLLER_NAME};

/// Changes within this time are handled together.
const CHANGE_DELAY: Duration = Duration::from_millis(200);
/// Problems that end within this time are not reported: charts create an Ingress before its Service or Secret.
const PROBLEM_DELAY: Duration = Duration::from_secs(10);
/// Events expire after an hour. The event about a failure is renewed, because the fault's advice refers to it.
const FAILURE_REPORT_INTERVAL: Duration = Duration::from_secs(50 * 60);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Manages Ingresses and Gateways, forever. Sends the sites that need a certificate to `sites`.
pub async fn run_ingress_controller(
    client: ApiClient,
    ports: IngressPorts,
    faults: FaultRegistry,
    sites: watch::Sender<SiteSnapshot>,
) {
    while let Err(error) = create_ingress_class(&client).await {
        tracing::debug!(%error, "cannot create IngressClass yet");
        sleep(RETRY_DELAY).await;
    }
    let _global_rules = AbortOnDropHandle::new(tokio::spawn(record_global_rules(client.clone())));
    let (events, event_writer) = EventRecorder::new(client.clone());
    let _event_writer = AbortOnDropHandle::new(tokio::spawn(event_writer));
    let (objects, mut changes) = RouteObjectWatch::start(&client, TraefikKind::ALL);
    let objects = std::sync::Arc::new(objects);
    let _unserved_sites = site_faults::report_unserved_sites(&faults, objects.clone());
    let mut reporter = ProblemReporter { events, schedule: ProblemSchedule::default() };
    while changes.next().await.is_some() {
        // Clusters without Ingresses do not need the other watches.
        if objects.current_objects().is_some_and(|routes| !is_idle(&routes)) {
            let mut writer =
                StatusWriter::start(client.clone(), ports, SiteFaults::new(&faults), sites.clone());
            writer.follow_changes(&objects, &mut changes, &mut reporter).await;
        }
        if let Some(routes) = objects.current_objects().filter(is_idle) {
            send_snapshot(&sites, build_snapshot(&routes, &[], None));
            while let Err(error) = release_ports(&client).await {
                tracing::debug!(%error, "cannot release the ports of sites yet");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Whether there is nothing to manage. The definitions of the Gateway API are enough to need a GatewayClass.
fn is_idle(routes: &RouteObjects) -> bool {
    routes.is_empty()
        && routes.unserved_ingresses.is_empty()
        && routes.traefik.all_routes().next().is_none()
        && !routes.gateways.is_installed
}

struct StatusWriter {
    client: ApiClient,
    ports: IngressPorts,
    nodes: ObjectStore<Node>,
    settings_namespace: ObjectStore<Namespace>,
    services: ObjectStore<Service>,
    handover: TraefikHandover,
    own_service: IngressServiceWriter,
    changes: BoxStream<'static, ()>,
    secrets: SecretWatches,
    certificates: CertificateCache,
    adopted_statuses: AdoptedStatuses,
    published: PublishedAddresses,
    has_gateway_class: bool,
    faults: SiteFaults,
    sites: watch::Sender<SiteSnapshot>,
}

impl StatusWriter {
    fn start(
        client: ApiClient,
        ports: IngressPorts,
        faults: SiteFaults,
        sites: watch::Sender<SiteSnapshot>,
    ) -> Self {
        let (nodes, node_changes) = start_watch(ListWatch::new(ResourceApi::all(client.clone())));
        let (services, service_changes) = start_watch(ListWatch::new(ResourceApi::all(client.clone())));
        let namespace = ListWatch::new(ResourceApi::all(client.clone()))
            .with_field_selector(&format!("metadata.name={SETTINGS_NAMESPACE}"));
        let (settings_namespace, namespace_changes) = start_watch(namespace);
        let (own_service, slice_changes) = IngressServiceWriter::start(&client, ports);
        let changes = select_all([node_changes, namespace_changes, service_changes, slice_changes]).boxed();
        let secrets = SecretWatches::new(client.clone());
        let certificates = CertificateCache::default();
        Self {
            client,
            ports,
            nodes,
            settings_namespace,
            services,
            handover: TraefikHandover::default(),
            own_service,
            changes,
            secrets,
            certificates,
            adopted_statuses: AdoptedStatuses::default(),
            published: PublishedAddresses::default(),
            has_gateway_class: false,
            faults,
            sites,
        }
    }

    /// Updates the status after each change, until nothing is left to manage.
    async fn follow_changes(
        &mut self,
        objects: &RouteObjectWatch,
        route_changes: &mut BoxStream<'static, ()>,
        reporter: &mut ProblemReporter,
    ) {
        loop {
            let has_work = |routes: &RouteObjects| !is_idle(routes) || !self.published.is_empty();
            let Some(routes) = objects.current_objects().filter(has_work) else { return };
            let mut retry_at = None;
            if self.nodes.is_ready() && self.services.is_ready() && self.settings_namespace.is_ready() {
                match self.update_status(&routes, reporter).await {
                    Ok(next_report) => retry_at = next_report,
                    Err(error) => {
                        tracing::debug!(%error, "cannot update the status of ingresses yet");
                        retry_at = Some(Instant::now() + RETRY_DELAY);
                    }
                }
            }
            let next_update_at = routes.next_update_time(CHANGE_DELAY);
            tokio::select! {
                Some(()) = route_changes.next() => {}
                Some(()) = self.changes.next() => {}
                () = self.secrets.wait_for_change() => {}
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
            }
            let pause = sleep_until(next_update_at.max(Instant::now() + CHANGE_DELAY));
            // The stores are only updated while their streams are polled.
            select(&mut *route_changes, &mut self.changes).take_until(pause).count().await;
        }
    }

    async fn publish_sites(
        &mut self,
        routes: &RouteObjects,
        requests: &[TlsRequest],
        current_certificates: Vec<ListedCertificate>,
    ) -> Result<(), ApiError> {
        let mut cert_manager_secrets = None;
        if requests.iter().any(|request| request.secret.is_some()) {
            cert_manager_secrets = list_cert_manager_secrets(&self.client, &self.services.state()).await?;
        }
        let mut snapshot = build_snapshot(routes, requests, cert_manager_secrets.as_ref());
        let addresses =
            published_addresses(None, &self.nodes.state()).into_iter().filter_map(|text| text.parse().ok());
        snapshot.answer_addresses =
            addresses.map(|address| SocketAddr::new(address, self.ports.http)).collect();
        snapshot.current_certificates = current_certificates;
        send_snapshot(&self.sites, snapshot);
        Ok(())
    }

    /// Returns when problems are due to be reported.
    async fn update_status(
        &mut self,
        routes: &RouteObjects,
        reporter: &mut ProblemReporter,
    ) -> Result<Option<Instant>, ApiError> {
        let namespace = self.settings_namespace.state().pop();
        let settings = namespace.map(|namespace| FloatingAddressSettings::from_namespace(&namespace));
        let addresses =
            published_addresses(settings.unwrap_or_default().cluster_address, &self.nodes.state());
        self.adopted_statuses.observe(&routes.ingresses);
        let nodes = self.nodes.state();
        let node_addresses = nodes.iter().flat_map(|node| load_balancer_addresses(node));
        let own_addresses = node_addresses.chain(addresses.iter().map(String::as_str));
        let own_addresses: Vec<IpAddr> = own_addresses.filter_map(|text| text.parse().ok()).collect();
        let has_traefik_on_ports;
        let (gateways, gateway_routes, output) = {
            let services = self.services.state();
            let index = ServiceIndex::new(&services, &[]);
            let mut builder = RoutingBuilder::new(self.ports, index, &self.secrets, &mut self.certificates);
            routes.add_ingresses_with_problems(&mut builder);
            has_traefik_on_ports = check_ports_of_traefik(&mut builder, routes, &own_addresses);
            self.adopted_statuses.report_conflicts(&mut builder, &routes.ingresses);
            let (gateways, gateway_routes) = add_gateways(&mut builder, &routes.gateways);
            (gateways, gateway_routes, builder.finish())
        };
        let mut faults = find_gateway_faults(&routes.gateways, &gateways, &gateway_routes);
        faults.extend(output.problems.iter().filter_map(fault_of_problem));
        if let Some(port) = output.table.ports.get(&self.ports.https) {
            let hosts = output.tls_hosts.iter();
            faults.extend(hosts.filter_map(|(host, owner)| find_wrong_certificate(port, host, owner)));
        }
        let current_certificates = list_current_certificates(&output.served_certificates);
        self.faults.set(faults, output.served_certificates);
        self.secrets.set_watched_secrets(&output.wanted_secrets);
        let next_report = reporter.report(output.problems);
        // An object that cannot be updated must not affect the others.
        let (services, site_ports) = (self.services.state(), output.table.ports.keys().copied());
        let reservations = plan_reservations(site_ports, &services, &routes.classes, &own_addresses);
        let mut first_error = write_reservations(&self.client, &services, &reservations).await.err();
        // An unread Secret may have the owner's certificate.
        if !output.has_unread_objects {
            let result = self.publish_sites(routes, &output.tls_requests, current_certificates).await;
            first_error = first_error.or(result.err());
        }
        if has_traefik_on_ports {
            first_error =
                first_error.or(self.handover.remove_default_classes(&self.client, routes).await.err());
        }
        for ingress in &routes.ingresses {
            let result = if matches!(ingress_owner(ingress, &routes.classes), IngressOwner::Adopted(_)) {
                self.adopted_statuses.write_status(&self.client, ingress, &addresses).await
            } else {
                write_ingress_status(&self.client, ingress, &addresses).await
            };
            if result.is_ok() {
                self.published.record(ingress, &addresses);
            }
            first_error = first_error.or(result.err());
        }
        let unserved = routes.unserved_ingresses.iter().chain(&routes.other_ingresses);
        for ingress in self.published.find_outdated(&routes.ingresses, unserved) {
            first_error = first_error.or(self.published.withdraw(&self.client, ingress).await.err());
        }
        if !routes.is_empty() {
            let result =
                self.own_service.update(&self.client, &self.services.state(), &self.nodes.state()).await;
            first_error = first_error.or(result.err());
        }
        if !routes.gateways.is_installed {
            // The class was deleted with its definition.
            self.has_gateway_class = false;
        } else if !self.has_gateway_class {
            let result = create_gateway_class(&self.client).await;
            self.has_gateway_class = result.is_ok();
            first_error = first_error.or(result.err());
        }
        // The conditions of the Gateway API say whether Secrets exist.
        if !output.has_unread_objects {
            let now = Timestamp::now();
            let classes = routes.gateways.classes.iter();
            for class in classes.filter(|class| class.spec.controller_name == GATEWAY_CONTROLLER_NAME) {
                let status = gateway_class_status(class, now);
                let result = write_gateway_status(&self.client, "GatewayClass", &**class, status).await;
                first_error = first_error.or(result.err());
            }
            for state in &gateways {
                let status = gateway_status(state, &addresses, now);
                let result = write_gateway_status(&self.client, "Gateway", &*state.gateway, status).await;
                first_error = first_error.or(result.err());
            }
            for state in &gateway_routes {
                let status = route_status(state, now);
                let result =
                    write_gateway_status(&self.client, state.kind.name(), &*state.route, status).await;
                first_error = first_error.or(result.err());
            }
        }
        first_error.map_or(Ok(next_report), Err)
    }
}

/// Replaces the status of an object of the Gateway API, if there is a new one.
async fn write_gateway_status<P>(
    client: &ApiClient,
    kind: &str,
    object: &Object<P, Value>,
    status: Option<Value>,
) -> Result<(), ApiError>
where
    P: Clone + Send + Sync + serde::de::DeserializeOwned,
{
    let Some(status) = status else { return Ok(()) };
    let resource = gateway_api_resource(kind);
    let api: ResourceApi<Object<P, Value>> = match object.metadata.namespace.as_deref() {
        Some(namespace) => ResourceApi::namespaced_with(client.clone(), namespace, &resource),
        None => ResourceApi::all_with(client.clone(), &resource),
    };
    // Another controller may have changed its part of the status meanwhile.
    let version = &object.metadata.resource_version;
    let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "status": status}));
    ignore_not_found(api.patch_status(&object.name_any(), &patch).await.map(drop))
}

/// Returns the cluster address and the sorted main addresses of the nodes. external-dns publishes all of them, and
/// clients would try a node that is off. So the cluster address replaces the others of its IP version.
fn published_addresses(cluster_address: Option<IpAddr>, nodes: &[Arc<Node>]) -> Vec<String> {
    let addresses = nodes.iter().filter_map(|node| load_balancer_addresses(node).next());
    let is_replaced = |text: &str| {
        cluster_address.zip(text.parse::<IpAddr>().ok()).is_some_and(|(a, b)| a.is_ipv4() == b.is_ipv4())
    };
    let mut addresses: Vec<String> = addresses.filter(|text| !is_replaced(text)).map(str::to_owned).collect();
    addresses.sort();
    cluster_address.map(|address| address.to_string()).into_iter().chain(addresses).collect()
}

/// Records an event for each problem that persists.
struct ProblemReporter {
    events: EventRecorder,
    schedule: ProblemSchedule,
}

impl ProblemReporter {
    /// Returns when the next event is due.
    fn report(&mut self, problems: Vec<RoutingProblem>) -> Option<Instant> {
        for problem in self.schedule.take_due(problems, Instant::now()) {
            self.events.record(ApiEvent {
                source: EventSource { component: Some(EVENT_COMPONENT.to_owned()), host: None },
                involved_object: Box::new(problem.object),
                is_warning: problem.reason != ADOPTED_CLASS_REASON,
                reason: problem.reason.into(),
                message: problem.message,
                annotations: Default::default(),
            });
        }
        self.schedule.next_time()
    }
}

/// The time of the next event, if there is one, for each current problem. The key is the object's UID and the message.
#[derive(Default)]
struct ProblemSchedule(HashMap<(String, String), Option<Instant>>);

impl ProblemSchedule {
    /// Replaces the current problems, and returns those that need an event now.
    fn take_due(&mut self, mut problems: Vec<RoutingProblem>, now: Instant) -> Vec<RoutingProblem> {
        let previous = std::mem::take(&mut self.0);
        problems.retain(|problem| {
            let key = (problem.object.uid.clone().unwrap_or_default(), problem.message.clone());
            let time = previous.get(&key).copied().unwrap_or(Some(now + PROBLEM_DELAY));
            let is_due = time.is_some_and(|time| time <= now);
            let next_time =
                if is_due { problem.is_failure().then(|| now + FAILURE_REPORT_INTERVAL) } else { time };
            self.0.insert(key, next_time).is_none() && is_due
        });
        problems
    }

    fn next_time(&self) -> Option<Instant> {
        self.0.values().flatten().min().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_address_replaces_the_nodes_of_its_ip_version() {
        let nodes = ["192.0.2.2", "192.0.2.1"].map(|address| {
            let status = json!({"addresses": [{"type": "InternalIP", "address": address}],
                "conditions": [{"type": "Ready", "status": "True"}]});
            Arc::new(serde_json::from_value(json!({"status": status})).unwrap())
        });
        for (address, expected) in [
            (None, &["192.0.2.1", "192.0.2.2"][..]),
            (Some("192.0.2.9"), &["192.0.2.9"]),
            (Some("fd00::9"), &["fd00::9", "192.0.2.1", "192.0.2.2"]),
        ] {
            assert_eq!(published_addresses(address.map(|text| text.parse().unwrap()), &nodes), expected);
        }
    }

    #[test]
    fn only_refusals_are_reported_again() {
        let problems = [("tuning", false), ("refusal", true)].map(|(message, is_refusal)| RoutingProblem {
            object: Default::default(),
            reason: "UnsupportedAnnotation",
            message: message.to_owned(),
            is_refusal,
            hidden_rule: None,
            has_placeholder_secret: false,
        });
        let (mut schedule, start) = (ProblemSchedule::default(), Instant::now());
        for (seconds, expected, next_seconds) in
            [(0, &[][..], 10), (10, &problems[..], 3010), (11, &[], 3010), (3010, &problems[1..], 6010)]
        {
            let due = schedule.take_due(problems.to_vec(), start + Duration::from_secs(seconds));
            assert_eq!(due, expected, "after {seconds} s");
            assert_eq!(schedule.next_time(), Some(start + Duration::from_secs(next_seconds)));
        }
        schedule.take_due(problems[..1].to_vec(), start + Duration::from_secs(3011));
        assert_eq!(schedule.next_time(), None);
    }
}
