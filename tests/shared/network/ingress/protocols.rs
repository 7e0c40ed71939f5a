//! TLS, HTTP/2, WebSocket and gRPC through an Ingress.

use tests::web::ingress_backend::start_backend;
use tests::web::ingress_client::IngressClient;
use tests::{TestCluster, repository_root};

/// `one.test` and `two.test` have different certificates.
const INGRESSES: &str = r#"
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: hosts
  annotations: {nginx.ingress.kubernetes.io/ssl-redirect: "false"}
spec:
  tls: [{hosts: [one.test], secretName: one.test}, {hosts: [two.test], secretName: two.test}]
  rules:
  - host: one.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: backend, port: {name: application}}}}]}
  - host: two.test
    http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: backend, port: {name: application}}}}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: grpc
  annotations: {nginx.ingress.kubernetes.io/backend-protocol: GRPC}
spec:
  rules:
  - host: one.test
    http: {paths: [{path: /test.Echo, pathType: Prefix, backend: {service: {name: backend, port: {name: grpc}}}}]}
"#;

/// Exchanges two messages on one connection without TLS, and two on one with TLS.
const WEBSOCKET_CLIENT: &str = r"
import socket, ssl, sys, websocket

address, certificate = sys.argv[1:]
for scheme, port in [('ws', 80), ('wss', 443)]:
    stream = socket.create_connection((address, port), timeout=150)
    if scheme == 'wss':
        stream = ssl.create_default_context(cafile=certificate).wrap_socket(stream, server_hostname='one.test')
    connection = websocket.create_connection(f'{scheme}://one.test/', socket=stream)
    for message in ['first', 'second']:
        connection.send(message)
        print(scheme, connection.recv())
    connection.close()
";

/// A gRPC message: the compression flag, the length, and a protobuf message whose field 1 is `hello`.
const GRPC_MESSAGE: &str = "\0\0\0\0\x07\x0a\x05hello";

#[test]
fn protocols_work_with_real_clients() {
    let cluster = &TestCluster::shared("ingress-protocols", "");
    start_backend(cluster);
    let client = &IngressClient::new(cluster);
    for host in ["one.test", "two.test"] {
        client.create_files(&format!(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN={host} \
             -addext subjectAltName=DNS:{host} -keyout {host}.key -out {host}.crt"
        ));
        cluster.run(1, &format!("kubectl create secret tls {host} --cert {host}.crt --key {host}.key"));
    }
    client.apply(INGRESSES);
    check_sni(client);
    // This host has a certificate, so only `ssl-redirect` prevents a redirect.
    assert_eq!(client.fetch_status("http://two.test/"), "200");
    check_http2(client);
    check_websocket(client);
    check_grpc(client);
    check_early_response(client);
}

/// Both hosts have the same address and port, and curl verifies their certificates.
fn check_sni(client: &IngressClient<'_>) {
    for host in ["one.test", "two.test"] {
        client.assert_page(&client.https_arguments(host, "/"), "application / 0");
    }
}

fn check_http2(client: &IngressClient<'_>) {
    let request = client.https_arguments("one.test", "/");
    for (option, version) in [("--http2", "2"), ("--http1.1", "1.1")] {
        let response = client.fetch(&format!("{option} -w ' version=%{{http_version}}' {request}"));
        assert_eq!(response, format!("application / 0 version={version}"));
    }
}

/// The library websocket-client is a dependency of the Kubernetes client that `hack/setup --test` installs.
fn check_websocket(client: &IngressClient<'_>) {
    let IngressClient { cluster, node_address, directory } = client;
    cluster.write_file("websocket_client.py", WEBSOCKET_CLIENT);
    let command = format!(
        "PYTHONPATH={} /usr/bin/python3 -B {directory}/websocket_client.py {node_address} {directory}/one.test.crt",
        repository_root().join("out/clients/python").display()
    );
    assert_eq!(cluster.run("lan", &command), "ws first\nws second\nwss first\nwss second\n");
}

fn check_grpc(client: &IngressClient<'_>) {
    client.cluster.write_file("message", GRPC_MESSAGE);
    let call = format!(
        "--http2 -H 'content-type: application/grpc' -H 'te: trailers' --data-binary @{}/message --dump-header - {}",
        client.directory,
        client.https_arguments("one.test", "/test.Echo/Echo")
    );
    // curl prints the headers, an empty line, the body and the trailers.
    let response = client.fetch(&call);
    let (headers, body_and_trailers) = response.split_once("\r\n\r\n").expect(&response);
    assert!(
        headers.starts_with("HTTP/2 200") && headers.contains("content-type: application/grpc"),
        "{headers}"
    );
    assert_eq!(body_and_trailers.trim_end(), format!("{GRPC_MESSAGE}grpc-status: 0"));
}

/// The application refuses an upload without reading it.
fn check_early_response(client: &IngressClient<'_>) {
    client.cluster.run(1, "truncate -s 30M large");
    let request = client.https_arguments("one.test", "/refuse");
    // curl 7.88 ends its upload when it sees the status. In HTTP/2, a body that is shorter than announced is a protocol error.
    for version in ["--http1.1", "--http2 -H Content-Length:"] {
        let upload = format!("{version} -H Expect: -X POST -T {}/large {request}", client.directory);
        assert_eq!(client.fetch_status(&upload), "401", "{version}");
    }
}
