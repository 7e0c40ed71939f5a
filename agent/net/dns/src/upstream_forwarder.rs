//! Asks upstream DNS servers about names that are not local, and the machines of the LAN about names such as `printer.local`.

use std::{
    cell::RefCell,
    collections::HashMap,
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::{LocalBoxFuture, Shared, join_all, select_ok},
    stream::FuturesUnordered,
};
use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RData, RecordType},
    serialize::binary::BinEncodable,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};

use crate::{
    DnsMetrics, UpstreamServers,
    encoded_response::{EncodedResponse, ResponseOptions},
    mdns::lookup::{is_multicast_name, look_up_by_multicast},
    metrics::response_code_name,
    resolver::new_record,
    response_cache::{AgedResponse, ResponseCache},
    wire::{
        AUTHENTIC_DATA, CHECKING_DISABLED, DnsQuery, HEADER_LEN, IS_RESPONSE, OPT_RECORD_LEN,
        RECURSION_DESIRED, decode_message, encode_opt_record, read_question, read_u16,
    },
};

/// Maximum time until a server responds. It allows two queries of 2 s each, such as one over UDP and one over TCP.
/// The resolvers of glibc and musl wait for 5 s.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);
/// After this time without a response, the next server is asked too.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(300);
/// A server counts as failed after later servers have answered this many queries in a row before it. One slow
/// response must not change the order: the first server may filter names, or know more of them.
const MAX_MISSED_QUERIES: u32 = 3;
/// After this time without a response, the query is also sent without EDNS.
const EDNS_TIMEOUT: Duration = Duration::from_millis(700);
/// For this time, a server that did not respond is asked after all other servers.
const FAILED_SERVER_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum number of unrelated or forged packets that are ignored while waiting for a server's response.
const MAX_UNRELATED_PACKETS: usize = 8;
/// Some servers send longer responses than a query allows.
const UDP_BUFFER_LEN: usize = 4096;
/// Maximum number of simultaneous lookups by multicast. Each multicast wakes all devices, and is slow in Wi-Fi.
const MAX_MULTICAST_LOOKUPS: usize = 32;
/// A lookup that has waited this long still ends within the five seconds of its client.
const MULTICAST_PERMIT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ForwardError {
    #[error("no upstream server is configured")]
    NoUpstream,
    #[error("no upstream server answered")]
    NoResponse,
}

type LookupResult = Result<Rc<EncodedResponse>, ForwardError>;

pub(crate) struct UpstreamForwarder {
    servers: Rc<ServerSelector>,
    cache: RefCell<ResponseCache>,
    /// The questions that are being asked, by their cache keys. Further clients with the same question wait for the
    /// same response. So a question that comes back from an upstream server causes no endless loop.
    pending_lookups: RefCell<HashMap<Vec<u8>, Shared<LocalBoxFuture<'static, LookupResult>>>>,
    metrics: Arc<DnsMetrics>,
}

impl UpstreamForwarder {
    /// `own_addresses` contains the addresses of this server itself, to which it must not forward.
    pub(crate) fn new(
        upstream: UpstreamServers,
        own_addresses: Vec<SocketAddr>,
        multicast_address: Option<Ipv4Addr>,
        metrics: Arc<DnsMetrics>,
    ) -> Self {
        let servers = ServerSelector {
            upstream,
            own_addresses,
            failures: RefCell::default(),
            multicast_address,
            multicast_permits: Semaphore::new(MAX_MULTICAST_LOOKUPS),
        };
        Self {
            servers: Rc::new(servers),
            cache: RefCell::default(),
            pending_lookups: RefCell::default(),
            metrics,
        }
    }

    pub(crate) fn cached_response(&self, key: &[u8]) -> Option<AgedResponse> {
        let response = self.cache.borrow().get(key, Instant::now());
        if response.is_some() {
            self.metrics.cache_hits.increment();
        }
        response
    }

    pub(crate) fn clear_cache(&self) {
        self.cache.borrow_mut().clear();
        // Their responses may come from the wrong servers, so only the clients that already wait get them.
        self.pending_lookups.borrow_mut().clear();
    }

