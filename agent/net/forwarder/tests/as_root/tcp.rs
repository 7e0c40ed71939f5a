//! Tests of the service forwarder with real TCP connections. Needs root and `ip`.

use crate::common::{
    EchoClients, EchoServer, RuleTable, TestForwarder, new_frontend, new_rule, parse_address, request_echo,
    run_in_network_namespace, single_frontend_table,
};
use forwarder::{ForwardingRule, Protocol};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

const FRONTEND_ADDRESS: &str = "10.0.0.5:80";

fn new_forwarder() -> TestForwarder {
    TestForwarder::start(&["127.0.0.9"], 1000)
}

#[test]
fn connections_are_distributed_over_all_endpoints() {
    run_in_network_namespace(|| async {
        let servers = [
            EchoServer::start("127.1.0.1:80").await,
            EchoServer::start("127.1.0.2:80").await,
            EchoServer::start("127.1.0.3:80").await,
        ];
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &servers.each_ref().map(|server| server.address));
        let mut connection_counts: BTreeMap<SocketAddr, usize> = BTreeMap::new();
        for _ in 0..30 {
            *connection_counts
                .entry(request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap())
                .or_default() += 1;
            // A worker closes the sockets before it counts the connection as closed. Until then, other workers
            // avoid its endpoint.
            forwarder.wait_until_connections_are_closed().await;
        }
        assert_eq!(connection_counts.len(), 3);
        assert!(connection_counts.values().all(|count| (8..=12).contains(count)), "{connection_counts:?}");
        assert_eq!(servers.iter().map(EchoServer::connection_count).sum::<usize>(), 30);
    });
}

/// Returns pseudo-random bytes, which are the same for the same seed.
fn pseudo_random_bytes(len: usize, mut seed: u64) -> Vec<u8> {
    let mut step = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as u8
    };
    (0..len).map(|_| step()).collect()
}

#[test]
fn large_transfers_arrive_intact_after_half_close() {
    run_in_network_namespace(|| async {
        let listener = TcpListener::bind("127.1.0.1:80").await.unwrap();
        let (upload, download) = (pseudo_random_bytes(24 << 20, 1), pseudo_random_bytes(16 << 20, 2));
        let reply = download.clone();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut received_data = Vec::new();
            // This completes only because the client closed its write direction, while the other direction is
            // still open.
            stream.read_to_end(&mut received_data).await.unwrap();
            stream.write_all(&reply).await.unwrap();
            received_data
        });
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[parse_address("127.1.0.1:80")]);
        let mut client = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
        client.write_all(&upload).await.unwrap();
        client.shutdown().await.unwrap();
        let mut received_data = Vec::new();
        client.read_to_end(&mut received_data).await.unwrap();
        // Not `assert_eq`, which would print megabytes.
        assert!(server.await.unwrap() == upload);
        assert!(received_data == download);
    });
}

#[test]
fn both_directions_transfer_at_the_same_time() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[server.address]);
        let data = pseudo_random_bytes(8 << 20, 3);
        let (mut read, mut write) = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap().into_split();
        let data_to_send = data.clone();
        let send_task = tokio::spawn(async move {
            write.write_all(&data_to_send).await.unwrap();
            write.shutdown().await.unwrap();
        });
        let mut received_data = Vec::new();
        read.read_to_end(&mut received_data).await.unwrap();
        send_task.await.unwrap();
        assert!(received_data.strip_prefix(format!("{}\n", server.address).as_bytes()) == Some(&data));
    });
}

#[test]
fn unreachable_endpoints_are_skipped() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let mut forwarder = new_forwarder();
        let unreachable_endpoints = ["127.1.0.2:80", "127.1.0.3:80", "127.1.0.4:80"].map(parse_address);
        let endpoints = [&[server.address][..], &unreachable_endpoints].concat();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &endpoints);
        for _ in 0..20 {
            assert_eq!(request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap(), server.address);
        }
    });
}

