//! Tests exec and port-forward over SPDY frame by frame.

use bytes::{Bytes, BytesMut};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::{TestKubeletServer, pseudorandom_bytes, start_goodbye_server, start_server};
use crate::server::spdy::{SpdyCodec, SpdyFrame};

/// A client whose connection has been upgraded to SPDY.
struct SpdyTestClient {
    stream: TcpStream,
    encoder: SpdyCodec,
    decoder: SpdyCodec,
    buffer: BytesMut,
}

impl SpdyTestClient {
    async fn new(server: &TestKubeletServer, path: &str, protocol: &str) -> SpdyTestClient {
        let mut stream = TcpStream::connect(server.address).await.unwrap();
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: x\r\nconnection: Upgrade\r\nupgrade: SPDY/3.1\r\n\
             x-stream-protocol-version: {protocol}\r\ncontent-length: 0\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(stream.read_u8().await.unwrap());
        }
        let response = String::from_utf8(response).unwrap().to_lowercase();
        assert!(response.starts_with("http/1.1 101"), "{response}");
        assert!(response.contains(&format!("x-stream-protocol-version: {protocol}\r\n")), "{response}");
        SpdyTestClient {
            stream,
            encoder: SpdyCodec::new().unwrap(),
            decoder: SpdyCodec::new().unwrap(),
            buffer: BytesMut::new(),
        }
    }

    async fn send_frame(&mut self, frame: SpdyFrame) {
        let mut bytes = BytesMut::new();
        self.encoder.encode(&frame, &mut bytes).unwrap();
        self.stream.write_all(&bytes).await.unwrap();
    }

    async fn open_stream(&mut self, id: u32, headers: &[(&str, &str)]) {
        let headers = headers.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        self.send_frame(SpdyFrame::SynStream { id, headers, fin: false }).await;
        let reply = self.receive_frame().await;
        assert!(
            matches!(reply, Some(SpdyFrame::SynReply { id: reply_id, .. }) if reply_id == id),
            "{reply:?}"
        );
    }

    async fn receive_frame(&mut self) -> Option<SpdyFrame> {
        loop {
            if let Some(frame) = self.decoder.decode(&mut self.buffer).unwrap() {
                return Some(frame);
            }
            if self.stream.read_buf(&mut self.buffer).await.unwrap() == 0 {
                return None;
            }
        }
    }

    /// Collects the data of these streams until all of them have ended.
    async fn read_streams<const N: usize>(&mut self, ids: [u32; N]) -> [Vec<u8>; N] {
        let mut data = [const { Vec::new() }; N];
        let mut open_ids = ids.to_vec();
        while !open_ids.is_empty() {
            let Some(SpdyFrame::Data { id, bytes, fin }) = self.receive_frame().await else {
                panic!("{open_ids:?} never ended")
            };
            let index = ids.iter().position(|stream_id| *stream_id == id).unwrap();
            data[index].extend_from_slice(&bytes);
            open_ids.retain(|stream_id| !(fin && *stream_id == id));
        }
        data
    }
}

#[tokio::test]
async fn each_protocol_reports_the_exit_in_its_own_format() {
    let server = start_server().await;
    let exit_message = "command terminated with non-zero exit code: exit status 5";
    for (protocol, code, expected_error) in [
        ("v2.channel.k8s.io", 0, ""),
        ("v2.channel.k8s.io", 5, exit_message),
        ("v3.channel.k8s.io", 5, exit_message),
        ("v4.channel.k8s.io", 5, "NonZeroExitCode"),
        ("v5.channel.k8s.io", 0, "Success"),
    ] {
        let script = format!("printf%20err%3E%262;cat;exit%20{code}");
        let path =
            format!("/exec/default/p/c?command=sh&command=-c&command={script}&input=1&output=1&error=1");
        let mut client = SpdyTestClient::new(&server, &path, protocol).await;
        for (id, kind) in [(1, "error"), (3, "stdin"), (5, "stdout"), (7, "stderr")] {
            client.open_stream(id, &[("streamType", kind)]).await;
        }
        client.send_frame(SpdyFrame::Data { id: 3, bytes: Bytes::from_static(b"hello"), fin: true }).await;
        let [error, stdout, stderr] = client.read_streams([1, 5, 7]).await;
        assert_eq!((stdout.as_slice(), stderr.as_slice()), (&b"hello"[..], &b"err"[..]));
        let error = match serde_json::from_slice::<Value>(&error) {
            Ok(status) => status["reason"].as_str().or(status["status"].as_str()).unwrap().to_owned(),
            Err(_) => String::from_utf8(error).unwrap(),
        };
        assert_eq!(error, expected_error, "{protocol}");
        assert_eq!(client.receive_frame().await, None, "the session ends with the command");
    }
}

