//! Tests of cluster IPs, node ports and other Service fields that the server sets.

use super::*;
use std::collections::BTreeSet;

const SERVICES_PATH: &str = "/api/v1/namespaces/default/services";

fn service_manifest(name: &str, spec: Value) -> Value {
    let mut service =
        json!({"metadata": {"name": name}, "spec": {"selector": {"run": name}, "ports": [{"port": 80}]}});
    for (key, value) in spec.as_object().unwrap() {
        service["spec"][key] = value.clone();
    }
    service
}

#[tokio::test]
async fn kubernetes_service_has_the_first_cluster_ip() {
    let server = TestApiServer::new().await;
    let service = server.get(&format!("{SERVICES_PATH}/kubernetes")).await.expect_code(200);
    assert_eq!(service["spec"]["clusterIP"], "10.0.0.1");
    // A second bootstrap must succeed too.
    server.api.bootstrap().await.unwrap();
}

#[tokio::test]
async fn allocated_or_out_of_range_cluster_ips_are_rejected() {
    let server = TestApiServer::new().await;
    let dns =
        server.create_object(SERVICES_PATH, service_manifest("dns", json!({"clusterIP": "10.0.0.10"}))).await;
    assert_eq!(dns["spec"]["clusterIPs"], json!(["10.0.0.10"]));
    let (_, message) = server
        .post(SERVICES_PATH, service_manifest("b", json!({"clusterIP": "10.0.0.10"})))
        .await
        .expect_failure(422);
    assert!(message.contains("provided IP is already allocated"), "{message}");
    let (_, message) = server
        .post(SERVICES_PATH, service_manifest("b", json!({"clusterIP": "10.9.0.1"})))
        .await
        .expect_failure(422);
    assert!(message.contains("not in the valid range. The range of valid IPs is 10.0.0.0/24"), "{message}");
    let headless_service =
        server.create_object(SERVICES_PATH, service_manifest("c", json!({"clusterIP": "None"}))).await;
    assert_eq!(headless_service["spec"]["clusterIP"], "None");
}

#[tokio::test]
async fn cluster_ip_is_kept_by_updates_and_released_by_deletion() {
    let server = TestApiServer::new().await;
    let created_service =
        server.create_object(SERVICES_PATH, service_manifest("a", json!({"type": "NodePort"}))).await;
    let (ip, port) = (
        created_service["spec"]["clusterIP"].clone(),
        created_service["spec"]["ports"][0]["nodePort"].clone(),
    );
    assert!((30_000..=32_767).contains(&port.as_i64().unwrap()), "{port}");
    let path = format!("{SERVICES_PATH}/a");
    let updated_service = server
        .put(&path, service_manifest("a", json!({"type": "NodePort", "sessionAffinity": "ClientIP"})))
        .await
        .expect_code(200);
    assert_eq!(
        (&updated_service["spec"]["clusterIP"], &updated_service["spec"]["ports"][0]["nodePort"]),
        (&ip, &port)
    );
    let cluster_ip_service =
        server.put(&path, service_manifest("a", json!({"type": "ClusterIP"}))).await.expect_code(200);
    assert_eq!(cluster_ip_service["spec"]["ports"][0].get("nodePort"), None);
    let spec_with_port = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]});
    server.create_object(SERVICES_PATH, service_manifest("b", spec_with_port.clone())).await;
    assert_eq!(server.post(SERVICES_PATH, service_manifest("c", spec_with_port)).await.code, 422);
    server.delete(&path, Value::Null).await.expect_code(200);
    server.create_object(SERVICES_PATH, service_manifest("d", json!({"clusterIP": ip}))).await;
}

