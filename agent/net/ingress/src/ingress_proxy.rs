//! The process that serves Ingresses and Gateways on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use api_client::watch::{ListWatch, ObjectStore};
use api_client::{ApiClient, ApiEvent, EventRecorder, ResourceApi, WatchProgress, object_reference};
use futures::stream::{BoxStream, StreamExt, select_all};
use home_network::HomeNetwork;
use ingress_server::IngressPorts;
use ingress_server::auth::password_cache::PasswordCache;
use ingress_server::limits::request_limiter::RequestLimiter;
use ingress_server::routing::service_endpoints::ServiceIndex;
use ingress_server::routing::table::RoutingTable;
use ingress_server::routing::tls_certificates::{
    CertificateCache, CertificateError, create_default_certificate,
};
use ingress_server::serving::endpoint_connections::EndpointConnections;
use ingress_server::serving::endpoint_selector::EndpointSelector;
use ingress_server::serving::forwarded_headers::TrustedProxies;
use ingress_server::serving::host_resolver::HostResolver;
use ingress_server::serving::port_listeners::{MAX_CONNECTIONS, MAX_CONNECTIONS_PER_ADDRESS, PortListeners};
use ingress_server::serving::request_handler::RequestHandler;
use ingress_server::serving::request_handler::site_outcomes::SiteOutcomes;
use ipnet::{IpNet, Ipv4Net};
use k8s_openapi::api::core::v1::{EventSource, Node, ObjectReference, Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::IngressClass;
use kube_core::Resource;
use kube_core::params::ListParams;
use problem_kinds::{ObjectFault, ProblemKind};
use tcp_connections::ConnectionLimiter;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::EVENT_COMPONENT;
use crate::control_socket::{
    ControlCommand, ControlServer, report_when_applied, send_sockets, take_over_sockets,
};
use crate::ingress_controller::site_faults::new_fault;
use crate::ingress_service::ipv4_pod_gateway;
use crate::translate::gateway::routes::{add_gateways, served_gateways};
use crate::translate::gateway::types::gateway_api_resource;
use crate::translate::routing_builder::{RoutingBuilder, RoutingOutput};
use crate::translate::traefik::objects::TraefikKind;
use crate::watches::object_watch::{
    NODE_CHANGE_DELAY, RouteObjectWatch, RouteObjects, has_changed_used_slice,
};
use crate::watches::port_claims::find_port_claims;
use crate::watches::secret_watches::SecretWatches;
use crate::watches::watched_store::start_watch;

/// How long the start waits for Secrets, which may be unavailable, if no earlier process runs.
const SECRETS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the API has to be available without interruption before a process takes over with an incomplete table. A
/// list that hangs is repeated after 30 seconds, so only a lasting fault reaches this limit.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval and timeout of the requests that show whether the API is available.
const API_PROBE_INTERVAL: Duration = Duration::from_secs(1);
const API_PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a port is tried again that another program uses.
const PORT_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// How long open connections can continue after a newer process took over.
const MAX_FINISH_TIME: Duration = Duration::from_secs(3600);
/// The same if the machine shuts down, which would wait for this process.
const MAX_STOP_TIME: Duration = Duration::from_secs(3);
const PORT_UNAVAILABLE: &str = "PortUnavailable";

#[derive(Clone, Debug)]
pub struct IngressProxyConfig {
    pub node_name: String,
    pub ports: IngressPorts,
    /// The network of all pods.
    pub cluster_cidr: Ipv4Net,
    /// The mark (`SO_MARK`) of connections to pods.
    pub socket_mark: Option<u32>,
    /// Ports that Gateways cannot use, although they may be free while the agent restarts.
    pub reserved_ports: Vec<u16>,
    /// Proxies whose headers about the client are believed.
    pub trusted_proxies: Vec<IpNet>,
    /// Applies until the agent sends another one.
    pub home_network: HomeNetwork,
    pub control_socket: PathBuf,
    pub failing_sites_file: PathBuf,
    /// Identifies the program and its settings, see [`RunningIngressProxy`](crate::RunningIngressProxy).
    pub description: String,
}

#[derive(Debug, thiserror::Error)]
pub enum IngressProxyError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("cannot create the control socket {}", path.display())]
    ControlSocket { path: PathBuf, source: io::Error },
    #[error("cannot confine the ingress process")]
    Confinement(#[source] io::Error),
    #[error("the watch of Ingresses ended unexpectedly")]
    WatchEnded,
}

