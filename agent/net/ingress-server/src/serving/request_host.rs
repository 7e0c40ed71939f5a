//! Finds the host that a request is for. An ambiguous one is refused: a proxy in front of this one, or the application,
//! could choose another host than the one whose access rules were applied (RFC 9112, section 3.2).

use http::header::HOST;
use http::uri::Authority;
use http::{Request, Version};

/// Returns the host as the client wrote it, possibly with a port. It is empty for HTTP/1.0 without a host. Returns
/// `None` if the host is missing, repeated or invalid.
pub fn request_authority<B>(request: &Request<B>) -> Option<&str> {
    let mut headers = request.headers().get_all(HOST).iter();
    let header = match (headers.next(), headers.next()) {
        (None, _) => None,
        (Some(value), None) => Some(value.to_str().ok().filter(|text| is_valid_authority(text))?),
        (Some(_), Some(_)) => return None,
    };
    let target = request.uri().authority().map(Authority::as_str);
    if target.is_some_and(|text| !is_valid_authority(text)) {
        return None;
    }
    match (request.version(), target, header) {
        (Version::HTTP_11, _, None) => None,
        (Version::HTTP_10, None, None) => Some(""),
        (Version::HTTP_2, Some(target), Some(header))
            if host_of_authority(target) != host_of_authority(header) =>
        {
            None
        }
        _ => target.or(header),
    }
}

/// Whether a text is a host with an optional port, and has no user name.
fn is_valid_authority(text: &str) -> bool {
    text.parse::<Authority>().is_ok_and(|authority| {
        let is_port = |rest: &str| {
            rest.strip_prefix(':').is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit()))
        };
        !text.contains('@')
            && !authority.host().is_empty()
            && !authority.host().ends_with("..")
            && text.strip_prefix(authority.host()).is_some_and(|rest| rest.is_empty() || is_port(rest))
    })
}

/// Returns the host without port, in lower case.
pub fn host_of_authority(authority: &str) -> String {
    let is_port = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if is_port(port) => host,
        _ => authority,
    };
    host.trim_end_matches('.').to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_have_no_port() {
        for (authority, expected) in
            [("A.example:8080", "a.example"), ("a.example.", "a.example"), ("[::1]:80", "[::1]"), ("", "")]
        {
            assert_eq!(host_of_authority(authority), expected);
        }
    }

    #[test]
    fn requests_need_exactly_one_valid_host() {
        let authority = |version, uri: &str, hosts: &[&str]| {
            let request =
                hosts.iter().fold(Request::get(uri), |request, host| request.header(HOST, host.as_bytes()));
            request_authority(&request.version(version).body(()).unwrap()).map(str::to_owned)
        };
        for host in ["a", "a_b.example.:80", "[::1]:80", "10.0.0.1", "a:"] {
            assert_eq!(authority(Version::HTTP_11, "/", &[host]).as_deref(), Some(host));
        }
        for host in ["", ":80", "a b", "a/b", "a?b", "u@a", "a:@a", "a:b", "a:1:2", "é", "a..:80"] {
            assert_eq!(authority(Version::HTTP_11, "/", &[host]), None, "{host}");
        }
        for (version, uri, hosts, expected) in [
            (Version::HTTP_10, "/", &[][..], Some("")),
            (Version::HTTP_10, "/", &["a", "b"], None),
            (Version::HTTP_11, "/", &[], None),
            (Version::HTTP_11, "/", &["a", "a"], None),
            (Version::HTTP_11, "http://a/", &[], None),
            (Version::HTTP_11, "http://a/", &["b"], Some("a")),
            (Version::HTTP_11, "http://u@a/", &["a"], None),
            (Version::HTTP_2, "/", &[], None),
            (Version::HTTP_2, "/", &["a"], Some("a")),
            (Version::HTTP_2, "http://a/", &[], Some("a")),
            (Version::HTTP_2, "http://a/", &["A:80"], Some("a")),
            (Version::HTTP_2, "http://a/", &["b"], None),
        ] {
            assert_eq!(authority(version, uri, hosts).as_deref(), expected, "{version:?} {uri} {hosts:?}");
        }
    }
}
