//! What the targets in `tests/fuzz` call. Each function panics if a parser breaks a rule. The property tests below
//! call the same functions.

use std::collections::BTreeMap;

use http::{Request, Uri};
use ingress_server::auth::password_file::{PasswordFile, PasswordSecretFormat};
use ingress_server::auth::password_hash::verify_password;
use ingress_server::routing::url_path::{PathRewrite, clean_path, has_dot_segment, normalize_path};
use ingress_server::serving::proxy_protocol::{HeaderStart, classify_header_start, parse_client};
use ingress_server::serving::request_host::{host_of_authority, request_authority};
use k8s_openapi::ByteString;
use k8s_openapi::api::networking::v1::Ingress;

use crate::translate::annotations::IngressAnnotations;
use crate::translate::traefik::rule_syntax::{RuleSyntax, parse_rule};

/// Further bytes never change a decision about the header, so it does not matter how they are split into segments.
pub fn check_proxy_header(input: &[u8]) {
    let decision = classify_header_start(input);
    for length in 0..input.len().min(200) {
        let early_decision = classify_header_start(&input[..length]);
        let is_open = matches!(early_decision, HeaderStart::Ambiguous | HeaderStart::Incomplete);
        assert!(is_open || early_decision == decision, "{early_decision:?}, then {decision:?}");
    }
    if let HeaderStart::Length(length) = decision {
        input.get(..length).and_then(parse_client);
    }
}

/// A normalized or cleaned path cannot name another directory, and a rewritten one is valid in a request line.
pub fn check_request_target(input: &[u8]) {
    let Ok(request) = Request::get(input).header("host", input).body(()) else { return };
    let _ = request_authority(&request).map(host_of_authority);
    let path = request.uri().path();
    let Some(normalized) = normalize_path(path).filter(|_| path.starts_with('/')) else { return };
    assert!(normalized.starts_with('/') && !normalized.contains("//"), "{normalized}");
    assert!(!normalized.split('/').any(|segment| matches!(segment, "." | "..")), "{normalized}");
    if let Some(cleaned) = clean_path(path) {
        assert!(!has_dot_segment(&cleaned) && normalize_path(&cleaned).is_some(), "{cleaned}");
    }
    let rewritten = PathRewrite::ReplaceFullPath(normalized).rewrite(path, None);
    assert!(rewritten.parse::<Uri>().is_ok(), "{rewritten}");
}

/// Reads the input as a snippet of nginx, as the value of other annotations, and as the rule of an IngressRoute. No refusal
/// is without an event.
pub fn check_annotations(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else { return };
    for syntax in [RuleSyntax::V2, RuleSyntax::V3] {
        let rule = parse_rule(text, syntax);
        assert!(!rule.is_malformed || rule.problem.is_some(), "{syntax:?}");
    }
    for name in [
        "server-snippet",
        "auth-url",
        "allowlist-source-range",
        "cors-allow-origin",
        "permanent-redirect",
        "proxy-body-size",
        "proxy-read-timeout",
        "rewrite-target",
    ] {
        let mut ingress = Ingress::default();
        let key = format!("nginx.ingress.kubernetes.io/{name}");
        ingress.metadata.annotations = Some(BTreeMap::from([(key, text.to_owned())]));
        let annotations = IngressAnnotations::parse(&ingress, None);
        assert!(annotations.refusal.is_none() || !annotations.problems.is_empty(), "{name}");
    }
}

/// Reads the input as the rest of a line in an htpasswd file. No hash matches an unrelated password.
pub fn check_htpasswd(input: &[u8]) {
    let data = BTreeMap::from([("auth".to_owned(), ByteString([b"me:", input].concat()))]);
    let file = PasswordFile::from_secret(&data, PasswordSecretFormat::File).expect("a file with a user");
    let hash = file.password_hash("me").expect("the user of the first line");
    // High costs are valid, but would use up the time of the fuzzer.
    let is_slow = match hash.split('$').collect::<Vec<_>>()[..] {
        ["", "2a" | "2b" | "2y", cost, ..] => cost.parse::<u32>().is_ok_and(|cost| cost > 4),
        ["", "5" | "6", rounds, ..] => {
            rounds.trim_start_matches("rounds=").parse::<u32>().is_ok_and(|rounds| rounds > 5000)
        }
        _ => false,
    };
    // A line of the file cannot contain this password as plain text.
    assert!(is_slow || !verify_password("an:unrelated\npassword", hash), "{hash}");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn segments_do_not_change_proxy_headers(
            start in prop::sample::select(vec![&b""[..], b"PRO", b"PROXY TCP4 ", b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0"]),
            rest in prop::collection::vec(any::<u8>(), 0..150),
        ) {
            check_proxy_header(&[start, &rest].concat());
        }

        #[test]
        fn proxy_headers_name_their_client(client: std::net::IpAddr, port: u16) {
            let header = format!("PROXY TCP6 {client} ::1 {port} 80\r\n");
            let start = classify_header_start(format!("{header}GET / HTTP/1.1\r\n").as_bytes());
            prop_assert_eq!(start, HeaderStart::Length(header.len()));
            prop_assert_eq!(parse_client(header.as_bytes()), Some(client.to_canonical()));
        }

        #[test]
        fn request_targets_are_normalized(target in "(http://a:?1?)?/([a.%/?]|%2[ef5]|%ff){0,12}") {
            check_request_target(target.as_bytes());
        }

        #[test]
        fn refusals_of_annotations_are_reported(
            text in r#"((location|rewrite|return|if|add_header|deny|all|301|~|=|/a|\$1|\$uri|[0-9]{1,20}[kms]?|[{}();"'\\#é]) ?){0,12}"#,
        ) {
            check_annotations(text.as_bytes());
        }

        #[test]
        fn malformed_rules_are_reported(text in r#"(Host|Path|HostRegexp|\(`|`\)|/\{a:|&&|\|\||[!(){}`",\\é İ]){0,12}"#) {
            check_annotations(text.as_bytes());
        }

        #[test]
        fn arbitrary_hashes_match_no_password(
            hash in r"(\$(1|apr1|2y\$04|[56]\$rounds=1000|7)\$|\{S?SHA\}|\{PLAIN\})?[a./é$=:]{0,26}",
        ) {
            check_htpasswd(hash.as_bytes());
        }
    }
}
