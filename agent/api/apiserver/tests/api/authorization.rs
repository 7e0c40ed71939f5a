//! Tests of authentication, RBAC and impersonation.

use super::*;

pub(super) fn request_as_user(
    method: Method,
    path: &str,
    name: &str,
    group: &str,
    body: Value,
) -> Request<Body> {
    let body = if body.is_null() { Body::empty() } else { Body::from(body.to_string()) };
    let mut request = admin_request(method, path, body);
    let user = User { name: name.into(), groups: vec![group.into()], ..User::default() };
    request.extensions_mut().insert(user);
    request
}

#[tokio::test]
async fn anonymous_and_unauthorized_requests_are_rejected() {
    let server = TestApiServer::new().await;
    let anonymous_request = |path: &str| Request::builder().uri(path).body(Body::empty()).unwrap();
    for path in ["/healthz", "/livez", "/readyz?verbose", "/version"] {
        assert_eq!(server.send_request(anonymous_request(path)).await.code, 200, "{path}");
    }
    for path in ["/api", PODS_PATH, "/apis/apps/v1", "/openapi/v2", "/"] {
        assert_eq!(
            server.send_request(anonymous_request(path)).await.expect_failure(401).0,
            "Unauthorized",
            "{path}"
        );
    }
    let mut request_with_token = anonymous_request(PODS_PATH);
    request_with_token.headers_mut().insert(header::AUTHORIZATION, "Bearer guess".parse().unwrap());
    assert_eq!(server.send_request(request_with_token).await.code, 401);
    let request_as_eve = |path: &str| request_as_user(Method::GET, path, "eve", "people", Value::Null);
    let (_, message) = server.send_request(request_as_eve(PODS_PATH)).await.expect_failure(403);
    assert_eq!(
        message,
        r#"pods is forbidden: User "eve" cannot list resource "pods" in API group "" in the namespace "default""#
    );
    assert_eq!(server.send_request(request_as_eve("/apis")).await.code, 200);
    let (_, message) = server.send_request(request_as_eve("/metrics")).await.expect_failure(403);
    assert_eq!(message, r#"forbidden: User "eve" cannot get path "/metrics""#);
}

#[tokio::test]
async fn users_can_review_their_identity_and_permissions() {
    let server = TestApiServer::new().await;
    let identity_review =
        server.create_object("/apis/authentication.k8s.io/v1/selfsubjectreviews", json!({})).await;
    assert_eq!(identity_review["status"]["userInfo"]["username"], "system:admin");
    let access_review = json!({"spec": {"resourceAttributes": {"verb": "delete", "resource": "nodes"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    assert_eq!(server.create_object(path, access_review).await["status"]["allowed"], true);
}

pub(super) async fn send_as_eve(
    server: &TestApiServer,
    method: Method,
    path: &str,
    body: Value,
) -> ApiResponse {
    let mut request = request_as_user(method, path, "eve", "people", body);
    request.headers_mut().insert(header::CONTENT_TYPE, "application/json".parse().unwrap());
    server.send_request(request).await
}

const RBAC_API_PATH: &str = "/apis/rbac.authorization.k8s.io/v1";

#[tokio::test]
async fn role_binding_grants_access_only_in_its_namespace() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("web")).await;
    assert_eq!(send_as_eve(&server, Method::GET, PODS_PATH, Value::Null).await.code, 403);
    let namespaced_rbac_path = format!("{RBAC_API_PATH}/namespaces/default");
    let subject = json!([{"kind": "User", "name": "eve"}]);
    let view_binding = json!({"metadata": {"name": "eve"}, "roleRef": {"kind": "ClusterRole", "name": "view"}, "subjects": subject});
    server.create_object(&format!("{namespaced_rbac_path}/rolebindings"), view_binding).await;
    assert_eq!(send_as_eve(&server, Method::GET, &format!("{PODS_PATH}/web"), Value::Null).await.code, 200);
    assert_eq!(send_as_eve(&server, Method::GET, "/api/v1/namespaces/default", Value::Null).await.code, 200);
    for (method, path) in [
        (Method::DELETE, format!("{PODS_PATH}/web")),
        (Method::GET, "/api/v1/pods".to_owned()),
        (Method::GET, "/api/v1/namespaces/kube-system/pods".to_owned()),
        (Method::GET, "/api/v1/namespaces/default/secrets".to_owned()),
        (Method::GET, format!("{namespaced_rbac_path}/roles")),
    ] {
        assert_eq!(
            send_as_eve(&server, method, &path, Value::Null).await.expect_failure(403).0,
            "Forbidden",
            "{path}"
        );
    }
    server.delete(&format!("{namespaced_rbac_path}/rolebindings/eve"), Value::Null).await.expect_code(200);
    assert_eq!(send_as_eve(&server, Method::GET, PODS_PATH, Value::Null).await.code, 403);
}

/// Sends typical `kubectl` requests with the default roles `view`, `edit` and `admin` in one namespace.
#[tokio::test]
async fn default_roles_allow_viewing_editing_and_sharing() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("web")).await;
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("web")).await;
    let namespaced_rbac_path = format!("{RBAC_API_PATH}/namespaces/default");
    let secrets = "/api/v1/namespaces/default/secrets";
    let reader_role = json!({"metadata": {"name": "reader"},
        "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}]});
    let role_binding = |role: &str| {
        json!({"metadata": {"name": role}, "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "name": "eve"}]})
    };
    // Requests, each with the weakest role that allows it.
    let requests = [
        (Method::GET, format!("{PODS_PATH}/web"), Value::Null, "view"),
        (Method::GET, format!("{DEPLOYMENTS_PATH}/web/scale"), Value::Null, "view"),
        (
            Method::GET,
            "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices".into(),
            Value::Null,
            "view",
        ),
        (Method::GET, "/api/v1/namespaces/default/resourcequotas".into(), Value::Null, "view"),
        (Method::POST, CONFIG_MAPS_PATH.into(), config_map_manifest("a", "b"), "edit"),
        (Method::GET, secrets.into(), Value::Null, "edit"),
        (Method::POST, format!("{DEPLOYMENTS_PATH}?dryRun=All"), deployment_manifest("other"), "edit"),
        (Method::POST, format!("{namespaced_rbac_path}/roles"), reader_role.clone(), "admin"),
        (Method::POST, format!("{namespaced_rbac_path}/rolebindings"), role_binding("view"), "admin"),
        (
            Method::POST,
            "/api/v1/namespaces/default/resourcequotas".into(),
            json!({"metadata": {"name": "q"}}),
            "never",
        ),
        (Method::GET, "/api/v1/nodes".into(), Value::Null, "never"),
    ];
    let roles = ["nobody", "view", "edit", "admin"];
    for (role_rank, role) in roles.iter().enumerate() {
        if role_rank > 0 {
            server
                .create_object(
                    &format!("{namespaced_rbac_path}/rolebindings"),
                    json!({"metadata": {"name": format!("eve-{role}")},
                "roleRef": role_binding(role)["roleRef"], "subjects": role_binding(role)["subjects"]}),
                )
                .await;
        }
        for (method, path, body, weakest_role) in &requests {
            let required_rank = roles.iter().position(|role| role == weakest_role).unwrap_or(usize::MAX);
            let code = send_as_eve(&server, method.clone(), path, body.clone()).await.code;
            assert_eq!(code == 403, role_rank < required_rank, "{role}: {method} {path}: {code}");
        }
    }
    // A namespace admin can only grant permissions that they have themselves.
    let admin_binding = role_binding("cluster-admin");
    assert_eq!(
        send_as_eve(&server, Method::POST, &format!("{namespaced_rbac_path}/rolebindings"), admin_binding)
            .await
            .code,
        403
    );
}

#[tokio::test]
async fn labeled_cluster_role_is_aggregated_into_the_default_roles() {
    let server = TestApiServer::new().await;
    let _controllers = server.run_controllers();
    let roles = format!("{RBAC_API_PATH}/clusterroles");
    let rule = json!([{"apiGroups": ["example.org"], "resources": ["lamps"], "verbs": ["get"]}]);
    let wait_until_aggregated = async |is_aggregated: bool| {
        for role in ["view", "edit", "admin"] {
            let has_rule = |role: &Value| role["rules"].as_array().unwrap().contains(&rule[0]);
            let is_expected = |response: &ApiResponse| has_rule(&response.body) == is_aggregated;
            server.wait_for(&format!("{roles}/{role}"), is_expected).await;
        }
    };
    let labels = json!({"rbac.authorization.k8s.io/aggregate-to-view": "true"});
    let lamp_role = json!({"metadata": {"name": "lamps", "labels": labels}, "rules": rule});
    server.create_object(&roles, lamp_role).await;
    wait_until_aggregated(true).await;
    server
        .patch(&format!("{roles}/lamps"), "merge", json!({"metadata": {"labels": null}}))
        .await
        .expect_code(200);
    wait_until_aggregated(false).await;
    server
        .patch(&format!("{roles}/lamps"), "merge", json!({"metadata": {"labels": labels}}))
        .await
        .expect_code(200);
    wait_until_aggregated(true).await;
    server.delete(&format!("{roles}/lamps"), Value::Null).await.expect_code(200);
    wait_until_aggregated(false).await;
}

#[tokio::test]
async fn missing_default_roles_are_restored_at_startup() {
    let server = TestApiServer::new().await;
    let default_selector = "labelSelector=kubernetes.io%2Fbootstrapping%3Drbac-defaults";
    let count = async |plural: &str| {
        server.get(&format!("{RBAC_API_PATH}/{plural}?{default_selector}")).await.expect_code(200)["items"]
            .as_array()
            .unwrap()
            .len()
    };
    assert!(count("clusterroles").await > 30 && count("clusterrolebindings").await > 8);
    assert_eq!((count("roles").await, count("rolebindings").await), (3, 3));
    server
        .delete(&format!("{RBAC_API_PATH}/clusterrolebindings/system:basic-user"), Value::Null)
        .await
        .expect_code(200);
    let review_path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    assert_eq!(send_as_eve(&server, Method::POST, review_path, json!({})).await.code, 403);
    let old_revision = server.durable_store.revision();
    server.api.bootstrap().await.unwrap();
    assert_eq!(send_as_eve(&server, Method::POST, review_path, json!({})).await.code, 201);
    assert_eq!(server.durable_store.revision(), old_revision + 1);
}

#[tokio::test]
async fn users_cannot_escalate_privileges_by_writing_roles() {
    let server = TestApiServer::new().await;
    let role_rules = json!([{"apiGroups": [RBAC_GROUP], "resources": ["*"], "verbs": ["*"]}]);
    server
        .create_object(
            &format!("{RBAC_API_PATH}/clusterroles"),
            json!({"metadata": {"name": "roles"}, "rules": role_rules}),
        )
        .await;
    let subject = json!([{"kind": "Group", "name": "people"}]);
    let role_binding = |name: &str, role: &str| json!({"metadata": {"name": name}, "roleRef": {"apiGroup": RBAC_GROUP, "kind": "ClusterRole", "name": role}, "subjects": subject});
    let mut write_rules = json!([{"apiGroups": [RBAC_GROUP], "resources": ["clusterroles", "clusterrolebindings"], "verbs": ["create", "update", "patch", "get"]}]);
    server
        .create_object(
            &format!("{RBAC_API_PATH}/clusterroles"),
            json!({"metadata": {"name": "writer"}, "rules": write_rules}),
        )
        .await;
    server
        .create_object(&format!("{RBAC_API_PATH}/clusterrolebindings"), role_binding("writers", "writer"))
        .await;
    let (_, message) = send_as_eve(
        &server,
        Method::POST,
        &format!("{RBAC_API_PATH}/clusterrolebindings"),
        role_binding("mine", "cluster-admin"),
    )
    .await
    .expect_failure(403);
    assert!(message.contains("attempting to grant RBAC permissions not currently held"), "{message}");
    assert_eq!(
        send_as_eve(
            &server,
            Method::POST,
            &format!("{RBAC_API_PATH}/clusterrolebindings"),
            role_binding("mine", "writer")
        )
        .await
        .code,
        201
    );
    write_rules[0]["resources"] = json!(["*"]);
    let wider_role = json!({"metadata": {"name": "writer"}, "rules": write_rules});
    let path = format!("{RBAC_API_PATH}/clusterroles/writer");
    assert_eq!(
        send_as_eve(&server, Method::PUT, &path, wider_role.clone()).await.expect_failure(403).0,
        "Forbidden"
    );
    let mut patch =
        request_as_user(Method::PATCH, &path, "eve", "people", json!({"rules": wider_role["rules"]}));
    patch.headers_mut().insert(header::CONTENT_TYPE, "application/merge-patch+json".parse().unwrap());
    assert_eq!(server.send_request(patch).await.code, 403);
    let mut label_patch =
        request_as_user(Method::PATCH, &path, "eve", "people", json!({"metadata": {"labels": {"a": "b"}}}));
    label_patch.headers_mut().insert(header::CONTENT_TYPE, "application/merge-patch+json".parse().unwrap());
    assert_eq!(server.send_request(label_patch).await.code, 200);
}

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

#[tokio::test]
async fn users_can_list_their_rules_and_admins_can_review_others() {
    let server = TestApiServer::new().await;
    let path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let rules_review = json!({"spec": {"namespace": "default"}});
    let eve_review = send_as_eve(&server, Method::POST, path, rules_review.clone()).await.expect_code(201);
    assert_eq!(eve_review["status"]["resourceRules"][0]["verbs"], json!(["create"]));
    assert_eq!(eve_review["status"]["incomplete"], false);
    let admin_review = server.create_object(path, rules_review).await;
    assert!(
        admin_review["status"]["resourceRules"]
            .as_array()
            .unwrap()
            .iter()
            .any(|rule| rule["resources"] == json!(["*"]))
    );
    let access_review = json!({"spec": {"user": "eve", "groups": ["people"], "resourceAttributes": {"verb": "get", "resource": "pods"}}});
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    assert_eq!(server.create_object(path, access_review.clone()).await["status"], json!({"allowed": false}));
    assert_eq!(send_as_eve(&server, Method::POST, path, access_review.clone()).await.code, 403);
    // A namespace admin can review the access of other users in that namespace.
    let binding = json!({"metadata": {"name": "eve"}, "roleRef": {"kind": "ClusterRole", "name": "admin"},
        "subjects": [{"kind": "User", "name": "eve"}]});
    server.create_object(&format!("{RBAC_API_PATH}/namespaces/default/rolebindings"), binding).await;
    let path = "/apis/authorization.k8s.io/v1/namespaces/default/localsubjectaccessreviews";
    assert_eq!(send_as_eve(&server, Method::POST, path, access_review.clone()).await.code, 422);
    let mut namespaced_review = access_review;
    namespaced_review["spec"]["resourceAttributes"]["namespace"] = "default".into();
    assert_eq!(
        send_as_eve(&server, Method::POST, path, namespaced_review.clone()).await.expect_code(201)["status"]
            ["allowed"],
        true
    );
    let other_namespace_path =
        "/apis/authorization.k8s.io/v1/namespaces/kube-system/localsubjectaccessreviews";
    assert_eq!(send_as_eve(&server, Method::POST, other_namespace_path, namespaced_review).await.code, 403);
}

#[tokio::test]
async fn impersonation_requires_permission() {
    let server = TestApiServer::new().await;
    let list_pods_as = |name: &str, group: &str, headers: &[(&'static str, &'static str)]| {
        let mut request = request_as_user(Method::GET, PODS_PATH, name, group, Value::Null);
        for (header, value) in headers {
            request.headers_mut().append(*header, value.parse().unwrap());
        }
        server.send_request(request)
    };
    let masters = "system:masters";
    assert_eq!(list_pods_as("admin", masters, &[]).await.code, 200);
    let (_, message) =
        list_pods_as("admin", masters, &[("impersonate-user", "eve")]).await.expect_failure(403);
    assert!(message.contains("User \"eve\" cannot list resource \"pods\""), "{message}");
    let master_headers =
        [("impersonate-user", "eve"), ("impersonate-group", "people"), ("impersonate-group", masters)];
    assert_eq!(list_pods_as("admin", masters, &master_headers).await.code, 200);
    let (_, message) = list_pods_as("eve", "people", &master_headers).await.expect_failure(403);
    assert_eq!(
        message,
        r#"users "eve" is forbidden: User "eve" cannot impersonate resource "users" in API group "" at the cluster scope"#
    );
    assert_eq!(list_pods_as("admin", masters, &[("impersonate-group", "people")]).await.code, 400);
    // The permission to impersonate a user does not include any groups.
    let rule = json!([{"apiGroups": [""], "resources": ["users"], "verbs": ["impersonate"], "resourceNames": ["bob"]}]);
    server
        .create_object(
            &format!("{RBAC_API_PATH}/clusterroles"),
            json!({"metadata": {"name": "be-bob"}, "rules": rule}),
        )
        .await;
    let binding = json!({"metadata": {"name": "be-bob"}, "roleRef": {"kind": "ClusterRole", "name": "be-bob"},
        "subjects": [{"kind": "User", "name": "eve"}]});
    server.create_object(&format!("{RBAC_API_PATH}/clusterrolebindings"), binding).await;
    let bob_message =
        list_pods_as("eve", "people", &[("impersonate-user", "bob")]).await.expect_failure(403).1;
    assert!(bob_message.contains("User \"bob\" cannot list"), "{bob_message}");
    let headers_with_group = [("impersonate-user", "bob"), ("impersonate-group", masters)];
    let (_, message) = list_pods_as("eve", "people", &headers_with_group).await.expect_failure(403);
    assert!(message.contains("cannot impersonate resource \"groups\""), "{message}");
}

/// Asks the server as whom a request with these headers acts.
async fn review_self(
    server: &TestApiServer,
    name: &str,
    group: &str,
    headers: &[(&'static str, &'static str)],
) -> ApiResponse {
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let mut request = request_as_user(Method::POST, path, name, group, json!({}));
    for (header, value) in headers {
        let value = http::HeaderValue::from_bytes(value.as_bytes()).unwrap();
        request.headers_mut().append(*header, value);
    }
    server.send_request(request).await
}

#[tokio::test]
async fn keys_of_impersonated_extra_fields_are_decoded() {
    let server = TestApiServer::new().await;
    let headers = [
        ("impersonate-user", "bob"),
        ("impersonate-extra-acme.com%2Fproject", "lamps"),
        ("impersonate-extra-acme%2ecom%2Fproject", "toys"),
        ("impersonate-extra-scopes", "view"),
        ("impersonate-extra-100%", "all"),
    ];
    let me = review_self(&server, "admin", "system:masters", &headers).await.expect_code(201);
    let mut extra = me["status"]["userInfo"]["extra"].clone();
    extra["acme.com/project"].as_array_mut().unwrap().sort_by_key(json_string);
    assert_eq!(extra, json!({"100%": ["all"], "acme.com/project": ["lamps", "toys"], "scopes": ["view"]}));
    // Roles name the decoded key.
    let rules = json!([
        {"apiGroups": [""], "resources": ["users"], "verbs": ["impersonate"], "resourceNames": ["bob"]},
        {"apiGroups": ["authentication.k8s.io"], "resources": ["userextras/acme.com/project"],
            "verbs": ["impersonate"], "resourceNames": ["lamps"]},
    ]);
    let role = json!({"metadata": {"name": "be-bob"}, "rules": rules});
    server.create_object(&format!("{RBAC_API_PATH}/clusterroles"), role).await;
    let binding = json!({"metadata": {"name": "be-bob"}, "roleRef": {"kind": "ClusterRole", "name": "be-bob"},
        "subjects": [{"kind": "User", "name": "eve"}]});
    server.create_object(&format!("{RBAC_API_PATH}/clusterrolebindings"), binding).await;
    review_self(&server, "eve", "people", &headers[..2]).await.expect_code(201);
    let (_, message) = review_self(&server, "eve", "people", &headers[..3]).await.expect_failure(403);
    assert!(message.contains("cannot impersonate resource \"userextras/acme.com/project\""), "{message}");
}

#[tokio::test]
async fn impersonated_user_gets_the_groups_that_authentication_adds() {
    let server = TestApiServer::new().await;
    // The default roles allow this review to authenticated users only.
    let rules = json!([{"apiGroups": ["*"], "resources": ["selfsubjectreviews"], "verbs": ["create"]}]);
    let role = json!({"metadata": {"name": "reviewer"}, "rules": rules});
    server.create_object(&format!("{RBAC_API_PATH}/clusterroles"), role).await;
    let binding = json!({"metadata": {"name": "reviewers"}, "roleRef": {"kind": "ClusterRole", "name": "reviewer"},
        "subjects": [{"kind": "Group", "name": "system:unauthenticated"}]});
    server.create_object(&format!("{RBAC_API_PATH}/clusterrolebindings"), binding).await;
    let (user, group) = ("impersonate-user", "impersonate-group");
    for (headers, groups) in [
        (&[(user, "jürgen")][..], json!(["system:authenticated"])),
        (&[(user, "eve"), (group, "people")], json!(["people", "system:authenticated"])),
        (&[(user, "eve"), (group, "system:unauthenticated")], json!(["system:unauthenticated"])),
        (&[(user, "system:anonymous")], json!(["system:unauthenticated"])),
        (
            &[(user, "system:serviceaccount:shop:robot")],
            json!(["system:serviceaccounts", "system:serviceaccounts:shop", "system:authenticated"]),
        ),
        // Not a service account, because their names contain no colon.
        (&[(user, "system:serviceaccount:shop:robot:x")], json!(["system:authenticated"])),
    ] {
        let me = review_self(&server, "admin", "system:masters", headers).await.expect_code(201);
        let info = &me["status"]["userInfo"];
        assert_eq!((&info["username"], &info["groups"]), (&json!(headers[0].1), &groups));
    }
    // Roles for authenticated users do not apply to anonymous ones.
    let mut request = admin_request(Method::GET, "/apis", Body::empty());
    request.headers_mut().insert(user, "system:anonymous".parse().unwrap());
    server.send_request(request).await.expect_failure(403);
}

#[tokio::test]
async fn missing_role_can_only_be_bound_by_unrestricted_users() {
    let server = TestApiServer::new().await;
    let rules = json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["clusterrolebindings"], "verbs": ["create"]}]);
    server
        .create_object(
            &format!("{RBAC_API_PATH}/clusterroles"),
            json!({"metadata": {"name": "binder"}, "rules": rules}),
        )
        .await;
    let role_binding = |role: &str| {
        json!({"metadata": {"name": role}, "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "User", "name": "eve"}]})
    };
    let bindings = format!("{RBAC_API_PATH}/clusterrolebindings");
    server.create_object(&bindings, role_binding("binder")).await;
    let (_, message) =
        send_as_eve(&server, Method::POST, &bindings, role_binding("later")).await.expect_failure(404);
    assert_eq!(message, "clusterroles.rbac.authorization.k8s.io \"later\" not found");
    // A user who may bind all roles can bind one before it exists.
    server.create_object(&bindings, role_binding("later")).await;
}
