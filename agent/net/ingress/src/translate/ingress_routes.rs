//! Translates Ingresses into routes.

mod authentication;
mod classes;
mod middlewares;
mod paths;
mod site_settings;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::object_reference;
use http::StatusCode;
use ingress_server::routing::canary::{Canary, CanaryRule};
use ingress_server::routing::filters::RequestFilter;
use ingress_server::routing::host_map::includes_host;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::request_matcher::{
    MatchPrecedence, PathMatcher, RequestMatcher, TraefikRule, compile_regex,
};
use ingress_server::routing::route_policy::{HttpsRedirect, RoutePolicy};
use ingress_server::routing::service_endpoints::ServicePortRef;
use ingress_server::routing::table::{
    RedirectTarget, Route, RouteAction, RouteOrder, RouteRank, WeightedBackend,
};
use ingress_server::routing::url_path::{PathRewrite, UrlRedirect, is_url};
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressBackend, IngressRule, IngressSpec};

use self::authentication::{add_authentication, add_client_certificates};
pub(crate) use self::classes::{
    ADOPTED_CLASS_REASON, DEFAULT_CLASS_ANNOTATION, OTHER_CONTROLLER_REASON, add_default_certificate,
    ingress_owner, is_default_class, report_class_parameters, report_other_classes,
};
use self::middlewares::add_middlewares;
pub(crate) use self::middlewares::translate_middlewares;
use self::paths::IngressPath;
pub(crate) use self::site_settings::{GLOBAL_RULES_ANNOTATION, add_site_settings};
use crate::translate::annotations::{
    AnnotationProblem, IngressAnnotations, RefusalScope, waived_annotations,
};
use crate::translate::routing_builder::{
    CanaryCandidate, IngressRuleKey, IssuerOptions, PassthroughCandidate, RoutingBuilder, RoutingProblem,
    TlsRequest,
};
use crate::translate::traefik::objects::TlsHost;
use crate::translate::traefik::transports::apply_transport_of_service;

pub(crate) const REFUSAL: RouteAction = RouteAction::Fail(
    StatusCode::SERVICE_UNAVAILABLE,
    "An access rule of this site is invalid or not supported.",
);

/// Adds the routes of an Ingress.
pub(crate) fn add_ingress(builder: &mut RoutingBuilder<'_>, ingress: &Ingress) {
    let mut annotations = IngressAnnotations::parse(ingress, builder.site_settings.default_class);
    let (name, object) = (NamespacedName::from_metadata(&ingress.metadata), object_reference(ingress));
    for service in ingress.spec.iter().flat_map(service_names) {
        if let Some(service) = builder.services.find_service(&NamespacedName::new(&name.namespace, service)) {
            annotations.check_service(service, &waived_annotations(ingress));
        }
    }
    for AnnotationProblem { reason, message, is_refusal } in std::mem::take(&mut annotations.problems) {
        builder.problems.push(RoutingProblem {
            has_placeholder_secret: false,
            object: object.clone(),
            reason,
            message,
            is_refusal,
            hidden_rule: None,
        });
    }
    if annotations.is_for_nginx && builder.site_settings.refuses_nginx_class {
        let message = "a ConfigMap in the namespace ingress-nginx has access rules or snippets for all sites, which Bramble \
                       does not apply, so this site answers with an error. Set these rules as annotations of the Ingresses, \
                       then run `kubectl -n ingress-nginx delete configmap NAME`";
        builder.report_refusal(&object, "UnsupportedParameters", message.to_owned());
        annotations.refusal.get_or_insert(RefusalScope::Paths);
    }
    let Some(spec) = ingress.spec.as_ref() else { return };
    // Client certificates are required even if this Ingress is refused, because they also protect other Ingresses of its
    // hosts.
    add_client_certificates(builder, &object, &mut annotations);
    if annotations.refusal.is_none() {
        add_authentication(builder, &object, &mut annotations);
        add_middlewares(builder, &object, &mut annotations);
    }
    let mut translation = IngressTranslation { builder, ingress, name, object, annotations, route_count: 0 };
    if let Some(rule) = translation.annotations.canary.take() {
        return translation.add_canary(spec, &rule);
    }
    translation.add_certificates(spec);
    translation.add_rules(spec);
}

