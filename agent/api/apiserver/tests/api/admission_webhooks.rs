//! Tests of admission webhooks, with real HTTPS servers.

use super::*;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use tokio::net::TcpListener;

const ADMISSION_API_PATH: &str = "/apis/admissionregistration.k8s.io/v1";

/// Who signed the certificate of a fake webhook.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum CertificateKind {
    /// Signed by a CA that the client's `caBundle` contains.
    CaSigned,
    /// The certificate is its own CA, as `openssl req -x509` creates it.
    SelfSigned,
}

/// An HTTPS server for webhooks. It records the review requests.
pub(super) struct FakeWebhook {
    client_config: Value,
    recorded_requests: Arc<Mutex<Vec<Value>>>,
}

impl FakeWebhook {
    /// `respond` turns a review request into the response. If it returns `null`, the webhook never responds.
    pub(super) async fn new(respond: impl Fn(&Value) -> Value + Send + Sync + 'static) -> Self {
        Self::with_certificate(CertificateKind::CaSigned, respond).await
    }

    async fn with_certificate(
        certificate: CertificateKind,
        respond: impl Fn(&Value) -> Value + Send + Sync + 'static,
    ) -> Self {
        let (config, bundle) = server_tls_config(certificate, "127.0.0.1");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}/ask", listener.local_addr().unwrap());
        let client_config = json!({"url": url, "caBundle": STANDARD.encode(bundle)});
        let recorded_requests: Arc<Mutex<Vec<Value>>> = Arc::default();
        let (requests, respond) = (Arc::clone(&recorded_requests), Arc::new(respond));
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (acceptor, requests, respond) =
                    (acceptor.clone(), Arc::clone(&requests), Arc::clone(&respond));
                tokio::spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let service = hyper::service::service_fn(
                        move |request: Request<hyper::body::Incoming>| {
                            let (requests, respond) = (Arc::clone(&requests), Arc::clone(&respond));
                            async move {
                                assert!(request.uri().query().unwrap().starts_with("timeout="));
                                let bytes = request.into_body().collect().await?.to_bytes();
                                let mut review: Value = serde_json::from_slice(&bytes).unwrap();
                                let review_request = review["request"].take();
                                let mut response = respond(&review_request);
                                if response.is_null() {
                                    std::future::pending::<()>().await;
                                }
                                response["uid"] = review_request["uid"].clone();
                                requests.lock().push(review_request);
                                review = json!({"kind": review["kind"], "apiVersion": review["apiVersion"], "response": response});
                                Ok::<_, hyper::Error>(http::Response::new(Body::from(review.to_string())))
                            }
                        },
                    );
                    let _ = hyper::server::conn::http1::Builder::new()
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        Self { client_config, recorded_requests }
    }

    /// A webhook configuration that calls this server for these resources of all groups.
    pub(super) fn webhook_configuration(&self, name: &str, resources: &[&str]) -> Value {
        json!({"metadata": {"name": name}, "webhooks": [{"name": format!("{name}.example.com"),
            "clientConfig": self.client_config, "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": resources}]}]})
    }

    pub(super) fn client_config(&self) -> &Value {
        &self.client_config
    }

    /// Returns the review requests since the last call.
    pub(super) fn take_requests(&self) -> Vec<Value> {
        std::mem::take(&mut *self.recorded_requests.lock())
    }
}

/// Returns the TLS configuration of a server, and the CA bundle that its clients need.
pub(super) fn server_tls_config(
    certificate: CertificateKind,
    address: &str,
) -> (rustls::ServerConfig, String) {
    server_tls_config_for_clients(certificate, address, None)
}

