use axum::{Router, body::Bytes, http::HeaderMap, routing::post};
use hickory_proto::rr::RecordType;
use tokio::{
    net::{TcpListener, UdpSocket},
    task::JoinSet,
    time::timeout,
};

use super::*;
use crate::{
    DnsFailureKind,
    public_dns::{DNS_MESSAGE_TYPE, Resolver},
    records::parse_name,
    testing::serve_http,
};

/// Serves the records of `server` as DNS over HTTP, as the second of two resolvers. The first one fails.
async fn start_http_resolver(server: &MockNameServer) -> (PublicDns, JoinSet<()>) {
    let data = server.data.clone();
    let handler = move |headers: HeaderMap, query: Bytes| async move {
        assert_eq!(headers["content-type"], DNS_MESSAGE_TYPE);
        data.lock().respond(&query).to_vec().unwrap()
    };
    let (url, task) = serve_http(LOCALHOST, Router::new().route("/dns-query", post(handler))).await;
    let resolvers =
        ["missing", "dns-query"].map(|path| Resolver::Https(format!("{url}/{path}").parse().unwrap()));
    (PublicDns { resolvers: resolvers.into(), ..dns_with_resolver(server.address) }, task)
}

#[tokio::test]
async fn cnames_are_followed_unless_they_come_from_a_wildcard() {
    let server = start_name_server(0, &["example.test", "delegated.test"]).await;
    server.add_cname(CHALLENGE_NAME, "first.delegated.test");
    server.add_cname("first.delegated.test", "second.delegated.test");
    server.add_cname("*.example.test", "router.delegated.test");
    server.add_cname("_acme-challenge.loop.example.test", "_acme-challenge.loop.example.test");
    let api = MockCloudflare::start(LOCALHOST, &server).await;
    let solver = cloudflare_solver(&api, dns_with_resolver(server.address));
    assert_eq!(present(&solver, "example.test", "own").await.name, "second.delegated.test");
    assert_eq!(present(&solver, "shop.example.test", "own").await.name, "_acme-challenge.shop.example.test");
    assert_eq!(
        solver.locate("loop.example.test", "own").await.unwrap_err().kind,
        DnsFailureKind::LookupFailed
    );
}

#[tokio::test]
async fn only_a_failed_lookup_is_blamed_on_the_domain() {
    use DnsFailureKind::{LookupFailed, ResolverUnreachable};
    let (refusing, failing) = (start_name_server(0, &[]).await, start_name_server(0, &[]).await);
    failing.data.lock().fails_other_names = true;
    let (mut dns, _task) = start_http_resolver(&refusing).await;
    let [blocked, refusing] = [0, 1].map(|index| dns.resolvers[index].clone());
    let failing = Resolver::Plain(failing.address.to_string());
    for (resolvers, kind) in [
        (vec![blocked.clone()], ResolverUnreachable),
        (vec![refusing], ResolverUnreachable),
        (vec![blocked.clone(), failing.clone()], LookupFailed),
        (vec![failing, blocked], LookupFailed),
    ] {
        dns.resolvers = resolvers;
        let error = dns.follow_cnames(parse_name(CHALLENGE_NAME).unwrap()).await.unwrap_err();
        assert_eq!(
            (error.kind, error.message.contains("Server Failure")),
            (kind, kind == LookupFailed),
            "{error}"
        );
    }
}

#[tokio::test]
async fn each_authoritative_server_needs_the_record() {
    let primary = start_name_server(0, &["example.test"]).await;
    let secondary = start_name_server(primary.address.port(), &["example.test"]).await;
    let lame_server = start_name_server(primary.address.port(), &[]).await;
    primary.data.lock().add_name_server("example.test", "ns2.example.test", secondary.address.ip());
    primary.data.lock().add_name_server("example.test", "ns3.example.test", lame_server.address.ip());
    let (dns, _task) = start_http_resolver(&primary).await;
    let api = MockCloudflare::start(LOCALHOST, &primary).await;
    let mut solver = cloudflare_solver(&api, dns);
    let record = record_at(CHALLENGE_NAME);
    solver.create(&record).await.unwrap();
    secondary.add_txt(CHALLENGE_NAME, "previous");
    let error = solver.wait_until_served(&record).await.unwrap_err();
    assert_eq!(error.kind, DnsFailureKind::NotServed);
    assert!(error.message.contains(&secondary.address.ip().to_string()), "{error}");

    solver.timing.timeout = Duration::from_secs(180);
    let mut waiting = tokio::spawn(async move { solver.wait_until_served(&record).await });
    assert!(timeout(Duration::from_millis(200), &mut waiting).await.is_err());
    secondary.add_txt(CHALLENGE_NAME, "own");
    waiting.await.unwrap().unwrap();
}

