//! Tests that no task computes on a thread of the shared runtime for long while a control plane is busy. Other
//! requests would wait for it, because a Pi has only two such threads.
//!
//! The time for which tasks block is not checked: under load, it cannot be told from waiting for a lock whose owner
//! has no processor.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api_client::ApiClient;
use bramble_control_plane::options::ControlPlaneOptions;
use http::{Request, header};
use serde_json::{Value, json};
use tracing::dispatcher::{self, DefaultGuard};
use tracing::{Dispatch, Instrument};
use tracing_subscriber::layer::SubscriberExt;

use crate::process::poll_monitor::{PollMonitor, PollTime, TaskDescription, ThreadClocks};
use crate::standalone_control_plane::tests::start_control_plane;

/// Development builds need about ten times as much CPU time as release builds, so it is about 2 ms there, and the
/// test lists few pods.
const MAX_POLL_TIME: PollTime =
    PollTime { computing: Duration::from_millis(20), blocked: Duration::from_millis(1) };
/// Page faults and interrupts count as CPU time, too, so a task is at fault only if its polls are long in each round.
const MAX_ROUNDS: usize = 10;
const PODS: usize = 20;
const TABLE_MEDIA_TYPE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Waits until the leader has created the first objects.
async fn wait_for_default_namespace(client: &ApiClient) {
    let request = || Request::get("/api/v1/namespaces/default").body(Vec::new()).unwrap();
    while client.request_bytes(request()).await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn send(client: &ApiClient, method: &str, path: &str, accept: &str, body: Option<Value>) {
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::ACCEPT, accept)
        .header(header::CONTENT_TYPE, "application/json")
        .body(body.map(|body| body.to_string().into_bytes()).unwrap_or_default())
        .unwrap();
    client.request_bytes(request).await.unwrap_or_else(|error| panic!("{method} {path}: {error}"));
}

fn pod(name: &str) -> Value {
    let variables: Vec<Value> =
        (0..10).map(|i| json!({"name": format!("SETTING_{i}"), "value": "x".repeat(40)})).collect();
    let container = json!({"name": "main", "image": "registry.example/app:1", "env": variables,
        "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}}});
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": "web"}}, "spec": {"containers": [container]}})
}

/// What users do: create pods, list them in several formats, and run workloads.
async fn run_typical_load(client: &ApiClient, prefix: &str) {
    let pods = "/api/v1/namespaces/default/pods";
    let requests = (0..PODS).map(|number| {
        send(client, "POST", pods, "application/json", Some(pod(&format!("{prefix}-{number}"))))
    });
    futures::future::join_all(requests).await;
    let template = json!({"metadata": {"labels": {"app": prefix}}, "spec": pod("")["spec"]});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": prefix},
        "spec": {"replicas": 4, "selector": {"matchLabels": {"app": prefix}}, "template": template}});
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    send(client, "POST", deployments, "application/json", Some(deployment)).await;
    for _ in 0..5 {
        for (path, accept) in [
            ("/api/v1/pods?limit=10", TABLE_MEDIA_TYPE),
            ("/api/v1/pods?limit=10", "application/json"),
            ("/api/v1/pods?limit=10", "application/vnd.kubernetes.protobuf"),
            ("/apis", "application/json"),
        ] {
            send(client, "GET", path, accept, None).await;
        }
    }
}

/// Runs tests with two threads, and returns the polls that took longer than `MAX_POLL_TIME`.
struct MonitoredRuntime {
    runtime: tokio::runtime::Runtime,
    long_polls: Arc<Mutex<Vec<(TaskDescription, PollTime)>>>,
    _subscriber_guard: DefaultGuard,
}

