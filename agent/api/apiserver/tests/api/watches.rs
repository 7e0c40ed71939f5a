//! Tests of lists, pagination and watches.

use super::*;
use api_client::ResourceApi;
use api_client::watch::ListWatch;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;

/// Reads the events of an open watch.
pub(super) struct WatchReader {
    body: Body,
    buffer: Vec<u8>,
}

impl WatchReader {
    pub(super) async fn next_event(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.buffer.drain(..=end).collect();
                return Some(serde_json::from_slice(&line).unwrap());
            }
            let frame = self.body.frame().await?.unwrap();
            self.buffer.extend_from_slice(&frame.into_data().unwrap());
        }
    }

    /// Returns the type of the next event and the name of its object.
    async fn next_type_and_name(&mut self) -> (String, String) {
        let event = self.next_event().await.expect("an event");
        (json_string(&event["type"]), json_string(&event["object"]["metadata"]["name"]))
    }

    /// Expects that the watch ends with an ERROR event. Returns its code, reason and message.
    pub(super) async fn expect_error_event(mut self) -> (u64, String, String) {
        let event = self.next_event().await.expect("an event");
        assert_eq!(
            (&event["type"], &event["object"]["kind"]),
            (&json!("ERROR"), &json!("Status")),
            "{event}"
        );
        assert_eq!(self.next_event().await, None);
        let status = &event["object"];
        (status["code"].as_u64().unwrap(), json_string(&status["reason"]), json_string(&status["message"]))
    }
}

impl TestApiServer {
    pub(super) async fn watch(&self, path: &str) -> WatchReader {
        self.watch_with_accept(path, "application/json").await
    }

    async fn watch_with_accept(&self, path: &str, accept: &str) -> WatchReader {
        let mut request = admin_request(Method::GET, path, Body::empty());
        request.headers_mut().insert(header::ACCEPT, accept.parse().unwrap());
        let response = self.api.handle(request).await;
        assert_eq!(response.status(), 200);
        WatchReader { body: response.into_body(), buffer: Vec::new() }
    }
}

fn type_and_name(event_type: &str, name: &str) -> (String, String) {
    (event_type.to_owned(), name.to_owned())
}

#[tokio::test]
async fn watch_continues_from_the_resource_version_of_a_list() {
    let server = TestApiServer::new().await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await;
    let version =
        json_string(&server.get(CONFIG_MAPS_PATH).await.expect_code(200)["metadata"]["resourceVersion"]);
    let mut watch = server.watch(&format!("{CONFIG_MAPS_PATH}?watch=true&resourceVersion={version}")).await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("b", "1")).await;
    server
        .patch(&format!("{CONFIG_MAPS_PATH}/b"), "merge", json!({"data": {"a": "2"}}))
        .await
        .expect_code(200);
    server.delete(&format!("{CONFIG_MAPS_PATH}/b"), Value::Null).await.expect_code(200);
    // Changes in another namespace do not appear in the watch.
    server.create_object("/api/v1/namespaces/kube-system/configmaps", config_map_manifest("x", "1")).await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("c", "1")).await;
    for expected in [
        type_and_name("ADDED", "b"),
        type_and_name("MODIFIED", "b"),
        type_and_name("DELETED", "b"),
        type_and_name("ADDED", "c"),
    ] {
        assert_eq!(watch.next_type_and_name().await, expected);
    }
}

#[tokio::test]
async fn watch_list_marks_the_end_of_initial_events_with_a_bookmark() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    let query =
        "watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true";
    let mut watch = server.watch(&format!("{PODS_PATH}?{query}")).await;
    assert_eq!(watch.next_type_and_name().await, type_and_name("ADDED", "a"));
    let bookmark = watch.next_event().await.unwrap();
    assert_eq!(bookmark["type"], "BOOKMARK");
    assert_eq!(bookmark["object"]["metadata"]["annotations"]["k8s.io/initial-events-end"], "true");
    let version = json_string(&bookmark["object"]["metadata"]["resourceVersion"]);
    assert_eq!(
        version,
        json_string(&server.get(PODS_PATH).await.expect_code(200)["metadata"]["resourceVersion"])
    );
    let response = server.get(&format!("{PODS_PATH}?watch=true&sendInitialEvents=true")).await;
    assert_eq!(response.expect_failure(422).0, "Invalid");
}

