//! Runs the examples in the documentation of `kube`, the most common Kubernetes client library for Rust.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{AsyncBufReadExt, StreamExt, TryStreamExt};
use k8s_openapi::api::core::v1::{ConfigMap, Event, Node, ObjectReference, Pod};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{
    Api, ApiResource, AttachParams, DeleteParams, DynamicObject, EvictParams, GroupVersionKind, ListParams,
    LogParams, Patch, PatchParams, PostParams,
};
use kube::runtime::events::{EventType, Recorder, Reporter};
use kube::runtime::wait::{await_condition, conditions};
use kube::runtime::{WatchStreamExt, finalizer, reflector, watcher};
use kube::{Client, CustomResource, CustomResourceExt, Discovery, ResourceExt};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Long enough for every wait in these examples.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(CustomResource, serde::Deserialize, serde::Serialize, Clone, Debug, schemars::JsonSchema)]
#[kube(group = "rust.example.com", version = "v1", kind = "Foo", namespaced, status = "FooStatus")]
#[kube(scale(spec_replicas_path = ".spec.replicas", status_replicas_path = ".status.replicas"))]
#[kube(printcolumn(name = "Info", json_path = ".spec.info", type_ = "string"))]
#[schemars(extend("x-kubernetes-validations" = [{"rule": "self.replicas <= 5"}]))]
struct FooSpec {
    info: String,
    #[schemars(range(min = 1))]
    replicas: i32,
    name: Option<String>,
}

#[derive(serde::Deserialize, serde::Serialize, Clone, Debug, Default, schemars::JsonSchema)]
struct FooStatus {
    is_bad: bool,
    replicas: i32,
}

/// Runs all examples at the same time, in a namespace that only they use. `KUBECONFIG` selects the cluster.
#[tokio::main]
async fn main() {
    let client = Client::try_default().await.expect("KUBECONFIG names a kubeconfig");
    let namespaces: Api<k8s_openapi::api::core::v1::Namespace> = Api::all(client.clone());
    let namespace = serde_json::from_value(json!({"metadata": {"name": "rust"}})).expect("a namespace");
    namespaces.create(&PostParams::default(), &namespace).await.expect("created");
    tokio::join!(
        use_custom_resource(client.clone()),
        list_discovered_kinds(client.clone()),
        watch_and_reflect(client.clone()),
        publish_events_and_add_finalizer(client.clone()),
        use_running_pod(client.clone()),
    );
    namespaces.delete("rust", &DeleteParams::default()).await.expect("deleted");
}

/// Defines a custom resource with a Rust type. Applies an object, changes its status and scale, and deletes
/// it although it has a finalizer.
async fn use_custom_resource(client: Client) {
    let definitions: Api<CustomResourceDefinition> = Api::all(client.clone());
    let apply = PatchParams::apply("tests").force();
    definitions.patch(Foo::crd_name(), &apply, &Patch::Apply(Foo::crd())).await.expect("applied");
    let wait_established =
        await_condition(definitions.clone(), Foo::crd_name(), conditions::is_crd_established());
    tokio::time::timeout(WAIT_TIMEOUT, wait_established)
        .await
        .expect("established in time")
        .expect("established");

    let foos: Api<Foo> = Api::namespaced(client, "rust");
    let mut foo_object = Foo::new("baz", FooSpec { info: "old".into(), replicas: 1, name: None });
    foo_object.metadata.finalizers = Some(vec!["rust.example.com/hold".into()]);
    let created_foo = foos.create(&PostParams::default(), &foo_object).await.expect("created");
    assert_eq!(created_foo.spec.info, "old");
    let error = foos.create(&PostParams::default(), &foo_object).await.expect_err("there already");
    assert!(matches!(&error, kube::Error::Api(status) if status.is_already_exists()), "{error:?}");

    for replicas in [0, 6] {
        let invalid_patch = json!({"spec": {"replicas": replicas}});
        let error = foos
            .patch("baz", &PatchParams::default(), &Patch::Merge(invalid_patch))
            .await
            .expect_err("wrong");
        assert!(matches!(&error, kube::Error::Api(status) if status.is_invalid()), "{error:?}");
    }
    let status = json!({"status": {"is_bad": true, "replicas": 1}});
    let updated_foo =
        foos.patch_status("baz", &PatchParams::default(), &Patch::Merge(status)).await.expect("patched");
    assert!(updated_foo.status.expect("a status").is_bad);
    let scale = json!({"spec": {"replicas": 2}});
    let scale_object =
        foos.patch_scale("baz", &PatchParams::default(), &Patch::Merge(scale)).await.expect("patched");
    assert_eq!(scale_object.spec.expect("a spec").replicas, Some(2));

    // The deleted object stays until its finalizers are removed.
    let terminating_foo =
        foos.delete("baz", &DeleteParams::default()).await.expect("asked").left().expect("still there");
    assert!(terminating_foo.metadata.deletion_timestamp.is_some());
    let remove_finalizers = json!({"metadata": {"finalizers": null}});
    foos.patch("baz", &PatchParams::default(), &Patch::Merge(remove_finalizers)).await.expect("released");
    let uid = terminating_foo.uid().expect("a uid");
    let wait_deleted = await_condition(foos, "baz", conditions::is_deleted(&uid));
    tokio::time::timeout(WAIT_TIMEOUT, wait_deleted).await.expect("gone in time").expect("gone");
    definitions.delete(Foo::crd_name(), &DeleteParams::default()).await.expect("deleted");
}

