//! Tests the WebSocket protocols message by message, as the Python client uses them.

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::Message;

use super::{
    TestKubeletServer, pseudorandom_bytes, start_echo_server, start_goodbye_server, start_server, unused_port,
};

async fn connect_websocket(
    server: &TestKubeletServer,
    path: &str,
    protocol: &str,
) -> WebSocketStream<TcpStream> {
    let mut request = format!("ws://{}{path}", server.address).into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", protocol.parse().unwrap());
    let stream = TcpStream::connect(server.address).await.unwrap();
    let (socket, response) = tokio_tungstenite::client_async(request, stream).await.unwrap();
    assert_eq!(response.headers()["sec-websocket-protocol"], protocol.split(',').next().unwrap());
    socket
}

/// Collects the data of each channel until the server closes the connection normally.
async fn read_channels(
    socket: &mut (impl StreamExt<Item = Result<Message, tokio_tungstenite::tungstenite::Error>> + Unpin),
) -> [Vec<u8>; 6] {
    let mut channels = [const { Vec::new() }; 6];
    while let Some(message) = socket.next().await {
        match message.unwrap() {
            Message::Binary(bytes) => channels[usize::from(bytes[0])].extend_from_slice(&bytes[1..]),
            Message::Close(frame) => {
                assert_eq!(u16::from(frame.unwrap().code), 1000);
                return channels;
            }
            _ => {}
        }
    }
    panic!("no regular end");
}

#[tokio::test]
async fn v5_clients_can_close_standard_input() {
    let server = start_server().await;
    let path = "/exec/default/p/c?command=cat&stdin=true&stdout=true&stderr=true";
    let mut socket = connect_websocket(&server, path, "v5.channel.k8s.io,v4.channel.k8s.io").await;
    for message in [&b"\x00"[..], b"\x00hel", b"\x00lo", b"\xff\x01", b"\xff\x00"] {
        socket.send(Message::Binary(Bytes::from_static(message))).await.unwrap();
    }
    let [_, stdout, stderr, status, ..] = read_channels(&mut socket).await;
    assert_eq!((&stdout[..], &stderr[..]), (&b"hello"[..], &b""[..]));
    let status: Value = serde_json::from_slice(&status).unwrap();
    assert_eq!(status["status"], "Success");
}

#[tokio::test]
async fn v4_reports_the_exit_code_and_omits_unrequested_output() {
    let server = start_server().await;
    let path =
        "/exec/default/p/c?command=sh&command=-c&command=echo%20out;echo%20err%3E%262;exit%209&stderr=true";
    let [_, stdout, stderr, status, ..] =
        read_channels(&mut connect_websocket(&server, path, "v4.channel.k8s.io").await).await;
    assert_eq!((&stdout[..], &stderr[..]), (&b""[..], &b"err\n"[..]));
    let status: Value = serde_json::from_slice(&status).unwrap();
    assert_eq!(status["details"]["causes"][0]["message"], "9");
}

/// The client gets output and status, although most of its input was never read.
#[tokio::test]
async fn command_may_exit_without_reading_all_input() {
    let server = start_server().await;
    let script = "head%20-c%20300000%20/dev/zero;exit%203";
    let path = format!("/exec/default/p/c?command=sh&command=-c&command={script}&stdin=true&stdout=true");
    let (mut sink, mut source) = connect_websocket(&server, &path, "v5.channel.k8s.io").await.split();
    let message = Bytes::from([&[0][..], &pseudorandom_bytes(1 << 20)].concat());
    let writer =
        tokio::spawn(async move { while sink.send(Message::Binary(message.clone())).await.is_ok() {} });
    let [_, stdout, _, status, ..] = read_channels(&mut source).await;
    writer.abort();
    assert_eq!(stdout.len(), 300_000);
    let status: Value = serde_json::from_slice(&status).unwrap();
    assert_eq!(status["details"]["causes"][0]["message"], "3");
}

#[tokio::test]
async fn disconnecting_the_client_kills_the_command() {
    let server = start_server().await;
    let path = "/exec/default/p/c?command=sleep&command=1000&stdout=true";
    drop(connect_websocket(&server, path, "v5.channel.k8s.io").await);
    assert_eq!(server.runtime.wait_for_killed_command().await, ["sleep", "1000"]);
}