#[test]
fn clients_are_refused_without_reachable_endpoint() {
    run_in_network_namespace(|| async {
        let mut forwarder = new_forwarder();
        let is_refused = |error: std::io::Error| {
            matches!(
                error.kind(),
                ErrorKind::ConnectionReset | ErrorKind::ConnectionRefused | ErrorKind::BrokenPipe
            )
        };
        for endpoints in [vec![], vec![parse_address("127.1.0.1:80")]] {
            forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &endpoints);
            assert!(is_refused(request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap_err()));
        }
        // The only endpoint is tried again although it has just failed.
        let server = EchoServer::start("127.1.0.1:80").await;
        assert_eq!(request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap(), server.address);
        forwarder.apply_without_failures(&RuleTable::new());
        while request_echo(parse_address(FRONTEND_ADDRESS)).await.is_ok() {}
    });
}

#[test]
fn local_ports_are_reused_soon() {
    run_in_network_namespace(|| async {
        std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40019").unwrap();
        // The kernel always reuses ports for addresses like 127.0.0.1.
        let server = EchoServer::start("10.0.1.1:80").await;
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[server.address]);
        for _ in 0..2 {
            for _ in 0..15 {
                request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap();
            }
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    });
}

#[test]
fn client_waits_for_the_only_endpoint() {
    run_in_network_namespace(|| async {
        // The kernel ignores new connections while the queue of the listener is full.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(parse_address("127.1.0.1:80")).unwrap();
        let listener = socket.listen(0).unwrap();
        let _queued_client = TcpStream::connect("127.1.0.1:80").await.unwrap();
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[parse_address("127.1.0.1:80")]);
        let mut client = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
        // With several endpoints, another one would be tried earlier.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let _queued_connection = listener.accept().await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_u8(7).await.unwrap();
        assert_eq!(client.read_u8().await.unwrap(), 7);
    });
}

#[test]
fn refused_client_does_not_affect_others() {
    run_in_network_namespace(|| async {
        let endpoint = parse_address("10.0.1.1:80");
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[endpoint]);
        // If the endpoint sees the client's address, a NetworkPolicy may refuse only this client.
        for (sees_client_address, has_failed) in [(true, false), (false, true)] {
            forwarder.settings.client_address_networks =
                sees_client_address.then(|| "10.0.1.0/24".parse().unwrap()).into_iter().collect();
            forwarder.connection.configure(&forwarder.settings, None).unwrap();
            request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap_err();
            let statistics = forwarder.connection.read_statistics().unwrap();
            assert_eq!(statistics.frontends[0].endpoints[0].has_failed, has_failed);
        }
    });
}

#[test]
fn new_connections_succeed_while_endpoints_change() {
    run_in_network_namespace(|| async {
        let (a, b, c) = (
            EchoServer::start("127.1.0.1:80").await,
            EchoServer::start("127.1.0.2:80").await,
            EchoServer::start("127.1.0.3:80").await,
        );
        let unreachable_endpoint = parse_address("127.1.0.9:80");
        let sets = [
            vec![a.address, b.address],
            vec![b.address, c.address, unreachable_endpoint],
            vec![unreachable_endpoint, c.address, a.address],
        ];
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &sets[0]);
        let clients = EchoClients::start(parse_address(FRONTEND_ADDRESS));
        for round in 1..200 {
            forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &sets[round % 3]);
            // The next change comes after another connection has been made.
            request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap();
        }
        let connection_count = clients.stop().await;
        assert!(connection_count > 200, "only {connection_count} connections were made");
    });
}