/// Like `server_tls_config`. If `client_ca` (PEM) is set, clients need a certificate of that CA.
pub(super) fn server_tls_config_for_clients(
    certificate: CertificateKind,
    address: &str,
    client_ca: Option<&str>,
) -> (rustls::ServerConfig, String) {
    let authority = |name: &str| {
        let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    };
    let key = KeyPair::generate().unwrap();
    let (chain, bundle) = if certificate == CertificateKind::SelfSigned {
        let server_certificate = authority(address).self_signed(&key).unwrap();
        (server_certificate.der().clone(), server_certificate.pem())
    } else {
        let ca_key = KeyPair::generate().unwrap();
        let ca = authority("ca").self_signed(&ca_key).unwrap();
        let issuer = Issuer::new(authority("ca"), ca_key);
        let server_certificate =
            CertificateParams::new(vec![address.to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
        (server_certificate.der().clone(), ca.pem())
    };
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let provider = tls_trust::crypto_provider();
    let verifier = client_ca.map_or_else(WebPkiClientVerifier::no_client_auth, |authority| {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build().unwrap()
    });
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![chain], key)
        .unwrap();
    (config, bundle)
}

fn allow_response() -> Value {
    json!({"allowed": true})
}

fn deny_response(status: Value) -> Value {
    json!({"allowed": false, "status": status})
}

pub(super) fn patch_response(patch: Value) -> Value {
    json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())})
}

impl TestApiServer {
    pub(super) async fn create_mutating_webhook(&self, configuration: Value) -> Value {
        self.create_object(&format!("{ADMISSION_API_PATH}/mutatingwebhookconfigurations"), configuration)
            .await
    }

    pub(super) async fn create_validating_webhook(&self, configuration: Value) -> Value {
        self.create_object(&format!("{ADMISSION_API_PATH}/validatingwebhookconfigurations"), configuration)
            .await
    }
}

fn warning_header(response: &ApiResponse) -> String {
    response.headers.get(header::WARNING).map_or_else(String::new, |value| value.to_str().unwrap().to_owned())
}

#[tokio::test]
async fn webhook_can_deny_requests_and_add_warnings() {
    let server = TestApiServer::new().await;
    let webhook = FakeWebhook::with_certificate(CertificateKind::SelfSigned, |request| {
        if request["object"]["data"]["a"] == "bad" {
            let status = json!({"code": 403, "reason": "Forbidden", "message": "the data is bad", "details": {"name": "x"}});
            return deny_response(status);
        }
        if request["operation"] == "DELETE" { deny_response(Value::Null) } else { json!({"allowed": true, "warnings": ["careful"]}) }
    })
    .await;
    server.create_validating_webhook(webhook.webhook_configuration("judge", &["configmaps"])).await;
    let error = server.post(CONFIG_MAPS_PATH, config_map_manifest("m", "bad")).await.expect_code(403);
    assert_eq!(
        error["message"],
        "admission webhook \"judge.example.com\" denied the request: the data is bad"
    );
    assert_eq!((&error["reason"], &error["details"]["name"]), (&json!("Forbidden"), &json!("x")));
    let review_requests = webhook.take_requests();
    let request = &review_requests[0];
    assert_eq!(request["kind"], json!({"group": "", "version": "v1", "kind": "ConfigMap"}));
    assert_eq!(request["requestResource"], json!({"group": "", "version": "v1", "resource": "configmaps"}));
    assert_eq!((&request["name"], &request["namespace"]), (&json!("m"), &json!("default")));
    assert_eq!(request["userInfo"]["username"], "system:admin");
    assert_eq!((&request["oldObject"], &request["dryRun"]), (&Value::Null, &json!(false)));
    assert_eq!(request["options"]["kind"], "CreateOptions");
    let response = server.post(CONFIG_MAPS_PATH, config_map_manifest("m", "good")).await;
    assert_eq!(warning_header(&response), "299 - \"careful\"");
    response.expect_code(201);
    let (_, message) = server
        .put(&format!("{CONFIG_MAPS_PATH}/m"), config_map_manifest("m", "bad"))
        .await
        .expect_failure(403);
    assert!(message.ends_with("the data is bad"), "{message}");
    webhook.take_requests();
    let (reason, message) =
        server.delete(&format!("{CONFIG_MAPS_PATH}/m"), Value::Null).await.expect_failure(400);
    assert_eq!(
        (reason.as_str(), message.as_str()),
        ("", "admission webhook \"judge.example.com\" denied the request without explanation")
    );
    let delete_request = webhook.take_requests().remove(0);
    assert_eq!(
        (&delete_request["object"], &delete_request["oldObject"]["data"]["a"]),
        (&Value::Null, &json!("good"))
    );
    // The webhook is not called for other kinds.
    server.create_object("/api/v1/namespaces/default/secrets", json!({"metadata": {"name": "s"}})).await;
    assert!(webhook.take_requests().is_empty());
}

