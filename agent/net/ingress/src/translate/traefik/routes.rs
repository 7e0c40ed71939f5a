//! Translates IngressRoutes into routes.
//!
//! Traefik drops a route that it cannot use, and other routes get its requests. Here, such a route answers with an error
//! instead, because it may be the one that protects a path.

use std::cmp::Reverse;
use std::sync::Arc;

use http::StatusCode;
use ingress_server::routing::filters::RequestFilter;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::request_matcher::{PathMatcher, RequestMatcher, RuleExpression, TraefikRule};
use ingress_server::routing::route_policy::{HttpsRedirect, RoutePolicy};
use ingress_server::routing::table::{ProtectedPath, Route, RouteAction, RouteOrder, RouteRank};
use k8s_openapi::api::networking::v1::IngressClass;
use resources::array_at;
use resources::rules::ingress_classes::{AdoptedClass, IngressOwner};
use serde::Deserialize;
use serde_json::Value;

use super::backends::{ServiceSpec, translate_services};
use super::objects::{
    PROVIDER_SUFFIX, ReferenceSpec, TlsHost, TraefikContext, TraefikError, TraefikKind, TraefikObject,
    TraefikObjects, nodes_replace_traefik, parse_fields,
};
use super::rule_syntax::{ParsedRule, RuleSyntax, parse_rule};
use super::transports::report_ignored_fields;
use crate::translate::ingress_routes::{OTHER_CONTROLLER_REASON, REFUSAL, translate_middlewares};
use crate::translate::routing_builder::{IssuerOptions, RoutingBuilder, TlsRequest};

