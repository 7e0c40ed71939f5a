//! The status pages of a node: a read-only view of the cluster.
//!
//! ```text
//!     API ──watch──▶ rows ──▶ cluster cache ─┐
//!     nodes ───▶ machines, pods, volumes ────┤
//!     Raft ───────────────────────────────────┴▶ status ──▶ page, /api/status, /metrics
//! ```
//!
//! `live.js` requests each page again every few seconds, and sooner if `/changes` signals a change.
//!
//! The crate only displays: `problem-finder` watches the objects, and `problems` has their rows and the rules.
//! Each object is reduced to a table row when it arrives, and all other fields are dropped, so the pages
//! cannot leak them.
//!
//! Logs, messages, images, versions and internal addresses would help an intruder. Users see them after they have signed in with a
//! token, and the API decides which ones.
//! Signing in can also be required for all pages.
//!
//! While the API is unavailable, the pages show the last known state and its age.
//!
//! Nothing is stored on disk. After a restart the rows come from the API again.
//!
//! **Invariants:** the pages cannot change anything; text from the cluster is always escaped, and links
//! are built from validated parts; all tables, strings and the number of event streams are limited.
//! The pages work without JavaScript.

mod data;
mod filter;
mod metrics;
mod pages;
mod status;
mod web;

pub use pages::setup_page::{NodeSetupFacts, answer_without_cluster};
pub use web::sessions::SessionStore;

use api_client::ApiClient;
use certificate_rules::PublishedCertificates;
use problem_finder::ProblemFinder;
use prometheus_text::MetricsText;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::watch;

/// Information about the node that serves the pages.
#[derive(Clone, Debug)]
pub struct DashboardConfig {
    pub node_name: String,
    /// The version of the agent.
    pub version: String,
    /// Whether users at home can see the pages without signing in. Logs always need a token.
    pub allows_anonymous: watch::Receiver<bool>,
    /// `None` while Bramble issues no certificates for sites.
    pub certificates: watch::Receiver<Option<PublishedCertificates>>,
}

impl DashboardConfig {
    fn is_open_to(&self, request: &http::Extensions) -> bool {
        *self.allows_anonymous.borrow() && request.get::<OutsideVisitor>().is_none()
    }

    fn has_certificates(&self) -> bool {
        self.certificates.borrow().is_some()
    }

    fn home_ca_pem(&self) -> Option<String> {
        self.certificates.borrow().as_ref()?.home_ca.clone()
    }
}

/// Appends the metrics of other parts of the agent.
pub type AppendMetrics = Arc<dyn Fn(&mut MetricsText) + Send + Sync>;

/// Where the pages get their data from.
#[derive(Clone)]
pub struct DashboardSources {
    pub problems: ProblemFinder,
    /// Accesses the API without an identity. Requests through it have the token of a user.
    pub anonymous_client: ApiClient,
    pub append_component_metrics: AppendMetrics,
}

/// Marks requests that arrive over TLS. The server adds it to their extensions.
#[derive(Clone, Copy, Debug)]
pub struct EncryptedConnection;

/// Marks requests from outside the home network, which always need a sign-in. The server adds it to their extensions.
#[derive(Clone, Copy, Debug)]
pub struct OutsideVisitor;

/// The address from which a request arrives. The server adds it to the request's extensions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VisitorAddress(pub IpAddr);

/// Returns the names that the user has given to the nodes, such as `*.example.org`. The server adds it to the extensions
/// of each request.
#[derive(Clone)]
pub struct ConfiguredHostNames(pub Arc<dyn Fn() -> Vec<String> + Send + Sync>);

pub struct StatusPages {
    /// Serves `/`, `/nodes/NAME`, `/pods/NAMESPACE/NAME`, `/workloads/NAMESPACE/KIND/NAME`, `/raft`, `/certificates`, `/login`, `/changes`, `/api/status`, `/metrics` and
    /// `/healthz`. Open event streams end when the sender of the Raft status is dropped, so that a server can shut down gracefully.
    pub router: axum::Router,
    pub sessions: Arc<SessionStore>,
}

impl StatusPages {
    /// Must be called inside a Tokio runtime.
    pub fn new(config: DashboardConfig, sources: DashboardSources) -> Self {
        let DashboardSources { problems, anonymous_client, append_component_metrics } = sources;
        let sessions = Arc::new(SessionStore::default());
        let router = web::build_router(
            config,
            sessions.clone(),
            data::page_data::PageData::new(problems.clone()),
            data::monitoring::MonitoringClient::new(problems.usage),
            web::sign_in::TokenClient::new(anonymous_client),
            append_component_metrics,
        );
        Self { router, sessions }
    }
}
