//! Tests of the audit log.

use super::*;
use apiserver::{AuditLogger, AuditPolicy, ClientAddress};
use std::net::IpAddr;
use tokio::sync::mpsc;

pub(super) struct AuditEvents(mpsc::Receiver<Vec<u8>>);

impl AuditEvents {
    async fn next_event(&mut self) -> Value {
        serde_json::from_slice(&self.0.recv().await.unwrap()).unwrap()
    }

    fn is_empty(&mut self) -> bool {
        self.0.try_recv().is_err()
    }
}

pub(super) async fn server_with_audit_policy(rules: &str) -> (TestApiServer, AuditEvents) {
    let policy = format!("apiVersion: audit.k8s.io/v1\nkind: Policy\n{rules}");
    let (sender, receiver) = mpsc::channel(64);
    let audit = AuditLogger::new(AuditPolicy::parse(&policy).unwrap(), sender);
    let config = ApiServerConfig { audit: Some(Arc::new(audit)), ..ApiServerConfig::default() };
    let server =
        TestApiServer::with_config(config, Arc::new(InMemoryKv::new(4096)), Arc::new(UnreachableKubelets))
            .await;
    (server, AuditEvents(receiver))
}

fn as_team_member(name: &str, mut request: Request<Body>) -> Request<Body> {
    request.extensions_mut().insert(User {
        name: name.into(),
        groups: vec!["team".into()],
        ..User::default()
    });
    request
}

#[tokio::test]
async fn audit_event_has_the_user_the_object_and_the_result() {
    let (server, mut log) =
        server_with_audit_policy("omitStages: [RequestReceived]\nrules: [{level: Metadata}]").await;
    let mut post = admin_request(
        Method::POST,
        &format!("{CONFIG_MAPS_PATH}?pretty=true"),
        Body::from(config_map_manifest("a", "x").to_string()),
    );
    post.headers_mut().insert("audit-id", "mine".parse().unwrap());
    post.headers_mut().insert(header::USER_AGENT, "kubectl/v1.36".parse().unwrap());
    post.extensions_mut().insert(ClientAddress(IpAddr::from([192, 0, 2, 7])));
    let answer = server.send_request(post).await;
    assert_eq!(answer.headers["audit-id"], "mine");
    answer.expect_code(201);
    let event = log.next_event().await;
    for (field, value) in [
        ("kind", json!("Event")),
        ("apiVersion", json!("audit.k8s.io/v1")),
        ("level", json!("Metadata")),
        ("auditID", json!("mine")),
        ("stage", json!("ResponseComplete")),
        ("requestURI", json!(format!("{CONFIG_MAPS_PATH}?pretty=true"))),
        ("verb", json!("create")),
        ("user", json!({"username": "system:admin", "groups": ["system:masters", "system:authenticated"]})),
        ("sourceIPs", json!(["192.0.2.7"])),
        ("userAgent", json!("kubectl/v1.36")),
        (
            "objectRef",
            json!({"resource": "configmaps", "namespace": "default", "name": "a", "apiVersion": "v1"}),
        ),
        ("responseStatus", json!({"metadata": {}, "code": 201})),
        ("annotations", json!({"authorization.k8s.io/decision": "allow", "authorization.k8s.io/reason": ""})),
    ] {
        assert_eq!(event[field], value, "{field}");
    }
    assert!(event["requestObject"].is_null());
    for time in ["requestReceivedTimestamp", "stageTimestamp"] {
        assert_eq!(json_string(&event[time]).len(), "2026-01-01T00:00:00.000000Z".len(), "{event}");
    }
    // Forbidden and unauthenticated requests are logged too.
    server
        .send_request(as_team_member(
            "eve",
            admin_request(Method::GET, &format!("{PODS_PATH}/x/log"), Body::empty()),
        ))
        .await
        .expect_failure(403);
    let event = log.next_event().await;
    assert_eq!((&event["verb"], &event["objectRef"]["subresource"]), (&json!("get"), &json!("log")));
    assert_eq!(event["responseStatus"]["reason"], "Forbidden");
    assert_eq!(event["annotations"]["authorization.k8s.io/decision"], "forbid");
    let stranger = Request::builder().uri("/api/v1/nodes").body(Body::empty()).unwrap();
    server.send_request(stranger).await.expect_failure(401);
    let event = log.next_event().await;
    assert_eq!(
        (&event["user"]["username"], &event["responseStatus"]["code"]),
        (&json!("system:anonymous"), &json!(401))
    );
    assert!(log.is_empty());
}

