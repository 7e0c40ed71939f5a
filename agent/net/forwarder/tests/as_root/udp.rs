//! Tests of the service forwarder with real UDP datagrams. Needs root and `ip`.

use crate::common::{
    RuleTable, TEST_TIMEOUT, TestForwarder, new_frontend, new_rule, run_in_network_namespace,
    single_frontend_table,
};
use forwarder::{ForwardingRule, Protocol};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::timeout;

const FRONTEND_ADDRESS: &str = "10.0.0.5:53";

fn new_forwarder(max_connections: usize) -> TestForwarder {
    TestForwarder::start(&["127.0.0.9"], max_connections)
}

/// Starts a server that answers each datagram with its own address and the datagram.
async fn start_udp_server(text: &str) -> (SocketAddr, tokio::task::JoinHandle<()>) {
    let socket = UdpSocket::bind(text).await.unwrap();
    let address = socket.local_addr().unwrap();
    let serve = async move {
        let mut datagram = vec![0; 65_535];
        while let Ok((len, client)) = socket.recv_from(&mut datagram).await {
            let response = [address.to_string().as_bytes(), b"\n", &datagram[..len]].concat();
            socket.send_to(&response, client).await.unwrap();
        }
    };
    (address, tokio::spawn(serve))
}

async fn connect_udp_client() -> UdpSocket {
    let socket = UdpSocket::bind("10.0.0.200:0").await.unwrap();
    socket.connect(FRONTEND_ADDRESS).await.unwrap();
    socket
}

/// Sends a datagram and returns the address of the server that replied.
async fn request_udp_echo(client: &UdpSocket, payload: &[u8]) -> SocketAddr {
    client.send(payload).await.unwrap();
    timeout(TEST_TIMEOUT, receive_udp_echo(client, payload)).await.unwrap().unwrap()
}

/// Waits for the reply. It fails if the client receives an ICMP error instead.
async fn receive_udp_echo(client: &UdpSocket, payload: &[u8]) -> std::io::Result<SocketAddr> {
    let mut response = vec![0; 65_535];
    let len = client.recv(&mut response).await?;
    let newline_index = response.iter().position(|byte| *byte == b'\n').unwrap();
    assert_eq!(&response[newline_index + 1..len], payload);
    Ok(String::from_utf8(response[..newline_index].to_vec()).unwrap().parse().unwrap())
}

/// Repeats a datagram, as DNS resolvers do, until a server replies.
async fn request_udp_echo_with_retries(client: &UdpSocket, payload: &[u8]) -> SocketAddr {
    let request_loop = async {
        loop {
            client.send(payload).await.unwrap();
            if let Ok(Ok(server_address)) =
                timeout(Duration::from_millis(100), receive_udp_echo(client, payload)).await
            {
                return server_address;
            }
        }
    };
    timeout(TEST_TIMEOUT, request_loop).await.unwrap()
}

#[test]
fn clients_are_distributed_and_each_keeps_its_endpoint() {
    run_in_network_namespace(|| async {
        let ((a, _a), (b, _b)) =
            (start_udp_server("127.1.0.1:53").await, start_udp_server("127.1.0.2:53").await);
        let mut forwarder = new_forwarder(100);
        assert!(
            forwarder
                .apply_table(&single_frontend_table(Protocol::Udp, FRONTEND_ADDRESS, &[a, b]))
                .is_empty()
        );
        let mut endpoints = BTreeSet::new();
        for _ in 0..4 {
            let client = connect_udp_client().await;
            let endpoint = request_udp_echo(&client, b"one").await;
            assert_eq!(request_udp_echo(&client, &[9; 20_000]).await, endpoint);
            endpoints.insert(endpoint);
        }
        assert_eq!(endpoints, BTreeSet::from([a, b]));
    });
}

#[test]
fn client_moves_when_its_endpoint_is_removed_or_fails() {
    run_in_network_namespace(|| async {
        let ((a, task), (b, _b)) =
            (start_udp_server("127.1.0.1:53").await, start_udp_server("127.1.0.2:53").await);
        let mut forwarder = new_forwarder(100);
        let client = connect_udp_client().await;
        forwarder.apply_table(&single_frontend_table(Protocol::Udp, FRONTEND_ADDRESS, &[b]));
        assert_eq!(request_udp_echo(&client, b"b").await, b);
        forwarder.apply_table(&single_frontend_table(Protocol::Udp, FRONTEND_ADDRESS, &[a]));
        assert_eq!(request_udp_echo(&client, b"a").await, a);
        // The endpoint stops while it is still in the table.
        forwarder.apply_table(&single_frontend_table(Protocol::Udp, FRONTEND_ADDRESS, &[a, b]));
        task.abort();
        assert!(task.await.is_err());
        assert_eq!(request_udp_echo_with_retries(&client, b"b again").await, b);
    });
}