#[tokio::test]
async fn changing_the_service_type_removes_fields_of_the_old_type() {
    let server = TestApiServer::new().await;
    let path = format!("{SERVICES_PATH}/a");
    let types = ["ClusterIP", "NodePort", "LoadBalancer", "ExternalName"];
    for old_type in types {
        for new_type in types {
            for uses_put in [false, true] {
                let name = json!("web.example.org");
                let service = server
                    .create_object(
                        SERVICES_PATH,
                        service_manifest("a", json!({"type": old_type, "externalName": name})),
                    )
                    .await;
                let response = if uses_put {
                    let mut changed_service = service;
                    changed_service["spec"]["type"] = new_type.into();
                    server.put(&path, changed_service).await
                } else {
                    server.patch(&path, "merge", json!({"spec": {"type": new_type}})).await
                };
                let spec = response.expect_code(200)["spec"].take();
                let is_external = ["NodePort", "LoadBalancer"].contains(&new_type);
                let label = format!("{old_type} to {new_type}: {spec}");
                assert_eq!(spec["ports"][0]["nodePort"].is_number(), is_external, "{label}");
                let loses_external_name = old_type == "ExternalName" && new_type != old_type;
                assert_eq!(spec.get("externalName").is_none(), loses_external_name, "{label}");
                assert_eq!(spec["externalTrafficPolicy"].is_string(), is_external, "{label}");
                assert_eq!(
                    spec["allocateLoadBalancerNodePorts"].is_boolean(),
                    new_type == "LoadBalancer",
                    "{label}"
                );
                for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
                    assert_eq!(spec.get(field).is_some(), new_type != "ExternalName", "{field} of {label}");
                }
                server.delete(&path, Value::Null).await.expect_code(200);
            }
        }
    }
}

#[tokio::test]
async fn random_node_ports_leave_the_lowest_ports_free() {
    let server = TestApiServer::new().await;
    let ports: Vec<Value> = (1..=200).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let manifest = service_manifest("a", json!({"type": "NodePort", "ports": ports}));
    let service = server.create_object(SERVICES_PATH, manifest).await;
    let node_ports =
        service["spec"]["ports"].as_array().unwrap().iter().map(|port| port["nodePort"].as_u64());
    assert!(node_ports.min().flatten() >= Some(30086), "{service}");
}

#[tokio::test]
async fn explicit_node_port_for_a_cluster_ip_service_is_rejected() {
    let server = TestApiServer::new().await;
    server.create_object(SERVICES_PATH, service_manifest("a", json!({"type": "NodePort"}))).await;
    let ports = json!([{"port": 80, "nodePort": 31999}]);
    let patch = json!({"spec": {"type": "ClusterIP", "ports": ports}});
    let (_, message) = server.patch(&format!("{SERVICES_PATH}/a"), "merge", patch).await.expect_failure(422);
    assert!(
        message.contains("spec.ports[0].nodePort: Forbidden: may not be used when `type` is 'ClusterIP'"),
        "{message}"
    );
}

#[tokio::test]
async fn load_balancer_without_port_allocation_keeps_explicit_node_ports() {
    let server = TestApiServer::new().await;
    let ports = json!([{"name": "a", "port": 80, "nodePort": 30080}, {"name": "b", "port": 81}]);
    let spec = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports});
    let created_service = server.create_object(SERVICES_PATH, service_manifest("a", spec)).await;
    assert_eq!(created_service["spec"]["ports"][0]["nodePort"], 30080);
    assert_eq!(created_service["spec"]["ports"][1].get("nodePort"), None);
    let spec_with_same_port = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30080}]});
    assert_eq!(server.post(SERVICES_PATH, service_manifest("b", spec_with_same_port)).await.code, 422);
}