#[tokio::test]
async fn audit_event_has_the_authorization_reason_and_the_original_user() {
    let (server, mut log) =
        server_with_audit_policy("rules: [{level: Metadata, users: [adam], verbs: [list]}]").await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let binding = json!({"metadata": {"name": "readers"}, "roleRef": {"kind": "ClusterRole", "name": "view"},
        "subjects": [{"kind": "User", "name": "eve"}, {"kind": "Group", "name": "team"}]});
    server.create_object(&format!("{rbac}/namespaces/default/rolebindings"), binding).await;
    server
        .send_request(as_team_member("adam", admin_request(Method::GET, PODS_PATH, Body::empty())))
        .await
        .expect_code(200);
    assert_eq!(log.next_event().await["stage"], "RequestReceived");
    assert_eq!(
        log.next_event().await["annotations"]["authorization.k8s.io/reason"],
        "RBAC: allowed by RoleBinding \"readers/default\" of ClusterRole \"view\" to Group \"team\""
    );
    let mut as_other = as_team_member("adam", admin_request(Method::GET, PODS_PATH, Body::empty()));
    as_other.headers_mut().insert("impersonate-user", "bob".parse().unwrap());
    server.send_request(as_other).await.expect_failure(403);
    log.next_event().await;
    let event = log.next_event().await;
    assert_eq!((&event["user"]["username"], &event["responseStatus"]["code"]), (&json!("adam"), &json!(403)));
    // `impersonatedUser` is only set if the impersonation was allowed.
    assert!(event["impersonatedUser"].is_null());
    let mut admin = admin_request(Method::GET, PODS_PATH, Body::empty());
    admin.headers_mut().insert("impersonate-user", "adam".parse().unwrap());
    server.send_request(admin).await.expect_failure(403);
    assert!(log.is_empty(), "audit policies match the original user");
}

#[tokio::test]
async fn audit_level_controls_what_is_logged() {
    let rules = "omitStages: [RequestReceived]
rules:
- level: None
  namespaces: [kube-system]
- level: Metadata
  resources: [{resources: [secrets]}]
- level: Request
  verbs: [patch, delete]
- level: RequestResponse
  omitManagedFields: true
";
    let (server, mut log) = server_with_audit_policy(rules).await;
    server.create_object("/api/v1/namespaces/kube-system/configmaps", config_map_manifest("a", "x")).await;
    let secret = json!({"metadata": {"name": "s"}, "stringData": {"password": "hunter2"}});
    server.create_object("/api/v1/namespaces/default/secrets", secret).await;
    let line = String::from_utf8(log.0.recv().await.unwrap()).unwrap();
    assert!(
        line.contains("\"secrets\"") && !line.contains("hunter2") && !line.contains("aHVudGVyMg"),
        "{line}"
    );
    let made = server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "x")).await;
    assert!(made["metadata"]["managedFields"].is_array());
    let event = log.next_event().await;
    assert_eq!(event["requestObject"], config_map_manifest("a", "x"));
    assert_eq!(event["responseObject"]["metadata"]["uid"], made["metadata"]["uid"]);
    assert!(event["responseObject"]["metadata"]["managedFields"].is_null());
    server
        .patch(&format!("{CONFIG_MAPS_PATH}/a"), "merge", json!({"data": {"a": "y"}}))
        .await
        .expect_code(200);
    let event = log.next_event().await;
    assert_eq!((&event["requestObject"], &event["level"]), (&json!({"data": {"a": "y"}}), &json!("Request")));
    assert!(event["responseObject"].is_null());
    // Events above the size limit are logged without the request and response objects.
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("big", &"x".repeat(200 << 10))).await;
    let event = log.next_event().await;
    assert_eq!(event["annotations"]["audit.k8s.io/truncated"], "true");
    assert!(event["requestObject"].is_null() && event["responseObject"].is_null());
    assert_eq!(event["objectRef"]["name"], "big");
    server.delete(&format!("{CONFIG_MAPS_PATH}/big"), Value::Null).await.expect_code(200);
    assert_eq!(log.next_event().await["verb"], "delete");
    assert!(log.is_empty());
}

