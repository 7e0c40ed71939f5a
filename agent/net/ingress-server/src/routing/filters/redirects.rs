//! The middlewares of Traefik that redirect.

use http::{Method, StatusCode};
use regex::Regex;

use super::request_template::RequestVariables;

#[derive(Clone, Debug)]
pub struct RedirectFilter {
    pub change: UrlChange,
    pub is_permanent: bool,
}

#[derive(Clone, Debug)]
pub enum UrlChange {
    Scheme {
        uses_tls: bool,
        port: Option<u16>,
    },
    /// Replaces the matches of an expression in the whole URL.
    Regex(Regex, String),
}

impl RedirectFilter {
    /// Returns `None` if the request is not redirected. `https_port` is that of this proxy.
    pub fn location(&self, request: &RequestVariables<'_>, https_port: u16) -> Option<String> {
        match &self.change {
            UrlChange::Scheme { uses_tls, port } => {
                let (scheme, standard_port) = if *uses_tls { ("https", 443) } else { ("http", 80) };
                let old_port = request.authority.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
                if request.scheme() == scheme
                    && port.is_none_or(|port| port == old_port.unwrap_or(standard_port))
                {
                    return None;
                }
                let port = port.or(uses_tls.then_some(https_port)).filter(|port| *port != standard_port);
                let port = port.map(|port| format!(":{port}")).unwrap_or_default();
                Some(format!("{scheme}://{}{port}{}", request.host, request.request_uri()))
            }
            UrlChange::Regex(pattern, replacement) => {
                let url = format!("{}://{}{}", request.scheme(), request.authority, request.request_uri());
                let location = pattern.replace_all(&url, replacement);
                (location != url).then(|| location.into_owned())
            }
        }
    }

    /// After 301 and 302, browsers would repeat other requests as GET.
    pub fn status(&self, method: &Method) -> StatusCode {
        match (self.is_permanent, method == Method::GET) {
            (true, true) => StatusCode::MOVED_PERMANENTLY,
            (true, false) => StatusCode::PERMANENT_REDIRECT,
            (false, true) => StatusCode::FOUND,
            (false, false) => StatusCode::TEMPORARY_REDIRECT,
        }
    }
}
