//! What the API accepts while the store is at its quota or the disks are full.

use super::*;
use parking_lot::Mutex;
use store::{CommitError, CompactedError, DiskSpace, KvRecord, RecordPage, Revision, StoreSpace, Txn, Watch};

/// A store whose quota and disk the test sets.
#[derive(Default)]
struct LimitedStore {
    inner: InMemoryKv,
    limits: Mutex<(Option<u64>, DiskSpace)>,
}

#[async_trait::async_trait]
impl Kv for LimitedStore {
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

    fn space(&self) -> StoreSpace {
        let (quota_bytes, disk) = *self.limits.lock();
        StoreSpace { quota_bytes, disk, ..self.inner.space() }
    }

    async fn commit(&self, txn: Txn) -> Result<Revision, CommitError> {
        self.inner.commit(txn).await
    }

    fn watch(&self, prefix: &str, revision: Revision) -> Result<Box<dyn Watch>, CompactedError> {
        self.inner.watch(prefix, revision)
    }
}

async fn server_with_limited_store() -> (TestApiServer, Arc<LimitedStore>) {
    let store = Arc::new(LimitedStore::default());
    (TestApiServer::with_store(store.clone(), Arc::new(UnreachableKubelets)).await, store)
}

async fn send_as(server: &TestApiServer, user: &User, method: Method, path: &str, body: Value) -> u16 {
    let media_type =
        if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let mut request = admin_request(method, path, Body::from(body.to_string()));
    request.headers_mut().insert(header::CONTENT_TYPE, media_type.parse().unwrap());
    request.extensions_mut().insert(user.clone());
    server.send_request(request).await.code
}

#[tokio::test]
async fn growth_is_refused_at_the_quota_after_warnings_until_objects_are_deleted() {
    let (server, store) = server_with_limited_store().await;
    *store.limits.lock() = (Some(1 << 20), DiskSpace::Available);
    let create = async |name: &str| {
        server.post(CONFIG_MAPS_PATH, config_map_manifest(name, &"x".repeat(100_000))).await
    };
    let mut warnings = Vec::new();
    let refusal = loop {
        let response = create(&format!("c{}", warnings.len())).await;
        if response.code != 201 || warnings.len() > 11 {
            break response;
        }
        warnings.push(response.headers.contains_key(header::WARNING));
    };
    let (_, message) = refusal.expect_failure(507);
    assert!(message.contains("use 1 MiB of their quota of 1 MiB"), "{message}");
    assert!(warnings.is_sorted() && !warnings[0] && warnings[warnings.len() - 1], "{warnings:?}");
    let path = format!("{CONFIG_MAPS_PATH}/c0");
    server.patch(&path, "merge", json!({"data": {"b": "more"}})).await.expect_failure(507);
    server.patch(&path, "merge", json!({"data": {"a": "less"}})).await.expect_code(200);
    let deleted = server.delete(CONFIG_MAPS_PATH, Value::Null).await.expect_code(200);
    assert_eq!(deleted["items"].as_array().unwrap().len(), warnings.len());
    create("later").await.expect_code(201);
}

#[tokio::test]
async fn deletions_and_nodes_continue_without_space() {
    let controller = User { name: apiserver::CONTROLLER_USER.into(), ..User::admin() };
    let node = User { name: "system:node:n1".into(), groups: vec!["system:nodes".into()], ..User::default() };
    for (limits, reason, maintenance_code) in [
        ((Some(80_000), DiskSpace::Available), "quota", 201),
        ((None, DiskSpace::Full), "disks of the voters are full", 201),
        ((None, DiskSpace::ReserveLow), "disks of the voters are full", 507),
    ] {
        let (server, store) = server_with_limited_store().await;
        let mut protected = config_map_manifest("protected", &"x".repeat(100_000));
        protected["metadata"]["finalizers"] = json!(["example.com/a", "example.com/b"]);
        server.create_object(CONFIG_MAPS_PATH, protected).await;
        for name in ["deleted", "evicted"] {
            let mut pod = pod_manifest(name);
            pod["spec"]["nodeName"] = "n1".into();
            server.create_object(PODS_PATH, pod).await;
        }
        *store.limits.lock() = limits;

        let (_, message) = server.post(PODS_PATH, pod_manifest("new")).await.expect_failure(507);
        assert!(message.contains(reason), "{message}");
        let code = send_as(&server, &controller, Method::POST, PODS_PATH, pod_manifest("replacement")).await;
        assert_eq!(code, maintenance_code, "{limits:?}");
        let event = json!({"metadata": {"name": "e"}, "involvedObject": {"namespace": "default"}});
        assert_eq!(
            send_as(&server, &controller, Method::POST, "/api/v1/namespaces/default/events", event).await,
            507
        );

        assert_eq!(
            send_as(&server, &node, Method::POST, "/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await,
            201
        );
        let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        assert_eq!(
            send_as(&server, &node, Method::PATCH, "/api/v1/nodes/n1/status", status.clone()).await,
            200
        );

        let path = format!("{PODS_PATH}/deleted");
        let pod = server.delete(&path, Value::Null).await.body;
        assert!(pod["metadata"]["deletionTimestamp"].is_string(), "{pod}");
        assert_eq!(send_as(&server, &node, Method::PATCH, &format!("{path}/status"), status).await, 200);
        server.delete(&path, json!({"gracePeriodSeconds": 0})).await.expect_code(200);
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "evicted"}});
        server.post(&format!("{PODS_PATH}/evicted/eviction"), eviction).await.expect_code(201);

        let path = format!("{CONFIG_MAPS_PATH}/protected");
        assert!(server.delete(&path, Value::Null).await.code < 300);
        for finalizers in [json!(["example.com/b"]), Value::Null] {
            server
                .patch(&path, "merge", json!({"metadata": {"finalizers": finalizers}}))
                .await
                .expect_code(200);
        }
        server.get(&path).await.expect_failure(404);
    }
}
