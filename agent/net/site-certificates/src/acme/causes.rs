//! Finds the cause in an error of the CA. The type of the error (RFC 8555, section 6.7) decides. Where one type has several
//! causes, the messages of Boulder, which Let's Encrypt runs, and of pebble tell them apart.

use certificate_rules::CertificateFailure;
use certificate_rules::CertificateFailureCause as Cause;
use http::StatusCode;
use instant_acme::{ChallengeType, Error, Identifier, Problem};
use rustls::CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};

use crate::new_failure;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AcmeRequestKind {
    Directory,
    NewAccount,
    /// A new order with the field `replaces`.
    ReplacingOrder,
    /// Any other request of an order.
    Order,
}

fn error_type(problem: &Problem) -> &str {
    let name = problem.r#type.as_deref().filter(|name| !name.ends_with(":compound"));
    let name = name.or_else(|| problem.subproblems.first()?.r#type.as_deref());
    name.and_then(|name| name.strip_prefix("urn:ietf:params:acme:error:")).unwrap_or_default()
}

fn error_message(problem: &Problem) -> &str {
    problem.detail.as_deref().unwrap_or(error_type(problem))
}

fn mentions_any(problem: &Problem, lowercase_phrases: &[&str]) -> bool {
    let message = error_message(problem).to_ascii_lowercase();
    lowercase_phrases.iter().any(|phrase| message.contains(phrase))
}

pub(super) fn is_rejected_nonce(error: &Error) -> bool {
    matches!(error, Error::Api(problem) if error_type(problem) == "badNonce")
}

/// Let's Encrypt reads from replicas, which can lack a new account, order, authorization or certificate, or a new status.
pub(super) fn may_be_replica_lag(error: &Error) -> bool {
    let Error::Api(problem) = error else { return false };
    problem.status == Some(404) || matches!(error_type(problem), "accountDoesNotExist" | "orderNotReady")
}

/// `status` is `None` if the CA has not answered.
pub(super) fn classify_request_error(
    error: &Error,
    status: Option<StatusCode>,
    request: AcmeRequestKind,
    hosts: &[String],
) -> CertificateFailure {
    let known_cause = match error {
        Error::Api(problem) => classify_refusal(problem, request),
        Error::KeyRejected => Some(Cause::AccountUnknown),
        Error::Other(source) => classify_tls_error(&**source),
        _ => None,
    };
    let cause = known_cause.unwrap_or(match (status.map(|status| status.as_u16()), request) {
        (Some(429), _) => Cause::RateLimited,
        (None | Some(502..), _) | (_, AcmeRequestKind::Directory) => Cause::CaUnreachable,
        // CAs refuse `replaces` with various errors, including internal errors, or leave it out of the order.
        (_, AcmeRequestKind::ReplacingOrder) => Cause::AlreadyReplaced,
        (Some(500..), _) => Cause::CaUnreachable,
        (_, AcmeRequestKind::NewAccount) => Cause::AccountRefused,
        (_, AcmeRequestKind::Order) => Cause::OrderFailed,
    });
    let Error::Api(problem) = error else {
        let status = status.map(|status| format!("HTTP status {status}: ")).unwrap_or_default();
        return new_failure(cause, &(status + &sys::format_error_chain(error)));
    };
    let mut failure = new_failure(cause, error_message(problem));
    if matches!(cause, Cause::HostRejected | Cause::CaaForbids) {
        failure.hosts = hosts.iter().filter(|host| is_about_host(problem, host)).cloned().collect();
    }
    failure
}

fn classify_refusal(problem: &Problem, request: AcmeRequestKind) -> Option<Cause> {
    Some(match error_type(problem) {
        "rateLimited" => Cause::RateLimited,
        "badNonce" => Cause::CaUnreachable,
        _ if request == AcmeRequestKind::NewAccount => return None,
        "accountDoesNotExist" => Cause::AccountUnknown,
        "unauthorized"
            if mentions_any(problem, &["account is not valid", "account has been deactivated"]) =>
        {
            Cause::AccountUnknown
        }
        "malformed" if mentions_any(problem, &["keyid header"]) => Cause::AccountUnknown,
        "userActionRequired" | "externalAccountRequired" => Cause::AccountRefused,
        "rejectedIdentifier" | "unsupportedIdentifier" => Cause::HostRejected,
        "caa" => Cause::CaaForbids,
        "dns" => Cause::DnsLookupFails,
        _ => return None,
    })
}

/// Boulder has subproblems only for several hosts, and quotes a single host in its message.
fn is_about_host(problem: &Problem, host: &str) -> bool {
    problem
        .subproblems
        .iter()
        .any(|part| matches!(&part.identifier, Some(Identifier::Dns(name)) if name == host))
        || mentions_any(problem, &[&format!("\"{host}\""), &format!("caa for {host}:")])
}

fn classify_tls_error(error: &(dyn std::error::Error + 'static)) -> Option<Cause> {
    if let Some(rustls::Error::InvalidCertificate(reason)) = error.downcast_ref() {
        let is_about_time =
            matches!(reason, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. });
        return Some(if is_about_time { Cause::WrongClock } else { Cause::CaNotTrusted });
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref::<std::io::Error>() {
        Some(error) => classify_tls_error(error.get_ref()?),
        None => classify_tls_error(error.source()?),
    }
}

pub(super) fn classify_validation_error(problem: &Problem, challenge: &ChallengeType) -> CertificateFailure {
    let (is_http, mentions) =
        (*challenge == ChallengeType::Http01, |phrases: &[&str]| mentions_any(problem, phrases));
    let cause = match error_type(problem) {
        "caa" => Cause::CaaForbids,
        "rateLimited" => Cause::RateLimited,
        "rejectedIdentifier" => Cause::HostRejected,
        "dns" if mentions(&["servfail", "timed out", "dnssec"]) || !mentions(&["nxdomain", "no valid a"]) => {
            Cause::DnsLookupFails
        }
        "dns" if is_http => Cause::NameNotFound,
        "unauthorized" if !is_http && mentions(&["error retrieving txt"]) => Cause::DnsLookupFails,
        "dns" | "unauthorized" | "incorrectResponse" if !is_http => Cause::DnsRecordNotVisible,
        _ if !is_http => Cause::OrderFailed,
        "connection" | "malformed" if mentions(&["could not resolve", "no such host"]) => Cause::NameNotFound,
        "connection" | "malformed" if mentions(&["while resolving"]) => Cause::DnsLookupFails,
        // The nodes never redirect a challenge, so another server or a proxy has answered.
        "connection" | "malformed" if mentions(&["https://", " redirect"]) => Cause::NamePointsElsewhere,
        "connection" => Cause::Port80Unreachable,
        "unauthorized" | "incorrectResponse" | "tls" => Cause::NamePointsElsewhere,
        _ => Cause::OrderFailed,
    };
    new_failure(cause, error_message(problem))
}

#[cfg(test)]
mod tests {
    use super::AcmeRequestKind::{NewAccount, Order, ReplacingOrder};
    use super::*;

    fn problem(name: &str, detail: &str) -> Problem {
        let r#type = Some(format!("urn:ietf:params:acme:error:{name}"));
        Problem { r#type, detail: Some(detail.to_owned()), status: None, subproblems: Vec::new() }
    }

    #[test]
    fn failed_validations_have_their_causes() {
        let http = [
            (
                "connection",
                "192.0.2.1: Fetching http://redirect.org/x: Timeout during connect",
                Cause::Port80Unreachable,
            ),
            (
                "connection",
                "192.0.2.1: Fetching https://a.org/x: Connection refused",
                Cause::NamePointsElsewhere,
            ),
            (
                "connection",
                "192.0.2.1: Fetching http://a.org/x: Redirect loop detected",
                Cause::NamePointsElsewhere,
            ),
            (
                "unauthorized",
                "192.0.2.1: Invalid response from http://a.org/x: 404",
                Cause::NamePointsElsewhere,
            ),
            ("dns", "no valid A records found for a.org", Cause::NameNotFound),
            ("dns", "DNS problem: NXDOMAIN looking up A for a.org", Cause::NameNotFound),
            ("dns", "SERVFAIL looking up A for a.org; no valid AAAA records found", Cause::DnsLookupFails),
            ("malformed", "Could not resolve URL \"http://a.org:80/x\"", Cause::NameNotFound),
            ("caa", "CAA record for a.org prevents issuance", Cause::CaaForbids),
            ("serverInternal", "Secondary validation RPC failed", Cause::OrderFailed),
        ];
        let dns = [
            ("dns", "DNS problem: NXDOMAIN looking up TXT", Cause::DnsRecordNotVisible),
            ("unauthorized", "Incorrect TXT record \"x\" found", Cause::DnsRecordNotVisible),
            ("dns", "DNS problem: SERVFAIL looking up CAA for a.org", Cause::DnsLookupFails),
        ];
        for (challenge, cases) in [(ChallengeType::Http01, &http[..]), (ChallengeType::Dns01, &dns[..])] {
            for (name, detail, cause) in cases {
                assert_eq!(
                    classify_validation_error(&problem(name, detail), &challenge).cause,
                    *cause,
                    "{detail}"
                );
            }
        }
    }

    #[test]
    fn refused_requests_have_their_causes() {
        for (request, status, name, detail, cause) in [
            (ReplacingOrder, 409, "alreadyReplaced", "", Cause::AlreadyReplaced),
            (
                ReplacingOrder,
                403,
                "unauthorized",
                "requester account did not request",
                Cause::AlreadyReplaced,
            ),
            (ReplacingOrder, 403, "unauthorized", "Account is not valid, has status", Cause::AccountUnknown),
            (ReplacingOrder, 503, "serverInternal", "", Cause::CaUnreachable),
            (ReplacingOrder, 429, "rateLimited", "", Cause::RateLimited),
            (Order, 400, "accountDoesNotExist", "", Cause::AccountUnknown),
            (Order, 404, "malformed", "No order for ID 1", Cause::OrderFailed),
            (NewAccount, 400, "invalidContact", "", Cause::AccountRefused),
            (NewAccount, 500, "serverInternal", "", Cause::CaUnreachable),
        ] {
            let (error, status) = (problem(name, detail).into(), StatusCode::from_u16(status).ok());
            assert_eq!(classify_request_error(&error, status, request, &[]).cause, cause, "{error}");
        }
    }

    #[test]
    fn only_the_rejected_host_is_named() {
        let error = problem("rejectedIdentifier", "Cannot issue for \"www.a.org\": policy").into();
        let hosts = ["a.org", "www.a.org"].map(str::to_owned);
        assert_eq!(
            classify_request_error(&error, Some(StatusCode::BAD_REQUEST), Order, &hosts).hosts,
            hosts[1..]
        );
    }

    #[test]
    fn wrong_clock_is_found_inside_io_errors() {
        let error =
            std::io::Error::other(std::io::Error::other(rustls::Error::InvalidCertificate(NotValidYet)));
        assert_eq!(
            classify_request_error(&Error::Other(error.into()), None, Order, &[]).cause,
            Cause::WrongClock
        );
    }
}