    /// Returns the cached response to a query, or asks `stub_servers` or, if there are none, the upstream servers.
    pub(crate) async fn resolve(
        &self,
        query: &DnsQuery,
        stub_servers: Option<Arc<[SocketAddr]>>,
    ) -> Result<AgedResponse, ForwardError> {
        let key = query.cache_key();
        if let Some(response) = self.cached_response(&key) {
            return Ok(response);
        }
        let is_stub_domain = stub_servers.is_some();
        let pending_lookup = self.pending_lookups.borrow().get(&key).cloned();
        let lookup = pending_lookup.unwrap_or_else(|| {
            self.metrics.cache_misses.increment();
            let (servers, query) = (self.servers.clone(), query.clone());
            let lookup = async move { servers.look_up(&query, stub_servers).await };
            let lookup = lookup.boxed_local().shared();
            self.pending_lookups.borrow_mut().insert(key.clone(), lookup.clone());
            lookup
        });
        // `ptr_eq` is always false for a handle that has returned its result, so a clone is awaited.
        let result = lookup.clone().await;
        // Only the first client that gets here still finds the lookup. After `clear_cache`, the key can belong to a
        // newer one.
        let is_pending = self.pending_lookups.borrow().get(&key).is_some_and(|other| other.ptr_eq(&lookup));
        if is_pending {
            self.pending_lookups.borrow_mut().remove(&key);
            if !is_stub_domain && result.as_deref().ok().is_none_or(is_error_response) {
                self.metrics.upstream.record_failure(query);
            }
            if let Ok(response) = &result {
                self.cache.borrow_mut().insert(key, response.clone(), Instant::now());
            }
        }
        result.map(|response| AgedResponse { response, age: 0 })
    }
}

/// Selects the servers for a query.
struct ServerSelector {
    upstream: UpstreamServers,
    own_addresses: Vec<SocketAddr>,
    /// The servers that did not respond recently.
    failures: RefCell<HashMap<SocketAddr, ServerFailures>>,
    multicast_address: Option<Ipv4Addr>,
    multicast_permits: Semaphore,
}

struct ServerFailures {
    /// The number of queries since the server's last response.
    missed_queries: u32,
    last_missed_at: Instant,
}

impl ServerSelector {
    /// Returns the servers in the order in which they are asked, without this server itself. Servers that failed
    /// recently come last.
    fn ordered_servers(&self, stub_servers: Option<Arc<[SocketAddr]>>) -> Vec<SocketAddr> {
        let mut servers = match (stub_servers, &self.upstream) {
            (Some(servers), _) => servers.to_vec(),
            (None, UpstreamServers::Fixed(servers)) => servers.clone(),
            (None, UpstreamServers::FromNode(read_servers)) => read_servers(),
        };
        servers.retain(|server| !is_own_address(server, &self.own_addresses));
        let mut failures = self.failures.borrow_mut();
        failures.retain(|_, failures| failures.last_missed_at.elapsed() < FAILED_SERVER_BACKOFF);
        let has_failed = |failures: &ServerFailures| failures.missed_queries >= MAX_MISSED_QUERIES;
        servers.sort_by_key(|server| failures.get(server).is_some_and(has_failed));
        servers
    }

    fn record_missed_queries(&self, server: SocketAddr, count: u32) {
        let mut failures = self.failures.borrow_mut();
        let earlier_count = failures.get(&server).map_or(0, |failures| failures.missed_queries);
        let missed_queries = earlier_count.saturating_add(count);
        failures.insert(server, ServerFailures { missed_queries, last_missed_at: Instant::now() });
    }

    /// Asks the servers, and for a name such as `printer.local` also the machines of the LAN. The servers come first, because
    /// some networks use that domain for their own records.
    async fn look_up(&self, query: &DnsQuery, stub_servers: Option<Arc<[SocketAddr]>>) -> LookupResult {
        let Some((own_address, name)) = self.multicast_address.zip(query.name().filter(is_multicast_name))
        else {
            return self.ask_one_after_another(query, stub_servers).await;
        };
        // The IPv4 address is asked too. Otherwise each query for AAAA of a name with only that address would wait for the multicast.
        let address_query = address_query(&name).ok_or(ForwardError::NoResponse)?;
        let unicast = self.ask_one_after_another(query, stub_servers.clone()).shared();
        let unicast_address = match query.query_type() {
            RecordType::A => unicast.clone(),
            _ => self.ask_one_after_another(&address_query, stub_servers).shared(),
        };
        let results =
            join_all([unicast.clone(), unicast_address].map(|lookup| timeout(NEXT_SERVER_DELAY, lookup)))
                .await;
        if results.iter().flatten().flatten().any(|response| response.has_answers()) {
            return unicast.await;
        }
        let Ok(_permit) = timeout(MULTICAST_PERMIT_TIMEOUT, self.multicast_permits.acquire()).await else {
            // Without a multicast, the router's NXDOMAIN would be wrong for a device that exists.
            let response = unicast.await.ok().filter(|response| response.has_answers());
            return response.ok_or(ForwardError::NoResponse);
        };
        let addresses = look_up_by_multicast(own_address, &name).await.unwrap_or_default();
        if addresses.is_empty() {
            return unicast.await;
        }
        // Queries for other types learn only that the name exists. Many machines would ignore them.
        let mut message = Message::new(0, MessageType::Response, OpCode::Query);
        message.add_query(Query::query(name.clone(), query.query_type()));
        if query.query_type() == RecordType::A {
            message.add_answers(
                addresses.into_iter().map(|address| new_record(&name, RData::A(address.into()))),
            );
        }
        EncodedResponse::from_message(&message).map(Rc::new).ok_or(ForwardError::NoResponse)
    }