#[test]
fn open_connections_survive_removal_of_endpoint_and_service() {
    run_in_network_namespace(|| async {
        let (a, b) = (EchoServer::start("127.1.0.1:80").await, EchoServer::start("127.1.0.2:80").await);
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[a.address]);
        let mut stream = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
        let mut name = vec![0; format!("{}\n", a.address).len()];
        stream.read_exact(&mut name).await.unwrap();
        for table in [single_frontend_table(Protocol::Tcp, FRONTEND_ADDRESS, &[b.address]), RuleTable::new()]
        {
            forwarder.apply_without_failures(&table);
            stream.write_all(b"still").await.unwrap();
            let mut response = [0; 5];
            stream.read_exact(&mut response).await.unwrap();
            assert_eq!(&response, b"still");
        }
    });
}

#[test]
fn failed_transfer_resets_the_client_connection() {
    run_in_network_namespace(|| async {
        let listener = TcpListener::bind("127.1.0.1:80").await.unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(b"half").await.unwrap();
            stream.read_u8().await.unwrap();
            stream.set_zero_linger().unwrap();
        });
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[parse_address("127.1.0.1:80")]);
        let mut stream = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
        let mut partial_response = [0; 4];
        stream.read_exact(&mut partial_response).await.unwrap();
        stream.write_all(b"x").await.unwrap();
        let read_result = stream.read_to_end(&mut Vec::new()).await;
        assert_eq!(read_result.unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn reset_after_data_does_not_look_like_a_normal_end() {
    run_in_network_namespace(|| async {
        let listener = TcpListener::bind("127.1.0.1:80").await.unwrap();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(b"half").await.unwrap();
                stream.set_zero_linger().unwrap();
            }
        });
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[parse_address("127.1.0.1:80")]);
        let read_response =
            async || TcpStream::connect(FRONTEND_ADDRESS).await?.read_to_end(&mut Vec::new()).await;
        // The forwarder may notice the data and the reset at the same time, or one after the other.
        for _ in 0..50 {
            assert_eq!(read_response().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
    });
}

/// Returns how many acknowledgements the kernel has sent after a timeout in the network namespace of this thread.
fn count_delayed_acks() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/net/netstat").unwrap();
    let mut rows = text.lines().filter(|line| line.starts_with("TcpExt:")).map(str::split_whitespace);
    let (names, values) = (rows.next().unwrap(), rows.next().unwrap());
    names.zip(values).find(|(name, _)| *name == "DelayedACKs").unwrap().1.parse().unwrap()
}

#[test]
fn server_that_sends_first_does_not_wait_for_the_client() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[server.address]);
        // If the forwarder does not end its handshake with the server, the kernel's timer does so for every connection.
        // On a busy machine, that timer can also be faster than the forwarder for some connections.
        for _ in 0..50 {
            let earlier_count = count_delayed_acks();
            let mut stream = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
            stream.read_u8().await.unwrap();
            if count_delayed_acks() == earlier_count {
                return;
            }
        }
        panic!("every greeting has waited for a delayed acknowledgement");
    });
}

#[test]
fn port_in_use_is_reported_and_served_once_free() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let occupant = TcpListener::bind(FRONTEND_ADDRESS).await.unwrap();
        let mut forwarder = new_forwarder();
        let mut forwarding_table = single_frontend_table(Protocol::Tcp, FRONTEND_ADDRESS, &[server.address]);
        forwarding_table.extend(single_frontend_table(Protocol::Tcp, "10.0.0.6:80", &[server.address]));
        let failures = forwarder.apply_table(&forwarding_table);
        assert_eq!(failures.len(), 1);
        assert_eq!(failures[0].frontend, new_frontend(Protocol::Tcp, FRONTEND_ADDRESS));
        assert!(failures[0].is_in_use);
        assert_eq!(request_echo(parse_address("10.0.0.6:80")).await.unwrap(), server.address);
        drop(occupant);
        forwarder.apply_without_failures(&forwarding_table);
        assert_eq!(request_echo(parse_address(FRONTEND_ADDRESS)).await.unwrap(), server.address);
    });
}

