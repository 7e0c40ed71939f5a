//! Connects the status pages with the parts of the agent that they show.

use std::sync::Arc;

use api_client::ApiClient;
use axum::Extension;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use bramble_control_plane::KUBERNETES_VERSION;
use bramble_control_plane::keys::cluster_keys::ClusterKeys;
use bramble_control_plane::keys::node_tls::NodeTls;
use bramble_control_plane::peers::node_client::NodeClient;
use certificate_rules::PublishedCertificates;
use dashboard::{ConfiguredHostNames, DashboardConfig, DashboardSources, StatusPages};
use dns::DnsMetrics;
use machine_monitor::MachineMonitor;
use problem_finder::ProblemFinder;
use prometheus_text::MetricsText;
use proxy::ProxyMetrics;
use settings_sync::NodeSettings;
use store::Store;
use tokio::sync::watch;

use crate::config::AgentConfig;
use crate::process::recent_log::RECENT_LOG;

/// What the parts of this node measure.
#[derive(Clone, Debug)]
pub struct NodeMetrics {
    pub machine: MachineMonitor,
    pub proxy: Arc<ProxyMetrics>,
    pub dns: Arc<DnsMetrics>,
}

impl NodeMetrics {
    pub fn new(config: &AgentConfig) -> Self {
        Self { machine: MachineMonitor::new(&config.data_dir), proxy: Arc::default(), dns: Arc::default() }
    }
}

/// The parts of the agent that the status pages show.
pub struct StatusPageParts<'a> {
    pub config: &'a AgentConfig,
    pub settings: Arc<NodeSettings>,
    pub certificates: watch::Receiver<Option<PublishedCertificates>>,
    pub node_name: String,
    pub client: &'a NodeClient,
    pub tls: &'a NodeTls,
    pub store: &'a Store,
    pub problems: ProblemFinder,
    pub cluster_keys: &'a ClusterKeys,
    pub cluster_domain: &'a str,
    pub metrics: &'a NodeMetrics,
}

impl StatusPageParts<'_> {
    pub fn into_pages(self) -> StatusPages {
        let host_names = self.configured_host_names();
        let anonymous_client = self.client.without_identity(self.tls.anonymous_api_client.subscribe());
        let (store, metrics) = (self.store.clone(), self.metrics.clone());
        let proxy_metrics = metrics.proxy.clone();
        let sources = DashboardSources {
            problems: self.problems,
            anonymous_client: ApiClient::new(anonymous_client),
            append_component_metrics: Arc::new(move |text: &mut MetricsText| {
                store.append_metrics(text);
                metrics.proxy.append_to(text);
                metrics.dns.append_to(text);
            }),
        };
        let config = DashboardConfig {
            node_name: self.node_name,
            version: KUBERNETES_VERSION.to_owned(),
            allows_anonymous: self.settings.watch_anonymous_access(),
            certificates: self.certificates,
        };
        let pages = StatusPages::new(config, sources);
        let router = pages.router.layer(middleware::from_fn_with_state(proxy_metrics, refresh_proxy_metrics));
        StatusPages { router: router.layer(Extension(host_names)), ..pages }
    }

    /// The name of the cluster address can lead to any node, so the `tls_san` of all members count.
    fn configured_host_names(&self) -> ConfiguredHostNames {
        let mut own_names = self.config.tls_san.clone();
        own_names.extend(self.config.dns.hosts.keys().cloned());
        own_names.push(format!("*.svc.{}", self.cluster_domain));
        let (cluster_keys, settings) = (self.cluster_keys.clone(), self.settings.clone());
        ConfiguredHostNames(Arc::new(move || {
            let mut names = own_names.clone();
            names.extend(settings.current().status_page.host_names.into_iter().flatten());
            for keys in cluster_keys.members() {
                names.push(keys.member.name);
                names.extend(keys.report.into_iter().flat_map(|report| report.tls_san));
            }
            names
        }))
    }
}

/// Serves the end of the agent's log on the kubelet's port. Other nodes must not get this route.
pub fn agent_log_router() -> axum::Router {
    axum::Router::new().route("/logs/bramble", axum::routing::get(async || RECENT_LOG.text()))
}

/// Reads the counters of the forwarder, which is another process, before they are shown.
async fn refresh_proxy_metrics(
    State(metrics): State<Arc<ProxyMetrics>>,
    request: Request,
    next: Next,
) -> Response {
    if request.uri().path() == "/metrics" {
        metrics.read_report().await;
    }
    next.run(request).await
}
