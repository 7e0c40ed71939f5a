//! Fuzz tests: the server must answer damaged requests, and never with an internal error.
//!
//! `PROPTEST_CASES=100000 cargo nextest run -p apiserver fuzz` runs more cases.

use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use proptest::prelude::*;
use proptest::test_runner::{Config as Cases, TestRunner};

/// Unusual values that replace parts of a valid request.
const UNUSUAL_VALUES: &[&str] = &[
    "null",
    "true",
    "0",
    "-1",
    "1",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615",
    "1e308",
    "0.1",
    "\"\"",
    "\" \"",
    "\"a\"",
    "\"-1\"",
    "\"100%\"",
    "\"1e400\"",
    "\"999999999999999999999Gi\"",
    "\"\u{0}\"",
    "\"é\"",
    "\"../..\"",
    "\"*\"",
    "\"$(X)\"",
    "\"{{\"",
    "\"2016-02-30T00:00:00Z\"",
    "\"a/b/c\"",
    "[]",
    "{}",
    "[null]",
    "[[[[]]]]",
    "{\"a\":{\"a\":{}}}",
    "[1,\"a\",{}]",
    "{\"\":null}",
    "{\"$patch\":\"delete\"}",
    "{\"$patch\":\"replace\"}",
    "{\"matchLabels\":null}",
    "[\"a\",\"a\"]",
    "\"^(a+)+$\"",
    "\"self.a.b.c\"",
    "{\"$ref\":\"#\"}",
];

/// One random change to a request body: its position, the new value, and the kind of change.
#[derive(Clone, Debug)]
struct BodyDamage {
    position: prop::sample::Index,
    value: prop::sample::Index,
    kind: u8,
}

fn body_damage_strategy() -> impl Strategy<Value = Vec<BodyDamage>> {
    let damage = (any::<prop::sample::Index>(), any::<prop::sample::Index>(), 0..6_u8);
    prop::collection::vec(
        damage.prop_map(|(position, value, kind)| BodyDamage { position, value, kind }),
        1..4,
    )
}

/// Changes one random value inside of a JSON document.
fn damage_json_value(root: &mut Value, damage: &BodyDamage) {
    let mut paths = Vec::new();
    collect_json_pointers(root, String::new(), &mut paths);
    let Some(target) = root.pointer_mut(damage.position.get::<String>(&paths)) else { return };
    let unusual_value: Value =
        serde_json::from_str(damage.value.get::<&str>(UNUSUAL_VALUES)).unwrap_or(Value::Null);
    match (damage.kind, target) {
        (0, Value::Object(fields)) => {
            let key = fields.keys().nth(damage.value.index(fields.len().max(1))).cloned();
            key.map(|key| fields.remove(&key));
        }
        (1, Value::Object(fields)) => {
            let key = fields.keys().nth(damage.value.index(fields.len().max(1))).cloned();
            let value = key.and_then(|key| fields.remove(&key)).unwrap_or(unusual_value);
            fields.insert("name".to_owned(), value);
        }
        (2, Value::Array(items)) => {
            let copy = items.clone();
            items.extend(copy);
        }
        (3, Value::Array(items)) => items.push(unusual_value),
        (4, Value::String(text)) => *text = text.repeat(damage.value.index(300)),
        (_, target) => *target = unusual_value,
    }
}

fn collect_json_pointers(value: &Value, path: String, paths: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let name = name.replace('~', "~0").replace('/', "~1");
                collect_json_pointers(value, format!("{path}/{name}"), paths);
            }
        }
        Value::Array(items) => {
            items
                .iter()
                .enumerate()
                .for_each(|(i, item)| collect_json_pointers(item, format!("{path}/{i}"), paths));
        }
        _ => {}
    }
    paths.push(path);
}

/// Changes, removes, repeats or inserts bytes, or truncates the body.
fn damage_bytes(bytes: &mut Vec<u8>, damage: &BodyDamage) {
    if bytes.is_empty() {
        return;
    }
    let (position, other_position) = (damage.position.index(bytes.len()), damage.value.index(bytes.len()));
    let (start, end) = (position.min(other_position), position.max(other_position));
    match damage.kind {
        0 => bytes[position] ^= 1 << (other_position % 8),
        1 => bytes[position] = other_position as u8,
        2 => drop(bytes.drain(start..end.min(start + 16))),
        3 => {
            let copy = bytes[start..end.min(start + 64)].to_vec();
            bytes.splice(position..position, copy);
        }
        4 => bytes.truncate(position),
        _ => bytes.insert(position, 0xff),
    }
}

