//! Parses URLs as Go's package `net/url` does. Kubernetes defines the format `uri` and CEL's `url()` by that
//! package, which differs from the WHATWG and RFC 3986 parsers of published crates.

use std::fmt::Write as _;
use std::net::Ipv6Addr;

use crate::values::percent_encoding::decode_escape;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parse {url:?}: {reason}")]
pub struct ParseUrlError {
    url: String,
    /// Go's own text, which messages of the API contain.
    reason: UrlDefect,
}

/// A URL as Go's `url.URL` holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GoUrl {
    pub scheme: String,
    /// The host with its port, if it has one.
    pub host: String,
    /// The percent-encoded path, as Go's `EscapedPath` returns it.
    pub escaped_path: String,
    raw_query: String,
    /// What follows the scheme if it does not begin with a slash, as in `mailto:a@example.com`.
    opaque: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum UrlDefect {
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("empty url")]
    Empty,
    #[error("invalid URI for request")]
    NoRequestUri,
    #[error("first path segment in URL cannot contain colon")]
    ColonInFirstSegment,
    #[error("missing protocol scheme")]
    MissingScheme,
    #[error("net/url: invalid userinfo")]
    InvalidUser,
    #[error("invalid port {port:?} after host")]
    InvalidPort { port: String },
    #[error("missing ']' in host")]
    MissingBracket,
    #[error("invalid IP-literal")]
    InvalidLiteral,
    #[error("invalid host: ParseAddr({literal:?}): unable to parse IP")]
    InvalidAddress { literal: String },
    #[error("invalid character {character:?} in host name")]
    InvalidHostCharacter { character: String },
    #[error("invalid URL escape {escape:?}")]
    InvalidEscape { escape: String },
}

/// The part of a URL that a text belongs to. Each part has its own rules for percent-encoding.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UrlPart {
    Path,
    Host,
    Ipv6Zone,
    Query,
    Other,
}

impl GoUrl {
    /// Parses an absolute URL or an absolute path without a fragment, as Go's `url.ParseRequestURI`.
    pub fn parse_request_uri(text: &str) -> Result<Self, ParseUrlError> {
        parse_url(text, true).map_err(|reason| ParseUrlError { url: text.to_owned(), reason })
    }

    /// Parses any URL, as Go's `url.Parse`.
    pub fn parse(text: &str) -> Result<Self, ParseUrlError> {
        let (text_before_fragment, fragment) = text.split_once('#').unwrap_or((text, ""));
        let url = parse_url(text_before_fragment, false)
            .map_err(|reason| ParseUrlError { url: text_before_fragment.to_owned(), reason })?;
        percent_decode(fragment, UrlPart::Other)
            .map_err(|reason| ParseUrlError { url: text.to_owned(), reason })?;
        Ok(url)
    }

    /// Returns the host without its port and without the brackets of an IPv6 address.
    pub fn hostname(&self) -> &str {
        let host = self.split_port().0;
        host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
    }

    /// Returns the port, or an empty text if there is none.
    pub fn port(&self) -> &str {
        self.split_port().1
    }

    fn split_port(&self) -> (&str, &str) {
        match self.host.rfind(':') {
            Some(colon_index) if is_optional_port(&self.host[colon_index..]) => {
                (&self.host[..colon_index], &self.host[colon_index + 1..])
            }
            _ => (&self.host, ""),
        }
    }

    /// Returns the decoded query parameters in order. Malformed ones are left out.
    pub fn query_parameters(&self) -> impl Iterator<Item = (String, String)> {
        self.raw_query.split('&').filter(|pair| !pair.is_empty() && !pair.contains(';')).filter_map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            Some((percent_decode(key, UrlPart::Query).ok()?, percent_decode(value, UrlPart::Query).ok()?))
        })
    }
}

