//! Tests of namespaces and their content.

use super::*;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use store::{
    CommitError, CompactedError, Kv, KvRecord, KvWrite, Precondition, RecordPage, Revision, Txn, Watch,
};

const HOME_PATH: &str = "/api/v1/namespaces/home";
const HOME_PODS_PATH: &str = "/api/v1/namespaces/home/pods";

#[tokio::test]
async fn terminating_namespace_is_deleted_after_its_content() {
    let server = TestApiServer::new().await;
    let (_, message) = server.post(HOME_PODS_PATH, pod_manifest("a")).await.expect_failure(404);
    assert_eq!(message, "namespaces \"home\" not found");
    server.create_object("/api/v1/namespaces", json!({"metadata": {"name": "home"}})).await;
    server.create_object(HOME_PODS_PATH, pod_manifest("a")).await;
    server.create_object(&format!("{HOME_PATH}/configmaps"), config_map_manifest("m", "1")).await;
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    let deleted_namespace = server.delete(HOME_PATH, Value::Null).await.expect_code(200);
    assert_eq!(deleted_namespace["status"]["phase"], "Terminating");
    let status = server.post(HOME_PODS_PATH, pod_manifest("b")).await.expect_code(403);
    assert_eq!(status["details"]["causes"][0]["reason"], "NamespaceTerminating");
    // Objects in a terminating namespace can be changed until they are deleted.
    server
        .patch(&format!("{HOME_PATH}/configmaps/m"), "merge", json!({"data": {"a": "2"}}))
        .await
        .expect_code(200);
    assert_eq!(
        server.delete(HOME_PATH, Value::Null).await.expect_code(200)["status"]["phase"],
        "Terminating"
    );
    for plural in ["pods", "configmaps"] {
        let deleted_objects =
            server.delete(&format!("{HOME_PATH}/{plural}"), Value::Null).await.expect_code(200);
        assert_eq!(deleted_objects["items"].as_array().unwrap().len(), 1);
        assert_eq!(server.get(&format!("{HOME_PATH}/{plural}")).await.expect_code(200)["items"], json!([]));
    }
    let namespace_without_finalizers = json!({"metadata": {"name": "home"}, "spec": {"finalizers": []}});
    server.put(&format!("{HOME_PATH}/finalize"), namespace_without_finalizers).await.expect_code(200);
    assert_eq!(server.get(HOME_PATH).await.code, 404);
    assert_eq!(server.get(&format!("{PODS_PATH}/a")).await.code, 200, "another namespace's pod");
}

/// A store that first commits another transaction when a pod in the namespace `home` is written.
#[derive(Default)]
pub(crate) struct InterruptedStore {
    inner: InMemoryKv,
    earlier_transaction: Mutex<Option<Txn>>,
    /// Whether another node has become the leader, which this node learns only when it confirms its leadership.
    pub(crate) is_replaced: AtomicBool,
}

#[async_trait::async_trait]
impl Kv for InterruptedStore {
    fn get(&self, key: &str) -> Option<KvRecord> {
        self.inner.get(key)
    }

    fn list(&self, prefix: &str, last_key: Option<&str>, limit: usize) -> RecordPage {
        self.inner.list(prefix, last_key, limit)
    }

    fn list_at(
        &self,
        prefix: &str,
        last_key: Option<&str>,
        limit: usize,
        revision: Revision,
    ) -> Result<RecordPage, CompactedError> {
        self.inner.list_at(prefix, last_key, limit, revision)
    }

    fn revision(&self) -> Revision {
        self.inner.revision()
    }

    async fn commit(&self, txn: Txn) -> Result<Revision, CommitError> {
        if txn.writes.iter().any(|w| w.key.starts_with("/registry/core/pods/home/")) {
            let earlier_transaction = self.earlier_transaction.lock().take();
            if let Some(earlier_transaction) = earlier_transaction {
                self.inner.commit(earlier_transaction).await?;
            }
        }
        self.inner.commit(txn).await
    }

