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
async fn only_an_administrator_gives_devices_to_a_namespace() {
    let server = start_with_role("cluster-admin").await;
    let path = "/apis/apps/v1/namespaces/kid/deployments";
    let workload = |name: &str, image: &str, cameras: &str| {
        let mut deployment = deployment_manifest(name);
        deployment["spec"]["template"]["spec"]["containers"] = json!([{"name": "main", "image": image, "resources": {"limits": {"bramble.io/camera": cameras}}}]);
        deployment
    };
    let (_, message) =
        send_as_eve(&server, Method::POST, path, workload("own", "a", "1")).await.expect_failure(403);
    assert!(message.contains("cannot add: the device bramble.io/camera"), "{message}");
    send_as_eve(&server, Method::POST, path, workload("own", "a", "0")).await.expect_code(201);
    let own_path = format!("{path}/own");
    send_as_eve(&server, Method::PUT, &own_path, workload("own", "a", "1")).await.expect_failure(403);
    let range = json!({"metadata": {"name": "pins"},
        "spec": {"limits": [{"type": "Container", "default": {"bramble.io/gpio": "1"}}]}});
    let (_, message) = send_as_eve(&server, Method::POST, &format!("{KID_PATH}/limitranges"), range)
        .await
        .expect_failure(403);
    assert!(message.contains("cannot give pods the device bramble.io/gpio"), "{message}");

    server.create_object(path, workload("given", "a", "1")).await;
    send_as_eve(&server, Method::PUT, &format!("{path}/given"), workload("given", "b", "1"))
        .await
        .expect_code(200);
    let label = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "privileged"}}});
    server.patch(KID_PATH, "merge", label).await.expect_code(200);
    send_as_eve(&server, Method::PUT, &own_path, workload("own", "a", "1")).await.expect_code(200);
}

#[tokio::test]
async fn namespaces_without_editors_share_hosts() {
    let server = start_with_role("view").await;
    for namespace in ["kid", "default"] {
        server.create_object(&ingresses_path(namespace), site("vault", "vault.lan")).await;
    }
}