/// Serves Ingresses and Gateways until another process takes over, or the agent ends this one. Then open connections
/// continue until they end. They have only a few seconds after `stop` completes. `is_ready` is called when the process
/// has taken over from an earlier one.
///
/// `confine` is called before the first visitor is accepted. It takes the process's rights away, and returns the runtime
/// that serves visitors.
pub async fn run_ingress_proxy(
    config: IngressProxyConfig,
    client: ApiClient,
    stop: impl Future<Output = ()>,
    confine: impl AsyncFnOnce() -> io::Result<Handle>,
    is_ready: impl FnOnce(),
) -> Result<(), IngressProxyError> {
    let progress = WatchProgress::default();
    let client = client.with_progress(&progress);
    let (events, event_writer) = EventRecorder::new(client.clone());
    let _event_writer = AbortOnDropHandle::new(tokio::spawn(event_writer));
    let (table_sender, table) = watch::channel(Arc::<RoutingTable>::default());
    let default_certificate = create_default_certificate()?;
    let connections = Arc::new(EndpointConnections::default());
    let idle_connections = connections.clone();
    let _idle_task =
        AbortOnDropHandle::new(tokio::spawn(async move { idle_connections.close_idle_connections().await }));
    let selector = Arc::new(EndpointSelector::default());
    let handler = Arc::new(RequestHandler {
        table,
        ports: config.ports,
        trusted_proxies: TrustedProxies::default(),
        home_network: config.home_network.clone().into(),
        connections: connections.clone(),
        selector: selector.clone(),
        resolver: HostResolver::default(),
        limiter: RequestLimiter::default(),
        passwords: PasswordCache::default(),
        upgraded_connections: TaskTracker::new(),
        outcomes: SiteOutcomes::load(&config.failing_sites_file),
    });
    let connection_limiter = ConnectionLimiter::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_ADDRESS);
    let mut updater = TableUpdater {
        objects: NodeObjectWatch::start(&client, &config.node_name),
        secrets: SecretWatches::new(client.clone()),
        certificates: CertificateCache::default(),
        table: table_sender,
        connections,
        selector,
        is_table_outdated: true,
        next_table_at: Instant::now(),
        table_slices: Vec::new(),
        has_pending_lists: false,
        has_unread_objects: false,
        listeners: PortListeners::new(handler.clone(), default_certificate, connection_limiter),
        events,
        config,
        progress: progress.clone(),
        reported_ports: BTreeSet::new(),
        occupied_ports: Vec::new(),
        handler,
    };
    let mut stop = pin!(stop);
    tokio::select! {
        result = updater.load_first_table(client) => result?,
        () = stop.as_mut() => return Ok(()),
    }
    let (command_sender, mut commands) = mpsc::channel(1);
    let control = updater.take_over().await?;
    let servers = confine().await.map_err(IngressProxyError::Confinement)?;
    let control_task = AbortOnDropHandle::new(tokio::spawn(async move {
        while command_sender.send(control.next_command().await).await.is_ok() {}
    }));
    let judge_task = AbortOnDropHandle::new(servers.spawn(updater.handler.clone().judge_sites()));
    let mut retry_at = updater.update_ports(&servers);
    let mut max_finish_time = MAX_FINISH_TIME;
    is_ready();
    loop {
        tokio::select! {
            change = updater.wait_for_change() => change?,
            () = progress.wait_until_checkpoint_is_due() => {}
            () = sys::sleep_until_deadline(retry_at) => {}
            () = stop.as_mut() => {
                max_finish_time = MAX_STOP_TIME;
                break;
            }
            Some((command, stream)) = commands.recv() => {
                if updater.execute_command(command, stream).await {
                    break;
                }
            }
        }
        let checkpoint = progress.checkpoint();
        // The tasks that watch Secrets and Gateways may have changes whose notification is still unread.
        updater.is_table_outdated |= checkpoint.is_awaited();
        updater.update_table();
        retry_at = updater.update_ports(&servers);
        checkpoint.mark_applied();
    }
    drop((control_task, judge_task));
    tracing::info!("finishing open connections of ingresses");
    let _ = timeout(max_finish_time, updater.into_listeners().finish()).await;
    Ok(())
}

/// The objects that decide what this node serves.
struct NodeObjectWatch {
    routes: RouteObjectWatch,
    services: ObjectStore<Service>,
    slices: ObjectStore<EndpointSlice>,
    /// The pods of this node.
    pods: ObjectStore<Pod>,
    own_node: ObjectStore<Node>,
    changes: BoxStream<'static, ()>,
}