fn service_names(spec: &IngressSpec) -> BTreeSet<&str> {
    let paths = spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
    let backends = paths.map(|path| &path.backend).chain(&spec.default_backend);
    backends.filter_map(|backend| Some(backend.service.as_ref()?.name.as_str())).collect()
}

/// Returns `www.example.com` for `example.com`, and vice versa.
pub(crate) fn www_counterpart(host: &str) -> String {
    host.strip_prefix("www.").map_or_else(|| format!("www.{host}"), str::to_owned)
}

fn rule_host(rule: &IngressRule) -> String {
    rule.host.as_deref().unwrap_or_default().to_lowercase()
}

struct IngressTranslation<'a, 'b> {
    builder: &'a mut RoutingBuilder<'b>,
    ingress: &'a Ingress,
    name: NamespacedName,
    object: ObjectReference,
    annotations: IngressAnnotations,
    route_count: usize,
}

impl IngressTranslation<'_, '_> {
    fn add_certificates(&mut self, spec: &IngressSpec) {
        let options = IssuerOptions {
            has_issuer_annotation: self.builder.read_issuer_annotations(&self.object, &self.ingress.metadata),
            has_resolver: self.annotations.has_resolver,
            domains: self.annotations.tls_domains.clone(),
        };
        let rule_hosts: Vec<String> = spec.rules.iter().flatten().map(rule_host).collect();
        let mut unlisted_hosts = rule_hosts.clone();
        let mut has_unmatched_entry = false;
        for tls in spec.tls.iter().flatten() {
            let mut hosts: Vec<String> = tls.hosts.iter().flatten().map(|host| host.to_lowercase()).collect();
            if hosts.is_empty() {
                hosts.clone_from(&rule_hosts);
            }
            unlisted_hosts.retain(|host| !hosts.iter().any(|listed| includes_host(listed, host)));
            has_unmatched_entry |= !rule_hosts.iter().any(|rule| {
                rule.is_empty()
                    || hosts.iter().any(|host| includes_host(host, rule) || includes_host(rule, host))
            });
            let secret = tls.secret_name.as_ref().filter(|name| !name.is_empty());
            let secret = secret.map(|name| NamespacedName::new(&self.name.namespace, name));
            self.builder.expand_home_wildcards(&mut hosts, &rule_hosts, secret.as_ref());
            self.builder.add_tls_hosts(&hosts);
            let request = TlsRequest::of_ingress(&self.object, hosts, options.clone());
            if let Some(secret) = secret {
                self.builder.add_ingress_certificate(request, secret);
            } else {
                let hosts = request.hosts.iter().map(|host| (host.clone(), self.object.clone()));
                self.builder.hosts.hosts_without_secret.extend(hosts);
                self.builder.tls_requests.push(request);
            }
        }
        if has_unmatched_entry {
            let hosts = unlisted_hosts.iter().map(|host| (host.clone(), self.object.clone()));
            self.builder.unmatched_hosts.extend(hosts);
        }
        let is_https_only = self.annotations.policy.https_redirect == HttpsRedirect::Always
            || self.builder.site_settings.redirects_to_https;
        // The solvers of cert-manager are not redirected.
        let mut paths = spec.rules.iter().flatten().flat_map(|rule| &rule.http).flat_map(|http| &http.paths);
        let has_pages =
            spec.default_backend.is_some() || paths.any(|path| !IngressPath::new(path).is_acme_challenge());
        if is_https_only && has_pages && !self.annotations.is_http_only {
            self.builder.tls_requests.push(TlsRequest::of_ingress(&self.object, unlisted_hosts, options));
        }
    }

