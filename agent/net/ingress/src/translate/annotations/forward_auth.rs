//! Reads `auth-url` and its options.

use std::collections::BTreeSet;

use http::{HeaderName, Method};
use ingress_server::routing::filters::forward_auth::{
    AuthCookies, AuthUrl, ForwardAuth, IdentityHeader, header_templates,
};
use ingress_server::routing::filters::request_template::RequestTemplate;
use ingress_server::routing::route_policy::RoutePolicy;

use super::AnnotationError;
use super::catalog::is_listed;
use super::snippet::{HARMLESS_DIRECTIVES, is_connection_header};
use super::snippet_syntax::parse_directives;
use super::values::{parse_bool, parse_list};

const NAMES: &str = "
    auth-url auth-method auth-signin auth-signin-redirect-param auth-response-headers auth-request-redirect auth-snippet
    auth-always-set-cookie auth-proxy-set-headers";

/// The headers that ingress-nginx sends to the service, apart from those about the client.
const DEFAULT_HEADERS: [(&str, &str); 6] = [
    ("x-original-url", "$scheme://$http_host$request_uri"),
    ("x-original-uri", "$request_uri"),
    ("x-original-method", "$request_method"),
    ("x-auth-request-redirect", "$request_uri"),
    ("x-scheme", "$scheme"),
    ("x-sent-from", "nginx-ingress-controller"),
];

#[derive(Default)]
pub(super) struct ForwardAuthAnnotations {
    url: Option<AuthUrl>,
    auth: ForwardAuth,
    sign_in_url: Option<String>,
    redirect_parameter: Option<String>,
    /// The headers that a snippet takes from the response of the service.
    pub snippet_headers: Vec<IdentityHeader>,
}

impl ForwardAuthAnnotations {
    pub fn includes(name: &str) -> bool {
        is_listed(NAMES, name)
    }

    pub fn read(&mut self, name: &str, value: &str) -> Result<(), AnnotationError> {
        let invalid = |expected: &str| AnnotationError::InvalidAccessRule(expected.to_owned());
        match name {
            // Templates of charts leave options empty.
            _ if value.is_empty() => {}
            "auth-url" => {
                let url = AuthUrl::parse(value, |path| RequestTemplate::parse(path).ok());
                let expected = "a URL such as http://authelia.auth.svc.cluster.local/api/authz/auth-request, with no \
                                other variables than those of the request's address and headers";
                self.url = Some(url.ok_or_else(|| invalid(expected))?);
            }
            "auth-method" => {
                self.auth.method =
                    Some(value.to_uppercase().parse().map_err(|_| invalid("a method such as GET"))?);
            }
            "auth-signin" => self.sign_in_url = Some(parse_template(value).map(|_| value.to_owned())?),
            "auth-signin-redirect-param" if value.contains('$') => {
                return Err(AnnotationError::invalid("a name"));
            }
            "auth-signin-redirect-param" => self.redirect_parameter = Some(value.to_owned()),
            "auth-response-headers" => {
                for name in parse_list(value) {
                    let name = name.parse().map_err(|_| invalid("names of headers, separated by commas"))?;
                    self.auth.identity_headers.push(IdentityHeader::from_name(name));
                }
            }
            "auth-request-redirect" => {
                let header = (HeaderName::from_static("x-auth-request-redirect"), parse_template(value)?);
                self.auth.request_headers.push(header);
            }
            "auth-always-set-cookie" if parse_bool(value)? => self.auth.cookies = AuthCookies::All,
            "auth-always-set-cookie" => {}
            "auth-snippet" => self.read_snippet(value)?,
            // The headers in the ConfigMap can tell the service which users to admit.
            _ => return Err(invalid("replaced by proxy_set_header lines in the annotation auth-snippet")),
        }
        Ok(())
    }

    fn read_snippet(&mut self, text: &str) -> Result<(), AnnotationError> {
        let invalid = || AnnotationError::InvalidAccessRule("valid configuration of nginx".to_owned());
        let mut unsupported = BTreeSet::new();
        for directive in parse_directives(text).ok_or_else(invalid)? {
            let name = match (directive.name.as_str(), &directive.arguments[..]) {
                ("proxy_set_header", [name, _]) if is_connection_header(&name.to_lowercase()) => {
                    continue;
                }
                ("proxy_set_header", [name, value]) => match RequestTemplate::parse(value) {
                    Ok(value) => {
                        self.auth.request_headers.push((name.parse().map_err(|_| invalid())?, value));
                        continue;
                    }
                    Err(variable) => format!("proxy_set_header with {variable}"),
                },
                ("proxy_pass_request_body", [value]) if value == "off" => continue,
                // These directives cannot be ignored, because they can change the result of the authentication.
                (name @ ("error_page" | "proxy_pass_request_headers"), _) => name.to_owned(),
                (name, _) if is_listed(HARMLESS_DIRECTIVES, name) => continue,
                (name, _) => name.to_owned(),
            };
            unsupported.insert(name);
        }
        if unsupported.is_empty() { Ok(()) } else { Err(AnnotationError::UnsupportedDirectives(unsupported)) }
    }

    pub fn complete(self, policy: &mut RoutePolicy) -> Option<ForwardAuth> {
        let Self { url, mut auth, sign_in_url, redirect_parameter, snippet_headers } = self;
        auth.identity_headers.extend(snippet_headers);
        let Some(url) = url else {
            policy
                .request_headers
                .remove
                .extend(auth.identity_headers.into_iter().map(|header| header.target));
            return None;
        };
        auth.request_headers.splice(..0, header_templates(&DEFAULT_HEADERS));
        let sign_in_url =
            sign_in_url.map(|url| add_return_address(url, redirect_parameter.as_deref().unwrap_or("rd")));
        Some(ForwardAuth {
            url,
            method: auth.method.clone().or(Some(Method::GET)),
            sign_in_url: sign_in_url.and_then(|url| RequestTemplate::parse(&url).ok()),
            is_alternative: policy.satisfies_any,
            ..auth
        })
    }
}

fn parse_template(value: &str) -> Result<RequestTemplate, AnnotationError> {
    RequestTemplate::parse(value)
        .map_err(|variable| AnnotationError::Invalid(format!("without the unsupported variable {variable}")))
}

/// Tells the sign-in page where to return to, unless its URL has that parameter.
fn add_return_address(url: String, parameter: &str) -> String {
    let query = url.split_once('?').map(|(_, query)| query);
    let mut pairs = query.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    if pairs.any(|(name, value)| name == parameter && !value.is_empty()) {
        return url;
    }
    let separator = if query.is_some() { '&' } else { '?' };
    format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri")
}
