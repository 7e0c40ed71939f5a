//! Judges whether a site works, from the endpoints of its Services and the list of problems.

use api_client::selector::contains_labels;
use problem_kinds::ProblemKind;
use problems::ObjectKey;
use problems::cluster_cache::ClusterCache;
use problems::machines::MachineCache;
use problems::rows::StatusStyle;
use serde::Serialize;

use super::problem_rows::FailingObjects;

/// Sorted from the best state to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) enum SiteState {
    Ready,
    /// The site works, but its name leads to another machine or to none.
    NotAnnounced,
    /// Its workload is scaled to zero.
    Stopped,
    /// The machine behind its ExternalName does not answer.
    Asleep,
    Unknown,
    /// A problem affects the site, such as failing requests, or only some backends have a ready pod.
    Degraded,
    Down,
}

impl SiteState {
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::NotAnnounced => "name not announced",
            Self::Stopped => "stopped",
            Self::Asleep => "asleep",
            Self::Unknown => "unknown",
            Self::Degraded => "has a problem",
            Self::Down => "down",
        }
    }

    pub(crate) fn status_style(self) -> StatusStyle {
        match self {
            Self::Ready => StatusStyle::Healthy,
            Self::NotAnnounced | Self::Stopped | Self::Asleep | Self::Unknown => StatusStyle::Inactive,
            Self::Degraded | Self::Down => StatusStyle::Problem,
        }
    }

    /// The state of an address whose paths have these two states.
    pub(super) fn combine(self, other: Self) -> Self {
        match (self.min(other), self.max(other)) {
            (Self::Ready | Self::NotAnnounced | Self::Degraded, Self::Down)
            | (Self::Ready, Self::Stopped) => Self::Degraded,
            (_, worst) => worst,
        }
    }
}

/// An Ingress, HTTPRoute or Service.
pub(super) struct SiteObject<'a> {
    pub(super) kind: &'static str,
    pub(super) namespace: &'a str,
    pub(super) name: &'a String,
    pub(super) backends: Vec<SiteBackend<'a>>,
}

pub(super) struct SiteBackend<'a> {
    pub(super) namespace: &'a str,
    pub(super) service_name: &'a str,
    /// Only the ports of an Ingress are checked.
    pub(super) port: Option<&'a str>,
}

pub(super) fn judge_site(
    site: &SiteObject<'_>,
    cache: &ClusterCache,
    machines: &MachineCache,
    failing: &FailingObjects<'_>,
) -> SiteState {
    if cache.current_outage().is_some() {
        return SiteState::Unknown;
    }
    let services = site
        .backends
        .iter()
        .map(|backend| ObjectKey::new("Service", backend.namespace, backend.service_name));
    let objects = Vec::from_iter(services.chain([ObjectKey::new(site.kind, site.namespace, site.name)]));
    let is_faulty = objects.iter().any(|object| failing.observed.contains(object));
    let is_asleep = || {
        machines.object_faults().any(|(_, fault)| {
            fault.is(ProblemKind::ExternalServerSilent)
                && objects.contains(&ObjectKey::new(&fault.kind, &fault.namespace, &fault.name))
        })
    };
    let states = site.backends.iter().map(|backend| judge_backend(backend, cache));
    match states.reduce(SiteState::combine).unwrap_or(SiteState::Unknown) {
        state if is_faulty => state.max(SiteState::Degraded),
        SiteState::Unknown if is_asleep() => SiteState::Asleep,
        // Faults come from the reports of the nodes. Before the first report, a faulty site would be shown as ready.
        SiteState::Ready if machines.machines().next().is_none() => SiteState::Unknown,
        SiteState::Ready if objects.iter().any(|object| failing.unconfirmed.contains(object)) => {
            SiteState::Unknown
        }
        state => state,
    }
}

fn judge_backend(backend: &SiteBackend<'_>, cache: &ClusterCache) -> SiteState {
    let service = cache.services.get(backend.namespace, backend.service_name);
    let Some(service) = service.filter(|service| backend.port.is_none_or(|port| service.accepts_port(port)))
    else {
        return SiteState::Down;
    };
    // Endpoints can stay ready although the node of their pods is not ready or gone.
    let pods = cache.pods.rows_in(&service.namespace).filter(|pod| pod.is_active());
    let pods = pods.filter(|pod| {
        service.selector.is_some() && contains_labels(service.selector.as_ref(), pod.labels.as_ref())
    });
    let (lost_pods, other_pods): (Vec<_>, Vec<_>) = pods.partition(|pod| cache.is_pod_down(pod));
    if !lost_pods.is_empty() && !other_pods.iter().any(|pod| pod.is_ready) {
        return SiteState::Down;
    }
    let mut slices =
        cache.endpoint_slices.rows_in(&service.namespace).filter(|slice| slice.has_ready_endpoints);
    if slices.any(|slice| slice.service_name == service.name) {
        SiteState::Ready
    } else if service.selector.is_none() {
        SiteState::Unknown
    } else if cache.workloads_of_service(service).any(|row| row.desired_replicas == 0) {
        SiteState::Stopped
    } else {
        SiteState::Down
    }
}