#[tokio::test]
async fn containers_added_by_a_webhook_get_defaults() {
    let server = TestApiServer::new().await;
    let sidecar = json!({"name": "side", "image": "proxy"});
    let webhook = FakeWebhook::new(move |request| {
        let has_sidecar = request["object"]["spec"]["containers"].as_array().unwrap().len() > 1;
        if has_sidecar {
            allow_response()
        } else {
            patch_response(json!([{"op": "add", "path": "/spec/containers/-", "value": sidecar}]))
        }
    })
    .await;
    let mut configuration = webhook.webhook_configuration("injector", &["pods"]);
    configuration["webhooks"][0]["reinvocationPolicy"] = "IfNeeded".into();
    server.create_mutating_webhook(configuration).await;
    let range = json!({"metadata": {"name": "r"}, "spec": {"limits": [{"type": "Container", "defaultRequest": {"cpu": "100m"}}]}});
    server.create_object("/api/v1/namespaces/default/limitranges", range).await;
    let created_pod = server.create_object(PODS_PATH, pod_manifest("p")).await;
    let injected_container = &created_pod["spec"]["containers"][1];
    assert_eq!(
        (&injected_container["name"], &injected_container["imagePullPolicy"]),
        (&json!("side"), &json!("Always"))
    );
    assert_eq!(injected_container["resources"]["requests"]["cpu"], "100m");
    assert_eq!(
        injected_container["volumeMounts"][0]["mountPath"],
        "/var/run/secrets/kubernetes.io/serviceaccount"
    );
    assert_eq!(created_pod["status"]["qosClass"], "Burstable");
    // The server set defaults in the new container after the first call, so the webhook was called again.
    assert_eq!(webhook.take_requests().len(), 2);
    let changes = json!({"metadata": {"labels": {"x": "y"}}});
    let updated_pod = server.patch(&format!("{PODS_PATH}/p"), "merge", changes).await.expect_code(200);
    assert_eq!(updated_pod["metadata"]["labels"]["x"], "y");
    assert_eq!(webhook.take_requests()[0]["oldObject"]["metadata"]["labels"], json!({"run": "p"}));
}

#[tokio::test]
async fn reinvoked_webhooks_see_changes_of_other_webhooks() {
    let server = TestApiServer::new().await;
    let add = |key: &'static str| {
        move |request: &Value| match &request["object"]["data"][key] {
            Value::Null => {
                patch_response(json!([{"op": "add", "path": format!("/data/{key}"), "value": "x"}]))
            }
            _ => allow_response(),
        }
    };
    let (first_webhook, second_webhook) =
        (FakeWebhook::new(add("first")).await, FakeWebhook::new(add("second")).await);
    let mut configuration = first_webhook.webhook_configuration("a", &["configmaps"]);
    configuration["webhooks"][0]["reinvocationPolicy"] = "IfNeeded".into();
    server.create_mutating_webhook(configuration).await;
    server.create_mutating_webhook(second_webhook.webhook_configuration("b", &["configmaps"])).await;
    let created_map = server.create_object(CONFIG_MAPS_PATH, config_map_manifest("m", "v")).await;
    assert_eq!(created_map["data"], json!({"a": "v", "first": "x", "second": "x"}));
    let review_requests = first_webhook.take_requests();
    assert_eq!(review_requests.len(), 2);
    assert_eq!(review_requests[1]["object"]["data"]["second"], "x");
    assert_eq!(second_webhook.take_requests().len(), 1);
    // Webhooks can change updates too, but not fields such as `creationTimestamp`.
    let third_webhook =
        FakeWebhook::new(|_| patch_response(json!([{"op": "replace", "path": "/metadata/creationTimestamp", "value": "2016-01-01T00:00:00Z"}]))).await;
    server.create_mutating_webhook(third_webhook.webhook_configuration("c", &["configmaps"])).await;
    let updated_map =
        server.put(&format!("{CONFIG_MAPS_PATH}/m"), config_map_manifest("m", "w")).await.expect_code(200);
    assert_eq!(updated_map["data"], json!({"a": "w", "first": "x", "second": "x"}));
    let time = |object: &Value| object["metadata"]["creationTimestamp"].clone();
    assert_eq!(time(&updated_map), time(&created_map));
}

