//! Selects the services whose endpoints pods connect to directly, without the service proxy. The kernel then chooses
//! an endpoint when a pod calls `connect(2)`, and nothing can try another one if it does not answer. So a service is
//! only listed in the [`ConnectMap`] while all its endpoints are known to respond:
//!
//! * they are ready, which includes that their node is, and are not terminating;
//! * each has accepted a connection from this node after it appeared.
//!
//! Connections to all other services are forwarded.

mod endpoint_checks;

use crate::ProxyConfig;
use crate::frontends::forwarding_table::{Backends, ForwardingTable, Frontend, Protocol};
use api_client::Checkpoint;
use endpoint_checks::EndpointChecks;
use forwarder::RuleChanges;
use futures::FutureExt;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// A service with more endpoints is forwarded, because a [`ConnectMap`] has no space for them.
const MAX_DIRECT_ENDPOINTS: usize = 16;
/// How long the map of an earlier agent stays in use while this one checks the endpoints.
const MAX_REPLACEMENT_DELAY: Duration = Duration::from_secs(3);

/// Endpoints by the cluster IP and port of their service.
pub type DirectServices = BTreeMap<SocketAddr, Vec<SocketAddr>>;

/// An error of a [`ConnectMap`] that cannot be changed.
pub type ConnectMapError = Box<dyn std::error::Error + Send + Sync>;

/// The services whose addresses the kernel replaces by those of endpoints when a pod connects. It stays in use while no
/// agent runs.
pub trait ConnectMap: std::fmt::Debug + Send + Sync {
    /// Whether running pods may use the map of an earlier agent. After a boot, no pods run.
    fn may_be_in_use(&self) -> bool;

    /// Replaces all services in one step, also those of an earlier agent.
    fn replace_services(&self, services: &DirectServices) -> Result<(), ConnectMapError>;

    /// Adds a service or replaces its endpoints.
    fn set_endpoints(&self, service: SocketAddr, endpoints: &[SocketAddr]) -> Result<(), ConnectMapError>;

    fn remove_service(&self, service: SocketAddr) -> Result<(), ConnectMapError>;
}

/// Keeps the [`ConnectMap`] of the configuration up to date.
#[derive(Debug)]
pub(crate) struct ConnectRedirect {
    pod_networks: Vec<IpNet>,
    changes: mpsc::UnboundedSender<CandidateChanges>,
    /// Ends when it is dropped. The map stays in use.
    _task: JoinSet<()>,
}

/// Changes of the services that pods can connect to directly while all endpoints respond.
#[derive(Debug, Default)]
struct CandidateChanges {
    /// By the address of the service. `None` for one that is no longer a candidate.
    services: Vec<(SocketAddr, Option<Arc<Backends>>)>,
    /// Whether all other services are no longer candidates.
    replaces_all: bool,
    /// Is applied when the map has no endpoint that these or earlier changes remove.
    checkpoint: Checkpoint,
}

impl ConnectRedirect {
    pub(crate) fn start(config: &ProxyConfig) -> Self {
        let (changes, receiver) = mpsc::unbounded_channel();
        let mut task = JoinSet::new();
        if let Some(map) = &config.connect_map {
            task.spawn(maintain_map(map.clone(), receiver));
        }
        Self { pod_networks: config.cluster_cidrs.clone(), changes, _task: task }
    }

    /// Must be called after each change of the table. Services with an endpoint that no longer is in it are removed from
    /// the map at once.
    pub(crate) fn update(&self, table: &ForwardingTable, changes: &RuleChanges) {
        if self.changes.is_closed() {
            return;
        }
        let changed_frontends = changes.rules.iter().map(|(frontend, _)| frontend).chain(&changes.removed);
        let candidate = |frontend: &Frontend| {
            let backends = table.get(frontend).filter(|b| is_direct(frontend, b, &self.pod_networks));
            (frontend.address, backends.cloned())
        };
        let tcp_frontends = changed_frontends.filter(|frontend| frontend.protocol == Protocol::Tcp);
        let services: Vec<_> = tcp_frontends.map(candidate).collect();
        if changes.replaces_all || !services.is_empty() {
            // This fails if the map cannot be changed.
            let _ = self.changes.send(CandidateChanges {
                services,
                replaces_all: changes.replaces_all,
                ..CandidateChanges::default()
            });
        }
    }

