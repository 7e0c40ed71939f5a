//! Translates the Middlewares of Traefik that an Ingress names into filters.
//!
//! A Middleware that is missing, or has a kind or field that is neither implemented nor known to be harmless, makes the
//! routes of the Ingress answer with an error.

mod headers;
mod limits;
mod specs;

use std::sync::Arc;

use http::{HeaderName, Method, StatusCode};
use ingress_server::auth::password_file::{BasicAuth, PasswordFile};
use ingress_server::routing::backend::BackendHost;
use ingress_server::routing::filters::RequestFilter;
use ingress_server::routing::filters::forward_auth::{
    AuthCookies, AuthDenial, AuthUrl, ForwardAuth, IdentityHeader, header_templates,
};
use ingress_server::routing::filters::path_change::PathChange;
use ingress_server::routing::filters::redirects::{RedirectFilter, UrlChange};
use ingress_server::routing::filters::request_limit::RequestLimit;
use ingress_server::routing::filters::request_template::RequestTemplate;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::request_matcher::compile_regex;
use ingress_server::routing::route_policy::RoutePolicy;
use ingress_server::routing::url_path::normalize_rule_path;
use k8s_openapi::api::core::v1::ObjectReference;
use regex::Regex;
use resources::rules::traefik_middlewares::{
    MIDDLEWARES_ANNOTATION, MiddlewareReferenceError, TraefikMiddleware, resolve_middlewares,
};
use serde_json::Value;

use self::headers::HeadersSpec;
use self::limits::{in_flight_rule, rate_rule};
use self::specs::{
    AddPrefixSpec, AllowListSpec, BasicAuthSpec, ForwardAuthSpec, MiddlewareError, RedirectRegexSpec,
    RedirectSchemeSpec, ReplacePathRegexSpec, ReplacePathSpec, StripPrefixRegexSpec, StripPrefixSpec,
    parse_spec,
};
use super::authentication::{check_users, find_auth_backend};
use crate::translate::annotations::{IngressAnnotations, RefusalScope, WAIVER_ANNOTATION, parse_network};
use crate::translate::routing_builder::{RoutingBuilder, SecretProblem};
use crate::translate::traefik::objects::TraefikKind;

/// Kinds without which no client gets further.
const HARMLESS_KINDS: [&str; 6] = ["circuitBreaker", "compress", "contentType", "errors", "grpcWeb", "retry"];
/// The headers that Traefik sends to an authentication service, apart from those about the client.
const AUTH_HEADERS: [(&str, &str); 2] =
    [("x-forwarded-method", "$request_method"), ("x-forwarded-uri", "$request_uri")];

/// Why some Middlewares of a list cannot be used.
pub(crate) struct MiddlewareErrors {
    pub errors: Vec<String>,
    exceeds_limit: bool,
}

/// Adds the filters of the usable Middlewares to `policy`. `references` has the form of `router.middlewares`.
pub(crate) fn translate_middlewares(
    builder: &mut RoutingBuilder<'_>,
    owner: &ObjectReference,
    references: &str,
    policy: &mut RoutePolicy,
) -> MiddlewareErrors {
    let objects = builder.traefik.objects.clone();
    let middlewares = objects.of_kind(TraefikKind::Middleware).iter().map(|object| TraefikMiddleware {
        namespace: &object.name.namespace,
        name: &object.name.name,
        spec: object.spec(),
    });
    let namespace = owner.namespace.as_deref().unwrap_or_default();
    let resolved = resolve_middlewares(references, namespace, &middlewares.collect::<Vec<_>>());
    let exceeds_limit = matches!(resolved.last(), Some(Err(MiddlewareReferenceError::TooMany(_))));
    let mut translation = MiddlewareTranslation { builder, ingress: owner, policy };
    let failures = resolved.into_iter().filter_map(|found| match found {
        Ok(middleware) => translation.add_middleware(middleware).err().map(|error| error.to_string()),
        Err(error) => Some(error.to_string()),
    });
    let mut errors: Vec<String> = failures.collect();
    errors.dedup();
    MiddlewareErrors { errors, exceeds_limit }
}