/// The entry points of Traefik's chart for its own pages. Only pods reach them.
const INTERNAL_ENTRY_POINTS: [&str; 2] = ["traefik", "metrics"];
const INVALID_ROUTE_REASON: &str = "InvalidRoute";

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct IngressRouteSpec {
    entry_points: Vec<String>,
    tls: Option<TlsSpec>,
    parent_refs: Vec<Value>,
    /// Each route is parsed separately, so that a mistake does not affect the others.
    #[serde(rename = "routes")]
    _routes: Vec<Value>,
    #[serde(rename = "ingressClassName")]
    _ingress_class_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct TlsSpec {
    secret_name: String,
    options: ReferenceSpec,
    store: ReferenceSpec,
    cert_resolver: String,
    domains: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RouteSpec {
    kind: String,
    syntax: String,
    middlewares: Vec<ReferenceSpec>,
    services: Vec<ServiceSpec>,
    observability: Option<Value>,
    /// The rule and the priority are read separately, because a route with invalid fields needs them too.
    #[serde(rename = "match")]
    _rule: String,
    #[serde(rename = "priority")]
    _priority: i64,
}

/// Gives the builder Traefik's objects, and adds the IngressRoutes. Call this before anything that names a Middleware.
pub(crate) fn add_traefik_objects(
    builder: &mut RoutingBuilder<'_>,
    objects: &Arc<TraefikObjects>,
    classes: &[Arc<IngressClass>],
) {
    builder.traefik = TraefikContext::new(objects.clone(), classes);
    if !nodes_replace_traefik(classes) {
        return report_leftover_class(builder, objects, classes);
    }
    for object in objects.all_routes() {
        let alternative = match object.kind {
            TraefikKind::IngressRouteTcp => {
                "publish the port with a Service of the type LoadBalancer. For TLS passthrough on port 443, use an Ingress \
                 with the annotation nginx.ingress.kubernetes.io/ssl-passthrough"
            }
            TraefikKind::IngressRouteUdp => "publish the port with a Service of the type LoadBalancer",
            _ => {
                add_ingress_route(builder, object, classes);
                continue;
            }
        };
        let message = format!("the kind {} is not served: {alternative}", object.kind.name());
        builder.report_refusal(&object.reference, "UnsupportedKind", message);
    }
}

/// While IngressRoutes are left to Traefik, the Ingresses of the nodes must not get the requests that the IngressRoutes
/// protect. Call this after the Ingresses were added.
pub(crate) fn refuse_requests_protected_by_traefik(
    builder: &mut RoutingBuilder<'_>,
    classes: &[Arc<IngressClass>],
) {
    let owner = IngressOwner::of_class(AdoptedClass::Traefik.name(), classes);
    let IngressOwner::Competitor { ingress_class, .. } = owner else { return };
    let reason = format!(
        "the IngressClass {ingress_class} leaves its access rules to Traefik, but the nodes serve an Ingress with the same \
         host. Give that Ingress the class of Traefik, or delete the IngressClass if Traefik is not installed"
    );
    let objects = builder.traefik.objects.clone();
    for object in objects.of_kind(TraefikKind::IngressRoute) {
        let tls_option = object.spec()["tls"]["options"]["name"].as_str();
        let translation = IngressRouteTranslation {
            object,
            entry_points: Err(UnservedRouteError::LeftToTraefik(reason.clone())),
            tls_option: tls_option.map(|name| NamespacedName::new(&object.name.namespace, name)),
            error: None,
            is_left_to_traefik: true,
        };
        for (index, route) in object.spec()["routes"].as_array().into_iter().flatten().enumerate() {
            translation.add_route(builder, index, route);
        }
    }
}

/// An export of another cluster can contain Traefik's IngressClass without Traefik.
fn report_leftover_class(
    builder: &mut RoutingBuilder<'_>,
    objects: &TraefikObjects,
    classes: &[Arc<IngressClass>],
) {
    let owner = IngressOwner::of_class(AdoptedClass::Traefik.name(), classes);
    let IngressOwner::Competitor { ingress_class, .. } = owner else { return };
    if builder.services.traefik_services().next().is_some() {
        return;
    }
    for object in objects.all_routes() {
        let message = format!(
            "the IngressClass {ingress_class} leaves this object to Traefik, but no Service has the name or the labels of \
             Traefik. If Traefik is not installed, run: kubectl delete ingressclass {ingress_class}"
        );
        builder.report_problem(&object.reference, OTHER_CONTROLLER_REASON, message);
    }
}

/// The ports of Ingresses on which an IngressRoute has routes.
#[derive(Clone, Copy)]
struct EntryPoints {
    http: bool,
    https: bool,
}

fn add_ingress_route(
    builder: &mut RoutingBuilder<'_>,
    object: &TraefikObject,
    classes: &[Arc<IngressClass>],
) {
    let (spec, mut error) = match object.parse_spec::<IngressRouteSpec>() {
        Ok(spec) => (spec, None),
        Err(error) => (IngressRouteSpec::default(), Some(error)),
    };
    let is_internal = |name: &String| INTERNAL_ENTRY_POINTS.contains(&name.as_str());
    if !spec.entry_points.is_empty() && spec.entry_points.iter().all(is_internal) {
        let message =
            "this IngressRoute is only for Traefik's own pages, and has no effect: delete it".to_owned();
        return builder.report_problem(&object.reference, INVALID_ROUTE_REASON, message);
    }
    if !spec.parent_refs.is_empty() {
        let message =
            "parentRefs is not supported, so this IngressRoute is not served: give its routes complete rules";
        return builder.report_refusal(&object.reference, INVALID_ROUTE_REASON, message.to_owned());
    }
    let entry_points = match object.unserved_class(classes) {
        Some(class) => Err(UnservedRouteError::OtherClass { class: class.to_string() }),
        None => select_entry_points(builder, object, &spec),
    };
    let mut tls_option = None;
    if let Some(ReferenceSpec { name, namespace }) = spec.tls.as_ref().map(|tls| &tls.options)
        && !name.is_empty()
    {
        match builder.traefik.check_reference(&object.name.namespace, namespace, name) {
            Ok(name) => tls_option = Some(name),
            Err(reference_error) => error = Some(reference_error),
        }
    }
    let routes = object.spec()["routes"].as_array().map_or(&[][..], Vec::as_slice);
    if routes.is_empty() {
        let message =
            error.as_ref().map_or_else(|| "this IngressRoute has no routes".to_owned(), ToString::to_string);
        builder.report_refusal(&object.reference, INVALID_ROUTE_REASON, message);
    }
    let translation =
        IngressRouteTranslation { object, entry_points, tls_option, error, is_left_to_traefik: false };
    let hosts =
        routes.iter().enumerate().flat_map(|(index, route)| translation.add_route(builder, index, route));
    let hosts: Vec<String> = hosts.collect();
    if translation.entry_points.as_ref().is_ok_and(|entry_points| entry_points.https) {
        translation.add_tls(builder, spec.tls.as_ref(), hosts);
    }
}

#[derive(Debug, thiserror::Error)]
enum UnservedRouteError {
    #[error(
        "Bramble does not serve the class {class}: remove it, or create an IngressClass with that name and the \
             controller bramble.io/ingress"
    )]
    OtherClass { class: String },
    #[error("it needs the entry point websecure, or the entry point web and no field tls")]
    NoEntryPoint,
    #[error("{0}")]
    LeftToTraefik(String),
}

