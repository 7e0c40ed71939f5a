use std::{net::SocketAddr, sync::Arc, time::Duration};

use hickory_proto::{
    op::{Edns, Message, MessageType, ResponseCode},
    rr::{
        Name, RData, Record, RecordType,
        rdata::{A, TXT},
    },
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::mpsc,
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{DnsServer, DnsSockets};
use crate::corefile::{CustomCorefile, parse_custom_corefile};
use crate::{
    CustomNames, DnsConfig, UpstreamServers, local_names::NameUpdate, resolver::tests::test_zone_updates,
    wire::tests::query_message,
};

struct TestServer {
    address: SocketAddr,
    updates: mpsc::Sender<NameUpdate>,
    _stop: DropGuard,
}

/// Starts a DNS server that has no data of the cluster's zone yet. The ConfigMap with custom names is absent.
fn start_empty_server(upstream: UpstreamServers, custom_names: CustomNames) -> TestServer {
    let config = DnsConfig {
        custom_names,
        read_search_domains: || ["svc.cluster.local", ".", "lan", "family.example"].map(String::from).into(),
        ..DnsConfig::new(vec!["127.0.0.1:0".parse().unwrap()], "cluster.local", upstream, Vec::new())
    };
    let server = start_bound_server(DnsServer::bind(config).unwrap());
    server.updates.try_send(NameUpdate::ConfigMap(CustomCorefile::default())).unwrap();
    server
}

fn start_bound_server(server: DnsServer) -> TestServer {
    let address = server.sockets[0].local_address().unwrap();
    let (updates, update_receiver) = mpsc::channel(64);
    let stop = CancellationToken::new();
    server.start_thread(update_receiver, stop.clone()).unwrap();
    TestServer { address, updates, _stop: stop.drop_guard() }
}

async fn start_server(upstream: Vec<SocketAddr>) -> TestServer {
    let server = start_empty_server(UpstreamServers::Fixed(upstream), CustomNames::default());
    for update in test_zone_updates() {
        server.updates.send(update).await.unwrap();
    }
    // The server applies updates in order, so the last one is visible when this name resolves.
    while server.query("web.default.svc.cluster.local.").await.answers.is_empty() {
        tokio::task::yield_now().await;
    }
    server
}

impl TestServer {
    async fn query(&self, name: &str) -> Message {
        self.query_over_udp(&query_message(name, RecordType::A)).await
    }

    async fn query_over_udp(&self, query: &Message) -> Message {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(&query.to_vec().unwrap(), self.address).await.unwrap();
        let mut buffer = [0; 2048];
        let length = timeout(Duration::from_secs(10), socket.recv(&mut buffer)).await.unwrap().unwrap();
        Message::from_vec(&buffer[..length]).unwrap()
    }

    async fn query_over_tcp(&self, query: &Message) -> Message {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        write_message(&mut stream, query).await;
        read_message(&mut stream).await
    }
}

async fn write_message(stream: &mut TcpStream, message: &Message) {
    let bytes = message.to_vec().unwrap();
    stream.write_u16(u16::try_from(bytes.len()).unwrap()).await.unwrap();
    stream.write_all(&bytes).await.unwrap();
}

async fn read_message(stream: &mut TcpStream) -> Message {
    let length = stream.read_u16().await.unwrap();
    let mut buffer = vec![0; usize::from(length)];
    stream.read_exact(&mut buffer).await.unwrap();
    Message::from_vec(&buffer).unwrap()
}

fn new_response(query: &Message, code: ResponseCode) -> Message {
    let mut response = query.clone();
    response.metadata.message_type = MessageType::Response;
    response.metadata.response_code = code;
    response
}

/// A response with the address 192.0.2.1.
fn address_response(query: &Message) -> Message {
    let mut response = new_response(query, ResponseCode::NoError);
    let name = query.queries[0].name().clone();
    response.add_answer(Record::from_rdata(name, 60, RData::A(A::new(192, 0, 2, 1))));
    response
}

/// An upstream server that records its queries.
struct UpstreamServer {
    address: SocketAddr,
    queries: Arc<Mutex<Vec<Message>>>,
}

impl UpstreamServer {
    async fn start(respond: fn(&Message) -> Message) -> Self {
        Self::start_with_delay(respond, |_| Duration::ZERO).await
    }

    async fn start_with_delay(respond: fn(&Message) -> Message, delay: fn(&Message) -> Duration) -> Self {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let (address, queries) = (socket.local_addr().unwrap(), Arc::<Mutex<Vec<Message>>>::default());
        let recorded_queries = queries.clone();
        tokio::spawn(async move {
            let mut buffer = [0; 2048];
            while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
                let query = Message::from_vec(&buffer[..length]).unwrap();
                let (socket, response, delay) = (socket.clone(), respond(&query), delay(&query));
                recorded_queries.lock().push(query);
                tokio::spawn(async move {
                    tokio::time::sleep(delay).await;
                    socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
                });
            }
        });
        Self { address, queries }
    }

    fn query_count(&self) -> usize {
        self.queries.lock().len()
    }
}

