//! Finds the routes whose real requests fail. While all requests succeed, a request takes no lock.
//!
//! A site at home has few visitors, and they stop coming when it is broken. So after a failure, the proxy itself requests
//! `/` from the backend. It never repeats a visitor's request, because even a GET can open a garage door.

mod fault_texts;
mod page_history;
mod request_history;
mod served_pages;

use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use http::header::{HOST, LOCATION, SET_COOKIE, USER_AGENT};
use http::{Method, Request, Response, StatusCode, Uri};
use k8s_openapi::api::core::v1::Service;
use parking_lot::Mutex;
use problem_kinds::{ObjectFault, PageSighting, ProblemKind, scale_problem_delay};
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use self::fault_texts::{describe_failed_page, describe_failed_requests, find_service, new_route_fault};
use self::page_history::{PageHistory, PageSymptom, PageVisit, VisitResult};
use self::request_history::{ROUND_SECONDS, RequestHistory, RequestResult, hash_path};
use self::served_pages::{ServedPages, to_sighting};
use super::forwarding::{EndpointCandidates, prepare_request_head};
use super::{RequestHandler, RoutedRequest};
use crate::routing::backend::WeightedBackend;
use crate::routing::request_matcher::literal_prefix;
use crate::routing::route_policy::RoutePolicy;
use crate::routing::table::{Route, RouteAction, RoutingTable};
use crate::serving::message_body::{RequestBody, ResponseBody};

const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
const SLOW_RESPONSE_TIME: Duration = Duration::from_secs(4);

/// A route with a recent request that has failed, or was redirected or abandoned.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct SuspectRoute {
    owner: String,
    index: usize,
    /// The host of the first failed request. A client chooses it, so it appears in no fault.
    host: String,
    endpoints: Vec<SocketAddr>,
    /// `None` while no request has had a server error or was abandoned.
    history: Option<RequestHistory>,
    pages: PageHistory,
}

impl SuspectRoute {
    fn is_for(&self, route: &Route) -> bool {
        self.index == route.order.index && self.owner == route.owner
    }

    fn find_route<'a>(&self, table: &'a RoutingTable) -> Option<&'a Arc<Route>> {
        table.routes().find(|route| self.is_for(route) && !matches!(route.action, RouteAction::Fail(..)))
    }

    fn failing_history(&self) -> Option<&RequestHistory> {
        self.history.as_ref().filter(|history| history.is_failing)
    }

    fn is_failing(&self) -> bool {
        self.failing_history().is_some() || self.pages.worst_page().is_some()
    }

    /// The file does not tell how old its failures are. Another node may have seen their repair long ago.
    fn age_after_restart(&mut self) {
        let ages = self.history.iter_mut().map(|history| &mut history.rounds_since_failure);
        let ages = ages.chain(self.pages.pages.iter_mut().map(|failed| &mut failed.series.quiet_rounds));
        ages.for_each(|rounds| *rounds += PageSighting::RECENT_SECONDS / ROUND_SECONDS);
    }

    fn describe(&self, table: &RoutingTable, services: &[Arc<Service>]) -> Option<ObjectFault> {
        let route = self.find_route(table).filter(|route| is_judged(route))?;
        let backend = running_backend(route);
        let service = backend.and_then(|backend| find_service(backend, services));
        let mut fault = new_route_fault(ProblemKind::RequestsFail, route);
        let Some(history) = self.failing_history() else {
            let failed = self.pages.worst_page()?;
            fault.failed_pages = vec![to_sighting(&self.owner, failed.page, failed.series.quiet_rounds)];
            return Some(describe_failed_page(fault, failed, service));
        };
        if matches!(history.last_failure?, RequestResult::Unanswered(_))
            && backend.is_some_and(|backend| backend.external_host().is_some())
            && !history.is_machine_awake
        {
            let fault = new_route_fault(ProblemKind::ExternalServerSilent, route);
            return Some(fault.with_explanation("The machine behind the site does not answer."));
        }
        let pages = history.failed_paths.iter().map(|path| path ^ hash_path(Method::GET.as_str()));
        fault.failed_pages =
            pages.map(|page| to_sighting(&self.owner, page, history.rounds_since_failure)).collect();
        describe_failed_requests(fault, history, service)
    }
}