#[tokio::test]
async fn load_balancer_with_local_traffic_policy_gets_a_health_check_port() {
    let server = TestApiServer::new().await;
    let path = format!("{SERVICES_PATH}/a");
    let load_balancer_spec = |policy: &str| json!({"type": "LoadBalancer", "externalTrafficPolicy": policy});
    let created_service =
        server.create_object(SERVICES_PATH, service_manifest("a", load_balancer_spec("Local"))).await;
    let port = created_service["spec"]["healthCheckNodePort"].as_i64().unwrap();
    assert!(
        (30_000..=32_767).contains(&port) && created_service["spec"]["ports"][0]["nodePort"] != port,
        "{created_service}"
    );
    let updated_service =
        server.put(&path, service_manifest("a", load_balancer_spec("Local"))).await.expect_code(200);
    assert_eq!(updated_service["spec"]["healthCheckNodePort"], port);
    let port_patch = json!({"spec": {"healthCheckNodePort": if port == 30_000 { 30_001 } else { 30_000 }}});
    let (_, message) = server.patch(&path, "merge", port_patch).await.expect_failure(422);
    assert!(message.contains("spec.healthCheckNodePort: Forbidden: field is immutable"), "{message}");
    let spec_with_same_port = json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": port}]});
    assert_eq!(
        server.post(SERVICES_PATH, service_manifest("b", spec_with_same_port.clone())).await.code,
        422
    );
    let policy = json!({"spec": {"externalTrafficPolicy": "Cluster"}});
    let cluster_policy_service = server.patch(&path, "merge", policy).await.expect_code(200);
    assert_eq!(cluster_policy_service["spec"].get("healthCheckNodePort"), None);
    server.create_object(SERVICES_PATH, service_manifest("b", spec_with_same_port)).await;
    let mut invalid_spec = load_balancer_spec("Cluster");
    invalid_spec["healthCheckNodePort"] = 30_005.into();
    let (_, message) =
        server.post(SERVICES_PATH, service_manifest("c", invalid_spec)).await.expect_failure(422);
    assert!(
        message.contains("spec.healthCheckNodePort: Invalid value: 30005: may only be set when"),
        "{message}"
    );
}