#[tokio::test]
async fn watches_are_logged_when_they_start_and_end() {
    let (server, mut log) = server_with_audit_policy("rules: [{level: Metadata}]").await;
    let watch = admin_request(Method::GET, &format!("{CONFIG_MAPS_PATH}?watch=true"), Body::empty());
    let response = server.api.handle(watch).await;
    for stage in ["RequestReceived", "ResponseStarted"] {
        let event = log.next_event().await;
        assert_eq!((json_string(&event["stage"]).as_str(), &event["verb"]), (stage, &json!("watch")));
    }
    assert!(log.is_empty(), "it goes on");
    drop(response);
    let event = log.next_event().await;
    assert_eq!(
        (&event["stage"], &event["responseStatus"]["code"]),
        (&json!("ResponseComplete"), &json!(200))
    );
    assert!(log.is_empty());
}

#[tokio::test]
async fn audit_event_has_annotations_of_admission_plugins() {
    let rules = "omitStages: [RequestReceived]\nrules: [{level: Metadata, verbs: [create], \
                 resources: [{resources: [pods]}, {group: apps, resources: [deployments]}]}]";
    let (world, mut log) = server_with_audit_policy(rules).await;
    let group = "/apis/admissionregistration.k8s.io/v1";
    let policy = json!({"metadata": {"name": "names"}, "spec": {
        "matchConstraints": {"resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"],
            "resources": ["pods"]}]},
        "validations": [{"expression": "true"}, {"expression": "object.metadata.name != 'bad'", "message": "a bad name"}],
        "auditAnnotations": [{"key": "name", "valueExpression": "'it is ' + object.metadata.name"},
            {"key": "silent", "valueExpression": "null"}]}});
    world.create_object(&format!("{group}/validatingadmissionpolicies"), policy).await;
    let binding =
        json!({"metadata": {"name": "b"}, "spec": {"policyName": "names", "validationActions": ["Audit"]}});
    world.create_object(&format!("{group}/validatingadmissionpolicybindings"), binding).await;
    let webhook = admission_webhooks::FakeWebhook::new(
        |request| json!({"allowed": request["name"] != "worse", "auditAnnotations": {"seen": "yes"}}),
    )
    .await;
    world.create_validating_webhook(webhook.webhook_configuration("judge", &["pods"])).await;
    let level = json!({"metadata": {"labels": {"pod-security.kubernetes.io/audit": "baseline",
        "pod-security.kubernetes.io/enforce": "privileged"}}});
    world.patch("/api/v1/namespaces/default", "merge", level).await.expect_code(200);
    let mut bad = pod_manifest("bad");
    bad["spec"]["hostNetwork"] = true.into();
    world.create_object(PODS_PATH, bad.clone()).await;
    let annotations = log.next_event().await["annotations"].take();
    assert_eq!(annotations["names/name"], "it is bad");
    assert_eq!(annotations.get("names/silent"), None);
    let failures: Value = serde_json::from_str(
        annotations["validation.policy.admission.k8s.io/validation_failure"].as_str().unwrap(),
    )
    .unwrap();
    let failure = json!({"message": "a bad name", "policy": "names", "binding": "b", "expressionIndex": 1,
        "validationActions": ["Audit"]});
    assert_eq!(failures, json!([failure]));
    assert_eq!(annotations["judge.example.com/seen"], "yes");
    assert_eq!(annotations["pod-security.kubernetes.io/enforce-policy"], "privileged:latest");
    let violation = r#"would violate PodSecurity "baseline:latest": host namespaces (hostNetwork=true)"#;
    assert_eq!(annotations["pod-security.kubernetes.io/audit-violations"], violation);
    // Denied requests get the same annotations. Workloads are checked like the pods that they create.
    world.post(PODS_PATH, pod_manifest("worse")).await.expect_failure(400);
    assert_eq!(log.next_event().await["annotations"]["judge.example.com/seen"], "yes");
    let mut maker = deployment_manifest("web");
    maker["spec"]["template"]["spec"] = bad["spec"].clone();
    world.create_object(DEPLOYMENTS_PATH, maker).await;
    assert_eq!(
        log.next_event().await["annotations"]["pod-security.kubernetes.io/audit-violations"],
        violation
    );
}