#[tokio::test(start_paused = true)]
async fn idle_watch_gets_a_bookmark_and_ends_at_its_timeout() {
    let server = TestApiServer::new().await;
    let mut watch = server
        .watch(&format!("{CONFIG_MAPS_PATH}?watch=true&allowWatchBookmarks=true&timeoutSeconds=100"))
        .await;
    // Only the change of a different kind of object increases the resourceVersion.
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    let mut event_types = Vec::new();
    while let Some(event) = watch.next_event().await {
        event_types.push(json_string(&event["type"]));
    }
    assert_eq!(event_types, ["BOOKMARK"]);
}

#[tokio::test]
async fn objects_that_start_or_stop_matching_are_added_or_deleted() {
    let server = TestApiServer::new().await;
    let mut watch = server.watch(&format!("{PODS_PATH}?watch=true&labelSelector=run%3Da")).await;
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    server.create_object(PODS_PATH, pod_manifest("b")).await;
    let path = format!("{PODS_PATH}/a");
    server.patch(&path, "merge", json!({"metadata": {"labels": {"run": "z"}}})).await.expect_code(200);
    server.patch(&path, "merge", json!({"metadata": {"labels": {"run": "a"}}})).await.expect_code(200);
    for expected in [type_and_name("ADDED", "a"), type_and_name("DELETED", "a"), type_and_name("ADDED", "a")]
    {
        assert_eq!(watch.next_type_and_name().await, expected);
    }
    let mut single_object_watch =
        server.watch(&format!("{PODS_PATH}?watch=true&fieldSelector=metadata.name%3Db")).await;
    assert_eq!(single_object_watch.next_type_and_name().await, type_and_name("ADDED", "b"));
}

#[tokio::test]
async fn watch_from_a_compacted_revision_reports_expired() {
    let server = TestApiServer::with_kubelet_connector(Arc::new(UnreachableKubelets), 8).await;
    let version =
        json_string(&server.get(CONFIG_MAPS_PATH).await.expect_code(200)["metadata"]["resourceVersion"]);
    for i in 0..20 {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(&format!("m{i}"), "1")).await;
    }
    let future_revision = u64::MAX;
    assert_eq!(
        server
            .get(&format!("{CONFIG_MAPS_PATH}?resourceVersion={future_revision}"))
            .await
            .expect_failure(504)
            .0,
        "Timeout"
    );
    // The response of a watch has already started, so the error is sent as an event.
    for accept in [
        "application/json",
        "application/json;as=Table;v=v1;g=meta.k8s.io",
        "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io",
    ] {
        for revision in [version.as_str(), "9999999999999999999"] {
            let path = format!("{CONFIG_MAPS_PATH}?watch=true&resourceVersion={revision}");
            let (code, reason, message) =
                server.watch_with_accept(&path, accept).await.expect_error_event().await;
            assert_eq!((code, reason.as_str()), (410, "Expired"), "{accept} {revision}");
            assert!(message.starts_with(&format!("too old resource version: {revision} (")), "{message}");
        }
    }
    let future_watch_path = format!(
        "{CONFIG_MAPS_PATH}?watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&resourceVersion={future_revision}"
    );
    let (code, reason, _) = server.watch(&future_watch_path).await.expect_error_event().await;
    assert_eq!((code, reason.as_str()), (504, "Timeout"));
}

#[tokio::test]
async fn watch_of_a_quiet_kind_resumes_after_many_writes_to_other_kinds() {
    let server = TestApiServer::with_kubelet_connector(Arc::new(UnreachableKubelets), 8).await;
    let mut paths = Vec::new();
    for name in ["first", "second"] {
        let version = json_string(
            &server.create_object(PODS_PATH, pod_manifest(name)).await["metadata"]["resourceVersion"],
        );
        paths.push(format!("{PODS_PATH}?watch=true&resourceVersion={version}"));
    }
    for i in 0..20 {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(&format!("m{i}"), "1")).await;
    }
    server.create_object(PODS_PATH, pod_manifest("third")).await;
    assert_eq!(
        server.watch(&paths[0]).await.expect_error_event().await.0,
        410,
        "the second pod would be missed"
    );
    assert_eq!(server.watch(&paths[1]).await.next_type_and_name().await, type_and_name("ADDED", "third"));
}

#[tokio::test]
async fn a_lease_watch_from_before_a_leader_change_is_expired() {
    let (old_server, new_server) = (TestApiServer::new().await, TestApiServer::new().await);
    let leases = "/apis/coordination.k8s.io/v1/leases";
    let version = json_string(&new_server.get(leases).await.expect_code(200)["metadata"]["resourceVersion"]);
    let watch = old_server.watch(&format!("{leases}?watch=true&resourceVersion={version}")).await;
    assert_eq!(watch.expect_error_event().await.0, 410);
}

