//! Tests of validating and mutating admission policies.

use super::{TestApiServer, config_map_manifest};
use http::header;
use serde_json::{Value, json};

const POLICIES_PATH: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies";
const BINDINGS_PATH: &str = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings";
const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

fn policy_manifest(spec: Value) -> Value {
    let mut policy = json!({"metadata": {"name": "short"}, "spec": {
        "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"],
            "operations": ["*"], "resources": ["configmaps"]}]}}});
    for (name, value) in spec.as_object().unwrap() {
        policy["spec"][name] = value.clone();
    }
    policy
}

fn binding_manifest(actions: &[&str]) -> Value {
    json!({"metadata": {"name": "bound"}, "spec": {"policyName": "short", "validationActions": actions}})
}

#[tokio::test]
async fn validating_policy_denies_with_the_upstream_message() {
    let server = TestApiServer::new().await;
    let spec = json!({"variables": [{"name": "a", "expression": "object.data.a"}],
        "matchConditions": [{"name": "not-deleted", "expression": "request.operation != 'DELETE'"}],
        "validations": [
            {"expression": "variables.a.size() <= 3"},
            {"expression": "oldObject == null || oldObject.data.a == variables.a", "reason": "Forbidden",
                "messageExpression": "'was ' + oldObject.data.a"}]});
    server.create_object(POLICIES_PATH, policy_manifest(spec)).await;
    // A policy without a binding has no effect.
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("before", "long enough")).await;
    server.create_object(BINDINGS_PATH, binding_manifest(&["Deny"])).await;
    let (reason, message) =
        server.post(CONFIG_MAPS_PATH, config_map_manifest("long", "long enough")).await.expect_failure(422);
    assert_eq!(reason, "Invalid");
    assert_eq!(
        message,
        "configmaps \"long\" is forbidden: ValidatingAdmissionPolicy 'short' with binding 'bound' denied request: \
         failed expression: variables.a.size() <= 3"
    );
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("ok", "abc")).await;
    let patch = json!({"data": {"a": "abd"}});
    let (reason, message) =
        server.patch(&format!("{CONFIG_MAPS_PATH}/ok"), "merge", patch).await.expect_failure(403);
    assert_eq!(reason, "Forbidden");
    assert!(message.ends_with("denied request: was abc"), "{message}");
    server.delete(&format!("{CONFIG_MAPS_PATH}/before"), Value::Null).await.expect_code(200);
}

#[tokio::test]
async fn validating_policy_supports_warnings_failure_policy_and_parameters() {
    let server = TestApiServer::new().await;
    let spec = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "object.data.a.size() <= int(params.data.a)", "message": "too long"}]});
    server.create_object(POLICIES_PATH, policy_manifest(spec)).await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("limit", "3")).await;
    let mut binding = binding_manifest(&["Warn"]);
    binding["spec"]["paramRef"] =
        json!({"name": "limit", "namespace": "default", "parameterNotFoundAction": "Deny"});
    server.create_object(BINDINGS_PATH, binding).await;
    let response = server.post(CONFIG_MAPS_PATH, config_map_manifest("long", "long enough")).await;
    let warning = response.headers[header::WARNING].to_str().unwrap().to_owned();
    assert_eq!(
        warning,
        "299 - \"Validation failed for ValidatingAdmissionPolicy 'short' with binding 'bound': too long\""
    );
    response.expect_code(201);
    // An expression that fails rejects the request, unless `failurePolicy` is `Ignore`.
    server
        .patch(&format!("{BINDINGS_PATH}/bound"), "merge", json!({"spec": {"validationActions": ["Deny"]}}))
        .await
        .expect_code(200);
    let empty_config_map = json!({"metadata": {"name": "empty"}});
    let (_, message) = server.post(CONFIG_MAPS_PATH, empty_config_map.clone()).await.expect_failure(422);
    assert!(message.ends_with("resulted in error: no such key: data"), "{message}");
    server
        .patch(&format!("{POLICIES_PATH}/short"), "merge", json!({"spec": {"failurePolicy": "Ignore"}}))
        .await
        .expect_code(200);
    server.create_object(CONFIG_MAPS_PATH, empty_config_map).await;
    // The selector does not match the namespace.
    let policy_patch = json!({"spec": {"failurePolicy": "Fail", "matchConstraints":
        {"namespaceSelector": {"matchLabels": {"checked": "yes"}}}}});
    server.patch(&format!("{POLICIES_PATH}/short"), "merge", policy_patch).await.expect_code(200);
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("longer", "long enough")).await;
}

#[tokio::test]
async fn invalid_policies_are_rejected() {
    let server = TestApiServer::new().await;
    let invalid_policy = policy_manifest(json!({"validations": [{"expression": "object.spec. > 1"}]}));
    let (_, message) = server.post(POLICIES_PATH, invalid_policy).await.expect_failure(422);
    assert!(message.contains("spec.validations[0].expression: Invalid value: \"object.spec. > 1\": compilation failed: ERROR: <input>:1:14: Syntax error"), "{message}");
    let (_, message) =
        server.post(BINDINGS_PATH, binding_manifest(&["Deny", "Warn"])).await.expect_failure(422);
    assert!(message.contains("must not contain both Deny and Warn"), "{message}");
}

