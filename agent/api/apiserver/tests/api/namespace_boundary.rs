//! Tests of what rights in one namespace give outside of that namespace.

use super::authorization::send_as_eve;
use super::*;

const KID_PATH: &str = "/api/v1/namespaces/kid";

/// Starts a server on which eve has this ClusterRole in the namespace `kid`.
async fn start_with_role(role: &str) -> TestApiServer {
    let server = TestApiServer::new().await;
    server.create_object("/api/v1/namespaces", json!({"metadata": {"name": "kid"}})).await;
    let binding = json!({"metadata": {"name": "eve"}, "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "name": "eve"}]});
    server.create_object("/apis/rbac.authorization.k8s.io/v1/namespaces/kid/rolebindings", binding).await;
    server
}

fn ingresses_path(namespace: &str) -> String {
    format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/ingresses")
}

fn site(name: &str, host: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"rules": [{"host": host}]}})
}

#[tokio::test]
async fn host_of_an_editor_is_shared_only_with_the_annotation() {
    let server = start_with_role("edit").await;
    let own_path = ingresses_path("default");
    send_as_eve(&server, Method::POST, &ingresses_path("kid"), site("early", "vault.lan"))
        .await
        .expect_code(201);
    let (_, message) = server.post(&own_path, site("vault", "vault.lan")).await.expect_failure(403);
    assert!(message.contains("the namespace kid already uses the host vault.lan"), "{message}");
    server.create_object(&own_path, site("wildcard", "*.lan")).await;
    server.create_object(&own_path, site("blog", "blog.lan")).await;
    server.put(&format!("{own_path}/blog"), site("blog", "vault.lan")).await.expect_failure(403);

    let annotate = |hosts: Value| json!({"metadata": {"annotations": {"bramble.io/hosts": hosts}}});
    server.patch(KID_PATH, "merge", annotate("vault.lan".into())).await.expect_code(200);
    server.create_object(&own_path, site("vault", "vault.lan")).await;
    // A host that was shared before the upgrade has no annotation.
    server.patch(KID_PATH, "merge", annotate(Value::Null)).await.expect_code(200);
    server.create_object(&own_path, site("challenge", "vault.lan")).await;
}

#[tokio::test]
async fn namespaces_without_editors_share_hosts() {
    let server = start_with_role("view").await;
    for namespace in ["kid", "default"] {
        server.create_object(&ingresses_path(namespace), site("vault", "vault.lan")).await;
    }
}
