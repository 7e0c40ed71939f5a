//! Walks the definitions that the add-on installs. Each field changes the routes, or is reported and not served.

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method};
use ingress_server::routing::request_matcher::RequestFacts;
use ingress_server::routing::table::RouteAction;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{PORTS, certificate, is_forwarded};
use crate::tests::fixture::{BuiltRoutes, TestObjects, build_routes, service};
use crate::translate::gateway::status::{gateway_class_status, gateway_status, route_status};

const DEFINITIONS: &str = include_str!("../../../../../cluster/manifests/src/addons/gateway-api.yaml");
/// These fields are only for readers.
const DESCRIPTIVE_FIELDS: [&str; 3] =
    ["GatewayClass/spec/description", "GRPCRoute/spec/rules/*/name", "HTTPRoute/spec/rules/*/name"];

/// Objects with all implemented fields. The first rules forward requests for `/`, and calls of `/a/b`.
const EXAMPLE: &str = r#"
- kind: GatewayClass
  metadata: {name: bramble}
  spec: {controllerName: bramble.io/gateway}
- kind: Gateway
  metadata: {namespace: edge, name: web}
  spec:
    gatewayClassName: bramble
    listeners:
    - name: https
      hostname: a.test
      port: 443
      protocol: HTTPS
      tls: {mode: Terminate, certificateRefs: [{group: "", kind: Secret, namespace: shop, name: a.test}]}
      allowedRoutes:
        kinds: [{group: gateway.networking.k8s.io, kind: HTTPRoute}, {kind: GRPCRoute}]
        namespaces:
          from: Selector
          selector: {matchLabels: {team: a}, matchExpressions: [{key: team, operator: In, values: [a]}]}
- kind: HTTPRoute
  metadata: {namespace: shop, name: web}
  spec:
    parentRefs:
    - {group: gateway.networking.k8s.io, kind: Gateway, namespace: edge, name: web, sectionName: https, port: 443}
    hostnames: [a.test]
    rules:
    - backendRefs: [{group: "", kind: Service, namespace: shop, name: web, port: 80, weight: 1}]
      timeouts: {request: 10s}
      filters:
      - type: RequestHeaderModifier
        requestHeaderModifier: {set: [{name: a, value: b}], add: [{name: c, value: d}], remove: [e]}
      - type: ResponseHeaderModifier
        responseHeaderModifier: {set: [{name: a, value: b}], add: [{name: c, value: d}], remove: [e]}
    - matches:
      - path: {type: PathPrefix, value: /a}
        method: GET
        headers: [{type: Exact, name: a, value: b}]
        queryParams: [{type: Exact, name: a, value: b}]
      timeouts: {backendRequest: 10s}
      filters: [{type: URLRewrite, urlRewrite: {hostname: b.test, path: {type: ReplaceFullPath, replaceFullPath: /b}}}]
    - matches: [{path: {value: /b}}]
      filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /c}}}]
    - matches: [{path: {value: /c}}]
      filters:
      - type: RequestRedirect
        requestRedirect:
          {scheme: http, hostname: b.test, port: 81, statusCode: 301, path: {type: ReplaceFullPath, replaceFullPath: /d}}
    - matches: [{path: {value: /d}}]
      filters: [{type: RequestRedirect, requestRedirect: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /e}}}]
- kind: GRPCRoute
  metadata: {namespace: shop, name: web}
  spec:
    parentRefs:
    - {group: gateway.networking.k8s.io, kind: Gateway, namespace: edge, name: web, sectionName: https, port: 443}
    hostnames: [a.test]
    rules:
    - backendRefs: [{group: "", kind: Service, namespace: shop, name: web, port: 80, weight: 1}]
      filters:
      - type: RequestHeaderModifier
        requestHeaderModifier: {set: [{name: a, value: b}], add: [{name: c, value: d}], remove: [e]}
      - type: ResponseHeaderModifier
        responseHeaderModifier: {set: [{name: a, value: b}], add: [{name: c, value: d}], remove: [e]}
    - matches: [{method: {type: Exact, service: c, method: d}, headers: [{type: Exact, name: a, value: b}]}]
- kind: ReferenceGrant
  metadata: {namespace: shop, name: certificate}
  spec:
    from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: edge}]
    to: [{group: "", kind: Secret, name: a.test}]
- kind: Namespace
  metadata: {name: shop, labels: {team: a}}
"#;

/// Collects the fields without further fields in them. `*` stands for the items of a list.
fn collect_fields<'a>(schema: &'a Value, path: String, fields: &mut Vec<(String, &'a Value)>) {
    if let Some(properties) = schema["properties"].as_object() {
        for (name, property) in properties {
            collect_fields(property, format!("{path}/{name}"), fields);
        }
    } else if schema["type"] == "array" {
        collect_fields(&schema["items"], format!("{path}/*"), fields);
    } else {
        fields.push((path, schema));
    }
}

fn find_field<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    match path {
        [] => Some(value),
        ["*", rest @ ..] => value.as_array_mut()?.iter_mut().find_map(|item| find_field(item, rest)),
        [name, rest @ ..] => find_field(value.get_mut(*name)?, rest),
    }
}

