//! Tests of the Node authorizer and of the admission plugin NodeRestriction.

use super::authorization::request_as_user;
use super::*;

pub(super) async fn send_as_node(server: &TestApiServer, method: Method, path: &str) -> ApiResponse {
    let body = if method == Method::PATCH { json!({}) } else { Value::Null };
    let mut request = request_as_user(method, path, "system:node:n1", "system:nodes", body);
    request.headers_mut().insert(header::CONTENT_TYPE, "application/merge-patch+json".parse().unwrap());
    server.send_request(request).await
}

/// Binds a new ClusterRole with one rule to all nodes.
pub(super) async fn grant_to_nodes(server: &TestApiServer, rule: Value) {
    let role = json!({"metadata": {"generateName": "nodes-"}, "rules": [rule]});
    let role = server.create_object("/apis/rbac.authorization.k8s.io/v1/clusterroles", role).await;
    let name = &role["metadata"]["name"];
    let binding = json!({"metadata": {"name": name}, "subjects": [{"kind": "Group", "name": "system:nodes"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name}});
    server.create_object("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
}

#[tokio::test]
async fn node_reads_only_the_secrets_of_its_own_pods() {
    let server = TestApiServer::new().await;
    const SECRETS_PATH: &str = "/api/v1/namespaces/default/secrets";
    for name in ["mine", "theirs", "nobodys"] {
        server.create_object(SECRETS_PATH, json!({"metadata": {"name": name}})).await;
    }
    for (host, secret) in [("n1", "mine"), ("n2", "theirs")] {
        let mut pod = pod_manifest(&format!("on-{host}"));
        pod["spec"]["nodeName"] = host.into();
        pod["spec"]["volumes"] = json!([{"name": "s", "secret": {"secretName": secret}}]);
        server.create_object(PODS_PATH, pod).await;
    }
    assert_eq!(send_as_node(&server, Method::GET, &format!("{SECRETS_PATH}/mine")).await.code, 200);
    let selected_path = format!("{SECRETS_PATH}?fieldSelector=metadata.name%3Dmine");
    assert_eq!(
        send_as_node(&server, Method::GET, &selected_path).await.expect_code(200)["items"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    for name in ["theirs", "nobodys", "absent"] {
        let (reason, message) =
            send_as_node(&server, Method::GET, &format!("{SECRETS_PATH}/{name}")).await.expect_failure(403);
        assert_eq!(reason, "Forbidden");
        assert_eq!(
            message,
            format!(
                "secrets {name:?} is forbidden: User \"system:node:n1\" cannot get resource \"secrets\" in API group \
                 \"\" in the namespace \"default\": no relationship found between node 'n1' and this object"
            )
        );
    }
    assert_eq!(send_as_node(&server, Method::GET, SECRETS_PATH).await.code, 403);
    assert_eq!(send_as_node(&server, Method::GET, "/api/v1/secrets").await.code, 403);
    // Without the pod, the node may no longer read its secret.
    server.delete(&format!("{PODS_PATH}/on-n1?gracePeriodSeconds=0"), Value::Null).await.expect_code(200);
    assert_eq!(send_as_node(&server, Method::GET, &format!("{SECRETS_PATH}/mine")).await.code, 403);
}

/// Each node serves all Ingresses, with their certificates.
#[tokio::test]
async fn node_reads_shared_certificates_but_not_the_keys_of_the_issuer() {
    let server = TestApiServer::new().await;
    let issued = json!({"bramble.io/certificate": "managed"});
    for (name, labels) in [("bramble-tls-host.a.lan", issued), ("bramble-tls-mine", json!({}))] {
        let secret = json!({"metadata": {"name": name, "labels": labels}});
        server.create_object("/api/v1/namespaces/kube-system/secrets", secret).await;
    }
    let ingress = json!({"metadata": {"name": "web"}, "spec": {
        "tls": [{"secretName": "bramble-home-ca"}, {"secretName": "bramble-acme"}, {"secretName": "web"}],
        "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}});
    server.create_object("/apis/networking.k8s.io/v1/namespaces/kube-system/ingresses", ingress).await;
    for (path, code) in [
        ("kube-system/configmaps/bramble-certificates", 404),
        ("kube-system/secrets/bramble-tls-host.a.lan", 200),
        ("kube-system/secrets/bramble-tls-status-page", 404),
        ("kube-system/secrets/web", 404),
        ("kube-system/secrets/bramble-tls-mine", 403),
        ("kube-system/secrets/bramble-home-ca", 403),
        ("kube-system/secrets/bramble-acme", 403),
        ("default/secrets/bramble-tls-status-page", 403),
    ] {
        let response = send_as_node(&server, Method::GET, &format!("/api/v1/namespaces/{path}")).await;
        assert_eq!(response.code, code, "{path}");
    }
}

#[tokio::test]
async fn node_reads_secrets_of_ingresses() {
    let server = TestApiServer::new().await;
    const SECRETS_PATH: &str = "/api/v1/namespaces/default/secrets";
    for name in ["certificate", "other", "traefik"] {
        server.create_object(SECRETS_PATH, json!({"metadata": {"name": name}})).await;
    }
    let certificate = format!("{SECRETS_PATH}?fieldSelector=metadata.name%3Dcertificate");
    assert_eq!(send_as_node(&server, Method::GET, &certificate).await.code, 403);
    for (class, controller) in
        [("bramble", "bramble.io/ingress"), ("traefik", "traefik.io/ingress-controller")]
    {
        let class = json!({"metadata": {"name": class}, "spec": {"controller": controller}});
        server.create_object("/apis/networking.k8s.io/v1/ingressclasses", class).await;
    }
    for (class, secret) in [("bramble", "certificate"), ("traefik", "traefik")] {
        let ingress = json!({"metadata": {"name": class}, "spec": {
            "ingressClassName": class, "tls": [{"secretName": secret}],
            "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}});
        server.create_object("/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress).await;
    }
    send_as_node(&server, Method::GET, &certificate).await.expect_code(200);
    for name in ["other", "traefik"] {
        assert_eq!(send_as_node(&server, Method::GET, &format!("{SECRETS_PATH}/{name}")).await.code, 403);
    }
    assert_eq!(send_as_node(&server, Method::GET, SECRETS_PATH).await.code, 403);
    server.delete("/apis/networking.k8s.io/v1/ingressclasses/traefik", json!({})).await.expect_code(200);
    send_as_node(&server, Method::GET, &format!("{SECRETS_PATH}/traefik")).await.expect_code(200);
    for (controller, code) in [("example.com/other", 403), ("bramble.io/ingress", 200)] {
        let metadata = json!({"generateName": "class-", "annotations": {"bramble.io/default-certificate": "default/other"}});
        let class = json!({"metadata": metadata, "spec": {"controller": controller}});
        server.create_object("/apis/networking.k8s.io/v1/ingressclasses", class).await;
        send_as_node(&server, Method::GET, &format!("{SECRETS_PATH}/other")).await.expect_code(code);
    }
}

#[tokio::test]
async fn node_reads_secrets_of_the_middlewares_of_its_ingresses() {
    let server = TestApiServer::new().await;
    let (addon, client) =
        (::manifests::Addon::find("traefik").unwrap(), server.api.in_process_client(User::admin()));
    addon.enable(&client, ::manifests::AddonSettings { status_port: 8080 }).await.unwrap();
    let members = json!([{"name": "chain"}, {"name": "users", "namespace": "kube-system"}]);
    for (group, namespace, name, spec) in [
        ("traefik.io", "default", "chain", json!({"chain": {"middlewares": members}})),
        ("traefik.containo.us", "kube-system", "users", json!({"basicAuth": {"secret": "users"}})),
        ("traefik.io", "kube-system", "unused", json!({"basicAuth": {"secret": "unused"}})),
    ] {
        let middleware = json!({"apiVersion": format!("{group}/v1alpha1"), "kind": "Middleware",
            "metadata": {"name": name}, "spec": spec});
        server
            .create_object(&format!("/apis/{group}/v1alpha1/namespaces/{namespace}/middlewares"), middleware)
            .await;
        send_as_node(&server, Method::GET, &format!("/apis/{group}/v1alpha1/middlewares"))
            .await
            .expect_code(200);
    }
    let may_read = async |namespace: &str, name: &str| {
        send_as_node(&server, Method::GET, &format!("/api/v1/namespaces/{namespace}/secrets/{name}"))
            .await
            .code
            != 403
    };
    assert!(!may_read("kube-system", "users").await);
    let annotations =
        json!({"traefik.ingress.kubernetes.io/router.middlewares": "a@file, default-chain@kubernetescrd"});
    let ingress = json!({"metadata": {"name": "web", "annotations": annotations},
        "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}});
    server.create_object("/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress).await;
    assert!(may_read("kube-system", "users").await);
    assert!(!may_read("kube-system", "unused").await && !may_read("default", "users").await);
}

#[tokio::test]
async fn node_reads_secrets_of_ingress_routes_until_traefik_is_installed() {
    const CLASSES_PATH: &str = "/apis/networking.k8s.io/v1/ingressclasses";
    let server = TestApiServer::new().await;
    let (addon, client) =
        (::manifests::Addon::find("traefik").unwrap(), server.api.in_process_client(User::admin()));
    addon.enable(&client, ::manifests::AddonSettings { status_port: 8080 }).await.unwrap();
    let metadata = json!({"name": "bramble", "annotations": {"bramble.io/default-middlewares": "default-all@kubernetescrd"}});
    server
        .create_object(
            CLASSES_PATH,
            json!({"metadata": metadata, "spec": {"controller": "bramble.io/ingress"}}),
        )
        .await;
    let annotations =
        json!({"traefik.ingress.kubernetes.io/router.tls.options": "default-annotated@kubernetescrd"});
    let ingress = json!({"metadata": {"name": "web", "annotations": annotations},
        "spec": {"defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}}});
    server.create_object("/apis/networking.k8s.io/v1/namespaces/default/ingresses", ingress).await;
    let route = json!({"routes": [{"middlewares": [{"name": "users"}]}],
        "tls": {"secretName": "certificate", "options": {"name": "named"}}});
    let client_auth = |secret: &str| json!({"clientAuth": {"secretNames": [secret]}});
    let store = |secret: &str| json!({"defaultCertificate": {"secretName": secret}});
    for (kind, name, spec) in [
        ("IngressRoute", "web", route),
        ("Middleware", "users", json!({"basicAuth": {"secret": "users"}})),
        ("Middleware", "all", json!({"basicAuth": {"secret": "all-users"}})),
        ("Middleware", "unused", json!({"basicAuth": {"secret": "unused"}})),
        ("TLSOption", "named", client_auth("named-ca")),
        ("TLSOption", "annotated", client_auth("annotated-ca")),
        ("TLSOption", "default", client_auth("default-ca")),
        ("TLSOption", "unused", client_auth("unused")),
        ("TLSStore", "default", store("fallback")),
        ("TLSStore", "unused", store("unused")),
    ] {
        let path = format!("/apis/traefik.io/v1alpha1/namespaces/default/{}s", kind.to_lowercase());
        let object = json!({"apiVersion": "traefik.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec});
        server.create_object(&path, object).await;
        send_as_node(&server, Method::GET, &path).await.expect_code(200);
    }
    let names =
        ["all-users", "annotated-ca", "certificate", "users", "named-ca", "default-ca", "fallback", "unused"];
    let readable_secrets = async |namespace: &str| {
        let mut readable = Vec::new();
        for name in names {
            let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
            readable.extend((send_as_node(&server, Method::GET, &path).await.code != 403).then_some(name));
        }
        readable
    };
    assert_eq!(readable_secrets("default").await, names[..7]);
    assert!(readable_secrets("kube-system").await.is_empty());
    let class =
        json!({"metadata": {"name": "traefik"}, "spec": {"controller": "traefik.io/ingress-controller"}});
    server.create_object(CLASSES_PATH, class).await;
    assert_eq!(readable_secrets("default").await, names[..2]);
}

#[tokio::test]
async fn node_can_only_change_its_own_objects() {
    let server = TestApiServer::new().await;
    for name in ["n1", "n2"] {
        server.create_object("/api/v1/nodes", json!({"metadata": {"name": name}})).await;
        let mut pod = pod_manifest(&format!("on-{name}"));
        pod["spec"]["nodeName"] = name.into();
        server.create_object(PODS_PATH, pod).await;
    }
    send_as_node(&server, Method::PATCH, "/api/v1/nodes/n1/status").await.expect_code(200);
    send_as_node(&server, Method::PATCH, &format!("{PODS_PATH}/on-n1/status")).await.expect_code(200);
    let leases = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    for (method, path, message) in [
        (Method::PATCH, "/api/v1/nodes/n2", r#"nodes "n2" is forbidden: node "n1" is not allowed to modify node "n2""#.to_owned()),
        (
            Method::PATCH,
            &format!("{PODS_PATH}/on-n2/status"),
            r#"pods "on-n2" is forbidden: node "n1" can only update pod status for pods with spec.nodeName set to itself"#.to_owned(),
        ),
        (
            Method::DELETE,
            &format!("{PODS_PATH}/on-n2"),
            r#"pods "on-n2" is forbidden: node "n1" can only delete pods with spec.nodeName set to itself"#.to_owned(),
        ),
        (
            Method::PATCH,
            &format!("{leases}/n2"),
            r#"leases.coordination.k8s.io "n2" is forbidden: node "n1" can only access node lease with the same name as the requesting node"#.to_owned(),
        ),
        (
            Method::DELETE,
            "/api/v1/nodes/n1",
            r#"nodes "n1" is forbidden: User "system:node:n1" cannot delete resource "nodes" in API group "" at the cluster scope"#.to_owned(),
        ),
    ] {
        assert_eq!(send_as_node(&server, method, path).await.expect_failure(403), ("Forbidden".to_owned(), message));
    }
}

#[tokio::test]
async fn node_cannot_change_its_restricted_labels_and_taints() {
    let server = TestApiServer::new().await;
    let node = json!({"metadata": {"name": "n1", "labels": {"node-role.kubernetes.io/worker": ""}}});
    let mut join_request =
        request_as_user(Method::POST, "/api/v1/nodes", "system:node:n1", "system:nodes", node);
    join_request.headers_mut().insert(header::CONTENT_TYPE, "application/json".parse().unwrap());
    server.send_request(join_request).await.expect_code(201);
    let patch = async |body: Value| {
        let mut request =
            request_as_user(Method::PATCH, "/api/v1/nodes/n1", "system:node:n1", "system:nodes", body);
        request.headers_mut().insert(header::CONTENT_TYPE, "application/merge-patch+json".parse().unwrap());
        server.send_request(request).await
    };
    patch(json!({"metadata": {"labels": {"disk": "ssd"}}})).await.expect_code(200);
    let (_, message) =
        patch(json!({"metadata": {"labels": {"node-restriction.kubernetes.io/vault": "yes"}}}))
            .await
            .expect_failure(403);
    assert_eq!(
        message,
        "nodes \"n1\" is forbidden: is not allowed to modify labels: node-restriction.kubernetes.io/vault"
    );
    let (_, message) =
        patch(json!({"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}})).await.expect_failure(403);
    assert!(message.ends_with("is not allowed to modify taints"), "{message}");
}

#[tokio::test]
async fn permission_for_logs_of_nodes_allows_only_the_log_of_the_agent() {
    let kubelet = super::kubelet_requests::FakeKubelet::default();
    let server = TestApiServer::with_kubelet_connector(Arc::new(kubelet.clone()), 64).await;
    server.create_object("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    let send = async |method: Method, path: &str| {
        let path = format!("/api/v1/nodes/{path}");
        server.send_request(request_as_user(method, &path, "eve", "people", Value::Null)).await.code
    };
    assert_eq!(send(Method::GET, "n1/proxy/logs/bramble").await, 403);
    let rule = json!({"apiGroups": [""], "resources": ["nodes/log"], "verbs": ["*"]});
    let role = json!({"metadata": {"name": "logs"}, "rules": [rule]});
    server.create_object("/apis/rbac.authorization.k8s.io/v1/clusterroles", role).await;
    let binding = json!({"metadata": {"name": "logs"}, "subjects": [{"kind": "User", "name": "eve"}],
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "logs"}});
    server.create_object("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
    assert_eq!(send(Method::GET, "n1/proxy/logs/bramble").await, 200);
    assert_eq!(send(Method::POST, "n1/proxy/logs/bramble").await, 403);
    for path in ["n1/proxy/pods", "n1:80/proxy/logs/bramble", "n1/proxy/pods/proxy/logs/bramble"] {
        assert_eq!(send(Method::GET, path).await, 403, "{path}");
    }
    assert_eq!(*kubelet.requested_paths.lock(), ["GET /logs/bramble"]);
}