#[tokio::test]
async fn udp_and_tcp_responses_have_the_same_records() {
    let server = start_server(Vec::new()).await;
    let query = query_message("db.default.svc.cluster.local.", RecordType::A);
    let (udp, tcp) = (server.query_over_udp(&query).await, server.query_over_tcp(&query).await);
    assert_eq!(udp.answers, tcp.answers);
    assert_eq!(udp.answers.len(), 2);
    assert!(udp.metadata.authoritative);
}

#[tokio::test]
async fn cluster_names_wait_until_the_zone_is_known() {
    let server = start_empty_server(UpstreamServers::Fixed(Vec::new()), CustomNames::default());
    let response = server.query("web.default.svc.cluster.local.").await;
    assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
    let send_updates = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        for update in test_zone_updates() {
            server.updates.send(update).await.unwrap();
        }
    };
    let (response, ()) = tokio::join!(server.query("web.default.svc.cluster.local."), send_updates);
    assert_eq!(response.answers.len(), 1);
}

#[tokio::test]
async fn other_names_are_forwarded_and_cached() {
    let upstream = UpstreamServer::start(address_response).await;
    // This upstream server never responds.
    let silent_server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let server = start_server(vec![silent_server.local_addr().unwrap(), upstream.address]).await;
    for name in ["example.org.", "EXAMPLE.org."] {
        let response = server.query(name).await;
        assert_eq!(response.answers[0].data, RData::A(A::new(192, 0, 2, 1)));
        assert!(response.queries[0].name().eq_case(&Name::from_ascii(name).unwrap()));
        assert_eq!(response.metadata.id, 7);
    }
    assert_eq!(upstream.query_count(), 1, "the second response must come from the cache");
    let response = server.query("out.default.svc.cluster.local.").await;
    assert_eq!(response.answers.len(), 2, "the CNAME record and the address of its target");
}

/// Longer than any test.
const NO_RESPONSE: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn responses_of_slow_upstream_servers_arrive() {
    const DELAY: Duration = Duration::from_millis(1900);
    let delays: [fn(&Message) -> Duration; 3] = [
        |_| DELAY,
        |query| if query.edns.is_some() { DELAY } else { NO_RESPONSE },
        |query| if query.edns.is_some() { NO_RESPONSE } else { DELAY },
    ];
    let lookups = delays.map(|delay| async move {
        let slow_server = UpstreamServer::start_with_delay(address_response, delay).await;
        let failing_server = UpstreamServer::start(|query| new_response(query, ResponseCode::ServFail)).await;
        let server = start_server(vec![slow_server.address, failing_server.address]).await;
        server.query("example.org.").await.answers.len()
    });
    assert_eq!(futures::future::join_all(lookups).await, [1, 1, 1]);
}

#[tokio::test]
async fn dead_first_server_delays_only_a_few_lookups_and_only_briefly() {
    let dead_server = UpstreamServer::start_with_delay(address_response, |_| NO_RESPONSE).await;
    let upstream = UpstreamServer::start(address_response).await;
    let server = start_server(vec![dead_server.address, upstream.address]).await;
    for number in 0..6 {
        assert_eq!(server.query(&format!("host{number}.example.org.")).await.answers.len(), 1);
    }
    // A lookup that waited for the timeout of the dead server would move it to the end at once.
    let queries = dead_server.queries.lock();
    assert_eq!(queries.iter().filter(|query| query.edns.is_some()).count(), 3);
}

#[tokio::test]
async fn simultaneous_clients_wait_for_the_same_response() {
    let upstream = UpstreamServer::start(|query| {
        std::thread::sleep(Duration::from_millis(200));
        address_response(query)
    })
    .await;
    let server = start_server(vec![upstream.address]).await;
    let clients = (0..10).map(|_| server.query("example.org."));
    let responses = futures::future::join_all(clients).await;
    assert!(responses.iter().all(|response| response.answers.len() == 1));
    assert_eq!(upstream.query_count(), 1);
}

