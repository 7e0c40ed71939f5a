//! Checks that the nodes answer an HTTP-01 challenge before the CA asks them. The check uses the nodes' own addresses,
//! because many home routers do not forward connections from inside to their public address.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use certificate_rules::{CertificateFailure, CertificateFailureCause, SiteSnapshot};
use futures::future::join_all;
use http::{Request, header};
use http_body_util::Full;
use tcp_connections::{HttpResponseLimits, fetch_http_response};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::new_failure;

/// The ingress process starts only when the first site is created.
const FIRST_NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// One broken node must not stop all renewals, since the router may forward to another node.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(400);

pub(super) struct HttpAnswer<'a> {
    pub host: &'a str,
    pub token: &'a str,
    pub key_authorization: &'a str,
}

impl HttpAnswer<'_> {
    /// Returns the nodes that still respond with something else. Fails if no node has the answer.
    pub async fn wait_until_served(
        &self,
        sites: &watch::Receiver<SiteSnapshot>,
    ) -> Result<Vec<SocketAddr>, CertificateFailure> {
        let mut deadline = Instant::now() + FIRST_NODE_TIMEOUT;
        loop {
            sleep(POLL_INTERVAL).await;
            let nodes = sites.borrow().answer_addresses.clone();
            let results = join_all(nodes.iter().map(|node| self.is_served_by(*node))).await;
            let is_late = Instant::now() >= deadline;
            if results.contains(&Some(true)) {
                if is_late || results.iter().all(|result| *result == Some(true)) {
                    let wrong =
                        nodes.iter().copied().zip(results).filter(|(_, result)| *result == Some(false));
                    return Ok(wrong.map(|(node, _)| node).collect());
                }
                deadline = deadline.min(Instant::now() + OTHER_NODES_TIMEOUT);
            } else if is_late {
                return Err(new_failure(
                    CertificateFailureCause::AnswerNotServed,
                    &describe_missing_answer(&nodes),
                ));
            }
        }
    }

    /// Returns `None` if the node does not respond.
    async fn is_served_by(&self, node: SocketAddr) -> Option<bool> {
        let request = Request::get(format!("/.well-known/acme-challenge/{}", self.token));
        let request = request.header(header::HOST, self.host).body(Full::<Bytes>::default()).ok()?;
        let stream = timeout(REQUEST_TIMEOUT, TcpStream::connect(node)).await.ok()?.ok()?;
        let limits = HttpResponseLimits { timeout: Some(REQUEST_TIMEOUT), max_body_bytes: 16 * 1024 };
        let response = fetch_http_response(stream, request, limits).await.ok()?;
        Some(response.status().is_success() && response.body() == self.key_authorization.as_bytes())
    }
}

pub(super) fn describe_missing_answer(nodes: &[SocketAddr]) -> String {
    let addresses: Vec<String> = nodes.iter().map(SocketAddr::to_string).collect();
    format!("the answer is missing at {}", addresses.join(", "))
}
