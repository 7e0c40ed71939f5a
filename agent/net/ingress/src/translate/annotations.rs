//! Reads the annotations of ingress controllers, which many charts set.
//!
//! Each of them is implemented, or is known to be harmless, or makes the routes of its Ingress answer with an error. An
//! invalid access rule has that effect too. In all cases but the first, the Ingress gets an event.

mod catalog;
mod client_certificates;
mod forward_auth;
mod snippet;
mod snippet_syntax;
#[cfg(test)]
mod tests;
mod traefik_service;
mod traffic;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use http::header::{AUTHORIZATION, COOKIE};
use http::{HeaderName, StatusCode};
use ingress_server::auth::password_file::PasswordSecretFormat;
use ingress_server::routing::backend_protocol::BackendProtocol;
use ingress_server::routing::canary::CanaryRule;
use ingress_server::routing::cors::CorsPolicy;
use ingress_server::routing::filters::RequestFilter;
use ingress_server::routing::filters::forward_auth::ForwardAuth;
use ingress_server::routing::filters::headers::HeadersFilter;
use ingress_server::routing::namespaced_name::NamespacedName;
use ingress_server::routing::route_policy::{ClientAddressRules, CookieAffinity, HttpsRedirect, RoutePolicy};
use ingress_server::routing::url_path::UrlRedirect;
use k8s_openapi::api::networking::v1::Ingress;
use resources::rules::ingress_classes::{AdoptedClass, KUBERNETES_PATH_MATCHING, PATH_MATCHING_ANNOTATION};
use resources::rules::traefik_middlewares::MIDDLEWARES_ANNOTATION;

use self::catalog::{AnnotationDialect, NGINX_DOMAIN, is_harmless, is_listed, refusal_scope, split_key};
pub(crate) use self::catalog::{RefusalScope, TRAEFIK_PREFIX};
pub(crate) use self::client_certificates::ClientCertificateAnnotations;
use self::forward_auth::ForwardAuthAnnotations;
pub(crate) use self::snippet::is_connection_header;
use self::snippet::{SnippetLocation, apply_snippet};
pub(crate) use self::traefik_service::is_tls_port;
use self::traffic::{HstsAnnotations, LimitAnnotations, read_canary_annotation};
use self::values::{
    common_networks, parse_bool, parse_header_value, parse_networks, parse_number, parse_path,
    parse_redirect_code, parse_seconds, parse_size,
};
pub(crate) use self::values::{parse_list, parse_network};

/// Lists the annotations without which the user wants an Ingress to be served, separated by commas.
pub(crate) const WAIVER_ANNOTATION: &str = "bramble.io/ignore-annotations";

/// Annotations that have no effect if the waiver names them, although they are implemented.
const WAIVABLE_NAMES: &str = "auth-url auth-tls-secret ssl-passthrough";

