//! The client of the join protocol. A new node verifies that the server knows the secret, proves the same and
//! sends its join request.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use agent_socket::{CommandError, CommandErrorCode};
use anyhow::{Context, Result, bail, ensure};
use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use cluster::join::{
    self, CHANNEL_BINDING_LENGTH, JoinResponse, JoinToken, ProofSide, ServerProof, SignedJoinRequest,
    TLS_EXPORTER_LABEL,
};
use cluster::pki;
use http::{Request, Response, StatusCode};
use rustls::pki_types::ServerName;
use tcp_connections::{HttpConnection, HttpFetchError, HttpResponseLimits};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::peers::node_client::MEMBERSHIP_API_PREFIX;
use crate::peers::outdated_agents::OutdatedAgentError;

/// Timeout of each step: connect, handshake, request and response.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// A response lists all members, and its size limit is enough for thousands.
const RESPONSE_LIMITS: HttpResponseLimits =
    HttpResponseLimits { timeout: Some(STEP_TIMEOUT), max_body_bytes: 4 << 20 };

/// A connection to a server that is not trusted yet.
pub struct JoinClient {
    connection: HttpConnection<Body>,
    channel_binding: [u8; CHANNEL_BINDING_LENGTH],
    /// The address of this node that the connection uses.
    pub local_address: IpAddr,
    server_address: SocketAddr,
}

impl JoinClient {
    /// Connects to a node without verifying its certificate.
    pub async fn connect(host: SocketAddr) -> Result<Self> {
        let stream = timeout(STEP_TIMEOUT, TcpStream::connect(host))
            .await
            .map_err(|_| std::io::ErrorKind::TimedOut.into());
        let stream: TcpStream = stream.and_then(|s| s).with_context(|| {
            format!("no Bramble node answers at {host}: check that kube-config enable-master has run there and that no firewall blocks the port")
        })?;
        let local_address = stream.local_addr()?.ip();
        let name = ServerName::IpAddress(host.ip().into());
        let handshake = TlsConnector::from(pki::unverified_tls_client_config()?).connect(name, stream);
        // A node without a replica cannot answer TLS itself, so it closes the connection if it finds no leader.
        let not_a_master = || {
            format!(
                "the host at {host} is not a Bramble master, or finds no leader. If its cluster has lost its voters, kube-config info there says how to continue"
            )
        };
        let stream =
            timeout(STEP_TIMEOUT, handshake).await.with_context(not_a_master)?.with_context(not_a_master)?;
        let channel_binding = stream.get_ref().1.export_keying_material(
            [0; CHANNEL_BINDING_LENGTH],
            TLS_EXPORTER_LABEL,
            None,
        )?;
        let connection = HttpConnection::new(stream).await?;
        Ok(Self { connection, channel_binding, local_address, server_address: host })
    }

    /// An outdated leader lacks the route for address ranges. Other leaders ask for a certificate there.
    pub async fn ensure_leader_is_supported(&mut self) -> Result<()> {
        let request = Request::get(format!("{MEMBERSHIP_API_PREFIX}ranges")).body(Body::empty())?;
        let response = self.fetch(request).await?;
        // Other web servers also answer 404, but with another text.
        if response.status() == StatusCode::NOT_FOUND && response.body().starts_with(b"no such path") {
            let error = OutdatedAgentError::Cluster(self.server_address);
            bail!(CommandErrorCode::JoinRefused.with_message(error.to_string()));
        }
        // A node without a leader closes the connection after this answer, so the next request would not learn the reason.
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            bail!(self.describe_refusal(response.body()));
        }
        Ok(())
    }

    /// Verifies that the server knows the secret.
    pub async fn verify_server(&mut self, token: &JoinToken) -> Result<()> {
        let path = format!("{MEMBERSHIP_API_PREFIX}join?token={}", token.id);
        let request = Request::get(path).body(Body::empty())?;
        let response = self.send_request(request).await?;
        let server_proof: ServerProof = serde_json::from_slice(&response)
            .with_context(|| format!("the host at {} is not a Bramble master", self.server_address))?;
        let proof = BASE64.decode(server_proof.proof).unwrap_or_default();
        ensure!(
            join::verify_join_proof(ProofSide::Server, &token.secret, &self.channel_binding, b"", &proof),
            "the host at {} does not know this cluster's secret: wrong address, a card of another batch, or a hostile host; nothing was sent to it",
            self.server_address
        );
        Ok(())
    }

    /// Sends the join request with this node's proof.
    pub async fn send_join_request(
        &mut self,
        token: &JoinToken,
        request: &join::JoinRequest,
    ) -> Result<JoinResponse> {
        let request = serde_json::to_string(request)?;
        let proof = join::compute_join_proof(
            ProofSide::JoiningNode,
            &token.secret,
            &self.channel_binding,
            request.as_bytes(),
        );
        let body = serde_json::to_vec(&SignedJoinRequest { request, proof: BASE64.encode(proof) })?;
        let request = Request::post(format!("{MEMBERSHIP_API_PREFIX}join")).body(Body::from(body))?;
        Ok(serde_json::from_slice(&self.send_request(request).await?)?)
    }

    async fn fetch(&mut self, mut request: Request<Body>) -> Result<Response<Bytes>> {
        request.headers_mut().insert(http::header::HOST, pki::API_SERVER_DNS_NAME.parse()?);
        let host = self.server_address;
        self.connection.fetch(request, RESPONSE_LIMITS).await.map_err(|error| {
            let context = match error {
                HttpFetchError::TimedOut(_) => format!("{host} does not answer"),
                HttpFetchError::NoResponse(_) => format!("the host at {host} is not a Bramble master"),
                HttpFetchError::BodyTooLong | HttpFetchError::UnreadableBody(_) => {
                    format!("cannot read the response of {host}")
                }
            };
            anyhow::Error::new(error).context(context)
        })
    }

    async fn send_request(&mut self, request: Request<Body>) -> Result<Vec<u8>> {
        let (head, body) = self.fetch(request).await?.into_parts();
        if !head.status.is_success() {
            bail!(self.describe_refusal(&body));
        }
        Ok(body.to_vec())
    }

    fn describe_refusal(&self, body: &[u8]) -> CommandError {
        let text: String =
            String::from_utf8_lossy(body).chars().filter(|c| !c.is_control()).take(300).collect();
        CommandErrorCode::JoinRefused.with_message(format!("{} refuses: {text}", self.server_address))
    }
}