fn parse_url(text: &str, is_request_uri: bool) -> Result<GoUrl, UrlDefect> {
    if text.bytes().any(|byte| byte < b' ' || byte == 0x7f) {
        return Err(UrlDefect::ControlCharacter);
    }
    if text.is_empty() && is_request_uri {
        return Err(UrlDefect::Empty);
    }
    if text == "*" {
        return Ok(GoUrl { escaped_path: text.to_owned(), ..GoUrl::default() });
    }
    let (scheme, rest) = split_scheme(text)?;
    let (mut rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let mut url = GoUrl { scheme: scheme.to_lowercase(), raw_query: query.to_owned(), ..GoUrl::default() };
    if !rest.starts_with('/') {
        if !scheme.is_empty() {
            url.opaque = rest.to_owned();
            return Ok(url);
        }
        if is_request_uri {
            return Err(UrlDefect::NoRequestUri);
        }
        if rest.split('/').next().is_some_and(|segment| segment.contains(':')) {
            return Err(UrlDefect::ColonInFirstSegment);
        }
    }
    let has_authority = !scheme.is_empty() || (!is_request_uri && !rest.starts_with("///"));
    if let Some(authority_and_path) = rest.strip_prefix("//").filter(|_| has_authority) {
        let (authority, path) =
            authority_and_path.split_at(authority_and_path.find('/').unwrap_or(authority_and_path.len()));
        url.host = parse_authority(authority)?;
        rest = path;
    }
    url.escaped_path = escaped_path(rest)?;
    Ok(url)
}

/// Splits a URL into its scheme, which may be empty, and what follows the colon.
fn split_scheme(text: &str) -> Result<(&str, &str), UrlDefect> {
    for (index, byte) in text.bytes().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' => {}
            b'0'..=b'9' | b'+' | b'-' | b'.' if index > 0 => {}
            b':' if index == 0 => return Err(UrlDefect::MissingScheme),
            b':' => return Ok((&text[..index], &text[index + 1..])),
            _ => break,
        }
    }
    Ok(("", text))
}

/// Returns the host and port of `user:password@host:port`.
fn parse_authority(authority: &str) -> Result<String, UrlDefect> {
    let Some((user, host)) = authority.rsplit_once('@') else { return parse_host(authority) };
    let host = parse_host(host)?;
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:~!$&'()*+,;=%@".contains(&byte);
    if !user.bytes().all(is_valid) {
        return Err(UrlDefect::InvalidUser);
    }
    percent_decode(user, UrlPart::Other)?;
    Ok(host)
}

fn parse_host(host: &str) -> Result<String, UrlDefect> {
    let check_port = |port: &str| {
        if is_optional_port(port) { Ok(()) } else { Err(UrlDefect::InvalidPort { port: port.to_string() }) }
    };
    let Some(opening_bracket) = host.rfind('[') else {
        check_port(host.find(':').map_or("", |colon_index| &host[colon_index..]))?;
        return percent_decode(host, UrlPart::Host);
    };
    let closing_bracket = host.rfind(']').ok_or(UrlDefect::MissingBracket)?;
    check_port(&host[closing_bracket + 1..])?;
    // Only an IPv6 address may be in brackets, with a zone after `%25`.
    let literal = host
        .get(opening_bracket + 1..closing_bracket)
        .filter(|_| opening_bracket == 0)
        .ok_or(UrlDefect::InvalidLiteral)?;
    let (address, zone) = literal.split_at(literal.find("%25").unwrap_or(literal.len()));
    let address = percent_decode(address, UrlPart::Host)?;
    if address.parse::<Ipv6Addr>().is_err() || zone == "%25" {
        return Err(UrlDefect::InvalidAddress { literal: literal.to_string() });
    }
    Ok(format!("[{address}{}]{}", percent_decode(zone, UrlPart::Ipv6Zone)?, &host[closing_bracket + 1..]))
}

/// Whether the text is empty or a colon with digits. Go accepts a colon without digits too.
fn is_optional_port(text: &str) -> bool {
    text.is_empty() || text.strip_prefix(':').is_some_and(|port| port.bytes().all(|b| b.is_ascii_digit()))
}

fn escaped_path(path: &str) -> Result<String, UrlDefect> {
    let decoded_bytes = percent_decode_bytes(path, UrlPart::Path)?;
    if path.bytes().all(|byte| b"!'()*[]%".contains(&byte) || !must_escape(byte, UrlPart::Path)) {
        return Ok(path.to_owned());
    }
    let mut output = String::with_capacity(path.len());
    for byte in decoded_bytes {
        if must_escape(byte, UrlPart::Path) {
            let _ = write!(output, "%{byte:02X}");
        } else {
            output.push(char::from(byte));
        }
    }
    Ok(output)
}

