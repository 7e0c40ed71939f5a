//! Tests of the classification of annotations.

use std::time::Duration;

use super::*;

fn parse(annotations: &[(&str, &str)]) -> IngressAnnotations {
    let mut ingress = Ingress::default();
    ingress.metadata.namespace = Some("shop".into());
    let pairs = annotations.iter().map(|(name, value)| {
        let prefix = if name.contains('.') { "" } else { "nginx.ingress.kubernetes.io/" };
        (format!("{prefix}{name}"), (*value).to_owned())
    });
    ingress.metadata.annotations = Some(pairs.collect());
    IngressAnnotations::parse(&ingress, None)
}

#[test]
fn common_annotations_are_read() {
    let parsed = parse(&[
        ("proxy-body-size", "8m"),
        ("proxy-read-timeout", "600"),
        ("rewrite-target", "/$2"),
        ("permanent-redirect", "https://new.example$request_uri"),
        ("whitelist-source-range", "10.0.0.0/8, 192.168.1.7"),
        ("auth-type", "basic"),
        ("auth-secret", "users"),
        ("affinity", "cookie"),
        ("session-cookie-name", "route"),
        ("enable-cors", "true"),
        ("cors-allow-origin", "https://a.example, https://b.example"),
        ("cert-manager.io/cluster-issuer", "letsencrypt"),
    ]);
    assert_eq!(parsed.problems, []);
    assert_eq!(parsed.policy.max_body_bytes, Some(8 << 20));
    assert_eq!(parsed.policy.timeouts.read, Duration::from_secs(600));
    assert_eq!(parsed.rewrite_target.as_deref(), Some("/$2"));
    assert_eq!(parsed.redirect.unwrap().status, StatusCode::MOVED_PERMANENTLY);
    assert_eq!(parsed.policy.client_addresses.allowed.unwrap()[1], "192.168.1.7/32".parse().unwrap());
    assert_eq!(parsed.basic_auth.unwrap().secret, NamespacedName::new("shop", "users"));
    assert_eq!(parsed.policy.affinity.unwrap().name, "route");
    assert_eq!(parsed.policy.cors.unwrap().allowed_origins.len(), 2);
    assert_eq!(parsed.policy.https_redirect, HttpsRedirect::ForTlsHosts);
    assert_eq!(parse(&[("proxy-body-size", "0")]).policy.max_body_bytes, None);
    assert_eq!(parse(&[("ssl-redirect", "false")]).policy.https_redirect, HttpsRedirect::Never);
    let forced = parse(&[("force-ssl-redirect", "true"), ("ssl-redirect", "false")]);
    assert_eq!(forced.policy.https_redirect, HttpsRedirect::Always);
}

/// The annotations in the manual of ingress-nginx 1.15 that are not implemented and open nothing if they are ignored.
const HARMLESS_NGINX: &str = "
    affinity-canary-behavior affinity-mode auth-always-set-cookie auth-cache-duration auth-cache-key auth-keepalive
    auth-keepalive-requests auth-keepalive-share-vars auth-keepalive-timeout auth-method auth-proxy-set-headers
    auth-request-redirect auth-response-headers auth-signin auth-signin-redirect-param auth-tls-error-page
    auth-tls-pass-certificate-to-upstream auth-tls-verify-depth canary-by-cookie canary-by-header canary-by-header-pattern
    canary-by-header-value canary-weight canary-weight-total client-body-buffer-size connection-proxy-header custom-headers
    custom-http-errors default-backend disable-proxy-intercept-errors enable-access-log enable-opentelemetry
    enable-opentracing enable-rewrite-log fastcgi-index fastcgi-params-configmap http2-push-preload
    limit-rate limit-rate-after load-balance
    mirror-host mirror-request-body mirror-target modsecurity-transaction-id opentelemetry-operation-name
    opentelemetry-trust-incoming-span opentracing-trust-incoming-span preserve-trailing-slash proxy-buffer-size
    proxy-buffering proxy-buffers-number proxy-busy-buffers-size proxy-cookie-domain proxy-cookie-path proxy-http-version
    proxy-max-temp-file-size proxy-next-upstream proxy-next-upstream-timeout proxy-next-upstream-tries proxy-redirect-from
    proxy-redirect-to proxy-request-buffering proxy-ssl-ciphers proxy-ssl-name proxy-ssl-protocols proxy-ssl-secret
    proxy-ssl-server-name proxy-ssl-verify-depth relative-redirects service-upstream
    session-cookie-change-on-failure session-cookie-conditional-samesite-none ssl-ciphers ssl-prefer-server-ciphers
    stream-snippet upstream-hash-by upstream-hash-by-subset upstream-hash-by-subset-size use-port-in-redirects";