/// What the annotations of an Ingress say.
#[derive(Debug, Default)]
pub(crate) struct IngressAnnotations {
    pub policy: RoutePolicy,
    pub uses_regex: bool,
    pub rewrite_target: Option<String>,
    pub redirect: Option<UrlRedirect>,
    pub basic_auth: Option<BasicAuthAnnotations>,
    pub forward_auth: Option<ForwardAuth>,
    /// `proxy-ssl-verify` is off, so an external host in `auth-url` can have any certificate.
    pub skips_auth_tls_verification: bool,
    pub middlewares: Option<MiddlewareAnnotation>,
    /// Traefik's `router.tls.options`.
    pub tls_option: Option<String>,
    /// Traefik's `router.tls.certresolver`.
    pub has_resolver: bool,
    /// The names in Traefik's `router.tls.domains`.
    pub tls_domains: Vec<String>,
    pub backend_protocol: Option<BackendProtocol>,
    pub server_aliases: Vec<String>,
    pub redirects_from_www: bool,
    pub client_certificate: Option<ClientCertificateAnnotations>,
    pub has_passthrough: bool,
    /// A canary has no routes. It gets a part of the requests for the same rules of another Ingress.
    pub canary: Option<CanaryRule>,
    /// The Ingress names only the entry point for HTTP of Traefik.
    pub is_http_only: bool,
    /// The Ingress was written for Traefik, where the prefix `/admin` also matches `/admin.php`.
    pub has_text_prefixes: bool,
    /// The routes match whole segments of paths despite `has_text_prefixes`. Their access rules still cover the text prefixes.
    pub matches_segments: bool,
    /// The Ingress has the class or an annotation of Traefik, which uses TLS for some ports of Services.
    has_traefik_defaults: bool,
    /// The Ingress has the class of ingress-nginx, which ignores Traefik's priorities and annotations of Services.
    pub is_for_nginx: bool,
    /// The names of the annotations of ingress-nginx that are in effect although the Ingress has the class of Traefik.
    pub activated_nginx_names: Vec<String>,
    /// Traefik's `router.priority`.
    pub priority: Option<i64>,
    /// The Ingress has an annotation for client certificates, which may be switched off.
    pub reserves_certificate_headers: bool,
    /// The paths that snippets refuse or redirect, in the order in which they are tried.
    pub locations: Vec<SnippetLocation>,
    /// Set if an annotation that may restrict access is invalid or not supported.
    pub refusal: Option<RefusalScope>,
    pub problems: Vec<AnnotationProblem>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BasicAuthAnnotations {
    pub secret: NamespacedName,
    pub format: PasswordSecretFormat,
    pub realm: String,
}

/// Traefik's `router.middlewares`.
#[derive(Debug)]
pub(crate) struct MiddlewareAnnotation {
    /// Names such as `default-redirect@kubernetescrd`, separated by commas.
    pub references: String,
    /// True if the Ingress is served without the middlewares that cannot be used.
    pub is_waived: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AnnotationProblem {
    pub reason: &'static str,
    pub message: String,
    /// Whether requests get an error because of the annotation.
    pub is_refusal: bool,
}

impl AnnotationProblem {
    fn ignored(keys: &str) -> Self {
        let message = format!("these annotations are not supported and have no effect: {keys}");
        Self { reason: "UnsupportedAnnotation", message, is_refusal: false }
    }
}

/// Why an annotation has no effect.
enum AnnotationError {
    /// The value is invalid, and the default is safe. The text says what is expected.
    Invalid(String),
    InvalidAccessRule(String),
    /// The catalog says whether the annotation can be ignored.
    Unsupported,
    /// The snippet has these directives, which may restrict access.
    UnsupportedDirectives(BTreeSet<String>),
}

impl AnnotationError {
    fn invalid(expected: &str) -> Self {
        Self::Invalid(expected.to_owned())
    }
}

/// Settings that belong together, but are spread over several annotations.
#[derive(Default)]
struct PartialSettings {
    class: Option<AdoptedClass>,
    ssl_redirect: Option<bool>,
    force_ssl_redirect: bool,
    /// An annotation of another controller forbids requests without TLS.
    requires_tls: bool,
    /// Traefik serves the Ingress only with TLS, on whichever entry points it names.
    has_router_tls: bool,
    permanent_redirect: Option<String>,
    permanent_redirect_code: Option<StatusCode>,
    temporal_redirect: Option<String>,
    temporal_redirect_code: Option<StatusCode>,
    has_basic_auth: bool,
    auth_secret: Option<String>,
    auth_format: PasswordSecretFormat,
    auth_realm: Option<String>,
    forward_auth: ForwardAuthAnnotations,
    limits: LimitAnnotations,
    hsts: HstsAnnotations,
    has_affinity: bool,
    affinity: CookieAffinity,
    has_cors: bool,
    cors: CorsPolicy,
    /// The harmless annotations and directives that have no effect.
    ignored: Vec<String>,
}

impl IngressAnnotations {
    /// An Ingress whose class is neither `nginx` nor `traefik` is read as one of `default_class`.
    pub fn parse(ingress: &Ingress, default_class: Option<AdoptedClass>) -> Self {
        let (mut parsed, mut partial) = (Self::default(), PartialSettings::default());
        let no_annotations = BTreeMap::new();
        let annotations = ingress.metadata.annotations.as_ref().unwrap_or(&no_annotations);
        let waived = waived_annotations(ingress);
        let verify_client = annotations.get(&format!("{NGINX_DOMAIN}/auth-tls-verify-client"));
        let has_client_certificates_off = verify_client.is_some_and(|value| value.trim() == "off");
        let is_active = |name: &str| {
            let key = format!("{NGINX_DOMAIN}/{name}");
            annotations.get(&key).is_some_and(|value| !value.trim().is_empty())
                && !waived.contains(&key.as_str())
        };
        partial.class = AdoptedClass::of_ingress(ingress).or(default_class);
        let is_for_traefik = partial.class == Some(AdoptedClass::Traefik);
        parsed.has_text_prefixes = is_for_traefik || annotations.contains_key(MIDDLEWARES_ANNOTATION);
        parsed.is_for_nginx = partial.class == Some(AdoptedClass::Nginx);
        parsed.has_traefik_defaults = is_for_traefik
            || (!parsed.is_for_nginx && annotations.keys().any(|key| key.starts_with(TRAEFIK_PREFIX)));
        match annotations.get(PATH_MATCHING_ANNOTATION).map(|value| value.trim()) {
            Some(KUBERNETES_PATH_MATCHING) => parsed.matches_segments = true,
            Some(value) => {
                let error = AnnotationError::invalid(KUBERNETES_PATH_MATCHING);
                parsed.report_error(PATH_MATCHING_ANNOTATION, value, &error, RefusalScope::Paths, &waived);
            }
            None => {}
        }
        let has_auth_url = is_active("auth-url");
        parsed.client_certificate =
            (is_active("auth-tls-secret") && !has_client_certificates_off).then(Default::default);
        let canary = annotations.get(&format!("{NGINX_DOMAIN}/canary"));
        parsed.canary =
            canary.is_some_and(|value| parse_bool(value.trim()).unwrap_or(false)).then(Default::default);
        let namespace = ingress.metadata.namespace.as_deref().unwrap_or_default();
        for (key, value) in annotations {
            let Some((dialect, name)) = split_key(key) else { continue };
            let (name, value) = (name.to_lowercase(), value.trim());
            parsed.reserves_certificate_headers |= name.starts_with("auth-tls-");
            let result = match (dialect, name.as_str()) {
                (_, "configuration-snippet" | "server-snippet" | "location-snippets" | "server-snippets") => {
                    parsed.read_snippet(key, value, &mut partial)
                }
                (AnnotationDialect::IngressNginx, name)
                    if is_listed(WAIVABLE_NAMES, name) && waived.contains(&key.as_str()) =>
                {
                    partial.ignored.push(key.clone());
                    Ok(())
                }
                (AnnotationDialect::IngressNginx, name)
                    if has_auth_url && ForwardAuthAnnotations::includes(name) =>
                {
                    partial.forward_auth.read(name, value)
                }
                (AnnotationDialect::IngressNginx, "proxy-ssl-verify")
                    if has_auth_url && is_harmless(dialect, &name, value) =>
                {
                    parsed.skips_auth_tls_verification = true;
                    Ok(())
                }
                // Many examples have this line. Traefik ignores it, and here it would turn each path into `/`.
                (AnnotationDialect::IngressNginx, "rewrite-target") if is_for_traefik && value == "/" => {
                    partial.ignored.push(key.clone());
                    Ok(())
                }
                (_, name) if HstsAnnotations::includes(name) => partial.hsts.read(name, value),
                (AnnotationDialect::IngressNginx, name) => {
                    match (&mut parsed.client_certificate, &mut parsed.canary) {
                        (Some(settings), _) if name.starts_with("auth-tls-") => {
                            settings.read(name, value, namespace)
                        }
                        (_, Some(rule)) if name.starts_with("canary-") => {
                            read_canary_annotation(rule, name, value)
                        }
                        _ if name.starts_with("limit-") => partial.limits.read(name, value),
                        _ => parsed.read_nginx_annotation(name, value, &mut partial),
                    }
                }
                (AnnotationDialect::Other, _) if key == MIDDLEWARES_ANNOTATION => {
                    let references = value.to_owned();
                    let is_waived = waived.contains(&MIDDLEWARES_ANNOTATION);
                    parsed.middlewares = Some(MiddlewareAnnotation { references, is_waived });
                    Ok(())
                }
                (AnnotationDialect::Other, "router.tls.options")
                    if !value.is_empty() && !waived.contains(&key.as_str()) =>
                {
                    parsed.tls_option = Some(value.to_owned());
                    partial.has_router_tls = true;
                    Ok(())
                }
                (AnnotationDialect::Other, name) => parsed.read_other_annotation(name, value, &mut partial),
            };
            let is_disabled = has_client_certificates_off
                && dialect == AnnotationDialect::IngressNginx
                && name.starts_with("auth-tls-");
            let is_foreign = is_for_traefik && dialect == AnnotationDialect::IngressNginx;
            match result {
                Ok(()) if is_foreign && !partial.ignored.contains(key) => {
                    parsed.activated_nginx_names.push(name)
                }
                Ok(()) => {}
                Err(AnnotationError::Unsupported) if is_disabled || is_harmless(dialect, &name, value) => {
                    partial.ignored.push(key.clone());
                }
                Err(error) => parsed.report_error(key, value, &error, refusal_scope(&name), &waived),
            }
        }
        // The application may trust these headers, so clients must not set them while no service does.
        if !has_auth_url
            && let Some(names) = annotations.get(&format!("{NGINX_DOMAIN}/auth-response-headers"))
        {
            let mut filter = HeadersFilter::default();
            let names = parse_list(names).filter_map(|name| name.parse::<HeaderName>().ok());
            // `Authorization` and `Cookie` stay, because some applications need them for their own sign-in.
            filter.request.remove.extend(names.filter(|name| ![AUTHORIZATION, COOKIE].contains(name)));
            parsed.policy.filters.push(RequestFilter::Headers(Arc::new(filter)));
        }
        let secret_key = format!("{NGINX_DOMAIN}/auth-secret");
        let has_auth_type = annotations.contains_key(&format!("{NGINX_DOMAIN}/auth-type"));
        if let Some(secret) = partial.auth_secret.as_ref().filter(|_| !has_auth_type) {
            let error = AnnotationError::InvalidAccessRule("used with auth-type".to_owned());
            parsed.report_error(&secret_key, secret, &error, RefusalScope::Paths, &waived);
        }
        parsed.complete(partial, &NamespacedName::from_metadata(&ingress.metadata));
        parsed
    }

