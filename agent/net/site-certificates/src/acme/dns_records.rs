//! Creates and removes the TXT records of DNS-01.

use std::time::Duration;

use certificate_rules::CertificateFailure;
use certificate_rules::CertificateFailureCause as Cause;
use cluster_settings::DnsProviderName;
use dns_challenge::{
    ChallengeRecord, Dns01Solver, DnsChallengeError, DnsFailureKind, DnsProviderClient, PublicDns,
    select_credential,
};
use tokio::time::{Instant, timeout_at};

use super::connection::CaConnection;
use super::record::AcmeRecordStore;
use crate::new_failure;
use crate::secrets::{EditedSecret, describe_write_error, system_secret_name};

/// A provider that refuses all requests must not let the record grow.
const MAX_REMEMBERED_RECORDS: usize = 32;
/// Orders wait during the removal.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);

fn describe_dns_error(error: DnsChallengeError) -> CertificateFailure {
    let cause = match error.kind {
        DnsFailureKind::InvalidSettings => Cause::DnsTokenMissing,
        DnsFailureKind::CredentialRejected | DnsFailureKind::PermissionDenied => Cause::DnsTokenRefused,
        DnsFailureKind::ZoneNotFound => Cause::DnsZoneNotFound,
        DnsFailureKind::ClockSkew => Cause::WrongClock,
        DnsFailureKind::RateLimited | DnsFailureKind::ProviderUnavailable => Cause::DnsProviderUnreachable,
        DnsFailureKind::LookupFailed => Cause::DnsLookupFails,
        DnsFailureKind::ResolverUnreachable => Cause::ResolverUnreachable,
        DnsFailureKind::NotServed => Cause::DnsRecordNotVisible,
    };
    new_failure(cause, &error.message)
}

/// Returns `None` if the settings have no DNS provider.
pub(super) async fn create_dns_solver(
    ca: &mut CaConnection<'_>,
) -> Result<Option<Dns01Solver>, CertificateFailure> {
    let spec = ca.spec;
    let Some(dns) = &spec.dns else { return Ok(None) };
    let name = system_secret_name(&dns.secret_name);
    let secret = EditedSecret::read(ca.api, &name).await.map_err(describe_write_error)?;
    if !secret.exists() {
        return Err(new_failure(Cause::DnsTokenMissing, &format!("the Secret {name} does not exist")));
    }
    let token = select_credential(&Vec::from_iter(secret.entries())).map_err(describe_dns_error)?;
    let provider = match dns.provider {
        DnsProviderName::Cloudflare => DnsProviderClient::cloudflare(token, dns.url.as_deref()),
        DnsProviderName::DuckDns => DnsProviderClient::duckdns(token, dns.url.as_deref()),
        DnsProviderName::Rfc2136 => DnsProviderClient::rfc2136(
            token,
            dns.server.as_deref().unwrap_or_default(),
            dns.key_name.as_deref(),
            dns.key_algorithm.as_deref(),
        ),
        DnsProviderName::Unknown => {
            return Err(new_failure(Cause::OrderFailed, "this version of Bramble lacks the DNS provider"));
        }
    };
    let resolver = PublicDns::new(&spec.resolvers, spec.directory_ca.is_some(), ca.http_client().await?);
    Ok(Some(Dns01Solver::new(provider.map_err(describe_dns_error)?, resolver.map_err(describe_dns_error)?)))
}

/// Returns when the domain's name servers have the record. The record is remembered first, so that any leader can remove it.
pub(super) async fn publish_dns_record(
    solver: &Dns01Solver,
    store: &mut AcmeRecordStore<'_>,
    host: &str,
    value: &str,
) -> Result<ChallengeRecord, CertificateFailure> {
    let record = solver.locate(host, value).await.map_err(describe_dns_error)?;
    if !store.dns_records.contains(&record) {
        store.dns_records.truncate(MAX_REMEMBERED_RECORDS - 1);
        store.dns_records.push(record.clone());
        store.save().await.map_err(describe_write_error)?;
    }
    solver.create(&record).await.map_err(describe_dns_error)?;
    solver.wait_until_served(&record).await.map_err(describe_dns_error)?;
    Ok(record)
}

/// The record stays in `remembered` if a later attempt can succeed.
pub(super) async fn remove_dns_record(
    solver: &Dns01Solver,
    record: &ChallengeRecord,
    remembered: &mut Vec<ChallengeRecord>,
) {
    match solver.remove(record).await {
        Err(error) if !matches!(error.kind, DnsFailureKind::ZoneNotFound) => {
            tracing::debug!(name = record.name, %error, "cannot remove TXT record yet");
        }
        _ => remembered.retain(|other| other != record),
    }
}

/// Removes the records of failed and interrupted orders.
pub(super) async fn remove_remaining_dns_records(
    ca: &mut CaConnection<'_>,
    remembered: &mut Vec<ChallengeRecord>,
) {
    if remembered.is_empty() {
        return;
    }
    let Ok(Some(solver)) = create_dns_solver(ca).await else { return };
    let deadline = Instant::now() + REMOVAL_TIMEOUT;
    for record in remembered.clone() {
        if timeout_at(deadline, remove_dns_record(&solver, &record, remembered)).await.is_err() {
            break;
        }
    }
}