    /// Only the backends of a canary count. All other settings are those of the main Ingress.
    fn add_canary(&mut self, spec: &IngressSpec, canary_rule: &CanaryRule) {
        if spec.default_backend.is_some() {
            let message =
                "the defaultBackend of a canary gets no requests: use a rule for the path /".to_owned();
            self.builder.report_problem(&self.object, "InvalidCanary", message);
        }
        self.annotations.redirect = None;
        for rule in spec.rules.iter().flatten() {
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                let RouteAction::Forward(backends) = self.backend_action(&path.backend) else { continue };
                for backend in backends {
                    self.builder.hosts.canaries.push(CanaryCandidate {
                        ingress: self.object.clone(),
                        rule: self.rule_key(&rule_host(rule), &IngressPath::new(path)),
                        canary: Canary { rule: canary_rule.clone(), backend },
                        restricts_access: self.annotations.restricts_access(),
                    });
                }
            }
        }
    }

    fn add_rules(&mut self, spec: &IngressSpec) {
        let mut all_hosts = Vec::new();
        for rule in spec.rules.iter().flatten() {
            let host = rule_host(rule);
            self.builder.hosts.add_aliases(&host, &self.annotations.server_aliases);
            let mut root_route = None;
            for path in rule.http.iter().flat_map(|http| &http.paths) {
                let route = self.add_path(&host, path);
                root_route = root_route.or(IngressPath::new(path).is_root().then_some(route));
            }
            if self.annotations.has_passthrough {
                self.builder.hosts.passthroughs.push(PassthroughCandidate {
                    ingress: self.object.clone(),
                    host: host.clone(),
                    route: root_route,
                    restricts_requests: self.annotations.restricts_requests(),
                });
            }
            if self.annotations.redirects_from_www && !host.is_empty() {
                self.add_www_redirect(&host);
            }
            all_hosts.push(host);
        }
        // A default backend beside rules is only for their hosts.
        if all_hosts.is_empty() && spec.default_backend.is_some() {
            all_hosts.push(String::new());
        }
        if let Some(backend) = &spec.default_backend {
            let (action, policy) = (self.backend_action(backend), self.annotations.policy.clone());
            let route = self.new_route(RouteRank::Fallback, PathMatcher::from_prefix("/"), policy, action);
            self.add_route(&all_hosts, route);
        }
        self.add_host_routes(&all_hosts);
    }

    /// Adds the routes and access rules that come before the rules of all Ingresses of these hosts.
    fn add_host_routes(&mut self, hosts: &[String]) {
        for host in hosts.iter().filter(|_| !self.annotations.is_http_only) {
            let option = self
                .annotations
                .tls_option
                .as_ref()
                .map(|name| NamespacedName::new(&self.name.namespace, name));
            self.builder.traefik.tls_hosts.push(TlsHost {
                host: host.clone(),
                owner: self.object.clone(),
                option,
            });
        }
        if let Some(policy) = &self.annotations.policy.client_certificate {
            hosts.iter().for_each(|host| self.builder.hosts.add_client_certificate_policy(host, policy));
        }
        if self.annotations.reserves_certificate_headers {
            self.builder.hosts.hosts_with_certificate_headers.extend(hosts.iter().cloned());
        }
        if self.annotations.refusal == Some(RefusalScope::Hosts) {
            let root = PathMatcher::from_prefix("/");
            let route = self.new_route(RouteRank::RefusedHost, root, RoutePolicy::default(), REFUSAL);
            self.builder.add_ingress_route(hosts, &Arc::new(route), false);
        }
        for location in std::mem::take(&mut self.annotations.locations) {
            let mut route = self.new_route(
                RouteRank::SnippetLocation,
                location.path,
                RoutePolicy::default(),
                location.action,
            );
            // All locations get the same precedence, because they are sorted already.
            route.order.precedence = Reverse(MatchPrecedence::default());
            self.builder.add_ingress_route(hosts, &Arc::new(route), false);
        }
    }

    fn add_path(&mut self, host: &str, rule: &HTTPIngressPath) -> Arc<Route> {
        let path = IngressPath::new(rule);
        let key = self.rule_key(host, &path);
        self.builder.report_duplicate_rule(key.clone(), &self.object);
        let route = Arc::new(if path.is_acme_challenge() {
            let (policy, action) = (self.acme_challenge_policy(), self.backend_action(&rule.backend));
            self.new_route(RouteRank::AcmeChallenge, path.literal_matcher(), policy, action)
        } else {
            let route = self
                .path_route(&path, &rule.backend)
                .unwrap_or_else(|error| self.invalid_path_route(&path, &error));
            let protection = self
                .annotations
                .restricts_access()
                .then(|| path.protection(&route.matcher.path, &self.annotations));
            let mut route = Route { protection, ..route };
            let IngressAnnotations { has_text_prefixes, is_for_nginx, matches_segments, .. } =
                self.annotations;
            if has_text_prefixes && !is_for_nginx && !matches_segments {
                route.set_default_priority(host, rule.path.as_deref().unwrap_or_default(), path.is_exact);
                // Traefik has no paths like those of `use-regex`.
                route.matcher.rule = (!route.enables_regex).then(|| {
                    TraefikRule::of_ingress_path(path.text, path.is_exact, route.protection.is_some())
                });
            }
            if let Some(priority) = self.annotations.priority {
                route.set_priority(priority, host);
            }
            route
        });
        self.builder.add_ingress_rule(key, route.clone());
        route
    }

    fn rule_key(&self, host: &str, path: &IngressPath<'_>) -> IngressRuleKey {
        IngressRuleKey {
            host: host.to_owned(),
            path: path.text.to_owned(),
            is_exact: path.is_exact,
            is_http_only: self.annotations.is_http_only,
        }
    }

    /// cert-manager can add the path of its solver to the Ingress of an application.
    fn acme_challenge_policy(&self) -> RoutePolicy {
        RoutePolicy {
            https_redirect: HttpsRedirect::Never,
            basic_auth: None,
            client_certificate: None,
            filters: self
                .annotations
                .policy
                .filters
                .iter()
                .filter_map(RequestFilter::for_acme_challenge)
                .collect(),
            ..self.annotations.policy.clone()
        }
    }

    /// With `use-regex` or `rewrite-target`, paths are expressions without regard to case, as for ingress-nginx.
    fn path_route(
        &mut self,
        path: &IngressPath<'_>,
        backend: &IngressBackend,
    ) -> Result<Route, regex::Error> {
        // ingress-nginx does not rewrite if the target is the path.
        let target = self.annotations.rewrite_target.clone().filter(|target| target != path.text);
        let is_regex = self.annotations.uses_regex || (target.is_some() && path.has_regex_characters());
        let regex = is_regex.then(|| path.compile()).transpose()?;
        let matcher = match regex.clone() {
            Some(regex) => PathMatcher::Regex { regex, source: path.text.to_owned() },
            None => path.literal_matcher(),
        };
        let enables_regex = is_regex || target.is_some();
        let (mut policy, mut action) = (self.annotations.policy.clone(), None);
        if path.is_acme_challenge_regex() {
            policy = self.acme_challenge_policy();
            // A challenge path with a rewrite keeps its access rules, because the rewrite could lead to any page of the
            // application.
            if target.is_some() {
                policy.basic_auth = self.annotations.policy.basic_auth.clone();
                policy.filters.clone_from(&self.annotations.policy.filters);
            }
        }
        if let Some(target) = target {
            // An ordinary path has no groups. The empty expression matches each path.
            let pattern = regex.map_or_else(|| compile_regex(""), Ok)?;
            if !is_url(&target) {
                policy.rewrite = Some(PathRewrite::ExpandCaptures { pattern, template: target });
            } else if self.annotations.refusal.is_none() {
                let redirect =
                    UrlRedirect { target, status: StatusCode::FOUND, rewrite_pattern: Some(pattern) };
                action = Some(RouteAction::Redirect(RedirectTarget::Url(redirect)));
            }
        }
        let action = action.unwrap_or_else(|| self.backend_action(backend));
        Ok(Route { enables_regex, ..self.new_route(RouteRank::Rule, matcher, policy, action) })
    }

    /// Refuses the requests that an expression might match. Without access rules, other rules can still serve them.
    fn invalid_path_route(&mut self, path: &IngressPath<'_>, error: &regex::Error) -> Route {
        // The error of the crate has several lines, and the last one says what is wrong.
        let error = error.to_string();
        let reason = error.lines().last().unwrap_or_default().trim_start_matches("error: ");
        let message =
            format!("the path {:?} is not served: it is not a valid expression: {reason}", path.text);
        self.builder.report_problem(&self.object, "InvalidPath", message);
        let rank = if self.annotations.restricts_access() { RouteRank::Rule } else { RouteRank::Fallback };
        let action = RouteAction::Fail(StatusCode::SERVICE_UNAVAILABLE, "A path of this site is invalid.");
        let matcher = PathMatcher::from_unsupported_regex(path.text);
        Route { enables_regex: true, ..self.new_route(rank, matcher, RoutePolicy::default(), action) }
    }

    fn backend_action(&mut self, backend: &IngressBackend) -> RouteAction {
        if self.annotations.refusal.is_some() {
            return REFUSAL;
        }
        if let Some(redirect) = &self.annotations.redirect {
            return RouteAction::Redirect(RedirectTarget::Url(redirect.clone()));
        }
        let Some(service) = &backend.service else {
            let message = "a backend is a resource, but only services are supported".to_owned();
            self.builder.report_problem(&self.object, "UnsupportedBackend", message);
            return RouteAction::Fail(StatusCode::SERVICE_UNAVAILABLE, "This site has no application.");
        };
        let port = service.port.as_ref();
        let port = match port.and_then(|port| port.name.as_deref()).filter(|name| !name.is_empty()) {
            Some(name) => ServicePortRef::Name(name),
            None => ServicePortRef::Number(port.and_then(|port| port.number).unwrap_or_default()),
        };
        let service_name = NamespacedName::new(&self.name.namespace, &service.name);
        match self.builder.services.find_backend(&service_name, port) {
            Ok(backend) => {
                let service = self.builder.services.find_service(&service_name);
                let service_protocol = service.map(|service| {
                    self.annotations.service_protocol(service, port.find_in(service), backend.protocol)
                });
                let protocol =
                    self.annotations.backend_protocol.or(service_protocol).unwrap_or(backend.protocol);
                let mut backend = WeightedBackend { protocol, ..backend };
                if let Some(service) = service {
                    apply_transport_of_service(
                        self.builder,
                        &self.object,
                        &self.annotations,
                        service,
                        &mut backend,
                    );
                }
                RouteAction::Forward(vec![backend])
            }
            Err(error) => {
                self.builder.report_problem(&self.object, "InvalidBackend", error.to_string());
                RouteAction::Fail(StatusCode::SERVICE_UNAVAILABLE, "This site has no application.")
            }
        }
    }

    /// Redirects from `www.example.com` to `example.com`, or vice versa.
    fn add_www_redirect(&mut self, host: &str) {
        let target = format!("$scheme://{host}$request_uri");
        let redirect = UrlRedirect { target, status: StatusCode::PERMANENT_REDIRECT, rewrite_pattern: None };
        let action = RouteAction::Redirect(RedirectTarget::Url(redirect));
        let route = self.new_route(
            RouteRank::Fallback,
            PathMatcher::from_prefix("/"),
            RoutePolicy::default(),
            action,
        );
        self.add_route(&[www_counterpart(host)], route);
    }

    fn new_route(
        &mut self,
        rank: RouteRank,
        path: PathMatcher,
        policy: RoutePolicy,
        action: RouteAction,
    ) -> Route {
        let matcher = RequestMatcher::from_path(path);
        let order = RouteOrder {
            rank,
            precedence: Reverse(matcher.precedence()),
            creation_time: self.ingress.metadata.creation_timestamp.as_ref().map(|time| time.0),
            object: self.name.clone(),
            index: self.route_count,
        };
        self.route_count += 1;
        Route {
            owner: format!("ingress {}", self.name),
            kind: "Ingress",
            matcher,
            covers_nested_subdomains: false,
            excluded_hosts: Vec::new(),
            enables_regex: false,
            protection: None,
            priority: None,
            policy: Arc::new(policy),
            action,
            order,
        }
    }

    fn add_route(&mut self, hosts: &[String], route: Route) {
        self.builder.add_ingress_route(hosts, &Arc::new(route), self.annotations.is_http_only);
    }
}