fn select_entry_points(
    builder: &mut RoutingBuilder<'_>,
    object: &TraefikObject,
    spec: &IngressRouteSpec,
) -> Result<EntryPoints, UnservedRouteError> {
    let serves_all = spec.entry_points.is_empty();
    let (mut selected, mut others) = (EntryPoints { http: serves_all, https: serves_all }, Vec::new());
    for name in &spec.entry_points {
        match name.as_str() {
            "web" | "http" => selected.http = true,
            "websecure" | "https" => selected.https = true,
            other => others.push(other),
        }
    }
    selected.http &= spec.tls.is_none();
    if !selected.http && !selected.https {
        // Other entry points can be ports that only some clients reach, so their routes are not served on the usual ports.
        return Err(UnservedRouteError::NoEntryPoint);
    }
    if !others.is_empty() {
        let message =
            format!("only the entry points web and websecure are served, not {}", others.join(", "));
        builder.report_problem(&object.reference, "UnsupportedField", message);
    }
    Ok(selected)
}

struct IngressRouteTranslation<'a> {
    object: &'a TraefikObject,
    entry_points: Result<EntryPoints, UnservedRouteError>,
    tls_option: Option<NamespacedName>,
    /// A mistake that affects all routes.
    error: Option<TraefikError>,
    /// If true, only routes with access rules count, and only for the hosts of Ingresses.
    is_left_to_traefik: bool,
}

