//! Selects the route of a request.
//!
//! The most specific host comes first, and then the order of its routes. Routes that were written for Traefik also compete
//! by their priority, whatever their host is. A route with access rules takes further requests: other spellings of its path,
//! and those that an unrestricted route would hide.

use std::sync::Arc;

use http::{HeaderMap, Method, StatusCode};

use super::{PortRoutes, ProtectedPath, Route, RouteAction, RouteRank};
use crate::routing::filters::RequestFilter;
use crate::routing::host_map::{includes_host, is_below};
use crate::routing::request_matcher::{PathMatcher, RequestFacts, TraefikRuleFacts};
use crate::routing::route_policy::{ClientAddressRules, HttpsRedirect, RoutePolicy};

/// The priority of a route in Traefik, where the highest one wins.
#[derive(Clone, Copy, Debug)]
pub struct TraefikPriority {
    value: i64,
    /// False for the default of an Ingress.
    is_explicit: bool,
}

/// Returns what Traefik's default priority adds to the length of a path in `MatchPrecedence`, which includes a final slash.
fn base_priority(host: &str) -> i64 {
    let host_length = if host.is_empty() { 0 } else { "Host(``) && ".len() + host.len() };
    (host_length + "PathPrefix(``)".len() - 1).try_into().unwrap_or(i64::MAX)
}

impl Route {
    pub fn set_priority(&mut self, value: i64, host: &str) {
        self.order_by_priority(TraefikPriority { value, is_explicit: true }, host);
    }

    /// Sets the length of the rule that Traefik writes for a path of an Ingress. `host` and `path` can be empty.
    pub fn set_default_priority(&mut self, host: &str, path: &str, is_exact: bool) {
        let path_matcher = if is_exact { "Path" } else { "PathPrefix" };
        let conditions =
            [("Host", host), (path_matcher, path)].into_iter().filter(|(_, text)| !text.is_empty());
        let rule =
            conditions.map(|(name, text)| format!("{name}(`{text}`)")).collect::<Vec<_>>().join(" && ");
        let value = rule.len().try_into().unwrap_or(i64::MAX);
        self.order_by_priority(TraefikPriority { value, is_explicit: false }, host);
    }

    /// Whether this route has access rules for some requests of `other`, which is a route of `host`. `own_host` is a
    /// wildcard, or empty for all hosts.
    pub fn protects_requests_of(&self, own_host: &str, other: &Route, host: &str) -> bool {
        let is_wildcard = includes_host(own_host, host);
        self.protection.is_some()
            && (is_wildcard || own_host.is_empty())
            && self.matcher.rule.as_ref().is_none_or(|rule| rule.expression.may_match_host(host))
            && (self.outranks(other, host) || (is_wildcard && self.protects_longer_path(other)))
    }

    /// Sorts the route like one whose path is long enough to have this priority.
    fn order_by_priority(&mut self, priority: TraefikPriority, host: &str) {
        self.order.precedence.0.path_length = priority.value.saturating_sub(base_priority(host));
        self.priority = Some(priority);
    }

    fn effective_priority(&self, host: &str) -> i64 {
        match self.priority {
            _ if self.order.rank == RouteRank::Fallback => i64::MIN,
            Some(priority) => priority.value,
            None => {
                let is_exact = matches!(self.matcher.path, PathMatcher::Exact(_));
                let shorter_name = if is_exact { "Prefix".len().try_into().unwrap_or_default() } else { 0 };
                self.order.precedence.0.path_length.saturating_add(base_priority(host) - shorter_name)
            }
        }
    }

    /// Whether this route was written for Traefik, which would prefer it to `chosen`.
    fn outranks(&self, chosen: &Route, host: &str) -> bool {
        // Traefik may choose either of two routes with the same priority.
        let rank = |route: &Route| (route.effective_priority(host), route.protection.is_some());
        self.priority.is_some() && self.can_replace(chosen) && rank(self) > rank(chosen)
    }