#[tokio::test]
async fn mutating_policy_changes_created_and_updated_objects() {
    let server = TestApiServer::new().await;
    let group = "/apis/admissionregistration.k8s.io/v1";
    let mutation = |kind: &str, part: &str, expression: &str| json!({"patchType": kind, part: {"expression": expression}});
    let apply =
        "Object{metadata: Object.metadata{annotations: {'by': variables.who}, ?labels: optional.none()}}";
    let patch = "[JSONPatch{op: 'add', path: '/data/' + jsonpatch.escapeKey('b'), value: object.metadata.annotations.by}]";
    let policy =
        policy_manifest(json!({"variables": [{"name": "who", "expression": "request.userInfo.username"}],
        "reinvocationPolicy": "Never", "mutations": [
            mutation("ApplyConfiguration", "applyConfiguration", apply),
            mutation("JSONPatch", "jsonPatch", patch)]}));
    let policies = format!("{group}/mutatingadmissionpolicies");
    server.create_object(&policies, policy).await;
    let unchanged_map = server.create_object(CONFIG_MAPS_PATH, config_map_manifest("before", "x")).await;
    assert_eq!(unchanged_map["metadata"]["annotations"], Value::Null);
    let binding = json!({"metadata": {"name": "bound"}, "spec": {"policyName": "short"}});
    server.create_object(&format!("{group}/mutatingadmissionpolicybindings"), binding).await;
    let created_map = server.create_object(CONFIG_MAPS_PATH, config_map_manifest("after", "x")).await;
    let user_name = created_map["metadata"]["annotations"]["by"].clone();
    assert!(
        user_name.is_string() && created_map["data"] == json!({"a": "x", "b": user_name}),
        "{created_map:#}"
    );
    let updated_map = server
        .patch(&format!("{CONFIG_MAPS_PATH}/before"), "merge", json!({"data": {"c": "d"}}))
        .await
        .expect_code(200);
    assert_eq!(updated_map["data"], json!({"a": "x", "b": user_name, "c": "d"}));

    // An expression that fails rejects the request.
    let expression = "/spec/mutations/0/applyConfiguration/expression";
    let policy_patch = json!([{"op": "replace", "path": expression, "value": "object.nope"}]);
    server.patch(&format!("{policies}/short"), "json", policy_patch).await.expect_code(200);
    let (_, message) =
        server.post(CONFIG_MAPS_PATH, config_map_manifest("third", "x")).await.expect_failure(422);
    assert!(
        message.contains("policy 'short' with binding 'bound' denied request: no such key: nope"),
        "{message}"
    );
}

#[tokio::test]
async fn policy_expressions_can_check_permissions() {
    let server = TestApiServer::new().await;
    let deployments_check = "authorizer.group('apps').resource('deployments').namespace('default')";
    let account = "authorizer.serviceAccount('default', 'none').path('/metrics').check('get')";
    let spec = json!({"validations": [
        {"expression": format!("{deployments_check}.check('create').allowed() && authorizer.requestResource.check('delete').allowed()")},
        {"expression": format!("!{account}.allowed() && !{account}.errored()")},
        {"expression": format!("object.data.a == 'ok' || {account}.allowed()"), "messageExpression": format!("{account}.reason()")}]});
    server.create_object(POLICIES_PATH, policy_manifest(spec)).await;
    server.create_object(BINDINGS_PATH, binding_manifest(&["Deny"])).await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "ok")).await;
    let (_, message) =
        server.post(CONFIG_MAPS_PATH, config_map_manifest("b", "bad")).await.expect_failure(422);
    let user_name = "system:serviceaccount:default:none";
    assert!(message.ends_with(&format!("User {user_name:?} cannot get path \"/metrics\"")), "{message}");
}

#[tokio::test]
async fn each_generation_of_a_policy_is_type_checked() {
    let server = TestApiServer::new().await;
    let schema = json!({"type": "object", "properties": {
        "metadata": {"type": "object", "properties": {"name": {"type": "string"}}},
        "spec": {"type": "object", "properties": {"crew": {"type": "integer"}}}}});
    let definition = json!({"metadata": {"name": "boats.example.com"}, "spec": {"group": "example.com",
        "scope": "Namespaced", "names": {"plural": "boats", "kind": "Boat"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}});
    server.create_object("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition).await;
    let rule = json!({"apiGroups": ["example.com"], "apiVersions": ["v1"], "operations": ["*"], "resources": ["boats"]});
    let policy = policy_manifest(json!({"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "object.spec.crew > 1 && object.kind in object.metadata.labels"}]}));
    let policy = server.create_object(POLICIES_PATH, policy).await;
    assert_eq!(policy["status"], json!({"observedGeneration": 1, "typeChecking": {}}));

    let validation =
        json!({"expression": "object.spec.masts > 1", "messageExpression": "'a' + object.spec.crew"});
    let patch = json!({"spec": {"validations": [validation]}});
    let policy = server.patch(&format!("{POLICIES_PATH}/short"), "merge", patch).await.expect_code(200);
    assert_eq!(policy["status"]["observedGeneration"], 2);
    for (i, field, error) in
        [(0, "expression", "undefined field 'masts'"), (1, "messageExpression", "applied to '(string, int)'")]
    {
        let warning = &policy["status"]["typeChecking"]["expressionWarnings"][i];
        assert_eq!(warning["fieldRef"], format!("spec.validations[0].{field}"));
        assert!(warning["warning"].as_str().unwrap().contains(error), "{warning}");
    }
}