#[tokio::test]
async fn invalid_watch_parameters_are_rejected_with_an_http_status() {
    let server = TestApiServer::new().await;
    for (query, code) in [
        ("resourceVersion=x", 400),
        ("timeoutSeconds=x", 400),
        ("labelSelector=a%20in%20b", 400),
        ("fieldSelector=spec.x%3D1", 400),
        ("sendInitialEvents=true", 422),
        ("resourceVersionMatch=NotOlderThan", 422),
    ] {
        assert_eq!(server.get(&format!("{CONFIG_MAPS_PATH}?watch=true&{query}")).await.code, code, "{query}");
    }
    assert_eq!(server.get("/api/v1/cabbages?watch=true").await.code, 404);
}

#[tokio::test]
async fn watch_ends_when_the_server_loses_leadership() {
    let server = TestApiServer::new().await;
    let mut watch = server
        .watch(&format!("{CONFIG_MAPS_PATH}?watch=true&resourceVersion=0&fieldSelector=metadata.name%3Dx"))
        .await;
    server.leadership.send_replace(false);
    assert!(watch.next_event().await.is_none());
    let response = server.get(CONFIG_MAPS_PATH).await;
    assert_eq!(response.headers.get(header::RETRY_AFTER).unwrap(), "1");
    assert_eq!(response.expect_failure(503).0, "ServiceUnavailable");
}

#[tokio::test]
async fn all_pages_of_a_list_show_the_same_revision() {
    let server = TestApiServer::new().await;
    for i in 0..7 {
        server.create_object(PODS_PATH, pod_manifest(&format!("p{i}"))).await;
    }
    let (mut names, mut token, mut versions) = (Vec::new(), String::new(), Vec::new());
    loop {
        let page = server.get(&format!("{PODS_PATH}?limit=3&continue={token}")).await.expect_code(200);
        names.extend(page["items"].as_array().unwrap().iter().map(|p| json_string(&p["metadata"]["name"])));
        versions.push(json_string(&page["metadata"]["resourceVersion"]));
        token = json_string(&page["metadata"]["continue"]);
        if names.len() == 3 {
            assert_eq!(page["metadata"]["remainingItemCount"], 4);
            server.create_object(PODS_PATH, pod_manifest("p9")).await;
        }
        if token.is_empty() {
            break;
        }
    }
    // All pages show the revision of the first page, so a watch from that revision neither misses nor repeats
    // a change.
    assert_eq!(names, ["p0", "p1", "p2", "p3", "p4", "p5", "p6"]);
    assert!(versions.windows(2).all(|pair| pair[0] == pair[1]), "{versions:?}");
    assert_eq!(server.get(&format!("{PODS_PATH}?limit=3&continue=xyz")).await.code, 400);
    let first_page =
        server.get(&format!("{PODS_PATH}?limit=1&labelSelector=run+in+(p2,p5)")).await.expect_code(200);
    let token = json_string(&first_page["metadata"]["continue"]);
    let second_page = server
        .get(&format!("{PODS_PATH}?limit=1&labelSelector=run+in+(p2,p5)&continue={token}"))
        .await
        .expect_code(200);
    assert_eq!(second_page["items"][0]["metadata"]["name"], "p5");
}