#[tokio::test]
async fn ports_are_forwarded_over_plain_websocket() {
    let server = start_server().await;
    let (echo, goodbye, closed_port) =
        (start_echo_server().await, start_goodbye_server().await, unused_port());
    let path = format!("/portForward/default/p?ports={echo},{goodbye}&ports={closed_port}");
    let mut socket = connect_websocket(&server, &path, "v4.channel.k8s.io").await;
    for message in [&b"\x02hello\n"[..], b"\x00ping", b"\x07nobody", b"", b"\xff"] {
        socket.send(Message::Binary(Bytes::from_static(message))).await.unwrap();
    }
    // Closes the input of the first port. Clients of v4 do not send this message, and keep the connection
    // until they disconnect.
    socket.send(Message::Binary(Bytes::from_static(b"\xff\x00"))).await.unwrap();
    let prefix_with_port = |port: u16, text: &str| [&port.to_le_bytes()[..], text.as_bytes()].concat();
    let [data0, error0, data1, error1, data2, error2] = read_channels(&mut socket).await;
    assert_eq!((data0, error0), (prefix_with_port(echo, "ping"), prefix_with_port(echo, "")));
    assert_eq!((data1, error1), (prefix_with_port(goodbye, "goodbye\n"), prefix_with_port(goodbye, "")));
    assert_eq!(data2, prefix_with_port(closed_port, ""));
    let message = String::from_utf8(error2[2..].to_vec()).unwrap();
    assert!(
        message.contains(&format!("error forwarding port {closed_port}"))
            && message.contains("Connection refused"),
        "{message}"
    );
}

#[tokio::test]
async fn unversioned_protocol_reports_only_failures() {
    let server = start_server().await;
    let run = async |script: &str| {
        let path = format!("/exec/default/p/c?command=sh&command=-c&command={script}&stdout=true");
        read_channels(&mut connect_websocket(&server, &path, "channel.k8s.io").await).await
    };
    let [_, stdout, _, status, ..] = run("echo%20out").await;
    assert_eq!((&stdout[..], &status[..]), (&b"out\n"[..], &b""[..]));
    let [_, _, _, status, ..] = run("exit%203").await;
    assert!(status.ends_with(b"exit status 3"));
}

#[tokio::test]
async fn logs_are_sent_as_websocket_messages() {
    let server = start_server().await;
    let log = server.state.path().join("log/pods/default_p_u1/c/0.log");
    let lines = ["alive", "well"].map(|text| format!("2026-01-01T00:00:01.5Z stdout F {text}\n"));
    std::fs::write(&log, lines.concat()).unwrap();
    for (protocol, messages) in [
        ("binary.k8s.io", ["alive\n", "well\n"].map(|line| Message::Binary(line.into()))),
        ("base64.binary.k8s.io", ["YWxpdmUK", "d2VsbAo="].map(Message::text)),
    ] {
        let mut socket = connect_websocket(&server, "/containerLogs/default/p/c", protocol).await;
        for message in messages {
            assert_eq!(socket.next().await.unwrap().unwrap(), message);
        }
        assert!(matches!(socket.next().await.unwrap().unwrap(), Message::Close(_)));
    }
}

/// Rancher's terminal uses this subprotocol.
#[tokio::test]
async fn commands_run_over_base64_messages() {
    let server = start_server().await;
    let path = "/exec/default/p/c?command=cat&stdin=true&stdout=true";
    let mut socket = connect_websocket(&server, path, "base64.channel.k8s.io").await;
    socket.send(Message::text("0Zm9v")).await.unwrap();
    assert_eq!(socket.next().await.unwrap().unwrap(), Message::text("1Zm9v"));
    // The server must confirm the close message, or browsers report an error.
    socket.close(None).await.unwrap();
    while let Some(message) = socket.next().await {
        message.unwrap();
    }
}

#[tokio::test]
async fn clients_need_not_offer_a_subprotocol() {
    let server = start_server().await;
    let request = format!("ws://{}/exec/default/p/c?command=echo&command=hi&stdout=true", server.address);
    let stream = TcpStream::connect(server.address).await.unwrap();
    let (mut socket, response) = tokio_tungstenite::client_async(request, stream).await.unwrap();
    assert!(!response.headers().contains_key("sec-websocket-protocol"));
    let [_, stdout, _, status, ..] = read_channels(&mut socket).await;
    assert_eq!((&stdout[..], &status[..]), (&b"hi\n"[..], &b""[..]));
}
