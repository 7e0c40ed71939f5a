//! An authoritative name server with wildcards, CNAME records and referrals.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use hickory_proto::{
    op::{Message, ResponseCode},
    rr::{
        Name, RData, Record, RecordType,
        rdata::{CNAME, NS, SOA, TXT},
    },
};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, UdpSocket},
    task::JoinSet,
};

use crate::{
    records::{ip_address, name_and_parents, parse_name, target_names, txt_value},
    transport::{read_tcp_message, write_tcp_message},
};

const MAX_UDP_LEN: usize = 512;

#[derive(Default)]
pub(crate) struct ZoneData {
    pub(crate) records: Vec<Record>,
    pub(crate) offers_recursion: bool,
    /// Answers for names outside of its zones with SERVFAIL, as a resolver does for a broken domain.
    pub(crate) fails_other_names: bool,
    /// The TTL of new records.
    pub(crate) ttl: u32,
}

impl ZoneData {
    pub(crate) fn add(&mut self, name: &str, data: RData) {
        self.records.push(Record::from_rdata(parse_name(name).unwrap(), self.ttl, data));
    }

    pub(crate) fn add_txt(&mut self, name: &str, value: &str) {
        self.add(name, RData::TXT(TXT::try_from(value.to_owned()).expect("a short value")));
    }

    pub(crate) fn add_name_server(&mut self, zone: &str, host: &str, address: IpAddr) {
        self.add(zone, RData::NS(NS(parse_name(host).unwrap())));
        self.add(host, address.into());
    }

    pub(crate) fn remove(&mut self, name: &str, record_type: RecordType) {
        let name = parse_name(name).unwrap();
        self.records.retain(|record| record.name != name || record.record_type() != record_type);
    }

    /// Returns the records of the name, or else of the closest wildcard.
    fn find(&self, name: &Name, record_type: RecordType) -> Vec<Record> {
        let wildcards = name_and_parents(name).into_iter().map(Name::into_wildcard);
        let mut owners = [name.clone()].into_iter().chain(wildcards);
        let owner = owners.find(|owner| self.records.iter().any(|record| record.name == *owner));
        let records = self.records.iter().filter(|record| Some(&record.name) == owner.as_ref());
        let records = records.filter(|record| record.record_type() == record_type);
        records.map(|record| Record::from_rdata(name.clone(), record.ttl, record.data.clone())).collect()
    }

    pub(crate) fn respond(&self, packet: &[u8]) -> Message {
        let request = Message::from_vec(packet).unwrap();
        let (mut name, record_type) = (request.queries[0].name.clone(), request.queries[0].query_type);
        let mut response = Message::response(request.id, request.op_code);
        response.queries = request.queries;
        response.metadata.recursion_available = self.offers_recursion;
        let has = |name: &Name, record_type| !self.find(name, record_type).is_empty();
        let names = name_and_parents(&name);
        match names.iter().find(|zone| has(zone, RecordType::NS) || has(zone, RecordType::SOA)) {
            None if self.fails_other_names => response.metadata.response_code = ResponseCode::ServFail,
            None => response.metadata.response_code = ResponseCode::Refused,
            Some(zone) if !has(zone, RecordType::SOA) => {
                response.authorities = self.find(zone, RecordType::NS);
                response.additionals =
                    self.records.iter().filter(|record| ip_address(record).is_some()).cloned().collect();
            }
            Some(_) => {
                response.metadata.authoritative = true;
                while record_type != RecordType::CNAME && response.answers.len() < 8 {
                    let aliases = self.find(&name, RecordType::CNAME);
                    let Some(target) = target_names(&aliases, &name, RecordType::CNAME).pop() else { break };
                    response.answers.extend(aliases);
                    name = target;
                }
                response.answers.extend(self.find(&name, record_type));
            }
        }
        response
    }
}

pub struct MockNameServer {
    pub address: SocketAddr,
    pub(crate) data: Arc<Mutex<ZoneData>>,
    _tasks: JoinSet<()>,
}

impl MockNameServer {
    /// Serves `zones` over UDP and TCP. The port 0 selects a free port.
    pub async fn start(address: SocketAddr, zones: &[&str]) -> Self {
        let (listener, socket) = loop {
            let listener = TcpListener::bind(address).await.unwrap();
            match UdpSocket::bind(listener.local_addr().unwrap()).await {
                Ok(socket) => break (listener, socket),
                Err(error) => assert!(address.port() == 0, "cannot bind {address}: {error}"),
            }
        };
        let address = socket.local_addr().unwrap();
        let mut data = ZoneData::default();
        for zone in zones {
            data.add(zone, RData::SOA(SOA::new(Name::root(), Name::root(), 1, 60, 60, 60, 0)));
            data.add_name_server(zone, &format!("ns.{zone}"), address.ip());
        }
        let data = Arc::new(Mutex::new(data));
        let mut tasks = JoinSet::new();
        tasks.spawn(serve_udp(socket, data.clone()));
        tasks.spawn(serve_tcp(listener, data.clone()));
        Self { address, data, _tasks: tasks }
    }

    pub fn add_address(&self, name: &str, address: IpAddr) {
        self.data.lock().add(name, address.into());
    }

    pub fn add_cname(&self, name: &str, target: &str) {
        self.data.lock().add(name, RData::CNAME(CNAME(parse_name(target).unwrap())));
    }

    pub fn add_txt(&self, name: &str, value: &str) {
        self.data.lock().add_txt(name, value);
    }

    pub fn txt_values(&self, name: &str) -> Vec<String> {
        self.data
            .lock()
            .find(&parse_name(name).unwrap(), RecordType::TXT)
            .iter()
            .filter_map(txt_value)
            .collect()
    }
}

async fn serve_udp(socket: UdpSocket, data: Arc<Mutex<ZoneData>>) {
    let mut buffer = [0; 4096];
    while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
        let response = data.lock().respond(&buffer[..length]);
        let is_too_long = response.to_vec().unwrap().len() > MAX_UDP_LEN;
        let response = if is_too_long { response.truncate() } else { response };
        let _ = socket.send_to(&response.to_vec().unwrap(), client).await;
    }
}

async fn serve_tcp(listener: TcpListener, data: Arc<Mutex<ZoneData>>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        if let Ok(packet) = read_tcp_message(&mut stream).await {
            let response = data.lock().respond(&packet);
            let _ = write_tcp_message(&mut stream, &response.to_vec().unwrap()).await;
        }
    }
}
