//! Tests all controllers together on a simulated API, with HTTP requests like those of a real client.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use api_client::{ApiClient, EventRecorder};
use bytes::Bytes;
use futures::stream;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{ConfigMap, Endpoints, Node, Pod, Service},
};
use kube_core::ApiResource;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::ControllerManager;
use crate::cache::cluster_state::Change;
use crate::cache::kind::{KindId, KindInfo};
use crate::framework::controller::ReconcileKey;
use crate::framework::executor::WriteExecutor;
use crate::framework::write::{ApiWrite, DeletionPropagation, TargetObject};
use crate::testing::{ApiStatusError, SimulatedApi, parse_object, test_config};
use crate::{ControllerManagerConfig, pod};

type TestResponseBody = UnsyncBoxBody<Bytes, Infallible>;

/// Serves a [`SimulatedApi`] over HTTP, and signals every change.
#[derive(Clone)]
struct SimulatedApiServer {
    sim: Arc<Mutex<SimulatedApi>>,
    change_signal: Arc<watch::Sender<usize>>,
    /// If this is a number `n` greater than 0, every n-th write fails, as writes may after a change of the
    /// leader.
    fail_every: usize,
    write_count: Arc<Mutex<usize>>,
}

/// The resource that a request path identifies.
struct RequestTarget {
    kind: KindId,
    namespace: String,
    name: Option<String>,
    subresource: Option<String>,
}

impl SimulatedApiServer {
    fn new(fail_every: usize) -> Self {
        let change_signal = Arc::new(watch::Sender::new(0));
        Self {
            sim: Arc::new(Mutex::new(SimulatedApi::new())),
            change_signal,
            fail_every,
            write_count: Arc::default(),
        }
    }

    fn client(&self) -> ApiClient {
        let api = self.clone();
        let service = tower::service_fn(move |request: Request<Full<Bytes>>| {
            let api = api.clone();
            async move { Ok::<_, Infallible>(api.handle_request(request).await) }
        });
        ApiClient::new(service)
    }

    fn with_api<T>(&self, action: impl FnOnce(&mut SimulatedApi) -> T) -> T {
        let mut sim = self.sim.lock();
        let result = action(&mut sim);
        self.change_signal.send_replace(sim.watch_events.len());
        result
    }