#[tokio::test]
async fn concurrently_created_services_get_distinct_addresses_and_ports() {
    let server = Arc::new(TestApiServer::new().await);
    let tasks: Vec<_> = (0..120)
        .map(|i| {
            let server = server.clone();
            tokio::spawn(async move {
                server
                    .create_object(
                        SERVICES_PATH,
                        service_manifest(&format!("s{i}"), json!({"type": "NodePort"})),
                    )
                    .await
            })
        })
        .collect();
    let (mut addresses, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for task in tasks {
        let service = task.await.unwrap();
        addresses.insert(json_string(&service["spec"]["clusterIP"]));
        ports.insert(service["spec"]["ports"][0]["nodePort"].as_i64().unwrap());
    }
    assert_eq!((addresses.len(), ports.len()), (120, 120));
    assert!(!addresses.contains("10.0.0.1") && !addresses.contains("10.0.0.10"));
}

#[tokio::test]
async fn exhausted_cluster_ip_range_is_reported() {
    let server = TestApiServer::new().await;
    // 254 host addresses, without the one of the API server and the one reserved for DNS.
    for i in 0..252 {
        server.create_object(SERVICES_PATH, service_manifest(&format!("s{i}"), json!({}))).await;
    }
    let (_, message) =
        server.post(SERVICES_PATH, service_manifest("late", json!({}))).await.expect_failure(500);
    assert!(message.contains("range is full"), "{message}");
    server.create_object(SERVICES_PATH, service_manifest("dns", json!({"clusterIP": "10.0.0.10"}))).await;
}

#[tokio::test]
async fn ipv6_and_dual_stack_services_are_rejected() {
    let server = TestApiServer::new().await;
    let create_service = async |spec: Value| server.post(SERVICES_PATH, service_manifest("a", spec)).await;
    let (_, message) = create_service(json!({"ipFamilies": ["IPv6"]})).await.expect_failure(422);
    let expected_cause = "spec.ipFamilies[0]: Invalid value: \"IPv6\": not configured on this cluster";
    assert_eq!(message, format!("Service \"a\" is invalid: {expected_cause}"));
    let (_, message) =
        create_service(json!({"ipFamilyPolicy": "RequireDualStack"})).await.expect_failure(422);
    assert!(message.ends_with("this cluster is not configured for dual-stack services"), "{message}");
    create_service(json!({"ipFamilyPolicy": "PreferDualStack"})).await.expect_code(201);
}

/// An API server with the service ranges 10.0.0.0/24 and fd02::/112.
async fn dual_stack_server(store: &InMemoryKv) -> TestApiServer {
    let service_cidrs = ["10.0.0.0/24", "fd02::/112"].map(|cidr| cidr.parse().unwrap()).to_vec();
    let config = ApiServerConfig { service_cidrs, ..ApiServerConfig::default() };
    TestApiServer::with_config(config, Arc::new(store.clone()), Arc::new(UnreachableKubelets)).await
}

#[tokio::test]
async fn dual_stack_services_get_an_address_of_each_family() {
    let server = dual_stack_server(&InMemoryKv::new(4096)).await;
    let create_service = async |name: &str, spec: Value| {
        server.create_object(SERVICES_PATH, service_manifest(name, spec)).await["spec"].take()
    };
    let spec = create_service("single", json!({})).await;
    assert_eq!((&spec["ipFamilies"], spec["clusterIPs"].as_array().unwrap().len()), (&json!(["IPv4"]), 1));
    let spec = create_service("dual", json!({"ipFamilyPolicy": "PreferDualStack"})).await;
    let [ipv4, ipv6] = [0, 1].map(|i| json_string(&spec["clusterIPs"][i]));
    assert!(ipv4.starts_with("10.0.0.") && ipv6.starts_with("fd02::"), "{spec}");
    assert_eq!((&spec["clusterIP"], &spec["ipFamilies"]), (&json!(ipv4), &json!(["IPv4", "IPv6"])));
    let ipv6_first = json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6", "IPv4"]});
    assert!(json_string(&create_service("six", ipv6_first).await["clusterIP"]).starts_with("fd02::"));

    // Another way to write an allocated address.
    let same_ip = json!({"clusterIP": ipv6.replace("fd02::", "fd02:0::")});
    let (_, message) = server.post(SERVICES_PATH, service_manifest("b", same_ip)).await.expect_failure(422);
    assert!(message.contains("provided IP is already allocated"), "{message}");
    let path = format!("{SERVICES_PATH}/dual");
    // An older client knows neither the families nor the second address.
    let put = service_manifest("dual", json!({"clusterIP": ipv4, "sessionAffinity": "ClientIP"}));
    let updated_spec = server.put(&path, put).await.expect_code(200)["spec"].take();
    assert_eq!(updated_spec["clusterIPs"], json!([ipv4, ipv6]));
    let one_ip = json!({"spec": {"clusterIPs": [ipv4]}});
    let (_, message) = server.patch(&path, "merge", one_ip).await.expect_failure(422);
    assert!(message.contains("must be 'SingleStack' to release the secondary cluster IP"), "{message}");
    let single_stack = json!({"spec": {"ipFamilyPolicy": "SingleStack"}});
    let updated_spec = server.patch(&path, "merge", single_stack).await.expect_code(200)["spec"].take();
    assert_eq!(
        (&updated_spec["clusterIPs"], &updated_spec["ipFamilies"]),
        (&json!([ipv4]), &json!(["IPv4"]))
    );
    create_service("next", json!({"clusterIP": ipv6})).await;
    let dual_stack = json!({"spec": {"ipFamilyPolicy": "RequireDualStack"}});
    let updated_spec = server.patch(&path, "merge", dual_stack).await.expect_code(200)["spec"].take();
    assert_eq!(updated_spec["clusterIPs"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn cluster_can_become_dual_stack() {
    let store = InMemoryKv::new(4096);
    let server = TestApiServer::with_store(Arc::new(store.clone()), Arc::new(UnreachableKubelets)).await;
    let preferred = json!({"ipFamilyPolicy": "PreferDualStack"});
    let service = server.create_object(SERVICES_PATH, service_manifest("old", preferred.clone())).await;
    let server = dual_stack_server(&store).await;
    let range = server.get("/apis/networking.k8s.io/v1/servicecidrs/kubernetes").await.expect_code(200);
    assert_eq!(range["spec"]["cidrs"], json!(["10.0.0.0/24", "fd02::/112"]));
    let label = json!({"metadata": {"labels": {"a": "b"}}});
    let path = format!("{SERVICES_PATH}/old");
    let updated_service = server.patch(&path, "merge", label).await.expect_code(200);
    assert_eq!(updated_service["spec"], service["spec"], "existing services do not change by themselves");
    let new_service = server.create_object(SERVICES_PATH, service_manifest("new", preferred)).await;
    assert_eq!(new_service["spec"]["clusterIPs"].as_array().unwrap().len(), 2);
}

const DNS_SERVICE_PATH: &str = "/api/v1/namespaces/kube-system/services/kube-dns";
const DNS_ENDPOINTS_PATH: &str = "/api/v1/namespaces/kube-system/endpoints/kube-dns";

async fn server_with_dns(store: Arc<dyn Kv>) -> TestApiServer {
    let config = ApiServerConfig { dns_address: Some([10, 0, 0, 10].into()), ..ApiServerConfig::default() };
    TestApiServer::with_config(config, store, Arc::new(UnreachableKubelets)).await
}

async fn assert_dns_service(server: &TestApiServer, cluster_ip: &str) {
    assert_eq!(server.get(DNS_SERVICE_PATH).await.expect_code(200)["spec"]["clusterIP"], cluster_ip);
    let endpoints = server.get(DNS_ENDPOINTS_PATH).await.expect_code(200);
    assert_eq!(endpoints["subsets"][0]["addresses"], json!([{"ip": "10.0.0.10"}]));
}

#[tokio::test]
async fn dns_service_has_the_dns_address_and_is_restored() {
    let server = server_with_dns(Arc::new(InMemoryKv::new(4096))).await;
    assert_dns_service(&server, "10.0.0.10").await;
    for path in [DNS_ENDPOINTS_PATH, DNS_SERVICE_PATH] {
        server.delete(path, Value::Null).await.expect_code(200);
        server.api.ensure_system_objects().await.unwrap();
        assert_dns_service(&server, "10.0.0.10").await;
    }
}

#[tokio::test]
async fn dns_service_is_headless_if_another_service_has_the_address() {
    let old_server = TestApiServer::new().await;
    old_server.create_object(SERVICES_PATH, service_manifest("dns", json!({"clusterIP": "10.0.0.10"}))).await;
    let server = server_with_dns(old_server.durable_store.clone()).await;
    server.api.ensure_system_objects().await.unwrap();
    assert_dns_service(&server, "None").await;
}

#[tokio::test]
async fn dns_service_of_a_user_stays_unchanged() {
    let old_server = TestApiServer::new().await;
    let service = service_manifest("kube-dns", json!({"selector": null}));
    let service = old_server.create_object("/api/v1/namespaces/kube-system/services", service).await;
    let server = server_with_dns(old_server.durable_store.clone()).await;
    server.api.ensure_system_objects().await.unwrap();
    assert_eq!(server.get(DNS_SERVICE_PATH).await.expect_code(200), service);
    server.get(DNS_ENDPOINTS_PATH).await.expect_failure(404);
}

#[tokio::test]
async fn upgraded_server_starts_although_admission_refuses_the_dns_service() {
    let old_server = TestApiServer::new().await;
    let quotas = "/api/v1/namespaces/kube-system/resourcequotas";
    let quota = json!({"metadata": {"name": "none"}, "spec": {"hard": {"services": "0"}}});
    old_server.create_object(quotas, quota).await;
    let status = json!({"status": {"hard": {"services": "0"}, "used": {"services": "0"}}});
    old_server.patch(&format!("{quotas}/none/status"), "merge", status).await.expect_code(200);
    let server = server_with_dns(old_server.durable_store.clone()).await;
    let error = server.api.ensure_system_objects().await.unwrap_err();
    assert_eq!(error.object, "services/kube-dns");
    server.delete(&format!("{quotas}/none"), Value::Null).await.expect_code(200);
    server.api.ensure_system_objects().await.unwrap();
    assert_dns_service(&server, "10.0.0.10").await;
}