#[tokio::test]
async fn next_upstream_server_is_asked_after_an_error_response() {
    let failing_server = UpstreamServer::start(|query| new_response(query, ResponseCode::ServFail)).await;
    // This server does not support EDNS, and omits the question that it did not understand.
    let old_server = UpstreamServer::start(|query| {
        if query.edns.is_none() {
            return address_response(query);
        }
        let mut response = new_response(query, ResponseCode::FormErr);
        response.queries.clear();
        response
    })
    .await;
    let server = start_server(vec![failing_server.address, old_server.address]).await;
    assert_eq!(server.query("example.org.").await.answers.len(), 1);
    assert_eq!(old_server.query_count(), 2);
    let server = start_server(vec![failing_server.address]).await;
    let response = server.query("out.default.svc.cluster.local.").await;
    assert_eq!(
        response.metadata.response_code,
        ResponseCode::ServFail,
        "an empty response would mean that the name has no address"
    );
}

#[tokio::test]
async fn long_upstream_responses_are_fetched_over_tcp_and_truncated_for_udp() {
    let DnsSockets { udp, tcp } = DnsSockets::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    udp.set_nonblocking(true).unwrap();
    tcp.set_nonblocking(true).unwrap();
    let (socket, listener) = (UdpSocket::from_std(udp).unwrap(), TcpListener::from_std(tcp).unwrap());
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
        let mut response =
            new_response(&Message::from_vec(&buffer[..length]).unwrap(), ResponseCode::NoError);
        response.metadata.truncation = true;
        socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let query = read_message(&mut stream).await;
        let mut response = new_response(&query, ResponseCode::NoError);
        let text = TXT::try_new((0..20).map(|_| [b'x'; 250])).unwrap();
        response.add_answer(Record::from_rdata(query.queries[0].name().clone(), 60, RData::TXT(text)));
        write_message(&mut stream, &response).await;
    });
    let server = start_server(vec![address]).await;
    let query = query_message("example.org.", RecordType::TXT);
    let truncated = server.query_over_udp(&query).await;
    assert!(truncated.metadata.truncation && truncated.answers.is_empty());
    assert_eq!(server.query_over_tcp(&query).await.answers.len(), 1);
}

#[tokio::test]
async fn dnssec_flags_are_passed_in_both_directions() {
    let upstream = UpstreamServer::start(|query| {
        let mut response = address_response(query);
        response.metadata.authentic_data = true;
        response
    })
    .await;
    let server = start_server(vec![upstream.address]).await;
    assert!(server.query("example.org.").await.metadata.authentic_data);
    let mut query = query_message("example.org.", RecordType::A);
    query.metadata.checking_disabled = true;
    let mut edns = Edns::new();
    edns.set_dnssec_ok(true);
    query.set_edns(edns);
    server.query_over_udp(&query).await;
    let flags: Vec<(bool, bool)> = (upstream.queries.lock().iter())
        .map(|q| (q.metadata.checking_disabled, q.edns.as_ref().unwrap().flags().dnssec_ok))
        .collect();
    assert_eq!(flags, [(false, false), (true, true)]);
}

#[tokio::test]
async fn stub_domains_are_resolved_by_their_own_servers() {
    let corp_server = UpstreamServer::start(address_response).await;
    let mut custom_names = CustomNames::default();
    custom_names.add_stub_domain("corp.example", [corp_server.address.to_string().as_str()]).unwrap();
    let server = start_empty_server(UpstreamServers::Fixed(Vec::new()), custom_names);
    assert_eq!(server.query("git.corp.example.").await.answers.len(), 1);
    assert_eq!(server.query("example.").await.metadata.response_code, ResponseCode::Refused);
    // The servers of a domain can change without a restart.
    let text = format!("forward example {}\nrewrite name git.home git.corp.example", corp_server.address);
    let (corefile, _) = parse_custom_corefile(&[("a.override".to_owned(), text)].into());
    server.updates.send(NameUpdate::ConfigMap(corefile)).await.unwrap();
    while server.query("www.example.").await.answers.is_empty() {
        tokio::task::yield_now().await;
    }
    // The records of a rewritten name get the name of the question.
    let answers = server.query("git.home.").await.answers;
    assert_eq!(answers.iter().map(|record| record.name.to_ascii()).collect::<Vec<_>>(), ["git.home."]);
}