/// Lists objects of every kind that API discovery reports.
async fn list_discovered_kinds(client: Client) {
    let discovered_by_group = loop {
        match Discovery::new(client.clone()).run().await {
            // Other tests delete CustomResourceDefinitions, so a group may disappear before its versions are
            // read.
            Err(kube::Error::Api(status)) if status.is_not_found() => {}
            result => break result.expect("discovered"),
        }
    };
    let discovered_aggregated =
        Discovery::new(client.clone()).run_aggregated().await.expect("discovered at once");
    for discovery in [discovered_by_group, discovered_aggregated] {
        let mut kinds_with_objects = 0;
        for group in discovery.groups() {
            for (resource, capabilities) in group.recommended_resources() {
                if capabilities.supports_operation(kube::discovery::verbs::LIST) {
                    let api: Api<DynamicObject> = Api::all_with(client.clone(), &resource);
                    match api.list(&ListParams::default().limit(3)).await {
                        // Another test has deleted this custom resource's definition since discovery.
                        Err(kube::Error::Api(status)) if status.is_not_found() => {}
                        result => kinds_with_objects += result.expect(&resource.plural).items.len().min(1),
                    }
                }
            }
        }
        assert!(kinds_with_objects > 10, "{kinds_with_objects}");
    }
    let config_maps = ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "ConfigMap"));
    let api: Api<DynamicObject> = Api::namespaced_with(client, "rust", &config_maps);
    let object = DynamicObject::new("dynamic", &config_maps).data(json!({"data": {"a": "1"}}));
    let apply = PatchParams::apply("tests").validation_strict();
    let created_object = api.patch("dynamic", &apply, &Patch::Apply(&object)).await.expect("applied");
    assert_eq!(created_object.data["data"]["a"], "1");
    assert_eq!(api.get_metadata("dynamic").await.expect("there").name_any(), "dynamic");
}

/// Keeps a local store of objects up to date: once with list and watch, once with streaming lists.
async fn watch_and_reflect(client: Client) {
    let config_maps: Api<ConfigMap> = Api::namespaced(client, "rust");
    let watcher_config = || watcher::Config::default().labels("followed=yes");
    for (name, config) in
        [("listed", watcher_config().page_size(1)), ("streamed", watcher_config().streaming_lists())]
    {
        let labels = BTreeMap::from([("followed".to_owned(), "yes".to_owned())]);
        let mut map = ConfigMap::default();
        map.metadata.name = Some(name.to_owned());
        map.metadata.labels = Some(labels);
        config_maps.create(&PostParams::default(), &map).await.expect("created");
        let (store, writer) = reflector::store();
        let events = watcher(config_maps.clone(), config).default_backoff().reflect(writer).applied_objects();
        let mut events = std::pin::pin!(events);
        let data_arrives = async {
            while let Some(event) = events.next().await {
                let map = event.expect("no error");
                if map.name_any() != name {
                    continue;
                }
                if map.data.is_some() {
                    return;
                }
                let patch = Patch::Strategic(json!({"data": {"a": "1"}}));
                config_maps.patch(name, &PatchParams::default(), &patch).await.expect("patched");
            }
        };
        tokio::time::timeout(WAIT_TIMEOUT, data_arrives).await.expect("seen in time");
        let stored_map = store.get(&reflector::ObjectRef::new(name).within("rust")).expect("in the store");
        assert_eq!(stored_map.data.as_ref().expect("data")["a"], "1");
    }
}

/// Does what a controller does with its objects: publishes events about one and adds a finalizer to it.
async fn publish_events_and_add_finalizer(client: Client) {
    let config_maps: Api<ConfigMap> = Api::namespaced(client.clone(), "rust");
    let map = serde_json::from_value(json!({"metadata": {"name": "told"}})).expect("a map");
    let map = config_maps.create(&PostParams::default(), &map).await.expect("created");
    let reporter = Reporter { controller: "tests".into(), instance: Some("one".into()) };
    let event = kube::runtime::events::Event {
        type_: EventType::Normal,
        reason: "Told".into(),
        note: Some("something".into()),
        action: "Telling".into(),
        secondary: None,
    };
    let regarding = ObjectReference {
        kind: Some("ConfigMap".into()),
        namespace: Some("rust".into()),
        ..object_reference(&map)
    };
    let recorder = Recorder::new(client.clone(), reporter);
    for _ in 0..2 {
        recorder.publish(&event, &regarding).await.expect("published");
    }
    let events: Api<Event> = Api::namespaced(client, "rust");
    let event_list = events
        .list(&ListParams::default().fields("involvedObject.name=told,reason=Told"))
        .await
        .expect("events");
    assert_eq!(event_list.items.len(), 1);
    assert_eq!(event_list.items[0].message.as_deref(), Some("something"));

    let reconcile = |event: finalizer::Event<ConfigMap>| async move {
        let is_apply = matches!(event, finalizer::Event::Apply(_));
        assert!(is_apply, "it is not being deleted");
        Ok::<_, std::convert::Infallible>(kube::runtime::controller::Action::await_change())
    };
    finalizer(&config_maps, "example.com/told", map.into(), reconcile).await.expect("the finalizer is set");
    let map = config_maps.get("told").await.expect("there");
    assert_eq!(map.finalizers(), ["example.com/told"]);
    let remove_finalizers = Patch::Merge(json!({"metadata": {"finalizers": null}}));
    config_maps.patch("told", &PatchParams::default(), &remove_finalizers).await.expect("patched");
}