#[tokio::test]
async fn second_value_of_a_name_waits_for_the_ttl() {
    let server = start_name_server(0, &["example.test"]).await;
    server.data.lock().ttl = 60;
    let api = MockCloudflare::start(LOCALHOST, &server).await;
    let solver = cloudflare_solver(&api, dns_with_resolver(server.address));
    present(&solver, "example.test", "first").await;
    assert!(timeout(Duration::from_millis(500), present(&solver, "*.example.test", "second")).await.is_err());
}

#[tokio::test]
async fn resolver_that_overrides_the_domain_leads_to_the_real_servers() {
    let real = start_name_server(0, &["example.test"]).await;
    real.add_cname(CHALLENGE_NAME, "acme.example.test");
    let registry = start_name_server(real.address.port(), &["test"]).await;
    registry.data.lock().add_name_server("example.test", "ns.example.test", real.address.ip());
    // As dnsmasq with `address=/example.test/127.0.0.1`.
    let home = start_name_server(real.address.port(), &["test"]).await;
    home.add_address("*.example.test", LOCALHOST);
    home.data.lock().remove("ns.test", RecordType::A);
    home.add_address("ns.test", registry.address.ip());

    let dns = dns_with_resolver(home.address);
    let api = MockCloudflare::start(LOCALHOST, &real).await;
    assert_eq!(present(&cloudflare_solver(&api, dns), "example.test", "own").await.name, "acme.example.test");
}

#[tokio::test]
async fn router_that_redirects_dns_is_not_taken_for_the_authoritative_server() {
    for offers_recursion in [true, false] {
        let real = start_name_server(0, &["example.test"]).await;
        real.add_cname(CHALLENGE_NAME, "acme.example.test");
        let router = MockNameServer::start((real.address.ip(), 0).into(), &["example.test"]).await;
        router.add_address("*.example.test", LOCALHOST);
        router.data.lock().offers_recursion = offers_recursion;
        if !offers_recursion {
            router.data.lock().remove("example.test", RecordType::NS);
        }
        let (mut dns, _task) = start_http_resolver(&real).await;
        dns.name_server_port = router.address.port();

        let api = MockCloudflare::start(LOCALHOST, &real).await;
        assert_eq!(
            present(&cloudflare_solver(&api, dns), "example.test", "own").await.name,
            "acme.example.test"
        );
    }
}

#[tokio::test]
async fn server_behind_a_blocked_port_is_left_out() {
    let real = start_name_server(0, &["example.test"]).await;
    let listener = TcpListener::bind((real.address.ip(), 0)).await.unwrap();
    let silent_socket = UdpSocket::bind(listener.local_addr().unwrap()).await.unwrap();
    tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    let (mut dns, _task) = start_http_resolver(&real).await;
    dns.name_server_port = silent_socket.local_addr().unwrap().port();
    assert!(dns.find_authoritative_servers(&parse_name(CHALLENGE_NAME).unwrap()).await.is_empty());
}

#[test]
fn default_resolvers_are_only_for_a_public_ca() {
    let count_resolvers = |resolvers: &[&str], is_private_ca| {
        let resolvers: Vec<_> = resolvers.iter().map(ToString::to_string).collect();
        PublicDns::new(&resolvers, is_private_ca, http_client()).ok().map(|dns| dns.resolvers.len())
    };
    assert_eq!(count_resolvers(&[], false), Some(2));
    assert_eq!(count_resolvers(&[], true), Some(0));
    assert_eq!(
        count_resolvers(&["::1", "[::1]:5353", "127.0.0.1", "https://dns.test/query"], false),
        Some(4)
    );
    assert_eq!(count_resolvers(&["dns.test:53"], false), None);
}