    /// Asks one server after another, and returns the first useful response. The queries to slow servers stay open while
    /// the next ones are asked.
    async fn ask_one_after_another(
        &self,
        query: &DnsQuery,
        stub_servers: Option<Arc<[SocketAddr]>>,
    ) -> LookupResult {
        let servers = self.ordered_servers(stub_servers);
        if servers.is_empty() {
            return Err(ForwardError::NoUpstream);
        }
        let ask = |server: SocketAddr| async move {
            let result = timeout(SERVER_TIMEOUT, query_server(server, query)).await;
            (server, result.unwrap_or_else(|elapsed| Err(elapsed.into())))
        };
        let (mut remaining_servers, mut open_queries) = (servers.into_iter(), FuturesUnordered::new());
        let mut silent_servers = Vec::new();
        let mut error_response = None;
        loop {
            if let Some(server) = remaining_servers.next() {
                silent_servers.push(server);
                open_queries.push(ask(server));
            }
            let finished_query = tokio::select! {
                biased;
                finished_query = open_queries.next() => finished_query,
                () = sleep(NEXT_SERVER_DELAY), if remaining_servers.len() > 0 => continue,
            };
            let Some((server, result)) = finished_query else { break };
            match result {
                // The next server may be able to answer: this one may have lost its own upstream server, or
                // refuse this client.
                Ok(response) if is_error_response(&response) => {
                    error_response.get_or_insert(response);
                }
                Ok(response) => {
                    for earlier_server in silent_servers.into_iter().take_while(|other| *other != server) {
                        self.record_missed_queries(earlier_server, 1);
                    }
                    self.failures.borrow_mut().remove(&server);
                    return Ok(Rc::new(response.into_relayed()));
                }
                Err(error) => {
                    tracing::debug!(%server, %error, "upstream server failed");
                    self.record_missed_queries(server, MAX_MISSED_QUERIES);
                }
            }
            silent_servers.retain(|other| *other != server);
        }
        error_response.map(|response| Rc::new(response.into_relayed())).ok_or(ForwardError::NoResponse)
    }
}

/// A server that resolves no names outside the cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct FailedProbe {
    pub server: SocketAddr,
    /// The code of its response, such as `REFUSED`. `None` if the server did not respond.
    pub response_code: Option<&'static str>,
}

/// Succeeds if one of the servers resolves names outside the cluster.
pub async fn probe_upstream_servers(
    servers: &[SocketAddr],
    metrics: &DnsMetrics,
) -> Result<(), Vec<FailedProbe>> {
    let queries = &metrics.upstream.probe_queries();
    let probes = servers.iter().map(|&server| async move {
        let probes =
            queries.iter().map(|query| timeout(SERVER_TIMEOUT, query_server_once(server, query, false)));
        let responses = Vec::from_iter(join_all(probes).await.into_iter().flatten().flatten());
        let response_code = responses.last().map(|response| response_code_name(response.code));
        responses.iter().all(is_error_response).then_some(FailedProbe { server, response_code })
    });
    join_all(probes).await.into_iter().collect::<Option<_>>().map_or(Ok(()), Err)
}

