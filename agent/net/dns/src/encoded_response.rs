//! Responses in wire format, which can be sent to many clients. It does no I/O.
//!
//! With the types of `hickory_proto`, a forwarded response would be decoded, and encoded again for each client.

use hickory_proto::op::{Message, ResponseCode};

use crate::wire::{
    AUTHENTIC_DATA, AUTHORITATIVE, CHECKING_DISABLED, DnsQuery, HEADER_LEN, IS_RESPONSE, OP_CODE_MASK,
    OPT_RECORD, OPT_RECORD_LEN, RECURSION_AVAILABLE, RECURSION_DESIRED, TRUNCATED, encode_opt_record,
    read_counts, read_question, read_record, read_u16,
};

const RESPONSE_CODE_MASK: u16 = 0x000f;
/// The start of a record whose name is that of the question: a pointer to its offset.
const QUESTION_NAME_POINTER: [u8; 2] = [0xc0, 12];
const A_RECORD: u16 = 1;
const SOA_RECORD: u16 = 6;
const AAAA_RECORD: u16 = 28;
/// The maximum time in seconds for which a response is cached.
const MAX_CACHE_TTL: u32 = 300;
/// The same for responses that a name or a record does not exist.
const MAX_NEGATIVE_CACHE_TTL: u32 = 30;
/// The time in seconds for negative responses without an SOA record, which dnsmasq and Pi-hole send for their own domains.
const DEFAULT_NEGATIVE_CACHE_TTL: u32 = 5;
/// The time in seconds for errors (RFC 9520) and for records with the TTL 0. Without it, one busy pod could get its node
/// blocked: Pi-hole allows 1,000 queries in a minute.
const MIN_CACHE_TTL: u32 = 1;

/// The response code, flags and records of a response. Names in the records can refer to the question, so they fit
/// each query with the same question, also if it has other upper and lower case letters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EncodedResponse {
    pub(crate) code: ResponseCode,
    /// The flags that do not depend on the query.
    flags: u16,
    answers: Section,
    authorities: Section,
    additionals: Section,
    records: Vec<u8>,
    /// The length of each answer, if they are addresses of the question's name. Their order can then change.
    address_record_len: Option<usize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Section {
    count: u16,
    /// The offset after the section in the encoded records.
    end: usize,
}

/// What differs between the responses to queries with the same question.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResponseOptions {
    /// The maximum length of the response in bytes.
    pub(crate) max_len: usize,
    /// The number of seconds by which the TTLs have decreased.
    pub(crate) age: u32,
    /// The number of addresses to move to the end, because many clients use only the first one.
    pub(crate) rotation: usize,
}

impl EncodedResponse {
    pub(crate) fn without_records(code: ResponseCode) -> Self {
        Self { code, ..Self::default() }
    }

    /// Encodes a response. Its question must be that of the queries.
    pub(crate) fn from_message(message: &Message) -> Option<Self> {
        Self::from_wire(&message.to_vec().ok()?)
    }

    /// Reads a response. Returns `None` if it is invalid.
    pub(crate) fn from_wire(message: &[u8]) -> Option<Self> {
        let flags = read_u16(message, 2)?;
        let [question_count, record_counts @ ..] = read_counts(message)?;
        let records_start = match question_count {
            0 => HEADER_LEN,
            1 => HEADER_LEN + read_question(message)?.len(),
            _ => return None,
        };
        let (mut position, mut code_high) = (records_start, None);
        let mut sections = [Section::default(); 3];
        for (section, count) in sections.iter_mut().zip(record_counts) {
            for _ in 0..count {
                // An OPT record belongs to one message only. Records after it, which are rare and optional, are left
                // out, because their names could refer to other offsets.
                if code_high.is_some() {
                    break;
                }
                let record = read_record(message, position)?;
                if record.record_type == OPT_RECORD {
                    let [high_bits, ..] = record.ttl.to_be_bytes();
                    code_high = Some(high_bits);
                } else {
                    section.count += 1;
                    position = record.end;
                }
            }
            section.end = position - records_start;
        }
        // Without the question, the names of the records have other offsets.
        if question_count == 0 && position != records_start {
            return None;
        }
        let [_, code_low] = (flags & RESPONSE_CODE_MASK).to_be_bytes();
        let [answers, authorities, additionals] = sections;
        let records = message[records_start..position].to_vec();
        Some(Self {
            code: ResponseCode::from(code_high.unwrap_or_default(), code_low),
            flags: flags & (AUTHORITATIVE | TRUNCATED | AUTHENTIC_DATA),
            address_record_len: find_address_record_len(&records[..answers.end], answers.count),
            answers,
            authorities,
            additionals,
            records,
        })
    }

    pub(crate) fn has_answers(&self) -> bool {
        self.answers.count > 0
    }

    pub(crate) fn is_truncated(&self) -> bool {
        self.flags & TRUNCATED != 0
    }

    /// Changes the response of an upstream server, which may be authoritative, into one of this server.
    pub(crate) fn into_relayed(self) -> Self {
        Self { flags: self.flags & !AUTHORITATIVE, ..self }
    }

