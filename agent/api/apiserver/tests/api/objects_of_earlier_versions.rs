//! Tests with objects as earlier versions stored them: with explicit zero values, and without newer defaults.

use super::authorization::request_as_user;
use super::*;
use store::{KvWrite, Precondition, Txn};

const ADMISSION_API_PATH: &str = "/apis/admissionregistration.k8s.io/v1";

impl TestApiServer {
    /// Changes an object directly in the store.
    pub(super) async fn edit_stored_object(&self, key: &str, edit: impl FnOnce(&mut Value)) {
        let mut object: Value = serde_json::from_slice(&self.durable_store.get(key).unwrap().value).unwrap();
        edit(&mut object);
        let value = Some(object.to_string().into());
        let write = KvWrite { key: key.to_owned(), precondition: Precondition::Any, value };
        self.durable_store.commit(Txn { writes: vec![write] }).await.unwrap();
    }

    /// Creates a mutating policy that annotates each created or updated pod and Deployment.
    async fn create_annotating_policy(&self) {
        let rule = |group: &str, resource: &str| {
            json!({"apiGroups": [group], "apiVersions": ["v1"],
            "operations": ["CREATE", "UPDATE"], "resources": [resource]})
        };
        let expression = "Object{metadata: Object.metadata{annotations: {'by': 'policy'}}}";
        let policy = json!({"metadata": {"name": "annotate"}, "spec": {"reinvocationPolicy": "Never",
            "matchConstraints": {"resourceRules": [rule("", "pods"), rule("apps", "deployments")]},
            "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}}]}});
        self.create_object(&format!("{ADMISSION_API_PATH}/mutatingadmissionpolicies"), policy).await;
        let binding = json!({"metadata": {"name": "annotate"}, "spec": {"policyName": "annotate"}});
        self.create_object(&format!("{ADMISSION_API_PATH}/mutatingadmissionpolicybindings"), binding).await;
    }
}

fn add_zero_values(spec: &mut Value) {
    spec["hostNetwork"] = false.into();
    spec["containers"][0]["tty"] = false.into();
    spec["containers"][0]["env"] = json!([{"name": "X", "value": ""}]);
}

#[tokio::test]
async fn stored_zero_values_survive_mutating_policies() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("old")).await;
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("old")).await;
    server
        .edit_stored_object("/registry/core/pods/default/old", |pod| add_zero_values(&mut pod["spec"]))
        .await;
    let template = |object: &mut Value| add_zero_values(&mut object["spec"]["template"]["spec"]);
    server.edit_stored_object("/registry/apps/deployments/default/old", template).await;
    server.create_annotating_policy().await;
    for path in [format!("{PODS_PATH}/old"), format!("{DEPLOYMENTS_PATH}/old")] {
        let old_object = server.get(&path).await.expect_code(200);
        let label = json!({"metadata": {"labels": {"a": "b"}}});
        let new_object = server.patch(&path, "merge", label).await.expect_code(200);
        assert_eq!(new_object["metadata"]["annotations"]["by"], "policy");
        assert_eq!(new_object["spec"], old_object["spec"]);
        assert_eq!(new_object["metadata"]["generation"], old_object["metadata"]["generation"]);
    }
}

#[tokio::test]
async fn pods_stored_without_todays_defaults_can_be_updated() {
    let server = TestApiServer::new().await;
    let mut limited_pod = pod_manifest("old");
    limited_pod["spec"]["resources"] = json!({"limits": {"cpu": "1", "memory": "64Mi"}});
    let created_pod = server.create_object(PODS_PATH, limited_pod).await;
    assert_eq!(created_pod["spec"]["resources"]["requests"]["cpu"], "1");
    let without_requests = |pod: &mut Value| {
        pod["spec"]["resources"].as_object_mut().unwrap().remove("requests").unwrap();
    };
    let path = format!("{PODS_PATH}/old");
    for (subresource, change) in [
        ("/status", json!({"status": {"phase": "Running"}})),
        ("", json!({"metadata": {"labels": {"a": "b"}}})),
        ("", json!({"spec": {"activeDeadlineSeconds": 100}})),
    ] {
        server.edit_stored_object("/registry/core/pods/default/old", without_requests).await;
        let old_pod = server.get(&path).await.expect_code(200);
        let new_pod =
            server.patch(&format!("{path}{subresource}"), "merge", change.clone()).await.expect_code(200);
        let is_spec = change.get("spec").is_some();
        let is_same_generation = new_pod["metadata"]["generation"] == old_pod["metadata"]["generation"];
        assert_eq!(is_same_generation, !is_spec, "{change}");
    }
}

