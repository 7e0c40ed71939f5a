//! Tests of WebSocket clients such as browsers, which send their token as a subprotocol.

use super::kubelet_requests::{FakeKubelet, create_running_pod};
use super::*;
use futures::{SinkExt, StreamExt};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};

type ClientWebSocket = WebSocketStream<TokioIo<hyper::upgrade::Upgraded>>;

/// Opens a WebSocket without an `Authorization` header. Returns the subprotocol that the server chose, or the
/// HTTP status of its refusal.
async fn open_websocket(
    server: &TestApiServer,
    path: &str,
    protocols: &str,
) -> Result<(ClientWebSocket, String), u16> {
    let mut sender = server.open_connection_as(None).await;
    let request = Request::builder()
        .uri(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, "dGhlIHNhbXBsZSBub25jZQ==")
        .header(header::SEC_WEBSOCKET_PROTOCOL, protocols)
        .body(Body::empty())
        .unwrap();
    let mut response = sender.send_request(request).await.unwrap();
    if response.status() != 101 {
        return Err(response.status().as_u16());
    }
    let selected_protocol =
        response.headers().get(header::SEC_WEBSOCKET_PROTOCOL).map(|p| p.to_str().unwrap().to_owned());
    let stream = TokioIo::new(hyper::upgrade::on(&mut response).await.unwrap());
    Ok((
        WebSocketStream::from_raw_socket(stream, Role::Client, None).await,
        selected_protocol.unwrap_or_default(),
    ))
}

/// A subprotocol that carries the token of a service account with the role `cluster-admin`.
async fn token_protocol(server: &TestApiServer) -> String {
    let subject = json!({"kind": "ServiceAccount", "namespace": "default", "name": "browser"});
    let role =
        json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"});
    let binding = json!({"metadata": {"name": "browser"}, "subjects": [subject], "roleRef": role});
    server
        .create_object("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "browser"}}))
        .await;
    server.create_object("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
    let path = "/api/v1/namespaces/default/serviceaccounts/browser/token";
    let token = json_string(&server.create_object(path, json!({"spec": {}})).await["status"]["token"]);
    use base64::Engine as _;
    let encoded_token = base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(token);
    format!("base64url.bearer.authorization.k8s.io.{encoded_token}")
}

#[tokio::test]
async fn websocket_watch_sends_one_message_per_event() {
    let server = TestApiServer::new().await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("a", "1")).await;
    server.create_object(CONFIG_MAPS_PATH, config_map_manifest("b", "1")).await;
    let token = token_protocol(&server).await;
    let path = format!("{CONFIG_MAPS_PATH}?watch=true&fieldSelector=metadata.name!%3Dkube-root-ca.crt");
    let (mut socket, selected_protocol) =
        open_websocket(&server, &path, &format!("base64.binary.k8s.io, {token}")).await.unwrap();
    assert_eq!(selected_protocol, "base64.binary.k8s.io");
    for name in ["a", "b"] {
        let Message::Text(message) = socket.next().await.unwrap().unwrap() else {
            panic!("text is expected")
        };
        let event: Value = serde_json::from_str(&message).unwrap();
        assert_eq!((&event["type"], &event["object"]["metadata"]["name"]), (&json!("ADDED"), &json!(name)));
    }
    socket.send(Message::Ping("x".into())).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap(), Message::Pong("x".into()));
    // The server answers the close frame.
    socket.close(None).await.unwrap();
    assert!(matches!(socket.next().await, Some(Ok(Message::Close(_)))));
    let path = path.replace("/v1/", "/v1/watch/");
    let (mut short_socket, selected_protocol) =
        open_websocket(&server, &format!("{path}&timeoutSeconds=1"), &format!("x, {token}")).await.unwrap();
    let mut last_message = None;
    while let Some(Ok(message)) = short_socket.next().await {
        last_message = Some(message);
    }
    let Some(Message::Close(Some(close_frame))) = last_message else { panic!("{last_message:?}") };
    assert_eq!((u16::from(close_frame.code), selected_protocol.as_str()), (1000, "x"));
    assert_eq!(open_websocket(&server, &path, &token).await.err(), Some(401));
    assert_eq!(open_websocket(&server, &path, "base64.binary.k8s.io").await.err(), Some(401));
}

#[tokio::test]
async fn websocket_token_is_not_forwarded_to_the_kubelet() {
    let server = TestApiServer::with_kubelet_connector(Arc::new(FakeKubelet::default()), 64).await;
    create_running_pod(&server, "web", pod_manifest("web")).await;
    let token = token_protocol(&server).await;
    let path = format!("{PODS_PATH}/web/exec?command=sh&stdin=true");
    let result = open_websocket(&server, &path, &format!("{token}, v4.channel.k8s.io")).await;
    assert!(result.is_ok(), "{:?}", result.err());
}
