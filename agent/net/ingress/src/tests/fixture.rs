//! A proxy with fixed objects, and applications behind it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use certificate_rules::{PUBLISHED_KEY, PublishedCertificates};
use http::{HeaderMap, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use ingress_server::IngressPorts;
use ingress_server::auth::password_cache::PasswordCache;
use ingress_server::limits::request_limiter::RequestLimiter;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::service_endpoints::ServiceIndex;
use ingress_server::routing::table::RoutingTable;
use ingress_server::routing::tls_certificates::{CertificateCache, create_default_certificate};
use ingress_server::serving::endpoint_connections::EndpointConnections;
use ingress_server::serving::endpoint_selector::EndpointSelector;
use ingress_server::serving::forwarded_headers::TrustedProxies;
use ingress_server::serving::host_resolver::HostResolver;
use ingress_server::serving::port_listeners::{MAX_CONNECTIONS, PortListeners};
use ingress_server::serving::request_handler::RequestHandler;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Secret;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tcp_connections::ConnectionLimiter;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

use crate::translate::gateway::objects::GatewayObjects;
use crate::translate::gateway::routes::{GatewayState, RouteState, add_gateways};
use crate::translate::ingress_routes::{
    add_default_certificate, add_ingress, add_site_settings, report_class_parameters, report_other_classes,
};
use crate::translate::routing_builder::{
    RoutingBuilder, RoutingOutput, RoutingProblem, SecretSource, SecretState, ServedCertificate, TlsRequest,
};
use crate::translate::traefik::objects::{TraefikKind, TraefikObject, TraefikObjects};
use crate::translate::traefik::routes::{add_traefik_objects, refuse_requests_protected_by_traefik};
use crate::translate::traefik::tls::add_tls_settings;
use crate::watches::object_watch::RouteObjects;

/// Objects as in a manifest.
pub(super) struct TestObjects(pub Vec<Value>);

impl TestObjects {
    fn of_kind<T: DeserializeOwned>(&self, kind: &str) -> Vec<Arc<T>> {
        let objects = self.0.iter().filter(|object| object["kind"] == kind);
        objects
            .map(|object| Arc::new(serde_json::from_value(object.clone()).expect("a valid object")))
            .collect()
    }

    fn traefik_objects(&self) -> TraefikObjects {
        let objects = self.0.iter().filter_map(|object| {
            let kind = TraefikKind::ALL.iter().find(|kind| object["kind"] == kind.name())?;
            let group = object["apiVersion"].as_str().and_then(|version| version.split('/').next());
            let parsed = serde_json::from_value(object.clone()).expect("a valid object");
            Some(TraefikObject::new(*kind, group.unwrap_or("traefik.io"), parsed))
        });
        objects.collect()
    }

    fn secrets(&self) -> HashMap<NamespacedName, Arc<Secret>> {
        let secrets = self.of_kind::<Secret>("Secret").into_iter();
        secrets.map(|secret| (NamespacedName::from_metadata(&secret.metadata), secret)).collect()
    }
}

/// What the objects lead to.
pub(super) struct BuiltRoutes {
    pub objects: RouteObjects,
    pub table: RoutingTable,
    pub tls_requests: Vec<TlsRequest>,
    pub problems: Vec<RoutingProblem>,
    pub certificates: Vec<ServedCertificate>,
    pub gateways: Vec<GatewayState>,
    pub routes: Vec<RouteState>,
}

struct FixedSecrets(HashMap<NamespacedName, Arc<Secret>>, Arc<PublishedCertificates>);

impl SecretSource for FixedSecrets {
    fn published_certificates(&self) -> Option<Arc<PublishedCertificates>> {
        Some(self.1.clone())
    }

    fn get_secret(&self, name: &NamespacedName) -> SecretState {
        self.0.get(name).cloned().map_or(SecretState::Missing, SecretState::Present)
    }
}

pub(super) fn build_routes(objects: &TestObjects, ports: IngressPorts) -> BuiltRoutes {
    let (services, slices) = (objects.of_kind("Service"), objects.of_kind("EndpointSlice"));
    let published = objects.0.iter().find_map(|object| object["data"][PUBLISHED_KEY].as_str());
    let published = serde_json::from_str(published.unwrap_or("{}")).expect("a valid list");
    let secrets = FixedSecrets(objects.secrets(), Arc::new(published));
    let mut certificates = CertificateCache::default();
    let index = ServiceIndex::new(&services, &slices);
    let mut builder = RoutingBuilder::new(ports, index, &secrets, &mut certificates);
    let classes = objects.of_kind("IngressClass");
    add_traefik_objects(&mut builder, &Arc::new(objects.traefik_objects()), &classes);
    add_site_settings(&mut builder, &classes);
    for ingress in objects.of_kind("Ingress") {
        add_ingress(&mut builder, &ingress);
    }
    refuse_requests_protected_by_traefik(&mut builder, &classes);
    add_default_certificate(&mut builder, &classes);
    add_tls_settings(&mut builder, &classes);
    report_class_parameters(&mut builder, &classes);
    report_other_classes(&mut builder, &objects.of_kind("Ingress"), &classes);
    let gateway_objects = GatewayObjects {
        is_installed: true,
        has_pending_lists: false,
        classes: objects.of_kind("GatewayClass"),
        gateways: objects.of_kind("Gateway"),
        http_routes: objects.of_kind("HTTPRoute"),
        grpc_routes: objects.of_kind("GRPCRoute"),
        grants: objects.of_kind("ReferenceGrant"),
        namespaces: objects.of_kind("Namespace"),
    };
    let (gateways, routes) = add_gateways(&mut builder, &gateway_objects);
    let RoutingOutput { table, problems, tls_requests, served_certificates: certificates, .. } =
        builder.finish();
    let objects = RouteObjects::new(
        objects.of_kind("Ingress"),
        classes,
        Arc::new(gateway_objects),
        objects.traefik_objects(),
    );
    BuiltRoutes { objects, table, tls_requests, problems, certificates, gateways, routes }
}

/// A running proxy.
pub(super) struct TestProxy {
    pub ports: IngressPorts,
    pub listeners: PortListeners,
    pub handler: Arc<RequestHandler>,
    table: watch::Sender<Arc<RoutingTable>>,
}

/// Returns a port that refuses connections until the test listens on it. Its socket stays open until the process ends, so
/// the kernel gives the port to no other test.
pub(super) fn free_port() -> u16 {
    let socket = Box::leak(Box::new(TcpSocket::new_v4().expect("a socket")));
    socket.set_reuseaddr(true).expect("a socket option");
    socket.bind(([0, 0, 0, 0], 0).into()).expect("a free port");
    socket.local_addr().expect("an address").port()
}

impl TestProxy {
    pub fn start(objects: Vec<Value>) -> Self {
        Self::start_on_ports(objects, IngressPorts { http: free_port(), https: free_port() })
    }

    pub fn start_on_ports(objects: Vec<Value>, ports: IngressPorts) -> Self {
        let mut proxy = Self::prepare(objects, ports);
        proxy.open_ports();
        proxy
    }

    /// Starts a proxy that believes the headers of other proxies on this machine.
    pub fn start_behind_proxy(objects: Vec<Value>) -> Self {
        let ports = IngressPorts { http: free_port(), https: free_port() };
        let trusted_proxies = vec!["127.0.0.0/8".parse().expect("a network")];
        let mut proxy = Self::prepare_with_trusted_proxies(objects, ports, trusted_proxies);
        proxy.open_ports();
        proxy
    }

    /// Creates a proxy that does not listen yet.
    pub fn prepare(objects: Vec<Value>, ports: IngressPorts) -> Self {
        Self::prepare_with_trusted_proxies(objects, ports, Vec::new())
    }

    pub fn prepare_with_trusted_proxies(
        objects: Vec<Value>,
        ports: IngressPorts,
        trusted_proxies: Vec<IpNet>,
    ) -> Self {
        let table = build_routes(&TestObjects(objects), ports).table;
        let trusted_proxies = [trusted_proxies, table.trusted_proxies.clone()].concat();
        let (sender, table) = watch::channel(Arc::new(table));
        let handler = RequestHandler {
            table,
            ports,
            trusted_proxies: TrustedProxies::default(),
            home_network: Default::default(),
            connections: Arc::new(EndpointConnections::default()),
            selector: Arc::new(EndpointSelector::default()),
            resolver: HostResolver::default(),
            limiter: RequestLimiter::default(),
            passwords: PasswordCache::default(),
            outcomes: Default::default(),
            upgraded_connections: TaskTracker::new(),
        };
        let certificate = create_default_certificate().expect("a certificate");
        let limiter = ConnectionLimiter::new(MAX_CONNECTIONS, MAX_CONNECTIONS);
        let handler = Arc::new(handler);
        let listeners = PortListeners::new(handler.clone(), certificate, limiter);
        listeners.set_trusted_proxies(trusted_proxies);
        Self { ports, listeners, handler, table: sender }
    }

    pub fn open_ports(&mut self) {
        let table = self.table.borrow().clone();
        let ports = table.ports.iter().map(|(port, routes)| (*port, routes.uses_tls)).collect();
        let failures = self.listeners.set_ports(&ports);
        assert!(failures.is_empty(), "{failures:?}");
    }

    pub fn replace_objects(&self, objects: Vec<Value>) {
        self.table.send_replace(Arc::new(build_routes(&TestObjects(objects), self.ports).table));
    }

    pub fn http_address(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.ports.http).into()
    }

    /// Sends a request without TLS on a new connection.
    pub async fn send<B>(&self, request: Request<B>) -> TestResponse
    where
        B: Body<Data = Bytes, Error: Into<tower::BoxError>> + Send + 'static,
    {
        send_request(self.http_address(), request).await
    }

    pub async fn get(&self, host: &str, path: &str) -> TestResponse {
        self.send(get_request(host, path)).await
    }

    pub async fn get_with(&self, host: &str, path: &str, headers: &[(&'static str, &str)]) -> TestResponse {
        let mut request = get_request(host, path);
        for (name, value) in headers {
            request.headers_mut().append(*name, value.parse().expect("a valid header"));
        }
        self.send(request).await
    }
}

pub(super) fn get_request(host: &str, path: &str) -> Request<Full<Bytes>> {
    Request::get(path).header("host", host).body(Full::default()).expect("a valid request")
}

#[derive(Debug)]
pub(super) struct TestResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: String,
}

impl TestResponse {
    /// Whether the application of [`start_application`] has described its request with this line.
    pub fn has_line(&self, line: &str) -> bool {
        self.body.lines().any(|own_line| own_line == line)
    }

    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }
}

