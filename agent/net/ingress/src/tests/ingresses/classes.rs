//! The classes of ingress-nginx and Traefik.

use std::sync::Arc;

use ingress_server::routing::backend_protocol::BackendProtocol;
use ingress_server::routing::route_policy::HttpsRedirect;
use ingress_server::routing::table::RouteAction;
use resources::rules::ingress_classes::INGRESS_CONTROLLER_NAME;
use serde_json::{Value, json};

use super::middlewares::middleware;
use super::{PORTS, find_route};
use crate::tests::fixture::{BuiltRoutes, TestObjects, build_routes, ingress, service};
use crate::translate::ingress_routes::ingress_owner;

const OWN: (&str, &str) = ("bramble", INGRESS_CONTROLLER_NAME);
const TRAEFIK: &str = "traefik.io/ingress-controller";

fn class((name, controller): (&str, &str)) -> Value {
    json!({"kind": "IngressClass", "metadata": {"name": name}, "spec": {"controller": controller}})
}

#[test]
fn class_is_adopted_while_its_controller_has_no_ingress_class() {
    let mut by_name = ingress("web", &[], &[("a", "Prefix", "/", "web")]);
    let mut by_annotation = by_name.clone();
    by_name["spec"]["ingressClassName"] = "traefik".into();
    by_annotation["metadata"]["annotations"]["kubernetes.io/ingress.class"] = "traefik".into();
    for (classes, is_served, reasons) in [
        (&[OWN][..], true, &["ClassAdopted"][..]),
        (&[OWN, ("nginx", "k8s.io/ingress-nginx")], true, &["ClassAdopted"]),
        (&[OWN, ("traefik", TRAEFIK)], false, &["ClassOfOtherController"]),
        (&[OWN, ("traefik", "example.com/other")], false, &["ClassOfOtherController"]),
        (&[OWN, ("my-release", TRAEFIK)], false, &["ClassOfOtherController"]),
        (&[("traefik", INGRESS_CONTROLLER_NAME)], true, &[]),
        (&[], false, &[]),
    ] {
        let classes: Vec<Value> = classes.iter().copied().map(class).collect();
        let parsed: Vec<_> =
            classes.iter().map(|class| Arc::new(serde_json::from_value(class.clone()).unwrap())).collect();
        for web in [&by_name, &by_annotation] {
            assert_eq!(
                ingress_owner(&serde_json::from_value(web.clone()).unwrap(), &parsed).is_served_by_nodes(),
                is_served,
                "{classes:?}"
            );
            let objects = [vec![web.clone()], classes.clone(), service("web", &[])].concat();
            let problems = build_routes(&TestObjects(objects), PORTS).problems;
            assert_eq!(
                problems.iter().map(|problem| problem.reason).collect::<Vec<_>>(),
                reasons,
                "{classes:?}"
            );
        }
    }
    by_name["status"] = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}});
    let objects = [vec![by_name, class(OWN), class(("traefik", TRAEFIK))], service("web", &[])].concat();
    assert_eq!(build_routes(&TestObjects(objects), PORTS).problems, [], "the other controller works");
}

#[test]
fn sites_are_refused_while_global_rules_of_their_controller_are_not_replaced() {
    for (rules, middlewares, other_class, expected) in [
        ("nginx", "", None, &["nginx"][..]),
        ("traefik", "", None, &["bramble", "nginx"]),
        ("traefik", "", Some(("traefik", TRAEFIK)), &[]),
        ("nginx,traefik", "default-lan@kubernetescrd", None, &[]),
    ] {
        let mut own = class(OWN);
        own["metadata"]["annotations"] =
            json!({"bramble.io/global-access-rules": rules, "bramble.io/default-middlewares": middlewares});
        let lan = middleware("default", "lan", &json!({"ipAllowList": {"sourceRange": ["10.0.0.0/8"]}}));
        let mut objects = [vec![own, lan], service("web", &[])].concat();
        objects.extend(other_class.map(class));
        let mut names = vec!["bramble", "nginx"];
        for &name in &names {
            let mut web = ingress(name, &[], &[(name, "Prefix", "/", "web")]);
            web["spec"]["ingressClassName"] = name.into();
            objects.push(web);
        }
        let built = build_routes(&TestObjects(objects), PORTS);
        names.retain(|host| {
            matches!(find_route(&built, 80, host, "/").unwrap().action, RouteAction::Fail(..))
        });
        assert_eq!(names, expected, "{rules}");
        assert_eq!(built.problems.iter().any(|problem| problem.is_refusal), !names.is_empty(), "{rules}");
    }
}