impl NodeObjectWatch {
    fn start(client: &ApiClient, node_name: &str) -> Self {
        let (routes, route_changes) = RouteObjectWatch::start(client, TraefikKind::SERVED);
        let (services, service_changes) = start_watch(ListWatch::new(ResourceApi::all(client.clone())));
        let (slices, slice_changes) = start_watch(ListWatch::new(ResourceApi::all(client.clone())));
        let pods = ListWatch::new(ResourceApi::all(client.clone()))
            .with_field_selector(&format!("spec.nodeName={node_name}"));
        let (pods, pod_changes) = start_watch(pods);
        let own_node = ListWatch::new(ResourceApi::all(client.clone()))
            .with_field_selector(&format!("metadata.name={node_name}"));
        let (own_node, node_changes) = start_watch(own_node);
        let changes =
            select_all([route_changes, service_changes, slice_changes, pod_changes, node_changes]).boxed();
        Self { routes, services, slices, pods, own_node, changes }
    }

    /// Returns `None` until all objects have been listed once.
    fn current_routes(&self) -> Option<RouteObjects> {
        let is_ready = self.services.is_ready()
            && self.slices.is_ready()
            && self.pods.is_ready()
            && self.own_node.is_ready();
        self.routes.current_objects().filter(|_| is_ready)
    }
}

/// Follows the objects of the cluster.
struct TableUpdater {
    config: IngressProxyConfig,
    objects: NodeObjectWatch,
    secrets: SecretWatches,
    certificates: CertificateCache,
    table: watch::Sender<Arc<RoutingTable>>,
    connections: Arc<EndpointConnections>,
    selector: Arc<EndpointSelector>,
    /// Whether objects have changed since the table was built.
    is_table_outdated: bool,
    next_table_at: Instant,
    /// The slices from which the table was built.
    table_slices: Vec<Arc<EndpointSlice>>,
    /// Whether the table was built before all kinds of the Gateway API were listed.
    has_pending_lists: bool,
    /// Whether the table was built before all its Secrets were read.
    has_unread_objects: bool,
    listeners: PortListeners,
    events: EventRecorder,
    progress: WatchProgress,
    /// The ports and objects for which an event says that the port is not served.
    reported_ports: BTreeSet<(u16, String)>,
    /// The ports at which a program of the node listens.
    occupied_ports: Vec<u16>,
    handler: Arc<RequestHandler>,
}

impl TableUpdater {
    /// Waits for the next change, and then for those that follow it immediately.
    async fn wait_for_change(&mut self) -> Result<(), IngressProxyError> {
        tokio::select! {
            change = self.objects.changes.next() => change.ok_or(IngressProxyError::WatchEnded)?,
            () = self.secrets.wait_for_change() => {}
        }
        // The wait for more changes can be interrupted.
        self.is_table_outdated = true;
        loop {
            let more_changes = async { while self.objects.changes.next().await.is_some() {} };
            if timeout(NODE_CHANGE_DELAY, more_changes).await.is_ok() {
                return Err(IngressProxyError::WatchEnded);
            }
            // In a rollout, requests to the old pod would fail during a long pause.
            if Instant::now() >= self.next_table_at
                || has_changed_used_slice(&self.table_slices, &self.objects.slices.state())
            {
                return Ok(());
            }
        }
    }

    /// Waits until all objects are known. Otherwise clients would get errors at the start.
    async fn load_first_table(&mut self, client: ApiClient) -> Result<(), IngressProxyError> {
        while self.objects.current_routes().is_none() {
            self.wait_for_change().await?;
        }
        self.update_table();
        let deadline = Instant::now() + SECRETS_TIMEOUT;
        while self.has_unread_objects && Instant::now() < deadline {
            let change = tokio::time::timeout_at(deadline, self.wait_for_change()).await;
            change.unwrap_or(Ok(()))?;
            self.update_table();
        }
        // An earlier process has the missing objects, so it serves clients better than this one.
        let mut time_limit = pin!(wait_while_predecessor_serves(client, self.config.control_socket.clone()));
        let mut can_wait = true;
        while can_wait && (self.has_pending_lists || self.has_unread_objects) {
            tokio::select! {
                change = self.wait_for_change() => change?,
                () = time_limit.as_mut() => can_wait = false,
            }
            self.update_table();
        }
        Ok(())
    }