fn is_judged(route: &Route) -> bool {
    !route.kind.is_empty()
        && (running_backend(route).is_some() || matches!(route.action, RouteAction::Redirect(_)))
}

fn list_endpoints(route: &Route) -> Vec<SocketAddr> {
    running_backend(route).map(|backend| backend.endpoints.clone()).unwrap_or_default()
}

/// A route without such a backend already has another problem, or is scaled to zero.
fn running_backend(route: &Route) -> Option<&WeightedBackend> {
    let RouteAction::Forward(backends) = &route.action else { return None };
    backends.iter().find(|backend| {
        backend.weight > 0 && (!backend.endpoints.is_empty() || backend.external_host().is_some())
    })
}

#[derive(Default)]
pub struct SiteOutcomes {
    has_suspects: AtomicBool,
    suspects: Mutex<Vec<SuspectRoute>>,
    served_pages: ServedPages,
    /// Keeps the failing routes across a reboot. It stays open, because the confined process cannot open it again.
    file: Option<Arc<File>>,
}

/// Marks a response that the sign-in service has caused instead of the application.
#[derive(Clone, Copy)]
pub(super) struct SignInResponse;

/// Records the result when it is dropped, because a client that gives up drops the future of its request.
pub(super) struct PendingOutcome<'a> {
    outcomes: &'a SiteOutcomes,
    request: &'a RoutedRequest,
    method: &'a Method,
    uri: &'a Uri,
    has_credentials: bool,
    started_at: Instant,
    result: RequestResult,
    visit_result: Option<VisitResult>,
}

impl PendingOutcome<'_> {
    pub fn finish(mut self, response: &Response<ResponseBody>) {
        let status = response.status().as_u16();
        self.result = match (response.body(), status) {
            (_, 500..) if response.extensions().get::<SignInResponse>().is_some() => {
                RequestResult::SignInFailed
            }
            (ResponseBody::Download(_), _) | (_, ..200) => RequestResult::Answered(status),
            (_, 500..) => RequestResult::Unanswered(status),
            _ => RequestResult::NotForwarded,
        };
        self.visit_result = match status {
            ..300 | 304 => Some(VisitResult::Served),
            300..400 => response.headers().get(LOCATION).and_then(|location| {
                let url = self.hash_url(location.to_str().ok()?);
                Some(VisitResult::Redirected {
                    url,
                    sets_cookie: response.headers().contains_key(SET_COOKIE),
                })
            }),
            401 if !self.has_credentials => None,
            413 if self.result == RequestResult::NotForwarded => {
                Some(VisitResult::Failed(PageSymptom::TooLarge))
            }
            404 if matches!(self.request.path.rsplit_once('.'), Some((_, "js" | "css"))) => {
                Some(VisitResult::Failed(PageSymptom::MissingAsset))
            }
            400..500 => Some(VisitResult::Failed(PageSymptom::Refused(status))),
            _ => self.result.is_failure().then_some(VisitResult::Failed(PageSymptom::ServerError(status))),
        };
    }

    /// Completes a path to the URL that the browser shows.
    fn hash_url(&self, location: &str) -> u64 {
        let RoutedRequest { authority, is_encrypted, has_unverified_tls, .. } = self.request;
        let scheme = if *is_encrypted || *has_unverified_tls { "https" } else { "http" };
        let origin =
            if location.starts_with('/') { format!("{scheme}://{authority}") } else { String::new() };
        let url = origin + location;
        let lacks_path = url.matches('/').count() == 2;
        hash_path(&if lacks_path { url + "/" } else { url })
    }

    fn is_start_page(&self) -> bool {
        let RoutedRequest { route, path, .. } = self.request;
        let rest = path.strip_prefix(literal_prefix(route.matcher.path.as_str()).trim_end_matches('/'));
        self.method == Method::GET && matches!(rest, Some("" | "/" | "/index.html" | "/index.php"))
    }

    /// Other paths, and requests with a query, can be long polls.
    fn is_slow_start_page(&self) -> bool {
        (self.visit_result == Some(VisitResult::Served) || self.result == RequestResult::Abandoned)
            && self.request.path == "/"
            && self.uri.query().is_none()
            && self.started_at.elapsed() > SLOW_RESPONSE_TIME
    }

    fn hash_page(&self) -> u64 {
        hash_path(&self.request.path) ^ hash_path(self.method.as_str())
    }

    fn to_visit(&self, result: VisitResult) -> PageVisit {
        let target = self.uri.path_and_query().filter(|_| self.method == Method::GET);
        PageVisit {
            page: self.hash_page(),
            url: target.map(|target| self.hash_url(target.as_str())),
            is_start_page: self.is_start_page(),
            // A tunnel that is not trusted gives all its visitors a private address.
            is_local: self.request.is_from_home,
            result,
        }
    }
}

