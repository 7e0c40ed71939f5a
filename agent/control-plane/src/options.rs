//! The parts of the control plane that can be switched off or replaced when it runs without a node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use resources::rules::storage::VolumeDefaults;
use tokio::sync::watch;

/// A node sets only `volume_defaults`, and uses the defaults of the other options.
#[derive(Clone, Debug)]
pub struct ControlPlaneOptions {
    /// Whether to run the controllers while this process leads.
    pub run_controllers: bool,
    /// Whether to run the scheduler while this process leads.
    pub run_scheduler: bool,
    /// The endpoints of the Service `kubernetes` if there are no nodes. On a node this is empty.
    pub api_addresses: Vec<std::net::IpAddr>,
    /// Whether nodes run the built-in DNS server. Otherwise the name `kube-dns` is left to the user's own server.
    pub has_cluster_dns: bool,
    /// The users of `--token-file`.
    pub static_tokens: apiserver::StaticTokens,
    pub disabled_admission_plugins: BTreeSet<String>,
    /// True until this process has written the administrator's kubeconfig. `/readyz` fails while it is true.
    pub is_kubeconfig_pending: Arc<AtomicBool>,
    pub volume_defaults: watch::Receiver<VolumeDefaults>,
}

impl Default for ControlPlaneOptions {
    fn default() -> Self {
        Self {
            run_controllers: true,
            run_scheduler: true,
            api_addresses: Vec::new(),
            has_cluster_dns: true,
            static_tokens: Default::default(),
            disabled_admission_plugins: BTreeSet::new(),
            is_kubeconfig_pending: Arc::default(),
            volume_defaults: watch::Sender::default().subscribe(),
        }
    }
}