    /// Publishes a new table if objects have changed.
    fn update_table(&mut self) {
        let Some(routes) = self.objects.current_routes().filter(|_| self.is_table_outdated) else { return };
        self.is_table_outdated = false;
        let gateway = self.objects.own_node.state().first().and_then(|node| ipv4_pod_gateway(node));
        self.connections.connector.set_source(self.config.cluster_cidr, gateway, self.config.socket_mark);
        let (services, slices) = (self.objects.services.state(), self.objects.slices.state());
        let index = ServiceIndex::new(&services, &slices);
        let mut builder =
            RoutingBuilder::new(self.config.ports, index, &self.secrets, &mut self.certificates);
        routes.add_ingresses_with_problems(&mut builder);
        add_gateways(&mut builder, &routes.gateways);
        self.has_pending_lists = routes.gateways.has_pending_lists;
        self.has_unread_objects = builder.has_unread_objects;
        // The leader reports problems of the objects, so that each has only one event.
        let RoutingOutput { table, wanted_secrets, .. } = builder.finish();
        self.secrets.set_watched_secrets(&wanted_secrets);
        self.listeners
            .set_trusted_proxies([&self.config.trusted_proxies[..], &table.trusted_proxies].concat());
        self.table.send_replace(Arc::new(table));
        (self.next_table_at, self.table_slices) = (routes.next_update_time(NODE_CHANGE_DELAY), slices);
    }

    /// Takes the listening sockets of an earlier process, and its place at the control socket.
    async fn take_over(&mut self) -> Result<ControlServer, IngressProxyError> {
        let path = &self.config.control_socket;
        let predecessor = UnixStream::connect(path).await.ok();
        let control = ControlServer::bind(path)
            .map_err(|source| IngressProxyError::ControlSocket { path: path.clone(), source })?;
        if let Some(predecessor) = predecessor {
            match take_over_sockets(predecessor).await {
                Ok(sockets) => self.listeners.inherit_sockets(sockets),
                Err(error) => tracing::warn!(%error, "cannot take over from earlier ingress process"),
            }
        }
        Ok(control)
    }

    /// Opens the ports that are needed and that nothing else uses. Returns when to try again after a failure.
    fn update_ports(&mut self, servers: &Handle) -> Option<Instant> {
        let _context = servers.enter();
        let table = self.table.borrow().clone();
        let mut claims =
            find_port_claims(&self.objects.services.state(), &self.objects.pods.state(), &is_own_address);
        claims.extend(self.config.reserved_ports.iter().map(|port| (*port, "the node itself".to_owned())));
        let is_free = |port: &u16| !claims.contains_key(port);
        let ports: BTreeMap<u16, bool> = table
            .ports
            .iter()
            .filter(|(port, _)| is_free(port))
            .map(|(port, routes)| (*port, routes.uses_tls))
            .collect();
        let failures = self.listeners.set_ports(&ports);
        let mut unavailable: BTreeMap<u16, String> =
            claims.into_iter().filter(|(port, _)| table.ports.contains_key(port)).collect();
        self.occupied_ports.clear();
        let has_failures = !failures.is_empty();
        unavailable.extend(failures.into_iter().map(|(port, error)| {
            let reason = match error.kind() {
                io::ErrorKind::AddrInUse => {
                    self.occupied_ports.push(port);
                    format!("another program (`ss -ltnp 'sport = :{port}'` on the node shows which one)")
                }
                _ => error.to_string(),
            };
            (port, reason)
        }));
        self.report_unavailable_ports(&unavailable);
        has_failures.then(|| Instant::now() + PORT_RETRY_INTERVAL)
    }

    /// Records an event for each Ingress and Gateway whose port something else uses.
    fn report_unavailable_ports(&mut self, unavailable: &BTreeMap<u16, String>) {
        let mut reports = BTreeSet::new();
        let routes = self.objects.current_routes().filter(|_| !unavailable.is_empty());
        for (port, holder) in unavailable {
            for object in routes.iter().flat_map(|routes| objects_on_port(routes, *port, self.config.ports)) {
                let report = (*port, object.uid.clone().unwrap_or_default());
                if !self.reported_ports.contains(&report) {
                    self.events.record(ApiEvent {
                        source: EventSource {
                            component: Some(EVENT_COMPONENT.to_owned()),
                            host: Some(self.config.node_name.clone()),
                        },
                        involved_object: Box::new(object),
                        is_warning: true,
                        reason: PORT_UNAVAILABLE.into(),
                        message: format!(
                            "port {port} is not served on {}: used by {holder}",
                            self.config.node_name
                        ),
                        annotations: BTreeMap::new(),
                    });
                }
                reports.insert(report);
            }
        }
        self.reported_ports = reports;
    }