#[test]
fn client_is_rejected_after_a_change_of_source_ranges() {
    run_in_network_namespace(|| async {
        let (a, _a) = start_udp_server("127.1.0.1:53").await;
        let mut forwarder = new_forwarder(100);
        let client = connect_udp_client().await;
        for (source_range, is_allowed) in
            [("10.0.0.0/24", true), ("192.168.0.0/16", false), ("10.0.0.0/16", true)]
        {
            let rule =
                ForwardingRule { source_ranges: vec![source_range.parse().unwrap()], ..new_rule(&[a]) };
            let table = RuleTable::from([(new_frontend(Protocol::Udp, FRONTEND_ADDRESS), rule)]);
            assert!(forwarder.apply_table(&table).is_empty());
            if is_allowed {
                assert_eq!(request_udp_echo(&client, b"hello").await, a);
            } else {
                client.send(b"hello").await.unwrap();
                let response = timeout(Duration::from_millis(200), client.recv(&mut [0; 100])).await;
                assert!(response.is_err(), "{response:?}");
            }
        }
    });
}

#[test]
fn new_flow_replaces_an_old_one_at_the_limit() {
    run_in_network_namespace(|| async {
        let (a, _a) = start_udp_server("127.1.0.1:53").await;
        let mut forwarder = new_forwarder(1);
        forwarder.apply_table(&single_frontend_table(Protocol::Udp, FRONTEND_ADDRESS, &[a]));
        let (first_client, second_client) = (connect_udp_client().await, connect_udp_client().await);
        for client in [&first_client, &second_client, &first_client, &first_client] {
            assert_eq!(request_udp_echo(client, b"hello").await, a);
        }
    });
}

#[test]
fn another_frontend_can_use_a_port_at_once() {
    run_in_network_namespace(|| async {
        let ((a, _a), (b, _b)) =
            (start_udp_server("127.1.0.1:53").await, start_udp_server("127.1.0.2:53").await);
        let mut forwarder = new_forwarder(10);
        let (all_addresses, one_address) = ("0.0.0.0:30053", "127.0.0.9:30053");
        for (front, endpoint) in [(all_addresses, a), (one_address, b), (all_addresses, a), (one_address, b)]
        {
            let failures = forwarder.apply_table(&single_frontend_table(Protocol::Udp, front, &[endpoint]));
            assert!(failures.is_empty(), "{failures:?}");
            let client = UdpSocket::bind("0.0.0.0:0").await.unwrap();
            client.connect(one_address).await.unwrap();
            // The flow of this client holds the listening socket.
            assert_eq!(request_udp_echo(&client, b"hello").await, endpoint);
        }
    });
}

#[test]
fn node_port_follows_address_changes() {
    run_in_network_namespace(|| async {
        let (a, _a) = start_udp_server("127.1.0.1:53").await;
        let mut forwarder = new_forwarder(10);
        let node_port_table = single_frontend_table(Protocol::Udp, "0.0.0.0:30053", &[a]);
        assert!(forwarder.apply_table(&node_port_table).is_empty());
        let second_address = "127.0.0.10:30053";
        for addresses in [vec!["127.0.0.9", "127.0.0.10"], vec!["127.0.0.9"]] {
            let has_second_address = addresses.len() == 2;
            forwarder.set_node_addresses(&addresses);
            assert!(forwarder.apply_table(&node_port_table).is_empty());
            assert_eq!(UdpSocket::bind(second_address).await.is_err(), has_second_address);
            if has_second_address {
                let client = UdpSocket::bind("0.0.0.0:0").await.unwrap();
                client.connect(second_address).await.unwrap();
                assert_eq!(request_udp_echo(&client, b"hello").await, a);
            }
        }
    });
}

#[test]
fn node_port_replies_from_the_requested_address() {
    run_in_network_namespace(|| async {
        let (a, _a) = start_udp_server("127.1.0.1:53").await;
        let mut forwarder = new_forwarder(10);
        assert!(
            forwarder.apply_table(&single_frontend_table(Protocol::Udp, "0.0.0.0:30053", &[a])).is_empty()
        );
        for front in ["127.0.0.9:30053", "127.0.0.1:30053"] {
            let client = UdpSocket::bind("0.0.0.0:0").await.unwrap();
            // A connected socket accepts replies only from this address.
            client.connect(front).await.unwrap();
            assert_eq!(request_udp_echo(&client, b"hello").await, a);
        }
        forwarder.apply_table(&RuleTable::new());
        assert!(UdpSocket::bind("127.0.0.9:30053").await.is_ok());
    });
}