    /// Whether some clients must not reach the application.
    pub fn restricts_access(&self) -> bool {
        self.restricts_requests() || self.policy.client_addresses != ClientAddressRules::default()
    }

    /// Whether there are access rules that the proxy can only apply if it decrypts the requests.
    pub fn restricts_requests(&self) -> bool {
        self.refusal.is_some()
            || self.policy.basic_auth.is_some()
            || self.policy.client_certificate.is_some()
            || self.policy.filters.iter().any(RequestFilter::restricts_access)
    }

    /// Reports an annotation that has no effect, and refuses requests if it may restrict access.
    fn report_error(
        &mut self,
        key: &str,
        value: &str,
        error: &AnnotationError,
        scope: RefusalScope,
        waived: &[&str],
    ) {
        let (reason, problem) = match error {
            AnnotationError::Invalid(expected) | AnnotationError::InvalidAccessRule(expected) => {
                ("InvalidAnnotation", format!("is {value:?}, but has to be {expected}"))
            }
            AnnotationError::Unsupported => ("UnsupportedAnnotation", "is not supported".to_owned()),
            AnnotationError::UnsupportedDirectives(names) => {
                ("UnsupportedAnnotation", format!("has directives that are not supported ({})", join(names)))
            }
        };
        let (is_harmless, is_waived) = (matches!(error, AnnotationError::Invalid(_)), waived.contains(&key));
        let consequence = if is_harmless {
            String::new()
        } else if is_waived {
            format!(": the Ingress is served, because {WAIVER_ANNOTATION} names it")
        } else {
            self.refusal = self.refusal.max(Some(scope));
            let refused = match scope {
                RefusalScope::Paths => "paths",
                RefusalScope::Hosts => "hosts",
            };
            format!(
                ": it may restrict access, so all requests for the {refused} of this Ingress get an error. To serve them \
                 without this protection, add {key} to the annotation {WAIVER_ANNOTATION}"
            )
        };
        let message = format!("the annotation {key} {problem}{consequence}");
        self.problems.push(AnnotationProblem { reason, message, is_refusal: !is_harmless && !is_waived });
    }