pub(super) async fn send_request<B>(address: SocketAddr, request: Request<B>) -> TestResponse
where
    B: Body<Data = Bytes, Error: Into<tower::BoxError>> + Send + 'static,
{
    let stream = TcpStream::connect(address).await.expect("the proxy listens");
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.expect("a connection");
    tokio::spawn(connection);
    read_response(sender.send_request(request).await.expect("a response")).await
}

pub(super) async fn read_response(response: Response<Incoming>) -> TestResponse {
    let (head, body) = response.into_parts();
    let body = body.collect().await.expect("a complete body").to_bytes();
    TestResponse {
        status: head.status,
        headers: head.headers,
        body: String::from_utf8_lossy(&body).into_owned(),
    }
}

/// Starts an application that describes the requests that it gets, in the order of their lines.
pub(super) async fn start_application(name: &'static str) -> u16 {
    start_server(move |request: Request<Incoming>| async move {
        let (head, body) = request.into_parts();
        let mut length = 0;
        let mut body = body;
        while let Some(frame) = body.frame().await {
            length += frame.expect("a complete request").data_ref().map_or(0, Bytes::len);
        }
        let headers: Vec<String> = head
            .headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap_or("?")))
            .collect();
        let text = format!("{name}\n{} {}\n{}\nlength={length}\n", head.method, head.uri, headers.join("\n"));
        Response::new(Full::new(Bytes::from(text)))
    })
    .await
}

