//! The configuration of the API server.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::watch;

use crate::http::audit::AuditLogger;
use crate::http::auth::static_tokens::StaticTokens;
use crate::http::health::ReadinessSource;

#[derive(Clone, Debug)]
pub struct ApiServerConfig {
    /// The ranges of cluster IPs, one for each IP family. Services use the first one by default. The first address of
    /// a range belongs to the API server, and the tenth to DNS.
    pub service_cidrs: Vec<ipnet::IpNet>,
    /// The address that the Service `kube-dns` publishes. `None` if the cluster has no built-in DNS server.
    pub dns_address: Option<IpAddr>,
    pub node_port_range: RangeInclusive<u16>,
    pub max_body_bytes: usize,
    /// The budget for requests in progress is a part of this memory.
    pub node_memory_bytes: u64,
    /// Gets the cause whenever a client is refused because of a limit, such as `alice has too many watches`.
    pub refusals: watch::Sender<String>,
    /// The port on which nodes serve the API.
    pub port: u16,
    /// The Kubernetes version that clients see, such as `v1.36.0+bramble`.
    pub git_version: String,
    /// The commit of this build, or empty.
    pub git_commit: String,
    /// The time of this build (RFC 3339), or empty.
    pub build_date: String,
    /// The issuer of service account tokens, and their audience if a request names none.
    pub issuer: String,
    /// The CA certificates of the cluster, in PEM, for legacy token Secrets and aggregated API servers.
    pub ca_certificates: watch::Receiver<String>,
    pub readiness: ReadinessSource,
    pub static_tokens: StaticTokens,
    /// Names from [`crate::ADMISSION_PLUGINS`].
    pub disabled_admission_plugins: BTreeSet<String>,
    pub audit: Option<Arc<AuditLogger>>,
}

impl Default for ApiServerConfig {
    fn default() -> Self {
        Self {
            service_cidrs: vec![ipnet::Ipv4Net::new_assert([10, 0, 0, 0].into(), 24).into()],
            dns_address: None,
            node_port_range: 30_000..=32_767,
            max_body_bytes: 3 * 1024 * 1024,
            node_memory_bytes: 1 << 30,
            refusals: watch::Sender::default(),
            port: 6443,
            git_version: "v1.36.0+bramble".to_owned(),
            git_commit: String::new(),
            build_date: String::new(),
            issuer: "https://kubernetes.default.svc.cluster.local".to_owned(),
            ca_certificates: watch::channel(String::new()).1,
            readiness: ReadinessSource::default(),
            static_tokens: StaticTokens::default(),
            disabled_admission_plugins: BTreeSet::new(),
            audit: None,
        }
    }
}
