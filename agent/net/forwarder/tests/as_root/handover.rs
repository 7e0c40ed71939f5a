//! Tests of a forwarder that is replaced by another one while clients use it. Needs root and `ip`.

use crate::common::{
    EchoClients, EchoServer, TestForwarder, new_frontend, new_rule, parse_address, request_echo,
    run_in_network_namespace, single_frontend_table,
};
use forwarder::{ForwardingRule, Protocol};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

const FRONTEND_ADDRESS: &str = "10.0.0.5:80";

fn new_forwarder() -> TestForwarder {
    TestForwarder::start(&["127.0.0.9"], 1000)
}

#[test]
fn clients_notice_nothing_when_the_forwarder_is_replaced() {
    run_in_network_namespace(|| async {
        let servers = [EchoServer::start("127.1.0.1:80").await, EchoServer::start("127.1.0.2:80").await];
        let mut forwarder = new_forwarder();
        let endpoints = servers.each_ref().map(|server| server.address);
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &endpoints);
        let mut old_connection = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
        let mut name = vec![0; format!("{}\n", endpoints[0]).len()];
        old_connection.read_exact(&mut name).await.unwrap();
        let clients = EchoClients::start(parse_address(FRONTEND_ADDRESS));
        for round in 0_u8..10 {
            let mut replaced_forwarder = forwarder;
            forwarder = tokio::task::spawn_blocking(move || {
                replaced_forwarder.replace();
                replaced_forwarder
            })
            .await
            .unwrap();
            old_connection.write_all(&[round]).await.unwrap();
            assert_eq!(old_connection.read_u8().await.unwrap(), round);
            request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap();
        }
        let connection_count = clients.stop().await;
        assert!(connection_count > 20, "only {connection_count} connections were made");
        drop(old_connection);
        let statistics = forwarder.wait_until_connections_are_closed().await;
        // The counters continue: one client stayed, and ten came between the replacements.
        assert_eq!(statistics.tcp.connections, connection_count + 11);
        assert_eq!(statistics.frontends[0].traffic, statistics.tcp);
    });
}

#[test]
fn bytes_under_way_are_handed_over() {
    run_in_network_namespace(|| async {
        let listener = TcpListener::bind("127.1.0.1:80").await.unwrap();
        let mut forwarder = new_forwarder();
        let endpoint = parse_address("127.1.0.1:80");
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[endpoint]);
        let data: Vec<u8> =
            (0..64_u32 << 20).map(|index| (index.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        let mut client = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let sent_data = data.clone();
        let sender = tokio::spawn(async move {
            client.write_all(&sent_data).await.unwrap();
            client.shutdown().await.unwrap();
            // The other direction is still open.
            client.read_u8().await.unwrap()
        });
        let mut received_data = vec![0; data.len()];
        for (round, part) in received_data.chunks_mut(data.len() / 8).enumerate() {
            // The server reads slowly, so there are bytes in sockets and pipes.
            tokio::time::sleep(Duration::from_millis(20)).await;
            if round % 2 == 0 {
                forwarder.replace();
            }
            server.read_exact(part).await.unwrap();
        }
        assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
        server.write_all(b"!").await.unwrap();
        assert_eq!(sender.await.unwrap(), b'!');
        // Not `assert_eq`, which would print megabytes.
        assert!(received_data == data);
    });
}

#[test]
fn affinity_and_flows_continue() {
    run_in_network_namespace(|| async {
        let servers = [
            EchoServer::start("127.1.0.1:80").await,
            EchoServer::start("127.1.0.2:80").await,
            EchoServer::start("127.1.0.3:80").await,
        ];
        let udp_server = UdpSocket::bind("127.1.0.1:53").await.unwrap();
        let mut forwarder = new_forwarder();
        let rule = ForwardingRule {
            session_affinity_timeout: Some(Duration::from_secs(3600)),
            ..new_rule(&servers.each_ref().map(|server| server.address))
        };
        let mut table =
            single_frontend_table(Protocol::Udp, "10.0.0.5:53", &[udp_server.local_addr().unwrap()]);
        table.insert(new_frontend(Protocol::Tcp, FRONTEND_ADDRESS), rule);
        forwarder.apply_without_failures(&table);
        let server = request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap();
        let client = UdpSocket::bind("10.0.0.200:0").await.unwrap();
        client.connect("10.0.0.5:53").await.unwrap();
        let mut datagram = [0; 10];
        let mut flow_addresses = BTreeSet::new();
        for round in 0..4 {
            client.send(b"question").await.unwrap();
            let (_, flow_address) = udp_server.recv_from(&mut datagram).await.unwrap();
            flow_addresses.insert(flow_address);
            if round % 2 == 1 {
                forwarder.replace();
            }
            udp_server.send_to(b"answer", flow_address).await.unwrap();
            let length = client.recv(&mut datagram).await.unwrap();
            assert_eq!(&datagram[..length], b"answer");
            assert_eq!(request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap(), server);
        }
        assert_eq!(flow_addresses.len(), 1, "the server sees the same client");
    });
}

/// The new forwarder finds datagrams in the listening socket when it starts.
#[test]
fn datagrams_sent_during_a_replacement_stay_in_their_flows() {
    const CLIENT_COUNT: usize = 20;
    run_in_network_namespace(|| async {
        let server = UdpSocket::bind("127.1.0.1:53").await.unwrap();
        let mut forwarder = new_forwarder();
        let table = single_frontend_table(Protocol::Udp, "10.0.0.5:53", &[server.local_addr().unwrap()]);
        forwarder.apply_without_failures(&table);
        let mut clients = Vec::new();
        for _ in 0..CLIENT_COUNT {
            clients.push(UdpSocket::bind("10.0.0.200:0").await.unwrap());
        }
        let replacements = tokio::task::spawn_blocking(move || {
            (0..10).for_each(|_| forwarder.replace());
            forwarder
        });
        let mut flow_addresses = BTreeSet::new();
        loop {
            for client in &clients {
                client.send_to(b"ping", "10.0.0.5:53").await.unwrap();
            }
            for _ in &clients {
                flow_addresses.insert(server.recv_from(&mut [0; 10]).await.unwrap().1);
            }
            if replacements.is_finished() {
                break;
            }
        }
        assert_eq!(flow_addresses.len(), CLIENT_COUNT, "the server sees one address per client");
        let statistics = replacements.await.unwrap().connection.read_statistics().unwrap();
        assert_eq!(statistics.udp.connections, CLIENT_COUNT as u64);
    });
}

#[test]
fn kept_socket_outlives_agent_and_forwarder() {
    run_in_network_namespace(|| async {
        let mut forwarder = new_forwarder();
        let address = parse_address("10.0.0.10:53");
        let open_socket = |forwarder: &TestForwarder| {
            let socket = forwarder.launcher.open_socket(Protocol::Udp, address, None).unwrap();
            UdpSocket::from_std(socket.into()).unwrap()
        };
        let client = UdpSocket::bind("10.0.0.200:0").await.unwrap();
        client.connect(address).await.unwrap();
        drop(open_socket(&forwarder));
        // No agent reads the socket, so the datagrams wait.
        client.send(b"first").await.unwrap();
        forwarder.replace();
        client.send(b"second").await.unwrap();
        let socket = open_socket(&forwarder);
        for expected in ["first", "second"] {
            let mut datagram = [0; 10];
            let length = socket.recv(&mut datagram).await.unwrap();
            assert_eq!(&datagram[..length], expected.as_bytes());
        }
    });
}