impl IngressRouteTranslation<'_> {
    /// Returns the hosts under which the route was added.
    fn add_route(&self, builder: &mut RoutingBuilder<'_>, index: usize, route: &Value) -> Vec<String> {
        let (text, rule) = parse_rule_of_route(self.object, route);
        let named_hosts = rule.expression.hosts();
        let has_hosts = named_hosts.is_some();
        let mut hosts = named_hosts.unwrap_or_else(|| [""].into());
        // The TLSOption of "Host(`a`) || Path(`/b`)" has to protect all routes of the host `a`, as it does in Traefik.
        if self.tls_option.is_some() {
            hosts.extend(rule.expression.mentioned_hosts());
        }
        let mut hosts: Vec<String> = hosts.into_iter().map(str::to_owned).collect();
        hosts.retain(|host| !self.is_left_to_traefik || builder.hosts.has_ingress_for(host));
        if self.is_left_to_traefik && hosts.is_empty() {
            return hosts;
        }
        let mut policy = RoutePolicy::default();
        let spec = self.add_middlewares(builder, route, &mut policy);
        let has_access_filters = policy.filters.iter().any(RequestFilter::restricts_access);
        let may_restrict = spec.is_err() || has_access_filters || self.tls_option.is_some();
        if self.is_left_to_traefik && !may_restrict {
            return Vec::new();
        }
        // Traefik may accept a rule with an unsupported matcher, and its service may be one that turns clients away.
        let keeps_requests = may_restrict
            || (self.entry_points.is_ok() && (rule.problem.is_none() || (has_hosts && !rule.is_malformed)));
        let action =
            match self.entry_points.as_ref().err().map(ToString::to_string).or(rule.problem.clone()) {
                Some(problem) => Err(TraefikError::Unusable(problem)),
                None => spec
                    .and_then(|spec| translate_services(builder, self.object, &spec.services, &mut policy)),
            };
        if let Err(error) = &action {
            let consequence = if keeps_requests {
                "all requests that it may match get an error"
            } else {
                "it is not served"
            };
            let message = format!("the route {:?} cannot be used, so {consequence}: {error}", text.trim());
            builder.report_refusal(&self.object.reference, INVALID_ROUTE_REASON, message);
        }
        if !keeps_requests {
            return Vec::new();
        }
        let priority = match route["priority"].as_i64().filter(|priority| *priority != 0) {
            // A malformed rule gets the highest priority, because the intended rule can be longer and so outrank other
            // routes.
            _ if rule.is_malformed && has_hosts => i64::MAX,
            Some(priority) => priority,
            None => text.len().try_into().unwrap_or(i64::MAX),
        };
        let is_protected = has_access_filters || action.is_err();
        let (policy, action) = action.map_or((RoutePolicy::default(), REFUSAL), |action| (policy, action));
        let route = TranslatedRoute {
            expression: Arc::new(rule.expression),
            index,
            priority,
            is_protected,
            policy: Arc::new(policy),
            action,
        };
        hosts.iter().for_each(|host| self.add_to_host(builder, host, &route));
        hosts
    }

    /// Parses a route, and adds the filters of its Middlewares to `policy`.
    fn add_middlewares(
        &self,
        builder: &mut RoutingBuilder<'_>,
        route: &Value,
        policy: &mut RoutePolicy,
    ) -> Result<RouteSpec, TraefikError> {
        self.error.clone().map_or(Ok(()), Err)?;
        let spec: RouteSpec = parse_fields(route, "it")?;
        if !["", "Rule"].contains(&spec.kind.as_str()) || !["", "v2", "v3"].contains(&spec.syntax.as_str()) {
            return Err(TraefikError::Unusable(
                "its kind has to be Rule, and its syntax v2 or v3".to_owned(),
            ));
        }
        if spec.observability.is_some() {
            report_ignored_fields(builder, &self.object.reference, "a route", &["observability"]);
        }
        let mut ids = Vec::new();
        for ReferenceSpec { name, namespace } in &spec.middlewares {
            let NamespacedName { namespace, name } =
                builder.traefik.check_reference(&self.object.name.namespace, namespace, name)?;
            ids.push(if name.contains('@') { name } else { format!("{namespace}-{name}{PROVIDER_SUFFIX}") });
        }
        match translate_middlewares(builder, &self.object.reference, &ids.join(","), policy).errors.pop() {
            Some(error) => Err(TraefikError::Unusable(error)),
            None => Ok(spec),
        }
    }

    fn add_to_host(&self, builder: &mut RoutingBuilder<'_>, host: &str, translated: &TranslatedRoute) {
        let TranslatedRoute { index, priority, is_protected, .. } = *translated;
        let rule = TraefikRule {
            expression: translated.expression.clone(),
            host: host.to_owned(),
            is_protected,
            has_only_path: false,
        };
        let matcher =
            RequestMatcher { rule: Some(rule), ..RequestMatcher::from_path(PathMatcher::from_prefix("/")) };
        let creation_time = self.object.object.metadata.creation_timestamp.as_ref().map(|time| time.0);
        let precedence = Reverse(matcher.precedence());
        let mut route = Route {
            owner: format!("ingressroute {}", self.object.name),
            kind: "IngressRoute",
            covers_nested_subdomains: false,
            excluded_hosts: Vec::new(),
            enables_regex: false,
            priority: None,
            protection: is_protected.then(|| ProtectedPath::new(&matcher.path)),
            matcher,
            policy: translated.policy.clone(),
            action: translated.action.clone(),
            order: RouteOrder {
                rank: RouteRank::Rule,
                precedence,
                creation_time,
                object: self.object.name.clone(),
                index,
            },
        };
        let entry_points =
            self.entry_points.as_ref().map_or(EntryPoints { http: true, https: true }, |ports| *ports);
        let hosts = [host.to_owned()];
        if !entry_points.http {
            builder.add_ingress_route(&hosts, &Arc::new(redirect_to_https(&route)), true);
        }
        route.set_priority(priority, host);
        if entry_points.http {
            builder.add_ingress_route(&hosts, &Arc::new(route), !entry_points.https);
        } else {
            builder.add_https_route(host, Arc::new(route));
        }
    }

    fn add_tls(&self, builder: &mut RoutingBuilder<'_>, spec: Option<&TlsSpec>, mut hosts: Vec<String>) {
        let owner = &self.object.reference;
        builder.traefik.tls_hosts.extend(hosts.iter().map(|host| TlsHost {
            host: host.clone(),
            owner: owner.clone(),
            option: self.tls_option.clone(),
        }));
        if hosts.is_empty() {
            return;
        }
        hosts.retain(|host| !host.is_empty());
        let mut request = TlsRequest::of_ingress(owner, hosts, IssuerOptions::default());
        let Some(spec) = spec else {
            if self.entry_points.as_ref().is_ok_and(|entry_points| !entry_points.http) {
                builder.tls_requests.push(request);
            }
            return;
        };
        if !["", "default"].contains(&spec.store.name.as_str()) {
            report_ignored_fields(builder, owner, "tls", &["store"]);
        }
        let domains =
            spec.domains.iter().flat_map(|domain| array_at(domain, "/sans").iter().chain([&domain["main"]]));
        request.options.domains = domains.filter_map(Value::as_str).map(str::to_lowercase).collect();
        request.options.has_resolver = !spec.cert_resolver.is_empty();
        // A rule such as `HostRegexp` names no host.
        if request.hosts.is_empty() && request.options.has_resolver && spec.secret_name.is_empty() {
            request.hosts.clone_from(&request.options.domains);
        }
        if !spec.secret_name.is_empty() {
            let secret = NamespacedName::new(&self.object.name.namespace, &spec.secret_name);
            return builder.add_ingress_certificate(request, secret);
        }
        if !request.options.has_resolver {
            builder
                .hosts
                .hosts_without_secret
                .extend(request.hosts.iter().map(|host| (host.clone(), owner.clone())));
        }
        builder.tls_requests.push(request);
    }
}

