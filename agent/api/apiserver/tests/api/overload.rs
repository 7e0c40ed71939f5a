//! Tests of the budget for requests in progress. Responses that a test keeps are those of a client that does not read.

use super::admission_webhooks::FakeWebhook;
use super::*;
use futures::FutureExt;
use http::Response;

/// The lists that one client can have in progress on the smallest node.
const LISTS_PER_CLIENT: usize = 6;

struct SmallNode {
    server: TestApiServer,
    refusals: watch::Receiver<String>,
}

impl SmallNode {
    /// Has four ConfigMaps of 100 kB, so that a list of them is streamed. All users may do everything.
    async fn new() -> Self {
        let config = ApiServerConfig { node_memory_bytes: 0, ..ApiServerConfig::default() };
        let (refusals, store) = (config.refusals.subscribe(), Arc::new(InMemoryKv::new(4096)));
        let server = TestApiServer::with_config(config, store, Arc::new(UnreachableKubelets)).await;
        let binding = json!({"metadata": {"name": "all"}, "subjects": [{"kind": "Group", "name": "system:authenticated"}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"}});
        server.create_object("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
        for number in 0..4 {
            server.create_object(CONFIG_MAPS_PATH, large_config_map(number)).await;
        }
        Self { server, refusals }
    }

    async fn start_get(&self, user: &User, path: &str) -> Response<Body> {
        self.server.api.handle(request_of(user, Method::GET, path, Body::empty())).await
    }

    /// Repeats a request without reading the responses, until one is refused.
    async fn exhaust_share(&self, user: &User, path: &str) -> Vec<Response<Body>> {
        let mut responses = Vec::new();
        while responses.len() < 5000 {
            let response = self.start_get(user, path).await;
            if response.status() != 200 {
                assert_eq!(response.status(), 429);
                assert_eq!(response.headers()[header::RETRY_AFTER], "1");
                return responses;
            }
            responses.push(response);
        }
        panic!("{path} is never refused");
    }

    async fn count_listed(&self, user: &User) -> usize {
        let response =
            self.server.send_request(request_of(user, Method::GET, CONFIG_MAPS_PATH, Body::empty()));
        response.await.expect_code(200)["items"].as_array().unwrap().len()
    }
}

fn large_config_map(number: usize) -> Value {
    config_map_manifest(&format!("m{number}"), &"x".repeat(100_000))
}

fn user(name: &str) -> User {
    User { name: name.to_owned(), ..User::default() }
}

fn kubelet(node: &str) -> User {
    User { groups: vec!["system:nodes".to_owned()], ..user(&format!("system:node:{node}")) }
}

fn request_of(user: &User, method: Method, path: &str, body: Body) -> Request<Body> {
    let mut request = admin_request(method, path, body);
    request.extensions_mut().insert(user.clone());
    request
}

#[tokio::test(start_paused = true)]
async fn client_that_reads_no_lists_is_refused_and_named_while_others_are_served() {
    let node = SmallNode::new().await;
    let unread_lists = node.exhaust_share(&user("noisy"), CONFIG_MAPS_PATH).await;
    assert_eq!(unread_lists.len(), LISTS_PER_CLIENT);
    assert_eq!(*node.refusals.borrow(), "noisy has too many requests in progress");
    assert_eq!(node.count_listed(&user("quiet")).await, 4);
    let mut impersonating_request = request_of(&user("noisy"), Method::GET, CONFIG_MAPS_PATH, Body::empty());
    impersonating_request.headers_mut().insert("impersonate-user", "quiet".parse().unwrap());
    assert_eq!(
        node.server.send_request(impersonating_request).await.expect_failure(429).0,
        "TooManyRequests"
    );
    drop(unread_lists);
    assert_eq!(node.count_listed(&user("noisy")).await, 4);
}

#[tokio::test(start_paused = true)]
async fn administrators_nodes_and_components_are_served_when_others_have_all_memory() {
    let node = SmallNode::new().await;
    let mut unread_lists = vec![node.exhaust_share(&User::admin(), CONFIG_MAPS_PATH).await];
    while unread_lists.last().is_some_and(|lists| !lists.is_empty()) {
        let user = user(&format!("user-{}", unread_lists.len()));
        unread_lists.push(node.exhaust_share(&user, CONFIG_MAPS_PATH).await);
    }
    assert_eq!(*node.refusals.borrow(), "user-1 has too many requests in progress", "not the refused user");
    assert_eq!(node.start_get(&kubelet("n1"), "/api/v1/nodes").await.status(), 200);
    let list_request = || admin_request(Method::GET, CONFIG_MAPS_PATH, Body::empty());
    assert_eq!(node.server.api.handle_in_process(list_request()).await.status(), 200);
    let mut kubectl_request = list_request();
    kubectl_request.headers_mut().insert(header::USER_AGENT, "kubectl/v1.36.0".parse().unwrap());
    node.server.send_request(kubectl_request).await.expect_code(200);
}

#[tokio::test(start_paused = true)]
async fn bursts_and_lists_beyond_the_budget_are_not_refused() {
    let (node, helm) = (SmallNode::new().await, user("helm"));
    let creates = (0..20).map(|number| {
        let body = config_map_manifest(&format!("large-{number}"), &"x".repeat(700_000)).to_string();
        node.server.send_request(request_of(&helm, Method::POST, CONFIG_MAPS_PATH, body.into()))
    });
    assert!(futures::future::join_all(creates).await.iter().all(|response| response.code == 201));
    for number in 4..40 {
        node.server.create_object(CONFIG_MAPS_PATH, large_config_map(number)).await;
    }
    assert_eq!(node.count_listed(&helm).await, 60);
    let lists =
        (0..300).map(|_| node.server.send_request(request_of(&helm, Method::GET, PODS_PATH, Body::empty())));
    assert!(futures::future::join_all(lists).await.iter().all(|response| response.code == 200));
    assert!(!node.refusals.has_changed().unwrap());
}

#[tokio::test(start_paused = true)]
async fn waiting_request_runs_when_a_response_was_read() {
    let (node, noisy) = (SmallNode::new().await, user("noisy"));
    let mut unread_lists = node.exhaust_share(&noisy, CONFIG_MAPS_PATH).await;
    let mut waiting_list = node.count_listed(&noisy).boxed();
    assert!(futures::poll!(&mut waiting_list).is_pending());
    unread_lists.pop().unwrap().into_body().collect().await.unwrap();
    assert_eq!(waiting_list.await, 4);
}

#[tokio::test(start_paused = true)]
async fn unread_list_is_aborted() {
    let (node, abort_token) = (SmallNode::new().await, CancellationToken::new());
    let mut request = request_of(&user("noisy"), Method::GET, CONFIG_MAPS_PATH, Body::empty());
    request.extensions_mut().insert(apiserver::ResponseAbortToken(abort_token.clone()));
    let _unread_list = node.server.api.handle(request).await;
    assert!(!abort_token.is_cancelled());
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert!(abort_token.is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn node_that_reads_no_lists_is_refused_but_sends_its_heartbeats() {
    const LEASES_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
    let (node, noisy) = (SmallNode::new().await, kubelet("n1"));
    let unread_lists = node.exhaust_share(&noisy, CONFIG_MAPS_PATH).await;
    assert_eq!(unread_lists.len(), LISTS_PER_CLIENT);
    assert_eq!(*node.refusals.borrow(), "system:node:n1 has too many requests in progress");
    assert_eq!(node.count_listed(&kubelet("n2")).await, 4);
    // All further requests of the node wait behind this one.
    let mut waiting_list = node.start_get(&noisy, PODS_PATH).boxed();
    assert!(futures::poll!(&mut waiting_list).is_pending());
    let start = tokio::time::Instant::now();
    for (method, path, code) in [
        (Method::POST, "/api/v1/nodes", 201),
        (Method::PUT, "/api/v1/nodes/n1/status", 200),
        (Method::POST, LEASES_PATH, 201),
        (Method::GET, &format!("{LEASES_PATH}/n1"), 200),
    ] {
        let body = json!({"metadata": {"name": "n1"}}).to_string();
        node.server.send_request(request_of(&noisy, method, path, body.into())).await.expect_code(code);
    }
    assert_eq!(start.elapsed().as_secs(), 0);
    assert_eq!(node.start_get(&noisy, "/api/v1/nodes/n2").await.status(), 429);
}

#[tokio::test(start_paused = true)]
async fn all_watches_of_the_largest_cluster_can_wait_for_their_lists() {
    let node = SmallNode::new().await;
    let kubelets: Vec<User> = (0..90).map(|number| kubelet(&format!("n{number}"))).collect();
    let mut unread_lists = Vec::new();
    for kubelet in &kubelets[..16] {
        unread_lists.push(node.start_get(kubelet, CONFIG_MAPS_PATH).await);
    }
    let lists = kubelets.iter().flat_map(|kubelet| std::iter::repeat_n(kubelet, 60));
    let lists = lists.map(async |kubelet| node.start_get(kubelet, PODS_PATH).await.status());
    let (codes, ()) = tokio::join!(futures::future::join_all(lists), async {
        // The clock is paused, so this waits until all lists are queued.
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(unread_lists);
    });
    assert_eq!(codes.iter().filter(|code| **code != 200).count(), 0);
}

#[tokio::test]
async fn burst_of_watches_from_a_node_does_not_delay_other_tasks() {
    let (node, started_count) = (SmallNode::new().await, watch::Sender::new(0));
    let path =
        format!("{CONFIG_MAPS_PATH}?watch=true&resourceVersion=0&fieldSelector=metadata.name%3Dabsent");
    let start_watch = |_| {
        let (api, started_count) = (node.server.api.clone(), started_count.clone());
        let request = request_of(&kubelet("n1"), Method::GET, &path, Body::empty());
        tokio::spawn(async move {
            let status = api.handle(request).await.status();
            started_count.send_modify(|count| *count += 1);
            status
        })
    };
    let watches: Vec<_> = (0..600).map(start_watch).collect();
    let earlier_count = tokio::spawn(async move { *started_count.borrow() }).await.unwrap();
    assert!(earlier_count < 100, "{earlier_count} watches ran before a later task");
    for watch in watches {
        assert_eq!(watch.await.unwrap(), 200);
    }
}

#[tokio::test(start_paused = true)]
async fn kubelet_of_the_leader_is_not_blocked_by_requests_that_it_does_not_poll() {
    let node = SmallNode::new().await;
    let request = || request_of(&kubelet("n1"), Method::GET, CONFIG_MAPS_PATH, Body::empty());
    let mut unpolled_requests: Vec<_> =
        (0..8).map(|_| node.server.api.handle_in_process(request()).boxed()).collect();
    for unpolled in &mut unpolled_requests {
        // The first poll only yields, and the second poll reaches the authorization.
        assert!(futures::poll!(&mut *unpolled).is_pending());
        assert!(futures::poll!(unpolled).is_pending());
    }
    assert_eq!(node.server.api.handle_in_process(request()).await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn bodies_of_waiting_requests_are_limited() {
    let (node, noisy) = (SmallNode::new().await, kubelet("n1"));
    let _unread_lists = node.exhaust_share(&noisy, CONFIG_MAPS_PATH).await;
    let mut waiting_list = node.start_get(&noisy, PODS_PATH).boxed();
    assert!(futures::poll!(&mut waiting_list).is_pending());
    let post = || node.server.send_request(request_of(&noisy, Method::POST, PODS_PATH, "{}".into())).boxed();
    let mut waiting_posts: Vec<_> = (0..1024).map(|_| post()).collect();
    for post in &mut waiting_posts {
        assert!(futures::poll!(post).is_pending());
    }
    post().await.expect_failure(429);
    assert_eq!(*node.refusals.borrow(), "system:node:n1 has too many unfinished request bodies");
}

#[tokio::test(start_paused = true)]
async fn node_has_a_watch_for_each_stream_of_its_connection() {
    let node = SmallNode::new().await;
    let path = format!("{PODS_PATH}?watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan");
    assert_eq!(node.exhaust_share(&kubelet("n1"), &path).await.len(), 4096);
}

#[tokio::test(start_paused = true)]
async fn yaml_with_aliases_counts_as_the_largest_body() {
    let (node, helm) = (SmallNode::new().await, user("helm"));
    let _unread_list = node.start_get(&helm, CONFIG_MAPS_PATH).await;
    let _second_unread_list = node.start_get(&helm, CONFIG_MAPS_PATH).await;
    for (body, code) in [
        ("{metadata: {generateName: a}, data: {a: x, b: x}}", 201),
        (r#"{"metadata": {"generateName": "a"}, "data": {"a": "&x", "b": "*x"}}"#, 201),
        ("{metadata: {generateName: a}, data: {a: &x x, b: *x}}", 429),
    ] {
        let mut request = request_of(&helm, Method::POST, CONFIG_MAPS_PATH, body.into());
        request.headers_mut().insert(header::CONTENT_TYPE, "application/yaml".parse().unwrap());
        assert_eq!(node.server.send_request(request).await.code, code, "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_that_never_begin_are_limited() {
    let node = SmallNode::new().await;
    let post =
        |name, body| node.server.send_request(request_of(&user(name), Method::POST, CONFIG_MAPS_PATH, body));
    let start_upload =
        || post("noisy", Body::from_stream(futures::stream::pending::<std::io::Result<Vec<u8>>>())).boxed();
    let mut uploads: Vec<_> = (0..1024).map(|_| start_upload()).collect();
    for upload in &mut uploads {
        assert!(futures::poll!(upload).is_pending());
    }
    start_upload().await.expect_failure(429);
    post("quiet", config_map_manifest("small", "x").to_string().into()).await.expect_code(201);
}

#[tokio::test(start_paused = true)]
async fn leaked_watches_are_limited() {
    let node = SmallNode::new().await;
    let path = format!("{PODS_PATH}?watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan");
    let mut watches = node.exhaust_share(&user("noisy"), &path).await;
    assert_eq!(watches.len(), 1024);
    assert_eq!(*node.refusals.borrow(), "noisy has too many watches");
    assert_eq!(node.start_get(&user("quiet"), &path).await.status(), 200);
    assert_eq!(node.count_listed(&user("noisy")).await, 4);
    watches.pop();
    assert_eq!(node.start_get(&user("noisy"), &path).await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn initial_events_count_until_they_are_read_or_time_out() {
    let (node, noisy) = (SmallNode::new().await, user("noisy"));
    let path = format!("{CONFIG_MAPS_PATH}?watch=true");
    let mut idle_watch = node.start_get(&noisy, &path).await.into_body();
    while tokio::time::timeout(Duration::from_secs(1), idle_watch.frame()).await.is_ok() {}
    let mut unread_watches = node.exhaust_share(&noisy, &path).await;
    assert_eq!(unread_watches.len(), LISTS_PER_CLIENT);
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert_eq!(node.count_listed(&noisy).await, 4);
    assert!(unread_watches[0].body_mut().frame().await.unwrap().is_err());
    node.server.create_object(CONFIG_MAPS_PATH, large_config_map(4)).await;
    assert!(idle_watch.frame().await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn events_are_not_encoded_while_a_client_has_too_many_unread_ones() {
    let node = SmallNode::new().await;
    let path =
        format!("{CONFIG_MAPS_PATH}?watch=true&sendInitialEvents=false&resourceVersionMatch=NotOlderThan");
    let mut watches = Vec::new();
    for name in ["noisy"; 10].into_iter().chain(["quiet"]) {
        watches.push(node.start_get(&user(name), &path).await.into_body());
    }
    node.server.create_object(CONFIG_MAPS_PATH, config_map_manifest("large", &"x".repeat(900_000))).await;
    let mut unwritten_chunks = Vec::new();
    for watch in &mut watches {
        unwritten_chunks.push(watch.frame().await.unwrap().unwrap().into_data().unwrap());
    }
    let events = unwritten_chunks.iter().map(|chunk| serde_json::from_slice::<Value>(chunk).unwrap());
    let codes: Vec<u64> = events.map(|event| event["object"]["code"].as_u64().unwrap_or(200)).collect();
    assert_eq!(codes, [200, 200, 200, 200, 200, 200, 200, 200, 200, 429, 200]);
}

#[tokio::test(start_paused = true)]
async fn unfinished_bodies_of_one_client_do_not_delay_others() {
    let node = SmallNode::new().await;
    let post =
        |name, body| node.server.send_request(request_of(&user(name), Method::POST, CONFIG_MAPS_PATH, body));
    let start_upload = || {
        let first_chunk = futures::stream::iter([Ok::<_, std::io::Error>(vec![b' '; 100_000])]);
        post("noisy", Body::from_stream(futures::StreamExt::chain(first_chunk, futures::stream::pending())))
            .boxed()
    };
    let mut uploads: Vec<_> = (0..5).map(|_| start_upload()).collect();
    for upload in &mut uploads {
        assert!(futures::poll!(upload).is_pending());
    }
    start_upload().await.expect_failure(429);
    post("quiet", large_config_map(4).to_string().into()).await.expect_code(201);
}

/// An operator's webhook calls the API as the same user as the operator.
#[tokio::test]
async fn requests_that_wait_for_a_webhook_leave_room_for_the_requests_of_the_webhook() {
    let (node, operator) = (SmallNode::new().await, user("operator"));
    let (calls, mut call_count) = watch::channel(0);
    let webhook = FakeWebhook::new(move |_| {
        calls.send_modify(|count| *count += 1);
        Value::Null
    })
    .await;
    let mut configuration = webhook.webhook_configuration("slow", &["configmaps"]);
    configuration["webhooks"][0]["timeoutSeconds"] = 30.into();
    configuration["webhooks"][0]["failurePolicy"] = "Ignore".into();
    node.server.create_validating_webhook(configuration).await;
    // Each of these requests needs most of the client's share of running requests.
    let create = |name: &str| {
        let body = config_map_manifest(name, &"x".repeat(900_000)).to_string();
        node.server.send_request(request_of(&operator, Method::POST, CONFIG_MAPS_PATH, body.into()))
    };
    let during_calls = async {
        call_count.wait_for(|count| *count == 2).await.unwrap();
        assert_eq!(node.count_listed(&operator).await, 4);
        // The failure policy must not let a refused request pass without its webhook.
        create("c").await.expect_failure(429);
    };
    tokio::select! {
        () = during_calls => {}
        _ = futures::future::select(create("a").boxed(), create("b").boxed()) => panic!("the webhook never answers"),
    }
}