    /// Whether this route of a wildcard protects a longer path than the route of a more specific host has. In Traefik,
    /// the result would depend on the version and on the length of the host's name.
    fn protects_longer_path(&self, chosen: &Route) -> bool {
        let is_ordered_by_user = |route: &Route| route.priority.is_some_and(|priority| priority.is_explicit);
        let path_length = |route: &Route| route.matcher.path.as_str().len();
        self.protection.as_ref().is_some_and(|path| path.covers_exact_hosts)
            && chosen.protection.is_none()
            && self.can_replace(chosen)
            && !is_ordered_by_user(self)
            && !is_ordered_by_user(chosen)
            && path_length(self) > path_length(chosen)
    }

    /// A route with access rules only gives up requests if it was written for Traefik, and never all of them to an Ingress
    /// without access rules.
    fn can_replace(&self, chosen: &Route) -> bool {
        chosen.order.rank >= RouteRank::Rule
            && (chosen.protection.is_none()
                || (chosen.priority.is_some() && !self.hides_protected_route(chosen)))
    }

    /// Whether this route has no access rules and would take all requests of a later one that has some. An example is
    /// `/app(/|$)(.*)`, which is longer than `/app/admin`.
    fn hides_protected_route(&self, later: &Route) -> bool {
        let is_hidden =
            |path: &ProtectedPath| path.sample_paths.iter().all(|path| self.matcher.path.is_match(path));
        self.order.rank == RouteRank::Rule
            && self.protection.is_none()
            && self.matcher.has_only_path()
            && later.matcher.rule.as_ref().is_none_or(|rule| rule.has_only_path)
            && later.protection.as_ref().is_some_and(is_hidden)
    }

    fn serves_host(&self, host: &str, wildcard_labels: usize) -> bool {
        (wildcard_labels <= 1 || self.covers_nested_subdomains)
            && !self.excluded_hosts.iter().any(|excluded| host == excluded || is_below(host, excluded))
    }

    fn is_match(&self, request: &RequestFacts<'_>, host_has_regex: bool) -> bool {
        let protection =
            self.protection.as_ref().filter(|path| host_has_regex || path.is_implementation_specific);
        let regex_matcher = protection.and_then(|path| path.regex_matcher.as_ref());
        self.matcher.is_match(request) || regex_matcher.is_some_and(|matcher| matcher.is_match(request.path))
    }

    /// Like `is_match`, but without the further spellings that access rules cover.
    fn is_match_as_written(&self, request: &RequestFacts<'_>) -> bool {
        match &self.matcher.rule {
            Some(rule) => rule.is_match_as_written(request),
            None => self.matcher.is_match(request),
        }
    }

    /// Returns this route with the filters of `other` that `is_selected` accepts. They precede the route's own filters.
    fn with_filters_of(
        self: &Arc<Self>,
        other: &Route,
        is_selected: fn(&RequestFilter) -> bool,
    ) -> Arc<Self> {
        let mut route = self.clone();
        let filters: Vec<_> =
            other.policy.filters.iter().filter(|filter| is_selected(filter)).cloned().collect();
        if !filters.is_empty() {
            route.policy_mut().filters.splice(..0, filters);
        }
        route
    }

    fn has_access_rules_only_in_filters(&self) -> bool {
        let policy = &self.policy;
        matches!(self.action, RouteAction::Forward(_))
            && policy.client_addresses == ClientAddressRules::default()
            && policy.basic_auth.is_none()
            && policy.client_certificate.is_none()
    }
}

impl PortRoutes {
    /// Returns the route of a GET request without headers.
    pub fn find_page_route(&self, host: &str, path: &str) -> Option<&Arc<Route>> {
        let traefik = TraefikRuleFacts { host, client: None, encoded_path: path };
        let headers = &HeaderMap::new();
        self.find_route(host, &RequestFacts { path, query: None, method: &Method::GET, headers, traefik })
    }