/// Returns the addresses from the first server that answers, or `None` if no server answers.
pub async fn look_up_ipv4_addresses(servers: &[SocketAddr], host: &str) -> Option<Vec<Ipv4Addr>> {
    let query = address_query(&Name::from_ascii(host).ok()?)?;
    for server in servers {
        if let Ok(Ok(response)) = timeout(SERVER_TIMEOUT, query_server_once(*server, &query, false)).await
            && !is_error_response(&response)
        {
            let packet =
                response.to_bytes(&query, ResponseOptions { max_len: UDP_BUFFER_LEN, age: 0, rotation: 0 });
            let records = decode_message(&packet)?.answers.into_iter();
            let addresses = records.filter_map(|record| match record.data {
                RData::A(address) => Some(address.0),
                _ => None,
            });
            return Some(addresses.collect());
        }
    }
    None
}

fn address_query(name: &Name) -> Option<DnsQuery> {
    Some(DnsQuery {
        id: 0,
        flags: 0,
        question: Query::query(name.clone(), RecordType::A).to_bytes().ok()?,
        edns: None,
    })
}

fn is_error_response(response: &EncodedResponse) -> bool {
    !matches!(response.code, ResponseCode::NoError | ResponseCode::NXDomain)
}

fn is_own_address(server: &SocketAddr, own_addresses: &[SocketAddr]) -> bool {
    own_addresses.iter().any(|own_address| {
        own_address == server
            || (own_address.port() == server.port()
                && own_address.ip().is_unspecified()
                && (server.ip().is_loopback() || server.ip().is_unspecified()))
    })
}

/// Sends a query. If the server does not understand EDNS, or does not respond, the query is repeated without
/// it: some routers drop queries with EDNS, and packets can get lost. A late response to the first query still counts.
async fn query_server(server: SocketAddr, query: &DnsQuery) -> io::Result<EncodedResponse> {
    let with_edns = async {
        let response = query_server_once(server, query, true).await?;
        match response.code {
            ResponseCode::FormErr | ResponseCode::NotImp => Err(io::Error::other("EDNS is not supported")),
            _ => Ok(response),
        }
    };
    let mut with_edns = with_edns.boxed_local();
    let without_edns = || query_server_once(server, query, false).boxed_local();
    match timeout(EDNS_TIMEOUT, &mut with_edns).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(_)) => without_edns().await,
        Err(_) => select_ok([with_edns, without_edns()]).await.map(|(response, _)| response),
    }
}

/// Sends a query over UDP, and again over TCP if the response was truncated.
async fn query_server_once(
    server: SocketAddr,
    query: &DnsQuery,
    with_edns: bool,
) -> io::Result<EncodedResponse> {
    let packet = encode_upstream_query(query, with_edns);
    let response = query_over_udp(server, &packet).await?;
    if !response.is_truncated() {
        return Ok(response);
    }
    // A server without TCP still gives a part of the records.
    Ok(query_over_tcp(server, &packet).await.unwrap_or(response))
}

/// Encodes a query with the question and the DNSSEC flags of a client.
fn encode_upstream_query(query: &DnsQuery, with_edns: bool) -> Vec<u8> {
    // The ID and the port of the new socket are random, which makes responses hard to forge.
    let id: u16 = rand::random();
    let flags = RECURSION_DESIRED | query.flags & (AUTHENTIC_DATA | CHECKING_DISABLED);
    let mut packet = Vec::with_capacity(HEADER_LEN + query.question.len() + OPT_RECORD_LEN);
    packet.extend([id, flags, 1, 0, 0, u16::from(with_edns)].iter().flat_map(|field| field.to_be_bytes()));
    packet.extend_from_slice(&query.question);
    if with_edns {
        packet.extend(encode_opt_record(0, query.edns.is_some_and(|edns| edns.is_dnssec_ok)));
    }
    packet
}

async fn query_over_udp(server: SocketAddr, packet: &[u8]) -> io::Result<EncodedResponse> {
    let local_address: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local_address).await?;
    socket.connect(server).await?;
    socket.send(packet).await?;
    let mut buffer = vec![0; UDP_BUFFER_LEN];
    for _ in 0..MAX_UNRELATED_PACKETS {
        let length = socket.recv(&mut buffer).await?;
        if let Some(response) = parse_response(packet, &buffer[..length]) {
            return Ok(response);
        }
    }
    Err(io::Error::other("received only unrelated responses"))
}

async fn query_over_tcp(server: SocketAddr, packet: &[u8]) -> io::Result<EncodedResponse> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(packet.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), packet].concat()).await?;
    let length = stream.read_u16().await?;
    let mut buffer = vec![0; usize::from(length)];
    stream.read_exact(&mut buffer).await?;
    parse_response(packet, &buffer).ok_or_else(|| io::Error::other("received an unrelated response"))
}

