//! Text with variables of nginx, which stand for parts of a request.

use std::net::IpAddr;

use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::routing::url_path::{encode_path, normalize_path, split_variable};

/// All characters but the unreserved ones of RFC 3986.
pub(crate) const ESCAPED_IN_COMPONENT: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

#[derive(Clone, Debug, Default)]
pub struct RequestTemplate(Vec<TemplatePart>);

#[derive(Clone, Debug)]
enum TemplatePart {
    Text(String),
    Scheme,
    Host,
    Authority,
    RequestUri,
    EscapedRequestUri,
    Path,
    Query,
    QuestionMark,
    Method,
    ClientAddress,
    Header(HeaderName),
}

/// A variable that has no value in this proxy.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("${0}")]
pub struct UnknownVariable(String);

/// The request from which variables get their values.
#[derive(Clone, Copy)]
pub struct RequestVariables<'a> {
    /// Its headers about the client are those of this proxy.
    pub head: &'a Parts,
    pub client: IpAddr,
    pub host: &'a str,
    /// The host as the client wrote it, possibly with a port.
    pub authority: &'a str,
}

impl RequestVariables<'_> {
    /// The scheme that the client used, possibly for a trusted proxy in front of this one.
    pub fn scheme(&self) -> &'static str {
        let scheme = self.head.headers.get("x-forwarded-proto");
        if scheme.is_some_and(|scheme| scheme == "https" || scheme == "wss") { "https" } else { "http" }
    }

    pub fn request_uri(&self) -> &str {
        self.head.uri.path_and_query().map_or("/", PathAndQuery::as_str)
    }
}

impl RequestTemplate {
    pub fn parse(text: &str) -> Result<Self, UnknownVariable> {
        let mut pieces = text.split('$');
        let mut parts = vec![TemplatePart::Text(pieces.next().unwrap_or_default().to_owned())];
        for piece in pieces {
            let (name, rest) = split_variable(piece).unwrap_or(("", piece));
            parts.push(parse_variable(&name.to_lowercase()).ok_or_else(|| UnknownVariable(name.to_owned()))?);
            parts.push(TemplatePart::Text(rest.to_owned()));
        }
        Ok(Self(parts))
    }

    /// Returns a template in which dollar signs are ordinary text.
    pub fn from_text(text: &str) -> Self {
        Self(vec![TemplatePart::Text(text.to_owned())])
    }

    pub fn expand(&self, request: &RequestVariables<'_>) -> String {
        let (mut text, uri) = (String::new(), &request.head.uri);
        for part in &self.0 {
            match part {
                TemplatePart::Text(part) => text.push_str(part),
                TemplatePart::Scheme => text.push_str(request.scheme()),
                TemplatePart::Host => text.push_str(request.host),
                TemplatePart::Authority => text.push_str(request.authority),
                TemplatePart::RequestUri => text.push_str(request.request_uri()),
                TemplatePart::EscapedRequestUri => {
                    text.extend(utf8_percent_encode(request.request_uri(), ESCAPED_IN_COMPONENT));
                }
                TemplatePart::Path => {
                    text.push_str(&encode_path(normalize_path(uri.path()).unwrap_or_default().as_bytes()));
                }
                TemplatePart::Query => text.push_str(uri.query().unwrap_or_default()),
                TemplatePart::QuestionMark => text.extend(uri.query().map(|_| '?')),
                TemplatePart::Method => text.push_str(request.head.method.as_str()),
                TemplatePart::ClientAddress => text.push_str(&request.client.to_string()),
                TemplatePart::Header(name) => {
                    let value = request.head.headers.get(name).map(HeaderValue::as_bytes);
                    text.push_str(&String::from_utf8_lossy(value.unwrap_or_default()));
                }
            }
        }
        text
    }
}

fn parse_variable(name: &str) -> Option<TemplatePart> {
    Some(match name {
        "scheme" | "pass_access_scheme" => TemplatePart::Scheme,
        "host" | "server_name" => TemplatePart::Host,
        "http_host" | "best_http_host" => TemplatePart::Authority,
        "request_uri" => TemplatePart::RequestUri,
        "escaped_request_uri" => TemplatePart::EscapedRequestUri,
        "uri" => TemplatePart::Path,
        "args" | "query_string" => TemplatePart::Query,
        "is_args" => TemplatePart::QuestionMark,
        "request_method" => TemplatePart::Method,
        "remote_addr" | "proxy_add_x_forwarded_for" => TemplatePart::ClientAddress,
        "server_port" | "pass_port" => TemplatePart::Header(HeaderName::from_static("x-forwarded-port")),
        _ => TemplatePart::Header(name.strip_prefix("http_")?.replace('_', "-").parse().ok()?),
    })
}
