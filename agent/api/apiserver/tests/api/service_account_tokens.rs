//! Tests of service accounts and the lifetime of their tokens.

use super::*;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use resources::values::time::parse_rfc3339;

const SERVICE_ACCOUNTS_PATH: &str = "/api/v1/namespaces/default/serviceaccounts";

fn request_with_token(path: &str, token: &str) -> Request<Body> {
    let value = format!("Bearer {token}");
    Request::builder().uri(path).header(header::AUTHORIZATION, value).body(Body::empty()).unwrap()
}

impl TestApiServer {
    async fn post_as_node(&self, name: &str, path: &str, body: Value) -> ApiResponse {
        let mut request = admin_request(Method::POST, path, Body::from(body.to_string()));
        request.headers_mut().insert(header::CONTENT_TYPE, "application/json".parse().unwrap());
        let user = User {
            name: format!("system:node:{name}"),
            groups: vec!["system:nodes".into()],
            ..User::default()
        };
        request.extensions_mut().insert(user);
        self.send_request(request).await
    }

    async fn create_token(&self, account: &str, spec: Value) -> String {
        let token_request = self
            .create_object(&format!("{SERVICE_ACCOUNTS_PATH}/{account}/token"), json!({"spec": spec}))
            .await;
        json_string(&token_request["status"]["token"])
    }

    async fn review_token(&self, token: &str, audiences: Value) -> Value {
        let review = json!({"spec": {"token": token, "audiences": audiences}});
        self.create_object("/apis/authentication.k8s.io/v1/tokenreviews", review).await["status"].clone()
    }
}

async fn create_pod_on_node(server: &TestApiServer, name: &str, node: &str) -> Value {
    let mut pod = pod_manifest(name);
    pod["spec"]["nodeName"] = node.into();
    server.create_object(PODS_PATH, pod).await
}

#[tokio::test]
async fn pod_mounts_the_token_of_its_service_account() {
    let server = TestApiServer::new().await;
    let created_pod = server.create_object(PODS_PATH, pod_manifest("web")).await;
    assert_eq!(created_pod["spec"]["serviceAccountName"], "default");
    let volume = &created_pod["spec"]["volumes"][0];
    assert_eq!(volume["projected"]["sources"][0]["serviceAccountToken"]["path"], "token");
    assert_eq!(created_pod["spec"]["containers"][0]["volumeMounts"][0]["name"], volume["name"]);
    // The server created the default service account together with the pod.
    server.get(&format!("{SERVICE_ACCOUNTS_PATH}/default")).await.expect_code(200);
    let mut pod_with_account = pod_manifest("other");
    pod_with_account["spec"]["serviceAccountName"] = "robot".into();
    let (reason, message) = server.post(PODS_PATH, pod_with_account.clone()).await.expect_failure(403);
    assert_eq!(
        (reason.as_str(), message.as_str()),
        (
            "Forbidden",
            r#"pods "other" is forbidden: error looking up service account default/robot: serviceaccount "robot" not found"#
        )
    );
    server
        .create_object(
            SERVICE_ACCOUNTS_PATH,
            json!({"metadata": {"name": "robot"}, "automountServiceAccountToken": false}),
        )
        .await;
    assert_eq!(server.create_object(PODS_PATH, pod_with_account).await["spec"]["volumes"], Value::Null);
}

#[tokio::test]
async fn only_the_default_token_of_a_pod_is_extended_to_a_year() {
    let server = TestApiServer::new().await;
    let pod = create_pod_on_node(&server, "web", "n1").await;
    let seconds =
        &pod["spec"]["volumes"][0]["projected"]["sources"][0]["serviceAccountToken"]["expirationSeconds"];
    let reference = json!({"kind": "Pod", "apiVersion": "v1", "name": "web"});
    for (spec, lifetime) in [
        (json!({"expirationSeconds": seconds, "boundObjectRef": reference}), 365 * 24 * 3600),
        (json!({"expirationSeconds": seconds, "boundObjectRef": reference, "audiences": ["vault"]}), 3607),
        (json!({"expirationSeconds": 3600, "boundObjectRef": reference}), 3600),
        (json!({"expirationSeconds": seconds}), 3607),
    ] {
        let response = server
            .create_object(&format!("{SERVICE_ACCOUNTS_PATH}/default/token"), json!({"spec": spec}))
            .await;
        let token = json_string(&response["status"]["token"]);
        let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1).unwrap()).unwrap();
        let claims: Value = serde_json::from_slice(&claims).unwrap();
        let issue_time = claims["iat"].as_i64().unwrap();
        assert_eq!(claims["exp"], issue_time + lifetime, "{spec}");
        // A kubelet would take a later time for a wrong clock, and renew the token every five minutes.
        let reported_time = parse_rfc3339(&json_string(&response["status"]["expirationTimestamp"])).unwrap();
        assert!((3600..3660).contains(&(reported_time - issue_time)), "{spec}");
    }
}