    async fn handle_request(&self, request: Request<Full<Bytes>>) -> Response<TestResponseBody> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        let path = parts.uri.path();
        if let Some(response) = self.discovery_response(path) {
            return json_response(200, &response);
        }
        let Some(route) = self.parse_path(path) else {
            return json_response(404, &error_status(404, "NotFound"));
        };
        let query = parts.uri.query().unwrap_or_default();
        if parts.method == Method::GET {
            return self.handle_read(&route, query);
        }
        let write_number = {
            let mut writes = self.write_count.lock();
            *writes += 1;
            *writes
        };
        if self.fail_every > 0 && write_number % self.fail_every == 0 {
            return json_response(503, &error_status(503, "ServiceUnavailable"));
        }
        let body: Value = serde_json::from_slice(&body).unwrap_or(Value::Null);
        match self.with_api(|sim| handle_write(sim, &parts.method, &route, body)) {
            Ok(value) => json_response(200, &value),
            Err((code, reason)) => json_response(code, &error_status(code, reason)),
        }
    }

    fn handle_read(&self, route: &RequestTarget, query: &str) -> Response<TestResponseBody> {
        if let Some(name) = &route.name {
            let key = (route.kind, route.namespace.clone(), name.clone());
            let object = self.with_api(|sim| sim.objects.get(&key).cloned());
            return object.map_or_else(
                || json_response(404, &error_status(404, "NotFound")),
                |value| json_response(200, &value),
            );
        }
        let parameters: BTreeMap<&str, &str> =
            query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        if parameters.contains_key("watch") {
            let start_version: u64 =
                parameters.get("resourceVersion").and_then(|v| v.parse().ok()).unwrap_or(0);
            return self.handle_watch(route.kind, start_version);
        }
        let (items, revision) = self.with_api(|sim| {
            let entries = sim.objects.iter().filter(|(key, _)| key.0 == route.kind);
            (entries.map(|(_, v)| v.clone()).collect::<Vec<_>>(), sim.revision)
        });
        json_response(
            200,
            &json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": revision.to_string()}, "items": items}),
        )
    }

    fn handle_watch(&self, kind: KindId, start_version: u64) -> Response<TestResponseBody> {
        let state = (self.sim.clone(), self.change_signal.subscribe(), 0_usize);
        let lines = stream::unfold(state, move |(sim, mut change_receiver, mut event_index)| async move {
            loop {
                let mut lines = String::new();
                {
                    let sim = sim.lock();
                    for (_, verb, object) in sim.watch_events[event_index..]
                        .iter()
                        .filter(|(k, _, v)| *k == kind && object_version(v) > start_version)
                    {
                        lines.push_str(&json!({"type": verb, "object": object}).to_string());
                        lines.push('\n');
                    }
                    event_index = sim.watch_events.len();
                }
                if !lines.is_empty() {
                    let frame = hyper::body::Frame::data(bytes::Bytes::from(lines));
                    return Some((Ok::<_, Infallible>(frame), (sim, change_receiver, event_index)));
                }
                change_receiver.changed().await.ok()?;
            }
        });
        Response::new(TestResponseBody::new(StreamBody::new(lines)))
    }

    fn discovery_response(&self, path: &str) -> Option<Value> {
        let kinds = self.with_api(|sim| sim.kinds.clone());
        let kind_infos = (0..kinds.len()).filter_map(|i| kinds.get(KindId(i)));
        let resources = |group: &str| {
            let list: Vec<Value> = kind_infos
                .clone()
                .filter(|info| info.resource.group == group)
                .map(|info| {
                    json!({"name": info.resource.plural, "singularName": "", "namespaced": info.namespaced,
                    "kind": info.resource.kind, "verbs": ["create", "delete", "get", "list", "watch"]})
                })
                .collect();
            list
        };
        let groups = ["apps", "coordination.k8s.io", "discovery.k8s.io"];
        match path {
            "/api" => {
                Some(json!({"kind": "APIVersions", "versions": ["v1"], "serverAddressByClientCIDRs": []}))
            }
            "/apis" => {
                let list: Vec<Value> = groups
                    .iter()
                    .map(|g| {
                        let v = json!({"groupVersion": format!("{g}/v1"), "version": "v1"});
                        json!({"name": g, "versions": [v], "preferredVersion": v})
                    })
                    .collect();
                Some(json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": list}))
            }
            "/api/v1" => {
                Some(json!({"kind": "APIResourceList", "groupVersion": "v1", "resources": resources("")}))
            }
            _ => {
                let group = path.strip_prefix("/apis/")?.strip_suffix("/v1")?;
                let version = format!("{group}/v1");
                Some(
                    json!({"kind": "APIResourceList", "groupVersion": version, "resources": resources(group)}),
                )
            }
        }
    }

    fn parse_path(&self, path: &str) -> Option<RequestTarget> {
        let group_and_path = path.strip_prefix("/api/v1/").map(|rest| ("", rest)).or_else(|| {
            let (group, resource_path) = path.strip_prefix("/apis/")?.split_once("/v1/")?;
            Some((group, resource_path))
        });
        let (group, resource_path) = group_and_path?;
        let mut segments: Vec<&str> = resource_path.split('/').collect();
        let mut namespace = String::new();
        if segments.len() > 2 && segments[0] == "namespaces" && !matches!(segments[2], "status" | "finalize")
        {
            namespace = segments[1].to_owned();
            segments.drain(..2);
        }
        let kinds = self.with_api(|sim| sim.kinds.clone());
        let is_target = |i: &usize| {
            kinds
                .get(KindId(*i))
                .is_some_and(|k| k.resource.group == group && k.resource.plural == segments[0])
        };
        let kind = KindId((0..kinds.len()).find(is_target)?);
        let segment = |i: usize| segments.get(i).map(|s| (*s).to_owned());
        Some(RequestTarget { kind, namespace, name: segment(1), subresource: segment(2) })
    }
}