/// Returns the rule of an item of `routes` with its text.
fn parse_rule_of_route(object: &TraefikObject, route: &Value) -> (String, ParsedRule) {
    // If the name of the field is misspelled, the whole route is a malformed rule that still names the hosts.
    let text = route["match"].as_str().map_or_else(|| route.to_string(), str::to_owned);
    let syntax = match route["syntax"].as_str() {
        Some("v2") => RuleSyntax::V2,
        None | Some("") if object.is_of_former_group => RuleSyntax::V2,
        _ => RuleSyntax::V3,
    };
    let rule = parse_rule(&text, syntax);
    (text, rule)
}

pub(crate) fn hosts_of_ingress_route(object: &TraefikObject) -> Vec<String> {
    let mut hosts = Vec::new();
    for route in array_at(object.spec(), "/routes") {
        let (_, rule) = parse_rule_of_route(object, route);
        hosts.extend(rule.expression.mentioned_hosts().into_iter().map(str::to_owned));
    }
    hosts
}

/// An item of `routes`, before it is added to its hosts.
struct TranslatedRoute {
    expression: Arc<RuleExpression>,
    index: usize,
    priority: i64,
    is_protected: bool,
    policy: Arc<RoutePolicy>,
    action: RouteAction,
}

/// Redirects the requests without TLS for a route that needs TLS, where Traefik would answer 404.
fn redirect_to_https(route: &Route) -> Route {
    Route {
        protection: None,
        policy: Arc::new(RoutePolicy { https_redirect: HttpsRedirect::Always, ..RoutePolicy::default() }),
        action: RouteAction::Fail(StatusCode::NOT_FOUND, "This site is only served on the port for HTTPS."),
        order: RouteOrder { rank: RouteRank::Fallback, ..route.order.clone() },
        ..route.clone()
    }
}