fn object_reference(config_map: &ConfigMap) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".into()),
        name: config_map.metadata.name.clone(),
        uid: config_map.metadata.uid.clone(),
        ..ObjectReference::default()
    }
}

/// Runs a command in a pod, attaches to it, reads its log, forwards a port, and evicts it.
async fn use_running_pod(client: Client) {
    let pods: Api<Pod> = Api::namespaced(client.clone(), "rust");
    let pod = json!({"metadata": {"name": "web"}, "spec": {"terminationGracePeriodSeconds": 1, "containers": [
        {"name": "main", "image": "luxas/nginx-test"},
        {"name": "cat", "image": "busybox", "stdin": true, "command": ["sh", "-c", "echo one; echo two; exec cat"]},
    ]}});
    let pod: Pod = serde_json::from_value(pod).expect("a pod");
    pods.create(&PostParams::default(), &pod).await.expect("created");
    let wait_running = await_condition(pods.clone(), "web", conditions::is_pod_running());
    tokio::time::timeout(WAIT_TIMEOUT, wait_running).await.expect("running in time").expect("running");

    let shell = AttachParams::default().container("main").stdin(true).stderr(false);
    let mut process = pods.exec("web", ["sh"], &shell).await.expect("started");
    let mut input = process.stdin().expect("an input");
    // The port is forwarded below, and nginx may not listen yet when its pod runs.
    let script = b"until curl -s 127.0.0.1 >/dev/null; do sleep 0.1; done; echo $((6 * 7)); exit 3\n";
    input.write_all(script).await.expect("written");
    let mut output = String::new();
    process.stdout().expect("an output").read_to_string(&mut output).await.expect("read");
    assert_eq!(output, "42\n");
    let status = process.take_status().expect("once").await.expect("a status");
    assert_eq!(status.reason.as_deref(), Some("NonZeroExitCode"));
    let _ = process.join().await;

    let follow = LogParams { follow: true, container: Some("cat".into()), ..LogParams::default() };
    let follow_log = async |line_count: usize| -> Vec<String> {
        let lines = pods.log_stream("web", &follow).await.expect("a log").lines();
        lines.take(line_count).try_collect().await.expect("lines")
    };
    // A client that attaches earlier would receive these lines too.
    assert_eq!(follow_log(2).await, ["one", "two"]);

    let attach_params = AttachParams::default().container("cat").stdin(true).stderr(false);
    let mut process = pods.attach("web", &attach_params).await.expect("attached");
    // Dropping the input would detach the client before the output arrives.
    let mut input = process.stdin().expect("an input");
    input.write_all(b"heard\n").await.expect("written");
    let mut output = [0; 6];
    process.stdout().expect("an output").read_exact(&mut output).await.expect("read");
    assert_eq!(&output, b"heard\n");
    process.abort();

    assert_eq!(follow_log(3).await, ["one", "two", "heard"]);

    let mut forward = pods.portforward("web", &[80]).await.expect("forwarded");
    let mut stream = forward.take_stream(80).expect("a stream");
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").await.expect("written");
    let mut page = String::new();
    stream.read_to_string(&mut page).await.expect("read");
    assert!(page.contains("WELCOME TO NGINX"), "{page}");
    drop(stream);
    // The pod closes the connection first, so the library may report an error.
    let _ = forward.join().await;

    let uid = pods.get("web").await.expect("there").uid().expect("a uid");
    pods.evict("web", &EvictParams::default()).await.expect("evicted");
    let wait_deleted = await_condition(pods, "web", conditions::is_deleted(&uid));
    tokio::time::timeout(WAIT_TIMEOUT, wait_deleted).await.expect("gone in time").expect("gone");

    let nodes: Api<Node> = Api::all(client);
    let name = nodes.list(&ListParams::default()).await.expect("nodes").items[0].name_any();
    nodes.cordon(&name).await.expect("cordoned");
    let node = nodes.uncordon(&name).await.expect("uncordoned");
    assert_ne!(node.spec.and_then(|spec| spec.unschedulable), Some(true));
}