/// Starts an HTTP server on a free port.
pub(super) async fn start_server<F, R, B>(handle: F) -> u16
where
    F: Fn(Request<Incoming>) -> R + Clone + Send + Sync + 'static,
    R: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data: Send, Error: Into<tower::BoxError>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let handle = handle.clone();
            let service = service_fn(move |request| {
                let response = handle(request);
                async move { Ok::<_, Infallible>(response.await) }
            });
            tokio::spawn(async move {
                let mut server = auto::Builder::new(TokioExecutor::new());
                server
                    .http1()
                    .max_headers(1000)
                    .http2()
                    .max_header_list_size(1 << 20)
                    .max_concurrent_streams(None);
                let _ = server.serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    port
}

/// A Service on port 80, with endpoints on these ports of this machine.
pub(super) fn service(name: &str, ports: &[u16]) -> Vec<Value> {
    let slices = ports.iter().map(|port| {
        json!({"kind": "EndpointSlice", "addressType": "IPv4",
            "metadata": {"namespace": "shop", "name": format!("{name}-{port}"),
                "labels": {"kubernetes.io/service-name": name}},
            "endpoints": [{"addresses": ["127.0.0.1"]}], "ports": [{"port": port}]})
    });
    let service = json!({"kind": "Service", "metadata": {"namespace": "shop", "name": name, "uid": name},
        "spec": {"ports": [{"port": 80}]}});
    [service].into_iter().chain(slices).collect()
}

/// An Ingress with annotations of ingress-nginx. Each rule is a host, path type, path and service.
pub(super) fn ingress(name: &str, annotations: &[(&str, &str)], rules: &[(&str, &str, &str, &str)]) -> Value {
    let annotations = annotations
        .iter()
        .map(|(name, value)| (format!("nginx.ingress.kubernetes.io/{name}"), Value::from(*value)))
        .collect::<serde_json::Map<_, _>>();
    let rules = rules.iter().map(|(host, path_type, path, service)| {
        json!({"host": host, "http": {"paths": [{"path": path, "pathType": path_type,
            "backend": {"service": {"name": service, "port": {"number": 80}}}}]}})
    });
    json!({"kind": "Ingress", "metadata": {"namespace": "shop", "name": name, "annotations": annotations},
        "spec": {"rules": rules.collect::<Vec<_>>()}})
}
