//! Finds the routes whose real requests fail. While no request has failed, a request costs one atomic read.
//!
//! A site at home has few visitors, and they stop coming when it is broken. So after a failure, the proxy itself requests
//! `/` from the backend. It never repeats a visitor's request, because even a GET can open a garage door.

mod request_history;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use http::header::{HOST, USER_AGENT};
use http::{Request, Response, StatusCode};
use k8s_openapi::api::core::v1::Service;
use machine_monitor::{ObjectFault, ProblemKind, Remedy, RemedyCommand, scale_problem_delay};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use self::request_history::{ROUND_INTERVAL, RequestHistory, RequestResult};
use super::forwarding::{EndpointCandidates, prepare_request_head};
use super::{RequestHandler, RoutedRequest};
use crate::routing::backend::WeightedBackend;
use crate::routing::route_policy::RoutePolicy;
use crate::routing::table::{Route, RouteAction, RoutingTable};
use crate::serving::message_body::{RequestBody, ResponseBody};

const MAX_SUSPECTS: usize = 64;
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
const ROUTE_KINDS: [&str; 4] = ["Ingress", "HTTPRoute", "GRPCRoute", "IngressRoute"];

/// A route with a recent request that has failed or was abandoned.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct SuspectRoute {
    owner: String,
    index: usize,
    /// The host of the first failed request. A client chooses it, so it appears in no fault.
    host: String,
    endpoints: Vec<SocketAddr>,
    history: RequestHistory,
}

impl SuspectRoute {
    fn is_for(&self, route: &Route) -> bool {
        self.index == route.order.index && self.owner == route.owner
    }

    fn find_route<'a>(&self, table: &'a RoutingTable) -> Option<&'a Arc<Route>> {
        table.routes().find(|route| self.is_for(route) && matches!(route.action, RouteAction::Forward(_)))
    }
}

/// A route without such a backend already has another problem, or is scaled to zero.
fn running_backend(route: &Route) -> Option<&WeightedBackend> {
    let RouteAction::Forward(backends) = &route.action else { return None };
    backends.iter().find(|backend| {
        backend.weight > 0 && (!backend.endpoints.is_empty() || backend.external_host().is_some())
    })
}

#[derive(Default)]
pub(crate) struct SiteOutcomes {
    has_suspects: AtomicBool,
    suspects: Mutex<Vec<SuspectRoute>>,
    /// Keeps the failing routes across a reboot.
    file: PathBuf,
}

/// Records the result when it is dropped, because a client that gives up drops the future of its request.
pub(super) struct PendingOutcome<'a> {
    outcomes: &'a SiteOutcomes,
    request: &'a RoutedRequest,
    result: RequestResult,
}

impl PendingOutcome<'_> {
    pub fn finish(mut self, response: &Response<ResponseBody>) {
        self.result = match response.body() {
            ResponseBody::Download(_) => RequestResult::Answered(response.status().as_u16()),
            _ if response.status().is_server_error() => RequestResult::Unanswered(response.status().as_u16()),
            _ if response.status().is_informational() => RequestResult::Answered(response.status().as_u16()),
            _ => RequestResult::NotForwarded,
        };
    }
}

impl Drop for PendingOutcome<'_> {
    fn drop(&mut self) {
        let is_suspicious = self.result.is_failure() || self.result == RequestResult::Abandoned;
        if !is_suspicious && !self.outcomes.has_suspects.load(Ordering::Relaxed) {
            return;
        }
        let RoutedRequest { route, host, path, .. } = self.request;
        let Some(backend) = running_backend(route) else { return };
        let mut suspects = self.outcomes.suspects.lock();
        if is_suspicious && suspects.len() < MAX_SUSPECTS && !suspects.iter().any(|known| known.is_for(route))
        {
            suspects.push(SuspectRoute {
                owner: route.owner.clone(),
                index: route.order.index,
                host: host.clone(),
                endpoints: backend.endpoints.clone(),
                history: RequestHistory::default(),
            });
            self.outcomes.has_suspects.store(true, Ordering::Relaxed);
        }
        if let Some(suspect) = suspects.iter_mut().find(|known| known.is_for(route)) {
            suspect.history.record_request(path, self.result);
        }
    }
}

impl SiteOutcomes {
    /// If the file is missing or damaged, the next failed request finds the route again.
    pub fn load(file: PathBuf) -> Self {
        let suspects: Vec<SuspectRoute> =
            serde_json::from_slice(&std::fs::read(&file).unwrap_or_default()).unwrap_or_default();
        Self { has_suspects: AtomicBool::new(!suspects.is_empty()), suspects: Mutex::new(suspects), file }
    }

    pub(super) fn begin_request<'a>(&'a self, request: &'a RoutedRequest) -> PendingOutcome<'a> {
        PendingOutcome { outcomes: self, request, result: RequestResult::Abandoned }
    }

    fn failing_routes(&self) -> Vec<SuspectRoute> {
        self.suspects.lock().iter().filter(|suspect| suspect.history.is_failing).cloned().collect()
    }

    pub fn list_faults(&self, table: &RoutingTable, services: &[Arc<Service>]) -> Vec<ObjectFault> {
        let describe =
            |suspect: &SuspectRoute| describe_fault(suspect.find_route(table)?, &suspect.history, services);
        self.failing_routes().iter().filter_map(describe).collect()
    }