#[tokio::test]
async fn token_is_invalid_after_its_pod_was_deleted() {
    let server = TestApiServer::new().await;
    let web = create_pod_on_node(&server, "web", "n1").await;
    let pod_reference =
        json!({"kind": "Pod", "apiVersion": "v1", "name": "web", "uid": web["metadata"]["uid"]});
    let token = server
        .create_token("default", json!({"boundObjectRef": pod_reference, "expirationSeconds": 3607}))
        .await;
    let review_status = server.review_token(&token, Value::Null).await;
    assert_eq!(review_status["authenticated"], true, "{review_status}");
    assert_eq!(review_status["user"]["username"], "system:serviceaccount:default:default");
    assert_eq!(review_status["user"]["extra"]["authentication.kubernetes.io/pod-name"], json!(["web"]));
    assert_eq!(server.send_request(request_with_token("/apis", &token)).await.code, 200);
    let (_, message) = server.send_request(request_with_token(PODS_PATH, &token)).await.expect_failure(403);
    assert!(
        message.contains(r#"User "system:serviceaccount:default:default" cannot list resource "pods""#),
        "{message}"
    );
    server.delete(&format!("{PODS_PATH}/web"), json!({"gracePeriodSeconds": 0})).await.expect_code(200);
    assert_eq!(
        server.send_request(request_with_token("/apis", &token)).await.expect_failure(401).0,
        "Unauthorized"
    );
    let review_status = server.review_token(&token, Value::Null).await;
    assert!(
        review_status["authenticated"].is_null()
            && json_string(&review_status["error"]).contains("deleted object"),
        "{review_status}"
    );
    // A new pod of the same name has a different UID.
    let wrong_reference = json!({"kind": "Pod", "apiVersion": "v1", "name": "web", "uid": "made-up"});
    create_pod_on_node(&server, "web", "n1").await;
    let path = format!("{SERVICE_ACCOUNTS_PATH}/default/token");
    let (reason, message) =
        server.post(&path, json!({"spec": {"boundObjectRef": wrong_reference}})).await.expect_failure(409);
    assert!(reason == "Conflict" && message.contains("does not match the UID in record"), "{message}");
}

#[tokio::test]
async fn token_is_valid_for_its_audience_until_its_account_is_deleted() {
    let server = TestApiServer::new().await;
    server.create_object(SERVICE_ACCOUNTS_PATH, json!({"metadata": {"name": "robot"}})).await;
    let token = server.create_token("robot", json!({"audiences": ["vault"], "expirationSeconds": 900})).await;
    assert_eq!(server.send_request(request_with_token("/apis", &token)).await.code, 401);
    assert_eq!(server.review_token(&token, json!(["db", "vault"])).await["audiences"], json!(["vault"]));
    assert!(server.review_token(&token, json!(["db"])).await["authenticated"].is_null());
    let default_audience_token = server.create_token("robot", json!({})).await;
    assert_eq!(server.send_request(request_with_token("/apis", &default_audience_token)).await.code, 200);
    server.delete(&format!("{SERVICE_ACCOUNTS_PATH}/robot"), Value::Null).await.expect_code(200);
    server.create_object(SERVICE_ACCOUNTS_PATH, json!({"metadata": {"name": "robot"}})).await;
    assert_eq!(
        server.send_request(request_with_token("/apis", &default_audience_token)).await.code,
        401,
        "another account of that name"
    );
    let path = format!("{SERVICE_ACCOUNTS_PATH}/robot/token");
    let (reason, message) =
        server.post(&path, json!({"spec": {"expirationSeconds": 10}})).await.expect_failure(422);
    assert_eq!(reason, "Invalid");
    assert_eq!(
        message,
        r#"TokenRequest.authentication.k8s.io "" is invalid: spec.expirationSeconds: Invalid value: 10: may not specify a duration less than 10 minutes"#
    );
}

#[tokio::test]
async fn node_gets_tokens_only_for_its_own_pods() {
    let server = TestApiServer::new().await;
    let own_pod = create_pod_on_node(&server, "here", "n1").await;
    let other_pod = create_pod_on_node(&server, "there", "n2").await;
    let path = format!("{SERVICE_ACCOUNTS_PATH}/default/token");
    let spec = |pod: &Value| {
        json!({"spec": {"boundObjectRef": {"kind": "Pod", "apiVersion": "v1",
        "name": pod["metadata"]["name"], "uid": pod["metadata"]["uid"]}}})
    };
    server.post_as_node("n1", &path, spec(&own_pod)).await.expect_code(201);
    let (_, message) = server.post_as_node("n1", &path, spec(&other_pod)).await.expect_failure(403);
    assert!(message.contains("bound to a pod scheduled on a different node"), "{message}");
    let (_, message) = server.post_as_node("n1", &path, json!({})).await.expect_failure(403);
    assert!(message.contains("not bound to a pod"), "{message}");
    // A node cannot get a token by creating a mirror pod that uses a service account.
    let node = server.create_object("/api/v1/nodes", json!({"metadata": {"name": "n3"}})).await;
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n3", "uid": node["metadata"]["uid"], "controller": true});
    let mirror_pod = json!({
        "metadata": {"name": "m", "annotations": {"kubernetes.io/config.mirror": "x"}, "ownerReferences": [owner]},
        "spec": {"nodeName": "n3", "containers": [{"name": "c", "image": "i"}]}});
    let created_pod = server.post_as_node("n3", PODS_PATH, mirror_pod).await.expect_code(201);
    assert_eq!(created_pod["spec"]["serviceAccountName"], Value::Null);
    // No pod of this account is on the node.
    let (_, message) = server.post_as_node("n3", &path, spec(&own_pod)).await.expect_failure(403);
    assert!(message.contains("no relationship found between node 'n3' and this object"), "{message}");
}

#[tokio::test]
async fn token_secret_is_filled_and_its_deletion_revokes_the_token() {
    let server = TestApiServer::new().await;
    server.create_object(SERVICE_ACCOUNTS_PATH, json!({"metadata": {"name": "robot"}})).await;
    let secrets = "/api/v1/namespaces/default/secrets";
    let secret = json!({"metadata": {"name": "robot-token", "annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token"});
    let created_secret = server.create_object(secrets, secret).await;
    use base64::Engine as _;
    let token = base64::engine::general_purpose::STANDARD
        .decode(json_string(&created_secret["data"]["token"]))
        .unwrap();
    let token = String::from_utf8(token).unwrap();
    assert_eq!(created_secret["data"]["namespace"], "ZGVmYXVsdA==");
    assert_eq!(created_secret["metadata"]["ownerReferences"][0]["name"], "robot", "it goes with the account");
    assert!(
        !json_string(&created_secret["metadata"]["annotations"]["kubernetes.io/service-account.uid"])
            .is_empty()
    );
    assert_eq!(server.send_request(request_with_token("/apis", &token)).await.code, 200);
    server.delete(&format!("{secrets}/robot-token"), Value::Null).await.expect_code(200);
    assert_eq!(server.send_request(request_with_token("/apis", &token)).await.code, 401);
}

#[tokio::test]
async fn token_secret_is_filled_when_its_account_is_created() {
    let server = TestApiServer::new().await;
    let secrets = "/api/v1/namespaces/default/secrets";
    for (name, account) in [("early", "robot"), ("other", "another")] {
        let metadata = json!({"name": name, "annotations": {"kubernetes.io/service-account.name": account}});
        let secret = json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"});
        assert_eq!(server.create_object(secrets, secret).await["data"]["token"], Value::Null);
    }
    let has_token = |response: &ApiResponse| !json_string(&response.body["data"]["token"]).is_empty();
    server.create_object(SERVICE_ACCOUNTS_PATH, json!({"metadata": {"name": "robot"}})).await;
    // The controllers also find a secret that an earlier leader left without a token.
    let _controllers = server.run_controllers();
    server.wait_for(&format!("{secrets}/early"), has_token).await;
    assert_eq!(server.get(&format!("{secrets}/other")).await.expect_code(200)["data"]["token"], Value::Null);
    server.create_object(SERVICE_ACCOUNTS_PATH, json!({"metadata": {"name": "another"}})).await;
    server.wait_for(&format!("{secrets}/other"), has_token).await;
    // A secret that loses its token gets a new one.
    server.patch(&format!("{secrets}/early"), "merge", json!({"data": null})).await.expect_code(200);
    server.wait_for(&format!("{secrets}/early"), has_token).await;
}