    fn watch(&self, prefix: &str, revision: Revision) -> Result<Box<dyn Watch>, CompactedError> {
        self.inner.watch(prefix, revision)
    }

    async fn confirm_leadership(&self, _term: u64) -> bool {
        !self.is_replaced.load(Ordering::Relaxed)
    }
}

/// A server whose namespace `home` is replaced by this object, or deleted, right before the next write of a
/// pod in it.
async fn server_with_concurrent_namespace_change(new_namespace: Option<Value>) -> TestApiServer {
    let store = Arc::new(InterruptedStore::default());
    let server = TestApiServer::with_store(store.clone(), Arc::new(UnreachableKubelets)).await;
    server.create_object("/api/v1/namespaces", json!({"metadata": {"name": "home"}})).await;
    let key = "/registry/core/namespaces/home".to_owned();
    let value = new_namespace.map(|object| object.to_string().into());
    *store.earlier_transaction.lock() =
        Some(Txn { writes: vec![KvWrite { key, precondition: Precondition::Any, value }] });
    server
}

#[tokio::test]
async fn creation_fails_if_the_namespace_is_deleted_concurrently() {
    let server = server_with_concurrent_namespace_change(None).await;
    let (_, message) = server.post(HOME_PODS_PATH, pod_manifest("a")).await.expect_failure(404);
    assert_eq!(message, "namespaces \"home\" not found");
    let terminating_namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "home"}, "status": {"phase": "Terminating"}});
    let server = server_with_concurrent_namespace_change(Some(terminating_namespace)).await;
    assert_eq!(server.post(HOME_PODS_PATH, pod_manifest("a")).await.expect_failure(403).0, "Forbidden");
    assert_eq!(server.get(HOME_PODS_PATH).await.expect_code(200)["items"], json!([]));
}

#[tokio::test]
async fn creation_succeeds_if_the_namespace_is_changed_concurrently() {
    let labelled_namespace =
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "home", "labels": {"a": "b"}}});
    let server = server_with_concurrent_namespace_change(Some(labelled_namespace)).await;
    server.create_object(HOME_PODS_PATH, pod_manifest("a")).await;
}

#[tokio::test]
async fn deleted_system_objects_are_recreated() {
    let server = TestApiServer::new().await;
    let service = "/api/v1/namespaces/default/services/kubernetes";
    let address = server.get(service).await.expect_code(200)["spec"]["clusterIP"].clone();
    server.delete(service, Value::Null).await.expect_code(200);
    assert_eq!(server.get(service).await.code, 404);
    server.api.ensure_system_objects().await.unwrap();
    assert_eq!(server.get(service).await.expect_code(200)["spec"]["clusterIP"], address);
    let class = "/apis/scheduling.k8s.io/v1/priorityclasses/system-node-critical";
    let (_, message) = server.delete(class, Value::Null).await.expect_failure(403);
    assert!(message.ends_with("this is a system priority class and cannot be deleted"), "{message}");
}

#[tokio::test]
async fn namespaces_cannot_be_deleted_as_a_collection() {
    let server = TestApiServer::new().await;
    server.delete("/api/v1/namespaces", Value::Null).await.expect_failure(405);
    assert_eq!(server.get("/api/v1/namespaces/default").await.code, 200);
    let resource_list = server.get("/api/v1").await.expect_code(200);
    let resource = resource_list["resources"]
        .as_array()
        .unwrap()
        .iter()
        .find(|entry| entry["name"] == "namespaces")
        .unwrap();
    assert_eq!(resource["verbs"], json!(["create", "delete", "get", "list", "patch", "update", "watch"]));
}

#[tokio::test]
async fn update_keeps_the_finalizers_of_a_namespace() {
    let server = TestApiServer::new().await;
    let change = json!({"spec": {"finalizers": ["example.com/other"]}});
    let namespace = server.patch("/api/v1/namespaces/default", "merge", change).await.expect_code(200);
    assert_eq!(namespace["spec"]["finalizers"], json!(["kubernetes"]));
}
