//! Builds the response to each query, from local names or with the help of upstream servers.

use std::{
    cell::RefCell,
    collections::HashMap,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query, ResponseCode},
    rr::{Name, RData, Record, rdata::CNAME},
};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

use crate::{
    DnsMetrics,
    custom_names::parse_name,
    encoded_response::{EncodedResponse, ResponseOptions},
    local_names::{LocalNames, NameUpdate},
    metrics::QueryTransport,
    resolver::{LocalAnswer, Resolution, UpstreamQuestion, new_record, rename_records, resolve_question},
    response_cache::AgedResponse,
    upstream_forwarder::{ForwardError, UpstreamForwarder},
    wire::{DnsQuery, ReceivedPacket, decode_message, parse_packet},
};

/// Maximum number of queries that wait for an answer. Further ones get the response SERVFAIL at once.
const MAX_WAITING_QUERIES: usize = 512;
/// How long a query for a cluster name waits until the Services are known. Clients wait for five seconds, so a restart of
/// the agent causes no error.
const MAX_ZONE_DELAY: Duration = Duration::from_secs(3);
/// Maximum number of questions whose answers from local names are cached.
const MAX_PREPARED_ANSWERS: usize = 2048;
const MAX_TCP_MESSAGE_LEN: usize = 65_535;

/// How to respond to a received packet.
pub(crate) enum QueryAction {
    Ignore,
    Respond(Vec<u8>),
    /// Call [`QueryHandler::answer_later`].
    AnswerLater(Box<ReceivedQuery>),
}

pub(crate) struct ReceivedQuery {
    query: DnsQuery,
    /// The maximum length of the response in bytes.
    max_len: usize,
    received_at: Instant,
}

/// What local names say about a question. It is cached until they change.
enum PreparedAnswer {
    Complete(EncodedResponse),
    /// The Services are not known yet.
    Unavailable,
    /// Ask these servers, or else the upstream servers.
    AskUpstream(Option<Arc<[SocketAddr]>>),
    /// The response begins with these CNAME records, if any. The answer to another question completes it.
    FollowAlias {
        records: Vec<Record>,
        question: Box<UpstreamQuestion>,
    },
    /// A pod has looked up a name without a dot, such as `nas`, and has reached the last domain of its search path.
    SearchNodeDomains {
        short_name: Name,
        not_found: EncodedResponse,
    },
}

/// The state of the server. One thread uses it, so it needs no locks.
pub(crate) struct QueryHandler {
    names: RefCell<LocalNames>,
    is_zone_complete: watch::Sender<bool>,
    /// Answers by the cache keys of their queries.
    prepared_answers: RefCell<HashMap<Vec<u8>, Rc<PreparedAnswer>>>,
    forwarder: UpstreamForwarder,
    read_search_domains: fn() -> Vec<String>,
    waiting_permits: Semaphore,
    metrics: Arc<DnsMetrics>,
}

impl QueryHandler {
    pub(crate) fn new(
        names: LocalNames,
        forwarder: UpstreamForwarder,
        read_search_domains: fn() -> Vec<String>,
        metrics: Arc<DnsMetrics>,
    ) -> Self {
        Self {
            is_zone_complete: watch::Sender::new(names.is_zone_complete),
            names: RefCell::new(names),
            prepared_answers: RefCell::default(),
            forwarder,
            read_search_domains,
            waiting_permits: Semaphore::new(MAX_WAITING_QUERIES),
            metrics,
        }
    }

    pub(crate) fn apply_update(&self, update: NameUpdate) {
        if let NameUpdate::ConfigMap(_) = update {
            // Another server may now be responsible for the cached names.
            self.forwarder.clear_cache();
        }
        let mut names = self.names.borrow_mut();
        names.apply(update);
        self.prepared_answers.borrow_mut().clear();
        // The queries that wait for this must not wake up for each of thousands of updates.
        self.is_zone_complete.send_if_modified(|is_complete| {
            std::mem::replace(is_complete, names.is_zone_complete) != names.is_zone_complete
        });
    }