#[tokio::test]
async fn failure_policy_applies_to_unreachable_webhooks() {
    let server = TestApiServer::new().await;
    let silent_webhook = FakeWebhook::new(|_| Value::Null).await;
    let mut configuration = silent_webhook.webhook_configuration("silent", &["configmaps"]);
    configuration["webhooks"][0]["timeoutSeconds"] = 1.into();
    let path = format!("{ADMISSION_API_PATH}/validatingwebhookconfigurations/silent");
    server.create_validating_webhook(configuration).await;
    let (reason, message) =
        server.post(CONFIG_MAPS_PATH, config_map_manifest("m", "v")).await.expect_failure(500);
    assert_eq!(reason, "InternalError");
    let url = silent_webhook.client_config["url"].as_str().unwrap();
    let expected = format!(
        "Internal error occurred: failed calling webhook \"silent.example.com\": failed to call webhook: \
         Post \"{url}?timeout=1s\": context deadline exceeded"
    );
    assert_eq!(message, expected);
    let ignore_patch = json!([{"op": "replace", "path": "/webhooks/0/failurePolicy", "value": "Ignore"}]);
    server.patch(&path, "json", ignore_patch).await.expect_code(200);
    // The client's earlier timeout ends the request, and the object is not created.
    let short_path = format!("{CONFIG_MAPS_PATH}?timeout=10ms");
    assert_eq!(
        server.post(&short_path, config_map_manifest("m", "v")).await.expect_failure(504).0,
        "Timeout"
    );
    server.create_object(&format!("{CONFIG_MAPS_PATH}?timeout=0s"), config_map_manifest("m", "v")).await;
    // First the CA bundle does not match the certificate, then the service does not exist.
    let other_webhook = FakeWebhook::new(|_| allow_response()).await;
    let bundle_patch = json!([{"op": "replace", "path": "/webhooks/0/failurePolicy", "value": "Fail"},
        {"op": "replace", "path": "/webhooks/0/timeoutSeconds", "value": 30},
        {"op": "replace", "path": "/webhooks/0/clientConfig/caBundle", "value": other_webhook.client_config["caBundle"]}]);
    server.patch(&path, "json", bundle_patch).await.expect_code(200);
    let (_, message) = server.post(CONFIG_MAPS_PATH, config_map_manifest("n", "v")).await.expect_failure(500);
    assert!(message.contains("tls: invalid peer certificate"), "{message}");
    let service_patch = json!([{"op": "replace", "path": "/webhooks/0/clientConfig", "value":
        {"service": {"name": "none", "namespace": "default"}}}]);
    server.patch(&path, "json", service_patch).await.expect_code(200);
    let (_, message) = server.post(CONFIG_MAPS_PATH, config_map_manifest("n", "v")).await.expect_failure(500);
    assert!(
        message.ends_with("Post \"https://none.default.svc:443/?timeout=30s\": service \"none\" not found"),
        "{message}"
    );
    // Webhooks are not called for webhook configurations, so a broken one can be deleted.
    let rules_patch = json!([{"op": "replace", "path": "/webhooks/0/rules/0/resources", "value": ["*/*"]}]);
    server.patch(&path, "json", rules_patch).await.expect_code(200);
    server.post(CONFIG_MAPS_PATH, config_map_manifest("n", "v")).await.expect_failure(500);
    server.delete(&path, Value::Null).await.expect_code(200);
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("n", "v")).await;
}

