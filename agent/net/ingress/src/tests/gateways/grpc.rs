//! GRPCRoutes.

use http::{HeaderMap, HeaderValue, Method};
use ingress_server::IngressPorts;
use ingress_server::routing::request_matcher::RequestFacts;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{PORTS, condition, gateway, open_rule, route};
use crate::tests::fixture::{
    BuiltRoutes, TestObjects, TestProxy, build_routes, free_port, ingress, service, start_application,
};
use crate::translate::gateway::status::route_status;

fn grpc_route(name: &str, namespace: &str, rules: Value) -> Value {
    let mut route = route(name, namespace, json!({"rules": rules}));
    route["kind"] = "GRPCRoute".into();
    route
}

fn build_with_listener(objects: Vec<Value>) -> BuiltRoutes {
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80,
        "allowedRoutes": {"namespaces": {"from": "All"}}}]);
    build_routes(&TestObjects([gateway(listeners), service("web", &[]), objects].concat()), PORTS)
}

#[test]
fn most_specific_match_gets_the_call() {
    let beta = json!([{"name": "x-beta", "value": "1"}]);
    let matches = [
        ("all", json!({})),
        ("method", json!({"method": {"method": "AVeryLongMethodName"}})),
        ("service", json!({"method": {"service": ".shop.Cart"}})),
        ("service-header", json!({"method": {"service": "shop.Cart"}, "headers": beta})),
        ("service-method", json!({"method": {"service": "shop.Cart", "method": "Add"}})),
        ("regex", json!({"method": {"type": "RegularExpression", "service": "^v[12]$", "method": "Get.*"}})),
        (
            "unsupported",
            json!({"method": {"type": "RegularExpression", "service": "admin", "method": "(?!a).*"}}),
        ),
    ];
    let routes = matches.map(|(name, item)| grpc_route(name, "shop", json!([{"matches": [item]}])));
    let mut page = open_rule();
    page["matches"] = json!([{"path": {"type": "Exact", "value": "/shop.Cart/Add"}}]);
    let built =
        build_with_listener([&routes[..], &[route("page", "shop", json!({"rules": [page]}))]].concat());
    for (path, content_type, is_beta, expected) in [
        ("/other/Add", "application/grpc", false, Some("grpcroute shop/all")),
        ("/other/AVeryLongMethodName", "application/grpc", false, Some("grpcroute shop/method")),
        ("/shop.Cart/AVeryLongMethodName", "application/grpc", false, Some("grpcroute shop/service")),
        ("/shop.Cart/List", "application/grpc+proto", true, Some("grpcroute shop/service-header")),
        ("/shop.Cart/Add", "application/grpc", true, Some("grpcroute shop/service-method")),
        ("/shop.Carts/Add", "application/grpc", false, Some("grpcroute shop/all")),
        ("/v2/GetItem", "application/grpc", false, Some("grpcroute shop/regex")),
        ("/v2/ForGetItem", "application/grpc", false, Some("grpcroute shop/all")),
        ("/admin/Reset", "application/grpc", false, Some("grpcroute shop/unsupported")),
        ("/shop.Cart/Add", "application/grpc-web", false, Some("httproute shop/page")),
        ("/shop.Cart/List", "text/plain", false, None),
    ] {
        let mut headers = HeaderMap::new();
        headers.insert("content-type", HeaderValue::from_static(content_type));
        headers.insert("x-beta", u16::from(is_beta).into());
        let facts = RequestFacts {
            path,
            query: None,
            method: &Method::POST,
            headers: &headers,
            traefik: Default::default(),
        };
        let owner = built.table.ports[&80].find_route("a.test", &facts).map(|route| route.owner.as_str());
        assert_eq!(owner, expected, "{path} {content_type}");
    }
}

