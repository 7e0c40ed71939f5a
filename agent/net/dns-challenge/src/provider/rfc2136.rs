//! Dynamic updates (RFC 2136), signed with TSIG (RFC 8945).

use hickory_proto::{
    op::{DnsResponse, Message, OpCode, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType, TSigner,
        rdata::{TXT, tsig::TsigError},
    },
};

use crate::{
    error::{DnsFailureKind, Result},
    records::{format_name, name_and_parents, new_query},
    transport::exchange_with_host,
};

/// In seconds. The challenge of a wildcard waits this long after the challenge of its domain.
const TTL: u32 = 5;

pub(super) struct UpdateServer {
    /// `HOST:PORT`.
    pub(super) address: String,
    pub(super) signer: TSigner,
}

impl UpdateServer {
    /// Returns the closest zone of this server that contains `name`.
    pub(super) async fn find_zone(&self, name: &Name) -> Result<Name> {
        for zone in name_and_parents(name) {
            let response = self.send(&new_query(&zone, RecordType::SOA)).await?;
            let is_soa = |record: &Record| record.name == zone && record.record_type() == RecordType::SOA;
            if response.authoritative && response.answers.iter().any(is_soa) {
                return Ok(zone);
            }
            if response.response_code == ResponseCode::ServFail && !response.recursion_available {
                let message = format!(
                    "the name server {} has not loaded the zone of {}",
                    self.address,
                    format_name(name)
                );
                return Err(DnsFailureKind::ProviderUnavailable.error(message));
            }
        }
        Err(DnsFailureKind::ZoneNotFound.error(format!(
            "the name server {} has no zone for {}, or the router redirects its port",
            self.address,
            format_name(name)
        )))
    }

    pub(super) async fn create_record(&self, name: &Name, value: &str) -> Result<()> {
        self.update(name, value, DNSClass::IN, TTL).await
    }

    pub(super) async fn remove_record(&self, name: &Name, value: &str) -> Result<()> {
        // This class deletes only the record with the same value (RFC 2136, section 2.5.4).
        self.update(name, value, DNSClass::NONE, 0).await
    }

    async fn update(&self, name: &Name, value: &str, class: DNSClass, ttl: u32) -> Result<()> {
        let mut request = new_query(&self.find_zone(name).await?, RecordType::SOA);
        request.metadata.op_code = OpCode::Update;
        let text = TXT::try_from(value.to_owned()).map_err(|_| {
            DnsFailureKind::InvalidSettings.error("the challenge is too long for a TXT record")
        })?;
        let mut record = Record::from_rdata(name.clone(), ttl, RData::TXT(text));
        record.dns_class = class;
        // An update has its changes in the place of the authority section.
        request.add_authority(record);
        let Ok(Some(mut verifier)) = request.finalize(&self.signer, sys::unix_now().unsigned_abs()) else {
            return Err(DnsFailureKind::InvalidSettings.error("cannot sign an update with the TSIG key"));
        };
        let response = self.send(&request).await?;
        let tsig_error = response.signature().and_then(|signature| signature.data.error);
        let (kind, reason) = match (response.response_code, tsig_error) {
            (_, Some(TsigError::BadTime)) => {
                (DnsFailureKind::ClockSkew, "its clock and the leader's clock differ by more than 5 minutes")
            }
            (_, Some(TsigError::BadKey)) => {
                (DnsFailureKind::CredentialRejected, "it has no TSIG key with this name and algorithm")
            }
            (_, Some(_)) => (DnsFailureKind::CredentialRejected, "the secret of the TSIG key is wrong"),
            (ResponseCode::NoError, None) if verifier.verify(response.as_buffer()).is_ok() => return Ok(()),
            (ResponseCode::NoError, None) => {
                (DnsFailureKind::ProviderUnavailable, "the response is not signed with the TSIG key")
            }
            (ResponseCode::Refused | ResponseCode::NotAuth, None) => {
                (DnsFailureKind::PermissionDenied, "the TSIG key has no permission for this TXT record")
            }
            (code, None) => (DnsFailureKind::ProviderUnavailable, code.to_str()),
        };
        Err(kind.error(format!(
            "cannot update {} on the name server {}: {reason}",
            format_name(name),
            self.address
        )))
    }

    async fn send(&self, request: &Message) -> Result<DnsResponse> {
        exchange_with_host(&self.address, request).await.map_err(|error| {
            DnsFailureKind::ProviderUnavailable
                .error(format!("cannot reach the name server {}: {error}", self.address))
        })
    }
}