#[tokio::test]
async fn failed_start_is_reported() {
    let server = start_server().await;
    let path = "/exec/default/p/c?command=/no/such/program&output=1";
    let mut client = SpdyTestClient::new(&server, path, "v4.channel.k8s.io").await;
    client.open_stream(1, &[("streamtype", "error")]).await;
    client.open_stream(3, &[("streamtype", "stdout")]).await;
    let [error, _] = client.read_streams([1, 3]).await;
    let status: Value = serde_json::from_slice(&error).unwrap();
    assert!(status["message"].as_str().unwrap().contains("/no/such/program: No such file"), "{status}");
}

#[tokio::test]
async fn unexpected_streams_are_reset() {
    let server = start_server().await;
    let path = "/exec/default/p/c?command=cat&input=1&output=1";
    let mut client = SpdyTestClient::new(&server, path, "v4.channel.k8s.io").await;
    for (id, kind) in [(1, "error"), (3, "surprise")] {
        client.open_stream(id, &[("streamtype", kind)]).await;
    }
    assert!(matches!(client.receive_frame().await, Some(SpdyFrame::RstStream { id: 3, .. })));
    for (id, kind) in [(5, "stdin"), (7, "stdout"), (9, "stdout")] {
        client.open_stream(id, &[("streamtype", kind)]).await;
    }
    assert!(matches!(client.receive_frame().await, Some(SpdyFrame::RstStream { id: 9, .. })));
    client.send_frame(SpdyFrame::Data { id: 5, bytes: Bytes::from_static(b"hello"), fin: true }).await;
    assert_eq!(client.read_streams([1, 7]).await[1], b"hello");
}

/// The client disconnects without closing its streams, while its input is blocked.
#[tokio::test]
async fn disconnecting_the_client_kills_the_command() {
    let server = start_server().await;
    let path = "/exec/default/p/c?command=sleep&command=1000&input=1&output=1";
    let mut client = SpdyTestClient::new(&server, path, "v4.channel.k8s.io").await;
    for (id, kind) in [(1, "error"), (3, "stdin"), (5, "stdout")] {
        client.open_stream(id, &[("streamtype", kind)]).await;
    }
    // Sends data until all buffers between the client and the command are full.
    let (_, mut write_half) = client.stream.into_split();
    let mut encoded_frame = BytesMut::new();
    client
        .encoder
        .encode(
            &SpdyFrame::Data { id: 3, bytes: pseudorandom_bytes(1 << 20).into(), fin: false },
            &mut encoded_frame,
        )
        .unwrap();
    while let Ok(result) =
        tokio::time::timeout(std::time::Duration::from_secs(1), write_half.write_all(&encoded_frame)).await
    {
        result.unwrap();
    }
    drop(write_half);
    assert_eq!(server.runtime.wait_for_killed_command().await, ["sleep", "1000"]);
}

async fn connect_port_forward(server: &TestKubeletServer, port: u16) -> SpdyTestClient {
    let mut client = SpdyTestClient::new(server, "/portForward/default/p", "portforward.k8s.io").await;
    client.open_connection_streams(1, port, "0").await;
    client
}