fn handle_write(
    sim: &mut SimulatedApi,
    method: &Method,
    route: &RequestTarget,
    body: Value,
) -> Result<Value, ApiStatusError> {
    let name = route.name.clone().unwrap_or_default();
    match method.as_str() {
        "POST" if route.kind.0 < sim.kinds.len() && route.name.is_none() => sim.create(route.kind, body),
        "PUT" => sim.replace(route.kind, body, route.subresource.as_deref()),
        "PATCH" => sim.patch(route.kind, &route.namespace, &name, &body),
        "DELETE" => {
            let preconditions = &body["preconditions"];
            let target = TargetObject {
                resource_version: preconditions["resourceVersion"].as_str().map(str::to_owned),
                ..TargetObject::named(route.kind, &route.namespace, &name)
                    .with_uid(preconditions["uid"].as_str().unwrap_or_default())
            };
            let grace_seconds = body["gracePeriodSeconds"].as_u64().and_then(|g| u32::try_from(g).ok());
            sim.delete(&target, grace_seconds, DeletionPropagation::Background)?;
            Ok(json!({"kind": "Status", "apiVersion": "v1", "status": "Success", "code": 200}))
        }
        _ => Err((405, "MethodNotAllowed")),
    }
}

fn object_version(value: &Value) -> u64 {
    value["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse().unwrap_or(0)
}

fn error_status(code: u16, reason: &str) -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": reason, "message": reason, "code": code})
}

fn json_response(code: u16, value: &Value) -> Response<TestResponseBody> {
    Response::builder()
        .status(code)
        .body(TestResponseBody::new(Full::new(bytes::Bytes::from(value.to_string()))))
        .unwrap()
}

/// Waits until `condition` returns `true`. Checks it after every change.
async fn wait_until(api: &SimulatedApiServer, description: &str, condition: impl Fn(&SimulatedApi) -> bool) {
    let mut change_receiver = api.change_signal.subscribe();
    let wait = async {
        while !condition(&api.sim.lock()) {
            change_receiver.changed().await.unwrap();
        }
    };
    if tokio::time::timeout(Duration::from_secs(60), wait).await.is_err() {
        let sim = api.sim.lock();
        panic!("never: {description}\n{:#?}", sim.objects.keys().collect::<Vec<_>>());
    }
}

/// Simulates the kubelets: makes every new pod ready at once.
async fn make_pods_ready(api: SimulatedApiServer) {
    let mut change_receiver = api.change_signal.subscribe();
    loop {
        let unready_pods: Vec<Pod> = {
            let sim = api.sim.lock();
            sim.all::<Pod>().into_iter().filter(|p| !pod::is_pod_ready(p)).collect()
        };
        for (i, p) in unready_pods.into_iter().enumerate() {
            let name = p.metadata.name.unwrap();
            api.with_api(|sim| {
                let octet = sim.revision % 250 + u64::try_from(i).unwrap();
                sim.edit::<Pod>("default", &name, |v| {
                    v["status"] = json!({"phase": "Running", "podIP": format!("10.1.0.{octet}"),
                        "conditions": [{"type": "Ready", "status": "True"}]});
                });
            });
        }
        if change_receiver.changed().await.is_err() {
            return;
        }
    }
}