#[test]
fn node_port_listens_on_every_free_address() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend("0.0.0.0:30080", &[server.address]);
        assert_eq!(request_echo(parse_address("127.0.0.77:30080")).await.unwrap(), server.address);
        // A socket for all addresses cannot be bound while a cluster IP uses the same port number.
        let mut table = single_frontend_table(Protocol::Tcp, "10.0.0.5:30081", &[server.address]);
        forwarder.apply_without_failures(&table);
        table.extend(single_frontend_table(Protocol::Tcp, "0.0.0.0:30081", &[server.address]));
        forwarder.apply_without_failures(&table);
        for front in ["10.0.0.5:30081", "127.0.0.9:30081", "127.0.0.1:30081"] {
            assert_eq!(request_echo(parse_address(front)).await.unwrap(), server.address);
        }
    });
}

#[test]
fn specific_address_takes_precedence_over_all_addresses() {
    run_in_network_namespace(|| async {
        let (a, b) = (EchoServer::start("127.1.0.1:80").await, EchoServer::start("127.1.0.2:80").await);
        let mut forwarder = new_forwarder();
        let all_addresses_table = single_frontend_table(Protocol::Tcp, "0.0.0.0:30083", &[a.address]);
        let one_address_table = single_frontend_table(Protocol::Tcp, "127.0.0.9:30083", &[b.address]);
        let combined_table: RuleTable =
            all_addresses_table.clone().into_iter().chain(one_address_table.clone()).collect();
        for (table, first_server, second_server) in [
            (&all_addresses_table, Some(&a), Some(&a)),
            (&combined_table, Some(&b), Some(&a)),
            (&one_address_table, Some(&b), None),
            (&all_addresses_table, Some(&a), Some(&a)),
        ] {
            forwarder.apply_without_failures(table);
            assert_eq!(
                request_echo(parse_address("127.0.0.9:30083")).await.ok(),
                first_server.map(|server| server.address)
            );
            assert_eq!(
                request_echo(parse_address("127.0.0.1:30083")).await.ok(),
                second_server.map(|server| server.address)
            );
        }
    });
}

#[test]
fn node_port_serves_an_address_once_it_is_free() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let occupant = TcpListener::bind("127.0.0.9:30082").await.unwrap();
        let mut forwarder = new_forwarder();
        let node_port_table = single_frontend_table(Protocol::Tcp, "0.0.0.0:30082", &[server.address]);
        let failures = forwarder.apply_table(&node_port_table);
        assert_eq!(
            failures.iter().map(|f| f.address).collect::<Vec<_>>(),
            [parse_address("127.0.0.9:30082")]
        );
        assert_eq!(request_echo(parse_address("127.0.0.1:30082")).await.unwrap(), server.address);
        drop(occupant);
        forwarder.apply_without_failures(&node_port_table);
        assert_eq!(request_echo(parse_address("127.0.0.9:30082")).await.unwrap(), server.address);
    });
}

#[test]
fn connections_beyond_the_limit_are_refused() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let mut forwarder = TestForwarder::start(&[], 2);
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[server.address]);
        let mut open_connections = Vec::new();
        for _ in 0..2 {
            let mut stream = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
            stream.read_u8().await.unwrap();
            open_connections.push(stream);
        }
        assert!(request_echo(parse_address(FRONTEND_ADDRESS)).await.is_err());
        open_connections.pop();
        while request_echo(parse_address(FRONTEND_ADDRESS)).await.is_err() {}
    });
}

#[test]
fn only_clients_in_source_ranges_can_connect() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let mut forwarder = new_forwarder();
        for (sources, is_allowed) in
            [(vec!["10.0.0.0/24"], true), (vec!["192.168.0.0/16"], false), (vec![], true)]
        {
            let source_ranges = sources.iter().map(|source| source.parse().unwrap()).collect();
            let backends = ForwardingRule { source_ranges, ..new_rule(&[server.address]) };
            forwarder.apply_without_failures(&RuleTable::from([(
                new_frontend(Protocol::Tcp, FRONTEND_ADDRESS),
                backends,
            )]));
            assert_eq!(request_echo(parse_address(FRONTEND_ADDRESS)).await.is_ok(), is_allowed);
        }
    });
}