impl MonitoredRuntime {
    fn start() -> Self {
        let long_polls = Arc::<Mutex<Vec<_>>>::default();
        let report = {
            let long_polls = long_polls.clone();
            move |task: &TaskDescription, time| long_polls.lock().unwrap().push((task.clone(), time))
        };
        let monitor = PollMonitor { limit: MAX_POLL_TIME, report: Arc::new(report) };
        let subscriber = Dispatch::new(tracing_subscriber::registry().with(monitor.layer()));
        let guard = dispatcher::set_default(&subscriber);
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(2).enable_all();
        builder.on_thread_start(move || std::mem::forget(dispatcher::set_default(&subscriber)));
        monitor.watch_threads(&mut builder);
        Self { runtime: builder.build().unwrap(), long_polls, _subscriber_guard: guard }
    }

    fn take_long_polls(&self) -> Vec<(TaskDescription, PollTime)> {
        std::mem::take(&mut self.long_polls.lock().unwrap())
    }
}

#[test]
fn tasks_of_a_busy_control_plane_yield_quickly() {
    let monitored = MonitoredRuntime::start();
    let mut long_polls = BTreeMap::new();
    monitored.runtime.block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let options = ControlPlaneOptions::default();
        let (plane, client) = start_control_plane(&directory.path().join("data"), options).await.unwrap();
        wait_for_default_namespace(&client).await;
        // The first requests also parse the schemas of their kinds.
        run_typical_load(&client, "first").await;
        for round in 0..MAX_ROUNDS {
            monitored.take_long_polls();
            run_typical_load(&client, &format!("round{round}")).await;
            let polls = monitored.take_long_polls().into_iter();
            let polls = polls.filter(|(_, time)| time.computing > MAX_POLL_TIME.computing);
            let mut current_polls: BTreeMap<_, _> = polls.map(|(task, time)| (task.kind, time)).collect();
            println!("round {round}: {current_polls:#?}");
            current_polls.retain(|task, _| round == 0 || long_polls.contains_key(task));
            long_polls = current_polls;
            if long_polls.is_empty() {
                break;
            }
        }
        plane.stop().await;
    });
    assert!(
        long_polls.is_empty(),
        "these tasks occupied a thread of the shared runtime for too long in each round, so others had to wait; \
         use runtime::run_blocking, or yield in between: {long_polls:#?}"
    );
}

/// Runs a task several times, since the threads are only measured after they have slept once. Returns the longest
/// poll that was reported.
fn report_of(monitored: &MonitoredRuntime, run: impl AsyncFn()) -> Option<(TaskDescription, PollTime)> {
    monitored.runtime.block_on(async {
        for _ in 0..10 {
            run().await;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    });
    monitored.take_long_polls().into_iter().max_by_key(|(_, time)| time.computing + time.blocked)
}

#[test]
fn long_polls_are_found() {
    let monitored = &MonitoredRuntime::start();
    let block_time = Duration::from_millis(20);
    let block = move || std::thread::sleep(block_time);
    let span = || tracing::trace_span!("task", verb = "get", number = 7);
    let (task, time) =
        report_of(monitored, async || tokio::spawn(async move { block() }.instrument(span())).await.unwrap())
            .unwrap();
    assert_eq!((task.kind.as_str(), task.details.as_str()), ("task verb=\"get\"", " number=7"));
    assert!(time.blocked > block_time / 2 && time.computing < MAX_POLL_TIME.computing, "{time:?}");
    let (task, time) =
        report_of(monitored, async || tokio::spawn(async move { block() }).await.unwrap()).unwrap();
    assert_eq!(task.kind, "tasks without a span");
    assert!(time.blocked > block_time / 2, "{time:?}");

    let compute = || {
        let start = ThreadClocks::read();
        while start.elapsed().computing <= MAX_POLL_TIME.computing {}
    };
    let (_, time) = report_of(monitored, async || {
        tokio::spawn(async move { compute() }.instrument(span())).await.unwrap()
    })
    .unwrap();
    assert!(time.computing > MAX_POLL_TIME.computing && time.blocked < block_time / 2, "{time:?}");

    let result = report_of(monitored, async || tokio::task::spawn_blocking(block).await.unwrap());
    let is_reported = result.as_ref().is_some_and(|(_, time)| time.blocked > block_time / 2);
    assert!(!is_reported, "other threads may block: {result:?}");
}