    fn read_snippet(
        &mut self,
        key: &str,
        text: &str,
        partial: &mut PartialSettings,
    ) -> Result<(), AnnotationError> {
        let identity_headers = &mut partial.forward_auth.snippet_headers;
        let skipped = apply_snippet(text, &mut self.policy, &mut self.locations, identity_headers)
            .ok_or_else(|| AnnotationError::InvalidAccessRule("valid configuration of nginx".to_owned()))?;
        if !skipped.harmless.is_empty() {
            partial.ignored.push(format!("parts of {key} ({})", join(&skipped.harmless)));
        }
        if skipped.unsupported.is_empty() {
            Ok(())
        } else {
            Err(AnnotationError::UnsupportedDirectives(skipped.unsupported))
        }
    }

    /// Reads the annotations with which other controllers select HTTP or HTTPS, and the order of rules.
    fn read_other_annotation(
        &mut self,
        name: &str,
        value: &str,
        partial: &mut PartialSettings,
    ) -> Result<(), AnnotationError> {
        let has_item = |names: [&str; 2]| parse_list(value).any(|item| names.contains(&item));
        let (has_http, has_https) = (has_item(["web", "http"]), has_item(["websecure", "https"]));
        let parse_switch = || parse_bool(value).map_err(|_| AnnotationError::Unsupported);
        match name {
            // Both annotations only select the controller. The chart of GitLab sets `provider`.
            "class" | "provider" => {}
            // Only the usual entry points are accepted, because others can be ports that only some clients reach.
            "router.entrypoints" | "frontend-entry-points" if has_http || has_https => {
                self.is_http_only = !has_https;
                partial.requires_tls |= !has_http;
            }
            "router.priority" | "priority" | "traefik.frontend.priority"
                if !self.is_for_nginx && !value.is_empty() =>
            {
                let priority =
                    value.parse().map_err(|_| AnnotationError::InvalidAccessRule("a number".to_owned()))?;
                // For Traefik, 0 selects the default.
                self.priority = Some(priority).filter(|priority| *priority != 0);
            }
            "redirect-entry-point" if has_https => partial.requires_tls = true,
            "router.tls" => partial.has_router_tls |= value.is_empty() || parse_switch()?,
            "force-ssl-redirect" | "redirect-to-https" => partial.requires_tls |= parse_switch()?,
            "allow-http" => partial.requires_tls |= !parse_switch()?,
            // Traefik serves such a router only with TLS.
            "router.tls.certresolver" => {
                partial.has_router_tls = true;
                self.has_resolver = !value.is_empty();
            }
            _ if name.starts_with("router.tls.domains.") => {
                partial.has_router_tls = true;
                self.tls_domains.extend(parse_list(value).map(str::to_lowercase));
            }
            _ => return Err(AnnotationError::Unsupported),
        }
        Ok(())
    }