#[tokio::test]
async fn webhook_selectors_and_match_conditions_are_applied() {
    let server = TestApiServer::new().await;
    let webhook = FakeWebhook::new(|_| deny_response(Value::Null)).await;
    let mut configuration = webhook.webhook_configuration("chooser", &["configmaps"]);
    let webhook_object = &mut configuration["webhooks"][0];
    webhook_object["objectSelector"] = json!({"matchLabels": {"checked": "yes"}});
    webhook_object["namespaceSelector"] = json!({"matchLabels": {"kubernetes.io/metadata.name": "default"}});
    webhook_object["matchConditions"] =
        json!([{"name": "not-skipped", "expression": "!has(object.data) || object.data.a != 'skip'"}]);
    server.create_validating_webhook(configuration).await;
    let labelled_map = |name: &str, data: &str| {
        let mut map = config_map_manifest(name, data);
        map["metadata"]["labels"] = json!({"checked": "yes"});
        map
    };
    server.post(CONFIG_MAPS_PATH, labelled_map("a", "b")).await.expect_failure(400);
    server.create_object(CONFIG_MAPS_PATH, labelled_map("a", "skip")).await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("b", "c")).await;
    server.create_object("/api/v1/namespaces/kube-public/configmaps", labelled_map("a", "b")).await;
    assert_eq!(webhook.take_requests().len(), 1);
    // A match condition that fails rejects the request, unless `failurePolicy` is `Ignore`.
    let path = format!("{ADMISSION_API_PATH}/validatingwebhookconfigurations/chooser");
    let condition_patch = json!([{"op": "replace", "path": "/webhooks/0/matchConditions/0/expression", "value": "object.data.b == 'c'"}]);
    server.patch(&path, "json", condition_patch).await.expect_code(200);
    let (_, message) = server.post(CONFIG_MAPS_PATH, labelled_map("c", "d")).await.expect_failure(403);
    assert!(message.contains("match condition 'not-skipped' failed: no such key: b"), "{message}");
    let ignore_patch = json!([{"op": "replace", "path": "/webhooks/0/failurePolicy", "value": "Ignore"}]);
    server.patch(&path, "json", ignore_patch).await.expect_code(200);
    server.create_object(CONFIG_MAPS_PATH, labelled_map("c", "d")).await;
    // `sideEffects: Some` is not allowed in `admissionregistration.k8s.io/v1`.
    let invalid_patch = json!([{"op": "replace", "path": "/webhooks/0/sideEffects", "value": "Some"}]);
    server.patch(&path, "json", invalid_patch).await.expect_failure(422);
}