    pub fn find_route(&self, host: &str, request: &RequestFacts<'_>) -> Option<&Arc<Route>> {
        self.routes.matches(host).fold(None, |chosen: Option<&Arc<Route>>, (labels, routes)| {
            let has_better_route = |chosen: &Arc<Route>| {
                routes.iter().any(|route| {
                    (route.outranks(chosen, host) || (labels > 0 && route.protects_longer_path(chosen)))
                        && route.serves_host(host, labels)
                        && route.is_match(request, has_regex(routes))
                })
            };
            if chosen.is_none_or(has_better_route) {
                select_route(routes, host, labels, request)
            } else {
                chosen
            }
        })
    }

    /// Like `find_route`, but without the routes of wildcards and those for all hosts.
    pub fn find_route_of_exact_host(&self, host: &str, request: &RequestFacts<'_>) -> Option<&Arc<Route>> {
        select_route(self.routes.get_exact(host)?, host, 0, request)
    }

    /// Returns the route with all access rules that apply to the request, including the client certificate of its host.
    pub fn find_route_for_client(&self, host: &str, request: &RequestFacts<'_>) -> Option<Arc<Route>> {
        let mut route = self.find_combined_route(host, request)?;
        // A host with routes of its own does not get the policy of a wildcard.
        let max_labels = usize::from(self.routes.get_exact(host).is_none());
        if let Some((_, Some(required))) =
            self.client_certificates.matches(host).find(|(labels, _)| *labels <= max_labels)
        {
            route.apply_client_certificate(Some(required));
        }
        Some(route)
    }

    /// Like `find_route`. If a route with access rules has taken a request that Traefik would give to another route, the
    /// redirects and access rules of that route apply too. Otherwise the further protection could admit more clients.
    fn find_combined_route(&self, host: &str, request: &RequestFacts<'_>) -> Option<Arc<Route>> {
        let chosen = self.find_route(host, request)?;
        if chosen.protection.is_none() || chosen.order.rank != RouteRank::Rule {
            return Some(chosen.clone());
        }
        let routes = self.routes.matches(host);
        let preferred = routes
            .flat_map(|(labels, routes)| routes.iter().filter(move |route| route.serves_host(host, labels)))
            .filter(|route| route.order.rank >= RouteRank::Rule && route.is_match_as_written(request))
            .max_by_key(|route| (route.effective_priority(host), Arc::ptr_eq(route, chosen)));
        let Some(preferred) = preferred else { return chosen.priority.is_none().then(|| chosen.clone()) };
        let mut route = if Arc::ptr_eq(preferred, chosen) || preferred.priority.is_none() {
            chosen.clone()
        } else if preferred.protection.is_none() || chosen.priority.is_none() {
            chosen.with_filters_of(preferred, |filter| matches!(filter, RequestFilter::Redirect(_)))
        } else if chosen.has_access_rules_only_in_filters() {
            preferred.with_filters_of(chosen, RequestFilter::restricts_access)
        } else {
            let action = RouteAction::Fail(StatusCode::BAD_REQUEST, "The address is ambiguous.");
            Arc::new(Route { action, policy: Arc::new(RoutePolicy::default()), ..Route::clone(chosen) })
        };
        let requires_tls = |route: &Route| route.policy.https_redirect == HttpsRedirect::Always;
        if chosen.priority.is_some() && requires_tls(preferred) && !requires_tls(&route) {
            route.policy_mut().https_redirect = HttpsRedirect::Always;
        }
        Some(route)
    }
}

fn select_route<'a>(
    routes: &'a [Arc<Route>],
    host: &str,
    wildcard_labels: usize,
    request: &RequestFacts<'_>,
) -> Option<&'a Arc<Route>> {
    let has_regex = has_regex(routes);
    let mut routes = routes.iter().filter(|route| route.serves_host(host, wildcard_labels));
    let first = routes.find(|route| route.is_match(request, has_regex))?;
    Some(routes.filter(|route| route.protection.is_some()).fold(first, |chosen, route| {
        let is_preferred = chosen.hides_protected_route(route) || route.outranks(chosen, host);
        if is_preferred && route.is_match(request, has_regex) { route } else { chosen }
    }))
}

fn has_regex(routes: &[Arc<Route>]) -> bool {
    routes.iter().any(|route| route.enables_regex)
}