    fn list_faults(&self) -> Vec<ObjectFault> {
        let mut faults =
            self.handler.outcomes.list_faults(&self.table.borrow(), &self.objects.services.state());
        for &port in &self.occupied_ports {
            let Some(routes) = self.objects.current_routes() else { break };
            faults.extend(objects_on_port(&routes, port, self.config.ports).iter().map(|object| {
                new_fault(object, ProblemKind::PortUnavailable)
                    .with_occupied_port(&self.config.node_name, port)
            }));
        }
        faults
    }

    /// Stops following the objects.
    fn into_listeners(self) -> PortListeners {
        self.listeners
    }

    /// Returns whether this process has to end.
    async fn execute_command(&mut self, command: ControlCommand, mut stream: UnixStream) -> bool {
        match command {
            ControlCommand::Describe => {
                let description = format!("{}\n", self.config.description);
                if stream.write_all(description.as_bytes()).await.is_ok() {
                    // The connection stays open until this process stops to accept connections.
                    tokio::spawn(keep_until_closed(stream, self.table.subscribe()));
                }
                false
            }
            ControlCommand::HandOver => {
                let result = match self.listeners.copy_sockets() {
                    Ok(sockets) => send_sockets(&stream, &sockets).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = result {
                    tracing::warn!(%error, "cannot hand over the ports of ingresses");
                }
                true
            }
            ControlCommand::Stop => true,
            ControlCommand::ListFaults => {
                let answer = (self.list_faults(), self.handler.outcomes.list_served_pages());
                let json = serde_json::to_vec(&answer).unwrap_or_default();
                tokio::spawn(async move { stream.write_all(&json).await });
                false
            }
            ControlCommand::Avoid(networks) => {
                self.selector.set_unreachable_networks(networks);
                false
            }
            ControlCommand::SetHomeNetwork(home) => {
                *self.handler.home_network.write() = home;
                false
            }
            ControlCommand::CatchUp(revision) => {
                tokio::spawn(report_when_applied(stream, self.progress.clone(), revision));
                false
            }
        }
    }
}

/// Waits while an earlier process runs, at most until the API has been available for [`TAKEOVER_TIMEOUT`]. Without this
/// limit, a broken conversion webhook would prevent upgrades and changes of the settings.
async fn wait_while_predecessor_serves(client: ApiClient, control_socket: PathBuf) {
    let api = ResourceApi::<IngressClass>::all(client).to_raw();
    let params = ListParams::default().limit(1);
    let mut available_since = Instant::now();
    while UnixStream::connect(&control_socket).await.is_ok() {
        if !matches!(timeout(API_PROBE_TIMEOUT, api.list(&params)).await, Ok(Ok(_))) {
            available_since = Instant::now();
        } else if available_since.elapsed() >= TAKEOVER_TIMEOUT {
            tracing::warn!("replacing ingress process although some routes or Secrets cannot be read");
            return;
        }
        sleep(API_PROBE_INTERVAL).await;
    }
}

/// Keeps a connection open until the other side closes it, or until no new tables come.
async fn keep_until_closed(mut stream: UnixStream, mut table: watch::Receiver<Arc<RoutingTable>>) {
    let no_more_tables = async { while table.changed().await.is_ok() {} };
    tokio::select! {
        _ = tokio::io::AsyncReadExt::read_u8(&mut stream) => {}
        () = no_more_tables => {}
    }
}

/// Whether an interface of this machine has an address.
fn is_own_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}

/// Returns the Ingresses, IngressRoutes and Gateways that need a port.
fn objects_on_port(routes: &RouteObjects, port: u16, ingress_ports: IngressPorts) -> Vec<ObjectReference> {
    let is_ingress_port = port == ingress_ports.http || port == ingress_ports.https;
    let ingresses =
        routes.ingresses.iter().filter(|_| is_ingress_port).map(|ingress| object_reference(&**ingress));
    let ingress_routes = routes.traefik.served_routes(&routes.classes).filter(|_| is_ingress_port);
    let ingresses = ingresses.chain(ingress_routes.map(|route| route.reference.clone()));
    let gateways = served_gateways(&routes.gateways)
        .filter(|gateway| gateway.spec.listeners.iter().any(|listener| listener.port == i32::from(port)));
    let kind = gateway_api_resource("Gateway");
    ingresses.chain(gateways.map(|gateway| gateway.object_ref(&kind))).collect()
}