    fn read_nginx_annotation(
        &mut self,
        name: &str,
        value: &str,
        partial: &mut PartialSettings,
    ) -> Result<(), AnnotationError> {
        let policy = &mut self.policy;
        match name {
            "ssl-redirect" => partial.ssl_redirect = Some(parse_bool(value)?),
            "force-ssl-redirect" => partial.force_ssl_redirect = parse_bool(value)?,
            "permanent-redirect" => partial.permanent_redirect = Some(value.to_owned()),
            "permanent-redirect-code" => partial.permanent_redirect_code = Some(parse_redirect_code(value)?),
            "temporal-redirect" => partial.temporal_redirect = Some(value.to_owned()),
            "temporal-redirect-code" => partial.temporal_redirect_code = Some(parse_redirect_code(value)?),
            "from-to-www-redirect" => self.redirects_from_www = parse_bool(value)?,
            "app-root" => policy.app_root = Some(parse_path(value)?),
            "rewrite-target" => {
                self.rewrite_target = Some(value.to_owned()).filter(|target| !target.is_empty())
            }
            "use-regex" => self.uses_regex = parse_bool(value)?,
            "server-alias" => self.server_aliases = parse_list(value).map(str::to_lowercase).collect(),
            "proxy-body-size" => policy.max_body_bytes = parse_size(value)?,
            "proxy-connect-timeout" => policy.timeouts.connect = parse_seconds(value)?,
            "proxy-read-timeout" => policy.timeouts.read = parse_seconds(value)?,
            "proxy-send-timeout" => policy.timeouts.send = parse_seconds(value)?,
            "backend-protocol" => match BackendProtocol::from_annotation(value) {
                Some(protocol) => self.backend_protocol = Some(protocol),
                None => return Err(AnnotationError::invalid("HTTP, HTTPS, GRPC or GRPCS")),
            },
            "upstream-vhost" => policy.upstream_host = Some(parse_header_value(value)?),
            "x-forwarded-prefix" => policy
                .request_headers
                .set
                .push((HeaderName::from_static("x-forwarded-prefix"), parse_header_value(value)?)),
            "whitelist-source-range" | "allowlist-source-range" => {
                let (networks, allowed) = (parse_networks(value)?, &mut policy.client_addresses.allowed);
                // With both names, a client has to be in both lists.
                *allowed = Some(match allowed.take() {
                    Some(others) => common_networks(&networks, &others),
                    None => networks,
                });
            }
            "denylist-source-range" => policy.client_addresses.denied = parse_networks(value)?,
            "auth-type" if value == "basic" => partial.has_basic_auth = true,
            "auth-type" => return Err(AnnotationError::InvalidAccessRule("basic".to_owned())),
            "auth-secret" => partial.auth_secret = Some(value.to_owned()),
            "auth-secret-type" => match value {
                "auth-file" => partial.auth_format = PasswordSecretFormat::File,
                "auth-map" => partial.auth_format = PasswordSecretFormat::Map,
                _ => return Err(AnnotationError::invalid("auth-file or auth-map")),
            },
            "auth-realm" => partial.auth_realm = Some(value.to_owned()),
            "satisfy" if ["any", "all"].contains(&value) => policy.satisfies_any = value == "any",
            "satisfy" => return Err(AnnotationError::invalid("any or all")),
            // The value was read before the options of the canary.
            "canary" => return parse_bool(value).map(|_| ()),
            "ssl-passthrough" => {
                self.has_passthrough = parse_bool(value).map_err(|_| AnnotationError::Unsupported)?
            }
            _ => return partial.read_cors_or_affinity(name, value),
        }
        Ok(())
    }