#[test]
fn stopped_forwarder_closes_listeners_and_connections() {
    run_in_network_namespace(|| async {
        let server = EchoServer::start("127.1.0.1:80").await;
        let mut forwarder = new_forwarder();
        forwarder.apply_tcp_frontend(FRONTEND_ADDRESS, &[server.address]);
        let mut stream = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
        stream.read_u8().await.unwrap();
        forwarder::stop_forwarder(&forwarder.socket_path()).unwrap();
        // The rest of the server's first line may arrive.
        assert!(stream.read_to_end(&mut Vec::new()).await.is_ok_and(|len| len < 100));
        assert!(TcpStream::connect(FRONTEND_ADDRESS).await.is_err());
        assert!(!forwarder.socket_path().exists());
    });
}

#[test]
fn health_check_port_sends_its_response() {
    run_in_network_namespace(|| async {
        let mut forwarder = new_forwarder();
        for response in ["HTTP/1.1 200 OK\r\n\r\n", "HTTP/1.1 503 Service Unavailable\r\n\r\n"] {
            let rule =
                ForwardingRule { health_response: Some(response.to_owned()), ..ForwardingRule::default() };
            forwarder.apply_without_failures(&RuleTable::from([(
                new_frontend(Protocol::Tcp, "0.0.0.0:30081"),
                rule,
            )]));
            let mut client = TcpStream::connect("127.0.0.1:30081").await.unwrap();
            client.write_all(b"GET /healthz HTTP/1.1\r\n").await.unwrap();
            tokio::task::yield_now().await;
            client.write_all(b"Host: pi\r\n\r\n").await.unwrap();
            let mut received_response = String::new();
            client.read_to_string(&mut received_response).await.unwrap();
            assert_eq!(received_response, response);
        }
    });
}

#[test]
fn endpoint_receives_proxy_protocol_header() {
    run_in_network_namespace(|| async {
        let listener = TcpListener::bind("127.1.0.1:80").await.unwrap();
        let mut forwarder = new_forwarder();
        let rule =
            ForwardingRule { sends_proxy_protocol: true, ..new_rule(&[parse_address("127.1.0.1:80")]) };
        let table = RuleTable::from([(new_frontend(Protocol::Tcp, FRONTEND_ADDRESS), rule)]);
        forwarder.apply_without_failures(&table);
        let mut client = TcpStream::connect(FRONTEND_ADDRESS).await.unwrap();
        client.write_all(b"GET /").await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        let mut received = [0; 28 + 5];
        server.read_exact(&mut received).await.unwrap();
        assert_eq!(received[12..16], [0x21, 0x11, 0, 12]);
        assert_eq!(received[20..24], [10, 0, 0, 5]);
        assert_eq!(received[24..26], client.local_addr().unwrap().port().to_be_bytes());
        assert_eq!(&received[28..], b"GET /");
    });
}

#[test]
fn node_port_serves_both_ip_versions() {
    run_in_network_namespace(|| async {
        let ipv4_server = EchoServer::start("127.1.0.1:80").await;
        let ipv6_server = EchoServer::start("[::1]:81").await;
        let mut forwarder = new_forwarder();
        let mut table = single_frontend_table(Protocol::Tcp, "0.0.0.0:30080", &[ipv4_server.address]);
        table.extend(single_frontend_table(Protocol::Tcp, "[::]:30080", &[ipv6_server.address]));
        forwarder.apply_without_failures(&table);
        for (frontend, server) in [("127.0.0.1:30080", &ipv4_server), ("[::1]:30080", &ipv6_server)] {
            assert_eq!(request_echo(parse_address(frontend)).await.unwrap(), server.address);
        }
    });
}