    /// The response to `query`. Records are left out if it would be too long.
    pub(crate) fn to_bytes(&self, query: &DnsQuery, options: ResponseOptions) -> Vec<u8> {
        let opt_len = if query.edns.is_some() { OPT_RECORD_LEN } else { 0 };
        let fixed_len = HEADER_LEN + query.question.len() + opt_len;
        let fitting_records = self.select_records(options.max_len.saturating_sub(fixed_len));
        let mut flags = IS_RESPONSE | RECURSION_AVAILABLE | self.flags | u16::from(self.code.low());
        flags |= query.flags & (OP_CODE_MASK | RECURSION_DESIRED | CHECKING_DISABLED);
        if fitting_records.is_truncated {
            flags |= TRUNCATED;
        }
        let [answer_count, authority_count, additional_count] = fitting_records.counts;
        let header = [
            query.id,
            flags,
            u16::from(!query.question.is_empty()),
            answer_count,
            authority_count,
            additional_count + u16::from(query.edns.is_some()),
        ];
        let mut message = Vec::with_capacity(fixed_len + fitting_records.end);
        message.extend(header.iter().flat_map(|field| field.to_be_bytes()));
        message.extend_from_slice(&query.question);
        let records_start = message.len();
        message.extend_from_slice(&self.records[..fitting_records.end]);
        if let Some(record_len) = self.address_record_len.filter(|_| answer_count > 1) {
            let answer_count = usize::from(answer_count);
            let answers = &mut message[records_start..records_start + answer_count * record_len];
            answers.rotate_left(options.rotation % answer_count * record_len);
        }
        if options.age > 0 {
            reduce_ttls(&mut message, records_start, options.age);
        }
        if let Some(edns) = query.edns {
            message.extend(encode_opt_record(self.code.high(), edns.is_dnssec_ok));
        }
        message
    }

    /// Selects the records that fit into `max_len` bytes.
    fn select_records(&self, max_len: usize) -> FittingRecords {
        let [answers, authorities, additionals] = [self.answers, self.authorities, self.additionals];
        let counts = [answers.count, authorities.count, additionals.count];
        if additionals.end <= max_len {
            return FittingRecords { counts, end: additionals.end, is_truncated: false };
        }
        // Additional records are optional, and so are authority records if there is an answer. They are left out
        // first, and without the truncation flag.
        let (required_count, required_end) =
            if answers.count > 0 { (0, answers.end) } else { (authorities.count, authorities.end) };
        if required_end <= max_len {
            let counts = [answers.count, required_count, 0];
            return FittingRecords { counts, end: required_end, is_truncated: false };
        }
        // Some clients, such as musl before 1.2.4, never retry with TCP, so a part of the answers is better than
        // none.
        let (mut answer_count, mut end) = (0, 0);
        while let Some(record) = read_record(&self.records, end)
            && record.end <= max_len.min(answers.end)
        {
            (answer_count, end) = (answer_count + 1, record.end);
        }
        FittingRecords { counts: [answer_count, 0, 0], end, is_truncated: true }
    }

    /// For how many seconds the response can be cached. `None` if it must not be cached.
    pub(crate) fn cache_ttl(&self) -> Option<u32> {
        if self.is_truncated() {
            return None;
        }
        if !matches!(self.code, ResponseCode::NoError | ResponseCode::NXDomain) {
            return Some(MIN_CACHE_TTL);
        }
        let (mut ttl, mut position) = (None::<u32>, 0);
        while position < self.authorities.end {
            let record = read_record(&self.records, position)?;
            let is_answer = position < self.answers.end;
            position = record.end;
            let record_ttl = if is_answer {
                record.ttl.min(MAX_CACHE_TTL)
            } else if record.record_type == SOA_RECORD {
                // The last field of an SOA record limits how long negative responses are cached (RFC 2308).
                let minimum = u32::from_be_bytes(*self.records[..record.end].last_chunk()?);
                record.ttl.min(minimum).min(MAX_NEGATIVE_CACHE_TTL)
            } else {
                continue;
            };
            ttl = Some(ttl.map_or(record_ttl, |ttl| ttl.min(record_ttl)));
        }
        Some(ttl.unwrap_or(DEFAULT_NEGATIVE_CACHE_TTL).max(MIN_CACHE_TTL))
    }
}

struct FittingRecords {
    /// The numbers of answers, authority records and additional records.
    counts: [u16; 3],
    end: usize,
    is_truncated: bool,
}

/// The length of each answer, if all are addresses of one type that belong to the question's name.
fn find_address_record_len(answers: &[u8], count: u16) -> Option<usize> {
    let record_len = answers.len().checked_div(usize::from(count))?;
    let expected_type = match record_len {
        16 => A_RECORD,
        28 => AAAA_RECORD,
        _ => return None,
    };
    let is_address = |record: &[u8]| {
        record.starts_with(&QUESTION_NAME_POINTER)
            && read_record(record, 0).is_some_and(|r| r.record_type == expected_type && r.end == record_len)
    };
    answers.chunks(record_len).all(is_address).then_some(record_len)
}

fn reduce_ttls(message: &mut [u8], records_start: usize, age: u32) {
    let mut position = records_start;
    while let Some(record) = read_record(message, position) {
        let ttl = record.ttl.saturating_sub(age).to_be_bytes();
        message[record.ttl_offset..record.ttl_offset + ttl.len()].copy_from_slice(&ttl);
        position = record.end;
    }
}

#[cfg(test)]
mod tests;