const HARMLESS_OTHERS: &str = "
    traefik.ingress.kubernetes.io/router.rulesyntax
    traefik.ingress.kubernetes.io/router.observability.traceVerbosity traefik.ingress.kubernetes.io/service.sticky.cookie
    traefik.ingress.kubernetes.io/router.respondingtimeouts.readtimeout traefik.ingress.kubernetes.io/rate-limit
    ingress.kubernetes.io/proxy-body-size ingress.kubernetes.io/ssl-redirect
    nginx.org/client-max-body-size nginx.org/websocket-services haproxy.org/timeout-server haproxy.org/rate-limit-requests
    projectcontour.io/response-timeout alb.ingress.kubernetes.io/target-type kubernetes.io/ingress.global-static-ip-name";

#[test]
fn harmless_annotations_are_served_with_an_event() {
    let names = HARMLESS_NGINX.split_whitespace().chain(HARMLESS_OTHERS.split_whitespace());
    let switches = [
        ("enable-modsecurity", "False"),
        ("enable-global-auth", "false"),
        ("proxy-ssl-verify", "off"),
        ("traefik.ingress.kubernetes.io/router.pathmatcher", "PathPrefix"),
        ("traefik.frontend.rule.type", "PathPrefixStrip"),
        ("ingress.kubernetes.io/rewrite-target", "/"),
        ("auth-url", ""),
        ("traefik.ingress.kubernetes.io/router.entrypoints", ""),
        ("rate-limit-window", "1m"),
        ("client_max_body_size", "1g"),
        ("use-forwarded-headers", "true"),
        ("server-snippet", "location /upload { client_max_body_size 1g; }"),
        ("server-snippet", "location ~* \\.css$ { expires 1d; add_header Cache-Control public; }"),
        (
            "server-snippets",
            "location / { proxy_set_header Upgrade $http_upgrade; proxy_set_header Host $host; }",
        ),
        ("server-snippet", "location ~ ^/\\.well-known/(?!acme-challenge) { return 301 /index.php$uri; }"),
        ("configuration-snippet", "if ($http_origin ~ a) { set $cors 1; } if ($cors) { add_header A b; }"),
        ("configuration-snippet", "if ($request_method = 'OPTIONS') { add_header A b; return 204; }"),
        ("configuration-snippet", "proxy_buffer_size 8k; if ($http_origin) { add_header Vary Origin; }"),
    ];
    for annotation in names.map(|name| (name, "1")).chain(switches) {
        let parsed = parse(&[annotation]);
        assert_eq!((parsed.refusal, parsed.problems.len()), (None, 1), "{annotation:?}");
        assert!(parsed.problems[0].message.contains(annotation.0), "{:?}", parsed.problems);
        assert!(!parsed.problems[0].is_refusal, "{annotation:?}");
    }
    assert_eq!(parse(&[("auth-tls-secret", "shop/ca"), ("auth-tls-verify-client", "off")]).refusal, None);
}

#[test]
fn waiver_switches_off_implemented_access_rules() {
    for (name, value) in [("auth-url", "http://auth"), ("auth-tls-secret", "ca"), ("ssl-passthrough", "true")]
    {
        let is_active = |parsed: IngressAnnotations| {
            parsed.forward_auth.is_some() || parsed.client_certificate.is_some() || parsed.has_passthrough
        };
        assert!(is_active(parse(&[(name, value)])), "{name}");
        assert!(
            !is_active(parse(&[(name, value), (WAIVER_ANNOTATION, &format!("{NGINX_DOMAIN}/{name}"))])),
            "{name}"
        );
    }
}

#[test]
fn hsts_is_the_default_only_for_the_class_nginx() {
    let nginx = ("kubernetes.io/ingress.class", "nginx");
    for (annotations, expected) in [
        (&[][..], None),
        (&[nginx], Some("max-age=31536000")),
        (&[nginx, ("hsts", "false")], None),
        (
            &[("hsts", "true"), ("hsts-include-subdomains", "true")],
            Some("max-age=31536000; includeSubDomains"),
        ),
        (&[("nginx.org/hsts-max-age", "0"), ("hsts-preload", "true")], Some("max-age=0; preload")),
    ] {
        assert_eq!(
            parse(annotations).policy.hsts,
            expected.map(http::HeaderValue::from_static),
            "{annotations:?}"
        );
    }
}