    fn complete(&mut self, partial: PartialSettings, ingress: &NamespacedName) {
        let namespace = ingress.namespace.as_str();
        if !partial.ignored.is_empty() {
            self.problems.push(AnnotationProblem::ignored(&partial.ignored.join(", ")));
        }
        let requires_tls = partial.requires_tls || self.has_passthrough;
        self.is_http_only &= !requires_tls;
        if self.is_http_only && partial.has_router_tls {
            let message =
                "router.tls needs the entry point websecure: add it to router.entrypoints".to_owned();
            self.problems.push(AnnotationProblem { reason: "InvalidAnnotation", message, is_refusal: true });
            // No handshake would check the TLSOption for requests from a proxy that has ended TLS.
            if self.tls_option.is_some() {
                self.refusal.get_or_insert(RefusalScope::Paths);
            }
        }
        if self.has_passthrough {
            self.backend_protocol.get_or_insert(BackendProtocol::Http1OverTls);
        }
        self.policy.limits = partial.limits.into_limits(ingress);
        self.policy.hsts = partial.hsts.into_value(partial.class == Some(AdoptedClass::Nginx));
        // Traefik serves a host with a certificate also without TLS.
        let has_redirect = partial.ssl_redirect.unwrap_or(partial.class != Some(AdoptedClass::Traefik));
        self.policy.https_redirect = if partial.force_ssl_redirect || requires_tls || partial.has_router_tls {
            HttpsRedirect::Always
        } else if !has_redirect || self.is_http_only {
            HttpsRedirect::Never
        } else {
            HttpsRedirect::ForTlsHosts
        };
        let permanent = partial.permanent_redirect.map(|target| UrlRedirect {
            target,
            status: partial.permanent_redirect_code.unwrap_or(StatusCode::MOVED_PERMANENTLY),
            rewrite_pattern: None,
        });
        let temporary = partial.temporal_redirect.map(|target| UrlRedirect {
            target,
            status: partial.temporal_redirect_code.unwrap_or(StatusCode::FOUND),
            rewrite_pattern: None,
        });
        self.redirect = temporary.or(permanent);
        self.policy.affinity = partial.has_affinity.then_some(partial.affinity);
        self.policy.cors = partial.has_cors.then_some(partial.cors);
        self.forward_auth = partial.forward_auth.complete(&mut self.policy);
        if partial.has_basic_auth {
            let secret = partial.auth_secret.unwrap_or_default();
            let secret = match secret.split_once('/') {
                Some((namespace, name)) => NamespacedName::new(namespace, name),
                None => NamespacedName::new(namespace, &secret),
            };
            // Another namespace's Secret could belong to someone else.
            if secret.name.is_empty() || secret.namespace != namespace {
                self.refusal = self.refusal.max(Some(RefusalScope::Paths));
                let message = format!(
                    "the annotation {NGINX_DOMAIN}/auth-secret is \"{secret}\", but has to be the name of a Secret in the \
                     namespace of the Ingress: all requests for its paths get an error"
                );
                self.problems.push(AnnotationProblem {
                    reason: "InvalidAnnotation",
                    message,
                    is_refusal: true,
                });
            }
            let realm = partial.auth_realm.unwrap_or_else(|| "Authentication Required".to_owned());
            self.basic_auth = Some(BasicAuthAnnotations { secret, format: partial.auth_format, realm });
        }
    }
}

impl PartialSettings {
    fn read_cors_or_affinity(&mut self, name: &str, value: &str) -> Result<(), AnnotationError> {
        let (cors, affinity) = (&mut self.cors, &mut self.affinity);
        match name {
            "enable-cors" => self.has_cors = parse_bool(value)?,
            "cors-allow-origin" => cors.allowed_origins = parse_list(value).map(str::to_owned).collect(),
            "cors-allow-methods" => value.clone_into(&mut cors.allowed_methods),
            "cors-allow-headers" => value.clone_into(&mut cors.allowed_headers),
            "cors-expose-headers" => value.clone_into(&mut cors.exposed_headers),
            "cors-allow-credentials" => cors.allows_credentials = parse_bool(value)?,
            "cors-max-age" => cors.max_age_seconds = parse_number(value)?,
            "affinity" if value == "cookie" => self.has_affinity = true,
            "affinity" => return Err(AnnotationError::invalid("cookie")),
            "session-cookie-name" => value.clone_into(&mut affinity.name),
            "session-cookie-path" => value.clone_into(&mut affinity.path),
            "session-cookie-domain" => affinity.domain = Some(value.to_owned()),
            // Browsers prefer `Max-Age` if a cookie has both.
            "session-cookie-max-age" | "session-cookie-expires" => {
                affinity.max_age_seconds = Some(parse_number(value)?);
            }
            "session-cookie-secure" => affinity.is_secure = parse_bool(value)?,
            "session-cookie-samesite" => affinity.same_site = Some(value.to_owned()),
            _ => return Err(AnnotationError::Unsupported),
        }
        Ok(())
    }
}

pub(crate) fn waived_annotations(ingress: &Ingress) -> Vec<&str> {
    let list = ingress.metadata.annotations.as_ref().and_then(|all| all.get(WAIVER_ANNOTATION));
    list.into_iter().flat_map(|list| parse_list(list)).collect()
}

fn join(names: &BTreeSet<String>) -> String {
    names.iter().map(String::as_str).collect::<Vec<_>>().join(", ")
}