#[tokio::test]
async fn field_selectors_filter_pods() {
    let server = TestApiServer::new().await;
    for (name, node) in [("a", "n1"), ("b", "n2"), ("c", "")] {
        let mut pod = pod_manifest(name);
        if !node.is_empty() {
            pod["spec"]["nodeName"] = node.into();
        }
        server.create_object(PODS_PATH, pod).await;
    }
    server.create_object("/api/v1/namespaces/kube-system/pods", pod_manifest("a")).await;
    let names = async |path: String| {
        let list = server.get(&path).await.expect_code(200);
        list["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|p| json_string(&p["metadata"]["name"]))
            .collect::<Vec<_>>()
            .join(",")
    };
    for (selector, expected) in [
        ("spec.nodeName%3Dn1", "a"),
        ("spec.nodeName%3D", "c"),
        ("spec.nodeName!%3Dn1", "b,c"),
        ("metadata.name%3Db", "b"),
        ("metadata.name%3Db,spec.nodeName%3Dn1", ""),
        ("metadata.name!%3Db,status.phase%3DPending", "a,c"),
    ] {
        assert_eq!(names(format!("{PODS_PATH}?fieldSelector={selector}")).await, expected, "{selector}");
    }
    assert_eq!(names("/api/v1/pods?fieldSelector=metadata.name%3Da".into()).await, "a,a");
    assert_eq!(names("/api/v1/pods?fieldSelector=metadata.namespace%3Dkube-system".into()).await, "a");
    let (reason, message) =
        server.get(&format!("{PODS_PATH}?fieldSelector=spec.x%3D1")).await.expect_failure(400);
    assert_eq!((reason.as_str(), message.as_str()), ("BadRequest", "field label not supported: spec.x"));
}

#[tokio::test]
async fn past_revisions_can_be_listed_until_they_are_compacted() {
    let server = TestApiServer::with_kubelet_connector(Arc::new(UnreachableKubelets), 16).await;
    for name in ["a", "b", "c"] {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(name, "1")).await;
    }
    let first_page = server.get(&format!("{CONFIG_MAPS_PATH}?limit=1")).await.expect_code(200);
    let (version, token) = (
        json_string(&first_page["metadata"]["resourceVersion"]),
        json_string(&first_page["metadata"]["continue"]),
    );
    server
        .patch(&format!("{CONFIG_MAPS_PATH}/b"), "merge", json!({"data": {"a": "2"}}))
        .await
        .expect_code(200);
    server.delete(&format!("{CONFIG_MAPS_PATH}/c"), Value::Null).await.expect_code(200);
    let second_page =
        server.get(&format!("{CONFIG_MAPS_PATH}?limit=5&continue={token}")).await.expect_code(200);
    let data: Vec<String> =
        second_page["items"].as_array().unwrap().iter().map(|m| json_string(&m["data"]["a"])).collect();
    assert_eq!(data, ["1", "1"]);
    let exact_path = format!("{CONFIG_MAPS_PATH}?resourceVersion={version}&resourceVersionMatch=Exact");
    let old_list = server.get(&exact_path).await.expect_code(200);
    assert_eq!(
        (old_list["items"].as_array().unwrap().len(), json_string(&old_list["metadata"]["resourceVersion"])),
        (3, version)
    );
    assert_eq!(server.get(CONFIG_MAPS_PATH).await.expect_code(200)["items"].as_array().unwrap().len(), 2);
    for i in 0..20 {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(&format!("m{i}"), "1")).await;
    }
    assert_eq!(server.get(&exact_path).await.expect_failure(410).0, "Expired");
    let error = server.get(&format!("{CONFIG_MAPS_PATH}?limit=5&continue={token}")).await.expect_code(410);
    assert!(
        json_string(&error["message"]).contains("The provided continue parameter is too old"),
        "{error:#}"
    );
    // The error has a continue token for the rest of the list, at the current revision.
    let next_token = json_string(&error["metadata"]["continue"]);
    let next_page =
        server.get(&format!("{CONFIG_MAPS_PATH}?limit=5&continue={next_token}")).await.expect_code(200);
    assert_eq!(next_page["items"][0]["metadata"]["name"], "b");
    assert!(next_page["metadata"]["resourceVersion"] != first_page["metadata"]["resourceVersion"]);
}

#[tokio::test]
async fn list_with_an_expired_token_continues_at_a_newer_revision() {
    let server = TestApiServer::new().await;
    for name in ["a", "b", "c"] {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(name, "1")).await;
    }
    let first_page = server.get(&format!("{CONFIG_MAPS_PATH}?limit=1")).await.expect_code(200);
    let version = json_string(&first_page["metadata"]["resourceVersion"]);
    // Make the token one hour old. Nothing has been written since.
    let token = BASE64_URL_SAFE_NO_PAD.decode(json_string(&first_page["metadata"]["continue"])).unwrap();
    let mut token: Value = serde_json::from_slice(&token).unwrap();
    token["at"] = (token["at"].as_i64().unwrap() - 3600).into();
    let token = BASE64_URL_SAFE_NO_PAD.encode(token.to_string());
    let error = server.get(&format!("{CONFIG_MAPS_PATH}?limit=1&continue={token}")).await.expect_code(410);
    let next_page_path =
        format!("{CONFIG_MAPS_PATH}?limit=1&continue={}", json_string(&error["metadata"]["continue"]));
    let second_page = server.get(&next_page_path).await.expect_code(200);
    assert_eq!(second_page["items"][0]["metadata"]["name"], "b");
    assert_ne!(json_string(&second_page["metadata"]["resourceVersion"]), version);
    let last_page = server
        .get(&format!("{CONFIG_MAPS_PATH}?continue={}", json_string(&second_page["metadata"]["continue"])))
        .await
        .expect_code(200);
    assert_eq!(last_page["items"][0]["metadata"]["name"], "c");
}