#[test]
fn annotations_of_other_programs_are_not_reported() {
    for key in [
        "kubernetes.io/ingress.class",
        "kubernetes.io/ingress.provider",
        "kubernetes.io/tls-acme",
        "external-dns.alpha.kubernetes.io/hostname",
        "meta.helm.sh/release-name",
        "not-nginx.org/auth",
    ] {
        assert_eq!(parse(&[(key, "x")]).problems, [], "{key}");
    }
}

#[test]
fn annotations_that_may_restrict_access_refuse_requests_until_they_are_waived() {
    use RefusalScope::{Hosts, Paths};
    for (name, value, scope) in [
        ("auth-url", "auth.example", Paths),
        ("auth-url", "http://$http_x_auth/verify", Paths),
        ("auth-url", "http://auth.example/$cookie_a", Paths),
        ("auth-snippet", "deny all;", Paths),
        ("auth-tls-secret", "other/ca", Hosts),
        ("auth-tls-match-cn", "CN=me", Hosts),
        ("auth-tls-verify-client", "on", Hosts),
        ("auth-type", "digest", Paths),
        ("traefik.ingress.kubernetes.io/router.priority", "high", Paths),
        ("auth-secret", "users", Paths),
        ("whitelist-source-range", "10.0.0.0/33", Paths),
        ("whitelist-source-range", "", Paths),
        ("denylist-source-range", "home", Paths),
        ("enable-global-auth", "true", Paths),
        ("enable-modsecurity", "true", Paths),
        ("enable-owasp-core-rules", "True", Paths),
        ("modsecurity-snippet", "SecRuleEngine On", Paths),
        ("proxy-ssl-verify", "on", Paths),
        ("ssl-passthrough", "yes", Paths),
        ("annotation-of-a-later-version", "x", Paths),
        ("configuration-snippet", "allow 10.9.9.0/24;\ndeny all;", Paths),
        ("configuration-snippet", "add_header A b; if ($http_x != y) { return 403; }", Paths),
        ("configuration-snippet", "add_header A 'b'; deny all", Paths),
        ("configuration-snippet", "rewrite ^/.well-known|^/admin /denied last;", Paths),
        ("configuration-snippet", "more_clear_input_headers X-User-*;", Paths),
        ("configuration-snippet", "set $x 1; if ($x) { return 403; }", Paths),
        ("configuration-snippet", "set $proxy_upstream_name maintenance;", Paths),
        ("configuration-snippet", "if ($request_method = POST) { return 204; }", Paths),
        ("configuration-snippet", "if ($request_method = OPTIONS) { return 405; }", Paths),
        ("configuration-snippet", "if ($uri ~ ^/admin) { return 302 /; }", Paths),
        ("configuration-snippet", "rewrite ^/admin$ /denied last;", Paths),
        ("configuration-snippet", "rewrite ^/(.*)$ /public/$1 redirect;", Paths),
        ("ingress.kubernetes.io/rewrite-target", "/public", Paths),
        ("traefik.ingress.kubernetes.io/rule-type", "Path", Paths),
        ("server-snippet", "location /admin { access_log off; }", Hosts),
        ("server-snippet", "location /admin { proxy_set_header X-User ''; }", Hosts),
        ("server-snippet", "location ~ ^/.well-known/(?!acme) { deny all; }", Hosts),
        ("server-snippet", "location /admin { allow 10.0.0.0/8; deny all; }", Hosts),
        ("server-snippet", "location ~ ^/(?!public) { deny all; }", Hosts),
        ("server-snippet", "location /admin { return 200 'no'; }", Hosts),
        ("server-snippet", "location /.well-known { auth_basic x; }", Hosts),
        ("traefik.ingress.kubernetes.io/router.entrypoints", "internal", Paths),
        ("traefik.ingress.kubernetes.io/router.pathmatcher", "Path", Paths),
        ("traefik.ingress.kubernetes.io/whitelist-source-range", "10.0.0.0/8", Paths),
        ("traefik.frontend.auth.basic", "me:x", Paths),
        ("ingress.kubernetes.io/auth-type", "basic", Paths),
        ("nginx.org/basic-auth-secret", "users", Paths),
        ("nginx.org/server-snippets", "deny all;", Hosts),
        ("nginx.com/jwt-key", "key", Paths),
        ("haproxy.org/allow-list", "10.0.0.0/8", Paths),
        ("haproxy-ingress.github.io/allowlist-source-range", "10.0.0.0/8", Paths),
        ("konghq.com/plugins", "key-auth", Paths),
        ("alb.ingress.kubernetes.io/inbound-cidrs", "10.0.0.0/8", Paths),
        ("ingress.pomerium.io/policy", "[]", Paths),
        ("zalando.org/skipper-filter", "basicAuth()", Paths),
    ] {
        let key = if name.contains('.') { name.to_owned() } else { format!("{NGINX_DOMAIN}/{name}") };
        let parsed = parse(&[(name, value), (WAIVER_ANNOTATION, "example.com/other")]);
        assert_eq!(parsed.refusal, Some(scope), "{name}: {value}");
        let advice = format!("add {key} to the annotation {WAIVER_ANNOTATION}");
        assert!(parsed.problems[0].message.ends_with(&advice), "{:?}", parsed.problems);
        assert!(parsed.problems[0].is_refusal, "{name}: {value}");
        let waived = parse(&[(name, value), (WAIVER_ANNOTATION, &format!("example.com/other, {key}"))]);
        assert!(waived.refusal.is_none() && !waived.problems.is_empty(), "{name}: {value}");
    }
    assert!(parse(&[("auth-type", "basic")]).refusal.is_some());
    assert!(parse(&[("auth-type", "basic"), ("auth-secret", "other/users")]).refusal.is_some());
}