    /// Marks the checkpoint as applied when the map no longer contradicts the table. The forwarder serves a service that the
    /// map does not list yet.
    pub(crate) fn finish_update(&self, checkpoint: Checkpoint) {
        if checkpoint.is_awaited()
            && let Err(unsent) =
                self.changes.send(CandidateChanges { checkpoint, ..CandidateChanges::default() })
        {
            // A closed channel means that no map is in use, so the checkpoint has nothing to wait for.
            unsent.0.checkpoint.mark_applied();
        }
    }
}

/// Whether the kernel can do the same for a frontend as the service proxy.
fn is_direct(frontend: &Frontend, backends: &Backends, pod_networks: &[IpNet]) -> bool {
    let is_usable = |endpoint: &SocketAddr| {
        // Firewalls often allow connections from the node to other addresses, but not from pods.
        let is_pod = pod_networks.iter().any(|network| network.contains(&endpoint.ip()));
        is_pod && frontend.address.is_ipv4() == endpoint.is_ipv4()
    };
    is_plain_cluster_ip(frontend, backends) && backends.endpoints.iter().all(is_usable)
}

/// Whether a frontend is a cluster IP that sends each TCP connection to any of a few endpoints.
fn is_plain_cluster_ip(frontend: &Frontend, backends: &Backends) -> bool {
    // This names all fields, so that a new rule for connections cannot be forgotten here.
    let Backends {
        owner,
        endpoints,
        cluster_endpoints,
        session_affinity_timeout,
        source_ranges,
        health_check_endpoints,
        has_unready_endpoints,
        uses_least_connections,
        sends_proxy_protocol,
        is_external,
    } = backends;
    // Node ports have no specific address, and host ports belong to pods.
    let is_cluster_ip = owner.kind == "Service" && !is_external && !frontend.address.ip().is_unspecified();
    let has_own_rules =
        *uses_least_connections || *sends_proxy_protocol || session_affinity_timeout.is_some();
    is_cluster_ip
        && !has_own_rules
        && !has_unready_endpoints
        && frontend.protocol == Protocol::Tcp
        && (1..=MAX_DIRECT_ENDPOINTS).contains(&endpoints.len())
        && cluster_endpoints.is_none()
        && source_ranges.is_empty()
        && health_check_endpoints.is_none()
}

/// Lists the services in the map whose endpoints all respond.
async fn maintain_map(map: Arc<dyn ConnectMap>, mut changes: mpsc::UnboundedReceiver<CandidateChanges>) {
    let Some(first_services) = changes.recv().await else { return };
    let mut candidates = Candidates::default();
    candidates.apply(first_services);
    let mut replacement_deadline = pin!(sleep(MAX_REPLACEMENT_DELAY));
    let mut is_map_of_earlier_agent = true;
    loop {
        if !is_map_of_earlier_agent {
            candidates.update_map(&*map);
        } else if !map.may_be_in_use()
            || !candidates.checks.are_pending()
            || replacement_deadline.is_elapsed()
        {
            if let Err(error) = candidates.replace_map(map.clone()).await {
                let error = &*error as &dyn std::error::Error;
                tracing::warn!(error, "pods cannot connect to endpoints directly, forwarding all services");
                changes.close();
                while let Ok(change) = changes.try_recv() {
                    candidates.checkpoints.push(change.checkpoint);
                }
                return candidates.checkpoints.into_iter().for_each(Checkpoint::mark_applied);
            }
            is_map_of_earlier_agent = false;
        }
        if !is_map_of_earlier_agent && candidates.outdated_services.is_empty() {
            candidates.checkpoints.drain(..).for_each(Checkpoint::mark_applied);
        }
        tokio::select! {
            change = changes.recv() => match change {
                Some(change) => candidates.apply(change),
                None => return,
            },
            () = candidates.checks.wait_for_response() => {}
            () = &mut replacement_deadline, if is_map_of_earlier_agent => {}
        }
        while let Ok(change) = changes.try_recv() {
            candidates.apply(change);
        }
        while candidates.checks.wait_for_response().now_or_never().is_some() {}
    }
}