/// A valid object of each kind, and the path of its collection.
fn valid_objects() -> Vec<(String, Value)> {
    let pod = json!({"containers": [{"name": "web", "image": "nginx:1", "ports": [{"containerPort": 80}],
        "resources": {"limits": {"cpu": "0.5"}}, "env": [{"name": "A", "value": "b"}],
        "livenessProbe": {"httpGet": {"port": 80}}, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        "volumes": [{"name": "data", "emptyDir": {}}], "tolerations": [{"key": "a", "operator": "Exists"}]});
    let mut job_pod = pod.clone();
    job_pod["restartPolicy"] = "Never".into();
    let text = include_str!("../../../resources/src/kinds/samples.json")
        .replace("\"$POD\"", &pod.to_string())
        .replace("\"$TEMPLATE\"", &json!({"metadata": {"labels": {"app": "web"}}, "spec": pod}).to_string())
        .replace("\"home\"", "\"default\"")
        .replace("\"$ONCE\"", &json!({"spec": job_pod}).to_string())
        .replace("\"$SELECTOR\"", &json!({"matchLabels": {"app": "web"}}).to_string());
    let samples: Vec<Value> = serde_json::from_str(&text).unwrap();
    let objects = samples.into_iter().map(|mut sample| {
        let (version, kind) = (json_string_field(&sample, "apiVersion"), json_string_field(&sample, "kind"));
        let kind = resources::find_builtin_by_kind(&version, &kind).unwrap();
        if sample["metadata"].is_null() {
            sample["metadata"] = json!({"generateName": "web-"});
        }
        (collection_path(kind), sample)
    });
    objects.collect()
}

fn json_string_field(value: &Value, field: &str) -> String {
    json_string(&value[field])
}

fn collection_path(kind: &resources::KindDescriptor) -> String {
    let base = if kind.group.is_empty() { "api" } else { "apis" };
    let scope = if kind.namespaced { "/namespaces/default" } else { "" };
    format!("/{base}/{}{scope}/{}", kind.api_version(), kind.plural)
}

/// An API server for property tests, which are not async functions.
struct FuzzServer {
    runtime: tokio::runtime::Runtime,
    server: TestApiServer,
}

impl FuzzServer {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let server = runtime.block_on(TestApiServer::new());
        Self { runtime, server }
    }

    /// Sends a request. The response must not be an internal error.
    fn send_request(
        &self,
        method: Method,
        path: &str,
        media_type: &str,
        body: Vec<u8>,
    ) -> Result<ApiResponse, TestCaseError> {
        let Ok(uri) = path.parse::<http::Uri>() else { return Err(TestCaseError::reject("no URI")) };
        let mut request = Request::new(Body::from(body));
        (*request.method_mut(), *request.uri_mut()) = (method, uri);
        request.extensions_mut().insert(User::admin());
        let accept = if path.len().is_multiple_of(3) {
            "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"
        } else {
            "application/json"
        };
        request.headers_mut().insert(header::ACCEPT, accept.parse().unwrap());
        if !media_type.is_empty() {
            request.headers_mut().insert(header::CONTENT_TYPE, media_type.parse().unwrap());
        }
        let response = self.runtime.block_on(self.server.send_request(request));
        // Upstream also answers 500 if an apply configuration does not match the schema.
        let is_upstream_behavior =
            json_string(&response.body["message"]).starts_with("failed to create typed patch object");
        prop_assert!(response.code < 500 || is_upstream_behavior, "{path}: {:#}", response.body);
        Ok(response)
    }

    fn run<S: Strategy>(&self, strategy: &S, test: impl Fn(&Self, S::Value) -> Result<(), TestCaseError>) {
        // The seed of a failed case is only saved if the source file is known.
        let mut runner = TestRunner::new(Cases { source_file: Some(file!()), ..Cases::default() });
        runner.run(strategy, |case| test(self, case)).unwrap();
    }
}

#[test]
fn damaged_objects_cause_no_internal_error() {
    let fuzz_server = FuzzServer::new();
    let samples = valid_objects();
    for (path, sample) in &samples {
        let response = fuzz_server
            .send_request(Method::POST, path, "application/json", sample.to_string().into_bytes())
            .unwrap();
        assert!([201, 409].contains(&response.code), "{path}: {}", response.body);
    }
    // Admission policies, webhooks and quotas would reject the later requests.
    for (path, _) in
        samples.iter().filter(|(path, _)| path.contains("admissionregistration") || path.ends_with("quotas"))
    {
        fuzz_server.send_request(Method::DELETE, path, "", Vec::new()).unwrap();
    }
    let strategy = (any::<prop::sample::Index>(), body_damage_strategy(), any::<bool>());
    fuzz_server.run(&strategy, |fuzz_server, (sample_index, damages, is_yaml)| {
        let (path, sample) = sample_index.get(&samples);
        let mut sample = sample.clone();
        damages.iter().for_each(|damage| damage_json_value(&mut sample, damage));
        let (media_type, body) = if is_yaml {
            ("application/yaml", resources::encoding::yaml::write_document(&sample).unwrap_or_default())
        } else {
            ("application/json", sample.to_string())
        };
        let create_response = fuzz_server.send_request(Method::POST, path, media_type, body.into_bytes())?;
        if create_response.code != 201 {
            return Ok(());
        }
        let name = [
            &create_response.body["metadata"]["name"],
            &create_response.body["rows"][0]["object"]["metadata"]["name"],
        ];
        let name = name.iter().find_map(|name| name.as_str()).unwrap_or_default();
        let object_path = format!("{path}/{name}");
        let read_response = fuzz_server.send_request(Method::GET, &object_path, "", Vec::new())?;
        prop_assert_eq!(read_response.code, 200);
        fuzz_server.send_request(Method::PUT, &object_path, media_type, sample.to_string().into_bytes())?;
        fuzz_server.send_request(Method::GET, path, "", Vec::new())?;
        fuzz_server.send_request(
            Method::DELETE,
            &format!("{object_path}?gracePeriodSeconds=0"),
            "",
            Vec::new(),
        )?;
        Ok(())
    });
}

#[test]
fn damaged_patches_cause_no_internal_error() {
    let fuzz_server = FuzzServer::new();
    let path = format!("{DEPLOYMENTS_PATH}/web");
    fuzz_server
        .runtime
        .block_on(fuzz_server.server.create_object(DEPLOYMENTS_PATH, deployment_manifest("web")));
    let configuration = deployment_manifest("web");
    let merge_patch = json!({"metadata": {"labels": {"a": "b"}, "annotations": null}, "spec": {"replicas": 2, "template": {"spec":
        {"containers": [{"name": "main", "env": [{"name": "A", "value": "b"}], "$setElementOrder/ports": []}],
        "$retainKeys": ["containers"]}}}});
    let operations = json!([{"op": "test", "path": "/spec/replicas", "value": 3}, {"op": "add", "path": "/metadata/labels",
        "value": {"a": "b"}}, {"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "x"},
        {"op": "copy", "from": "/spec/selector", "path": "/metadata/annotations"}, {"op": "remove", "path": "/spec/replicas"}]);
    let patches = [
        ("application/apply-patch+yaml", configuration),
        ("application/merge-patch+json", merge_patch.clone()),
        ("application/strategic-merge-patch+json", merge_patch),
        ("application/json-patch+json", operations),
    ];
    let subresources = ["", "/status", "/scale"];
    let strategy = (0..patches.len(), 0..subresources.len(), body_damage_strategy());
    fuzz_server.run(&strategy, |fuzz_server, (patch_index, subresource_index, damages)| {
        let (media_type, mut patch) = patches[patch_index].clone();
        damages.iter().for_each(|damage| damage_json_value(&mut patch, damage));
        let path = format!("{path}{}?fieldManager=fuzz&force=true", subresources[subresource_index]);
        let path = if patch_index == 0 { path } else { path.replace("&force=true", "") };
        fuzz_server.send_request(Method::PATCH, &path, media_type, patch.to_string().into_bytes())?;
        let list = fuzz_server.send_request(Method::GET, DEPLOYMENTS_PATH, "", Vec::new())?;
        prop_assert_eq!(list.code, 200);
        Ok(())
    });
}

#[test]
fn damaged_bytes_cause_no_internal_error() {
    let fuzz_server = FuzzServer::new();
    let mut bodies: Vec<(String, &str, Vec<u8>)> = Vec::new();
    for block in include_str!("../../../resources/tests/kubectl-bodies.txt").split("\n\n") {
        let lines: Vec<&str> = block.trim().lines().collect();
        let object: Value = serde_json::from_str(lines[2]).unwrap();
        if let Some(kind) = resources::find_builtin_by_kind(
            &json_string_field(&object, "apiVersion"),
            &json_string_field(&object, "kind"),
        ) {
            let yaml = resources::encoding::yaml::write_document(&object).unwrap();
            let path = collection_path(kind);
            bodies.push((
                path.clone(),
                "application/vnd.kubernetes.protobuf",
                STANDARD.decode(lines[1]).unwrap(),
            ));
            bodies.push((path.clone(), "application/json", object.to_string().into_bytes()));
            bodies.push((path, "application/yaml", yaml.into_bytes()));
        }
    }
    let strategy = (any::<prop::sample::Index>(), body_damage_strategy());
    fuzz_server.run(&strategy, |fuzz_server, (body_index, damages)| {
        let (path, media_type, body) = body_index.get(&bodies);
        let mut body = body.clone();
        damages.iter().for_each(|damage| damage_bytes(&mut body, damage));
        fuzz_server.send_request(Method::POST, path, media_type, body).map(drop)
    });
}

#[test]
fn damaged_custom_resource_definitions_cause_no_internal_error() {
    let fuzz_server = FuzzServer::new();
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let definition = json!({"metadata": {"name": "things.example.com"}, "spec": {"group": "example.com", "scope": "Namespaced",
        "names": {"plural": "things", "kind": "Thing"}, "versions": [{"name": "v1", "served": true, "storage": true,
        "subresources": {"status": {}, "scale": {"specReplicasPath": ".spec.n", "statusReplicasPath": ".status.n"}},
        "additionalPrinterColumns": [{"name": "N", "type": "integer", "jsonPath": ".spec.n"}],
        "selectableFields": [{"jsonPath": ".spec.s"}],
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object",
            "x-kubernetes-validations": [{"rule": "self.n < 9 || self.l.all(x, x.k != '')", "message": "no"}],
            "properties": {"n": {"type": "integer", "minimum": 1, "default": 2}, "s": {"type": "string", "pattern": "^a", "maxLength": 9},
            "l": {"type": "array", "maxItems": 4, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
                "items": {"type": "object", "required": ["k"], "properties": {"k": {"type": "string"}}}},
            "m": {"type": "object", "additionalProperties": {"anyOf": [{"type": "string"}, {"type": "integer"}], "x-kubernetes-int-or-string": true}}}},
            "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}}}}}]}});
    let object = json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"generateName": "t-"},
        "spec": {"n": 3, "s": "abc", "l": [{"k": "a"}], "m": {"a": 1, "b": "c"}}});
    let things = "/apis/example.com/v1/namespaces/default/things";
    let strategy =
        (body_damage_strategy(), prop::collection::vec(body_damage_strategy(), 0..4), any::<bool>());
    fuzz_server.run(&strategy, |fuzz_server, (damages, objects, is_definition_damaged)| {
        let mut damaged_definition = definition.clone();
        if is_definition_damaged {
            damages.iter().for_each(|damage| damage_json_value(&mut damaged_definition["spec"], damage));
        }
        let body = damaged_definition.to_string().into_bytes();
        let response = fuzz_server.send_request(Method::POST, definitions, "application/json", body)?;
        for damages in objects.iter().filter(|_| response.code == 201) {
            let mut object = object.clone();
            damages.iter().for_each(|damage| damage_json_value(&mut object, damage));
            fuzz_server.send_request(
                Method::POST,
                things,
                "application/json",
                object.to_string().into_bytes(),
            )?;
        }
        if response.code == 201 {
            fuzz_server.send_request(Method::GET, things, "", Vec::new())?;
            fuzz_server.send_request(Method::GET, "/openapi/v3/apis/example.com/v1", "", Vec::new())?;
            fuzz_server.send_request(Method::GET, "/openapi/v2", "", Vec::new())?;
            fuzz_server.send_request(Method::DELETE, things, "", Vec::new())?;
            let path = format!("{definitions}/things.example.com");
            fuzz_server.send_request(Method::DELETE, &path, "", Vec::new())?;
            // No controller runs that would remove the finalizer. The next case creates the definition again.
            let patch = br#"{"metadata":{"finalizers":null}}"#.to_vec();
            fuzz_server.send_request(Method::PATCH, &path, "application/merge-patch+json", patch)?;
        }
        Ok(())
    });
}

#[test]
fn unusual_paths_and_parameters_cause_no_internal_error() {
    let fuzz_server = FuzzServer::new();
    fuzz_server.runtime.block_on(fuzz_server.server.create_object(PODS_PATH, pod_manifest("web")));
    let word = "(api|apis|apps|v1|namespaces|default|pods|nodes|services|web|https:web:80|deployments|status|scale|log|proxy|exec|%2e%2e|%00|%ff|[a-z:%*~]{0,6})";
    let path = prop::collection::vec(word, 0..9).prop_map(|words| format!("/{}", words.join("/")));
    let any_path = prop_oneof![
        path,
        Just(PODS_PATH.to_owned()),
        Just(format!("{PODS_PATH}/web")),
        Just("/api/v1/pods".to_owned())
    ];
    let name = "(labelSelector|fieldSelector|limit|continue|resourceVersion|resourceVersionMatch|sendInitialEvents|\
        timeoutSeconds|dryRun|fieldManager|fieldValidation|propagationPolicy|gracePeriodSeconds|container|command|pretty|force|includeObject)";
    let value = "(true|false|0|-1|1|99999999999999999999|All|Exact|NotOlderThan|Strict|Orphan|a%3Db|a|a%20in%20(b,c)|!a|metadata.name%3Dweb|\
        spec.nodeName!%3D|eyJ2IjoiYnJhbWJsZS92MSJ9|[a-z0-9=!,()%2]{0,12})";
    let query = prop::collection::vec((name, value), 0..4).prop_map(|parameters| {
        parameters.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("&")
    });
    let methods = [
        Method::GET,
        Method::GET,
        Method::POST,
        Method::PUT,
        Method::PATCH,
        Method::DELETE,
        Method::HEAD,
        Method::OPTIONS,
    ];
    let strategy = (any_path, query, 0..methods.len());
    fuzz_server.run(&strategy, |fuzz_server, (path, query, method)| {
        // Do not delete the pods that later cases need. Skip proxied requests, because their 5xx errors come
        // from other servers.
        let method = if path == PODS_PATH && methods[method] == Method::DELETE {
            Method::GET
        } else {
            methods[method].clone()
        };
        if path.contains("/proxy") || path.contains("/log") || path.contains("/exec") {
            return Ok(());
        }
        let path = format!("{path}?{query}");
        let Ok(uri) = path.parse::<http::Uri>() else { return Ok(()) };
        let mut request = admin_request(method, "/", Body::empty());
        *request.uri_mut() = uri;
        // Do not read the body, because a watch may never end.
        let response = fuzz_server.runtime.block_on(fuzz_server.server.api.handle(request));
        let code = response.status().as_u16();
        // A resourceVersion from the future is answered with 504 after a timeout.
        prop_assert!(code < 500 || code == 504 && path.contains("resourceVersion="), "{path}: {code}");
        Ok(())
    });
}

#[test]
fn invalid_credentials_are_unauthorized() {
    let fuzz_server = FuzzServer::new();
    let part = prop_oneof![
        "[A-Za-z0-9_-]{0,40}",
        "(\\{\"alg\":\"(ES256|none|RS256|)\"\\}|\\{\"sub\":\"system:serviceaccount:default:default\",\"exp\":[0-9]{1,20}\\}|null|\\[\\])"
            .prop_map(|json| base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(json)),
    ];
    let token = prop::collection::vec(part, 0..5).prop_map(|parts| parts.join("."));
    let strategy = ("(Bearer |bearer |Basic |Bearer|)", token);
    fuzz_server.run(&strategy, |fuzz_server, (scheme, token)| {
        let mut request = Request::builder().uri(PODS_PATH).body(Body::empty()).unwrap();
        let Ok(value) = format!("{scheme}{token}").parse() else { return Ok(()) };
        request.headers_mut().insert(header::AUTHORIZATION, value);
        let response = fuzz_server.runtime.block_on(fuzz_server.server.send_request(request));
        prop_assert_eq!(response.code, 401);
        Ok(())
    });
}