#[test]
fn ingresses_keep_the_defaults_of_their_controller() {
    for (class, redirect, has_rewrite) in
        [("traefik", HttpsRedirect::Never, false), ("nginx", HttpsRedirect::ForTlsHosts, true)]
    {
        let mut web = ingress("web", &[("rewrite-target", "/")], &[("a", "Prefix", "/app", "web")]);
        web["spec"]["ingressClassName"] = class.into();
        let built = build_routes(&TestObjects(vec![web]), PORTS);
        let policy = &find_route(&built, 80, "a", "/app").unwrap().policy;
        assert_eq!((policy.https_redirect, policy.rewrite.is_some()), (redirect, has_rewrite), "{class}");
    }
}

/// Builds an Ingress for a Service with one port, and with annotations whose names follow `service.`.
fn build_with_service(
    mut web: Value,
    class: &str,
    port: &Value,
    annotations: &[(&str, &str)],
) -> BuiltRoutes {
    web["spec"]["ingressClassName"] = class.into();
    web["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"]["number"] =
        port["port"].clone();
    let mut service = service("web", &[]).remove(0);
    service["spec"]["ports"] = json!([port]);
    for (name, value) in annotations {
        service["metadata"]["annotations"][format!("traefik.ingress.kubernetes.io/service.{name}")] =
            (*value).into();
    }
    build_routes(&TestObjects(vec![web, service]), PORTS)
}

fn backend_protocol(built: &BuiltRoutes) -> Option<BackendProtocol> {
    let RouteAction::Forward(backends) = &find_route(built, 80, "a", "/")?.action else { return None };
    Some(backends[0].protocol)
}

#[test]
fn services_select_the_protocol_as_in_traefik() {
    use BackendProtocol::{Http1, Http1OverTls, Http2, Http2OverTls};
    let (http, https) = (json!({"port": 80}), json!({"port": 443}));
    for (class, port, scheme, expected) in [
        ("traefik", &http, "", Http1),
        ("traefik", &https, "", Http1OverTls),
        ("traefik", &json!({"port": 8443, "name": "https-ui"}), "", Http1OverTls),
        ("traefik", &https, "http", Http1),
        ("traefik", &http, "h2c", Http2),
        ("traefik", &json!({"port": 80, "appProtocol": "grpc"}), "https", Http2OverTls),
        ("bramble", &http, "https", Http1OverTls),
        ("bramble", &https, "", Http1),
        ("nginx", &https, "https", Http1),
    ] {
        let web = ingress("web", &[], &[("a", "Prefix", "/", "web")]);
        let built = build_with_service(web, class, port, &[("serversScheme", scheme)]);
        assert_eq!(
            (backend_protocol(&built), built.problems.len()),
            (Some(expected), 0),
            "{class} {port} {scheme}"
        );
    }
}

#[test]
fn other_annotations_of_services_are_reported_or_refused() {
    for (name, waiver, is_served) in [
        ("sticky.cookie", "", true),
        ("serverstransport", "", true),
        ("serversscheme", "", true),
        ("middlewares", "", false),
        ("middlewares", "traefik.ingress.kubernetes.io/service.middlewares", true),
    ] {
        let mut web = ingress("web", &[], &[("a", "Prefix", "/", "web"), ("b", "Prefix", "/", "web")]);
        web["metadata"]["annotations"]["bramble.io/ignore-annotations"] = waiver.into();
        let built = build_with_service(web, "traefik", &json!({"port": 80}), &[(name, "x")]);
        let [problem] = &built.problems[..] else { panic!("{:?}", built.problems) };
        assert!(
            problem.message.starts_with("in the Service web") && problem.message.contains(name),
            "{problem:?}"
        );
        assert_eq!(
            (backend_protocol(&built).is_some(), problem.is_refusal),
            (is_served, !is_served),
            "{name}"
        );
    }
}