/// The services that the kernel can handle while all their endpoints respond.
#[derive(Debug, Default)]
struct Candidates {
    services: BTreeMap<SocketAddr, Candidate>,
    /// Services in the map that are no longer candidates, or have other endpoints now.
    outdated_services: BTreeSet<SocketAddr>,
    checks: EndpointChecks,
    /// The checkpoints of changes that the map may not have yet.
    checkpoints: Vec<Checkpoint>,
}

#[derive(Debug)]
struct Candidate {
    backends: Arc<Backends>,
    /// Whether the map contains the service with these endpoints.
    is_listed: bool,
}

impl Candidate {
    fn responds(&self, checks: &EndpointChecks) -> bool {
        self.backends.endpoints.iter().all(|endpoint| checks.has_responded(endpoint))
    }
}

impl Candidates {
    fn apply(&mut self, CandidateChanges { services, replaces_all, checkpoint }: CandidateChanges) {
        self.checkpoints.extend(Some(checkpoint).filter(Checkpoint::is_awaited));
        let mut old_services =
            if replaces_all { std::mem::take(&mut self.services) } else { BTreeMap::new() };
        for (service, backends) in services {
            old_services.extend(self.services.remove_entry(&service));
            let Some(backends) = backends else { continue };
            // New endpoints are added before old ones are removed, so that those in both are not checked again.
            backends.endpoints.iter().for_each(|endpoint| self.checks.add_endpoint(*endpoint));
            self.services.insert(service, Candidate { backends, is_listed: false });
        }
        for (service, old) in old_services {
            old.backends.endpoints.iter().for_each(|endpoint| self.checks.remove_endpoint(*endpoint));
            match self.services.get_mut(&service) {
                Some(new) if new.backends.endpoints == old.backends.endpoints => {
                    new.is_listed = old.is_listed
                }
                _ if old.is_listed => drop(self.outdated_services.insert(service)),
                _ => {}
            }
        }
    }

    /// Replaces the map of an earlier agent.
    async fn replace_map(&mut self, map: Arc<dyn ConnectMap>) -> Result<(), ConnectMapError> {
        let mut services = DirectServices::new();
        for (service, candidate) in &mut self.services {
            if candidate.responds(&self.checks) {
                candidate.is_listed = true;
                services.insert(*service, candidate.backends.endpoints.clone());
            }
        }
        // The kernel needs some milliseconds to check new programs.
        tokio::task::spawn_blocking(move || map.replace_services(&services)).await?
    }

    /// Changes the map where it differs. If a change fails, the next call tries it again.
    fn update_map(&mut self, map: &dyn ConnectMap) {
        let has_succeeded = |service: &SocketAddr, result: Result<(), ConnectMapError>| {
            result
                .inspect_err(|error| {
                    let error = &**error as &dyn std::error::Error;
                    tracing::warn!(%service, error, "cannot change how pods connect to a service");
                })
                .is_ok()
        };
        self.outdated_services.retain(|service| !has_succeeded(service, map.remove_service(*service)));
        for (service, candidate) in &mut self.services {
            if !candidate.is_listed && candidate.responds(&self.checks) {
                let result = map.set_endpoints(*service, &candidate.backends.endpoints);
                candidate.is_listed = has_succeeded(service, result);
                if candidate.is_listed {
                    self.outdated_services.remove(service);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