/// Adds the filters of `router.middlewares` to the policy of the annotations, or sets their refusal.
pub(super) fn add_middlewares(
    builder: &mut RoutingBuilder<'_>,
    ingress: &ObjectReference,
    annotations: &mut IngressAnnotations,
) {
    let Some(annotation) = annotations.middlewares.take().filter(|list| !list.references.is_empty()) else {
        return;
    };
    let MiddlewareErrors { errors, exceeds_limit } =
        translate_middlewares(builder, ingress, &annotation.references, &mut annotations.policy);
    // The Middlewares after the limit may be usable and restrict access, so the waiver does not cover them.
    let is_waived = annotation.is_waived && !exceeds_limit;
    for error in &errors {
        if is_waived {
            let message = format!(
                "{error}. The Ingress is served without it, because {WAIVER_ANNOTATION} names {MIDDLEWARES_ANNOTATION}"
            );
            builder.report_problem(ingress, "InvalidMiddleware", message);
        } else {
            let message = format!(
                "{error}. It may restrict access, so all requests for the paths of this Ingress get an error. To serve \
                 them without it, remove it from the annotation {MIDDLEWARES_ANNOTATION}, or from its chain"
            );
            builder.report_refusal(ingress, "InvalidMiddleware", message);
            annotations.refusal = Some(RefusalScope::Paths);
            annotations.policy.filters.clear();
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("the Middleware {0} {1}")]
struct NamedMiddlewareError(NamespacedName, MiddlewareError);

struct MiddlewareTranslation<'a, 'b> {
    builder: &'a mut RoutingBuilder<'b>,
    ingress: &'a ObjectReference,
    policy: &'a mut RoutePolicy,
}

impl MiddlewareTranslation<'_, '_> {
    fn add_middleware(&mut self, middleware: TraefikMiddleware<'_>) -> Result<(), NamedMiddlewareError> {
        let name = NamespacedName::new(middleware.namespace, middleware.name);
        let kind = middleware.kind().ok_or(MiddlewareError::NotOneKind);
        let result = kind.and_then(|(kind, settings)| self.add_kind(&name, kind, settings));
        result.map_err(|error| NamedMiddlewareError(name, error))
    }

    fn add_kind(
        &mut self,
        name: &NamespacedName,
        kind: &str,
        settings: &Value,
    ) -> Result<(), MiddlewareError> {
        let filter = match kind {
            "headers" => {
                let spec: HeadersSpec = parse_spec(settings)?;
                if let Some(field) = spec.ignored_field() {
                    self.report_ignored(name, field);
                }
                self.policy.filters.extend(spec.into_filters()?);
                return Ok(());
            }
            "buffering" => {
                let limit: Option<i64> = parse_spec(&settings["maxRequestBodyBytes"])?;
                let limit = limit.and_then(|limit| u64::try_from(limit).ok()).filter(|limit| *limit > 0);
                self.policy.max_body_bytes = self.policy.max_body_bytes.into_iter().chain(limit).min();
                self.report_ignored(name, "buffering, apart from maxRequestBodyBytes,");
                return Ok(());
            }
            "rateLimit" | "inFlightReq" => {
                for field in
                    ["sourceCriterion", "redis"].into_iter().filter(|field| !settings[field].is_null())
                {
                    self.report_ignored(name, field);
                }
                let rule = if kind == "rateLimit" { rate_rule(settings)? } else { in_flight_rule(settings)? };
                let Some(rule) = rule else { return Ok(()) };
                // Each Ingress gets its own zone, because Traefik counts requests separately for each router.
                let ingress = [&self.ingress.namespace, &self.ingress.name]
                    .map(|part| part.as_deref().unwrap_or_default());
                let zone = format!("{} {name}", ingress.join("/")).into();
                RequestFilter::Limit(RequestLimit { zone, rule, exempt_networks: Vec::new() })
            }
            _ if HARMLESS_KINDS.contains(&kind) => {
                self.report_ignored(name, kind);
                return Ok(());
            }
            "basicAuth" => self.basic_auth(name, parse_spec(settings)?)?,
            "forwardAuth" => self.forward_auth(name, parse_spec(settings)?)?,
            "ipAllowList" | "ipWhiteList" => allow_list(parse_spec(settings)?)?,
            "redirectScheme" => redirect_scheme(parse_spec(settings)?)?,
            "redirectRegex" => {
                let RedirectRegexSpec { regex, replacement, permanent } = parse_spec(settings)?;
                let change = UrlChange::Regex(parse_regex(&regex)?, replacement);
                RequestFilter::Redirect(RedirectFilter { change, is_permanent: permanent })
            }
            _ => RequestFilter::Path(path_change(kind, settings)?),
        };
        self.policy.filters.push(filter);
        Ok(())
    }

    fn report_ignored(&mut self, name: &NamespacedName, setting: &str) {
        let message = format!(
            "{setting} in the Middleware {name} is not supported and has no effect: remove it, or configure it in the \
             application"
        );
        self.builder.report_problem(self.ingress, "UnsupportedMiddleware", message);
    }

    fn basic_auth(
        &mut self,
        name: &NamespacedName,
        spec: BasicAuthSpec,
    ) -> Result<RequestFilter, MiddlewareError> {
        if spec.secret.is_empty() {
            return Err(MiddlewareError::invalid("secret", "the name of a Secret in its namespace"));
        }
        let user_header = Some(&spec.header_field).filter(|name| !name.is_empty());
        let user_header = user_header.map(|name| parse_header_name(name)).transpose()?;
        let secret = NamespacedName::new(&name.namespace, &spec.secret);
        let users = self.builder.secret(&secret).and_then(|object| {
            PasswordFile::from_traefik_secret(&object)
                .ok_or_else(|| SecretProblem::NoMiddlewareUsers(secret.clone()))
        });
        let users = check_users(self.builder, self.ingress, &secret.to_string(), users);
        // The default realm is the same as in Traefik, because browsers save passwords by realm.
        let realm = if spec.realm.is_empty() { "traefik".to_owned() } else { spec.realm };
        let auth = BasicAuth { realm, users };
        Ok(RequestFilter::BasicAuth { auth, removes_credentials: spec.remove_header, user_header })
    }

    fn forward_auth(
        &mut self,
        name: &NamespacedName,
        spec: ForwardAuthSpec,
    ) -> Result<RequestFilter, MiddlewareError> {
        if spec.forward_body {
            return Err(MiddlewareError::invalid("forwardBody", "false"));
        }
        if !spec.tls.ca_secret.is_empty() || !spec.tls.cert_secret.is_empty() {
            let expected =
                "without caSecret and certSecret: use the service's http:// address, or insecureSkipVerify";
            return Err(MiddlewareError::invalid("tls", expected));
        }
        let url = AuthUrl::parse(spec.address.trim(), |path| Some(RequestTemplate::from_text(path)));
        let url = url.ok_or_else(|| {
            MiddlewareError::invalid(
                "address",
                "a URL such as http://authelia.auth.svc/api/authz/forward-auth",
            )
        })?;
        let mut backend = find_auth_backend(self.builder, self.ingress, &url, &name.namespace);
        if let (Some(backend), Some((host, _))) = (&mut backend, url.host_and_port())
            && url.uses_tls
            && !spec.tls.insecure_skip_verify
        {
            let (name, external_port) =
                backend.external_host().map_or((host, None), |(name, port)| (name, Some(port)));
            backend.host = Some(Arc::new(BackendHost {
                name: name.to_owned(),
                external_port,
                verifies_certificate: true,
            }));
        }
        let location_prefix = match url.authority.as_ref().filter(|_| !spec.preserve_location_header) {
            Some(authority) => format!("{}://{authority}", if url.uses_tls { "https" } else { "http" }),
            None => String::new(),
        };
        let parse_names = |names: &[String]| {
            names.iter().map(|name| parse_header_name(name)).collect::<Result<Vec<_>, _>>()
        };
        let pattern = Some(&spec.auth_response_headers_regex).filter(|pattern| !pattern.is_empty());
        let sign_in_url = Some(&spec.auth_signin_url).filter(|url| !url.is_empty());
        Ok(RequestFilter::ForwardAuth(Arc::new(ForwardAuth {
            url,
            backend,
            method: (!spec.preserve_request_method).then_some(Method::GET),
            client_headers: parse_names(&spec.auth_request_headers)?,
            request_headers: header_templates(&AUTH_HEADERS),
            identity_headers: parse_names(&spec.auth_response_headers)?
                .into_iter()
                .map(IdentityHeader::from_name)
                .collect(),
            identity_header_pattern: pattern
                .map(|pattern| parse_regex(&format!("(?i){pattern}")))
                .transpose()?,
            sign_in_url: sign_in_url.map(|url| RequestTemplate::from_text(url)),
            denial: AuthDenial::Response { location_prefix },
            cookies: AuthCookies::Named(spec.add_auth_cookies_to_response),
            is_alternative: false,
        })))
    }
}

fn allow_list(spec: AllowListSpec) -> Result<RequestFilter, MiddlewareError> {
    if spec.ip_strategy.depth > 0 || !spec.ip_strategy.excluded_ips.is_empty() {
        let expected = "removed: add the proxies in front of the nodes to bramble.io/trusted-proxies of the IngressClass instead";
        return Err(MiddlewareError::invalid("ipStrategy", expected));
    }
    let networks: Option<Vec<_>> = spec.source_range.iter().map(|text| parse_network(text.trim())).collect();
    let networks = networks.filter(|networks| !networks.is_empty());
    let networks = networks.ok_or_else(|| {
        MiddlewareError::invalid("sourceRange", "a list of networks such as 192.168.1.0/24")
    })?;
    let status = match spec.reject_status_code {
        0 => Some(StatusCode::FORBIDDEN),
        code => StatusCode::from_u16(code).ok().filter(|status| !status.is_informational()),
    };
    let status =
        status.ok_or_else(|| MiddlewareError::invalid("rejectStatusCode", "a status such as 404"))?;
    Ok(RequestFilter::AllowList { networks, status, is_own: true })
}

fn redirect_scheme(spec: RedirectSchemeSpec) -> Result<RequestFilter, MiddlewareError> {
    if !["http", "https"].contains(&spec.scheme.as_str()) {
        return Err(MiddlewareError::invalid("scheme", "http or https"));
    }
    let port = spec.port.as_str().map_or_else(|| spec.port.to_string(), str::to_owned);
    let port = Some(port).filter(|port| !port.is_empty() && !spec.port.is_null());
    let port =
        port.map(|port| port.parse()).transpose().map_err(|_| MiddlewareError::invalid("port", "a port"))?;
    let change = UrlChange::Scheme { uses_tls: spec.scheme == "https", port };
    Ok(RequestFilter::Redirect(RedirectFilter { change, is_permanent: spec.permanent }))
}

fn path_change(kind: &str, settings: &Value) -> Result<PathChange, MiddlewareError> {
    Ok(match kind {
        "stripPrefix" => {
            let prefixes = parse_spec::<StripPrefixSpec>(settings)?.prefixes;
            PathChange::StripPrefix(prefixes.iter().map(|prefix| normalize_rule_path(prefix)).collect())
        }
        "stripPrefixRegex" => {
            let patterns = parse_spec::<StripPrefixRegexSpec>(settings)?.regex;
            PathChange::StripPrefixRegex(
                patterns.iter().map(|text| parse_regex(text.trim())).collect::<Result<_, _>>()?,
            )
        }
        "addPrefix" => PathChange::AddPrefix(parse_spec::<AddPrefixSpec>(settings)?.prefix),
        "replacePath" => PathChange::Replace(parse_spec::<ReplacePathSpec>(settings)?.path),
        "replacePathRegex" => {
            let ReplacePathRegexSpec { regex, replacement } = parse_spec(settings)?;
            PathChange::ReplaceRegex(parse_regex(regex.trim())?, replacement.trim().to_owned())
        }
        _ => return Err(MiddlewareError::UnsupportedKind(kind.to_owned())),
    })
}

fn parse_regex(pattern: &str) -> Result<Regex, MiddlewareError> {
    compile_regex(pattern)
        .map_err(|_| MiddlewareError::invalid(&format!("{pattern:?}"), "a valid regular expression"))
}

fn parse_header_name(name: &str) -> Result<HeaderName, MiddlewareError> {
    name.trim().parse().map_err(|_| MiddlewareError::invalid(&format!("{name:?}"), "the name of a header"))
}