    /// Returns whether a route has begun or ceased to fail.
    fn finish_round(&self, table: &RoutingTable) -> bool {
        let (mut suspects, mut has_changed) = (self.suspects.lock(), false);
        suspects.retain_mut(|suspect| {
            let (was_failing, route) = (suspect.history.is_failing, suspect.find_route(table));
            let backend = route.and_then(|route| running_backend(route));
            let endpoints = backend.map(|backend| backend.endpoints.clone()).unwrap_or_default();
            if std::mem::replace(&mut suspect.endpoints, endpoints) != suspect.endpoints {
                suspect.history.record_new_endpoints();
            }
            let is_suspect = route.is_some() && suspect.history.finish_round();
            has_changed |= was_failing != (is_suspect && suspect.history.is_failing);
            is_suspect
        });
        self.has_suspects.store(!suspects.is_empty(), Ordering::Relaxed);
        has_changed
    }

    async fn save(&self) {
        let (file, routes) = (self.file.clone(), self.failing_routes());
        let write = move || sys::write_atomic(&file, &serde_json::to_vec(&routes)?);
        if let Err(error) = sys::run_blocking(write).await {
            tracing::warn!(%error, file = %self.file.display(), "cannot save failing sites");
        }
    }
}

impl RequestHandler {
    /// Runs until the future is dropped.
    pub async fn judge_sites(self: Arc<Self>) {
        loop {
            let table = self.table.borrow().clone();
            let select = |suspect: &mut SuspectRoute| {
                let route = suspect.find_route(&table)?.clone();
                suspect.history.take_probe_request().then(|| (route, suspect.host.clone()))
            };
            let targets: Vec<_> = self.outcomes.suspects.lock().iter_mut().filter_map(select).collect();
            drop(table);
            let probes = join_all(targets.into_iter().map(|(route, host)| self.probe_route(route, host)));
            tokio::join!(probes, sleep(scale_problem_delay(ROUND_INTERVAL)));
            let table = self.table.borrow().clone();
            if self.outcomes.finish_round(&table) {
                self.outcomes.save().await;
            }
        }
    }

    async fn probe_route(&self, route: Arc<Route>, host: String) {
        let timed_out = Some(RequestResult::Unanswered(StatusCode::GATEWAY_TIMEOUT.as_u16()));
        let result =
            timeout(PROBE_TIMEOUT, self.request_start_page(&route, &host)).await.unwrap_or(timed_out);
        let mut suspects = self.outcomes.suspects.lock();
        if let Some((suspect, result)) = suspects.iter_mut().find(|known| known.is_for(&route)).zip(result) {
            suspect.history.record_probe(result);
        }
    }

    async fn request_start_page(&self, route: &Route, host: &str) -> Option<RequestResult> {
        let backend = running_backend(route)?;
        let request = Request::get("/").header(HOST, host).header(USER_AGENT, "bramble-site-check");
        let (mut head, ()) = request.body(()).ok()?.into_parts();
        // A rewrite could lead to a path with side effects.
        let policy =
            RoutePolicy { upstream_host: route.policy.upstream_host.clone(), ..RoutePolicy::default() };
        prepare_request_head(&policy, backend.protocol, &mut head)?;
        let addresses = self.selector.select_candidates(&self.backend_endpoints(backend).await, None);
        let candidates =
            EndpointCandidates { backend, addresses, connect_timeout: route.policy.timeouts.connect };
        let request = Request::from_parts(head.clone(), RequestBody::Empty);
        Some(match self.send_to_endpoint(&candidates, request, Some(&head), None).await {
            Some((_, response)) => RequestResult::Answered(response.status().as_u16()),
            None => RequestResult::Unanswered(StatusCode::BAD_GATEWAY.as_u16()),
        })
    }
}

fn describe_fault(route: &Route, history: &RequestHistory, services: &[Arc<Service>]) -> Option<ObjectFault> {
    let (backend, (resource, _)) = (running_backend(route)?, route.owner.split_once(' ')?);
    let kind = ROUTE_KINDS.into_iter().find(|kind| kind.eq_ignore_ascii_case(resource))?;
    let (namespace, name) = (&route.order.object.namespace, &route.order.object.name);
    let fault = ObjectFault::new(ProblemKind::RequestsFail, kind, namespace, name);
    let result = history.last_failure?;
    let fact = match result {
        RequestResult::Answered(status) => format!("The application answers with the status {status}"),
        RequestResult::Unanswered(_) if history.has_probe_failed => {
            "The ingress gets no answer from the application".to_owned()
        }
        RequestResult::Unanswered(status) => format!("The ingress sends the status {status}"),
        RequestResult::Abandoned | RequestResult::NotForwarded => return None,
    };
    let service = services.iter().find(|service| service.metadata.uid.as_ref() == Some(&backend.service_uid));
    let service_with_pods = service.and_then(|service| {
        service.spec.as_ref()?.selector.as_ref()?;
        service.metadata.namespace.as_ref().zip(service.metadata.name.as_ref())
    });
    let mut remedy = Remedy::new();
    if let Some((namespace, name)) = service_with_pods {
        let logs = RemedyCommand::kubectl(namespace, "logs --tail=50").arg(format!("service/{name}"));
        remedy = remedy.inspect("Read the application's log", logs);
        if matches!(result, RequestResult::Unanswered(_)) {
            let policies = RemedyCommand::kubectl(namespace, "describe networkpolicies");
            remedy = remedy
                .inspect("See whether a NetworkPolicy keeps the ingress out", policies)
                .advise("Check that the application listens on all addresses instead of 127.0.0.1")
                .advise("`kube-config check` shows whether a firewall blocks the pods of a node")
                .advise("If the application hangs, restart it");
        }
    } else {
        remedy = remedy.advise("Check the server outside of the cluster to which the site leads");
    }
    let remedy = remedy
        .inspect("Check the site's backend and settings", fault.kubectl_command("describe", resource))
        .correct_object(
            format!("Correct the application or the {kind} {name}, and open the site again"),
            kind,
            namespace,
            name,
        );
    Some(fault.with_explanation(format!("Requests to the {kind} {name} fail. {fact}.")).with_remedy(remedy))
}