impl SpdyTestClient {
    /// Opens the error stream and the data stream of one forwarded connection.
    async fn open_connection_streams(&mut self, id: u32, port: u16, request: &str) {
        let port = port.to_string();
        self.open_stream(id, &[("streamtype", "error"), ("port", &port), ("requestid", request)]).await;
        self.open_stream(id + 2, &[("streamtype", "data"), ("port", &port), ("requestid", request)]).await;
    }
}

#[tokio::test]
async fn ports_are_forwarded() {
    let server = start_server().await;
    let mut client = connect_port_forward(&server, super::start_echo_server().await).await;
    client.send_frame(SpdyFrame::Ping(9)).await;
    assert_eq!(client.receive_frame().await, Some(SpdyFrame::Ping(9)));
    client.send_frame(SpdyFrame::Data { id: 3, bytes: Bytes::from_static(b"hello"), fin: true }).await;
    assert_eq!(client.read_streams([1, 3]).await, [b"".to_vec(), b"hello".to_vec()]);
    client.open_connection_streams(5, super::unused_port(), "1").await;
    let [error, data] = client.read_streams([5, 7]).await;
    let message = String::from_utf8(error).unwrap();
    assert!(message.contains("Connection refused"), "{message}");
    assert_eq!(data, b"");
}

/// The client keeps its side of the connection open.
#[tokio::test]
async fn pod_may_close_the_connection_first() {
    let server = start_server().await;
    let mut client = connect_port_forward(&server, start_goodbye_server().await).await;
    client.send_frame(SpdyFrame::Data { id: 3, bytes: Bytes::from_static(b"hello\n"), fin: false }).await;
    assert_eq!(client.read_streams([1, 3]).await, [b"".to_vec(), b"goodbye\n".to_vec()]);
}

#[tokio::test]
async fn resetting_a_stream_closes_the_connection_to_the_pod() {
    let server = start_server().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = connect_port_forward(&server, listener.local_addr().unwrap().port()).await;
    client.send_frame(SpdyFrame::Data { id: 3, bytes: Bytes::from_static(b"hello"), fin: true }).await;
    let (mut pod, _) = listener.accept().await.unwrap();
    let mut received_text = String::new();
    pod.read_to_string(&mut received_text).await.unwrap();
    assert_eq!(received_text, "hello");
    client.send_frame(SpdyFrame::RstStream { id: 3, status: 5 }).await;
    // Until the connection is closed, writes succeed and fill the buffers. Then they fail.
    let bytes = pseudorandom_bytes(1 << 20);
    while pod.write_all(&bytes).await.is_ok() {}
    // The SPDY session continues without the stream.
    client.send_frame(SpdyFrame::Ping(11)).await;
    while client.receive_frame().await.expect("the session goes on") != SpdyFrame::Ping(11) {}
}

#[tokio::test]
async fn connection_needs_one_data_and_one_error_stream() {
    let server = start_server().await;
    let mut client = SpdyTestClient::new(&server, "/portForward/default/p", "portforward.k8s.io").await;
    let port = super::start_echo_server().await.to_string();
    let headers = |kind: &'static str| {
        [("streamtype", kind), ("port", &*port), ("requestid", "0")].map(|(k, v)| (k, v.to_owned()))
    };
    for (id, kind, is_refused) in
        [(1, "data", false), (3, "data", true), (5, "other", true), (7, "error", false)]
    {
        let headers = headers(kind);
        let headers: Vec<(&str, &str)> = headers.iter().map(|(key, value)| (*key, value.as_str())).collect();
        client.open_stream(id, &headers).await;
        if is_refused {
            let frame = client.receive_frame().await;
            assert!(
                matches!(frame, Some(SpdyFrame::RstStream { id: reset_id, .. }) if reset_id == id),
                "{id}: {frame:?}"
            );
        }
    }
    client.send_frame(SpdyFrame::Data { id: 1, bytes: Bytes::from_static(b"hello"), fin: true }).await;
    assert_eq!(client.read_streams([1, 7]).await, [b"hello".to_vec(), b"".to_vec()]);
}