/// Sets a field in the first item of each list.
fn insert_field(value: &mut Value, path: &[&str], new_value: Value) {
    match path {
        [] => *value = new_value,
        ["*", rest @ ..] => {
            if value.is_null() {
                *value = json!([null]);
            }
            insert_field(&mut value[0], rest, new_value);
        }
        [name, rest @ ..] => insert_field(&mut value[*name], rest, new_value),
    }
}

/// Returns values that differ from the current one, which is null for a new field.
fn other_values(schema: &Value, current: &Value) -> Vec<Value> {
    match (schema["enum"].as_array(), schema["type"].as_str()) {
        (Some(values), _) => values.iter().filter(|value| *value != current).cloned().collect(),
        (_, Some("string")) => vec![format!("{}x", current.as_str().unwrap_or_default()).into()],
        (_, Some("integer")) => vec![(current.as_i64().unwrap_or_default() + 1).into()],
        (_, Some("object")) if schema["additionalProperties"].is_object() => vec![json!({"a": "b"})],
        (_, Some("object")) => vec![json!({"namespaces": {"from": "All"}})],
        (_, other) => panic!("no values for the type {other:?}"),
    }
}

fn has_false_condition(objects: &[Value], built: &BuiltRoutes) -> bool {
    let (class, now) = (serde_json::from_value(objects[0].clone()).unwrap(), Timestamp::UNIX_EPOCH);
    let gateway = gateway_status(&built.gateways[0], &["192.0.2.1".into()], now).unwrap();
    let lists = [
        &gateway_class_status(&class, now).unwrap()["conditions"],
        &gateway["conditions"],
        &gateway["listeners"][0]["conditions"],
        &route_status(&built.routes[0], now).unwrap()["parents"][0]["conditions"],
        &route_status(&built.routes[1], now).unwrap()["parents"][0]["conditions"],
    ];
    let mut conditions = lists.iter().flat_map(|list| list.as_array().unwrap());
    conditions.any(|condition| condition["status"] == "False" && condition["type"] != "Conflicted")
}

/// Whether the route of a kind, or the HTTPRoute for other kinds, sends its requests to the Service.
fn is_served(built: &BuiltRoutes, kind: &str) -> bool {
    if kind != "GRPCRoute" {
        return is_forwarded(built, 443, "a.test", "/");
    }
    let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))]);
    let facts = RequestFacts {
        path: "/a/b",
        query: None,
        method: &Method::POST,
        headers: &headers,
        traefik: Default::default(),
    };
    let route = built.table.ports[&443].find_route("a.test", &facts).unwrap();
    assert_eq!(route.owner, "grpcroute shop/web");
    matches!(&route.action, RouteAction::Forward(backends) if backends[0].service_uid == "web")
}

#[test]
fn each_field_is_implemented_or_reported_and_not_served() {
    let definitions: Value = resources::encoding::yaml::read_document(DEFINITIONS).unwrap().value;
    let mut fields = Vec::new();
    for definition in definitions["items"].as_array().unwrap() {
        let kind = definition["spec"]["names"]["kind"].as_str().unwrap();
        let versions = definition["spec"]["versions"].as_array().unwrap();
        assert!(versions.iter().all(|version| version["schema"] == versions[0]["schema"]), "{kind}");
        let spec = &versions[0]["schema"]["openAPIV3Schema"]["properties"]["spec"];
        collect_fields(spec, format!("{kind}/spec"), &mut fields);
    }
    assert!(fields.len() > 100, "{} fields", fields.len());

    let mut example: Vec<Value> =
        resources::encoding::yaml::read_document(EXAMPLE).unwrap().into_typed().unwrap();
    example.extend(service("web", &[]).into_iter().chain([certificate("a.test")]));
    let build = |objects: &[Value]| build_routes(&TestObjects(objects.to_vec()), PORTS);
    let original = build(&example);
    assert!(is_forwarded(&original, 443, "a.test", "/") && !has_false_condition(&example, &original));
    let original_table = format!("{:?}", original.table);
    assert_eq!(format!("{:?}", build(&example).table), original_table);

    for (field, schema) in &fields {
        let path: Vec<&str> = field.split('/').collect();
        let index = example.iter().position(|object| object["kind"] == path[0]).unwrap();
        let mut objects = example.clone();
        if let Some(current) = find_field(&mut objects[index], &path[1..]).cloned() {
            let has_effect = other_values(schema, &current).into_iter().any(|value| {
                let mut objects = example.clone();
                *find_field(&mut objects[index], &path[1..]).unwrap() = value;
                format!("{:?}", build(&objects).table) != original_table
            });
            assert!(has_effect, "{field} has no effect");
            continue;
        }
        insert_field(&mut objects[index], &path[1..], other_values(schema, &Value::Null).remove(0));
        let built = build(&objects);
        let is_descriptive = DESCRIPTIVE_FIELDS.contains(&field.as_str());
        assert_eq!(is_served(&built, path[0]), is_descriptive, "whether {field} is served");
        assert_eq!(has_false_condition(&objects, &built), !is_descriptive, "whether {field} is reported");
    }
}
