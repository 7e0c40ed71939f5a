//! Passes the requests of a client's TLS connection to the API server or the membership API, with the client's identity.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use apiserver::{ApiServer, ClientAddress, ClientCertificateExpiry, ForwardedScrape, User};
use axum::body::Body;
use cluster::join::CHANNEL_BINDING_LENGTH;
use cluster::member_roster::MemberRoster;
use cluster::pki::CertificateSubject;
use http::{Request, Response};
use hyper::body::Incoming;
use store::Store;
use tcp_connections::ConnectionOwner;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::Level;

use super::http_server::HANDSHAKE_TIMEOUT;
use crate::membership::api::{MembershipApi, is_certificate_renewal};
use crate::peers::client_identity::{ClientCertificate, identify_client};
use crate::peers::forwarded_scrape::is_forwarded_scrape;

/// The user that a certificate identifies.
fn certificate_user(subject: CertificateSubject) -> User {
    User { name: subject.user, groups: subject.groups, ..User::default() }.with_authenticated_group()
}

/// What the requests of a client's TLS connection share.
pub(super) struct ClientConnection {
    pub api_server: ApiServer,
    pub membership_api: MembershipApi,
    pub roster: MemberRoster,
    pub store: Store,
    pub certificate: Option<ClientCertificate>,
    pub channel_binding: Option<[u8; CHANNEL_BINDING_LENGTH]>,
    /// The address of the forwarding node if the connection was forwarded.
    pub address: IpAddr,
    pub owner: ConnectionOwner,
    /// The membership API has received a request. It authenticates its clients itself.
    pub is_joining: AtomicBool,
}

impl ClientConnection {
    /// A connection without a user counts for its address, which is often that of a node. A pod with an expired token could
    /// otherwise leak all connections of its node.
    pub async fn close_unless_authenticated(self: Arc<Self>, close: CancellationToken) {
        tokio::time::sleep(HANDSHAKE_TIMEOUT).await;
        if !self.owner.is_assigned() && !self.is_joining.load(Ordering::Relaxed) {
            close.cancel();
        }
    }

    pub async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let logged_request = tracing::enabled!(Level::DEBUG)
            .then(|| (request.method().clone(), request.uri().clone(), Instant::now()));
        let response = self.route_request(request.map(Body::new)).await;
        if let Some((method, uri, started_at)) = logged_request {
            tracing::debug!(
                %method,
                path = %uri.path(),
                status = response.status().as_u16(),
                took = format_args!("{:.1?}", started_at.elapsed()),
                "answered request"
            );
        }
        response
    }

    async fn route_request(&self, mut request: Request<Body>) -> Response<Body> {
        let path = request.uri().path();
        // A node can use an expired certificate only to renew it.
        let certificate =
            self.certificate.as_ref().filter(|client| !client.has_expired || is_certificate_renewal(path));
        if path.starts_with(crate::peers::node_client::MEMBERSHIP_API_PREFIX) {
            self.is_joining.store(true, Ordering::Relaxed);
            // The membership API checks the member records itself, and tells a former member why it is refused.
            let (subject, status) = (certificate.map(|client| client.subject.clone()), self.store.status());
            return self.membership_api.handle_request(request, subject, self.channel_binding, status).await;
        }
        if path.starts_with("/api") {
            self.store.wait_for_leader_lease().await;
        }
        if path == "/metrics"
            && is_forwarded_scrape(&request, &self.roster.get(), self.store.status().borrow().id)
        {
            request.extensions_mut().insert(ForwardedScrape);
        }
        if let Some(client) = &self.certificate
            && let Ok(seconds) = client.expiry.try_into()
            && let Some(expiry) = UNIX_EPOCH.checked_add(Duration::from_secs(seconds))
        {
            request.extensions_mut().insert(ClientCertificateExpiry(expiry));
        }
        if let Some(subject) = identify_client(certificate, &self.roster).subject() {
            request.extensions_mut().insert(certificate_user(subject.clone()));
        }
        request.extensions_mut().insert(ClientAddress(self.address));
        request.extensions_mut().insert(self.owner.clone());
        self.api_server.handle(request).await
    }
}