/// Parses a response. Returns `None` if it does not belong to the query.
fn parse_response(query: &[u8], message: &[u8]) -> Option<EncodedResponse> {
    let has_same_id = read_u16(message, 0)? == read_u16(query, 0)?;
    let is_response = read_u16(message, 2)? & IS_RESPONSE != 0;
    let response = EncodedResponse::from_wire(message).filter(|_| has_same_id && is_response)?;
    let has_same_question = match read_question(message) {
        Some(question) if read_u16(message, 4) == Some(1) => {
            read_question(query)?.eq_ignore_ascii_case(question)
        }
        // Old servers omit a question that they do not understand.
        _ => is_error_response(&response),
    };
    has_same_question.then_some(response)
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use hickory_proto::rr::{RData, Record, RecordType, rdata::A};
    use tokio::sync::oneshot;

    use super::*;
    use crate::wire::tests::{parse_query, query_message};

    /// Adds a pending lookup that succeeds when the returned sender is used.
    fn add_pending_lookup(forwarder: &UpstreamForwarder, query: &DnsQuery) -> oneshot::Sender<()> {
        let mut message = query_message("git.corp.example.", RecordType::A);
        let name = message.queries[0].name().clone();
        message.add_answer(Record::from_rdata(name, 300, RData::A(A::new(192, 0, 2, 1))));
        let result: LookupResult = Ok(Rc::new(EncodedResponse::from_message(&message).unwrap()));
        let (sender, receiver) = oneshot::channel::<()>();
        let lookup = receiver.map(move |_| result).boxed_local().shared();
        forwarder.pending_lookups.borrow_mut().insert(query.cache_key(), lookup);
        sender
    }

    /// Returns whether a name in `.local` is resolved while no multicast is possible, and the only server is slow.
    async fn is_resolved_by_slow_server(has_record: bool) -> bool {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let upstream = UpstreamServers::Fixed(vec![socket.local_addr().unwrap()]);
        let forwarder =
            UpstreamForwarder::new(upstream, Vec::new(), Some(Ipv4Addr::LOCALHOST), Arc::default());
        forwarder.servers.multicast_permits.forget_permits(MAX_MULTICAST_LOOKUPS);
        let message = query_message("nas.local.", RecordType::A);
        let answer_late = async {
            let mut buffer = [0; UDP_BUFFER_LEN];
            let (_, client) = socket.recv_from(&mut buffer).await.unwrap();
            let id = read_u16(&buffer, 0).unwrap();
            let mut response = Message::new(id, MessageType::Response, OpCode::Query);
            response.add_query(message.queries[0].clone());
            let record = new_record(message.queries[0].name(), RData::A(A::new(192, 0, 2, 1)));
            response.add_answers(has_record.then_some(record));
            sleep(2 * NEXT_SERVER_DELAY).await;
            socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
        };
        let query = parse_query(&message);
        tokio::join!(forwarder.resolve(&query, None), answer_late).0.is_ok()
    }

    #[tokio::test]
    async fn only_records_of_a_slow_server_replace_a_multicast() {
        let results = tokio::join!(is_resolved_by_slow_server(true), is_resolved_by_slow_server(false));
        assert_eq!(results, (true, false));
    }

    #[test]
    fn lookup_that_started_before_the_cache_was_cleared_is_not_cached() {
        let query = parse_query(&query_message("git.corp.example.", RecordType::A));
        for has_newer_lookup in [false, true] {
            let upstream = UpstreamServers::Fixed(Vec::new());
            let forwarder = UpstreamForwarder::new(upstream, Vec::new(), None, Arc::default());
            let is_cached = || forwarder.cached_response(&query.cache_key()).is_some();
            let old_lookup = add_pending_lookup(&forwarder, &query);
            let mut client = pin!(forwarder.resolve(&query, None));
            assert!(client.as_mut().now_or_never().is_none());
            forwarder.clear_cache();
            let newer_lookup = has_newer_lookup.then(|| add_pending_lookup(&forwarder, &query));
            old_lookup.send(()).unwrap();
            client.now_or_never().unwrap().unwrap();
            assert!(!is_cached(), "has_newer_lookup={has_newer_lookup}");
            if let Some(newer_lookup) = newer_lookup {
                newer_lookup.send(()).unwrap();
                forwarder.resolve(&query, None).now_or_never().unwrap().unwrap();
                assert!(is_cached());
            }
        }
    }
}