impl Drop for PendingOutcome<'_> {
    fn drop(&mut self) {
        if self.is_slow_start_page() {
            self.visit_result = Some(VisitResult::Failed(PageSymptom::SlowStartPage));
        }
        let RoutedRequest { route, host, path, .. } = self.request;
        if self.visit_result == Some(VisitResult::Served) {
            self.outcomes.served_pages.record(&route.owner, self.hash_page(), self.is_start_page());
        }
        let has_failed = self.result.is_failure() || self.result == RequestResult::Abandoned;
        let is_suspicious =
            has_failed || self.visit_result.is_some_and(|result| result != VisitResult::Served);
        if !is_suspicious && !self.outcomes.has_suspects.load(Ordering::Relaxed) {
            return;
        }
        if !is_judged(route) {
            return;
        }
        let mut suspects = self.outcomes.suspects.lock();
        if is_suspicious && !suspects.iter().any(|known| known.is_for(route)) {
            suspects.push(SuspectRoute {
                owner: route.owner.clone(),
                index: route.order.index,
                host: host.clone(),
                endpoints: list_endpoints(route),
                ..SuspectRoute::default()
            });
            self.outcomes.has_suspects.store(true, Ordering::Relaxed);
        }
        let Some(suspect) = suspects.iter_mut().find(|known| known.is_for(route)) else { return };
        if has_failed || suspect.history.is_some() {
            suspect.history.get_or_insert_default().record_request(path, self.result);
        }
        // The server errors of a whole site are left to its history, whose probe finds their end without a visitor.
        let is_of_page = !self.result.is_failure()
            || suspect.history.as_ref().is_some_and(RequestHistory::has_one_odd_path);
        if let Some(result) = self.visit_result.filter(|_| is_of_page) {
            let opened = suspect.pages.record_visit(self.to_visit(result));
            if result == VisitResult::Served {
                self.outcomes.served_pages.record(&route.owner, opened.page, opened.is_start_page);
            }
        }
    }
}

impl SiteOutcomes {
    /// If the file is missing or damaged, the next failed request finds the route again.
    pub fn load(path: &Path) -> Self {
        let mut suspects: Vec<SuspectRoute> =
            serde_json::from_slice(&std::fs::read(path).unwrap_or_default()).unwrap_or_default();
        suspects.iter_mut().for_each(SuspectRoute::age_after_restart);
        let file = File::options().write(true).create(true).truncate(false).open(path).inspect_err(|error| {
            tracing::warn!(%error, file = %path.display(), "cannot open file of failing sites");
        });
        Self {
            has_suspects: AtomicBool::new(!suspects.is_empty()),
            suspects: Mutex::new(suspects),
            served_pages: ServedPages::default(),
            file: file.ok().map(Arc::new),
        }
    }