#[tokio::test]
async fn object_that_breaks_a_newer_rule_can_be_updated_and_deleted() {
    let server = TestApiServer::new().await;
    let path = format!("{DEPLOYMENTS_PATH}/old");
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("old")).await;
    let break_rules = |deployment: &mut Value| {
        deployment["metadata"]["finalizers"] = json!(["example.com/first", "unqualified"]);
        deployment["spec"]["template"]["spec"]["hostname"] = "Not_A_Label".into();
    };
    server.edit_stored_object("/registry/apps/deployments/default/old", break_rules).await;
    for (subresource, change, code) in [
        ("", json!({"metadata": {"labels": {"a": "b"}}}), 200),
        ("/status", json!({"status": {"observedGeneration": 1}}), 200),
        ("/scale", json!({"spec": {"replicas": 3}}), 200),
        ("", json!({"spec": {"template": {"spec": {"hostname": "Another_Error"}}}}), 422),
        // The invalid finalizer moves to another index.
        ("", json!({"metadata": {"finalizers": ["unqualified"]}}), 200),
    ] {
        server.patch(&format!("{path}{subresource}"), "merge", change).await.expect_code(code);
    }
    assert!(server.delete(&path, Value::Null).await.code < 300);
    server.patch(&path, "merge", json!({"metadata": {"finalizers": null}})).await.expect_code(200);
    server.get(&path).await.expect_code(404);
}

#[tokio::test]
async fn objects_from_a_stored_template_may_have_its_errors() {
    const REPLICA_SETS_PATH: &str = "/apis/apps/v1/namespaces/default/replicasets";
    let server = TestApiServer::new().await;
    server.create_object(DEPLOYMENTS_PATH, deployment_manifest("old")).await;
    let break_rule = |object: &mut Value| {
        object["spec"]["template"]["spec"]["hostname"] = "Not_A_Label".into();
        object["spec"]["template"]["spec"]["readinessGates"] = json!([{"conditionType": "not a name"}]);
    };
    server.edit_stored_object("/registry/apps/deployments/default/old", break_rule).await;
    let deployment = server.get(&format!("{DEPLOYMENTS_PATH}/old")).await.expect_code(200);
    let owned_by = |owner: &Value, spec: Value| {
        let reference = json!({"apiVersion": "apps/v1", "kind": owner["kind"], "name": owner["metadata"]["name"],
            "uid": owner["metadata"]["uid"], "controller": true});
        json!({"metadata": {"generateName": "old-", "ownerReferences": [reference]}, "spec": spec})
    };
    let template = &deployment["spec"]["template"];
    let spec = json!({"selector": deployment["spec"]["selector"], "template": template});
    let replica_set = server.create_object(REPLICA_SETS_PATH, owned_by(&deployment, spec)).await;
    let pod = owned_by(&replica_set, template["spec"].clone());
    server.create_object(PODS_PATH, pod.clone()).await;
    for pointer in ["/spec/hostname", "/metadata/ownerReferences/0/uid", "/metadata/ownerReferences/0/name"] {
        let mut other_pod = pod.clone();
        *other_pod.pointer_mut(pointer).unwrap() = "Other".into();
        server.post(PODS_PATH, other_pod).await.expect_failure(422);
    }
    // The garbage collector removes the owner when the Deployment is deleted with --cascade=orphan.
    let path = format!("{REPLICA_SETS_PATH}/{}", json_string(&replica_set["metadata"]["name"]));
    server.patch(&path, "merge", json!({"metadata": {"ownerReferences": null}})).await.expect_code(200);
}

#[tokio::test]
async fn only_controllers_and_kubelets_are_exempt_from_strict_rules() {
    let server = TestApiServer::new().await;
    let node = server.create_object("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    let mut pod = pod_manifest("a");
    pod["spec"]["nodeName"] = "n1".into();
    pod["spec"]["readinessGates"] = json!([{"conditionType": "not a name"}]);
    pod["metadata"]["annotations"] =
        json!({"kubernetes.io/config.source": "file", "kubernetes.io/config.mirror": "x"});
    let create = |user, group, pod: &Value| {
        let path = format!("{PODS_PATH}?dryRun=All");
        server.send_request(request_as_user(Method::POST, &path, user, group, pod.clone()))
    };
    // The controllers' user also applies a node's manifests, so its pods without an owner get the strict rules.
    create(apiserver::CONTROLLER_USER, "system:masters", &pod).await.expect_failure(422);
    pod["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": "n1",
        "uid": node["metadata"]["uid"], "controller": true}]);
    create("admin", "system:masters", &pod).await.expect_failure(422);
    create(apiserver::CONTROLLER_USER, "system:masters", &pod).await.expect_code(201);
    create("system:node:n1", "system:nodes", &pod).await.expect_code(201);
}