#[tokio::test]
async fn only_names_without_a_dot_get_the_search_domains_of_the_node() {
    let router = UpstreamServer::start(|query| match query.queries[0].name().to_ascii() {
        name if name == "nas.lan." || name.ends_with(".family.example.") => address_response(query),
        _ => new_response(query, ResponseCode::NXDomain),
    })
    .await;
    let server = start_server(vec![router.address]).await;
    let mut names = CustomNames::default();
    names.add_host("node1", "192.0.2.7").unwrap();
    names.add_host("tv.lan", "192.0.2.8").unwrap();
    server.updates.send(NameUpdate::MemberNames(names)).await.unwrap();
    while server.query("node1.").await.answers.is_empty() {
        tokio::task::yield_now().await;
    }
    for (name, expected) in [
        ("nas", "nas.lan. 192.0.2.1"),
        ("tv", "tv.lan. 192.0.2.8"),
        ("wiki", "wiki.family.example. 192.0.2.1"),
        ("wiki", "wiki.family.example. 192.0.2.1"),
        ("node1", ""),
        ("api.weather.test", ""),
    ] {
        let response = server.query(&format!("{name}.cluster.local.")).await;
        let answers = Vec::from_iter(response.answers.iter().map(|record| record.data.to_string()));
        assert_eq!(answers.join(" "), expected);
        assert_eq!(response.metadata.response_code == ResponseCode::NXDomain, expected.is_empty(), "{name}");
    }
    router.queries.lock().retain(|query| query.queries[0].name().num_labels() > 1 && query.edns.is_some());
    let asked = Vec::from_iter(router.queries.lock().iter().map(|query| query.queries[0].name().to_ascii()));
    assert_eq!(asked, ["nas.lan.", "wiki.lan.", "wiki.family.example."], "the second lookup is cached");
}

#[tokio::test]
async fn announced_names_give_way_to_the_entries_of_the_owner() {
    let corp_server = UpstreamServer::start(address_response).await;
    let (mut custom_names, mut announced_names) = (CustomNames::default(), CustomNames::default());
    custom_names.add_stub_domain("corp.local", [corp_server.address.to_string().as_str()]).unwrap();
    custom_names.add_host("wiki.local", "192.0.2.2").unwrap();
    for host in ["corp.local", "wiki.local", "shopping.local"] {
        announced_names.add_host(host, "192.0.2.3").unwrap();
    }
    let server = start_empty_server(UpstreamServers::Fixed(Vec::new()), custom_names);
    server.updates.send(NameUpdate::AnnouncedNames(announced_names)).await.unwrap();
    while server.query("shopping.local.").await.answers.is_empty() {
        tokio::task::yield_now().await;
    }
    for (name, address) in
        [("corp.local.", "192.0.2.1"), ("wiki.local.", "192.0.2.2"), ("Shopping.local.", "192.0.2.3")]
    {
        assert_eq!(server.query(name).await.answers[0].data.to_string(), address);
    }
}

#[tokio::test]
async fn probe_has_the_answer_of_each_failing_server() {
    let refusing_server =
        UpstreamServer::start(|query| new_response(query, ResponseCode::Refused)).await.address;
    let working_server = UpstreamServer::start(address_response).await.address;
    let probe = async |servers| crate::probe_upstream_servers(servers, &crate::DnsMetrics::default()).await;
    let refusal = crate::FailedProbe { server: refusing_server, response_code: Some("REFUSED") };
    let servers = [refusing_server, working_server];
    assert_eq!(probe(&servers[..1]).await, Err(vec![refusal]));
    assert_eq!(probe(&servers).await, Ok(()));
    assert_eq!(probe(&[]).await, Err(Vec::new()));
}

#[tokio::test]
async fn upstream_servers_of_the_node_are_read_for_each_query() {
    static NODE_SERVERS: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());
    let upstream = UpstreamServers::FromNode(|| NODE_SERVERS.lock().clone());
    let server = start_empty_server(upstream, CustomNames::default());
    assert_eq!(server.query("example.org.").await.metadata.response_code, ResponseCode::Refused);
    let router = UpstreamServer::start(address_response).await;
    NODE_SERVERS.lock().push(router.address);
    assert_eq!(server.query("example.org.").await.answers.len(), 1);
}

#[tokio::test]
async fn queries_are_not_forwarded_to_the_server_itself() {
    static OWN_ADDRESS: Mutex<Vec<SocketAddr>> = Mutex::new(Vec::new());
    let upstream = UpstreamServers::FromNode(|| OWN_ADDRESS.lock().clone());
    let server = start_empty_server(upstream, CustomNames::default());
    OWN_ADDRESS.lock().push(server.address);
    assert_eq!(server.query("example.org.").await.metadata.response_code, ResponseCode::Refused);
}