/// Whether this byte has to be percent-encoded in this part of a URL.
fn must_escape(byte: u8, part: UrlPart) -> bool {
    if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
        return false;
    }
    match part {
        UrlPart::Host | UrlPart::Ipv6Zone => !b"!$&'()*+,;=:[]<>\"".contains(&byte),
        UrlPart::Path => !b"$&+,/:;=@".contains(&byte),
        UrlPart::Query | UrlPart::Other => true,
    }
}

fn percent_decode(text: &str, part: UrlPart) -> Result<String, UrlDefect> {
    // Go's strings may hold invalid UTF-8. Here such bytes are replaced.
    percent_decode_bytes(text, part).map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

fn percent_decode_bytes(text: &str, part: UrlPart) -> Result<Vec<u8>, UrlDefect> {
    let in_host = matches!(part, UrlPart::Host | UrlPart::Ipv6Zone);
    let bytes = text.as_bytes();
    let mut decoded_bytes = Vec::with_capacity(bytes.len());
    let mut index = 0;
    while let Some(&byte) = bytes.get(index) {
        if byte != b'%' {
            if in_host && byte.is_ascii() && must_escape(byte, part) {
                return Err(UrlDefect::InvalidHostCharacter { character: char::from(byte).to_string() });
            }
            decoded_bytes.push(if byte == b'+' && part == UrlPart::Query { b' ' } else { byte });
            index += 1;
            continue;
        }
        let escape = &bytes[index..bytes.len().min(index + 3)];
        let invalid_escape =
            || UrlDefect::InvalidEscape { escape: String::from_utf8_lossy(escape).to_string() };
        let value = decode_escape(escape).ok_or_else(invalid_escape)?;
        // As in Go, only non-ASCII bytes may be percent-encoded in a host. A zone may also encode bytes that
        // are valid in a host.
        let is_allowed = match part {
            _ if value == b'%' => true,
            UrlPart::Host => !value.is_ascii(),
            UrlPart::Ipv6Zone => value == b' ' || !must_escape(value, UrlPart::Host),
            _ => true,
        };
        if !is_allowed {
            return Err(invalid_escape());
        }
        decoded_bytes.push(value);
        index += 3;
    }
    Ok(decoded_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_uris_are_accepted_as_in_go() {
        for (text, is_uri) in [
            ("http://h:port/", false),
            ("http://h:80:80/", false),
            ("http://x/%zz", false),
            ("http://[::1", false),
            ("http://[1.2.3.4]/", false),
            ("http://a#b@c/", false),
            ("http://a b/", false),
            ("http://h%41/", false),
            ("#%blah$#@", false),
            ("", false),
            ("h/a", false),
            (":x", false),
            ("http://h/\n", false),
            ("http://h/a b", true),
            ("mailto:x@y", true),
            ("http:opaque", true),
            ("oci://registry.example.com:5000/a/b:1", true),
            ("http://[fe80::1%25en0]:80/", true),
            ("http://u:p@h:/", true),
            ("/a/b", true),
            ("//a", true),
            ("*", true),
            ("http://", true),
        ] {
            assert_eq!(GoUrl::parse_request_uri(text).is_ok(), is_uri, "{text:?}");
        }
        let error = GoUrl::parse_request_uri("http://x/%zz").expect_err("escape");
        assert_eq!(error.to_string(), r#"parse "http://x/%zz": invalid URL escape "%zz""#);
    }

    #[test]
    fn urls_are_split_as_in_go() {
        let url = GoUrl::parse("HTTPS://me@[::1]:443/a b/%2f(c)?x=1+2&x=%41&bad=%zz&y#f").expect("URL");
        assert_eq!((url.scheme.as_str(), url.host.as_str()), ("https", "[::1]:443"));
        assert_eq!((url.hostname(), url.port()), ("::1", "443"));
        assert_eq!(url.escaped_path, "/a%20b//%28c%29");
        let query: Vec<(String, String)> = url.query_parameters().collect();
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        assert_eq!(query, [pair("x", "1 2"), pair("x", "A"), pair("y", "")]);
        // A path that is already percent-encoded stays as it is.
        assert_eq!(GoUrl::parse("/a%2fb(c)").expect("path").escaped_path, "/a%2fb(c)");
        assert_eq!(GoUrl::parse("//h/a").expect("host").host, "h");
        assert_eq!(GoUrl::parse("http://h").expect("host").escaped_path, "");
    }
}