    pub(crate) fn handle_packet(&self, packet: &[u8], transport: QueryTransport) -> QueryAction {
        let received_at = Instant::now();
        let max_len = |query: &DnsQuery| match transport {
            QueryTransport::Udp => query.max_udp_response_len(),
            QueryTransport::Tcp => MAX_TCP_MESSAGE_LEN,
        };
        let query = match parse_packet(packet) {
            ReceivedPacket::Ignored => return QueryAction::Ignore,
            ReceivedPacket::InvalidQuery(query, code) => {
                let query = ReceivedQuery { max_len: max_len(&query), query, received_at };
                let response = EncodedResponse::without_records(code);
                return QueryAction::Respond(self.finish_response(&query, &response, 0));
            }
            ReceivedPacket::Query(query) => ReceivedQuery { max_len: max_len(&query), query, received_at },
        };
        self.metrics.record_query(transport, query.query.query_type());
        let key = query.query.cache_key();
        match &*self.prepare_answer(&query.query, &key) {
            PreparedAnswer::Complete(response) => {
                return QueryAction::Respond(self.finish_response(&query, response, 0));
            }
            PreparedAnswer::AskUpstream(_) => {
                if let Some(AgedResponse { response, age }) = self.forwarder.cached_response(&key) {
                    return QueryAction::Respond(self.finish_response(&query, &response, age));
                }
            }
            _ => {}
        }
        QueryAction::AnswerLater(Box::new(query))
    }

    /// Encodes a response and counts it.
    fn finish_response(&self, received: &ReceivedQuery, response: &EncodedResponse, age: u32) -> Vec<u8> {
        let ReceivedQuery { query, max_len, received_at } = received;
        let options = ResponseOptions { max_len: *max_len, age, rotation: usize::from(query.id) };
        let bytes = response.to_bytes(query, options);
        self.metrics.record_response(response.code, received_at.elapsed());
        bytes
    }

    fn prepare_answer(&self, query: &DnsQuery, key: &[u8]) -> Rc<PreparedAnswer> {
        if let Some(answer) = self.prepared_answers.borrow().get(key) {
            return answer.clone();
        }
        let answer = Rc::new(self.resolve_locally(query));
        let mut prepared_answers = self.prepared_answers.borrow_mut();
        if prepared_answers.len() >= MAX_PREPARED_ANSWERS {
            prepared_answers.clear();
        }
        prepared_answers.insert(key.to_owned(), answer.clone());
        answer
    }

    fn resolve_locally(&self, query: &DnsQuery) -> PreparedAnswer {
        let without_records = |code| PreparedAnswer::Complete(EncodedResponse::without_records(code));
        let Some(name) = query.name() else { return without_records(ResponseCode::FormErr) };
        let names = self.names.borrow();
        match resolve_question(&names, &name, query.query_type()) {
            Resolution::AskUpstream => PreparedAnswer::AskUpstream(names.find_stub_servers(&name)),
            Resolution::Unavailable => PreparedAnswer::Unavailable,
            Resolution::Local(LocalAnswer { records, upstream_question: Some(question), .. }) => {
                PreparedAnswer::FollowAlias { records, question }
            }
            Resolution::Local(answer) => {
                let mut message = new_response(&name, query, answer.code);
                message.answers = answer.records;
                message.authorities = answer.authority;
                message.additionals = answer.additional;
                let is_unknown = answer.code == ResponseCode::NXDomain && message.answers.is_empty();
                match (
                    EncodedResponse::from_message(&message),
                    names.find_short_name(&name).filter(|_| is_unknown),
                ) {
                    (Some(not_found), Some(short_name)) => {
                        PreparedAnswer::SearchNodeDomains { short_name, not_found }
                    }
                    (Some(response), None) => PreparedAnswer::Complete(response),
                    (None, _) => without_records(ResponseCode::ServFail),
                }
            }
        }
    }

    /// Returns the response to a query when the Services are known, or when an upstream server has answered.
    pub(crate) async fn answer_later(&self, received: &ReceivedQuery) -> Vec<u8> {
        let result = match self.waiting_permits.try_acquire() {
            Ok(_permit) => self.wait_for_answer(&received.query).await,
            Err(_) => Err(ForwardError::NoResponse),
        };
        let AgedResponse { response, age } = result.unwrap_or_else(|error| {
            AgedResponse::new(EncodedResponse::without_records(match error {
                ForwardError::NoUpstream => ResponseCode::Refused,
                ForwardError::NoResponse => ResponseCode::ServFail,
            }))
        });
        self.finish_response(received, &response, age)
    }