#[tokio::test]
async fn watches_support_tables_and_partial_metadata() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    let path = format!("{PODS_PATH}?watch=true");
    let mut table_watch =
        server.watch_with_accept(&path, "application/json;as=Table;v=v1;g=meta.k8s.io").await;
    let event = table_watch.next_event().await.unwrap();
    assert_eq!(event["object"]["kind"], "Table");
    assert_eq!(event["object"]["rows"][0]["cells"][0], "a");
    assert!(!event["object"]["columnDefinitions"].as_array().unwrap().is_empty());
    let mut metadata_watch =
        server.watch_with_accept(&path, "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io").await;
    let event = metadata_watch.next_event().await.unwrap();
    assert_eq!(event["object"]["kind"], "PartialObjectMetadata");
    assert_eq!((&event["object"]["metadata"]["name"], event["object"].get("spec")), (&json!("a"), None));
}

#[tokio::test]
async fn watchers_of_one_change_get_their_own_type_and_format() {
    let server = TestApiServer::new().await;
    server.create_object(PODS_PATH, pod_manifest("a")).await;
    let version = json_string(&server.get(PODS_PATH).await.expect_code(200)["metadata"]["resourceVersion"]);
    let path = format!("{PODS_PATH}?watch=true&resourceVersion={version}");
    let labels = json!({"metadata": {"labels": {"run": "z"}}});
    server.patch(&format!("{PODS_PATH}/a"), "merge", labels).await.expect_code(200);
    let (json, metadata) =
        ("application/json", "application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io");
    let cases = [
        ("", json, ["MODIFIED", "Pod", "z"]),
        ("", metadata, ["MODIFIED", "PartialObjectMetadata", "z"]),
        ("run%3Dz", json, ["ADDED", "Pod", "z"]),
        ("run%3Da", json, ["DELETED", "Pod", "a"]),
    ];
    for (selector, accept, expected) in cases.iter().chain(&cases) {
        let mut watch = server.watch_with_accept(&format!("{path}&labelSelector={selector}"), accept).await;
        let event = watch.next_event().await.unwrap();
        let object = &event["object"];
        assert_eq!([&event["type"], &object["kind"], &object["metadata"]["labels"]["run"]], *expected);
    }
}

#[tokio::test]
async fn list_watch_works_with_the_in_process_client() {
    let server = TestApiServer::new().await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await;
    let api = ResourceApi::<ConfigMap>::namespaced(server.api.in_process_client(User::admin()), "default");
    let mut objects = ListWatch::new(api).applied_objects().boxed();
    let name = |map: Option<ConfigMap>| map.and_then(|m| m.metadata.name).unwrap_or_default();
    assert_eq!(name(objects.next().await), "a");
    server.put(&format!("{CONFIG_MAPS_PATH}/a"), config_map_manifest("a", "2")).await.expect_code(200);
    assert_eq!(name(objects.next().await), "a");
}

#[tokio::test]
async fn list_watch_drops_managed_fields_and_an_update_from_it_keeps_them() {
    let server = TestApiServer::new().await;
    server
        .create_object(&format!("{CONFIG_MAPS_PATH}?fieldManager=creator"), config_map_manifest("a", "1"))
        .await;
    let api = ResourceApi::<ConfigMap>::namespaced(server.api.in_process_client(User::admin()), "default");
    let mut objects = ListWatch::new(api.clone()).applied_objects().boxed();
    let mut listed = objects.next().await.unwrap();
    assert_eq!(listed.metadata.managed_fields, None);

    listed.data.get_or_insert_default().insert("added".to_owned(), "2".to_owned());
    let entries = api.replace("a", &listed).await.unwrap().metadata.managed_fields.unwrap_or_default();
    assert!(entries.iter().any(|entry| entry.manager.as_deref() == Some("creator")), "{entries:?}");
    assert_eq!(objects.next().await.unwrap().metadata.managed_fields, None);
}

/// Each time that a watch yields, all other tasks of a busy runtime run first.
#[tokio::test]
async fn watch_of_the_controllers_does_not_yield_for_each_event_of_a_backlog() {
    const BACKLOG: usize = 40;
    let server = TestApiServer::new().await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("listed", "1")).await;
    let user = User { name: apiserver::CONTROLLER_USER.to_owned(), ..User::admin() };
    let api = ResourceApi::<ConfigMap>::namespaced(server.api.in_process_client(user), "default");
    let mut objects = ListWatch::new(api).applied_objects().boxed();
    objects.next().await.unwrap();
    for number in 0..BACKLOG {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(&format!("map-{number}"), "1")).await;
    }
    let (mut backlog, mut polls) = (objects.take(BACKLOG).count(), 0);
    std::future::poll_fn(|context| {
        polls += 1;
        futures::FutureExt::poll_unpin(&mut backlog, context)
    })
    .await;
    assert!(polls < BACKLOG / 2, "{polls} polls");
}
