//! Applies the settings for all sites to the finished routes, whichever kind of object has defined them.

use std::cmp::Reverse;
use std::sync::Arc;

use http::StatusCode;
use ingress_server::IngressPorts;
use ingress_server::routing::filters::RequestFilter;
use ingress_server::routing::filters::request_limit::RequestLimit;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::request_matcher::{PathMatcher, RequestMatcher};
use ingress_server::routing::route_policy::{HttpsRedirect, RoutePolicy};
use ingress_server::routing::table::{Route, RouteAction, RouteOrder, RouteRank, RoutingTable};
use ipnet::IpNet;
use resources::rules::ingress_classes::AdoptedClass;

#[derive(Debug, Default)]
pub(crate) struct SiteSettings {
    pub redirects_to_https: bool,
    /// The filters and the largest body of the default middlewares.
    pub default_policy: RoutePolicy,
    /// Replaces the action of all routes if an access rule for all sites cannot be applied.
    pub refusal: Option<RouteAction>,
    /// True if the settings of ingress-nginx have access rules for all of its sites.
    pub refuses_nginx_class: bool,
    pub trusted_proxies: Vec<IpNet>,
    /// The controller for which the Ingresses of Bramble's own class were written.
    pub default_class: Option<AdoptedClass>,
}

impl SiteSettings {
    pub fn restricts_access(&self) -> bool {
        self.refusal.is_some() || self.default_policy.filters.iter().any(RequestFilter::restricts_access)
    }

    pub(super) fn apply(&self, table: &mut RoutingTable, ports: IngressPorts) {
        table.trusted_proxies.clone_from(&self.trusted_proxies);
        for route in table.ports.values_mut().flat_map(|port| port.routes_mut()) {
            self.add_default_middlewares(route);
        }
        if self.redirects_to_https && !table.ports.is_empty() {
            let port = table.ports.entry(ports.http).or_default();
            port.add_route("", Arc::new(route_for_other_requests()));
            for route in port.routes_mut().filter(|route| route.order.rank != RouteRank::AcmeChallenge) {
                route.policy_mut().https_redirect = HttpsRedirect::Always;
            }
        }
    }

    fn add_default_middlewares(&self, route: &mut Arc<Route>) {
        let RoutePolicy { filters, max_body_bytes, .. } = &self.default_policy;
        if let Some(refusal) = &self.refusal {
            Arc::make_mut(route).action = refusal.clone();
        } else if !filters.is_empty() || max_body_bytes.is_some() {
            let filters: Vec<_> =
                filters.iter().filter_map(|filter| filter_for_route(filter, route)).collect();
            let policy = route.policy_mut();
            policy.filters.splice(..0, filters);
            policy.max_body_bytes = policy.max_body_bytes.into_iter().chain(*max_body_bytes).min();
        }
    }
}

fn filter_for_route(filter: &RequestFilter, route: &Route) -> Option<RequestFilter> {
    match filter {
        // As in Traefik, each site has its own count.
        RequestFilter::Limit(limit) => {
            let zone = format!("{} {}", route.owner, limit.zone).into();
            Some(RequestFilter::Limit(RequestLimit { zone, ..limit.clone() }))
        }
        RequestFilter::AllowList { networks, status, .. } => {
            Some(RequestFilter::AllowList { networks: networks.clone(), status: *status, is_own: false })
        }
        filter if route.order.rank == RouteRank::AcmeChallenge => filter.for_acme_challenge(),
        filter => Some(filter.clone()),
    }
}

/// Sites that are only served with TLS have no route on the port for HTTP, but their requests are redirected too.
fn route_for_other_requests() -> Route {
    Route {
        owner: "redirect to HTTPS".to_owned(),
        kind: "",
        matcher: RequestMatcher::from_path(PathMatcher::from_prefix("/")),
        covers_nested_subdomains: true,
        excluded_hosts: Vec::new(),
        enables_regex: false,
        protection: None,
        priority: None,
        policy: Arc::default(),
        action: RouteAction::Fail(StatusCode::NOT_FOUND, "There is no such page here."),
        // The lowest precedence puts the route behind default backends.
        order: RouteOrder {
            rank: RouteRank::Fallback,
            precedence: Reverse(Default::default()),
            creation_time: None,
            object: NamespacedName::new("", ""),
            index: 0,
        },
    }
}