#[tokio::test]
async fn queries_wait_in_given_sockets_until_the_server_runs() {
    let address = "127.0.0.1:0".parse().unwrap();
    // Another process would hold these.
    let held_sockets = DnsSockets::bind(address).unwrap();
    let address = held_sockets.local_address().unwrap();
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let query = query_message("cluster.local.", RecordType::SOA).to_vec().unwrap();
    for _ in 0..2 {
        client.send_to(&query, address).await.unwrap();
        let config = DnsConfig {
            sockets: Some(DnsSockets {
                udp: held_sockets.udp.try_clone().unwrap(),
                tcp: held_sockets.tcp.try_clone().unwrap(),
            }),
            ..DnsConfig::new(vec![address], "cluster.local", UpstreamServers::Fixed(Vec::new()), Vec::new())
        };
        let server = DnsServer::bind(config).unwrap();
        let (updates, update_receiver) = mpsc::channel(1);
        updates.try_send(NameUpdate::ConfigMap(CustomCorefile::default())).unwrap();
        let stop = CancellationToken::new();
        let thread_end = server.start_thread(update_receiver, stop.clone()).unwrap();
        let received = timeout(Duration::from_secs(10), client.recv(&mut [0; 512])).await.unwrap().unwrap();
        assert!(received > 12);
        stop.cancel();
        thread_end.await.unwrap().unwrap();
    }
}

fn bind_server(upstream: Vec<SocketAddr>, config_map_timeout: Duration) -> DnsServer {
    let addresses = vec!["127.0.0.1:0".parse().unwrap()];
    let config = DnsConfig::new(addresses, "cluster.local", UpstreamServers::Fixed(upstream), Vec::new());
    DnsServer { config_map_timeout, ..DnsServer::bind(config).unwrap() }
}

#[tokio::test]
async fn queued_queries_wait_for_the_config_map() {
    let server = bind_server(Vec::new(), Duration::from_secs(3600));
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let query = query_message("nas.home.", RecordType::A).to_vec().unwrap();
    client.send_to(&query, server.sockets[0].local_address().unwrap()).await.unwrap();
    let server = start_bound_server(server);
    // Tokio lets a task receive at most 128 updates in a row, so a task that reads the socket would run meanwhile.
    for _ in 0..1000 {
        server.updates.send(NameUpdate::ZoneComplete).await.unwrap();
    }
    let mut names = CustomNames::default();
    names.add_host("nas.home", "192.168.1.50").unwrap();
    server.updates.send(NameUpdate::ConfigMap(CustomCorefile { names, ..Default::default() })).await.unwrap();
    let mut buffer = [0; 512];
    let length = timeout(Duration::from_secs(10), client.recv(&mut buffer)).await.unwrap().unwrap();
    let response = Message::from_vec(&buffer[..length]).unwrap();
    assert_eq!(response.metadata.response_code, ResponseCode::NoError);
    assert_eq!(response.answers[0].data, RData::A(A::new(192, 168, 1, 50)));
}

#[tokio::test]
async fn external_names_resolve_if_the_config_map_is_never_listed() {
    let upstream = UpstreamServer::start(address_response).await;
    let server = start_bound_server(bind_server(vec![upstream.address], Duration::from_millis(1)));
    assert_eq!(server.query("example.org.").await.answers.len(), 1);
}

#[tokio::test]
async fn custom_names_survive_a_start_without_the_api() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("coredns-custom.json");
    let upstream = UpstreamServer::start(address_response).await;
    let bind = || {
        let mut server = bind_server(vec![upstream.address], Duration::from_millis(1));
        server.config.config_map_file = Some(file.clone());
        server
    };
    let api = api_client::testing::FakeApiServer::new();
    let config_map = serde_json::json!({"metadata": {"name": "coredns-custom", "namespace": "kube-system"},
        "data": {"NodeHosts": "192.168.1.50 nas.home"}});
    api.put("/api/v1/namespaces/kube-system/configmaps/coredns-custom", config_map);
    let wait_for_file = async {
        while !file.exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        result = bind().run(api.client(), CancellationToken::new()) => panic!("{result:?}"),
        result = timeout(Duration::from_secs(180), wait_for_file) => result.unwrap(),
    }
    let response = start_bound_server(bind()).query("nas.home.").await;
    assert_eq!(response.answers[0].data, RData::A(A::new(192, 168, 1, 50)));
    assert_eq!(upstream.query_count(), 0);
}