#[tokio::test]
async fn webhooks_get_objects_in_the_version_of_their_rules() {
    let server = TestApiServer::new().await;
    let webhook = FakeWebhook::new(|_| allow_response()).await;
    let mut configuration = webhook.webhook_configuration("versions", &["horizontalpodautoscalers"]);
    configuration["webhooks"][0]["rules"][0]["apiVersions"] = json!(["v2"]);
    let mut exact_configuration = configuration.clone();
    server.create_validating_webhook(configuration).await;
    exact_configuration["metadata"]["name"] = "exact".into();
    exact_configuration["webhooks"][0]["matchPolicy"] = "Exact".into();
    server.create_validating_webhook(exact_configuration).await;
    let scaler = json!({"metadata": {"name": "h"}, "spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 50,
        "scaleTargetRef": {"kind": "Deployment", "name": "d", "apiVersion": "apps/v1"}}});
    server.create_object("/apis/autoscaling/v1/namespaces/default/horizontalpodautoscalers", scaler).await;
    let review_requests = webhook.take_requests();
    assert_eq!(review_requests.len(), 1, "the exact one is not asked");
    assert_eq!(
        (&review_requests[0]["resource"]["version"], &review_requests[0]["requestResource"]["version"]),
        (&json!("v2"), &json!("v1"))
    );
    assert_eq!(review_requests[0]["object"]["apiVersion"], "autoscaling/v2");
    assert_eq!(
        review_requests[0]["object"]["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"],
        50
    );

    let scale_webhook = FakeWebhook::new(|request| {
        assert_eq!(request["kind"], json!({"group": "autoscaling", "version": "v1", "kind": "Scale"}));
        match request["object"]["spec"]["replicas"].as_i64() {
            Some(7) => patch_response(json!([{"op": "replace", "path": "/spec/replicas", "value": 5}])),
            _ => allow_response(),
        }
    })
    .await;
    server.create_mutating_webhook(scale_webhook.webhook_configuration("scales", &["*/scale"])).await;
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("d")).await;
    let scale = server
        .patch(&format!("{DEPLOYMENTS_PATH}/d/scale"), "merge", json!({"spec": {"replicas": 7}}))
        .await
        .expect_code(200);
    assert_eq!(scale["spec"]["replicas"], 5);
    let review_requests = scale_webhook.take_requests();
    assert_eq!(
        (&review_requests[0]["subResource"], &review_requests[0]["oldObject"]["spec"]["replicas"]),
        (&json!("scale"), &json!(3))
    );

    let connection_webhook = FakeWebhook::new(|_| deny_response(json!({"message": "no way in"}))).await;
    server
        .create_validating_webhook(
            connection_webhook.webhook_configuration("connections", &["pods/exec", "pods/binding"]),
        )
        .await;
    server.create_object(PODS_PATH, pod_manifest("p")).await;
    let path = format!("{PODS_PATH}/p/exec?command=ls&command=-l&stdout=true");
    let (_, message) = server.post(&path, Value::Null).await.expect_failure(400);
    assert_eq!(message, "admission webhook \"connections.example.com\" denied the request: no way in");
    let review_request = connection_webhook.take_requests().remove(0);
    assert_eq!(
        (&review_request["operation"], &review_request["kind"]["kind"]),
        (&json!("CONNECT"), &json!("PodExecOptions"))
    );
    assert_eq!(
        review_request["object"],
        json!({"kind": "PodExecOptions", "apiVersion": "v1", "stdout": true, "command": ["ls", "-l"]})
    );
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "n"}});
    server.post(&format!("{PODS_PATH}/p/binding"), binding).await.expect_failure(400);
}

#[tokio::test]
async fn webhook_configuration_is_validated_and_gets_defaults() {
    let server = TestApiServer::new().await;
    let webhook = FakeWebhook::new(|_| allow_response()).await;
    let created_configuration =
        server.create_mutating_webhook(webhook.webhook_configuration("whole", &["pods"])).await;
    let created_webhook = &created_configuration["webhooks"][0];
    for (field, value) in [
        ("failurePolicy", json!("Fail")),
        ("matchPolicy", json!("Equivalent")),
        ("reinvocationPolicy", json!("Never")),
        ("timeoutSeconds", json!(10)),
        ("namespaceSelector", json!({})),
    ] {
        assert_eq!(created_webhook[field], value, "{field}");
    }
    assert_eq!(
        (&created_webhook["rules"][0]["scope"], &created_configuration["metadata"]["generation"]),
        (&json!("*"), &json!(1))
    );
    let mut invalid_configuration = webhook.webhook_configuration("bad", &["pods"]);
    invalid_configuration["webhooks"][0]["timeoutSeconds"] = 0.into();
    let (_, message) = server
        .post(&format!("{ADMISSION_API_PATH}/mutatingwebhookconfigurations"), invalid_configuration)
        .await
        .expect_failure(422);
    assert_eq!(
        message,
        "MutatingWebhookConfiguration.admissionregistration.k8s.io \"bad\" is invalid: webhooks[0].timeoutSeconds: \
         Invalid value: 0: the timeout value must be between 1 and 30 seconds"
    );
}