#[test]
fn invalid_tuning_is_reported_and_served() {
    let parsed = parse(&[("proxy-read-timeout", "soon")]);
    assert_eq!(parsed.refusal, None);
    assert_eq!(
        parsed.problems[0].message,
        "the annotation nginx.ingress.kubernetes.io/proxy-read-timeout is \"soon\", but has to be a number"
    );
}

#[test]
fn clients_have_to_be_in_both_allow_lists() {
    let parsed = parse(&[
        ("allowlist-source-range", "10.1.0.0/16, 192.0.2.1"),
        ("whitelist-source-range", "10.0.0.0/8"),
    ]);
    assert_eq!(parsed.policy.client_addresses.allowed, Some(vec!["10.1.0.0/16".parse().unwrap()]));
}

#[test]
fn annotations_select_http_or_https() {
    const ENTRY_POINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
    for (annotation, https_redirect, is_http_only) in [
        (("force-ssl-redirect", "True"), HttpsRedirect::Always, false),
        (("ssl-redirect", "FALSE"), HttpsRedirect::Never, false),
        ((ENTRY_POINTS, "websecure"), HttpsRedirect::Always, false),
        ((ENTRY_POINTS, "web, websecure"), HttpsRedirect::ForTlsHosts, false),
        ((ENTRY_POINTS, "web"), HttpsRedirect::Never, true),
        (("traefik.ingress.kubernetes.io/router.tls", "true"), HttpsRedirect::Always, false),
        (("kubernetes.io/ingress.allow-http", "false"), HttpsRedirect::Always, false),
        (("ingress.kubernetes.io/force-ssl-redirect", "true"), HttpsRedirect::Always, false),
    ] {
        let parsed = parse(&[annotation]);
        assert_eq!(parsed.problems, []);
        assert_eq!(
            (parsed.policy.https_redirect, parsed.is_http_only),
            (https_redirect, is_http_only),
            "{annotation:?}"
        );
    }
}

#[test]
fn tls_on_the_entry_point_for_http_does_not_publish_the_ingress_on_the_other_one() {
    for (name, value, refusal) in
        [("tls", "true", None), ("tls.options", "clients", Some(RefusalScope::Paths))]
    {
        let parsed = parse(&[
            ("traefik.ingress.kubernetes.io/router.entrypoints", "web"),
            (&format!("traefik.ingress.kubernetes.io/router.{name}"), value),
        ]);
        assert_eq!(
            (parsed.is_http_only, parsed.policy.https_redirect, parsed.refusal),
            (true, HttpsRedirect::Always, refusal)
        );
        assert!(
            parsed.problems[0].message.contains("needs the entry point websecure"),
            "{:?}",
            parsed.problems
        );
    }
}