    async fn wait_for_answer(&self, query: &DnsQuery) -> Result<AgedResponse, ForwardError> {
        let key = query.cache_key();
        let mut answer = self.prepare_answer(query, &key);
        if let PreparedAnswer::Unavailable = &*answer {
            // If this takes too long, the answer is still unavailable.
            let _ = timeout(
                MAX_ZONE_DELAY,
                self.is_zone_complete.subscribe().wait_for(|is_complete| *is_complete),
            )
            .await;
            answer = self.prepare_answer(query, &key);
        }
        match &*answer {
            PreparedAnswer::Complete(response) => Ok(AgedResponse::new(response.clone())),
            PreparedAnswer::Unavailable => Err(ForwardError::NoResponse),
            PreparedAnswer::AskUpstream(servers) => self.resolve_upstream(query, servers.clone()).await,
            PreparedAnswer::FollowAlias { records, question } => {
                let response = self.follow_alias(query, records, question).await;
                response.map(AgedResponse::new).ok_or(ForwardError::NoResponse)
            }
            PreparedAnswer::SearchNodeDomains { short_name, not_found } => {
                let response = self.search_node_domains(query, short_name).await;
                Ok(AgedResponse::new(response.unwrap_or_else(|| not_found.clone())))
            }
        }
    }

    /// Answers with an alias for the name in the first search domain of the node that has the name.
    ///
    /// Upstream adds these domains to the search path of pods. With `ndots:5`, pods then try `github.com.lan` before
    /// `github.com`. That doubles the queries, and a wildcard record in such a domain captures every outside name.
    async fn search_node_domains(&self, query: &DnsQuery, short_name: &Name) -> Option<EncodedResponse> {
        let name = query.name()?;
        for domain in (self.read_search_domains)().iter().filter_map(|domain| parse_name(domain)) {
            // The pod has already tried the cluster's domains.
            if domain.is_root() || name.base_name().zone_of(&domain) {
                continue;
            }
            let Ok(target) = short_name.clone().append_domain(&domain) else { continue };
            let target_query = query.with_name(&target)?;
            if let Ok(found) = Box::pin(self.wait_for_answer(&target_query)).await
                && found.response.code == ResponseCode::NoError
            {
                let mut message = new_response(&name, query, ResponseCode::NoError);
                message.add_answer(new_record(&name, RData::CNAME(CNAME(target))));
                message.add_answers(decode_response(&found, &target_query)?.answers);
                return EncodedResponse::from_message(&message);
            }
        }
        None
    }

    async fn resolve_upstream(
        &self,
        query: &DnsQuery,
        servers: Option<Arc<[SocketAddr]>>,
    ) -> Result<AgedResponse, ForwardError> {
        self.forwarder.resolve(query, servers).await.inspect_err(|error| {
            let name = query.name().map(tracing::field::display);
            tracing::debug!(%error, name, "cannot resolve name");
        })
    }

    /// Adds the records of an alias's target to the CNAME records that lead to it. There are none after a rewrite rule.
    async fn follow_alias(
        &self,
        query: &DnsQuery,
        cname_records: &[Record],
        question: &UpstreamQuestion,
    ) -> Option<EncodedResponse> {
        let target_query = query.with_name(&question.name)?;
        // Without an error, some clients would conclude that the target does not exist.
        let response = self
            .resolve_upstream(&target_query, question.servers.clone())
            .await
            .unwrap_or_else(|_| AgedResponse::new(EncodedResponse::without_records(ResponseCode::ServFail)));
        let mut upstream_message = decode_response(&response, &target_query)?;
        rename_records(&mut upstream_message.answers, &question.name, &question.owner);
        let mut message = new_response(&query.name()?, query, response.response.code);
        message.answers = [cname_records, &upstream_message.answers].concat();
        message.authorities = upstream_message.authorities;
        EncodedResponse::from_message(&message)
    }
}

fn decode_response(AgedResponse { response, age }: &AgedResponse, query: &DnsQuery) -> Option<Message> {
    decode_message(
        &response.to_bytes(query, ResponseOptions { max_len: MAX_TCP_MESSAGE_LEN, age: *age, rotation: 0 }),
    )
}

/// Builds an authoritative response without records.
fn new_response(name: &Name, query: &DnsQuery, code: ResponseCode) -> Message {
    let mut message = Message::new(query.id, MessageType::Response, OpCode::Query);
    message.metadata.authoritative = true;
    message.metadata.response_code = code;
    message.add_query(Query::query(name.clone(), query.query_type()));
    message
}

#[cfg(test)]
pub(crate) mod tests;