    pub(super) fn begin_request<'a>(
        &'a self,
        request: &'a RoutedRequest,
        method: &'a Method,
        uri: &'a Uri,
        has_credentials: bool,
    ) -> PendingOutcome<'a> {
        PendingOutcome {
            outcomes: self,
            request,
            method,
            uri,
            has_credentials,
            started_at: Instant::now(),
            result: RequestResult::Abandoned,
            visit_result: None,
        }
    }

    fn failing_routes(&self) -> Vec<SuspectRoute> {
        self.suspects.lock().iter().filter(|suspect| suspect.is_failing()).cloned().collect()
    }

    pub fn list_faults(&self, table: &RoutingTable, services: &[Arc<Service>]) -> Vec<ObjectFault> {
        self.failing_routes().iter().filter_map(|suspect| suspect.describe(table, services)).collect()
    }

    pub fn list_served_pages(&self) -> Vec<PageSighting> {
        self.served_pages.list()
    }

    /// Returns whether a route has begun or ceased to fail.
    fn finish_round(&self, table: &RoutingTable) -> bool {
        self.served_pages.finish_round();
        let (mut suspects, mut has_changed) = (self.suspects.lock(), false);
        suspects.retain_mut(|suspect| {
            let (was_failing, route) = (suspect.is_failing(), suspect.find_route(table));
            let endpoints = route.map(|route| list_endpoints(route)).unwrap_or_default();
            if std::mem::replace(&mut suspect.endpoints, endpoints) != suspect.endpoints {
                suspect.history.iter_mut().for_each(RequestHistory::record_new_endpoints);
                suspect.pages.record_new_endpoints();
            }
            if suspect.failing_history().is_some() {
                suspect.pages.forget_symptoms_of_outage();
            }
            suspect.history.take_if(|history| !history.finish_round());
            let is_suspect = route.is_some() && (suspect.pages.finish_round() || suspect.history.is_some());
            has_changed |= was_failing != (is_suspect && suspect.is_failing());
            is_suspect
        });
        self.has_suspects.store(!suspects.is_empty(), Ordering::Relaxed);
        has_changed
    }

    async fn save(&self) {
        let (Some(file), routes) = (self.file.clone(), self.failing_routes()) else { return };
        let write = move || {
            let json = serde_json::to_vec(&routes)?;
            file.write_all_at(&json, 0)?;
            file.set_len(json.len() as u64)?;
            file.sync_data()
        };
        if let Err(error) = sys::run_blocking(write).await {
            tracing::warn!(%error, "cannot save failing sites");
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
                suspect.history.as_mut()?.take_probe_request().then(|| (route, suspect.host.clone()))
            };
            let targets: Vec<_> = self.outcomes.suspects.lock().iter_mut().filter_map(select).collect();
            drop(table);
            let probes = join_all(targets.into_iter().map(|(route, host)| self.probe_route(route, host)));
            tokio::join!(probes, sleep(scale_problem_delay(Duration::from_secs(ROUND_SECONDS.into()))));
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
        let is_machine_awake = matches!(result, Some(RequestResult::Unanswered(_)))
            && timeout(PROBE_TIMEOUT, self.is_external_machine_awake(&route)).await == Ok(true);
        let mut suspects = self.outcomes.suspects.lock();
        let suspect = suspects.iter_mut().find(|known| known.is_for(&route));
        if let Some((history, result)) = suspect.and_then(|suspect| suspect.history.as_mut()).zip(result) {
            history.is_machine_awake = is_machine_awake;
            history.record_probe(result);
        }
    }

    async fn is_external_machine_awake(&self, route: &Route) -> bool {
        let Some(backend) = running_backend(route).filter(|backend| backend.external_host().is_some()) else {
            return false;
        };
        let connection = TcpStream::connect(&self.backend_endpoints(backend).await[..]).await;
        connection.err().is_none_or(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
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
