//! Connections between nodes for image layers and the blobs of the cluster's registry. They carry HTTP over
//! TLS, in which both nodes authenticate.

use std::collections::HashMap;
use std::io;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use axum::Extension;
use axum::body::Body;
use http::{Request, Response, header};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use registry::{NodeTransport, RequestingNode};
use tcp_connections::{record_connection_purpose, send_http_request};
use tokio::time::timeout;

use crate::peers::member_client::MemberClient;
use crate::peers::member_stream::{MemberStream, MemberStreamHandlers};
use crate::peers::node_stream::NodeStreamKind;

const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest time to connect to a node. Others can send the layer, or the registry.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A node that has not responded is not asked again for this long, so that it delays only one pull. A refused connection
/// delays nothing, and is normal while a new node starts.
const UNREACHABLE_NODE_PAUSE: Duration = Duration::from_secs(60);

/// Lets `router` answer the requests of other members for layers and blobs.
pub fn serve_image_streams(handlers: &MemberStreamHandlers, router: axum::Router) {
    handlers.set(NodeStreamKind::Images, move |stream| Box::pin(serve_request(stream, router.clone())));
}

async fn serve_request(MemberStream { node, stream }: MemberStream, router: axum::Router) -> Result<()> {
    record_connection_purpose("images");
    let service = TowerToHyperService::new(router.layer(Extension(RequestingNode(node))));
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        // A node that is revoked could otherwise continue to use its open connection.
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    Ok(connection.await?)
}

/// Sends requests for layers and blobs to other members.
pub struct ImageNodeTransport {
    members: MemberClient,
    /// When nodes could not be reached, by name.
    unreachable_nodes: Mutex<HashMap<String, Instant>>,
}

impl ImageNodeTransport {
    pub fn new(members: MemberClient) -> Self {
        Self { members, unreachable_nodes: Mutex::default() }
    }
}

#[async_trait::async_trait]
impl NodeTransport for ImageNodeTransport {
    fn other_nodes(&self) -> Vec<String> {
        let mut unreachable_nodes = self.unreachable_nodes.lock();
        unreachable_nodes.retain(|_, failed_at| failed_at.elapsed() < UNREACHABLE_NODE_PAUSE);
        self.members.other_nodes().into_iter().filter(|name| !unreachable_nodes.contains_key(name)).collect()
    }

    async fn send_request(&self, node: &str, mut request: Request<Body>) -> io::Result<Response<Body>> {
        let started_at = Instant::now();
        let connection =
            timeout(CONNECT_TIMEOUT, self.members.open_stream(node, NodeStreamKind::Images)).await;
        let connection = connection.context("the node did not respond in time").flatten();
        // The stream has timeouts of its own, which can end first.
        if connection.is_err() && started_at.elapsed() >= CONNECT_TIMEOUT / 2 {
            self.unreachable_nodes.lock().insert(node.to_owned(), Instant::now());
        }
        let stream = connection.map_err(|error| io::Error::other(format!("{error:#}")))?;
        request.headers_mut().insert(header::HOST, header::HeaderValue::from_static("node"));
        let response = send_http_request(stream, request).await.map_err(io::Error::other)?;
        Ok(response.map(Body::new))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::sync::Arc;

    use axum::routing::get;
    use cluster::key_sync::NodeCertificates;
    use cluster::members::ClusterMember;
    use cluster::pki::{self, CertificateAuthority};
    use rustls::ServerConfig;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::keys::node_tls::{NodeCredentials, NodeTls};
    use crate::peers::node_stream;
    use cluster::member_roster::MemberRoster;

    fn new_node(authority: &CertificateAuthority, name: &str, port: u16) -> (ClusterMember, NodeTls) {
        let key = pki::generate_private_key().unwrap();
        let signing_request = pki::create_signing_request(&key).unwrap();
        let (certificate, fingerprint) = authority.sign_node_certificate(&signing_request, name).unwrap();
        let credentials = NodeCredentials {
            key,
            certificates: NodeCertificates { node: certificate.clone(), kubelet: certificate },
            trusted_cas: authority.certificate_and_key().certificate.clone(),
        };
        let member = ClusterMember {
            name: name.to_owned(),
            id: 1,
            addresses: vec![Ipv4Addr::LOCALHOST.into()],
            port,
            vote: true,
            key: fingerprint,
            format: 0,
        };
        (member, NodeTls::new(credentials, Arc::default()).unwrap())
    }

    fn new_transport(own_name: &str, roster: MemberRoster, tls: NodeTls) -> ImageNodeTransport {
        let (own_name, tls) = (own_name.to_owned(), Arc::new(tls));
        ImageNodeTransport::new(MemberClient { own_name, roster, tls, kubelet_port: 0 })
    }

    /// Serves connections from other nodes as the API listener does.
    async fn serve_nodes(listener: TcpListener, tls: Arc<ServerConfig>, roster: MemberRoster) {
        let handlers = MemberStreamHandlers::default();
        let respond = |Extension(RequestingNode(name)): Extension<RequestingNode>| async move { name };
        serve_image_streams(&handlers, axum::Router::new().route("/name", get(respond)));
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut preface = [0; 8];
            stream.read_exact(&mut preface).await.unwrap();
            assert_eq!(preface[7], NodeStreamKind::Images.to_byte());
            stream.write_all(&[node_stream::STREAM_ACCEPTED]).await.unwrap();
            let _ = handlers.serve(NodeStreamKind::Images, stream, None, tls.clone(), &roster).await;
        }
    }

    #[tokio::test]
    async fn only_members_of_the_cluster_are_answered() {
        let authority = CertificateAuthority::create("test").unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let (server, server_tls) = new_node(&authority, "node1", port);
        let (client, client_tls) = new_node(&authority, "node2", 1);
        let (former_member, former_tls) = new_node(&authority, "node3", 1);
        let roster = MemberRoster::new(vec![server, client], 0);
        tokio::spawn(serve_nodes(listener, server_tls.raft_server.borrow().clone(), roster.clone()));
        let send_request = async |name: &str, tls: NodeTls| {
            let transport = new_transport(name, roster.clone(), tls);
            let response =
                transport.send_request("node1", Request::get("/name").body(Body::empty()).unwrap());
            axum::body::to_bytes(response.await?.into_body(), 100).await.map_err(io::Error::other)
        };
        assert_eq!(send_request("node2", client_tls).await.unwrap(), "node2");
        assert!(send_request(&former_member.name, former_tls).await.is_err());
    }

    #[tokio::test]
    async fn unreachable_nodes_are_left_out_for_some_time() {
        let authority = CertificateAuthority::create("test").unwrap();
        // The kernel accepts connections at this port, but nothing responds.
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let (other, _) = new_node(&authority, "node1", listener.local_addr().unwrap().port());
        let (own, tls) = new_node(&authority, "node2", 1);
        let roster = MemberRoster::new(vec![other, own], 0);
        let transport = new_transport("node2", roster, tls);
        assert_eq!(transport.other_nodes(), ["node1"]);
        let request = Request::get("/").body(Body::empty()).unwrap();
        assert!(transport.send_request("node1", request).await.is_err());
        assert!(transport.other_nodes().is_empty());
    }
}