async fn check_deployment_creates_endpoints(fail_every: usize) {
    let api = SimulatedApiServer::new(fail_every);
    api.with_api(|sim| {
        sim.add::<Node>(json!({"metadata": {"name": "n1"}, "spec": {}}));
        sim.add::<Service>(json!({"metadata": {"name": "web", "namespace": "default"}, "spec": {
            "clusterIP": "10.0.0.9", "selector": {"app": "web"}, "ports": [{"port": 80}]}}));
        sim.add::<Deployment>(json!({"metadata": {"name": "web", "namespace": "default"}, "spec": {
            "replicas": 3, "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}}}}));
    });
    let shutdown = CancellationToken::new();
    let [pods] = crate::watch_pods(api.client());
    let manager_task = tokio::spawn(crate::run(
        ControllerManagerConfig::new("10.1.0.0/16".parse().unwrap(), 6443),
        api.client(),
        pods,
        shutdown.clone(),
    ));
    let kubelet_task = tokio::spawn(make_pods_ready(api.clone()));
    wait_until(&api, "three available replicas", |sim| {
        let status = sim.get::<Deployment>("default", "web").and_then(|d| d.status);
        status.is_some_and(|s| s.available_replicas == Some(3) && s.observed_generation.is_some())
    })
    .await;
    wait_until(&api, "three endpoints", |sim| {
        let endpoints = sim.get::<Endpoints>("default", "web").and_then(|e| e.subsets);
        endpoints.is_some_and(|s| s.iter().flat_map(|s| s.addresses.iter().flatten()).count() == 3)
    })
    .await;
    wait_until(&api, "a pod CIDR", |sim| {
        sim.get::<Node>("", "n1").and_then(|n| n.spec?.pod_cidr).as_deref() == Some("10.1.0.0/24")
    })
    .await;
    let created_pod_count = |sim: &SimulatedApi| {
        sim.watch_events.iter().filter(|(_, verb, v)| *verb == "ADDED" && v["kind"] == json!("Pod")).count()
    };
    assert_eq!(api.with_api(|sim| created_pod_count(sim)), 3, "exactly three pods were created");
    api.with_api(|sim| {
        let target = TargetObject::from_object(&sim.get::<Deployment>("default", "web").unwrap());
        sim.delete(&target, None, DeletionPropagation::Background).unwrap();
    });
    wait_until(&api, "all pods collected", |sim| sim.all::<Pod>().is_empty()).await;
    shutdown.cancel();
    manager_task.await.unwrap().unwrap();
    kubelet_task.abort();
}

#[tokio::test]
async fn deployment_creates_endpoints_and_is_deleted_with_its_pods() {
    check_deployment_creates_endpoints(0).await;
}

#[tokio::test]
async fn deployment_creates_endpoints_if_every_third_write_fails() {
    check_deployment_creates_endpoints(3).await;
}

#[tokio::test]
async fn ensure_fields_only_writes_if_values_differ() {
    let api = SimulatedApiServer::new(0);
    let (target, kinds) = api.with_api(|sim| {
        sim.kinds.push(KindInfo { resource: ApiResource::erase::<ConfigMap>(&()), namespaced: true });
        let kind = sim.kinds.find("v1", "ConfigMap").unwrap();
        let (namespace, name) = ("home", "ca");
        let map = json!({"metadata": {"name": name, "namespace": namespace}, "data": {"a": "1", "b": "2"}});
        sim.create(kind, map).unwrap();
        (TargetObject::named(kind, namespace, name), sim.kinds.clone())
    });
    let events = EventRecorder::new(api.client()).0;
    let executor = WriteExecutor { client: api.client(), kinds: Arc::new(kinds), events };
    for (value, expected_writes) in [("1", 0), ("3", 1), ("3", 1)] {
        let patch = json!({"data": {"a": value}});
        executor.execute(vec![ApiWrite::EnsureFields { target: target.clone(), patch }]).await.1.unwrap();
        assert_eq!(*api.write_count.lock(), expected_writes, "{value}");
    }
}

#[tokio::test]
async fn outdated_writes_fail_with_a_conflict() {
    let api = SimulatedApiServer::new(0);
    let (cached_pod, owner, kinds) = api.with_api(|sim| {
        let owner: Service = sim.add(json!({"metadata": {"name": "owner", "namespace": "d"}}));
        let cached_pod: Pod = sim.add(json!({"metadata": {"name": "p", "namespace": "d"}}));
        let references = json!([crate::workloads::shared::ownership::owner_reference(&owner)]);
        sim.edit::<Pod>("d", "p", |p| p["metadata"]["ownerReferences"] = references);
        (cached_pod, TargetObject::from_object(&owner), sim.kinds.clone())
    });
    let events = EventRecorder::new(api.client()).0;
    let executor = WriteExecutor { client: api.client(), kinds: Arc::new(kinds), events };
    let target = TargetObject::from_object(&cached_pod);
    for write in [
        ApiWrite::delete(target.clone()),
        ApiWrite::delete_pod(&cached_pod, None, true, jiff::Timestamp::UNIX_EPOCH, None),
        ApiWrite::RequireUnchanged { target: target.clone() },
        ApiWrite::RequireAbsent { target },
        ApiWrite::RequireNoDependents { owner },
    ] {
        let (changes, result) = executor.execute(vec![write.clone()]).await;
        assert!(changes.is_empty() && result.is_err_and(|error| error.is_conflict()), "{write:?}");
    }
    assert_eq!(api.with_api(|sim| sim.get::<Pod>("d", "p")).unwrap().status, None);
}

#[tokio::test]
async fn the_deletion_of_a_pod_does_not_change_its_successor() {
    let api = SimulatedApiServer::new(0);
    let (mut old_pod, kinds) = api.with_api(|sim| {
        (sim.add::<Pod>(json!({"metadata": {"name": "p", "namespace": "d"}})), sim.kinds.clone())
    });
    let successor = old_pod.clone();
    (old_pod.metadata.uid, old_pod.metadata.resource_version) = (Some("old".to_owned()), None);
    let write = ApiWrite::delete_pod(&old_pod, None, true, jiff::Timestamp::UNIX_EPOCH, None);
    let events = EventRecorder::new(api.client()).0;
    let executor = WriteExecutor { client: api.client(), kinds: Arc::new(kinds), events };
    assert!(executor.execute(vec![write.clone()]).await.1.is_err_and(|error| error.is_conflict()));
    assert_eq!(api.with_api(|sim| sim.execute(vec![write]).1), Err((409, "Conflict")));
    assert_eq!(api.with_api(|sim| sim.get::<Pod>("d", "p")), Some(successor));
}

#[tokio::test(start_paused = true)]
async fn nodes_get_time_to_report_after_a_stall_of_the_controllers() {
    let api = SimulatedApiServer::new(0);
    let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    api.with_api(|sim| sim.add::<Node>(json!({"metadata": {"name": "n1"}, "spec": {}, "status": status})));
    let shutdown = CancellationToken::new();
    let [pods] = crate::watch_pods(api.client());
    tokio::spawn(crate::run(crate::testing::test_config(), api.client(), pods, shutdown.clone()));
    let is_ready = || api_client::node::is_node_ready(&api.sim.lock().get("", "n1").unwrap());
    tokio::time::sleep(Duration::from_secs(2)).await;
    // No task runs while the clock jumps.
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert!(is_ready());
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!is_ready());
    shutdown.cancel();
}

#[tokio::test]
async fn timers_end_with_their_objects() {
    let api = SimulatedApiServer::new(0);
    let resource = ApiResource::erase::<k8s_openapi::api::core::v1::Event>(&());
    api.with_api(|sim| sim.kinds.push(KindInfo { resource, namespaced: true }));
    let now = tokio::time::Instant::now();
    let mut manager = ControllerManager::new(crate::CONTROLLERS, test_config(), api.client());
    manager.cluster = api.with_api(|sim| sim.cluster_state(now));
    let due_time = now + Duration::from_secs(30 * 24 * 3600);
    for (group, kind, key) in [
        ("batch", "Job", ReconcileKey::new(&crate::workloads::job::JOB_CONTROLLER, "default", "name")),
        ("", "Event", ReconcileKey::new(&crate::cleanup::podgc::EVENT_TTL_CONTROLLER, "", "Event-uid")),
    ] {
        let mut kind_ids = (0..api.with_api(|sim| sim.kinds.len())).map(KindId);
        let kind_id = kind_ids.find(|id| manager.cluster.is_kind(*id, group, kind)).unwrap();
        let metadata = json!({"namespace": "default", "name": "name", "uid": format!("{kind}-uid"), "resourceVersion": "1000"});
        let object = parse_object(kind_id, json!({"metadata": metadata}));
        manager.queue.add_at(key, due_time);
        manager.apply_change(Change::Applied(object.clone()));
        assert_eq!(manager.queue.next_due(), Some(due_time), "{kind}");
        manager.apply_change(Change::Deleted(object));
        assert_eq!(manager.queue.next_due(), None, "{kind}");
    }
}
