//! The settings of a node that its control plane needs.

use std::time::Duration;

use ingress::IngressPorts;
use manifests::AddonSettings;

use crate::audit_config::AuditLogConfig;

/// A part of the node's configuration. Most of it applies to the whole cluster while this node leads.
#[derive(Clone)]
pub struct ControlPlaneSettings {
    pub api_port: u16,
    pub kubelet_port: u16,
    pub status_port: u16,
    /// Further names and addresses for the certificate of the API.
    pub tls_san: Vec<String>,
    pub ingress_ports: IngressPorts,
    /// Services of type LoadBalancer get the addresses of the nodes.
    pub load_balancer: bool,
    /// The time after the last heartbeat until a node is NotReady.
    pub node_monitor_grace: Duration,
    /// The time after a node became NotReady until the pods that another node can take are evicted.
    pub pod_eviction_timeout: Duration,
    /// The time for which a voter may be unhealthy before another node replaces it.
    pub voter_replacement_delay: Duration,
    pub addons: AddonSettings,
    pub audit: AuditLogConfig,
}
