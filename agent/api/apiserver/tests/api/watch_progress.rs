//! Tests of watches of one object, and of the bookmark that a client requests to learn that its watch is current.

use super::*;

#[tokio::test]
async fn requested_bookmark_follows_all_earlier_changes() {
    let server = TestApiServer::new().await;
    let start = server.durable_store.revision();
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("selected", "1")).await;
    for number in 0..300 {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(&format!("other-{number}"), "1")).await;
    }
    let revision = server.durable_store.revision().to_string();
    let query = "watch=true&allowWatchBookmarks=true&sendProgressBookmark=true&fieldSelector=metadata.name%3Dselected";
    // The watch ends before the first periodic bookmark.
    let path = format!("{CONFIG_MAPS_PATH}?{query}&timeoutSeconds=50&resourceVersion={start}");
    let mut watch = server.watch(&path).await;
    assert_eq!(watch.next_event().await.unwrap()["type"], "ADDED");
    let bookmark = watch.next_event().await.unwrap();
    assert_eq!(bookmark["type"], "BOOKMARK");
    assert_eq!(bookmark["object"]["metadata"]["resourceVersion"], revision);

    server
        .put(&format!("{CONFIG_MAPS_PATH}/selected"), config_map_manifest("selected", "2"))
        .await
        .expect_code(200);
    assert_eq!(watch.next_event().await.unwrap()["type"], "MODIFIED");
}

#[tokio::test]
async fn watch_of_one_name_queues_no_changes_of_other_objects() {
    let server = TestApiServer::new().await;
    let mut watch =
        server.watch(&format!("{CONFIG_MAPS_PATH}?watch=true&fieldSelector=metadata.name%3Ddb")).await;
    // The store ends a watch with more than 4 MiB of unread events.
    for number in 0..6 {
        let other = config_map_manifest(&format!("other-{number}"), &"x".repeat(900_000));
        server.create_object(CONFIG_MAPS_PATH, other).await;
    }
    for name in ["db-tls", "db"] {
        server.create_object(CONFIG_MAPS_PATH, config_map_manifest(name, "1")).await;
    }
    assert_eq!(watch.next_event().await.unwrap()["object"]["metadata"]["name"], "db");
}