#[test]
fn grants_name_the_kind_of_route() {
    for (kind, expected) in
        [("HTTPRoute", ("False", "RefNotPermitted")), ("GRPCRoute", ("True", "ResolvedRefs"))]
    {
        let grant = json!({"kind": "ReferenceGrant", "metadata": {"namespace": "shop", "name": "g"}, "spec": {
            "from": [{"group": "gateway.networking.k8s.io", "kind": kind, "namespace": "other"}],
            "to": [{"group": "", "kind": "Service"}]}});
        let rules = json!([{"backendRefs": [{"name": "web", "port": 80, "namespace": "shop"}]}]);
        let built = build_with_listener(vec![grant, grpc_route("rpc", "other", rules)]);
        let status = route_status(&built.routes[0], Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(condition(&status["parents"][0]["conditions"], "ResolvedRefs"), expected, "{kind}");
    }
}

#[tokio::test]
async fn client_cannot_send_its_sign_in_to_a_grpc_server() {
    let ports = IngressPorts { http: free_port(), https: free_port() };
    let rules =
        json!([{"matches": [{"method": {"method": "auth"}}], "backendRefs": [{"name": "web", "port": 80}]}]);
    let mut calls = grpc_route("rpc", "shop", rules);
    calls["spec"]["hostnames"] = json!(["a"]);
    let site = ingress("site", &[("auth-url", "https://$host/oauth2/auth")], &[("a", "Prefix", "/", "web")]);
    let objects = [
        gateway(json!([{"name": "http", "protocol": "HTTP", "port": ports.http}])),
        vec![calls, site],
        service("web", &[start_application("web").await]),
    ];
    let proxy = TestProxy::start_on_ports(objects.concat(), ports);
    assert_eq!(proxy.get_with("a", "/secret", &[("content-type", "application/grpc")]).await.status, 500);
}

/// `hack/setup --test` installs Python's package `grpc`, so this runs with the tests that need root.
mod as_root {
    use std::process::Stdio;

    use base64::Engine;
    use base64::prelude::BASE64_STANDARD;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::process::Command;

    use super::*;
    use crate::tests::gateways::certificate;

    #[tokio::test]
    async fn real_client_calls_real_server_with_and_without_tls() {
        let mut python = Command::new("/usr/bin/python3")
            .args(["-c", include_str!("grpc_calls.py")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(python.stdout.take().unwrap()).lines();
        let server_port = lines.next_line().await.unwrap().expect("the port of the server").parse().unwrap();

        let rule = |service: &str, backends: Value, filters: Value| json!({"matches": [{"method": {"service": service}}], "backendRefs": backends, "filters": filters});
        let backend = |name: &str| json!([{"name": name, "port": 80}]);
        let header_filters = json!([
            {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "x-team", "value": "web"}]}},
            {"type": "ResponseHeaderModifier", "responseHeaderModifier": {"add": [{"name": "x-served", "value": "yes"}]}}]);
        let rules = json!([
            rule("shop.Cart", backend("web"), header_filters),
            rule("shop.MissingBackend", backend("missing"), json!([])),
            rule("shop.NoBackend", json!([]), json!([])),
            rule("shop.Unsupported", backend("web"), json!([{"type": "ExtensionRef"}])),
        ]);
        let ports = IngressPorts { http: free_port(), https: free_port() };
        let listeners = json!([{"name": "http", "protocol": "HTTP", "port": ports.http},
            {"name": "https", "protocol": "HTTPS", "port": ports.https, "tls": {"certificateRefs": [{"name": "a.test"}]}}]);
        let secret = certificate("a.test");
        let pem = BASE64_STANDARD.decode(secret["data"]["tls.crt"].as_str().unwrap()).unwrap();
        let objects = [
            gateway(listeners),
            vec![grpc_route("rpc", "shop", rules), secret],
            service("web", &[server_port]),
        ];
        let _proxy = TestProxy::start_on_ports(objects.concat(), ports);

        let settings =
            json!({"http": ports.http, "https": ports.https, "certificate": String::from_utf8(pem).unwrap()});
        python.stdin.take().unwrap().write_all(format!("{settings}\n").as_bytes()).await.unwrap();
        assert!(python.wait().await.unwrap().success());
    }
}
